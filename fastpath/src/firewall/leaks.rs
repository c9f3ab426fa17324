//! The leak filter: drops the packets for the overlay that a foreign route sends elsewhere.
//!
//! Any machine on the LAN can supply such a route, by DHCP or a router advertisement
//! (CVE-2024-3661). A route into an unused part of the IPv4 range keeps working.

use std::collections::BTreeSet;
use std::sync::Arc;

use ipnet::{IpNet, Ipv4Net};
use weft_nftables::field::IP_DADDR;
use weft_nftables::{Chain, Element, IpVersion, Key, Rule, Set, Table};
use weft_problem::DropReason;

use crate::names::GROUP;
use crate::pipeline;

const VRFS: &str = "vrfs";

/// The destinations that only the overlay may carry. The default has none.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LeakFilter {
    /// The ranges of the containers; none without a secret. That of IPv6 is filtered whole.
    pub ranges: Vec<IpNet>,
    /// The used parts of the IPv4 range, each a /24 or a /32.
    pub used: Arc<BTreeSet<Ipv4Net>>,
}

impl LeakFilter {
    /// Returns the IPv4 prefixes that the filter covers.
    pub fn filtered(&self) -> BTreeSet<Ipv4Net> {
        let used = self.used.iter().copied();
        used.filter(|_| !self.ranges.is_empty()).collect()
    }

    /// Returns the used parts of a network. One of IPv6 counts as used whole.
    pub(crate) fn used_in(&self, network: IpNet) -> Vec<IpNet> {
        let IpNet::V4(network) = network else {
            return vec![network];
        };
        let overlaps = |used: &&Ipv4Net| used.contains(&network) || network.contains(*used);
        let used = self.used.iter().filter(overlaps);
        used.map(|used| network.max(*used).into()).collect()
    }

    /// Builds the table. The interfaces of `vrfs` have an address space of their own.
    pub(super) fn table(&self, vrfs: &BTreeSet<String>) -> Option<Table> {
        if self.ranges.is_empty() {
            return None;
        }
        let mut table = Table::default();
        let rules = self.ranges.iter().map(|range| {
            let rule = Rule::new("to the range").oifgroup_not(GROUP);
            rule.inet_daddr(*range).jump("leaving")
        });
        pipeline::LEAKS.add_to(&mut table, rules.collect());
        let mut leaving = leaving();
        if !vrfs.is_empty() {
            table.add_set(VRFS, Set::interfaces(vrfs));
            let rule = Rule::new("in a VRF").oifname_in(VRFS).accept();
            leaving.rules.insert(0, rule);
        }
        table.add_chain("leaving", leaving);
        for (name, length) in [("blocks", 24), ("addresses", 32)] {
            let prefixes = self.used.iter().filter(|net| net.prefix_len() == length);
            let elements = prefixes.map(|net| Element::Address(net.addr().into()));
            table.add_set(name, Set::new(Key::Ipv4, elements.collect()));
        }
        Some(table)
    }
}

fn leaving() -> Chain {
    Chain::regular([
        Rule::new("to this host").oifname("lo").accept(),
        Rule::new("not routed by this host").bridged().accept(),
        Rule::new("not in use")
            .nfproto(IpVersion::V4)
            .bits_not_in_set(IP_DADDR, [255, 255, 255, 0], "blocks")
            .not_in_set(IP_DADDR, "addresses")
            .accept(),
        Rule::new(DropReason::ForeignRoute).counter().drop(),
    ])
}
