//! The relay header, which source-routes a datagram through relays.
//!
//! ```text
//!  0        1        2        3        11                          19 + 8n
//! ┌────────┬────────┬────────┬────────┬─────── … ──────┬──────────┬──────────────────────────────┐
//! │ 2│ 5   │ number │ flow   │ sender │ relays         │ receiver │ any datagram that is not     │
//! │        │ n: 1–4 │ label  │ u64    │ u64 each       │ u64      │ relayed itself               │
//! └────────┴────────┴────────┴────────┴─────── … ──────┴──────────┴──────────────────────────────┘
//! ```
//!
//! The header is authenticated end to end with the data. A relay changes nothing, not even a hop
//! count: it finds its own name in the list, and the adjacent names are the previous and the next
//! hop.
//!
//! A relay cannot read the frames, so it queues by the flow label, a hash of their flow. Frames
//! with different labels never share a datagram.

use super::{
    RejectReason,
    packet::Kind,
    path::{MAX_RELAYS, Path},
};
use weft_gossip::PeerName;

/// The flow label of heartbeats, probes and handshake messages.
pub const CONTROL_FLOW: u8 = 0;
/// The offsets of the flow label and of the first name.
pub(crate) const FLOW_AT: usize = 2;
const NAMES_AT: usize = 3;
const NAME: usize = 8;

/// Returns the label for a flow with this hash, which is never [`CONTROL_FLOW`].
pub(crate) fn flow_label(hash: u64) -> u8 {
    (hash % 255) as u8 + 1
}

/// The header of a relayed datagram: the complete path, written by the sender.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RelayHeader {
    /// The flow label.
    pub flow: u8,
    /// The peer that created the datagram.
    pub sender: PeerName,
    /// The relays; never empty.
    pub path: Path,
    /// The final destination, which alone can decrypt the datagram.
    pub receiver: PeerName,
}

impl RelayHeader {
    /// Reads the header of a relayed datagram.
    ///
    /// # Errors
    /// If the datagram is shorter than the header, or the path is invalid.
    pub fn parse(datagram: &[u8]) -> Result<Self, RejectReason> {
        let count = usize::from(*datagram.get(1).ok_or(RejectReason::Truncated)?);
        if count == 0 || count > MAX_RELAYS {
            return Err(RejectReason::UnknownKind);
        }
        let mut names = [PeerName::from_u64(0); MAX_RELAYS + 2];
        let names = &mut names[..count + 2];
        let bytes = datagram
            .get(NAMES_AT..NAMES_AT + names.len() * NAME)
            .ok_or(RejectReason::Truncated)?;
        for (name, bytes) in names.iter_mut().zip(bytes.as_chunks::<NAME>().0) {
            *name = PeerName::from_u64(u64::from_be_bytes(*bytes));
        }

        let path = Path::through(&names[1..=count]).map_err(|_| RejectReason::UnknownKind)?;
        Ok(Self {
            flow: datagram[FLOW_AT],
            sender: names[0],
            path,
            receiver: names[count + 1],
        })
    }

    /// Returns the encoded size of the header, in bytes.
    pub fn length(&self) -> usize {
        NAMES_AT + (self.path.relays().len() + 2) * NAME
    }

    /// Appends the header to a datagram under construction.
    pub fn write(&self, out: &mut Vec<u8>) {
        out.push(Kind::Relayed.byte());
        // Always one byte, because a path has at most `MAX_RELAYS`.
        out.extend(u8::try_from(self.path.relays().len()));
        out.push(self.flow);
        for name in self.hops() {
            out.extend(name.as_u64().to_be_bytes());
        }
    }

    /// Returns the previous and the next hop of `relay`, or `None` if it is not a relay on this
    /// path.
    pub fn neighbours(&self, relay: PeerName) -> Option<(PeerName, PeerName)> {
        let at = self.path.relays().iter().position(|hop| *hop == relay)?;
        Some((self.hops().nth(at)?, self.hops().nth(at + 2)?))
    }

    fn hops(&self) -> impl Iterator<Item = PeerName> {
        let relays = self.path.relays().iter().copied();
        std::iter::once(self.sender)
            .chain(relays)
            .chain([self.receiver])
    }
}
