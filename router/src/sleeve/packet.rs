//! The bytes in front of a sleeve datagram: what kind it is, whose key opens it, and through whom it travels.
//!
//! ```text
//!  0        1           5                   13
//! ┌────────┬───────────┬───────────────────┬──────────────────────────────┬─────────────┐
//! │ 2│ 4   │ receiver  │ counter           │ pieces, encrypted            │ tag         │   data
//! │        │ index  u32│ u64               │ (piece.rs)                   │ 16 bytes    │
//! └────────┴───────────┴───────────────────┴──────────────────────────────┴─────────────┘
//!
//!  0        1        2        10                          18 + 8n
//! ┌────────┬────────┬────────┬─────── … ──────┬──────────┬──────────────────────────────┐
//! │ 2│ 5   │ number │ sender │ relays         │ receiver │ any datagram that is not     │   relayed
//! │        │ n: 1–4 │ u64    │ u64 each       │ u64      │ relayed itself               │
//! └────────┴────────┴────────┴─────── … ──────┴──────────┴──────────────────────────────┘
//! ```
//!
//! High half of the first byte: 2, the version of this format. Low half: the kind. Kinds 1 to 4 are those of
//! WireGuard: initiation, response, cookie (`handshake/message.rs`) and data. The bit 0x40 must never be set: it marks the
//! datagrams of QUIC, which arrive at the same port.
//!
//! The highest four bits of the counter are the lane (`lanes.rs`); each lane counts for itself.
//!
//! Everything in front of the encrypted pieces is authenticated, the names of the relays included. A relay changes
//! nothing, not even a hop count: it finds its own name, and the names beside it are the hops before and after it.

use super::path::{MAX_RELAYS, Path};
use std::net::SocketAddr;
use weft_gossip::PeerName;

/// Bytes of the header of a data datagram.
pub const HEADER: usize = 13;
/// How many lanes a session can have.
pub const LANES: u8 = 16;
/// The bits of a counter below those of its lane.
const COUNT_BITS: u32 = 60;
const VERSION: u8 = 2;
const NAME: usize = 8;

/// What a datagram is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Kind {
    /// The first message of a handshake.
    Initiation = 1,
    /// The second message of a handshake.
    Response = 2,
    /// "Prove your address first": the answer to a first message when there are too many.
    Cookie = 3,
    /// Encrypted frames.
    Data = 4,
    /// One of the others, on its way through relays.
    Relayed = 5,
}

/// Where a handshake message goes, or where an answer to it goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Destination {
    /// To the peer, on this path.
    Peer(PeerName, Path),
    /// To whoever is there.
    Address(SocketAddr),
}

/// The header of a data datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// Names the receiver's key.
    pub index: u32,
    /// Never the same twice under one key.
    pub counter: u64,
}

/// The header of a relayed datagram: the whole way, written by the sender.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RelayHeader {
    /// Who made the datagram.
    pub sender: PeerName,
    /// Who passes it on; never straight.
    pub path: Path,
    /// Who can open it.
    pub receiver: PeerName,
}

/// Why a datagram has no readable header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HeaderError {
    /// Shorter than its header.
    Truncated,
    /// A version or kind that this router does not know, or an impossible path.
    Unknown,
}

impl Kind {
    /// Reads the kind of a datagram.
    ///
    /// # Errors
    /// When the datagram is empty, or of an unknown version or kind.
    pub fn of(datagram: &[u8]) -> Result<Self, HeaderError> {
        let first = datagram.first().ok_or(HeaderError::Truncated)?;
        let kinds = [Self::Initiation, Self::Response, Self::Cookie, Self::Data, Self::Relayed];
        kinds.into_iter().find(|kind| kind.byte() == *first).ok_or(HeaderError::Unknown)
    }

    /// The first byte of a datagram of this kind.
    pub const fn byte(self) -> u8 {
        VERSION << 4 | self as u8
    }
}

impl Header {
    /// Reads the header of a data datagram.
    ///
    /// # Errors
    /// When the datagram is shorter than the header.
    pub fn parse(datagram: &[u8]) -> Result<Self, HeaderError> {
        let header: &[u8; HEADER] = datagram.first_chunk().ok_or(HeaderError::Truncated)?;
        let [_, a, b, c, d, counter @ ..] = *header;
        Ok(Self { index: u32::from_be_bytes([a, b, c, d]), counter: u64::from_be_bytes(counter) })
    }

    /// The counter of the first datagram on a lane.
    pub fn first_counter(lane: u8) -> u64 {
        u64::from(lane) << COUNT_BITS
    }

    /// The lane of the datagram.
    pub fn lane(&self) -> u8 {
        (self.counter >> COUNT_BITS) as u8
    }

    /// The header as it travels.
    pub fn bytes(&self) -> [u8; HEADER] {
        let mut bytes = [Kind::Data.byte(); HEADER];
        bytes[1..5].copy_from_slice(&self.index.to_be_bytes());
        bytes[5..].copy_from_slice(&self.counter.to_be_bytes());
        bytes
    }
}

