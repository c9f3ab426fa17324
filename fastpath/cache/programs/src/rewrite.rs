//! Does to a packet what the path has done to an earlier one. If a function fails, the packet is
//! half rewritten and must be dropped; only a lack of memory causes that.

use aya_ebpf::bindings::{BPF_F_MARK_MANGLED_0, BPF_F_PSEUDO_HDR, BPF_F_RECOMPUTE_CSUM};

use crate::Scratch;
use crate::packet::{ETHERNET, Ends, OUTER, PADDING, TCP, assign};
use crate::skb::Skb;
use crate::tunnel::Tunnel;

/// Fills the room that [`Skb::encapsulate`] has made.
#[inline(always)]
pub fn write_outer(skb: Skb, scratch: &mut Scratch, tunnel: &Tunnel) -> Option<()> {
    let outer = &mut scratch.tunnel.outer;
    assign(outer, &tunnel.outer);
    outer.complete(scratch.packet.frame_length(), tunnel.identification);
    skb.store(0, &outer.0, PADDING, OUTER, 0)?;
    write_ethernet(skb, OUTER, &scratch.packet.key.ends)
}

#[inline(always)]
pub fn write_ethernet(skb: Skb, at: u32, ends: &Ends) -> Option<()> {
    skb.store(at, &ends.ethernet, PADDING, ETHERNET, 0)
}

/// Repeats the NAT, and the change of the MAC addresses.
#[inline(always)]
pub fn translate(skb: Skb, before: &Ends, after: &Ends) -> Option<()> {
    if !before.has_ethernet_of(after) {
        write_ethernet(skb, 0, after)?;
    }
    if !before.is_translated_to(after) {
        return Some(());
    }
    let ip = ETHERNET;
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
