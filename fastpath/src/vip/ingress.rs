//! VIP ingress: connections to a port of a VIP are DNATed to the backend containers, round robin.
//!
//! ```text
//! table inet weftpublished-<bridge> {
//!   chain prerouting {
//!     ip daddr 192.0.2.50 tcp dport 443 iifgroup <ours> ct label set 126
//!     ip daddr 192.0.2.50 tcp dport 443 goto tcp-192.0.2.50-443
//!     ip daddr @closed4 meta l4proto != icmp fib daddr type local goto closed
//!   }
//!   chain output { ip daddr 192.0.2.50 tcp dport 443 ct label set 126 goto tcp-192.0.2.50-443 }
//!   chain tcp-192.0.2.50-443 {
//!     numgen inc mod 2 0 dnat to 10.32.0.5:8443                       on this host
//!     ct label set 126 dnat to 10.40.0.7:8443                         on another host
//!   }
//!   chain misrouted { oifgroup != <ours> ct status dnat ip daddr @containers-4 drop }
//!   chain postrouting { oifgroup <ours> ct label 126 masquerade fully-random }
//!   chain input { ip daddr @closed4 meta l4proto != icmp fib daddr type local goto closed }
//!   chain closed { ct direction reply accept; drop }
//! }
//! ```
//!
//! A client keeps its source address only if the backend's replies return through this host anyway.
//! Otherwise the connection gets the label and is masqueraded.
//!
//! `br_netfilter` bridges a packet after DNAT, and the bridge passes nothing from one uplink to
//! another. So a connection that another host has routed here goes over the LAN to the owner, or on
//! the owner to a backend on that host.
//!
//! The owner closes a VIP's other ports twice: in `prerouting` and `output` against ports that
//! containers publish on all addresses of the host, and in `input` against the host's own sockets.
//!
//! Backends that are reached over sleeve are not in this table. A second table has all backends and
//! takes precedence. The kernel deletes the second table when the router exits, because sleeve
//! backends are then unreachable.

use std::net::{IpAddr, SocketAddr};

use weft_nftables::builder::{IpVersion, accept, goto, is, is_protocol, octets, rule, within};
use weft_nftables::field::{META_L4PROTO, TH_DPORT};
use weft_nftables::protocol::{ICMP, ICMPV6};
use weft_nftables::{
    Chain, CtKey, Element, Expression, Family, Key, Meta, Rule, Set, Table, TableChange, TableId,
};
use weft_problem::DropReason;

use super::egress::is_routed_here;
use super::{Backend, DesiredVips};
use crate::drops::drop;
use crate::names::{BridgeName, table_name};
use crate::nat::Protocol;
use crate::nat::rules::{is_ours, masquerade_hairpin};
use crate::pipeline::{self, BaseChain, HAIRPIN};

const WHAT: &str = "VIP ingress";

/// One of the two ingress tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum IngressTable {
    /// The table that stays when the router exits.
    Persistent,
    /// The table that also has the backends reached over sleeve. The kernel deletes it when the
    /// router exits.
    WithRouter,
}

impl IngressTable {
    pub(crate) fn table_id(self, bridge: &BridgeName) -> TableId {
        let purpose = if self == Self::Persistent {
            "published"
        } else {
            "viasleeve"
        };
        TableId {
            family: Family::Inet,
            name: table_name(purpose, bridge),
            what: WHAT,
        }
    }

    /// Returns the changes that bring this ingress table in the kernel (`found`) to the desired
    /// state.
    pub(crate) fn plan(self, vips: &DesiredVips, found: Option<&Table>) -> Vec<TableChange> {
        let wanted = match self {
            Self::Persistent => (!vips.closed.is_empty()).then(|| persistent(vips)),
            Self::WithRouter => {
                let needs_router = vips
                    .ingress
                    .values()
                    .flatten()
                    .any(|backend| backend.needs_router);
                needs_router.then(|| {
                    translations(
                        vips,
                        [pipeline::SLEEVE_VIPS_IN, pipeline::SLEEVE_VIPS_OUT],
                        |_| true,
                    )
                })
            }
        };
        let summary = format!("{} ports", vips.ingress.len());
        Table::plan_parts(
            wanted.as_ref().map(|table| (table, summary.as_str())),
            found,
            WHAT,
        )
    }
}

fn persistent(vips: &DesiredVips) -> Table {
    let mut table = translations(vips, [pipeline::VIPS_IN, pipeline::VIPS_OUT], |backend| {
        !backend.needs_router
    });
    let mut input = Vec::new();
    for (version, set, key, icmp) in [
        (IpVersion::V4, "closed4", Key::Ipv4, ICMP),
        (IpVersion::V6, "closed6", Key::Ipv6, ICMPV6),
    ] {
        let addresses = vips
            .closed
            .iter()
            .filter(|address| IpVersion::of(**address) == version);
        table.sets.insert(
            set.to_owned(),
            Set::new(key, addresses.copied().map(Element::Address).collect()),
        );
        let closed = vec![
            version.destination(),
            within(set),
            META_L4PROTO,
            Expression::IsNot(vec![icmp]),
            Expression::DestinationType,
            Expression::this_host(),
            goto("closed"),
        ];
        input.push(rule("to a VIP", [version.only(), closed].concat()));
    }
    // Accept replies: when this host connects to a VIP that it owns, the replies are addressed to
    // the VIP as well.
    let mut closed = vec![accept(
        "reply",
        vec![Expression::Ct(CtKey::Direction), is(&[1])],
    )];
    closed.extend(
        vips.open
            .iter()
            .map(|(port, protocol)| accept("a service", is_for(*port, *protocol))),
    );
    closed.push(drop(DropReason::PortNotPublished, Vec::new()));
    table.chains.insert(
        "closed".to_owned(),
        Chain {
            base: None,
            rules: closed,
        },
    );
    for chain in ["prerouting", "output"] {
        table
            .chains
            .entry(chain.to_owned())
            .or_default()
            .rules
            .extend(input.clone());
    }
    table
        .chains
        .insert("input".to_owned(), pipeline::CLOSED_VIPS.with(input));
    table.chains.insert(
        "postrouting".to_owned(),
        pipeline::VIP_HAIRPIN.with(vec![masquerade_hairpin()]),
    );
    table
}

