//! The latch: keeps what our rules forbid forbidden while `nft flush ruleset` has removed them.
//!
//! A flush leaves traffic control (tc) alone. So filters in tc drop every frame that lacks a mark
//! (`latch/programs.rs`), and the last stage of a base chain sets that mark. So it goes with the
//! rules for which it vouches.
//!
//! The bridge itself always has the filters, because rules always restrict what passes between the
//! overlay and the host. Its ports have them only if a rule restricts what containers receive.
//!
//! Another program's bridge, such as Docker's, has a filter only for the *confined* sources: the
//! containers that an egress or a policy restricts, and backends. All others there go on working.
//!
//! **A flush is not atomic.** The kernel first empties all maps at once, which lifts the policies.
//! It then unhooks the chains one by one, the oldest table first. So the marks are set through
//! maps (`marking.rs`), and a chain whose map is empty drops.
//!
//! **Other marks stay.** A frame that leaves gets one more bit, after all routing decisions. A
//! frame for the host has yet to be routed, so it is marked only if it has no mark, and that is
//! undone before the host's rules see it. With `br_netfilter`, which runs `prerouting` before the
//! bridge's `input`, it is undone after the policies instead. That also catches a packet which a
//! flush has overtaken on its way to them.
//!
//! **Foreign marks are not trusted.** With `br_netfilter`, another program may mark a frame before
//! the bridge's `input` hook. Our rules then set a bit in `skb->priority`, which the eBPF filter
//! checks and clears (`io/classifier.rs`). Classic BPF cannot read the priority, so without
//! `CAP_BPF` the filter accepts any non-zero mark.
//!
//! **DNAT within the bridge,** as by kube-proxy, may leave by the bridge itself before any
//! `postrouting`: `br_netfilter` sends it that way while it resolves the neighbour. So a frame to
//! the bridge's address is marked in `prerouting` already.
//!
//! Every packet pays for each base chain, so each `prerouting` is there only where it can match.
//! If `br_netfilter` comes while the router is stopped, DNAT loses one packet for each neighbour.
//!
//! A connection that an nftables flowtable offloads skips the chains that set the mark, so the
//! filters drop it.

pub(super) mod new_ports;
pub(super) mod programs;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weft_nftables::ether_type::{ARP, IPV4, IPV6};
use weft_nftables::field::{ETHER_DADDR, IIFNAME, META_MARK, META_PRIORITY, OIFNAME};
use weft_nftables::protocol::ICMPV6;
use weft_nftables::{Chain, IpVersion, Rule, Set, Table};

use super::host_rules::HostRules;
use crate::MacAddr;
use crate::marking::{FLUSHED, add_gated, through};
use crate::names::{BridgeName, GATEWAY_BRIDGE, GROUP};
use crate::pipeline::{self, MARK_ARRIVED, MARK_JUDGED, OwnTable, PRIORITY_ARRIVED};
use crate::policy::Enforcement;
use crate::ruleset;

const ARRIVE: &str = "arrive";
const LEAVE: &str = "leave";
const UNMARK: &str = "unmark";
const UPWARD: &str = "upward";
const CONFIRM: &str = "confirm";
const OTHERS: &str = "others";
const CONFINED: &str = "confined";

/// What the latch covers besides the bridge itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Latch {
    /// The MAC address of the bridge.
    mac: MacAddr,
    /// Whether `br_netfilter` takes the bridge's IPv4 and its IPv6 packets.
    netfilter: [bool; 2],
    /// Whether a rule restricts the frames between the bridge's ports.
    pub(super) covers_ports: bool,
    /// Whether the checksums of containers' fragments must be complete before policies judge them.
    pub(super) completes_checksums: bool,
    /// The containers' ports on Docker's gateway bridge. Empty unless `covers_ports`.
    pub(super) others: BTreeSet<String>,
    /// The ports of the containers that an egress policy selects.
    pub(super) senders: BTreeSet<String>,
    /// The confined sources on each other bridge.
    pub(super) confined: BTreeMap<String, BTreeSet<IpAddr>>,
}