impl RelayHeader {
    /// Reads the header of a relayed datagram.
    ///
    /// # Errors
    /// When the datagram is shorter than the header, or the path is impossible.
    pub fn parse(datagram: &[u8]) -> Result<Self, HeaderError> {
        let count = usize::from(*datagram.get(1).ok_or(HeaderError::Truncated)?);
        if count == 0 || count > MAX_RELAYS {
            return Err(HeaderError::Unknown);
        }
        let mut names = [PeerName::from_u64(0); MAX_RELAYS + 2];
        let names = &mut names[..count + 2];
        let bytes = datagram.get(2..2 + names.len() * NAME).ok_or(HeaderError::Truncated)?;
        for (name, bytes) in names.iter_mut().zip(bytes.as_chunks::<NAME>().0) {
            *name = PeerName::from_u64(u64::from_be_bytes(*bytes));
        }
        let path = Path::through(&names[1..=count]).map_err(|_| HeaderError::Unknown)?;
        Ok(Self { sender: names[0], path, receiver: names[count + 1] })
    }

    /// Bytes that this header takes.
    pub fn length(&self) -> usize {
        2 + (self.path.relays().len() + 2) * NAME
    }

    /// Appends the header to a datagram under construction.
    pub fn write(&self, out: &mut Vec<u8>) {
        out.push(Kind::Relayed.byte());
        out.extend(u8::try_from(self.path.relays().len()));
        for name in self.hops() {
            out.extend(name.as_u64().to_be_bytes());
        }
    }

    /// Who stands before and who after this relay; `None` when it is no relay of this datagram.
    pub fn beside(&self, relay: PeerName) -> Option<(PeerName, PeerName)> {
        let at = self.path.relays().iter().position(|hop| *hop == relay)?;
        Some((self.hops().nth(at)?, self.hops().nth(at + 2)?))
    }

    fn hops(&self) -> impl Iterator<Item = PeerName> {
        let relays = self.path.relays().iter().copied();
        std::iter::once(self.sender).chain(relays).chain([self.receiver])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn name(number: u64) -> PeerName {
        PeerName::from_u64(number)
    }

    proptest! {
        #[test]
        fn headers_survive_the_wire(
            index: u32, counter: u64, sender: u64, relays in proptest::collection::btree_set(any::<u64>(), 1..=4), receiver: u64,
        ) {
            let header = Header { index, counter };
            prop_assert_eq!(Header::parse(&header.bytes()), Ok(header));
            let relays: Vec<_> = relays.into_iter().map(name).collect();
            let header = RelayHeader { sender: name(sender), path: Path::through(&relays).unwrap(), receiver: name(receiver) };
            let mut bytes = Vec::new();
            header.write(&mut bytes);
            prop_assert_eq!(bytes.len(), header.length());
            prop_assert_eq!(RelayHeader::parse(&bytes), Ok(header));
            prop_assert!((2..bytes.len()).all(|length| RelayHeader::parse(&bytes[..length]) == Err(HeaderError::Truncated)));
        }

        #[test]
        fn no_bytes_panic_the_parsers(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            let _ = (Kind::of(&bytes), Header::parse(&bytes), RelayHeader::parse(&bytes));
        }
    }

    #[test]
    fn the_headers_are_laid_out_as_drawn() {
        let header = Header { index: 0x0102_0304, counter: 5 };
        assert_eq!(header.bytes(), [0x24, 1, 2, 3, 4, 0, 0, 0, 0, 0, 0, 0, 5]);
        let path = Path::through(&[name(2)]).unwrap();
        let mut bytes = Vec::new();
        RelayHeader { sender: name(1), path, receiver: name(3) }.write(&mut bytes);
        let names = [[0, 0, 0, 0, 0, 0, 0, 1], [0, 0, 0, 0, 0, 0, 0, 2], [0, 0, 0, 0, 0, 0, 0, 3]];
        assert_eq!(bytes, [&[0x25, 1][..], names.as_flattened()].concat());
        assert_eq!(Kind::of(&[0x24]), Ok(Kind::Data));
        assert_eq!(Kind::of(&[]), Err(HeaderError::Truncated));
        assert_eq!([0x14, 0x20, 0x26, 0x34].map(|byte| Kind::of(&[byte])), [Err(HeaderError::Unknown); 4]);
    }

    #[test]
    fn a_relay_finds_the_hops_beside_it() {
        let path = Path::through(&[name(2), name(3)]).unwrap();
        let header = RelayHeader { sender: name(1), path, receiver: name(4) };
        assert_eq!(header.beside(name(2)), Some((name(1), name(3))));
        assert_eq!(header.beside(name(3)), Some((name(2), name(4))));
        assert_eq!([1, 4, 5].map(|other| header.beside(name(other))), [None; 3]);
    }
}
