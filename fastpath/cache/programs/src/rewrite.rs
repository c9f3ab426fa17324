//! Does to a packet what the path has done to an earlier one.

use aya_ebpf::bindings::{BPF_F_MARK_MANGLED_0, BPF_F_PSEUDO_HDR, BPF_F_RECOMPUTE_CSUM};

use crate::entry::{Entry, Traffic};
use crate::packet::{ETHERNET, Ends, OUTER, Outer, PADDING, Packet, TCP, assign};
use crate::skb::Skb;
use crate::{COUNTERS, of_this_cpu};

/// `TCX_DROP`.
const DROP: i32 = 2;

/// Returns the program's verdict, or `None` if the packet is unchanged and must take the ordinary
/// path. A packet that is half rewritten is dropped; only a lack of memory causes that.
#[inline(always)]
pub fn repeat(skb: Skb, packet: &mut Packet, entry: &mut Entry) -> Option<i32> {
    let counters = of_this_cpu(&COUNTERS, 0)?;
    let length = ETHERNET + packet.own[0];
    // A change of the headers clears this number.
    let segments = skb.segments();
    let before = &packet.key.ends;
    let mut exit = entry.exit.port;

    let written = if packet.key.tunnelled != 0 {
        skb.decapsulate(before.is_ipv6())?;
        count(&mut counters.received, length);
        write_ethernet(skb, 0, &entry.ends).and_then(|()| translate(skb, 0, before, &entry.ends))
    } else if packet.size.is_within(entry.tunnel.passed)
        && Outer::fits(length)
        && skb.encapsulate().is_some()
    {
        count(&mut counters.sent, length);
        let tunnel = &mut entry.tunnel;
        exit = tunnel.nic;
        let outer = &mut packet.key.outer;
        assign(outer, &tunnel.outer);
        outer.complete(length, tunnel.identification);
        tunnel.identification = tunnel.identification.wrapping_add(segments);
        skb.store(0, &outer.0, PADDING, OUTER, 0)
            .and_then(|()| write_ethernet(skb, OUTER, &entry.ends))
            .and_then(|()| translate(skb, OUTER, before, &entry.ends))
    } else if before.has_ethernet_of(&entry.ends) {
        translate(skb, 0, before, &entry.ends)
    } else {
        write_ethernet(skb, 0, &entry.ends).and_then(|()| translate(skb, 0, before, &entry.ends))
    };
    if written.is_none() {
        return Some(DROP);
    }
    counters.hits += 1;
    Some(skb.redirect(exit, entry.exit.mark, entry.exit.priority))
}

#[inline(always)]
fn count(traffic: &mut Traffic, length: u32) {
    traffic.frames += 1;
    traffic.bytes += u64::from(length);
}

#[inline(always)]
fn write_ethernet(skb: Skb, at: u32, ends: &Ends) -> Option<()> {
    skb.store(at, &ends.ethernet, PADDING, ETHERNET, 0)
}

/// Repeats the NAT, in the frame that begins at this offset.
#[inline(always)]
fn translate(skb: Skb, at: u32, before: &Ends, after: &Ends) -> Option<()> {
    if !before.is_translated_to(after) {
        return Some(());
    }
    let ip = at + ETHERNET;
    let change = before.checksum_change(after);
    let transport = if before.is_ipv6() {
        // A NIC may have summed the whole packet. With IPv4, the header's checksum makes up for the
        // addresses in that sum.
        skb.store(ip + 8, &after.addresses, 0, 32, BPF_F_RECOMPUTE_CSUM)?;
        ip + 40
    } else {
        skb.store(ip + 12, &after.addresses, 0, 8, 0)?;
        skb.add_to_ip_checksum(ip + 10, change)?;
        ip + 20
    };
    let (checksum, flags) = if before.protocol == TCP {
        (transport + 16, 0)
    } else {
        (transport + 6, BPF_F_MARK_MANGLED_0)
    };
    // The lowest bits of the flags are the size of a replaced field, or 0 for a difference.
    skb.update_checksum(checksum, 0, change, flags | BPF_F_PSEUDO_HDR)?;
    skb.update_checksum(checksum, before.ports, after.ports, flags | 4)?;
    skb.store(transport, core::array::from_ref(&after.ports), 0, 4, 0)
}
