//! MAC addresses, and how Weft derives its own.
//!
//! A container's MAC address is derived from its IPv4 address. A container that reuses the IP
//! address gets the same MAC address, so stale ARP entries stay valid. A bridge's MAC address is
//! derived from the peer name of its router, so it survives recreation of the bridge. All are
//! locally administered unicast addresses:
//!
//! ```text
//! 0a:58:AA:BB:CC:DD    container with the address AA.BB.CC.DD (hex)
//! 02:58:AA:BB:CC:DD    host veth of that container
//! 0e:NN:NN:NN:NN:NN    bridge of the router whose name begins with NN:NN:NN:NN:NN
//! 06:77:NN:NN:NN:NN    VXLAN device of the same router; no container may send from or to it
//! ```
//!
//! # Example
//!
//! The MAC address of a container contains its IPv4 address.
//!
//! ```
//! use std::net::Ipv4Addr;
//!
//! use weft_mac::MacAddr;
//!
//! let mac = MacAddr::from_ip(Ipv4Addr::new(10, 32, 0, 7));
//! assert_eq!(mac.to_string(), "0a:58:0a:20:00:07");
//! ```

use std::fmt;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use serde::de::{Deserialize, Deserializer, Error as _};
use serde::ser::{Serialize, Serializer};

/// An Ethernet address.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct MacAddr([u8; 6]);

/// The error for a string that is not six colon-separated hex octets.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a MAC address; expected six hex octets separated by colons")]
pub struct InvalidMac(pub String);

/// Lexicographic order, compared as one integer. The derived `Ord` gives the same order, but calls
/// `memcmp` for each comparison, of which a lookup in a large FDB makes many.
impl Ord for MacAddr {
    #[inline]
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        let number = |[a, b, c, d, e, f]: [u8; 6]| u64::from_be_bytes([a, b, c, d, e, f, 0, 0]);
        number(self.0).cmp(&number(other.0))
    }
}

impl PartialOrd for MacAddr {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl MacAddr {
    /// The broadcast address.
    pub const BROADCAST: Self = Self([0xff; 6]);

    /// The all-zeros address, which a VXLAN FDB uses for its flood entries.
    pub const ZERO: Self = Self([0; 6]);

    /// The prefix of the MAC addresses of VXLAN devices.
    pub const VXLAN_PREFIX: [u8; 2] = [0x06, 0x77];

    /// The prefix of the MAC addresses that Weft assigns to containers.
    pub const CONTAINER_PREFIX: [u8; 2] = [0x0a, 0x58];

    /// Creates an address from its six octets.
    pub const fn new(octets: [u8; 6]) -> Self {
        Self(octets)
    }

    /// Returns the MAC address for the container with this IPv4 address: `0a:58` followed by the
    /// four IPv4 octets.
    pub const fn from_ip(address: Ipv4Addr) -> Self {
        let [a, b, c, d] = address.octets();
        let [first, second] = Self::CONTAINER_PREFIX;
        Self([first, second, a, b, c, d])
    }

    /// Returns the MAC address for the host veth of the container with this IPv4 address.
    ///
    /// The MAC address encodes the container's IPv4 address and its kind of spoof check (the
    /// nftables rules that restrict its source addresses), so that a router can recover both after
    /// losing its state. The prefix is `02:58` if the spoof check allows only that IPv4 address,
    /// and `02:59` otherwise. The four IPv4 octets follow. No frames are sent to this MAC address.
    pub const fn for_host_veth(address: Ipv4Addr, plain_spoof_check: bool) -> Self {
        let [a, b, c, d] = address.octets();
        let kind = if plain_spoof_check { 0x58 } else { 0x59 };
        Self([0x02, kind, a, b, c, d])
    }

    /// Whether this is the MAC address of a host veth (see [`MacAddr::for_host_veth`]) whose
    /// container may send from only one IPv4 address.
    pub const fn has_plain_spoof_check(self) -> bool {
        matches!(self.0, [0x02, 0x58, ..])
    }

    /// Returns the IPv4 address that [`MacAddr::for_host_veth`] encoded, or `None` for any other
    /// MAC address.
    pub const fn container_ipv4(self) -> Option<Ipv4Addr> {
        match self.0 {
            [0x02, 0x58 | 0x59, a, b, c, d] => Some(Ipv4Addr::new(a, b, c, d)),
            _ => None,
        }
    }

    /// Returns the MAC address of a router's bridge: `0e` and the first five octets of the router's
    /// peer name.
    pub const fn from_peer(name: u64) -> Self {
        let [a, b, c, d, e, _, _, _] = name.to_be_bytes();
        Self([0x0e, a, b, c, d, e])
    }

    /// Returns the MAC address of a router's VXLAN devices: `06:77` and the first four octets of
    /// the router's peer name. Path probes are sent to this address.
    pub const fn vxlan_of(name: u64) -> Self {
        let [a, b, c, d, _, _, _, _] = name.to_be_bytes();
        Self([Self::VXLAN_PREFIX[0], Self::VXLAN_PREFIX[1], a, b, c, d])
    }

    /// Whether it is the address of a VXLAN device, made by [`MacAddr::vxlan_of`].
    pub const fn is_vxlan(self) -> bool {
        self.0[0] == Self::VXLAN_PREFIX[0] && self.0[1] == Self::VXLAN_PREFIX[1]
    }

