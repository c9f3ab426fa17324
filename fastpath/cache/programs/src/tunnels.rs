//! The second level: carries frames between the VXLAN device's port and a NIC.

use crate::entry::Verdict;
use crate::packet::{OUTER, Outer, Size};
use crate::skb::Skb;
use crate::slot::Slot;
use crate::tunnel::Tunnel;
use crate::watch::{Stage, Watch};
use crate::{DROP, Run, SCRATCH, counters, of_this_cpu, rewrite};

/// Handles a frame on its way into the VXLAN device. Returns `None` if that device must send it.
#[inline(always)]
pub fn send(run: &mut Run) -> Option<i32> {
    let skb = run.skb;
    let length = run.scratch.packet.frame_length();
    if run.settings.paused != 0 || !Outer::fits(length) {
        return None;
    }
    let span = run.settings.source_port_span;
    let key = &mut run.scratch.tunnel;
    key.set_leaving(&run.scratch.packet, skb.exit(), skb.flow_hash(), span);
    let size = run.scratch.packet.size;
    serve(run, size, Stage::InVxlanDevice, encapsulate)
}

#[inline(always)]
fn encapsulate(run: &mut Run, tunnel: &mut Tunnel) -> Option<i32> {
    let skb = run.skb;
    let traffic = &mut counters()?.sent;
    // A change of the headers clears this number.
    let segments = skb.segments();
    skb.encapsulate()?;
    traffic.add(run.scratch.packet.frame_length());
    let written = rewrite::write_outer(skb, run.scratch, tunnel);
    tunnel.identification = tunnel.identification.wrapping_add(segments);
    Some(written.map_or(DROP, |()| skb.send(tunnel.exit)))
}

/// Handles a frame that a NIC has received. Returns `None` if it takes the ordinary path.
#[inline(always)]
pub fn receive(skb: Skb) -> Option<i32> {
    skb.load_outer(&mut of_this_cpu(&SCRATCH, 0)?.tunnel.outer)?;
    let mut run = Run::begin(skb)?;
    if run.scratch.tunnel.outer.port() != run.settings.vxlan_port {
        return None;
    }
    skb.set_token(0);
    run.parse(OUTER)?;
    // The key cannot show that IPsec has protected a packet, which the host may require.
    if run.settings.paused != 0
        || skb.mark() != 0
        || !run.scratch.tunnel.outer.keeps_ecn(&run.scratch.packet)
        || skb.is_decrypted(&mut run.scratch.ipsec)
    {
        return None;
    }
    run.scratch.tunnel.set_arriving(skb.interface());
    serve(&mut run, Size::default(), Stage::FromNic, decapsulate)
}

#[inline(always)]
fn decapsulate(run: &mut Run, tunnel: &mut Tunnel) -> Option<i32> {
    let skb = run.skb;
    let packet = &run.scratch.packet;
    let traffic = &mut counters()?.received;
    skb.decapsulate(packet.key.ends.is_ipv6())?;
    traffic.add(packet.frame_length());
    let written = rewrite::write_ethernet(skb, 0, &packet.key.ends);
    Some(written.map_or(DROP, |()| skb.receive(tunnel.exit)))
}

/// Learns from a watched frame that leaves by a NIC.
#[inline(always)]
pub fn learn_departure(skb: Skb) -> Option<()> {
    let watch = Watch::take(skb)?;
    watch.end::<Tunnel>(Stage::InVxlanDevice)?;
    let mut run = Run::begin(skb)?;
    skb.load_outer(&mut run.scratch.tunnel.outer)?;
    run.parse(OUTER)?;
    if skb.input_interface() != 0 {
        return None;
    }
    learn(&run, watch, &run.scratch.tunnel.outer)
}

/// Learns from a watched frame that enters the bridge.
#[inline(always)]
pub fn learn_arrival(run: &Run, watch: &mut Watch) -> Option<()> {
    if run.skb.interface() != run.settings.vxlan {
        return None;
    }
    watch.end::<Tunnel>(Stage::FromNic)?;
    learn(run, watch, &watch.tunnel.outer)
}

/// Lets `repeat` forward the frame if it hits. Otherwise it may be watched, from this `stage` on.
#[inline(always)]
fn serve(
    run: &mut Run,
    size: Size,
    stage: Stage,
    repeat: impl FnOnce(&mut Run, &mut Tunnel) -> Option<i32>,
) -> Option<i32> {
    let place = run.scratch.tunnel.place(run.settings.seed);
    run.scratch.place = place;
    let slot = Slot::<Tunnel>::at(place.slot)?;
    if slot.has(place.tag) {
        let mut tunnel = slot.lock_for(place.tag)?;
        match tunnel.judge(&run.scratch.tunnel, size, run.settings.generation, run.now) {
            Verdict::Hit => return repeat(run, &mut tunnel),
            Verdict::Miss => return None,
            Verdict::Watch => {}
        }
    }
    Watch::begin(run, stage).and(None)
}

#[inline(always)]
fn learn(run: &Run, watch: &Watch, outer: &Outer) -> Option<()> {
    let before = &watch.watched.packet;
    let after = &run.scratch.packet;
    if !after.is_like(before) || !after.key.ends.is(&before.key.ends) {
        return None;
    }
    let slot = Slot::<Tunnel>::at(watch.place.slot)?;
    let mut tunnel = slot.claim(watch.place.tag, watch.watched.time)?;
    tunnel.learn(&watch.watched, &watch.tunnel, run.skb.exit(), outer);
    Some(())
}
