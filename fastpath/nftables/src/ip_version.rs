//! What differs between IPv4 and IPv6, so that one piece of code can build the rules for both.

use std::net::IpAddr;

use crate::field::{Field, IP_DADDR, IP_SADDR, IP_TTL, IP6_DADDR, IP6_HOPLIMIT, IP6_SADDR};
use crate::table::Key;
use crate::uapi::{NFPROTO_IPV4, NFPROTO_IPV6};

/// A version of the Internet Protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum IpVersion {
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

impl IpVersion {
    /// Both versions.
    pub const ALL: [Self; 2] = [Self::V4, Self::V6];

    /// Returns the version of an address.
    pub fn of(address: IpAddr) -> Self {
        if address.is_ipv4() {
            Self::V4
        } else {
            Self::V6
        }
    }

    /// Returns the field with the source address.
    pub fn source(self) -> Field {
        match self {
            Self::V4 => IP_SADDR,
            Self::V6 => IP6_SADDR,
        }
    }

    /// Returns the field with the destination address.
    pub fn destination(self) -> Field {
        match self {
            Self::V4 => IP_DADDR,
            Self::V6 => IP6_DADDR,
        }
    }

    /// Returns the field with the TTL or the hop limit.
    pub fn ttl(self) -> Field {
        match self {
            Self::V4 => IP_TTL,
            Self::V6 => IP6_HOPLIMIT,
        }
    }

    /// Returns the key type of an address set.
    pub fn key(self) -> Key {
        match self {
            Self::V4 => Key::Ipv4,
            Self::V6 => Key::Ipv6,
        }
    }

    /// Returns the key type of a set of address pairs.
    pub fn pair(self) -> Key {
        match self {
            Self::V4 => Key::Ipv4Pair,
            Self::V6 => Key::Ipv6Pair,
        }
    }

    /// Returns the name of a chain or set for this version: `stem` followed by `-4` or `-6`.
    pub fn name(self, stem: &str) -> String {
        format!("{stem}-{}", if self == Self::V4 { 4 } else { 6 })
    }

    pub(crate) fn family(self) -> u8 {
        match self {
            Self::V4 => NFPROTO_IPV4,
            Self::V6 => NFPROTO_IPV6,
        }
    }

    /// The length of an address in bytes.
    pub(crate) fn length(self) -> u32 {
        match self {
            Self::V4 => 4,
            Self::V6 => 16,
        }
    }
}

/// Returns an address in network byte order.
pub fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(four) => four.octets().to_vec(),
        IpAddr::V6(six) => six.octets().to_vec(),
    }
}
