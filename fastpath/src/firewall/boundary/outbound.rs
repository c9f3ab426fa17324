//! Restricts what leaves the overlay here: to this host itself, and through it to a NIC.
//!
//! A host is *exposed* if it has been opened to the containers' network (`weft expose`), and
//! *hidden* otherwise. A hidden host may still have an address on the bridge, to route for
//! containers (`Inbound::is_gateway`).
//!
//! If two hidden hosts send to each other from the same ports, conntrack takes each one's packets
//! for replies. A mesh VPN would punch that hole and run over Weft, so the sender drops them.
//! A connection that was made while one of the two was exposed goes on.
//!
//! A peer can forge any address, so only the bridge port shows that a packet is from another host.
//! The IP stack does not see that port, so `host_rules::ports` marks the frame. Other programs
//! overwrite marks, so the mark becomes a conntrack label at once (`FROM_OVERLAY`).
//!
//! As in `inbound`, a host without an address in the containers' network does not use conntrack.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use weft_nftables::field::{Field, ICMP_TYPE, TH_DPORT};
use weft_nftables::protocol::{ICMPV6, IGMP, TCP, UDP};
use weft_nftables::{Chain, IpVersion, Rule, RuleBuilder, Set, Table, state, status};
use weft_problem::DropReason;

use super::Inbound;
use crate::drops::{Blame, DropExt as _};
use crate::pipeline::{self, FROM_OVERLAY, MARK_FROM_OVERLAY, MarkExt as _, marks_of};
use crate::vxlan::PROBE_ADDRESS;

const EXIT: &str = "exit";
const HIDDEN: &str = "hidden";
const LABEL: &str = "label";
const BEFORE_DNAT: &str = "before-dnat";
const VIPS: &str = "vips";
const OTHERS: &str = "others";
const DNS_PORT: u16 = 53;
const LINK_LOCAL: IpNet =
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0)), 10);
/// The first and the last ICMPv6 type of MLD and neighbour discovery.
const MLD_QUERY: u8 = 130;
const MLD_REPORT_V2: u8 = 143;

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
    /// The routed subnets of its site. At an address in one, the host is a machine like any other.
    pub subnets: Vec<IpNet>,
    /// The VIPs that it may own. `vip::ingress` closes their unpublished ports.
    pub vips: BTreeSet<IpAddr>,
    /// The bridge addresses of the other hidden hosts.
    pub others: BTreeSet<IpAddr>,
    /// Whether its containers have external access, which includes the addresses of its NICs.
    pub serves_containers: bool,
}

