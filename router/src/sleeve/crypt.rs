//! Encrypts and decrypts datagrams, apart from everything else that is done with them.
//!
//! It takes longer than all the rest and needs nothing but a key. So several threads can do it side by side, while they
//! take turns with the data half.
//!
//! ```text
//!  out   data half ─▶ Batch  ── Batch::seal  ─▶ Datagrams ─▶ network
//!  in    network   ─▶ Sealed ── Sealed::open ─▶ Opened    ─▶ data half
//! ```

use super::{
    Refusal,
    packet::{HEADER, Header, Kind, RelayHeader},
    seal::{Cipher, TAG},
};
use std::net::SocketAddr;
use weft_gossip::PeerName;

/// Datagrams for one hop, to be sent in one call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Datagrams {
    /// Where to.
    pub to: SocketAddr,
    /// Bytes of each datagram; the last may be shorter.
    pub segment: usize,
    /// The datagrams, one behind the other.
    pub bytes: Vec<u8>,
}

/// The same, before they are encrypted.
pub struct Batch {
    datagrams: Datagrams,
    /// The key, and how many bytes of relay header each datagram has. `None`: they are sent as they are.
    key: Option<(Cipher, usize)>,
}

impl Batch {
    /// Datagrams with room for their tags, to be encrypted with this key behind this many bytes of relay header.
    pub fn new(datagrams: Datagrams, cipher: Cipher, relays: usize) -> Self {
        Self { datagrams, key: Some((cipher, relays)) }
    }

    /// Where the datagrams go.
    pub fn to(&self) -> SocketAddr {
        self.datagrams.to
    }

    /// Encrypts the datagrams.
    pub fn seal(self) -> Datagrams {
        let Self { mut datagrams, key } = self;
        if let Some((cipher, relays)) = key {
            let each = datagrams.bytes.chunks_mut(datagrams.segment);
            each.for_each(|datagram| seal_datagram(&cipher, datagram, relays));
        }
        datagrams
    }
}

impl From<Datagrams> for Batch {
    /// Datagrams that are sent as they are: handshake messages, and what this router passes on for others.
    fn from(datagrams: Datagrams) -> Self {
        Self { datagrams, key: None }
    }
}

/// Datagrams that came from one hop, and the keys for them.
pub struct Sealed<'a> {
    me: PeerName,
    from: SocketAddr,
    segment: usize,
    bytes: &'a mut [u8],
    /// The keys by their index. Mostly there is one.
    keys: Vec<(u32, Cipher)>,
}

/// The same, after those that hold data for this router were decrypted.
pub struct Opened<'a> {
    /// The last hop.
    pub from: SocketAddr,
    /// Bytes of each datagram; the last may be shorter.
    pub segment: usize,
    /// The datagrams, one behind the other.
    pub bytes: &'a [u8],
    /// For each, whether it was decrypted.
    results: Vec<Result<(), Refusal>>,
}

impl<'a> Sealed<'a> {
    /// Takes what came from one hop to `me`, as the kernel joins it, and looks up the keys.
    pub fn new(
        me: PeerName,
        from: SocketAddr,
        segment: usize,
        bytes: &'a mut [u8],
        key: impl Fn(u32) -> Option<Cipher>,
    ) -> Self {
        let (segment, mut keys) = (segment.max(1), Vec::new());
        for datagram in bytes.chunks(segment) {
            if let Ok((_, Header { index, .. })) = data_for(me, datagram)
                && keys.iter().all(|(known, _)| *known != index)
            {
                keys.extend(key(index).map(|key| (index, key)));
            }
        }
        Self { me, from, segment, bytes, keys }
    }

    /// Decrypts the datagrams in place.
    pub fn open(self) -> Opened<'a> {
        let Self { me, from, segment, bytes, keys } = self;
        let open = |datagram: &mut [u8]| {
            let (relays, Header { index, .. }) = data_for(me, datagram)?;
            let key = keys.iter().find(|(known, _)| *known == index);
            open_datagram(&key.ok_or(Refusal::UnknownIndex)?.1, datagram, relays)
        };
        let results = bytes.chunks_mut(segment).map(open).collect();
        Opened { from, segment, bytes, results }
    }
}

impl Opened<'_> {
    /// Whether the datagram that begins here was decrypted.
    ///
    /// # Errors
    /// Why it was not.
    pub fn result(&self, start: usize) -> Result<(), Refusal> {
        self.results.get(start / self.segment).copied().unwrap_or(Err(Refusal::Truncated))
    }
}

/// The header of a datagram that holds data for `me`, and how many bytes of relay header stand before it.
fn data_for(me: PeerName, datagram: &[u8]) -> Result<(usize, Header), Refusal> {
    let mut relays = 0;
    if Kind::of(datagram)? == Kind::Relayed {
        let header = RelayHeader::parse(datagram)?;
        if header.receiver != me {
            return Err(Refusal::NotForUs);
        }
        relays = header.length();
    }
    let data = &datagram[relays..];
    if Kind::of(data)? == Kind::Data { Ok((relays, Header::parse(data)?)) } else { Err(Refusal::UnknownKind) }
}

/// Encrypts one datagram: `relays` bytes of relay header, the header, pieces, and room for the tag.
pub fn seal_datagram(cipher: &Cipher, datagram: &mut [u8], relays: usize) {
    let (front, body) = datagram.split_at_mut(relays + HEADER);
    let (pieces, room) = body.split_at_mut(body.len() - TAG);
    // Without its tag, nobody takes it.
    if let Ok(Header { counter, .. }) = Header::parse(&front[relays..])
        && let Some(tag) = cipher.seal(counter, front, pieces)
    {
        room.copy_from_slice(&tag);
    }
}

/// Decrypts one datagram that has `relays` bytes of relay header.
///
/// # Errors
/// Why it cannot be decrypted; what it holds then means nothing.
pub fn open_datagram(cipher: &Cipher, datagram: &mut [u8], relays: usize) -> Result<(), Refusal> {
    let (front, body) = datagram.split_at_mut_checked(relays + HEADER).ok_or(Refusal::Truncated)?;
    let header = Header::parse(&front[relays..])?;
    if body.len() < TAG {
        return Err(Refusal::Truncated);
    }
    cipher.open(header.counter, front, body).map_err(|_| Refusal::Forged)
}
