//! The eBPF programs of the flow cache. `../../src/lib.rs` explains how they work together.
//!
//! Without `CAP_PERFMON`, the verifier puts a speculation barrier behind most writes to the stack.
//! Headers are therefore parsed in a per-CPU map. No program is preempted, and none runs inside
//! another.

#![no_std]
#![no_main]
#![feature(asm_experimental_arch)]

#[path = "../../src/entry.rs"]
mod entry;
mod flows;
#[path = "../../src/packet.rs"]
mod packet;
mod rewrite;
mod skb;
mod slot;
#[path = "../../src/tunnel.rs"]
mod tunnel;
mod tunnels;
mod watch;

use aya_ebpf::bindings::bpf_xfrm_state;
use aya_ebpf::helpers::{bpf_get_prandom_u32, bpf_ktime_get_coarse_ns};
use aya_ebpf::macros::{classifier, map};
use aya_ebpf::maps::{Array, PerCpuArray};
use aya_ebpf::programs::TcContext;

use entry::{Counters, Place, Request, Settings};
use packet::{Frame, Kind, Packet};
use skb::Skb;
use tunnel::TunnelKey;
use watch::{BOUNDARY, Watch};

/// `TC_ACT_UNSPEC`, and `TCX_NEXT`: the packet goes on to the next program or filter.
const NEXT: i32 = -1;
/// `TC_ACT_SHOT`, and `TCX_DROP`.
const DROP: i32 = 2;

#[map]
static SETTINGS: Array<Settings> = Array::with_max_entries(1, 0);
#[map]
static COUNTERS: PerCpuArray<Counters> = PerCpuArray::with_max_entries(1, 0);
#[map]
static SCRATCH: PerCpuArray<Scratch> = PerCpuArray::with_max_entries(1, 0);

/// The memory of one run of a program.
#[repr(C)]
struct Scratch {
    place: Place,
    request: Request,
    frame: Frame,
    packet: Packet,
    tunnel: TunnelKey,
    ipsec: bpf_xfrm_state,
}

/// One run of a program.
struct Run {
    skb: Skb,
    settings: &'static Settings,
    scratch: &'static mut Scratch,
    now: u64,
}

/// Runs on the frames that enter the bridge by a port.
#[classifier]
fn port_in(context: TcContext) -> i32 {
    enter_bridge(Skb::new(&context)).unwrap_or(NEXT)
}

/// Runs on the frames that leave the bridge by a port.
#[classifier]
fn port_out(context: TcContext) -> i32 {
    leave_bridge(Skb::new(&context)).unwrap_or(NEXT)
}

/// Runs on the frames that a NIC receives.
#[classifier]
fn nic_in(context: TcContext) -> i32 {
    tunnels::receive(Skb::new(&context)).unwrap_or(NEXT)
}

/// Runs on the frames that a NIC sends.
#[classifier]
fn nic_out(context: TcContext) -> i32 {
    tunnels::learn_departure(Skb::new(&context));
    NEXT
}

/// Returns 1 if this kernel can decapsulate a frame. The router runs it once, on no interface.
#[classifier]
fn probe(context: TcContext) -> i32 {
    Skb::new(&context).decapsulate(false).is_some().into()
}

#[inline(always)]
fn enter_bridge(skb: Skb) -> Option<i32> {
    let mut run = Run::begin(skb)?;
    let watch = Watch::take(skb);
    skb.set_token(0);
    let kind = run.parse(0)?;
    if let Some(watch) = watch {
        tunnels::learn_arrival(&run, watch);
    }
    flows::enter(&mut run, kind)
}

#[inline(always)]
fn leave_bridge(skb: Skb) -> Option<i32> {
    let token = skb.token();
    let settings = SETTINGS.get(0)?;
    let may_skip_device = skb.interface() == settings.vxlan && settings.may_skip_vxlan != 0;
    if token == 0 && !may_skip_device {
        return None;
    }
    let mut run = Run::begin(skb)?;
    let watch = Watch::take(skb);
    skb.set_token(0);
    run.parse(0)?;
    if token == BOUNDARY {
        flows::end_replies(&mut run);
    } else if let Some(watch) = watch {
        flows::learn(&run, watch);
    }
    if !may_skip_device {
        return None;
    }
    tunnels::send(&mut run)
}

impl Run {
    /// Returns `None` once the router is gone.
    #[inline(always)]
    fn begin(skb: Skb) -> Option<Self> {
        let settings = SETTINGS.get(0)?;
        // SAFETY: the helper has no arguments.
        let now = unsafe { bpf_ktime_get_coarse_ns() };
        if now >= settings.until {
            return None;
        }
        Some(Self {
            skb,
            settings,
            scratch: of_this_cpu(&SCRATCH, 0)?,
            now,
        })
    }

    /// Parses the frame that begins at this offset.
    #[inline(always)]
    fn parse(&mut self, offset: u32) -> Option<Kind> {
        let Scratch { frame, packet, .. } = self.scratch;
        let length = self.skb.load_frame(offset, frame)?;
        packet.parse(frame, length, self.skb.gso_size())
    }
}

#[inline(always)]
fn counters() -> Option<&'static mut Counters> {
    of_this_cpu(&COUNTERS, 0)
}

#[inline(always)]
fn of_this_cpu<T>(map: &PerCpuArray<T>, index: u32) -> Option<&'static mut T> {
    // SAFETY: only this CPU uses the value, and no program holds two references to one.
    map.get_ptr_mut(index).map(|value| unsafe { &mut *value })
}

#[inline(always)]
fn random() -> u32 {
    // SAFETY: the helper has no arguments.
    unsafe { bpf_get_prandom_u32() }
}

#[unsafe(link_section = "license")]
#[unsafe(no_mangle)]
static LICENSE: [u8; 18] = *b"MIT OR Apache-2.0\0";

#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    // The verifier rejects a program that can reach this.
    loop {}
}
