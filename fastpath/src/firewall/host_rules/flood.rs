//! Storm control: per-port rate limits for broadcast and multicast frames, which are copied to
//! every peer.
//!
//! ```text
//!   chain flood {
//!     meta length > <MTU> goto flood_gso                       like `flood_data`, with 1/128 of its rates
//!     ether daddr @control goto flood_control
//!     ether type arp goto flood_arp
//!     ether daddr 33:33:ff:* goto flood_arp                    neighbour solicitations
//!     goto flood_data
//!   }
//!   chain flood_control { update @control_rates { iifname . ether daddr limit rate over … } goto flood_data }
//!   chain flood_arp     { update @arp_rates { iifname limit rate over … } counter drop }
//!   chain flood_data {
//!     ether daddr ff:ff:ff:ff:ff:ff update @broadcast_rates { iifname limit rate over … } update @storms { iifname }
//!     iifname @storms counter drop
//!     ether daddr != ff:ff:ff:ff:ff:ff update @multicast_rates { iifname limit rate over … } counter drop
//!   }
//! ```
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

use weft_nftables::builder::{goto, rule, within};
use weft_nftables::ether_type::ARP;
use weft_nftables::field::{ETHER_DADDR, ETHER_TYPE, IIFNAME, concat};
use weft_nftables::{Chain, Element, Expression, Key, Limit, Meta, Rule, Set};
use weft_problem::DropReason;

use super::{PortLimits, link_local};
use crate::drops::Blame;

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
const CONTROL_LIMIT: Limit = Limit {
    packets: 100,
    seconds: 1,
    burst: 100,
};
/// The last octets of the control groups in 224.0.0.0/24 and ff02::/120, which IANA assigns alike:
/// all nodes, all routers, OSPF (two), VRRP, IGMP or MLD reports, and mDNS.
const CONTROL_GROUPS: [u8; 7] = [1, 2, 5, 6, 18, 22, 251];
/// The destination of STP's BPDUs (IEEE 802.1D).
const BRIDGE_GROUP: [u8; 6] = [0x01, 0x80, 0xc2, 0, 0, 0];
/// The MAC prefix of solicited-node groups (RFC 4291, RFC 2464).
const SOLICITED_NODES: [u8; 3] = [0x33, 0x33, 0xff];

/// Returns the rule that applies the limits to broadcast and multicast frames.
pub(super) fn dispatch() -> Rule {
    let jump = Expression::Jump(CHAIN.to_owned());
    rule(
        "broadcast or multicast",
        [is_multicast(), vec![jump]].concat(),
    )
}

/// Matches broadcast and multicast frames.
pub(super) fn is_multicast() -> Vec<Expression> {
    const GROUP_BIT: [u8; 6] = [1, 0, 0, 0, 0, 0];
    ETHER_DADDR.has_bits(GROUP_BIT, GROUP_BIT)
}

pub(super) fn sets() -> [(String, Set); 8] {
    let groups = CONTROL_GROUPS
        .into_iter()
        .flat_map(|last| [[1, 0, 0x5e, 0, 0, last], [0x33, 0x33, 0, 0, 0, last]]);
    let rates = |key| Set::dynamic(key, RATE_TIMEOUT, Set::GROWING);
    let sets = [
        (
            CONTROL,
            Set::new(
                Key::Mac,
                groups.chain([BRIDGE_GROUP]).map(Element::Mac).collect(),
            ),
        ),
        (CONTROL_RATES, rates(Key::InterfaceMac)),
        (ARP_RATES, rates(Key::Interface)),
        (BROADCAST_RATES, rates(Key::Interface)),
        (MULTICAST_RATES, rates(Key::Interface)),
        (GSO_BROADCAST_RATES, rates(Key::Interface)),
        (GSO_MULTICAST_RATES, rates(Key::Interface)),
        (
            STORMS,
            Set::dynamic(Key::Interface, STORM_TIMEOUT, Set::GROWING),
        ),
    ];
    sets.map(|(name, set)| (name.to_owned(), set))
}

