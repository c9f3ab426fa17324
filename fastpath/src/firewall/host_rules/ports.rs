//! The bridge-family table for local ports: limits for every port, and anti-spoofing for individual containers.
//!
//! ```text
//! table bridge weft-<bridge> {
//!   set flooding   { type ifname; flags dynamic,timeout }                 ports that send broadcasts
//!   set newcomers  { type ifname; flags dynamic,timeout }                 ports that send from new MAC addresses
//!   set senders    { type ifname . ether_addr; flags dynamic,timeout }    source MAC addresses seen on each port
//!   (and the sets of `anti_spoofing`, `arp`, `delivery` and `dns`)
//!
//!   chain prerouting {
//!     type filter hook prerouting priority -300; policy accept;
//!     iifname != "wv*" accept                                             not a container port
//!     (the shortcut for IPv4 from checked ports, see `anti_spoofing`)
//!     iifname "weft-*" accept                                             uplinks, if the bridge's name begins with wv
//!     iifgroup != <ours> accept                                           interfaces of other programs
//!     ether saddr & ff:ff:00:00:00:00 == 06:77:00:00:00:00 counter drop
//!     ether daddr & ff:ff:00:00:00:00 == 06:77:00:00:00:00 counter drop
//!     ether daddr & 01:00:00:00:00:00 == 01:00:00:00:00:00
//!       update @flooding { iifname limit rate over 100/second burst 1000 packets } counter drop
//!     (two rules for checked ports, see `anti_spoofing`)
//!     iifname . ether saddr @senders accept
//!     update @newcomers { iifname limit rate over 26/minute burst 128 packets } counter drop
//!     update @senders { iifname . ether saddr }
//!     (one rule of `delivery`)
//!   }
//!   (and the anti-spoofing chains, and the chain `postrouting`, see `delivery` and `arp`)
//! }
//! ```
//!
//! **VXLAN devices.** A container that sent from the MAC address of a VXLAN device would take over its FDB entry and
//! black-hole probes. A container that sent to such an address could forge probe replies.
//!
//! **Broadcasts** and multicasts are copied to every peer, so they are rate-limited per port. The burst is ten times
//! the rate, because a container that connects to a thousand others starts with a thousand ARP requests. (The bridge
//! answers most of them by proxy ARP, but this hook cannot know which.)
//!
//! **MAC addresses.** The router announces every MAC address that the bridge learns, and the kernel has no per-port
//! learning limit. So each port has a token bucket: a new address takes one token, and the bucket refills in five
//! minutes, which is also the FDB ageing time. A port therefore never has more than twice the configured number of
//! addresses.

use weft_nftables::builder::{Hook, accept, link, rule};
use weft_nftables::{Expression, Header, Key, Limit, Meta, Rule, Set, Table};

use super::{HostRules, LocalPorts, anti_spoofing, arp, delivery, dns};
use crate::MacAddr;
use crate::drops::{Blame, reason, with_counters};
use crate::names::{BridgeName, GROUP, HOST_VETH_PREFIX};

/// The hook priority of the chains: `NF_BR_PRI_NAT_DST_BRIDGED`, the earliest standard priority of the bridge family.
const PRIORITY: i32 = -300;

const FLOODING: &str = "flooding";
const NEWCOMERS: &str = "newcomers";
const SENDERS: &str = "senders";

/// The size of the broadcast burst, as a multiple of the per-second limit.
const BURST: u32 = 10;
/// The idle timeout of a port's rate limiter, in seconds.
const FLOODING_TIMEOUT: u64 = 60;
/// The FDB ageing time, in seconds and in minutes.
const AGEING: u64 = 300;
const AGEING_MINUTES: u32 = 5;

