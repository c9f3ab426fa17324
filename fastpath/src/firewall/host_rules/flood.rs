//! Storm control: per-port rate limits for broadcast and multicast frames, which are copied to
//! every peer.
//!
//! Its rate does not tell a video stream from a storm, so the multicast limit is high, and only the
//! excess is dropped. Few applications broadcast quickly, but every loop does. A port that exceeds
//! its broadcast limit therefore floods no data at all, until it has stayed below that limit for a
//! second.
//!
//! Address resolution and the control protocols have budgets of their own. So a port that is over a
//! limit keeps its unicast traffic and its VRRP addresses, and STP can still break the loop.
//!
//! A GSO frame becomes up to 128 datagrams after this hook, and nftables cannot read how many. A
//! frame that is too long to be one packet is therefore charged as that many.

use weft_nftables::ether_type::ARP;
use weft_nftables::field::{ETHER_DADDR, IIFNAME, META_LENGTH};
use weft_nftables::{Chain, Element, Key, Limit, Rule, RuleBuilder, Set};
use weft_problem::DropReason;

use super::{PortLimits, link_local};
use crate::drops::{Blame, DropExt as _};

const CHAIN: &str = "flood";
const CONTROL_CHAIN: &str = "flood_control";
const ARP_CHAIN: &str = "flood_arp";
const DATA_CHAIN: &str = "flood_data";
const GSO_CHAIN: &str = "flood_gso";

const CONTROL: &str = "control";
const CONTROL_RATES: &str = "control_rates";
const ARP_RATES: &str = "arp_rates";
const BROADCAST_RATES: &str = "broadcast_rates";
const MULTICAST_RATES: &str = "multicast_rates";
const GSO_BROADCAST_RATES: &str = "gso_broadcast_rates";
const GSO_MULTICAST_RATES: &str = "gso_multicast_rates";
const STORMS: &str = "storms";

/// The most datagrams in one GSO frame (`UDP_MAX_SEGMENTS`).
const SEGMENTS: u32 = 128;
/// The smallest length that is taken for GSO, in bytes: the power of two above the MTU of Ethernet.
const GSO_LENGTH: u32 = 2048;

/// The idle timeout of a port's rate limiter, in seconds.
pub(super) const RATE_TIMEOUT: u64 = 60;
/// How long a storm outlasts its last excess broadcast, in seconds.
const STORM_TIMEOUT: u64 = 1;
/// The budget of each control group. Further frames count as data.
const CONTROL_LIMIT: Limit = Limit::per_second(100, 100);
/// The last octets of the control groups in 224.0.0.0/24 and ff02::/120, which IANA assigns alike:
/// all nodes, all routers, OSPF (two), VRRP, IGMP or MLD reports, and mDNS.
const CONTROL_GROUPS: [u8; 7] = [1, 2, 5, 6, 18, 22, 251];
/// The bit that is set in broadcast and multicast MAC addresses.
pub(super) const GROUP_BIT: [u8; 6] = [1, 0, 0, 0, 0, 0];
const BROADCAST: [u8; 6] = [0xff; 6];
/// The destination of STP's BPDUs (IEEE 802.1D).
const BRIDGE_GROUP: [u8; 6] = [0x01, 0x80, 0xc2, 0, 0, 0];
/// The MAC prefix of solicited-node groups (RFC 4291, RFC 2464).
const SOLICITED_NODES: [u8; 3] = [0x33, 0x33, 0xff];

/// Returns the rule that applies the limits to broadcast and multicast frames.
pub(super) fn dispatch() -> Rule {
    Rule::new("broadcast or multicast")
        .with(is_multicast)
        .jump(CHAIN)
}

/// Matches broadcast and multicast frames.
pub(super) fn is_multicast(rule: RuleBuilder) -> RuleBuilder {
    rule.bits_eq(ETHER_DADDR, GROUP_BIT, GROUP_BIT)
}

