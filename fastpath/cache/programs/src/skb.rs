//! The packet on which a program runs, and the kernel's helpers for it; see bpf-helpers(7).
//!
//! The verifier checks every pointer and length that is passed here.

use aya_ebpf::bindings::{
    __sk_buff, BPF_CSUM_LEVEL_DEC, BPF_F_ADJ_ROOM_DECAP_L3_IPV6, BPF_F_ADJ_ROOM_ENCAP_L2_ETH,
    BPF_F_ADJ_ROOM_ENCAP_L3_IPV4, BPF_F_ADJ_ROOM_ENCAP_L4_UDP, BPF_F_ADJ_ROOM_FIXED_GSO,
    BPF_F_ADJ_ROOM_NO_CSUM_RESET, BPF_F_INGRESS, bpf_adj_room_mode::BPF_ADJ_ROOM_MAC, bpf_sock,
    bpf_xfrm_state,
};
use aya_ebpf::helpers::{
    bpf_csum_level, bpf_get_hash_recalc, bpf_l3_csum_replace, bpf_l4_csum_replace, bpf_redirect,
    bpf_skb_adjust_room, bpf_skb_get_xfrm_state, bpf_skb_load_bytes, bpf_skb_store_bytes,
};
use aya_ebpf::programs::TcContext;
use aya_ebpf::{EbpfContext as _, bpf_f_adj_room_encap_l2};

use crate::entry::Exit;
use crate::packet::{ETHERNET, Frame, HEADERS, OUTER, Outer, PADDING};

/// Also clears the offload state of a UDP tunnel, which would corrupt the packet wherever it is
/// segmented later. Kernels that cannot do that refuse the flag.
const BPF_F_ADJ_ROOM_DECAP_L4_UDP: u32 = 1 << 10;
const AF_INET: u32 = 2;
const AF_INET6: u32 = 10;

#[derive(Clone, Copy)]
pub struct Skb(*mut __sk_buff);

/// Reads or writes a field in one instruction, as the verifier requires.
macro_rules! field {
    ($skb:ident.$name:ident) => {
        // SAFETY: the context is valid while the program runs.
        unsafe { (&raw const (*$skb.0).$name).read_volatile() }
    };
    ($skb:ident.$name:ident = $value:expr) => {
        // SAFETY: as above.
        unsafe { (&raw mut (*$skb.0).$name).write_volatile($value) }
    };
}

impl Skb {
    #[inline(always)]
    pub fn new(context: &TcContext) -> Self {
        Self(context.as_ptr().cast())
    }

    #[inline(always)]
    pub fn interface(self) -> u32 {
        field!(self.ifindex)
    }

    /// Returns the index of the last interface that has received it, or 0 behind a tunnel.
    #[inline(always)]
    pub fn input_interface(self) -> u32 {
        field!(self.ingress_ifindex)
    }

    #[inline(always)]
    pub fn mark(self) -> u32 {
        field!(self.mark)
    }

    /// Returns the interface at which it is, with its mark and its priority.
    #[inline(always)]
    pub fn exit(self) -> Exit {
        Exit {
            port: self.interface(),
            mark: self.mark(),
            priority: field!(self.priority),
        }
    }

    /// Returns the hash from which a VXLAN device derives the source port.
    #[inline(always)]
    pub fn flow_hash(self) -> u32 {
        // SAFETY: the helper takes no pointer but the context.
        unsafe { bpf_get_hash_recalc(self.0) }
    }

    #[inline(always)]
    pub fn gso_size(self) -> u32 {
        field!(self.gso_size)
    }

    /// Returns the number of packets that it is on the wire.
    #[inline(always)]
    pub fn segments(self) -> u32 {
        field!(self.gso_segs).max(1)
    }

    #[inline(always)]
    pub fn token(self) -> u32 {
        field!(self.tc_index)
    }

    #[inline(always)]
    pub fn set_token(self, token: u32) {
        field!(self.tc_index = token);
    }

    #[inline(always)]
    pub fn is_from_ip_socket(self) -> bool {
        // SAFETY: the field holds a pointer to the packet's socket, or null.
        unsafe {
            let field = &raw const (*self.0).__bindgen_anon_2;
            let socket = field.cast::<*const bpf_sock>().read_volatile();
            !socket.is_null()
                && matches!(
                    (&raw const (*socket).family).read_volatile(),
                    AF_INET | AF_INET6
                )
        }
    }

    #[inline(always)]
    pub fn is_decrypted(self, state: &mut bpf_xfrm_state) -> bool {
        let size = size_of::<bpf_xfrm_state>() as u32;
        // SAFETY: `state` has that size.
        unsafe { bpf_skb_get_xfrm_state(self.0, 0, state, size, 0) == 0 }
    }

