//! Restricts what leaves the overlay here: to this host itself, and through it to a NIC.
//!
//! ```text
//! chain origin {                                    prerouting
//!   meta mark <overlay> ct state new,established ct direction original ct label set 123
//!   meta mark <overlay> ct state new,established,related meta mark set 0
//! }
//! chain exit {                                      forwarded from another host to a NIC
//!   ct status dnat return
//!   meta mark <egress> return
//!   ip daddr <subnet of this host> return
//!   counter drop
//! }
//! chain container {                                 for this host, unless it is exposed
//!   ct state != new accept
//!   ip daddr <routed subnet> accept
//!   counter drop
//! }
//! ```
//!
//! A member can forge any address, so only the bridge port shows that a packet is from another
//! host. The IP stack does not see that port, so `host_rules::ports` marks the frame. Other
//! programs overwrite marks, so the mark becomes a conntrack label at once.
//!
//! As in `inbound`, a host without an address in the containers' network does not use conntrack.

use std::net::Ipv4Addr;

use ipnet::IpNet;
use weft_nftables::builder::{accept, is_dnat, is_original, is_protocol, is_state, rule, to};
use weft_nftables::field::{IIFNAME, TH_DPORT};
use weft_nftables::protocol::{TCP, UDP};
use weft_nftables::{Chain, Element, Expression, Key, Rule, Set, Table, state};
use weft_problem::DropReason;

use super::Inbound;
use crate::drops::{Blame, drop};
use crate::pipeline::{
    self, FROM_OVERLAY, MARK_FROM_OVERLAY, has_mark, is_mark, marks_of, set_mark,
};

const EXIT: &str = "exit";
/// The sets of [`Hidden::proxied`].
const PROXIED: [(u8, &str); 2] = [(TCP, "proxied_tcp"), (UDP, "proxied_udp")];
const DNS_PORT: u16 = 53;

/// What may leave the bridge for this host and its NICs.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Outbound {
    /// The subnets that other hosts reach through this one.
    pub exits: Vec<IpNet>,
    /// What stays open on a host that is not exposed; `None` if it is.
    pub hidden: Option<Hidden>,
}

/// Where a host that is not exposed still accepts connections from the bridge.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hidden {
    /// The address of its DNS server.
    pub name_server: Option<Ipv4Addr>,
    /// The routed subnets. At an address in one, the host is a machine like any other.
    pub subnets: Vec<IpNet>,
    /// The IP protocols and ports that Docker publishes. Over IPv6, a process of the host serves
    /// them.
    pub proxied: Vec<(u8, u16)>,
    /// Whether its containers have external access, which includes the addresses of its NICs.
    pub serves_containers: bool,
    /// Whether the same holds for the containers of other hosts, through an egress IP.
    pub serves_egress: bool,
}

impl Outbound {
    /// Returns the chains that [`exit_rules`] need.
    pub(super) fn chains(&self, inbound: &Inbound) -> Vec<(String, Chain)> {
        let pass = |why, conditions| rule(why, [conditions, vec![Expression::Return]].concat());
        let mut chains = Vec::new();
        let mut rules = vec![pass(
            "of another cluster",
            IIFNAME.is_not(inbound.bridge.as_str()),
        )];
        if inbound.is_gateway {
            chains.push(("origin".to_owned(), origin()));
            rules.push(pass("DNAT", is_dnat()));
            rules.push(pass(
                "with a VIP as its source",
                has_mark(marks_of(&inbound.bridge)),
            ));
        }
        rules.extend(
            self.exits
                .iter()
                .map(|subnet| pass("to a subnet of this host", to(*subnet))),
        );
        rules.push(drop(DropReason::NotAnExit, Vec::new()));
        chains.push((EXIT.to_owned(), Chain { base: None, rules }));
        chains
    }

