//! The eBPF programs of the flow cache. `../../src/lib.rs` explains how they work together.
//!
//! The router loads them without `CAP_PERFMON`, so the verifier puts a speculation barrier behind
//! most writes to the stack. Headers are therefore parsed in a per-CPU map. No program is
//! preempted, and none runs inside another.

#![no_std]
#![no_main]
#![feature(asm_experimental_arch)]

#[path = "../../src/entry.rs"]
mod entry;
#[path = "../../src/packet.rs"]
mod packet;
mod rewrite;
mod skb;
mod slot;

use aya_ebpf::bindings::bpf_xfrm_state;
use aya_ebpf::helpers::{bpf_get_prandom_u32, bpf_get_smp_processor_id, bpf_ktime_get_coarse_ns};
use aya_ebpf::macros::{classifier, map};
use aya_ebpf::maps::{Array, PerCpuArray, RingBuf};
use aya_ebpf::programs::TcContext;

use entry::{Counters, Exit, Place, Request, SAMPLING, SLOTS, Settings, Verdict, Watched};
use packet::{Frame, Kind, OUTER, Packet, TCP, assign};
use skb::Skb;
use slot::Slot;

/// `TCX_NEXT`: the packet goes on to the next program, and then to the tc filters.
const NEXT: i32 = -1;
/// How many packets each CPU can watch at once. A NIC's packets wait in a queue on their way.
const WATCHES_OF_A_CPU: u32 = 16;
/// Of the datagrams of a UDP flow without an entry, one in this many is watched. Such a flow has
/// either very few or very many, unlike a TCP connection.
const UDP_SAMPLING: u32 = 32;

#[map]
static SETTINGS: Array<Settings> = Array::with_max_entries(1, 0);
#[map]
static COUNTERS: PerCpuArray<Counters> = PerCpuArray::with_max_entries(1, 0);
#[map]
static REQUESTS: RingBuf = RingBuf::with_byte_size(1 << 18, 0);
/// The last ticket that the router has granted for each slot.
#[map]
static GRANTS: Array<u64> = Array::with_max_entries(SLOTS, 0);
#[map]
static WATCHES: PerCpuArray<Watch> = PerCpuArray::with_max_entries(WATCHES_OF_A_CPU, 0);
#[map]
static SCRATCH: PerCpuArray<Scratch> = PerCpuArray::with_max_entries(1, 0);

/// The memory of one run of a program.
#[repr(C)]
struct Scratch {
    place: Place,
    request: Request,
    frame: Frame,
    packet: Packet,
    ipsec: bpf_xfrm_state,
}

/// A packet on the ordinary path. It carries the token in its `tc_index`.
#[repr(C)]
struct Watch {
    token: u32,
    stage: Stage,
    /// The index of the port by which it has entered the bridge.
    port: u32,
    place: Place,
    watched: Watched,
}

/// Where a watched packet was last seen.
#[derive(Clone, Copy, PartialEq)]
#[repr(u32)]
enum Stage {
    Left = 0,
    FromNic,
    InBridge,
    InVxlanDevice,
}

/// Runs on the frames that enter the bridge by a port.
#[classifier]
fn port_in(context: TcContext) -> i32 {
    enter_bridge(Skb::new(&context)).unwrap_or(NEXT)
}

/// Runs on the frames that leave the bridge by a port.
#[classifier]
fn port_out(context: TcContext) -> i32 {
    leave_bridge(Skb::new(&context));
    NEXT
}

/// Runs on the frames that a NIC receives.
#[classifier]
fn nic_in(context: TcContext) -> i32 {
    enter_host(Skb::new(&context)).unwrap_or(NEXT)
}

/// Runs on the frames that a NIC sends.
#[classifier]
fn nic_out(context: TcContext) -> i32 {
    leave_host(Skb::new(&context));
    NEXT
}

/// Returns 1 if this kernel can decapsulate a frame. The router runs it once, on no interface.
#[classifier]
fn probe(context: TcContext) -> i32 {
    Skb::new(&context).decapsulate(false).is_some().into()
}