pub(super) fn sets() -> [(String, Set); 8] {
    // Each group has one MAC address for IPv4 (RFC 1112), and one for IPv6 (RFC 2464).
    let groups = CONTROL_GROUPS
        .into_iter()
        .flat_map(|last| [[1, 0, 0x5e, 0, 0, last], [0x33, 0x33, 0, 0, 0, last]]);
    let rates = |key| Set::dynamic(key, RATE_TIMEOUT, Set::GROWING);
    let control = groups.chain([BRIDGE_GROUP]).map(Element::Mac);
    let storms = Set::dynamic(Key::Interface, STORM_TIMEOUT, Set::GROWING);
    let sets = [
        (CONTROL, Set::new(Key::Mac, control.collect())),
        (CONTROL_RATES, rates(Key::InterfaceMac)),
        (ARP_RATES, rates(Key::Interface)),
        (BROADCAST_RATES, rates(Key::Interface)),
        (MULTICAST_RATES, rates(Key::Interface)),
        (GSO_BROADCAST_RATES, rates(Key::Interface)),
        (GSO_MULTICAST_RATES, rates(Key::Interface)),
        (STORMS, storms),
    ];
    sets.map(|(name, set)| (name.to_owned(), set))
}

pub(super) fn chains(limits: PortLimits, mtu: u32) -> [(String, Chain); 5] {
    let control = Rule::new("beyond the budget of its group")
        .rate_over(CONTROL_RATES, [IIFNAME, ETHER_DADDR], CONTROL_LIMIT)
        .goto(DATA_CHAIN);
    // A container that connects to thousands of others starts with as many requests. The bridge
    // answers most of them by proxy ARP, but this hook cannot know which.
    let arp_limit = Limit::per_second(limits.arp, limits.arp.saturating_mul(10));
    let arp = Rule::new(DropReason::ArpLimit)
        .rate_over(ARP_RATES, IIFNAME, arp_limit)
        .drop_counted(Blame::InputPort);
    let single = data(limits, 1, [BROADCAST_RATES, MULTICAST_RATES]);
    let gso = data(limits, SEGMENTS, [GSO_BROADCAST_RATES, GSO_MULTICAST_RATES]);

    let chains = [
        (CHAIN, classify(mtu)),
        (CONTROL_CHAIN, vec![control]),
        (ARP_CHAIN, vec![arp]),
        (DATA_CHAIN, single),
        (GSO_CHAIN, gso),
    ];
    chains.map(|(name, rules)| (name.to_owned(), Chain::regular(rules)))
}

/// Returns the rules that send a frame to the chain with its budget.
fn classify(mtu: u32) -> Vec<Rule> {
    // The length is in host byte order, so it can be masked but not ordered. A frame therefore
    // counts as GSO only from the next power of two above the MTU.
    let gso_length = (mtu + 1).next_power_of_two().max(GSO_LENGTH);
    vec![
        link_local::flood_rule(),
        Rule::new("GSO")
            .bits_ne(META_LENGTH, !(gso_length - 1), 0)
            .goto(GSO_CHAIN),
        Rule::new("control protocol")
            .in_set(ETHER_DADDR, CONTROL)
            .goto(CONTROL_CHAIN),
        Rule::new("ARP").ether_type(ARP).goto(ARP_CHAIN),
        Rule::new("neighbour solicitation")
            .starts_with(ETHER_DADDR, SOLICITED_NODES)
            .goto(ARP_CHAIN),
        Rule::new("data").goto(DATA_CHAIN),
    ]
}

/// Returns the limits for frames that count as `packets` each, with their token buckets in the two
/// named sets.
fn data(limits: PortLimits, packets: u32, [broadcasts, multicasts]: [&str; 2]) -> Vec<Rule> {
    let broadcast_rate = limits.broadcast.div_ceil(packets);
    let multicast_rate = limits.multicast.div_ceil(packets);
    // The burst is small, because a storm passes unchecked until it is used up.
    let broadcast_limit = Limit::per_second(broadcast_rate, broadcast_rate.div_ceil(3));
    let multicast_limit = Limit::per_second(multicast_rate, multicast_rate);
    vec![
        Rule::new("detect a storm")
            .eq(ETHER_DADDR, BROADCAST)
            .rate_over(broadcasts, IIFNAME, broadcast_limit)
            .update(STORMS, IIFNAME)
            .build(),
        Rule::new(DropReason::BroadcastLimit)
            .iifname_in(STORMS)
            .drop_counted(Blame::InputPort),
        Rule::new(DropReason::MulticastLimit)
            .ne(ETHER_DADDR, BROADCAST)
            .rate_over(multicasts, IIFNAME, multicast_limit)
            .drop_counted(Blame::InputPort),
    ]
}