    /// Returns the rules that close the bridge address of a hidden host to its NICs too.
    pub(super) fn nic_rules(&self, inbound: &Inbound) -> Vec<Rule> {
        if self.hidden.is_none() || !inbound.is_gateway {
            return Vec::new();
        }
        let closed = |range: &IpNet| {
            drop(
                DropReason::NotExposed,
                [to(*range), IIFNAME.is_not("lo"), is_state(state::NEW)].concat(),
            )
        };
        accept_proxied()
            .into_iter()
            .chain(inbound.ranges.iter().map(closed))
            .collect()
    }
}

fn origin() -> Chain {
    let tracked = state::NEW | state::ESTABLISHED;
    let label = [
        is_mark(MARK_FROM_OVERLAY),
        is_state(tracked),
        is_original(),
        FROM_OVERLAY.set(),
    ];
    // A packet without a conntrack entry keeps the mark.
    let unmark = [
        is_mark(MARK_FROM_OVERLAY),
        is_state(tracked | state::RELATED),
        set_mark(0),
    ];
    let rules = vec![
        rule("from another host", label.concat()),
        rule("clear the mark", unmark.concat()),
    ];
    pipeline::OVERLAY_LABEL.with(rules)
}

/// Returns the rules for packets that are forwarded to a NIC.
pub(super) fn exit_rules(inbound: &Inbound) -> Vec<Rule> {
    let check = |conditions| {
        rule(
            "from another host",
            [conditions, vec![Expression::Jump(EXIT.to_owned())]].concat(),
        )
    };
    let mut rules = vec![check(is_mark(MARK_FROM_OVERLAY))];
    if inbound.is_gateway {
        rules.push(check([FROM_OVERLAY.is_set(), is_original()].concat()));
    }
    rules
}

fn accept_proxied() -> [Rule; 2] {
    PROXIED.map(|(protocol, set)| {
        accept(
            "for docker-proxy",
            [is_protocol(protocol), TH_DPORT.within(set)].concat(),
        )
    })
}

impl Hidden {
    /// Whether this source filter hides its host.
    pub(crate) fn is_in(table: &Table) -> bool {
        PROXIED.iter().any(|(_, set)| table.sets.contains_key(*set))
    }

    pub(super) fn sets(&self) -> [(String, Set); 2] {
        PROXIED.map(|(protocol, name)| {
            let ports = self.proxied.iter().filter(|(other, _)| *other == protocol);
            (
                name.to_owned(),
                Set::new(
                    Key::Port,
                    ports.map(|(_, port)| Element::Port(*port)).collect(),
                ),
            )
        })
    }

    /// Returns the rules for packets from the bridge to this host.
    pub(super) fn rules(&self, inbound: &Inbound) -> Vec<Rule> {
        let closed = |conditions| Blame::Source.drop(DropReason::NotExposed, conditions);
        let is_not_local =
            Expression::DestinationType.is_not(u32::from(libc::RTN_LOCAL).to_ne_bytes());
        let mut rules = vec![accept(
            "of another cluster",
            IIFNAME.is_not(inbound.bridge.as_str()),
        )];
        if inbound.is_gateway {
            // Neighbour discovery is untracked.
            let known = state::ESTABLISHED | state::RELATED | state::UNTRACKED;
            rules.push(accept("no new connection", is_state(known)));
            rules.extend(accept_proxied());
        }
        if let Some(address) = self.name_server {
            let server = IpNet::V4(address.into());
            rules.push(accept("DNS", [to(server), TH_DPORT.is(DNS_PORT)].concat()));
        }
        rules.push(accept("broadcast or multicast", is_not_local));
        rules.extend(
            self.subnets
                .iter()
                .map(|subnet| accept("in a routed subnet", to(*subnet))),
        );
        if !self.serves_containers {
            rules.push(closed(Vec::new()));
            return rules;
        }
        rules.extend(inbound.ranges.iter().map(|range| closed(to(*range))));
        if !self.serves_egress {
            rules.push(closed(FROM_OVERLAY.is_set()));
        }
        rules
    }
}