#[inline(always)]
fn enter_bridge(skb: Skb) -> Option<i32> {
    let settings = SETTINGS.get(0)?;
    let port = skb.interface();
    // The NIC's entry cannot learn from a packet that GRO has merged since, or that RPS has steered
    // to another CPU. Only those need an entry at this port.
    let has_missed = port == settings.vxlan && skb.gso_size() == 0 && skb.token() == missed_here();
    let watch = take_watch(skb);
    skb.set_token(0);
    if has_missed {
        of_this_cpu(&COUNTERS, 0)?.misses += 1;
        return None;
    }
    if let Some(watch) = watch
        && watch.stage == Stage::FromNic
        && port == settings.vxlan
    {
        // The NIC's entry must not learn from this port's, or it would outlive that one.
        watch.stage = Stage::InBridge;
        watch.port = port;
        skb.set_token(watch.token);
        of_this_cpu(&COUNTERS, 0)?.misses += 1;
        return None;
    }

    let scratch = of_this_cpu(&SCRATCH, 0)?;
    let kind = scratch.parse(skb, 0)?;
    let is_remote = settings.is_uplink(port);
    scratch.packet.key.tunnelled = 0;
    scratch.locate(skb, settings, kind, is_remote)?;
    // Only a packet socket or a tap device lets its user choose where a checksum is written. Such
    // frames may have to pass a tc filter that completes it.
    let verdict = if is_remote || skb.is_from_ip_socket() {
        serve(skb, scratch, settings, Stage::InBridge)
    } else {
        None
    };
    if verdict.is_none() {
        of_this_cpu(&COUNTERS, 0)?.misses += 1;
    }
    verdict
}

#[inline(always)]
fn enter_host(skb: Skb) -> Option<i32> {
    let scratch = of_this_cpu(&SCRATCH, 0)?;
    skb.load_outer(&mut scratch.packet.key.outer)?;
    skb.set_token(0);
    let settings = SETTINGS.get(0)?;
    let kind = scratch.parse(skb, OUTER)?;
    scratch.packet.key.tunnelled = 1;
    scratch.locate(skb, settings, kind, true)?;
    // The key cannot show that IPsec has protected a packet, which the host may require.
    if skb.is_decrypted(&mut scratch.ipsec) {
        return None;
    }
    let verdict = serve(skb, scratch, settings, Stage::FromNic);
    // SYN, FIN and RST do not get here, so they vacate the port's entry too.
    if verdict.is_none() && skb.token() == 0 && skb.mark() == 0 {
        skb.set_token(missed_here());
    }
    verdict
}

/// Forwards the packet if it hits. Otherwise it may be watched, from this `stage` on.
#[inline(always)]
fn serve(skb: Skb, scratch: &mut Scratch, settings: &Settings, stage: Stage) -> Option<i32> {
    if settings.paused != 0 || skb.mark() != 0 {
        return None;
    }
    let slot = Slot::at(scratch.place.slot)?;
    if !slot.has(scratch.place.tag) {
        let is_tcp = scratch.packet.key.ends.protocol == TCP;
        if random().is_multiple_of(if is_tcp { SAMPLING } else { UDP_SAMPLING }) {
            watch(skb, scratch, settings, stage);
        }
        return None;
    }

    let mut entry = slot.lock_for(scratch.place.tag)?;
    let now = now();
    if entry.is_waiting() {
        entry.answer(*GRANTS.get(scratch.place.slot)?);
    }
    let verdict = entry.judge(&scratch.packet, settings.generation, now);
    if entry.is_due(now) {
        entry.ask(&mut scratch.request, scratch.place.slot, now);
        // If the ring is full, the flow asks again later.
        let _ = REQUESTS.output(&scratch.request, 0);
    }
    match verdict {
        Verdict::Hit => rewrite::repeat(skb, &mut scratch.packet, &mut entry),
        Verdict::Watch => watch(skb, scratch, settings, stage).and(None),
        Verdict::Miss => None,
    }
}

#[inline(always)]
fn watch(skb: Skb, scratch: &Scratch, settings: &Settings, stage: Stage) -> Option<()> {
    let token = random() & 0xffff | 0x8000;
    let watch = of_this_cpu(&WATCHES, token % WATCHES_OF_A_CPU)?;
    watch.token = token;
    watch.stage = stage;
    watch.port = skb.interface();
    assign(&mut watch.place, &scratch.place);
    watch.watched.time = now();
    watch.watched.generation = settings.generation;
    assign(&mut watch.watched.packet, &scratch.packet);
    skb.set_token(token);
    Some(())
}

