//! The uplinks (the bridge ports towards other hosts), and the IP version of each VXLAN port's
//! underlay.

use std::fmt;
use std::net::IpAddr;

/// The IP version of the underlay that carries VXLAN packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Underlay {
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

impl Underlay {
    /// Both versions.
    pub const ALL: [Self; 2] = [Self::V4, Self::V6];

    /// Returns the VXLAN overhead in bytes: the outer IP (20 or 40), UDP (8), VXLAN (8) and inner
    /// Ethernet (14) headers.
    pub fn overhead(self) -> u16 {
        match self {
            Self::V4 => 50,
            Self::V6 => 70,
        }
    }

    /// Returns the IP version of an address. An IPv4-mapped IPv6 address counts as IPv4.
    pub fn of(address: IpAddr) -> Self {
        if address.to_canonical().is_ipv4() {
            Self::V4
        } else {
            Self::V6
        }
    }
}

/// A bridge port towards other hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum UplinkPort {
    /// The sleeve port.
    Sleeve,
    /// The VXLAN device for one underlay.
    Vxlan(Underlay),
}

impl UplinkPort {
    /// All uplink ports.
    pub const ALL: [Self; 3] = [
        Self::Vxlan(Underlay::V4),
        Self::Vxlan(Underlay::V6),
        Self::Sleeve,
    ];
}

impl fmt::Display for UplinkPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Sleeve => "sleeve",
            Self::Vxlan(Underlay::V4) => "VXLAN",
            Self::Vxlan(Underlay::V6) => "VXLAN over IPv6",
        })
    }
}