impl Latch {
    /// Returns the latch for these rules. `netfilter` is from [`crate::sees_bridged_packets`].
    pub fn new(
        mac: MacAddr,
        netfilter: [bool; 2],
        rules: &HostRules,
        enforcement: &Enforcement,
    ) -> Self {
        let has_policies = enforcement.is_protected();
        // In an encrypted cluster, only the source filter keeps VXLAN within the trusted subnets.
        let has_plaintext = rules.vxlan_interfaces.is_some() && !rules.leaks.ranges.is_empty();
        let others = rules.gateway_checks.keys().filter(|_| has_policies);
        let senders = enforcement.senders();
        let mut confined = rules.vips.confined.clone();
        let subnets = &rules.gateway_bridge.subnets;
        for check in senders
            .iter()
            .filter_map(|port| rules.gateway_checks.get(port))
        {
            let own = check.addresses.iter();
            let aliases = own.filter(|own| subnets.iter().any(|net| net.contains(*own)));
            let of_gateway = confined.entry(GATEWAY_BRIDGE.to_owned()).or_default();
            of_gateway.extend(aliases);
        }
        Self {
            confined,
            mac,
            netfilter,
            covers_ports: has_policies || has_plaintext,
            completes_checksums: has_policies,
            others: others.cloned().collect(),
            senders,
        }
    }

    /// Builds the latch's part of one table, if the kernel's copy (`found`) is ready for it.
    ///
    /// After a flush, the rules must come back one transaction earlier: a packet that has passed
    /// their hook just before could otherwise be marked just after. And the router cannot restore
    /// rules that it `inherits`, so it then only keeps a latch.
    pub(super) fn part(
        &self,
        own: OwnTable,
        bridge: &BridgeName,
        inherits: bool,
        found: Option<&Table>,
    ) -> Option<Table> {
        let mut table = Table::default();
        let leave = Rule::new("judged").mark_or(MARK_JUDGED).accept();
        add_gated(&mut table, LEAVE, vec![leave]);
        // No write of only some parts has these two stages.
        let first_stage = if own == pipeline::FRAMES {
            // The filters of the previous run stay with the policies that this one inherits.
            let inherited = ruleset::part(found.filter(|_| inherits), pipeline::LATCH_ARRIVAL);
            let confined = self.add_confined(&mut table, inherited.as_ref());
            self.add_frame_rules(&mut table, bridge, confined);
            pipeline::PORTS_IN
        } else {
            self.add_packet_rules(&mut table, bridge);
            pipeline::FILTER_PREROUTING
        };
        let has_rules = !inherits && ruleset::is_called(found, first_stage);
        (has_rules || is_in(found)).then_some(table)
    }

    /// Adds the sets of the confined sources. Returns the rules that mark their frames.
    fn add_confined(&self, table: &mut Table, inherited: Option<&Table>) -> Vec<Rule> {
        let mut rules = Vec::new();
        for (ip, ether_type) in [(IpVersion::V4, IPV4), (IpVersion::V6, IPV6)] {
            let name = ip.name(CONFINED);
            let mut set = Set::addresses(ip, self.confined.values().flatten());
            if let Some(kept) = inherited.and_then(|part| part.sets.get(&name)) {
                set.elements = set.elements.iter().chain(kept.elements.iter()).collect();
            }
            if !set.elements.is_empty() {
                let rule = Rule::new("confined, on another bridge").iifgroup_not(GROUP);
                let rule = rule.ether_type(ether_type).ip_saddr_in(ip, &name);
                rules.push(rule.jump(UPWARD));
                table.add_set(name, set);
            }
        }
        rules
    }

