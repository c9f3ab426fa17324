//! The bridge-family table for local ports: limits for every port, and anti-spoofing for individual
//! containers.
//!
//! ```text
//! table bridge weft-<bridge> {
//!   set newcomers  { type ifname; flags dynamic,timeout }                 ports that send from new MAC addresses
//!   set senders    { type ifname . ether_addr; flags dynamic,timeout }    source MAC addresses seen on each port
//!   (and the sets of `anti_spoofing`, `uplinks`, `delivery`, `dns` and `flood`)
//!
//!   chain prerouting {
//!     type filter hook prerouting priority -300; policy accept;
//!     pkttype host iifname "weft-*" meta mark set <overlay>               see `vxlan::filter::outbound`
//!     iifname != "wv*" accept                                             not a container port
//!     (the shortcut for IPv4 from checked ports, see `anti_spoofing`)
//!     iifname "weft-*" accept                                             uplinks, if the bridge's name begins with wv
//!     iifgroup != <ours> accept                                           interfaces of other programs
//!     ether saddr & ff:ff:00:00:00:00 == 06:77:00:00:00:00 counter drop
//!     ether daddr & ff:ff:00:00:00:00 == 06:77:00:00:00:00 counter drop
//!     ether daddr & 01:00:00:00:00:00 != 0 jump flood                     see `flood`
//!     (two rules for checked ports, see `anti_spoofing`)
//!     iifname . ether saddr @unchecked_macs accept                        the container's own address takes no token
//!     iifname . ether saddr @senders accept
//!     update @newcomers { iifname limit rate over 26/minute burst 128 packets } counter drop
//!     update @senders { iifname . ether saddr }
//!     (one rule of `delivery`)
//!   }
//!   (and the anti-spoofing chains, and the chain `postrouting`, see `delivery` and `uplinks`)
//! }
//! ```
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
use weft_nftables::{Key, Limit, Rule, Set, Table};
use weft_problem::DropReason;

use super::{
    HostRules, LocalPorts, PortLimits, anti_spoofing, delivery, dns, flood, link_local, uplinks,
};
use crate::MacAddr;
use crate::drops::{Blame, DropExt as _, with_counters};
use crate::names::{BridgeName, GROUP, HOST_VETH_PREFIX};
use crate::pipeline::{self, MARK_FROM_OVERLAY};

const NEWCOMERS: &str = "newcomers";
const SENDERS: &str = "senders";

/// The FDB ageing time, in seconds and in minutes.
const AGEING: u64 = 300;
const AGEING_MINUTES: u32 = 5;

/// Builds the nftables table.
pub(super) fn table(bridge: &BridgeName, wanted: &HostRules) -> Table {
    let mut rules = wanted
        .local_ports
        .map(|_| every_port(bridge))
        .unwrap_or_default();
    rules.extend(anti_spoofing::ingress_rules());
    let mut sets = anti_spoofing::sets(&wanted.spoof_checks);
    sets.extend([uplinks::set(&wanted.local_addresses)]);
    let mut input = Vec::new();
    sets.extend(delivery::sets(&wanted.unchecked));
    let mut chains = anti_spoofing::chains();
    if let Some(LocalPorts {
        limits,
        name_server,
        mtu,
    }) = wanted.local_ports
    {
        chains.extend(flood::chains(limits, mtu));
        sets.extend(flood::sets());
        rules.extend(senders(limits));
        let ports = |timeout| Set::dynamic(Key::Interface, timeout, Set::GROWING);
        sets.insert(NEWCOMERS.to_owned(), ports(2 * AGEING));
        sets.insert(
            SENDERS.to_owned(),
            Set::dynamic(Key::InterfaceMac, AGEING, Set::GROWING),
        );
        if let Some(name_server) = name_server {
            input.extend(dns::rules(bridge, name_server, limits.dns));
            sets.insert(dns::CLIENTS.to_owned(), ports(flood::RATE_TIMEOUT));
        }
    }
    input.push(link_local::input_rule());
    rules.push(delivery::remember_sender());
    chains.extend([delivery::chain()]);
    chains.extend(uplinks::chains());
    let leaving = [vec![delivery::dispatch()], uplinks::dispatch(bridge)].concat();
    chains.insert("prerouting".to_owned(), pipeline::PORTS_IN.with(rules));
    chains.insert("input".to_owned(), pipeline::PORTS_TO_HOST.with(input));
    chains.insert("postrouting".to_owned(), pipeline::PORTS_OUT.with(leaving));
    with_counters(Table {
        flags: 0,
        chains,
        sets,
    })
}

/// Returns the rules for every local port, with or without a spoof check.
fn every_port(bridge: &BridgeName) -> Vec<Rule> {
    let [to_container, to_bridge] = anti_spoofing::shortcuts();
    vec![
        // The IP stack forwards no frame of another packet type.
        Rule::new("from another host")
            .pkttype_host()
            .starts_with(IIFNAME, bridge.uplinks())
            .mark_set(MARK_FROM_OVERLAY)
            .build(),
        Rule::new("not a container port")
            .not_starts_with(IIFNAME, HOST_VETH_PREFIX)
            .accept(),
        to_container,
        to_bridge,
        // An uplink gets this far if the bridge's name begins like that of a host veth.
        Rule::new("uplink")
            .starts_with(IIFNAME, bridge.uplinks())
            .accept(),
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
