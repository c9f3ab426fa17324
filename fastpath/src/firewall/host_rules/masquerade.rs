//! Masquerade (SNAT): container traffic to external networks gets the host's address, and host
//! traffic to containers gets the host's address on the bridge.
//!
//! ```text
//! table ip weft-<bridge> {
//!   chain postrouting {
//!     type nat hook postrouting priority 100; policy accept;
//!     ip saddr <range> ip daddr != <range> ip daddr != 224.0.0.0/4 oifname != <bridge> masquerade fully-random
//!     ip saddr != <range> ip daddr <range> oifname <bridge> fib saddr type local masquerade fully-random
//!     ip saddr != <range> ip daddr <range> oifname <bridge> ct status dnat ip daddr != @here masquerade fully-random
//!   }
//! }
//! ```
//!
//! Packets between containers keep their source address, also across hosts. So do packets that
//! leave by the bridge for another network on it, and multicast, which needs no reply. Packets to
//! this host do not traverse this hook. Source ports are fully random: sequential ones can be
//! guessed, and when two CPUs pick the same port at once, the first packet of one connection is
//! lost.
//!
//! The second rule is for a host process that connects to a service. Its source address is taken
//! from another interface before kube-proxy DNATs the service to a container. The reply would
//! bypass the mesh, unencrypted, and a host with strict `rp_filter` would drop it. The third rule
//! does the same for clients that this host DNATs to a container on another host, as a load
//! balancer does. Packets that are only routed to a container keep their source.
//!
//! IPv6 has the same rules in the table `ip6 weft-<bridge>`. Neighbour discovery traverses this
//! hook too, but the kernel does not translate untracked packets.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use weft_nftables::builder::{IpVersion, accept, inside, is_dnat, outside, rule};
use weft_nftables::{Element, Expression, Key, Meta, Set, Table};

use crate::names::BridgeName;
use crate::pipeline::{self, has_mark, route_marks_of};

/// The name of the nftables set that holds the addresses of this host's containers.
const HERE: &str = "here";

/// The masquerade settings for one IP version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Masquerade {
    /// The container address range. It determines the IP version of the table.
    pub range: IpNet,
    /// Former address ranges that containers of this host still use. Their traffic to external
    /// networks is also masqueraded.
    pub earlier: BTreeSet<IpNet>,
    /// Whether traffic from containers to external networks is masqueraded.
    pub outward: bool,
    /// Whether packets that take a subnet route must be exempted, because only their announcer may
    /// masquerade them.
    pub has_subnet_routes: bool,
    /// The addresses of the containers on this host. DNATed connections to these addresses are not
    /// masqueraded, so the containers see the real client address.
    pub here: BTreeSet<IpAddr>,
}

impl fmt::Display for Masquerade {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "traffic leaving {}", self.range.trunc())
    }
}

impl Masquerade {
    /// Returns settings that masquerade both outbound and inbound traffic, with no local containers
    /// listed.
    pub fn new(range: IpNet) -> Self {
        Self {
            range,
            earlier: BTreeSet::new(),
            outward: true,
            has_subnet_routes: false,
            here: BTreeSet::new(),
        }
    }

    /// Builds the nftables table.
    pub fn table(&self, bridge: &BridgeName) -> Table {
        let version = IpVersion::of(self.range.addr());
        let multicast = match self.range {
            IpNet::V4(_) => IpNet::new_assert(Ipv4Addr::new(224, 0, 0, 0).into(), 4),
            IpNet::V6(_) => IpNet::new_assert(Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0).into(), 8),
        };
        // Include the trailing NUL, so that the whole name is compared and not a prefix.
        let name = [bridge.as_str().as_bytes(), &[0]].concat();
        let outward = |range| {
            [
                inside(version.source(), range),
                outside(version.destination(), range),
                outside(version.destination(), multicast),
                vec![
                    Expression::Meta(Meta::InterfaceOut),
                    Expression::IsNot(name.clone()),
                    Expression::Masquerade,
                ],
            ]
        };
        let inward = [
            outside(version.source(), self.range),
            inside(version.destination(), self.range),
            vec![
                Expression::Meta(Meta::InterfaceOut),
                Expression::Is(name.clone()),
            ],
        ]
        .concat();
        let from_host = vec![
            Expression::SourceType,
            Expression::this_host(),
            Expression::Masquerade,
        ];
        let elsewhere = vec![
            version.destination(),
            Expression::NotIn(HERE.to_owned()),
            Expression::Masquerade,
        ];
        let mut rules = Vec::new();
        if self.has_subnet_routes {
            rules.push(accept(
                "to a routed subnet",
                has_mark(route_marks_of(bridge)),
            ));
        }
        if self.outward {
            let ranges = [&self.range].into_iter().chain(&self.earlier);
            rules
                .extend(ranges.map(|range| {
                    rule("containers to external networks", outward(*range).concat())
                }));
        } else {
            // The server would reply on its Weft interface, past the DNAT.
            rules.push(rule(
                "to a port that Docker publishes",
                [is_dnat(), outward(self.range).concat()].concat(),
            ));
        }
        rules.push(rule(
            "this host to containers",
            [inward.clone(), from_host].concat(),
        ));
        rules.push(rule(
            "DNATed clients to remote containers",
            [inward, is_dnat(), elsewhere].concat(),
        ));
        let base = if version == IpVersion::V4 {
            pipeline::MASQUERADE4
        } else {
            pipeline::MASQUERADE6
        };
        let chain = base.with(rules);
        let key = if self.range.addr().is_ipv4() {
            Key::Ipv4
        } else {
            Key::Ipv6
        };
        let here = Set::new(
            key,
            self.here.iter().copied().map(Element::Address).collect(),
        );
        Table {
            chains: BTreeMap::from([("postrouting".to_owned(), chain)]),
            sets: BTreeMap::from([(HERE.to_owned(), here)]),
            ..Table::default()
        }
    }
}