    /// Converts the MAC address of a router's bridge to the MAC address of that router's VXLAN
    /// devices. Returns `None` if `self` is not a bridge address.
    pub const fn vxlan_beside_bridge(self) -> Option<Self> {
        let [first, second] = Self::VXLAN_PREFIX;
        match self.0 {
            [0x0e, a, b, c, d, _] => Some(Self([first, second, a, b, c, d])),
            _ => None,
        }
    }

    /// Returns the EUI-64 link-local IPv6 address for this MAC address (RFC 4291, appendix A).
    pub fn link_local(self) -> Ipv6Addr {
        let [a, b, c, d, e, f] = self.0;
        // The interface identifier has the universal/local bit inverted.
        let a = a ^ 0x02;
        Ipv6Addr::from([0xfe, 0x80, 0, 0, 0, 0, 0, 0, a, b, c, 0xff, 0xfe, d, e, f])
    }

    /// Converts a slice of exactly six octets.
    pub fn from_slice(octets: &[u8]) -> Option<Self> {
        octets.try_into().ok().map(Self)
    }

    /// Returns the six octets in network order.
    pub const fn octets(self) -> [u8; 6] {
        self.0
    }

    /// Whether it is a multicast address, which includes broadcast.
    pub const fn is_multicast(self) -> bool {
        self.0[0] & 1 == 1
    }

    /// Whether a remote endpoint may use this MAC address. It must be unicast, non-zero, and not
    /// reserved for VXLAN devices or host veths.
    pub fn may_be_endpoint(self) -> bool {
        !self.is_multicast()
            && self != Self::ZERO
            && !self.is_vxlan()
            && self.container_ipv4().is_none()
    }
}

impl fmt::Display for MacAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d, e, g] = self.0;
        write!(f, "{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{g:02x}")
    }
}

impl fmt::Debug for MacAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for MacAddr {
    type Err = InvalidMac;

    fn from_str(text: &str) -> Result<Self, InvalidMac> {
        let invalid = || InvalidMac(text.chars().take(40).collect());
        let mut octets = [0; 6];
        let mut parts = text.split(':');
        for octet in &mut octets {
            let part = parts.next().ok_or_else(invalid)?;
            // `from_str_radix` alone would accept a sign or a single digit.
            if part.len() != 2 || !part.bytes().all(|byte| byte.is_ascii_hexdigit()) {
                return Err(invalid());
            }
            *octet = u8::from_str_radix(part, 16).map_err(|_| invalid())?;
        }
        if parts.next().is_some() {
            Err(invalid())
        } else {
            Ok(Self(octets))
        }
    }
}

/// Serializes as text in JSON, and as six octets in binary formats.
impl Serialize for MacAddr {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            serializer.collect_str(self)
        } else {
            self.0.serialize(serializer)
        }
    }
}

impl<'de> Deserialize<'de> for MacAddr {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            String::deserialize(deserializer)?
                .parse()
                .map_err(D::Error::custom)
        } else {
            <[u8; 6]>::deserialize(deserializer).map(Self)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_container_address_is_written_into_its_mac() {
        let mac = MacAddr::from_ip(Ipv4Addr::new(10, 32, 0, 255));
        assert_eq!(mac.to_string(), "0a:58:0a:20:00:ff");
        assert_eq!(mac.link_local().to_string(), "fe80::858:aff:fe20:ff");
        assert!(!mac.is_multicast());
    }

    #[test]
    fn a_bridge_mac_is_local_and_unicast_and_follows_the_name() {
        let mac = MacAddr::from_peer(0xff1f_0a3b_e27d_9954);
        assert_eq!(mac.to_string(), "0e:ff:1f:0a:3b:e2");
        assert_eq!(
            mac.octets()[0] & 3,
            2,
            "locally administered, not multicast"
        );
        let device = MacAddr::vxlan_of(0xff1f_0a3b_e27d_9954);
        assert_eq!(device.to_string(), "06:77:ff:1f:0a:3b");
        assert_eq!(
            device.octets()[0] & 3,
            2,
            "locally administered, not multicast"
        );
        assert_eq!(mac.vxlan_beside_bridge(), Some(device));
        assert_eq!(device.vxlan_beside_bridge(), None);
        assert!(device.is_vxlan() && !mac.is_vxlan());
        assert!(MacAddr::BROADCAST.is_multicast());
    }

    #[test]
    fn what_is_not_a_mac_is_refused() {
        for text in [
            "",
            "0a:58",
            "0a:58:00:00:00:00:00",
            "0a-58-00-00-00-00",
            "+a:58:00:00:00:00",
            "é:00:00:00:00",
        ] {
            assert!(text.parse::<MacAddr>().is_err(), "{text}");
        }
    }

    proptest! {
        #[test]
        fn text_is_read_back(octets: [u8; 6]) {
            let mac = MacAddr::new(octets);
            prop_assert_eq!(mac.to_string().parse::<MacAddr>(), Ok(mac));
            prop_assert_eq!(mac.to_string().to_uppercase().parse::<MacAddr>(), Ok(mac));
        }
    }
}
