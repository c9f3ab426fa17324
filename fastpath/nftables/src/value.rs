//! The constants that a rule compares fields with, or writes to them.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;

use crate::ip_version::{IpVersion, octets};

/// A constant that a field can hold.
pub trait Value {
    /// Returns the constant as the kernel holds it in a register.
    fn into_bytes(self) -> Vec<u8>;
}

impl Value for u8 {
    fn into_bytes(self) -> Vec<u8> {
        vec![self]
    }
}

/// A number in a header, in network byte order.
impl Value for u16 {
    fn into_bytes(self) -> Vec<u8> {
        self.to_be_bytes().into()
    }
}

/// Metadata, such as a mark or a link group, in host byte order.
impl Value for u32 {
    fn into_bytes(self) -> Vec<u8> {
        self.to_ne_bytes().into()
    }
}

impl<const N: usize> Value for [u8; N] {
    fn into_bytes(self) -> Vec<u8> {
        self.into()
    }
}

impl Value for Ipv4Addr {
    fn into_bytes(self) -> Vec<u8> {
        self.octets().into()
    }
}

impl Value for Ipv6Addr {
    fn into_bytes(self) -> Vec<u8> {
        self.octets().into()
    }
}

impl Value for IpAddr {
    fn into_bytes(self) -> Vec<u8> {
        octets(self)
    }
}

/// An interface name. Its trailing NUL keeps longer names from matching.
impl Value for &str {
    fn into_bytes(self) -> Vec<u8> {
        [self.as_bytes(), &[0]].concat()
    }
}

/// One of the 128 label bits of a conntrack entry.
#[derive(Debug, Clone, Copy)]
pub struct Label(pub u16);

impl Label {
    pub(crate) fn bitmap(self) -> [u8; 16] {
        (1_u128 << self.0).to_le_bytes()
    }
}

/// What a field can be compared with: a [`Value`], or a network for all its addresses.
pub trait Pattern {
    /// Returns the mask of the bits to compare, unless all count, and the value of these bits.
    fn mask_and_value(self) -> (Option<Vec<u8>>, Vec<u8>);
}

impl<V: Value> Pattern for V {
    fn mask_and_value(self) -> (Option<Vec<u8>>, Vec<u8>) {
        (None, self.into_bytes())
    }
}

impl Pattern for IpNet {
    fn mask_and_value(self) -> (Option<Vec<u8>>, Vec<u8>) {
        (Some(octets(self.netmask())), octets(self.network()))
    }
}

/// An IP address or network, whose version decides which header field it is compared with.
pub trait IpPattern: Pattern {
    /// Returns its IP version.
    fn version(&self) -> IpVersion;
}

impl IpPattern for Ipv4Addr {
    fn version(&self) -> IpVersion {
        IpVersion::V4
    }
}

impl IpPattern for Ipv6Addr {
    fn version(&self) -> IpVersion {
        IpVersion::V6
    }
}

impl IpPattern for IpAddr {
    fn version(&self) -> IpVersion {
        IpVersion::of(*self)
    }
}

impl IpPattern for IpNet {
    fn version(&self) -> IpVersion {
        IpVersion::of(self.addr())
    }
}