#[inline(always)]
fn leave_bridge(skb: Skb) -> Option<()> {
    let watch = take_watch(skb)?;
    watch.advance(Stage::InBridge)?;
    // The host has routed a packet with another input interface, or a container has.
    if skb.input_interface() != watch.port {
        return None;
    }
    let settings = SETTINGS.get(0)?;
    let scratch = of_this_cpu(&SCRATCH, 0)?;
    scratch.parse(skb, 0)?;
    if !scratch.packet.is_like(&watch.watched.packet) || skb.mark() & !settings.own_marks != 0 {
        return None;
    }

    let exit = Exit {
        port: skb.interface(),
        mark: skb.mark(),
        priority: skb.priority(),
    };
    let slot = Slot::at(watch.place.slot)?;
    let mut entry = slot.claim(watch.place.tag, watch.watched.time)?;
    entry.learn(&watch.watched, &scratch.packet.key.ends, exit);
    if exit.port == settings.vxlan && !settings.is_uplink(watch.port) {
        watch.stage = Stage::InVxlanDevice;
        skb.set_token(watch.token);
    }
    Some(())
}

#[inline(always)]
fn leave_host(skb: Skb) -> Option<()> {
    let watch = take_watch(skb)?;
    watch.advance(Stage::InVxlanDevice)?;
    let scratch = of_this_cpu(&SCRATCH, 0)?;
    skb.load_outer(&mut scratch.packet.key.outer)?;
    scratch.parse(skb, OUTER)?;
    if !scratch.packet.is_like(&watch.watched.packet) || skb.input_interface() != 0 {
        return None;
    }

    let mut entry = Slot::at(watch.place.slot)?.lock_for(watch.place.tag)?;
    if entry.exit.mark == skb.mark() && entry.exit.priority == skb.priority() {
        let key = &scratch.packet.key;
        entry.learn_tunnel(&watch.watched, &key.ends, skb.interface(), &key.outer);
    }
    Some(())
}

/// Returns the token of a packet that has missed at a NIC on this CPU. It lacks the highest bit,
/// which that of a watch has, and the four lowest, which the `gred` qdisc reads.
#[inline(always)]
fn missed_here() -> u32 {
    // SAFETY: the helper has no arguments.
    let cpu = unsafe { bpf_get_smp_processor_id() };
    0x4000 | (cpu & 0x3ff) << 4
}

/// Removes a packet's token, and returns the watch that it stands for.
#[inline(always)]
fn take_watch(skb: Skb) -> Option<&'static mut Watch> {
    let token = skb.token();
    if token == 0 {
        return None;
    }
    let watch = of_this_cpu(&WATCHES, token % WATCHES_OF_A_CPU)?;
    if watch.token != token {
        return None;
    }
    skb.set_token(0);
    Some(watch)
}

impl Watch {
    /// Notes that the packet leaves. If it was not where it is expected, the path has copied it, as
    /// in a flood. No entry can repeat that.
    #[inline(always)]
    fn advance(&mut self, expected: Stage) -> Option<()> {
        let stage = core::mem::replace(&mut self.stage, Stage::Left);
        if stage != expected {
            Slot::at(self.place.slot)?.evict(self.place.tag);
            return None;
        }
        Some(())
    }
}

impl Scratch {
    /// Parses the frame that begins at this offset.
    #[inline(always)]
    fn parse(&mut self, skb: Skb, offset: u32) -> Option<Kind> {
        let length = skb.load_frame(offset, &mut self.frame)?;
        self.packet.parse(&self.frame, length, skb.gso_size())
    }

    /// Finds the place of an arriving packet. One that begins or ends a connection vacates it,
    /// because the next connection with these ports may be translated in another way.
    #[inline(always)]
    fn locate(&mut self, skb: Skb, settings: &Settings, kind: Kind, is_remote: bool) -> Option<()> {
        self.packet.key.interface = skb.interface();
        self.place = Place::of(&self.packet.key, is_remote, settings.seed);
        if kind == Kind::Boundary {
            Slot::at(self.place.slot)?.evict(self.place.tag);
            return None;
        }
        Some(())
    }
}

#[inline(always)]
fn of_this_cpu<T>(map: &PerCpuArray<T>, index: u32) -> Option<&'static mut T> {
    // SAFETY: only this CPU uses the value, and no program holds two references to one.
    map.get_ptr_mut(index).map(|value| unsafe { &mut *value })
}

#[inline(always)]
fn now() -> u64 {
    // SAFETY: the helper has no arguments.
    unsafe { bpf_ktime_get_coarse_ns() }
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
