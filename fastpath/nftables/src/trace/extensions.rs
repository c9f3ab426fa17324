//! Evaluates xtables matches and targets. Their parameters are the C structs in
//! `linux/netfilter/xt_*.h`.

use super::{Action, Effect, Packet};
use crate::uapi::{
    CONNTRACK_INVERT_FLAGS, CONNTRACK_MATCH_FLAGS, CONNTRACK_STATE_MASK, XT_CONNTRACK_DNAT,
    XT_CONNTRACK_STATE, XT_PHYSDEV_OP_BRIDGED,
};

/// `XT_CONNTRACK_STATE_ALIAS`: the `conntrack` match was written as `-m state`.
const STATE_ALIAS: u16 = 1 << 13;
const XT_TCP_INV_FLAGS: u8 = 4;
const XT_RPFILTER_LOOSE: u8 = 1;
const XT_RPFILTER_INVERT: u8 = 8;
/// The two sides of a packet, in the order in which the structs and [`Packet::ports`] list them.
const SOURCE: usize = 0;
const DESTINATION: usize = 1;

pub(super) fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_ne_bytes(*bytes.get(at..)?.first_chunk()?))
}

pub(super) fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(*bytes.get(at..)?.first_chunk()?))
}

/// Whether the packet matches the xtables match `name`, or `None` if that cannot be determined.
pub(super) fn matches(name: &str, revision: u32, info: &[u8], packet: &Packet) -> Option<bool> {
    match (name, revision) {
        ("comment", _) => Some(true),
        // A single packet never exceeds a rate limit.
        ("limit", _) if packet.later.is_none() => Some(true),
        ("state", 0) => Some(u32_at(info, 0)? & packet.state() != 0),
        ("conntrack", 2 | 3) => conntrack(info, packet),
        ("udp", 0) => ports(info, *info.get(8)?, packet),
        ("tcp", 0) => {
            let [option, mask, flags, inverted] = *info.get(8..)?.first_chunk()?;
            let has_flags =
                (packet.tcp_flags() & mask == flags) != (inverted & XT_TCP_INV_FLAGS != 0);
            (option == 0).then_some(has_flags && ports(info, inverted, packet)?)
        }
        ("multiport", 1) => multiport(info, packet),
        ("addrtype", 1) => address_types(info, packet),
        // A mark is known to be 0 until a rule may have set one. Its value is not tracked.
        ("mark" | "connmark", 1) if !packet.marked => {
            let mark = u32_at(info, 0)?;
            let inverted = *info.get(8)? != 0;
            Some((mark == 0) != inverted)
        }
        ("pkttype", 0) => {
            let kind = u32_at(info, 0)?;
            let inverted = u32_at(info, 4)? != 0;
            Some((kind == u32::from(libc::PACKET_HOST)) != inverted)
        }
        ("physdev", 0) => {
            let [inverted, asked] = *info.get(64..)?.first_chunk()?;
            // In the IP hooks, a bridged packet has the bridge as both of its interfaces.
            let is_bridged = packet.input == packet.output;
            (asked == XT_PHYSDEV_OP_BRIDGED).then_some(is_bridged != (inverted != 0))
        }
        ("rpfilter", 0) => {
            let flags = *info.first()?;
            let loose = flags & XT_RPFILTER_LOOSE != 0;
            let inverted = flags & XT_RPFILTER_INVERT != 0;
            // A loose check may still find a route by another interface.
            (packet.has_route_back || !loose).then_some(packet.has_route_back != inverted)
        }
        _ => None,
    }
}

/// `struct xt_addrtype_info_v1` has a bitmask of types for each side, and then their inversion
/// bits.
fn address_types(info: &[u8], packet: &Packet) -> Option<bool> {
    let matches = |side: usize| {
        let wanted = u16_at(info, 2 * side)?;
        let inverted = u32_at(info, 4)? >> side & 1 == 1;
        let has_type = wanted >> packet.address_types()[side] & 1 == 1;
        Some(wanted == 0 || has_type != inverted)
    };
    Some(matches(SOURCE)? && matches(DESTINATION)?)
}

/// Evaluates `--ctstate`. Any further option leaves the result unknown, unless the state differs.
fn conntrack(info: &[u8], packet: &Packet) -> Option<bool> {
    let asked = u16_at(info, CONNTRACK_MATCH_FLAGS)?;
    let inverted = u16_at(info, CONNTRACK_INVERT_FLAGS)?;
    let states = u16_at(info, CONNTRACK_STATE_MASK)?;
    if packet.later.is_some()
        && states & XT_CONNTRACK_DNAT != 0
        && u32::from(states) & packet.state() == 0
    {
        return None;
    }
    let is_translated = packet.translated && states & XT_CONNTRACK_DNAT != 0;
    let has_state = (is_translated || u32::from(states) & packet.state() != 0)
        != (inverted & XT_CONNTRACK_STATE != 0);
    if asked & XT_CONNTRACK_STATE != 0 && !has_state {
        return Some(false);
    }
    (asked & !STATE_ALIAS == XT_CONNTRACK_STATE).then_some(true)
}

/// Matches a source port range and a destination port range.
fn ports(info: &[u8], inverted: u8, packet: &Packet) -> Option<bool> {
    let side = |side: usize| {
        let range = u16_at(info, 4 * side)?..=u16_at(info, 4 * side + 2)?;
        let is_within = range == (0..=u16::MAX) || range.contains(&packet.known_ports()?[side]);
        Some(is_within != (inverted >> side & 1 == 1))
    };
    Some(side(SOURCE)? && side(DESTINATION)?)
}

/// `struct xt_multiport_v1` has the side, the count, 15 ports, 15 flags for those that begin a
/// range, and the inversion flag.
fn multiport(info: &[u8], packet: &Packet) -> Option<bool> {
    let [side, count] = info.first_chunk()?.map(usize::from);
    // The third value of `side` means either port.
    let both = packet.known_ports()?;
    let ports = both.get(side..=side).unwrap_or(&both);
    let mut found = false;
    for first in 0..count {
        let begins_range = *info.get(32 + first)? != 0;
        let last = first + usize::from(begins_range);
        let range = u16_at(info, 2 + 2 * first)?..=u16_at(info, 2 + 2 * last)?;
        found |= ports.iter().any(|port| range.contains(port));
    }
    let inverted = *info.get(47)? != 0;
    Some(found != inverted)
}

/// Records the verdict or mark of the xtables target `name` in `effect`.
pub(super) fn target(name: &str, effect: &mut Effect) {
    match name {
        "REJECT" => effect.action = Some(Action::Drop),
        "NFQUEUE" | "TPROXY" | "SYNPROXY" => effect.action = Some(Action::Accept),
        "MARK" | "CONNMARK" | "HMARK" => effect.marks = true,
        _ => {}
    }
}
