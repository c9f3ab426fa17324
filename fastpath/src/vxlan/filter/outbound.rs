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
//! A host is *exposed* if it has been opened to the containers' network (`weft expose`), and
//! *hidden* otherwise. A hidden host may still have an address on the bridge, to route for
//! containers (`Inbound::is_gateway`).
//!
//! A peer can forge any address, so only the bridge port shows that a packet is from another host.
//! The IP stack does not see that port, so `host_rules::ports` marks the frame. Other programs
//! overwrite marks, so the mark becomes a conntrack label at once (123, `FROM_OVERLAY`).
//!
//! As in `inbound`, a host without an address in the containers' network does not use conntrack.

use std::net::Ipv4Addr;

use ipnet::IpNet;
use weft_nftables::protocol::{TCP, UDP};
use weft_nftables::{Chain, Rule, Set, Table, state, status};
use weft_problem::DropReason;

use super::Inbound;
use crate::drops::{Blame, DropExt as _};
use crate::pipeline::{self, FROM_OVERLAY, MARK_FROM_OVERLAY, MarkExt as _, marks_of};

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
    /// The IP protocols and ports that Docker publishes. Over IPv6, `docker-proxy` serves them,
    /// so their packets are for the host itself.
    pub proxied: Vec<(u8, u16)>,
    /// Whether its containers have external access, which includes the addresses of its NICs.
    pub serves_containers: bool,
    /// Whether the same holds for the containers of other hosts, through an egress IP.
    pub serves_egress: bool,
}

impl Outbound {
    /// Returns the chains that [`exit_rules`] need.
    pub(super) fn chains(&self, inbound: &Inbound) -> Vec<(String, Chain)> {
        let mut chains = Vec::new();
        let mut exit = vec![
            Rule::new("of another cluster")
                .iifname_not(inbound.bridge.as_str())
                .return_(),
        ];
        if inbound.is_gateway {
            chains.push(("origin".to_owned(), origin()));
            exit.extend([
                Rule::new("DNAT").ct_status(status::DNAT).return_(),
                Rule::new("with a VIP as its source")
                    .mark_prefix(marks_of(&inbound.bridge))
                    .return_(),
            ]);
        }
        for subnet in &self.exits {
            exit.push(
                Rule::new("to a subnet of this host")
                    .inet_daddr(*subnet)
                    .return_(),
            );
        }
        exit.push(Rule::new(DropReason::NotAnExit).counter().drop());
        chains.push((EXIT.to_owned(), Chain::regular(exit)));
        chains
    }

    /// Returns the rules that close the bridge address of a hidden host to its NICs too.
    pub(super) fn nic_rules(&self, inbound: &Inbound) -> Vec<Rule> {
        if self.hidden.is_none() || !inbound.is_gateway {
            return Vec::new();
        }
        let mut rules = Vec::from(accept_proxied());
        for range in &inbound.ranges {
            rules.push(
                Rule::new(DropReason::NotExposed)
                    .inet_daddr(*range)
                    .iifname_not("lo")
                    .ct_state(state::NEW)
                    .counter()
                    .drop(),
            );
        }
        rules
    }
}

fn origin() -> Chain {
    pipeline::OVERLAY_LABEL.with(vec![
        Rule::new("from another host")
            .mark(MARK_FROM_OVERLAY)
            .ct_state(state::NEW | state::ESTABLISHED)
            .ct_original()
            .ct_label_set(FROM_OVERLAY)
            .build(),
        // A packet without a conntrack entry keeps the mark.
        Rule::new("clear the mark")
            .mark(MARK_FROM_OVERLAY)
            .ct_state(state::NEW | state::ESTABLISHED | state::RELATED)
            .mark_set(0)
            .build(),
    ])
}

/// Returns the rules for packets that are forwarded to a NIC.
pub(super) fn exit_rules(inbound: &Inbound) -> Vec<Rule> {
    let mut rules = vec![
        Rule::new("from another host")
            .mark(MARK_FROM_OVERLAY)
            .jump(EXIT),
    ];
    if inbound.is_gateway {
        rules.push(
            Rule::new("from another host")
                .ct_label(FROM_OVERLAY)
                .ct_original()
                .jump(EXIT),
        );
    }
    rules
}

fn accept_proxied() -> [Rule; 2] {
    PROXIED.map(|(protocol, set)| {
        Rule::new("for docker-proxy")
            .l4proto(protocol)
            .dport_in(set)
            .accept()
    })
}

impl Hidden {
    /// Whether `table` is the source filter of a hidden host. No other has the `PROXIED` sets.
    pub(crate) fn is_in(table: &Table) -> bool {
        PROXIED.iter().any(|(_, set)| table.sets.contains_key(*set))
    }

    pub(super) fn sets(&self) -> [(String, Set); 2] {
        PROXIED.map(|(protocol, name)| {
            let ports = self.proxied.iter().filter(|(other, _)| *other == protocol);
            (name.to_owned(), Set::ports(ports.map(|(_, port)| *port)))
        })
    }

    /// Returns the rules for packets from the bridge to this host.
    pub(super) fn rules(&self, inbound: &Inbound) -> Vec<Rule> {
        let mut rules = vec![
            Rule::new("of another cluster")
                .iifname_not(inbound.bridge.as_str())
                .accept(),
        ];
        if inbound.is_gateway {
            // Neighbour discovery is untracked.
            let known = state::ESTABLISHED | state::RELATED | state::UNTRACKED;
            rules.push(Rule::new("no new connection").ct_state(known).accept());
            rules.extend(accept_proxied());
        }
        if let Some(address) = self.name_server {
            let server = IpNet::V4(address.into());
            rules.push(Rule::new("DNS").inet_daddr(server).dport(DNS_PORT).accept());
        }
        rules.push(
            Rule::new("broadcast or multicast")
                .fib_daddr_not_local()
                .accept(),
        );
        for subnet in &self.subnets {
            rules.push(Rule::new("in a routed subnet").inet_daddr(*subnet).accept());
        }

        let closed = || Rule::new(DropReason::NotExposed);
        if !self.serves_containers {
            rules.push(closed().drop_counted(Blame::Source));
            return rules;
        }
        // External access includes the addresses of the host's NICs, but not that of its bridge.
        for range in &inbound.ranges {
            rules.push(closed().inet_daddr(*range).drop_counted(Blame::Source));
        }
        if !self.serves_egress {
            rules.push(closed().ct_label(FROM_OVERLAY).drop_counted(Blame::Source));
        }
        rules
    }
}