impl Outbound {
    /// Adds the chains that [`exit_rules`] need.
    pub(super) fn add_chains(&self, table: &mut Table, inbound: &Inbound) {
        let mut exit = vec![
            Rule::new("of another cluster")
                .iifname_not(inbound.bridge.as_str())
                .return_(),
        ];
        if inbound.is_gateway {
            let from_overlay = Rule::new("from another host").mark(MARK_FROM_OVERLAY);
            let mut origin = vec![from_overlay.jump(LABEL)];
            table.add_chain(LABEL, label());
            if let Some(hidden) = &self.hidden {
                origin.push(
                    Rule::new("new, from the bridge")
                        .ct_state(state::NEW)
                        .iifname(inbound.bridge.as_str())
                        .jump(BEFORE_DNAT),
                );
                table.add_chain(BEFORE_DNAT, hidden.before_dnat());
                exit.push(
                    Rule::new("to a port forward that matches any address")
                        .ct_state(state::NEW)
                        .ct_status(status::DNAT)
                        .jump(HIDDEN),
                );
                table.add_chain(HIDDEN, hidden.chain());
                add_dialling(table, inbound);
            }
            pipeline::OVERLAY_LABEL.add_to(table, origin);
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
        table.add_chain(EXIT, Chain::regular(exit));
    }

    /// Returns the rules that close the bridge address of a hidden host to its NICs too.
    pub(super) fn nic_rules(&self, inbound: &Inbound) -> Vec<Rule> {
        if self.hidden.is_none() || !inbound.is_gateway {
            return Vec::new();
        }
        let mut rules = Vec::new();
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

/// Builds the chain for packets with the mark of the overlay.
fn label() -> Chain {
    Chain::regular([
        Rule::new("from another host")
            .ct_state(state::NEW | state::ESTABLISHED)
            .ct_original()
            .ct_label_set(FROM_OVERLAY)
            .build(),
        // A packet without a conntrack entry keeps the mark.
        Rule::new("clear the mark")
            .ct_state(state::NEW | state::ESTABLISHED | state::RELATED)
            .mark_set(0)
            .build(),
    ])
}

/// Adds the rules for what a hidden host sends from its bridge address.
fn add_dialling(table: &mut Table, inbound: &Inbound) {
    let mut rules = Vec::new();
    for ip in IpVersion::ALL {
        rules.extend([TCP, UDP].map(|protocol| {
            Rule::new(DropReason::NotExposed)
                .nfproto(ip)
                .ip_daddr_in(ip, &ip.name(OTHERS))
                .l4proto(protocol)
                .ct_state_not(state::ESTABLISHED | state::RELATED)
                .counter()
                .drop()
        }));
    }
    let ranges = inbound.ranges.iter();
    let from_range = ranges.map(|range| Rule::new("from the range").inet_saddr(*range));
    pipeline::HIDDEN_OUTPUT.add_for(table, from_range, rules);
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

/// Starts the rules that drop the packets of other hosts, without and with a conntrack entry.
fn closed_to_other_hosts(inbound: &Inbound) -> Vec<RuleBuilder> {
    let mut rules = vec![Rule::new(DropReason::NotExposed).mark(MARK_FROM_OVERLAY)];
    if inbound.is_gateway {
        rules.push(Rule::new(DropReason::NotExposed).ct_label(FROM_OVERLAY));
    }
    rules
}

impl Hidden {
    /// Whether `table` is the source filter of a hidden host.
    pub(crate) fn is_in(table: &Table) -> bool {
        let mut rules = table.chains.values().flat_map(|chain| &chain.rules);
        rules.any(|rule| &*rule.comment == DropReason::NotExposed.as_str())
    }

    /// Returns the addresses that the bridge has outside the containers' networks.
    fn link_addresses(&self) -> impl Iterator<Item = IpNet> {
        let ipv4 = self.name_server.into_iter().chain([PROBE_ADDRESS]);
        ipv4.map(|address| IpNet::V4(address.into()))
            .chain([LINK_LOCAL])
    }

    pub(super) fn sets(&self) -> impl Iterator<Item = (String, Set)> {
        let sets = [(VIPS, &self.vips), (OTHERS, &self.others)].into_iter();
        sets.flat_map(|(name, all)| {
            IpVersion::ALL.map(|ip| (ip.name(name), Set::addresses(ip, all)))
        })
    }

    /// Returns the rules that accept a packet if its `destination` is open to other hosts.
    fn accept_open(&self, destination: fn(IpVersion) -> Field) -> Vec<Rule> {
        let mut rules = Vec::new();
        for subnet in &self.subnets {
            let ip = IpVersion::of(subnet.addr());
            let rule = Rule::new("in a routed subnet").nfproto(ip);
            rules.push(rule.eq(destination(ip), *subnet).return_());
        }
        for ip in IpVersion::ALL {
            let rule = Rule::new("to a VIP").nfproto(ip);
            rules.push(rule.in_set(destination(ip), &ip.name(VIPS)).return_());
        }
        rules
    }

    /// Builds the chain for new connections from the bridge, before DNAT hides where they lead.
    fn before_dnat(&self) -> Chain {
        let from_overlay = Rule::new("from another host to this one").ct_label(FROM_OVERLAY);
        let mut rules = vec![from_overlay.fib_daddr_local().jump(HIDDEN)];
        // Ports that are published on all addresses of the host would answer there too.
        rules.extend(self.link_addresses().map(|address| {
            Rule::new(DropReason::NotExposed)
                .inet_daddr(address)
                .ne(TH_DPORT, DNS_PORT)
                .fib_daddr_local()
                .drop_counted(Blame::Source)
        }));
        Chain::regular(rules)
    }

    /// Builds the chain that judges another host's connection by the address that it has dialled.
    fn chain(&self) -> Chain {
        let mut rules = self.accept_open(Field::ct_original_daddr);
        rules.push(Rule::new(DropReason::NotExposed).drop_counted(Blame::Source));
        Chain::regular(rules)
    }

    /// Returns the rules for packets from the bridge to this host.
    pub(super) fn rules(&self, inbound: &Inbound) -> Vec<Rule> {
        let mut rules = vec![
            Rule::new("of another cluster")
                .iifname_not(inbound.bridge.as_str())
                .accept(),
        ];
        if inbound.is_gateway {
            let known = state::ESTABLISHED | state::RELATED;
            rules.push(Rule::new("no new connection").ct_state(known).accept());
        }
        rules.extend([
            Rule::new("IGMP").l4proto(IGMP).accept(),
            Rule::new("MLD or neighbour discovery")
                .l4proto(ICMPV6)
                .between(ICMP_TYPE, MLD_QUERY, MLD_REPORT_V2)
                .accept(),
        ]);
        // A broadcast is meant for other containers, so its sender is not blamed.
        for rule in closed_to_other_hosts(inbound) {
            rules.push(rule.fib_daddr_not_local().counter().drop());
        }
        rules.extend(self.accept_open(IpVersion::destination));
        for rule in closed_to_other_hosts(inbound) {
            rules.push(rule.drop_counted(Blame::Source));
        }

        // The rest is from the host's own containers.
        if inbound.is_gateway {
            rules.push(Rule::new("untracked").ct_state(state::UNTRACKED).accept());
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

        let closed = || Rule::new(DropReason::NotExposed);
        if !self.serves_containers {
            rules.push(closed().drop_counted(Blame::Source));
            return rules;
        }
        // External access includes the addresses of the host's NICs, but not those of its bridge.
        for network in inbound.ranges.iter().copied().chain(self.link_addresses()) {
            rules.push(closed().inet_daddr(network).drop_counted(Blame::Source));
        }
        rules
    }
}
