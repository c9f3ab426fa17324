//! The kinds of NAT for UDP, after RFC 4787.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::SocketAddr;

use crate::target::DEFAULT_PORT;

/// The part of the remote endpoint on which a NAT's mapping or filtering depends.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Dependence {
    /// Endpoint-independent.
    #[default]
    None,
    /// Address-dependent.
    Address,
    /// Address and port-dependent.
    AddressAndPort,
}

impl Dependence {
    pub(in crate::sim) const ALL: [Self; 3] = [Self::None, Self::Address, Self::AddressAndPort];

    fn part_of(self, remote: SocketAddr) -> Option<SocketAddr> {
        match self {
            Self::None => None,
            Self::Address => Some(SocketAddr::new(remote.ip(), 0)),
            Self::AddressAndPort => Some(remote),
        }
    }
}

/// The behaviour of an [`Edge::Nat`](super::Edge::Nat).
#[derive(Debug, Clone, Copy, Default)]
pub struct Nat {
    /// Section 4.1.
    pub mapping: Dependence,
    /// Section 5.
    pub filtering: Dependence,
    /// Whether the first host keeps the router's port, if the mapping is endpoint-independent.
    pub preserves_port: bool,
    /// How often it has got another public address.
    pub moves: u8,
    /// How often it has chosen its ports anew.
    pub restarts: u8,
}

impl Nat {
    /// The public port for what the host with this `number` sends from `port` to `remote`.
    pub fn public_port(self, number: u8, port: u16, remote: SocketAddr) -> u16 {
        let is_first = number == 1 && port == DEFAULT_PORT;
        if self.preserves_port && self.mapping == Dependence::None && is_first {
            return port;
        }
        let mut hasher = DefaultHasher::new();
        (self.restarts, port, self.mapping.part_of(remote)).hash(&mut hasher);
        u16::from_be_bytes([hasher.finish().to_le_bytes()[0] | 0x80, number])
    }

    /// Whether a host that has sent to `contacted` receives from `source`.
    pub(in crate::sim) fn admits(self, contacted: SocketAddr, source: SocketAddr) -> bool {
        [self.mapping, self.filtering]
            .iter()
            .all(|rule| rule.part_of(contacted) == rule.part_of(source))
    }
}