/// Builds the chains that DNAT connections to the backends selected by `chosen`.
fn translations(
    vips: &DesiredVips,
    [inward, outward]: [BaseChain; 2],
    chosen: fn(&Backend) -> bool,
) -> Table {
    let (mut table, mut prerouting, mut output) = (Table::default(), Vec::new(), Vec::new());
    for ((address, protocol), backends) in &vips.ingress {
        let (name, to_it) = (chain_name(*address, *protocol), is_for(*address, *protocol));
        let routed = [
            to_it.clone(),
            is_routed_here(),
            vec![goto(&format!("{name}-routed"))],
        ];
        prerouting.push(rule("from another host", routed.concat()));
        table.chains.insert(
            format!("{name}-routed"),
            routed_chain(&name, *protocol, backends),
        );
        prerouting.push(rule(
            "from a container",
            [to_it.clone(), is_ours(Meta::GroupIn), HAIRPIN.set()].concat(),
        ));
        prerouting.push(rule(
            "from anywhere",
            [to_it.clone(), vec![goto(&name)]].concat(),
        ));
        output.push(rule(
            "from this host",
            [to_it, HAIRPIN.set(), vec![goto(&name)]].concat(),
        ));
        let backends: Vec<Backend> = backends.iter().copied().filter(chosen).collect();
        table.chains.insert(
            name,
            Chain {
                base: None,
                rules: round_robin(*protocol, &backends),
            },
        );
    }
    table
        .chains
        .insert("prerouting".to_owned(), inward.with(prerouting));
    table
        .chains
        .insert("output".to_owned(), outward.with(output));
    table
}

/// Builds the chain for the connections that another host has routed here. The chain `all` has
/// every backend.
fn routed_chain(all: &str, protocol: Protocol, backends: &[Backend]) -> Chain {
    let is_elsewhere = Expression::DestinationType.is_not(u32::from(libc::RTN_LOCAL).to_ne_bytes());
    let mut rules = vec![
        accept("to the owner", is_elsewhere),
        rule("masquerade", HAIRPIN.set()),
    ];
    let local: Vec<Backend> = backends
        .iter()
        .copied()
        .filter(|backend| backend.is_local)
        .collect();
    if local.is_empty() {
        rules.push(rule("to another host", vec![goto(all)]));
    } else {
        rules.extend(round_robin(protocol, &local));
    }
    Chain { base: None, rules }
}

/// Returns the round-robin DNAT rules. With three backends, the first gets every third connection,
/// the second gets half of the rest, and the third gets the remainder. Without backends the packet
/// is dropped, so the client retries.
fn round_robin(protocol: Protocol, backends: &[Backend]) -> Vec<Rule> {
    let mut rules = Vec::new();
    for (left, backend) in (1..).zip(backends) {
        // `nft` loads a translation of the port only after a match of the protocol.
        let mut parts = [
            IpVersion::of(backend.address.ip()).only(),
            is_protocol(protocol as u8),
        ]
        .concat();
        if left > 1 {
            parts.extend([Expression::RoundRobin(left), is(&[0; 4])]);
        }
        if !backend.sees_client {
            parts.extend(HAIRPIN.set());
        }
        parts.push(Expression::Value(octets(backend.address.ip())));
        parts.extend([
            Expression::Port(backend.address.port()),
            Expression::DnatToPort(IpVersion::of(backend.address.ip())),
        ]);
        rules.push(rule("to a container", parts));
    }
    rules.reverse();
    rules.push(drop(DropReason::NoBackend, Vec::new()));
    rules
}

fn is_for(address: SocketAddr, protocol: Protocol) -> Vec<Expression> {
    let version = IpVersion::of(address.ip());
    let to_address = vec![version.destination(), is(&octets(address.ip()))];
    let to_port = TH_DPORT.is(address.port());
    [
        version.only(),
        to_address,
        is_protocol(protocol as u8),
        to_port,
    ]
    .concat()
}

fn chain_name(address: SocketAddr, protocol: Protocol) -> String {
    format!(
        "{}-{}",
        name_for(protocol.name(), address.ip()),
        address.port()
    )
}

/// Returns a chain or set name that contains an address, in a form that `nft` can parse.
pub(super) fn name_for(what: &str, address: IpAddr) -> String {
    format!("{what}-{address}").replace(':', ".").to_lowercase()
}
