//! Container IPv6 addresses. Each is the cluster's prefix with the IPv4 address in the low 32 bits,
//! so IPv6 needs no IPAM or state of its own.
//!
//! ```text
//! --ipv6-prefix fd00:32::/96 --range 10.32.0.0/12      10.32.0.5/12 → fd00:32::a20:5/108
//! ```

use std::net::Ipv6Addr;
use std::str::FromStr;

use ipnet::{Ipv4Net, Ipv6Net};

use super::ConfigError;

/// The number of bits in a container IPv6 address that precede the embedded IPv4 address.
const PREFIX_BITS: u8 = 96;

/// The value of `--ipv6-prefix`; `None` disables IPv6 for containers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ipv6Prefix(pub Option<Ipv6Net>);

impl FromStr for Ipv6Prefix {
    type Err = ConfigError;

    fn from_str(text: &str) -> Result<Self, ConfigError> {
        // An empty value means "none", so that one manifest can serve clusters with and without
        // IPv6.
        if text.is_empty() || text == "none" {
            return Ok(Self(None));
        }
        let net: Ipv6Net = text.parse().map_err(|_| {
            ConfigError("expected an IPv6 network such as fd00:32::/96, or 'none'".to_owned())
        })?;
        if net.trunc() != net {
            return Err(ConfigError(format!(
                "host bits are set; did you mean {}?",
                net.trunc()
            )));
        }
        if !(8..=PREFIX_BITS).contains(&net.prefix_len()) {
            let length = net.prefix_len();
            let text = format!(
                "the prefix length must be /8 to /96 to leave room for an IPv4 address, not \
                 /{length}"
            );
            return Err(ConfigError(text));
        }
        let first = net.network();
        if first.octets()[0] == 0 || first.is_multicast() || first.is_unicast_link_local() {
            return Err(ConfigError(
                "a reserved, multicast or link-local prefix cannot be used".to_owned(),
            ));
        }
        Ok(Self(Some(net)))
    }
}

/// Maps IPv4 addresses to IPv6 addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ipv6Addresses {
    /// The prefix of all container IPv6 addresses.
    pub prefix: Ipv6Net,
    /// The IPv4 IPAM range.
    pub range: Ipv4Net,
}

impl Ipv6Addresses {
    /// The minimum link MTU for IPv6, in bytes (RFC 8200). The kernel disables IPv6 on a link with
    /// a smaller MTU.
    pub const SMALLEST_MTU: u32 = 1280;

    /// Maps an IPv4 address or network to IPv6. Returns `None` if it is outside the IPAM range.
    #[must_use]
    pub fn of(&self, net: Ipv4Net) -> Option<Ipv6Net> {
        if !self.range.contains(&net.addr()) {
            return None;
        }
        let bits = self.prefix.network().to_bits() | u128::from(net.addr().to_bits());
        Ipv6Net::new(Ipv6Addr::from_bits(bits), PREFIX_BITS + net.prefix_len()).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_is_a_network_with_room_for_an_ipv4_address() {
        for text in ["fd00:32::/96", "fd00::/8", "2001:db8:1:2::/64"] {
            assert_eq!(
                text.parse::<Ipv6Prefix>().unwrap().0.unwrap().to_string(),
                text
            );
        }
        assert_eq!(
            ["", "none"].map(|text| text.parse::<Ipv6Prefix>().unwrap().0),
            [None, None]
        );
        let error = |text: &str| text.parse::<Ipv6Prefix>().unwrap_err().to_string();
        assert_eq!(
            error("fd00::1/96"),
            "host bits are set; did you mean fd00::/96?"
        );
        assert_eq!(
            error("fd00::/112"),
            "the prefix length must be /8 to /96 to leave room for an IPv4 address, not /112"
        );
        for text in ["fd00::", "10.32.0.0/12", "no"] {
            assert_eq!(
                error(text),
                "expected an IPv6 network such as fd00:32::/96, or 'none'"
            );
        }
        for text in ["fe80::/64", "ff02::/96", "::/96", "::ffff:0:0/96"] {
            assert_eq!(
                error(text),
                "a reserved, multicast or link-local prefix cannot be used"
            );
        }
    }

    #[test]
    fn an_address_follows_from_the_prefix_and_the_ipv4_address() {
        let range = "10.32.0.0/12".parse().unwrap();
        let of = |prefix: &str, net: &str| {
            let addresses = Ipv6Addresses {
                prefix: prefix.parse().unwrap(),
                range,
            };
            addresses
                .of(net.parse().unwrap())
                .map(|net| net.to_string())
        };
        assert_eq!(
            of("fd00:32::/96", "10.32.0.5/12").as_deref(),
            Some("fd00:32::a20:5/108")
        );
        assert_eq!(
            of("fd00:32::/48", "10.32.0.5/24").as_deref(),
            Some("fd00:32::a20:5/120")
        );
        assert_eq!(
            of("fd00:32::/96", "10.47.255.255/32").as_deref(),
            Some("fd00:32::a2f:ffff/128")
        );
        assert_eq!(of("fd00:32::/96", "192.0.2.1/24"), None);
    }
}
