//! The firewalls and NATs of all sites, as one nftables table.
//!
//! A packet crosses the fabric's namespace twice: on leaving its site and on entering another. Each
//! site has its own conntrack zone.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

/// The NAT mode of a site.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Edge {
    /// No NAT: hosts have public addresses.
    Public,
    /// 1:1 NAT, as in a cloud: each host has a public address that is not on its interface.
    OneToOne,
    /// Masquerading, as in an office: hosts share one address and accept no inbound connections.
    Nat,
}

#[derive(Debug)]
pub(super) struct Site {
    number: u8,
    pub(super) edge: Edge,
    /// The shared address of [`Edge::Nat`].
    shared: Ipv4Addr,
    pub(super) restarts: u16,
}

impl Site {
    pub(super) fn outside(&self, host: Ipv4Addr) -> Ipv4Addr {
        match self.edge {
            Edge::Public => host,
            Edge::OneToOne => Ipv4Addr::new(198, 18, self.number, host.octets()[3]),
            Edge::Nat => self.shared,
        }
    }

    /// Takes the next address, and returns the old one.
    pub(super) fn renumber(&mut self) -> Ipv4Addr {
        let next = Ipv4Addr::from_bits(self.shared.to_bits() - 1);
        std::mem::replace(&mut self.shared, next)
    }

    fn rules(&self) -> Vec<String> {
        let Self {
            number,
            edge,
            shared,
            restarts,
        } = self;
        let (private, public) = (
            format!("10.99.{number}.0/24"),
            format!("198.18.{number}.0/24"),
        );
        let zone = 1 + u16::from(*number) + 16 * restarts;
        let mut rules = vec![
            format!("first iifname seg{number} ct zone set {zone}"),
            format!("first iifname internet ip daddr {{ {private}, {public} }} ct zone set {zone}"),
        ];
        let leaving = format!("leave oifname internet ip saddr {private}");
        match edge {
            Edge::Public => return rules,
            Edge::OneToOne => {
                rules.push(format!(
                    "{leaving} snat to ip saddr & 0.0.255.255 | 198.18.0.0"
                ));
                rules.push(format!(
                    "enter iifname internet ip daddr {public} dnat to ip daddr & 0.0.255.255 | \
                     10.99.0.0"
                ));
            }
            Edge::Nat if *restarts > 0 => {
                rules.push(format!("{leaving} snat to {shared} fully-random"))
            }
            Edge::Nat => rules.push(format!("{leaving} snat to {shared}")),
        }
        rules.push(format!("first iifname internet ip daddr {private} drop"));
        rules
    }
}

/// Replaces the table by an empty one.
const CHAINS: &str = "add table ip wan
delete table ip wan
table ip wan {
    chain first { type filter hook prerouting priority raw; }
    chain enter { type nat hook prerouting priority dstnat; }
    chain firewall { type filter hook forward priority filter; }
    chain leave { type nat hook postrouting priority srcnat; }
}
";

#[derive(Debug)]
pub(super) struct Edges {
    sites: BTreeMap<u8, Site>,
    /// `None` without firewalls.
    pub(super) open_ports: Option<Vec<u16>>,
}

impl Edges {
    pub(super) fn new(numbers: BTreeSet<u8>) -> Self {
        let site = |number| {
            let edge = if number == 0 { Edge::Public } else { Edge::Nat };
            (
                number,
                Site {
                    number,
                    edge,
                    shared: Ipv4Addr::new(198, 18, number, 254),
                    restarts: 0,
                },
            )
        };
        Self {
            sites: numbers.into_iter().map(site).collect(),
            open_ports: None,
        }
    }

    pub(super) fn site(&mut self, number: u8) -> &mut Site {
        self.sites
            .get_mut(&number)
            .expect("a test names only sites that have hosts")
    }

    /// The whole table as one transaction.
    pub(super) fn rules(&self) -> String {
        let mut rules: Vec<String> = self.sites.values().flat_map(Site::rules).collect();
        if let Some(ports) = &self.open_ports {
            rules.push("firewall ct state established,related accept".to_owned());
            rules.extend(
                ports
                    .iter()
                    .map(|port| format!("firewall udp dport {port} accept")),
            );
            rules.push("firewall iifname internet drop".to_owned());
        }
        format!(
            "{CHAINS}add rule ip wan {}\n",
            rules.join("\nadd rule ip wan ")
        )
    }
}
