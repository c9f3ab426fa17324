//! What `weft publish` forwards: a port or a range of ports, of a VIP or of a host.

use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use weft_fastpath::nat::Protocol;
use weft_fastpath::vip::{ExternalAddress, Frontend};
use weft_gossip::schema::Unreadable;
use weft_gossip::{ClusterEntry, PeerName};

use super::binding::FixedHost;
use super::entries::{Published, PublishedPorts};

/// Where clients connect. This is part of an entry's ID, and never changes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Place {
    /// At a VIP.
    Vip(IpAddr),
    /// At the own addresses of a host. The entry's value says which peer this nickname means.
    Host(String),
}

impl Place {
    /// Returns the host of an entry that is bound to `peer`; `None` for a VIP.
    #[must_use]
    pub fn host(&self, peer: Option<PeerName>) -> Option<FixedHost> {
        match self {
            Self::Vip(_) => None,
            Self::Host(nickname) => Some(FixedHost {
                nickname: nickname.clone(),
                peer,
            }),
        }
    }
}

/// A port, or a range of them. This is part of an entry's ID, and never changes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Ports {
    /// Whose ports they are.
    pub at: Place,
    /// The transport protocol.
    pub protocol: Protocol,
    /// The first port.
    pub first: u16,
    /// The last port.
    pub last: u16,
}

impl Ports {
    /// Returns the entry that publishes these ports, or its tombstone. One port of a VIP has a kind
    /// of its own, which every version reads.
    #[must_use]
    pub fn entry(&self, to: Option<Published>) -> ClusterEntry {
        match self.at {
            Place::Vip(vip) if self.is_one_of_vip() => {
                ClusterEntry::new(&((vip, self.first).into(), self.protocol), to.as_ref())
            }
            Place::Vip(_) | Place::Host(_) => {
                ClusterEntry::new(self, to.map(PublishedPorts).as_ref())
            }
        }
    }

    /// The inverse of [`Self::entry`]; `None` for an entry of another kind.
    #[must_use]
    pub fn read(entry: &ClusterEntry) -> Option<(Self, Result<Option<Published>, Unreadable>)> {
        if let Some(((socket, protocol), to)) = entry.read::<Published>() {
            let ports = Self {
                at: Place::Vip(socket.ip()),
                protocol,
                first: socket.port(),
                last: socket.port(),
            };
            return Some((ports, to.into_result()));
        }
        let (ports, to) = entry.read::<PublishedPorts>()?;
        let is_valid = 0 < ports.first && ports.first <= ports.last && !ports.is_one_of_vip();
        let to = to.into_result().map(|to| to.map(|PublishedPorts(to)| to));
        is_valid.then_some((ports, to))
    }

    pub(crate) fn is_one_of_vip(&self) -> bool {
        matches!(self.at, Place::Vip(_)) && self.first == self.last
    }

    pub(super) fn overlaps(&self, other: &Self) -> bool {
        self.at == other.at && self.shares_a_port_with(other)
    }

    /// Whether the two would overlap if they were at one place.
    pub(super) fn shares_a_port_with(&self, other: &Self) -> bool {
        self.protocol == other.protocol && self.first <= other.last && other.first <= self.last
    }

    /// Returns the backend's port for the last of these; `None` if there is no such port.
    #[must_use]
    pub fn last_of(&self, to: &Published) -> Option<u16> {
        to.port.checked_add(self.last.checked_sub(self.first)?)
    }

    /// Returns these ports at an address, as the kernel's rules have them.
    pub(super) fn frontend(&self, address: ExternalAddress) -> Frontend {
        Frontend {
            address,
            protocol: self.protocol,
            first: self.first,
            last: self.last,
        }
    }

    /// Formats the place and the numbers, as in `vps:27015-27020`.
    pub(crate) fn socket(&self) -> String {
        let numbers = numbers(self.first, self.last);
        match &self.at {
            Place::Vip(IpAddr::V6(vip)) => format!("[{vip}]:{numbers}"),
            Place::Vip(_) | Place::Host(_) => format!("{}:{numbers}", self.at),
        }
    }

    /// Formats the backend of these ports, as in `game.play:27015-27020`.
    #[must_use]
    pub fn target(&self, to: &Published) -> String {
        let last = self.last_of(to).unwrap_or(u16::MAX);
        format!("{}:{}", to.name, numbers(to.port, last))
    }
}

fn numbers(first: u16, last: u16) -> String {
    if first == last {
        first.to_string()
    } else {
        format!("{first}-{last}")
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Vip(address) => address.fmt(f),
            Self::Host(nickname) => f.write_str(nickname),
        }
    }
}

impl fmt::Display for Ports {
    /// Writes the syntax of the command line, where TCP is implied.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.socket())?;
        if self.protocol != Protocol::Tcp {
            write!(f, "/{}", self.protocol.name().to_lowercase())?;
        }
        Ok(())
    }
}
