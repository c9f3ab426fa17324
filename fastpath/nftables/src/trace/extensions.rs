//! Evaluates xtables matches and targets. Their parameters are the C structs in
//! `linux/netfilter/xt_*.h`.

use super::{Action, Effect, Packet};
use crate::uapi::XT_CONNTRACK_DNAT;
use crate::uapi::{XT_CONNTRACK_STATE, XT_PHYSDEV_OP_BRIDGED};

/// `XT_CONNTRACK_STATE_ALIAS`: the `conntrack` match was written as `-m state`.
const STATE_ALIAS: u16 = 1 << 13;

pub(super) fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_ne_bytes(*bytes.get(at..)?.first_chunk()?))
}

pub(super) fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(*bytes.get(at..)?.first_chunk()?))
}

/// Whether the packet matches the xtables match `name`, or `None` if that cannot be determined.
pub(super) fn matches(name: &str, revision: u32, info: &[u8], packet: &Packet) -> Option<bool> {
    match (name, revision) {
        ("comment" | "limit", _) => Some(true),
        ("state", 0) => Some(u32_at(info, 0)? & packet.state() != 0),
        ("conntrack", 2 | 3) => conntrack(info, packet),
        ("udp", 0) => ports(info, *info.get(8)?, packet),
        ("tcp", 0) => {
            let [option, mask, flags, inverted] = *info.get(8..)?.first_chunk()?;
            let has_flags = (packet.tcp_flags() & mask == flags) != (inverted & 4 != 0);
            (option == 0).then_some(has_flags && ports(info, inverted, packet)?)
        }
        ("multiport", 1) => multiport(info, packet),
        ("addrtype", 1) => {
            let side = |side: usize| {
                let (wanted, inverted) =
                    (u16_at(info, 2 * side)?, u32_at(info, 4)? >> side & 1 == 1);
                Some(wanted == 0 || (wanted >> packet.address_types()[side] & 1 == 1) != inverted)
            };
            Some(side(0)? && side(1)?)
        }
        ("mark" | "connmark", 1) if !packet.marked => {
            let (mark, inverted) = (u32_at(info, 0)?, *info.get(8)? != 0);
            Some((mark == 0) != inverted)
        }
        ("pkttype", 0) => {
            let (kind, inverted) = (u32_at(info, 0)?, u32_at(info, 4)? != 0);
            Some((kind == u32::from(libc::PACKET_HOST)) != inverted)
        }
        ("physdev", 0) => {
            let [inverted, asked] = *info.get(64..)?.first_chunk()?;
            (asked == XT_PHYSDEV_OP_BRIDGED)
                .then_some((packet.input == packet.output) != (inverted != 0))
        }
        ("rpfilter", 0) => {
            let (loose, inverted) = (info.first()? & 1 != 0, info.first()? & 8 != 0);
            (packet.has_route_back || !loose).then_some(packet.has_route_back != inverted)
        }
        _ => None,
    }
}

fn conntrack(info: &[u8], packet: &Packet) -> Option<bool> {
    let (asked, inverted, states) = (u16_at(info, 146)?, u16_at(info, 148)?, u16_at(info, 150)?);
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
        Some(range.contains(&packet.ports[side]) != (inverted >> side & 1 == 1))
    };
    Some(side(0)? && side(1)?)
}

fn multiport(info: &[u8], packet: &Packet) -> Option<bool> {
    let [side, count] = info.first_chunk()?.map(usize::from);
    let ports = packet.ports.get(side..=side).unwrap_or(&packet.ports);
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
