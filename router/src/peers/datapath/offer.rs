//! A router's offer: the datapaths on which it accepts frames, and the subnets with which it allows
//! plaintext.

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Instant;

use ipnet::IpNet;
use serde::Serialize;
use weft_fastpath::MacAddr;
use weft_sleeve::suite::Suites;

/// The record entry that lists the datapaths on which a router accepts frames.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Offer {
    /// The router's UDP port for sleeve; `None` with `--no-sleeve`.
    pub sleeve: Option<u16>,
    /// The router's VXLAN port, or the reason why it has no VXLAN device.
    pub fastpath: Fastpath,
    /// The VXLAN network identifier (`--vni`).
    pub vni: u32,
    /// The underlay addresses with which the router exchanges unencrypted frames.
    pub plaintext: Plaintext,
    /// The MAC address of the router's NIC, if it accepts natively routed packets
    /// (`--native-routing`).
    pub native: Option<MacAddr>,
    /// The cipher suites that the router accepts for sleeve (`--cipher`).
    pub suites: Suites,
    /// The versions of the sleeve protocol that the router speaks.
    pub sleeve_versions: RangeInclusive<u8>,
}

/// Whether a router's kernel can receive VXLAN.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub enum Fastpath {
    /// The kernel receives VXLAN on this UDP port.
    Port(u16),
    /// Fastpath is disabled with `--no-fastpath`.
    SwitchedOff,
    /// The kernel cannot receive VXLAN, for this reason.
    Impossible(String),
}

/// The underlay addresses with which a router exchanges unencrypted frames.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub enum Plaintext {
    /// Plaintext is allowed with every address, because no cluster secret is set.
    Everywhere,
    /// Plaintext is allowed only to and from these subnets (`--trusted-subnets`).
    Within(Vec<IpNet>),
}

impl Plaintext {
    /// Whether frames to or from this address may be unencrypted. An unknown address matches no
    /// subnet.
    pub fn allows(&self, address: Option<IpAddr>) -> bool {
        match self {
            Self::Everywhere => true,
            Self::Within(subnets) => {
                address.is_some_and(|ip| subnets.iter().any(|subnet| subnet.contains(&ip)))
            }
        }
    }
}

impl super::Datapaths {
    /// Sets the addresses with which this router exchanges unencrypted frames.
    pub fn set_plaintext(&mut self, plaintext: Plaintext, now: Instant) {
        if self.local.config.plaintext != plaintext {
            self.local.config.plaintext = plaintext;
            self.offer_changed(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plaintext_is_allowed_only_inside_trusted_subnets() {
        let within = Plaintext::Within(vec!["192.0.2.0/24".parse().unwrap()]);
        assert!(within.allows(Some("192.0.2.7".parse().unwrap())));
        assert!(!within.allows(Some("198.51.100.7".parse().unwrap())));
        assert!(!within.allows(None) && Plaintext::Everywhere.allows(None));
        assert!(Plaintext::Everywhere.allows(Some("198.51.100.7".parse().unwrap())));
    }
}
