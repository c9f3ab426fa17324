//! The path of a datagram between two peers: direct, or through relays.

use std::{fmt, time::Duration};

use serde::{Serialize, Serializer};
use weft_gossip::PeerName;

/// The maximum number of relays on a path.
pub const MAX_RELAYS: usize = 4;

/// The relays between two peers, in forwarding order. The direct path has none.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Path {
    /// The relays. Entries beyond `length` hold the peer name 0.
    relays: [PeerName; MAX_RELAYS],
    length: u8,
}

/// The error for a path that has more than [`MAX_RELAYS`] relays, or contains the same relay twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid path: more than {MAX_RELAYS} relays, or a duplicate relay")]
pub struct InvalidPath;

impl Path {
    /// The direct path to the peer's sleeve port.
    pub const DIRECT: Self = Self {
        relays: [PeerName::from_u64(0); MAX_RELAYS],
        length: 0,
    };

    /// The path through these relays.
    ///
    /// # Errors
    /// If there are more than [`MAX_RELAYS`], or one occurs twice.
    pub fn through(relays: &[PeerName]) -> Result<Self, InvalidPath> {
        let mut path = Self::DIRECT;
        path.relays
            .get_mut(..relays.len())
            .ok_or(InvalidPath)?
            .copy_from_slice(relays);
        path.length = u8::try_from(relays.len()).map_err(|_| InvalidPath)?;
        let repeated = relays
            .iter()
            .enumerate()
            .any(|(at, relay)| relays[..at].contains(relay));
        if repeated { Err(InvalidPath) } else { Ok(path) }
    }

    /// The relays, the one nearest to the sender first.
    pub fn relays(&self) -> &[PeerName] {
        &self.relays[..self.length.into()]
    }

    /// Whether there are no relays.
    pub fn is_direct(&self) -> bool {
        self.length == 0
    }

    /// Returns the path in the opposite direction.
    #[must_use]
    pub fn reversed(mut self) -> Self {
        self.relays[..self.length.into()].reverse();
        self
    }
}

/// The state of one direction of a path, as measured by heartbeats.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase", tag = "state")]
pub enum PathState {
    /// No heartbeat has been acknowledged yet.
    Trying,
    /// Heartbeats are acknowledged.
    Up {
        /// The smoothed RTT, or the recent minimum on a link between sites; at most the latest
        /// sample. Acks may return over a different path.
        rtt: Duration,
        /// The path MTU: the largest IP packet known to get through, in bytes.
        mtu: u16,
        /// The percentage of recent heartbeats that were lost.
        loss: u8,
    },
    /// A heartbeat was missed. Heartbeats are retried quickly on this path and on the other
    /// measured paths to the peer.
    Suspect,
    /// No heartbeat gets through. A direct path is retried every second; a relayed path is retried
    /// with backoff.
    Down,
}

/// The datagrams with frames that have crossed a link between two gateways, in bytes on the wire.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Traffic {
    /// The bytes to the other gateway.
    pub sent: u64,
    /// The bytes from the other gateway.
    pub received: u64,
}

/// A measurement of a working link between two gateways.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LinkSample {
    /// The minimum RTT of the last seconds.
    pub rtt: Duration,
    /// The percentage of recent heartbeats that were lost.
    pub loss: u8,
    /// The traffic since the session began.
    pub traffic: Traffic,
}

impl Default for Path {
    fn default() -> Self {
        Self::DIRECT
    }
}

impl fmt::Display for Path {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some((first, rest)) = self.relays().split_first() else {
            return f.write_str("direct");
        };
        write!(f, "through {first}")?;
        rest.iter().try_for_each(|relay| write!(f, ", {relay}"))
    }
}

impl fmt::Debug for Path {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

impl Serialize for Path {
    /// Serializes the path as the list of its relays.
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.relays())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_has_at_most_four_relays_each_of_them_once() {
        let names: Vec<_> = (1..6).map(PeerName::from_u64).collect();
        assert_eq!(Path::through(&[]), Ok(Path::DIRECT));
        assert_eq!(Path::through(&names[..4]).unwrap().relays(), &names[..4]);
        assert_eq!(Path::through(&names), Err(InvalidPath));
        assert_eq!(
            Path::through(&[names[0], names[1], names[0]]),
            Err(InvalidPath)
        );
    }

    #[test]
    fn the_return_path_has_the_same_relays_in_reverse() {
        let [one, two] = [1, 2].map(PeerName::from_u64);
        let path = Path::through(&[one, two]).unwrap();
        assert_eq!(path.reversed().relays(), [two, one]);
        assert_eq!(path.reversed().reversed(), path);
        assert_eq!(
            path.to_string(),
            "through 0000000000000001, 0000000000000002"
        );
    }
}