    fn add_frame_rules(&self, table: &mut Table, bridge: &BridgeName, confined: Vec<Rule>) {
        let prefixes = [bridge.host_veths().into_bytes(), bridge.uplinks()];
        let input = prefixes.iter().map(|prefix| {
            let rule = Rule::new("to this host").starts_with(IIFNAME, prefix);
            rule.jump(UPWARD)
        });
        // Another program may have added a port, whose machine must find and reach the bridge.
        let on_foreign_port = |what| Rule::new(what).iifgroup_not(GROUP);
        let foreign = [
            Rule::new("to the bridge").eq(ETHER_DADDR, self.mac.octets()),
            on_foreign_port("ARP").meta_protocol(ARP),
            on_foreign_port("ICMPv6")
                .meta_protocol(IPV6)
                .l4proto(ICMPV6),
        ];
        let input = input
            .chain(confined)
            .chain(foreign.map(|rule| through(rule, ARRIVE)));
        pipeline::LATCH_ARRIVAL.add_to(table, input.collect());
        if self.netfilter.contains(&true) {
            // The packet type is the cheaper comparison, and ends the rule for most frames.
            let rule = Rule::new("to the bridge").pkttype_host().mark(0);
            let rule = through(rule.eq(ETHER_DADDR, self.mac.octets()), ARRIVE);
            pipeline::LATCH_UNICAST.add_to(table, vec![rule]);
        }
        table.add_chain(UPWARD, or_drop(ARRIVE));
        let marked = Rule::new("marked otherwise").mark_not(MARK_ARRIVED);
        let arrive = vec![
            Rule::new("unmarked").mark(0).mark_set(MARK_ARRIVED).build(),
            marked.or(META_PRIORITY, PRIORITY_ARRIVED).build(),
            Rule::new("marked").accept(),
        ];
        add_gated(table, ARRIVE, arrive);

        table.add_set(OTHERS, Set::interfaces(&self.others));
        if self.covers_ports {
            let to_port = || Rule::new("to a port");
            let ours = prefixes.map(|prefix| to_port().starts_with(OIFNAME, prefix));
            let all = ours.into_iter().chain([to_port().oifname_in(OTHERS)]);
            let rules = all.map(|rule| through(rule, LEAVE)).collect();
            pipeline::LATCH_PORTS.add_to(table, rules);
        }
    }

    fn add_packet_rules(&self, table: &mut Table, bridge: &BridgeName) {
        let arrived = || Rule::new("from the bridge").mark(MARK_ARRIVED);
        if self.netfilter.contains(&false) {
            let prerouting = vec![arrived().mark_set(0).build()];
            pipeline::LATCH_UNMARK.add_to(table, prerouting);
        }
        let mut confirm = vec![arrived().jump(CONFIRM)];
        if self.netfilter.contains(&true) {
            // Another program may have marked it, and may have cleared that mark since.
            let rule = Rule::new("from the bridge").iifgroup(GROUP);
            confirm.push(rule.iifname(bridge.as_str()).jump(CONFIRM));
        }
        if self.covers_ports || !self.confined.is_empty() {
            pipeline::LATCH_INPUT.add_to(table, confirm.clone());
        }

        // A bridged frame has the mark already, unless another program has overwritten it.
        let to_bridge = Rule::new("to the bridge")
            .bits_eq(META_MARK, MARK_JUDGED, 0)
            .oifgroup(GROUP)
            .oifname(bridge.as_str());
        let postrouting = [through(to_bridge, LEAVE)].into_iter().chain(confirm);
        pipeline::LATCH_BRIDGE.add_to(table, postrouting.collect());
        table.add_chain(CONFIRM, or_drop(UNMARK));
        let unmark = vec![arrived().mark_set(0).build(), Rule::new("judged").accept()];
        add_gated(table, UNMARK, unmark);
    }
}

/// Whether the table in the kernel has a latch.
pub(super) fn is_in(found: Option<&Table>) -> bool {
    let map = pipeline::LATCH_PORTS.prefix().to_owned() + LEAVE;
    found.is_some_and(|found| found.has_base_chain() && found.sets.contains_key(&map))
}

/// Returns a chain that leads through this map, or drops if a flush has emptied it.
fn or_drop(map: &str) -> Chain {
    Chain::regular([
        through(Rule::new("the rules are in place"), map),
        Rule::new(FLUSHED).drop(),
    ])
}
