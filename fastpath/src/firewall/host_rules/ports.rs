//! The rules for local ports: limits for every port, and anti-spoofing for individual containers.
//!
//! **VXLAN devices.** A container that sent from the MAC address of a VXLAN device would take over
//! its FDB entry and black-hole probes. A container that sent to such an address could forge probe
//! replies.
//!
//! **MAC addresses.** The router announces every MAC address that the bridge learns, and the kernel
//! has no per-port learning limit. So each port has a token bucket: a new address takes one token,
//! and the bucket refills in five minutes, which is also the FDB ageing time. A port therefore
//! never has more than twice the configured number of addresses.

use weft_nftables::field::{ETHER_DADDR, ETHER_SADDR, IIFNAME};
use weft_nftables::{Chain, Key, Limit, Rule, RuleBuilder, Set, Table};
use weft_problem::DropReason;

use super::{HostRules, PortLimits, anti_spoofing, delivery, dns, flood, link_local, uplinks};
use crate::MacAddr;
use crate::drops::{Blame, DropExt as _, with_counters};
use crate::marking::{FLUSHED, add_gated, through};
use crate::names::{BridgeName, GROUP, HOST_VETH_PREFIX};
use crate::pipeline::{self, MARK_FROM_OVERLAY};

const OTHER_PORT: &str = "other-port";
const FROM_OVERLAY: &str = "from-overlay";
const NEWCOMERS: &str = "newcomers";
const SENDERS: &str = "senders";

/// The FDB ageing time, in seconds and in minutes.
const AGEING: u64 = 300;
const AGEING_MINUTES: u32 = 5;

/// Builds the nftables table.
pub(super) fn table(bridge: &BridgeName, wanted: &HostRules) -> Table {
    let mut table = Table {
        chains: anti_spoofing::chains(),
        sets: anti_spoofing::sets(&wanted.spoof_checks),
        ..Table::default()
    };
    table.chains.extend([delivery::chain()]);
    table.sets.extend(delivery::sets(&wanted.unchecked));
    table.chains.extend(uplinks::chains());
    table.sets.extend([uplinks::set(&wanted.local_addresses)]);

    let mut prerouting = Vec::new();
    let mut input = Vec::new();
    if wanted.local_ports.is_some() {
        prerouting.extend(every_port(bridge));
        table.add_chain(OTHER_PORT, other_port(bridge, wanted.is_hidden));
        let mark = Rule::new("from another host").mark_set(MARK_FROM_OVERLAY);
        add_gated(&mut table, FROM_OVERLAY, vec![mark.build()]);
    }
    // Frames from checked ports leave the chain here, so its later rules see only the others.
    prerouting.extend(anti_spoofing::ingress_rules());
    if let Some(local) = wanted.local_ports {
        table.chains.extend(flood::chains(local.limits, local.mtu));
        table.sets.extend(flood::sets());

        let dynamic = |key, timeout| Set::dynamic(key, timeout, Set::GROWING);
        prerouting.extend(senders(local.limits));
        table.add_set(NEWCOMERS, dynamic(Key::Interface, 2 * AGEING));
        table.add_set(SENDERS, dynamic(Key::InterfaceMac, AGEING));
        if let Some(name_server) = local.name_server {
            input.extend(dns::rules(bridge, name_server, local.limits.dns));
            table.add_set(dns::CLIENTS, dynamic(Key::Interface, flood::RATE_TIMEOUT));
        }
    }
    prerouting.push(delivery::remember_sender());
    input.push(link_local::input_rule());
    let mut postrouting = vec![delivery::dispatch(bridge)];
    postrouting.extend(uplinks::dispatch(bridge));

    pipeline::PORTS_IN.add_to(&mut table, prerouting);
    pipeline::PORTS_TO_HOST.add_to(&mut table, input);
    pipeline::PORTS_OUT.add_to(&mut table, postrouting);
    with_counters(table)
}

/// Builds the chain for frames that are not from a container.
fn other_port(bridge: &BridgeName, is_hidden: bool) -> Chain {
    // The IP stack forwards only frames for the host's MAC address. But it receives broadcasts, and
    // with `br_netfilter`, DNAT can divert any frame to it.
    let from_overlay = |mut rule: RuleBuilder| {
        if !is_hidden {
            rule = rule.pkttype_host();
        }
        rule.starts_with(IIFNAME, bridge.uplinks())
    };
    Chain::regular([
        through(from_overlay(Rule::new("from another host")), FROM_OVERLAY),
        from_overlay(Rule::new(FLUSHED).mark_not(MARK_FROM_OVERLAY)).drop(),
    ])
}

/// Returns the rules for every local port, with or without a spoof check.
fn every_port(bridge: &BridgeName) -> Vec<Rule> {
    let [to_container, to_bridge] = anti_spoofing::shortcuts();
    vec![
        Rule::new("not a container port")
            .not_starts_with(IIFNAME, HOST_VETH_PREFIX)
            .goto(OTHER_PORT),
        to_container,
        to_bridge,
        // An uplink gets this far if the bridge's name begins like that of a host veth.
        Rule::new("uplink")
            .starts_with(IIFNAME, bridge.uplinks())
            .goto(OTHER_PORT),
        Rule::new("not a Weft interface")
            .iifgroup_not(GROUP)
            .accept(),
        Rule::new(DropReason::FromVxlanMac)
            .starts_with(ETHER_SADDR, MacAddr::VXLAN_PREFIX)
            .drop_counted(Blame::InputPort),
        Rule::new(DropReason::ToVxlanMac)
            .starts_with(ETHER_DADDR, MacAddr::VXLAN_PREFIX)
            .drop_counted(Blame::InputPort),
        flood::dispatch(),
    ]
}

/// Returns the rules that limit how many source MAC addresses a port may use. They apply only to
/// ports without a spoof check.
fn senders(limits: PortLimits) -> [Rule; 4] {
    let sender = [IIFNAME, ETHER_SADDR];
    let limit = Limit {
        packets: limits.macs.div_ceil(AGEING_MINUTES).into(),
        seconds: 60,
        burst: limits.macs,
    };
    [
        Rule::new("own MAC address")
            .in_set(sender, delivery::UNCHECKED_MACS)
            .accept(),
        Rule::new("known MAC address")
            .in_set(sender, SENDERS)
            .accept(),
        Rule::new(DropReason::MacLimit)
            .rate_over(NEWCOMERS, IIFNAME, limit)
            .drop_counted(Blame::InputPort),
        Rule::new("new MAC address").update(SENDERS, sender).build(),
    ]
}