pub(super) fn chains(limits: PortLimits, mtu: u32) -> [(String, Chain); 5] {
    let classify = vec![
        link_local::flood_rule(),
        rule("GSO", [is_longer_than(mtu), vec![goto(GSO_CHAIN)]].concat()),
        rule(
            "control protocol",
            vec![ETHER_DADDR, within(CONTROL), goto(CONTROL_CHAIN)],
        ),
        rule("ARP", [ETHER_TYPE.is(ARP), vec![goto(ARP_CHAIN)]].concat()),
        rule(
            "neighbour solicitation",
            [
                ETHER_DADDR.starts_with(&SOLICITED_NODES),
                vec![goto(ARP_CHAIN)],
            ]
            .concat(),
        ),
        rule("data", vec![goto(DATA_CHAIN)]),
    ];
    let over_budget = Expression::OverRate(CONTROL_RATES.to_owned(), CONTROL_LIMIT);
    let control = [
        concat([IIFNAME, ETHER_DADDR], over_budget),
        vec![goto(DATA_CHAIN)],
    ]
    .concat();
    // A container that connects to thousands of others starts with as many requests. The bridge
    // answers most of them by proxy ARP, but this hook cannot know which.
    let arp = exceeds(ARP_RATES, limits.arp, limits.arp.saturating_mul(10));
    let chains = [
        (CHAIN, classify),
        (
            CONTROL_CHAIN,
            vec![rule("beyond the budget of its group", control)],
        ),
        (
            ARP_CHAIN,
            vec![Blame::InputPort.drop(DropReason::ArpLimit, arp)],
        ),
        (
            DATA_CHAIN,
            data(limits, 1, [BROADCAST_RATES, MULTICAST_RATES]),
        ),
        (
            GSO_CHAIN,
            data(limits, SEGMENTS, [GSO_BROADCAST_RATES, GSO_MULTICAST_RATES]),
        ),
    ];
    chains.map(|(name, rules)| (name.to_owned(), Chain { base: None, rules }))
}

/// Matches frames that reach the next power of two above the MTU. The length is in host byte order,
/// so it can be masked but not ordered.
fn is_longer_than(mtu: u32) -> Vec<Expression> {
    let least = (mtu + 1).next_power_of_two().max(GSO_LENGTH);
    let high_bits = Expression::Masked((!(least - 1)).to_ne_bytes().to_vec());
    vec![
        Expression::Meta(Meta::Length),
        high_bits,
        Expression::IsNot(vec![0; 4]),
    ]
}

/// Returns the limits for frames that count as `packets` each, with their token buckets in the two
/// named sets.
fn data(limits: PortLimits, packets: u32, [broadcasts, multicasts]: [&str; 2]) -> Vec<Rule> {
    let broadcast_rate = limits.broadcast.div_ceil(packets);
    let multicast_rate = limits.multicast.div_ceil(packets);
    let storm = [
        ETHER_DADDR.is([0xff; 6]),
        // The burst is small, because a storm passes unchecked until it is used up.
        exceeds(broadcasts, broadcast_rate, broadcast_rate.div_ceil(3)),
        vec![IIFNAME, Expression::UpdateSet(STORMS.to_owned())],
    ];
    let multicast = [
        ETHER_DADDR.is_not([0xff; 6]),
        exceeds(multicasts, multicast_rate, multicast_rate),
    ];
    vec![
        rule("detect a storm", storm.concat()),
        Blame::InputPort.drop(DropReason::BroadcastLimit, IIFNAME.within(STORMS)),
        Blame::InputPort.drop(DropReason::MulticastLimit, multicast.concat()),
    ]
}

/// Matches if the input port exceeds a rate. The named set holds a token bucket for each port.
fn exceeds(set: &str, per_second: u32, burst: u32) -> Vec<Expression> {
    vec![
        IIFNAME,
        Expression::OverRate(
            set.to_owned(),
            Limit {
                packets: per_second.into(),
                seconds: 1,
                burst,
            },
        ),
    ]
}
