//! Reads the headers of a datagram that has arrived, and decrypts it if it holds data for this router.
//!
//! That takes longer than all the rest and needs nothing but keys. So threads do it side by side, before their turns with the
//! data half.

use super::{
    Refusal,
    echo::Arrival,
    packet::{Destination, HEADER, Header, Kind, RelayHeader},
    path::Path,
    seal::Cipher,
};
use std::{collections::BTreeMap, net::SocketAddr};
use weft_gossip::PeerName;

/// The keys that decrypt what peers send to this router.
#[derive(Clone)]
pub struct Opener {
    me: PeerName,
    /// For each receive index: whose key it names, and the key.
    pub(crate) keys: BTreeMap<u32, (PeerName, Cipher)>,
}

/// What a datagram has turned out to be.
pub enum Opened<'a> {
    /// Data for this router. It is authentic, but may have come before.
    Data(Data<'a>),
    /// A handshake message, and where an answer to it goes.
    Handshake(Destination, &'a [u8]),
    /// A datagram for another router, with the hop that it came from.
    ForOthers(SocketAddr, RelayHeader, &'a [u8]),
}

/// A decrypted datagram.
pub struct Data<'a> {
    /// Who has sent it.
    pub peer: PeerName,
    /// How it came.
    pub arrival: Arrival,
    /// Its key and its counter.
    pub header: Header,
    /// What it holds.
    pub pieces: &'a [u8],
    /// Its length with headers and tag, in bytes.
    pub length: usize,
}

impl Opener {
    /// No keys yet.
    pub fn new(me: PeerName) -> Self {
        Self { me, keys: BTreeMap::new() }
    }

    /// Opens a datagram that came from this hop, in place.
    ///
    /// # Errors
    /// Why it is of no use; its bytes mean nothing then.
    pub fn open<'a>(&self, from: SocketAddr, datagram: &'a mut [u8]) -> Result<Opened<'a>, Refusal> {
        match Kind::of(datagram)? {
            Kind::Data => self.decrypt(Arrival { from, back: Path::STRAIGHT }, datagram, 0),
            Kind::Relayed => self.open_relayed(from, datagram),
            Kind::Initiation | Kind::Response | Kind::Cookie => {
                Ok(Opened::Handshake(Destination::Address(from), datagram))
            }
        }
    }

    fn open_relayed<'a>(&self, from: SocketAddr, datagram: &'a mut [u8]) -> Result<Opened<'a>, Refusal> {
        let relay = RelayHeader::parse(datagram)?;
        if relay.receiver != self.me {
            return Ok(Opened::ForOthers(from, relay, datagram));
        }
        let (back, start) = (relay.path.reversed(), relay.length());
        match Kind::of(&datagram[start..])? {
            Kind::Data => self.decrypt(Arrival { from, back }, datagram, start),
            Kind::Relayed => Err(Refusal::UnknownKind),
            Kind::Initiation | Kind::Response | Kind::Cookie => {
                Ok(Opened::Handshake(Destination::Peer(relay.sender, back), &datagram[start..]))
            }
        }
    }

    /// Decrypts a datagram whose header begins at `start`.
    fn decrypt<'a>(
        &self,
        arrival: Arrival,
        datagram: &'a mut [u8],
        start: usize,
    ) -> Result<Opened<'a>, Refusal> {
        let (header, length) = (Header::parse(&datagram[start..])?, datagram.len());
        let (peer, cipher) = self.keys.get(&header.index).ok_or(Refusal::UnknownIndex)?;
        let (front, body) = datagram.split_at_mut(start + HEADER);
        let pieces = cipher.open(header.counter, front, body)?;
        Ok(Opened::Data(Data { peer: *peer, arrival, header, pieces, length }))
    }
}