    /// Copies the headers of the frame at this offset, and returns its length. Fails for a frame
    /// with a VLAN tag.
    #[inline(always)]
    pub fn load_frame(self, offset: u32, frame: &mut Frame) -> Option<u32> {
        let length = field!(self.len).checked_sub(offset)?;
        if field!(self.vlan_present) != 0 {
            return None;
        }
        // The verifier must see that the size is neither 0 nor too large.
        let mut size = u64::from(length);
        // SAFETY: it does nothing, but hides the value from the optimiser.
        unsafe { core::arch::asm!("/* {0} */", inout(reg) size, options(nomem, nostack)) };
        if size < u64::from(ETHERNET) {
            return None;
        }
        let size = size.min(HEADERS.into()) as u32;
        self.load(offset, &mut frame.0, size).and(Some(length))
    }

    /// Copies and generalises the outer headers. Fails unless they are those of VXLAN.
    #[inline(always)]
    pub fn load_outer(self, outer: &mut Outer) -> Option<()> {
        self.load(0, &mut outer.0, OUTER)?;
        outer.generalise(field!(self.len)).then_some(())
    }

    #[inline(always)]
    fn load<const N: usize>(self, offset: u32, to: &mut [u32; N], size: u32) -> Option<()> {
        // SAFETY: both callers have room for `size` bytes behind the padding.
        done(unsafe {
            let to = to.as_mut_ptr().byte_add(PADDING);
            bpf_skb_load_bytes(self.0.cast(), offset, to.cast(), size)
        })
    }

    /// Writes `size` bytes of `words`, of which it skips the first `skip`.
    #[inline(always)]
    pub fn store<const N: usize>(
        self,
        offset: u32,
        words: &[u32; N],
        skip: usize,
        size: u32,
        flags: u32,
    ) -> Option<()> {
        // SAFETY: the verifier checks the size.
        done(unsafe {
            let from = words.as_ptr().byte_add(skip);
            bpf_skb_store_bytes(self.0, offset, from.cast(), size, flags.into())
        })
    }

    #[inline(always)]
    pub fn add_to_ip_checksum(self, offset: u32, change: u32) -> Option<()> {
        // SAFETY: the helper checks the offset.
        done(unsafe { bpf_l3_csum_replace(self.0, offset, 0, change.into(), 0) })
    }

    /// Updates a TCP or UDP checksum, also one that is offloaded.
    #[inline(always)]
    pub fn update_checksum(self, offset: u32, from: u32, to: u32, flags: u32) -> Option<()> {
        // SAFETY: the helper checks the offset.
        done(unsafe { bpf_l4_csum_replace(self.0, offset, from.into(), to.into(), flags.into()) })
    }

    /// Makes room for the outer headers. Fails, and changes nothing, for a packet that is in a
    /// tunnel already.
    #[inline(always)]
    pub fn encapsulate(self) -> Option<()> {
        let flags = BPF_F_ADJ_ROOM_ENCAP_L3_IPV4
            | BPF_F_ADJ_ROOM_ENCAP_L4_UDP
            | BPF_F_ADJ_ROOM_ENCAP_L2_ETH;
        let inner = bpf_f_adj_room_encap_l2(ETHERNET.into());
        self.adjust_room(OUTER.cast_signed(), u64::from(flags) | inner)
    }

    /// Removes all between the outer Ethernet header and the inner IP header.
    #[inline(always)]
    pub fn decapsulate(self, is_ipv6: bool) -> Option<()> {
        let mut flags = BPF_F_ADJ_ROOM_DECAP_L4_UDP | BPF_F_ADJ_ROOM_NO_CSUM_RESET;
        if is_ipv6 {
            flags |= BPF_F_ADJ_ROOM_DECAP_L3_IPV6;
        }
        self.adjust_room(-OUTER.cast_signed(), flags.into())?;
        // Of the checksums that the NIC has verified, the outer one is used up.
        // SAFETY: the helper takes no pointer but the context.
        unsafe { bpf_csum_level(self.0, BPF_CSUM_LEVEL_DEC.into()) };
        Some(())
    }

    /// The segments keep their size, as they do in a VXLAN device.
    #[inline(always)]
    fn adjust_room(self, change: i32, flags: u64) -> Option<()> {
        let flags = flags | u64::from(BPF_F_ADJ_ROOM_FIXED_GSO);
        // SAFETY: no pointer into the packet is held.
        done(unsafe { bpf_skb_adjust_room(self.0, change, BPF_ADJ_ROOM_MAC, flags) })
    }

    /// Returns the verdict that sends it by an interface, through its tc filters, qdisc and taps.
    #[inline(always)]
    pub fn send(self, exit: Exit) -> i32 {
        self.redirect(exit, 0)
    }

    /// Returns the verdict that lets an interface receive it, through its taps and tc filters.
    #[inline(always)]
    pub fn receive(self, exit: Exit) -> i32 {
        self.redirect(exit, BPF_F_INGRESS.into())
    }

    #[inline(always)]
    fn redirect(self, exit: Exit, flags: u64) -> i32 {
        field!(self.mark = exit.mark);
        field!(self.priority = exit.priority);
        // SAFETY: the helper takes no pointer.
        unsafe { bpf_redirect(exit.port, flags) as i32 }
    }
}

#[inline(always)]
fn done(result: i64) -> Option<()> {
    (result == 0).then_some(())
}
