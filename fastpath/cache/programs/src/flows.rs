//! The first level: carries the packets of admitted flows from one port of the bridge to another.

use aya_ebpf::macros::map;
use aya_ebpf::maps::{Array, RingBuf};

use crate::entry::{Entry, Place, SAMPLING, SLOTS, Verdict};
use crate::packet::{Kind, TCP};
use crate::slot::Slot;
use crate::watch::{BOUNDARY, Stage, Watch};
use crate::{DROP, Run, counters, random, rewrite};

/// Of the datagrams of a UDP flow without an entry, one in this many is watched. Such a flow has
/// either very few or very many, unlike a TCP connection.
const UDP_SAMPLING: u32 = 32;

#[map]
static REQUESTS: RingBuf = RingBuf::with_byte_size(1 << 18, 0);
/// The last ticket that the router has granted for each slot.
#[map]
static GRANTS: Array<u64> = Array::with_max_entries(SLOTS, 0);

/// Handles a packet that enters the bridge. Returns `None` if it takes the ordinary path.
#[inline(always)]
pub fn enter(run: &mut Run, kind: Kind) -> Option<i32> {
    let is_remote = locate(run);
    if kind == Kind::Boundary {
        vacate(run);
        run.skb.set_token(BOUNDARY);
    } else {
        // Only a packet socket or a tap device lets its user choose where a checksum is written.
        if (is_remote || run.skb.is_from_ip_socket())
            && let Some(verdict) = serve(run)
        {
            return Some(verdict);
        }
        counters()?.misses += 1;
    }
    let ends = &run.scratch.packet.key.ends;
    run.settings.is_held(ends).then_some(DROP)
}

/// Learns from a watched packet that leaves the bridge.
#[inline(always)]
pub fn learn(run: &Run, watch: &mut Watch) -> Option<()> {
    watch.end::<Entry>(Stage::InBridge)?;
    let before = &watch.watched.packet;
    let after = &run.scratch.packet;
    let exit = run.skb.exit();
    // The host has routed a packet with another input interface, or a container has.
    if run.skb.input_interface() != before.key.interface
        || !after.is_like(before)
        || exit.mark & !run.settings.own_marks != 0
    {
        return None;
    }
    let slot = Slot::<Entry>::at(watch.place.slot)?;
    let mut entry = slot.claim(watch.place.tag, watch.watched.time)?;
    entry.learn(&watch.watched, &after.key.ends, exit);
    Some(())
}

/// Handles a SYN, FIN or RST that leaves the bridge: conntrack must see the answer too.
#[inline(always)]
pub fn end_replies(run: &mut Run) {
    run.scratch.packet.key.ends.reverse();
    locate(run);
    vacate(run);
    run.scratch.packet.key.ends.reverse();
}

/// Finds the place of the packet's flow on this port, and returns whether that is an uplink.
#[inline(always)]
fn locate(run: &mut Run) -> bool {
    let key = &mut run.scratch.packet.key;
    key.interface = run.skb.interface();
    let is_remote = run.settings.is_uplink(key.interface);
    run.scratch.place = Place::of(key, is_remote, run.settings.seed);
    is_remote
}

/// Ends a flow. The next connection with these ports may be translated in another way.
#[inline(always)]
fn vacate(run: &mut Run) -> Option<()> {
    let Place { slot, tag } = run.scratch.place;
    let slot = Slot::<Entry>::at(slot).filter(|slot| slot.has(tag))?;
    if run.scratch.packet.is_reset()
        && let Some(entry) = slot.lock_for(tag)
        && entry.may_be_admitted(run.now)
    {
        entry.report_reset(&mut run.scratch.request);
        let _ = REQUESTS.output(&run.scratch.request, 0);
    }
    slot.evict(tag);
    Some(())
}

/// Forwards the packet if it hits. Otherwise it may be watched.
#[inline(always)]
fn serve(run: &mut Run) -> Option<i32> {
    if run.settings.paused != 0 || run.skb.mark() != 0 {
        return None;
    }
    let place = run.scratch.place;
    let slot = Slot::<Entry>::at(place.slot)?;
    if !slot.has(place.tag) {
        let is_tcp = run.scratch.packet.key.ends.protocol == TCP;
        if random().is_multiple_of(if is_tcp { SAMPLING } else { UDP_SAMPLING }) {
            Watch::begin(run, Stage::InBridge);
        }
        return None;
    }

    let mut entry = slot.lock_for(place.tag)?;
    if entry.is_waiting() {
        entry.answer(*GRANTS.get(place.slot)?);
    }
    let verdict = entry.judge(&run.scratch.packet, run.settings.generation, run.now);
    if entry.is_due(run.now) {
        entry.ask(&mut run.scratch.request, place.slot, run.now);
        // If the ring is full, the flow asks again later.
        let _ = REQUESTS.output(&run.scratch.request, 0);
    }
    match verdict {
        Verdict::Hit => {
            counters()?.hits += 1;
            let before = &run.scratch.packet.key.ends;
            let written = rewrite::translate(run.skb, before, &entry.ends);
            Some(written.map_or(DROP, |()| run.skb.send(entry.exit)))
        }
        Verdict::Watch => Watch::begin(run, Stage::InBridge).and(None),
        Verdict::Miss => None,
    }
}