/// Builds the nftables table.
pub(super) fn table(bridge: &BridgeName, wanted: &HostRules) -> Table {
    let limits = wanted.local_ports.as_ref();
    let mut rules = limits.map(|limits| every_port(bridge, limits)).unwrap_or_default();
    rules.extend(anti_spoofing::ingress_rules());
    let mut sets = anti_spoofing::sets(&wanted.spoof_checks);
    sets.insert(arp::LOCAL.to_owned(), arp::set(&wanted.local_addresses));
    let mut input = Vec::new();
    sets.extend(delivery::sets(&wanted.unchecked));
    if let Some(limits) = limits {
        rules.extend(senders(limits));
        let ports = |timeout| Set::dynamic(Key::Interface, timeout, Set::GROWING);
        sets.insert(FLOODING.to_owned(), ports(FLOODING_TIMEOUT));
        sets.insert(NEWCOMERS.to_owned(), ports(2 * AGEING));
        sets.insert(SENDERS.to_owned(), Set::dynamic(Key::InterfaceMac, AGEING, Set::GROWING));
        if let Some(name_server) = limits.name_server {
            input.extend(dns::rules(bridge, name_server));
            sets.insert(dns::CLIENTS.to_owned(), ports(FLOODING_TIMEOUT));
        }
    }
    input.push(anti_spoofing::reserved());
    rules.push(delivery::remember_sender());
    let mut chains = anti_spoofing::chains();
    chains.extend([delivery::chain()]);
    let leaving = [vec![delivery::dispatch()], arp::rules(bridge)].concat();
    chains.insert("prerouting".to_owned(), Hook::Prerouting.filter(PRIORITY, rules));
    chains.insert("input".to_owned(), Hook::Input.filter(PRIORITY, input));
    chains.insert("postrouting".to_owned(), Hook::Postrouting.filter(PRIORITY, leaving));
    with_counters(Table { flags: 0, chains, sets })
}

/// Returns the rules for every local port, with or without a spoof check.
fn every_port(bridge: &BridgeName, limits: &LocalPorts) -> Vec<Rule> {
    let uplink = vec![Expression::Meta(Meta::InterfaceIn), Expression::Is(bridge.uplinks())];
    let group = vec![Expression::Meta(Meta::GroupIn), Expression::IsNot(GROUP.to_ne_bytes().to_vec())];
    let device = |offset| vec![link(offset, 2), Expression::Is(MacAddr::VXLAN_PREFIX.to_vec())];
    let multicast = vec![link(0, 1), Expression::Masked(vec![1]), Expression::Is(vec![1])];
    let burst = limits.broadcasts.saturating_mul(BURST);
    let limit = Limit { packets: limits.broadcasts.into(), seconds: 1, burst };
    let above = vec![Expression::Meta(Meta::InterfaceIn), Expression::OverRate(FLOODING.to_owned(), limit)];
    let other_port = vec![Expression::Meta(Meta::InterfaceIn), Expression::IsNot(HOST_VETH_PREFIX.into())];
    vec![
        accept("not a container port", other_port),
        anti_spoofing::shortcut(),
        accept("uplink", uplink),
        accept("not a Weft interface", group),
        Blame::InputPort.drop(reason::FROM_VXLAN_MAC, device(6)),
        Blame::InputPort.drop("to the MAC address of a VXLAN device", device(0)),
        Blame::InputPort.drop(reason::BROADCASTS, [multicast, above].concat()),
    ]
}

/// Returns the rules that limit how many source MAC addresses a port may use. They apply only to ports without a spoof
/// check.
fn senders(limits: &LocalPorts) -> [Rule; 3] {
    let sender = || {
        let mac = Expression::ConcatPayload { at: 16, header: Header::Link, offset: 6, length: 6 };
        vec![Expression::Meta(Meta::InterfaceIn), mac]
    };
    let packets = limits.addresses.div_ceil(AGEING_MINUTES).into();
    let limit = Limit { packets, seconds: 60, burst: limits.addresses };
    let above = vec![Expression::Meta(Meta::InterfaceIn), Expression::OverRate(NEWCOMERS.to_owned(), limit)];
    [
        accept("known MAC address", [sender(), vec![Expression::In(SENDERS.to_owned())]].concat()),
        Blame::InputPort.drop(reason::MACS, above),
        rule("new MAC address", [sender(), vec![Expression::UpdateSet(SENDERS.to_owned())]].concat()),
    ]
}
