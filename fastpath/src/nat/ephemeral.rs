//! The source ports of masqueraded connections to other machines.
//!
//! By itself, the kernel would choose from 1024 up. But a stateless firewall admits replies only to
//! the ports that the host's own programs use: `net.ipv4.ip_local_port_range`, also for IPv6.
//!
//! Ports are random, but a UDP socket keeps one for all its peers (RFC 4787, REQ-1), without which
//! no hole can be punched. A DNS query still gets its own, which makes answers hard to forge.

use weft_nftables::field::TH_SPORT;
use weft_nftables::protocol::{TCP, UDP};
use weft_nftables::{Rule, RuleBuilder};

/// The kernel replaces a lower source port with another privileged one, which NFS servers demand.
const FIRST_UNPRIVILEGED: u16 = 1024;
const DNS_PORT: u16 = 53;

/// The host's range of ephemeral ports. The default is that of Linux.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct EphemeralPorts {
    first: u16,
    last: u16,
}

impl Default for EphemeralPorts {
    fn default() -> Self {
        Self {
            first: 32_768,
            last: 60_999,
        }
    }
}

impl EphemeralPorts {
    /// Parses the value of the sysctl: two numbers.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let mut numbers = text.split_whitespace().map(str::parse);
        Some(Self {
            first: numbers.next()?.ok()?,
            last: numbers.next()?.ok()?,
        })
    }

    /// Returns the rules that masquerade what `rule` matches.
    pub(crate) fn masquerade(self, rule: RuleBuilder) -> [Rule; 4] {
        let Self { first, last } = self;
        let of = |protocol| {
            rule.clone()
                .l4proto(protocol)
                .ge(TH_SPORT, FIRST_UNPRIVILEGED)
        };
        [
            of(TCP).masquerade_to_ports(first, last, true),
            of(UDP)
                .dport(DNS_PORT)
                .masquerade_to_ports(first, last, true),
            of(UDP).masquerade_to_ports(first, last, false),
            rule.masquerade(),
        ]
    }
}
