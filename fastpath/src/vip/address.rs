//! The addresses at which containers meet external networks: a VIP, or a host's own.

use std::net::IpAddr;

use weft_nftables::IpVersion;

/// Where clients reach a published port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ExternalAddress {
    /// The host's own addresses of one IP version.
    Host(IpVersion),
    /// A VIP.
    Vip(IpAddr),
}

impl ExternalAddress {
    /// Returns the IP version.
    pub fn version(self) -> IpVersion {
        match self {
            Self::Host(version) => version,
            Self::Vip(vip) => IpVersion::of(vip),
        }
    }

    /// Returns the VIP; `None` for the host's own addresses.
    pub fn vip(self) -> Option<IpAddr> {
        match self {
            Self::Host(_) => None,
            Self::Vip(vip) => Some(vip),
        }
    }
}

/// What the external traffic of some containers has as its source.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// The own address of a host, in one IP version. The name tells the egress hosts apart.
    Host(IpVersion, String),
    /// A VIP.
    Vip(IpAddr),
}

impl Source {
    /// Returns the IP version.
    pub fn version(&self) -> IpVersion {
        match self {
            Self::Host(version, _) => *version,
            Self::Vip(vip) => IpVersion::of(*vip),
        }
    }
}
