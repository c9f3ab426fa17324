//! Follows a packet along the ordinary path, by a token in its `tc_index`.

use aya_ebpf::macros::map;
use aya_ebpf::maps::PerCpuArray;

use crate::entry::{Place, Watched};
use crate::packet::assign;
use crate::skb::Skb;
use crate::slot::{Slot, Stored};
use crate::tunnel::TunnelKey;
use crate::{Run, of_this_cpu, random};

/// The token of a SYN, FIN or RST in the bridge. That of a watch has the highest bit.
pub const BOUNDARY: u32 = 0x4000;
/// How many packets each CPU can watch at once. A NIC's packets wait in a queue on their way.
const WATCHES_OF_A_CPU: u32 = 32;
/// The bit of a token that gives each level its own half of those.
const SECOND_LEVEL: u32 = WATCHES_OF_A_CPU / 2;

#[map]
static WATCHES: PerCpuArray<Watch> = PerCpuArray::with_max_entries(WATCHES_OF_A_CPU, 0);

/// A packet on the ordinary path.
#[repr(C)]
pub struct Watch {
    token: u32,
    stage: Stage,
    pub place: Place,
    pub watched: Watched,
    /// Only on the second level.
    pub tunnel: TunnelKey,
}

/// Where a watched packet was last seen.
#[derive(Clone, Copy, PartialEq)]
#[repr(u32)]
pub enum Stage {
    Left = 0,
    FromNic,
    InBridge,
    InVxlanDevice,
}

impl Watch {
    /// Watches the packet of a run, which has been parsed and has its place.
    #[inline(always)]
    pub fn begin(run: &Run, stage: Stage) -> Option<()> {
        let mut token = random() & 0xffff & !SECOND_LEVEL | 0x8000;
        if stage != Stage::InBridge {
            token |= SECOND_LEVEL;
        }
        let watch = of_this_cpu(&WATCHES, token % WATCHES_OF_A_CPU)?;
        watch.token = token;
        watch.stage = stage;
        assign(&mut watch.place, &run.scratch.place);
        watch.watched.time = run.now;
        watch.watched.generation = run.settings.generation;
        assign(&mut watch.watched.packet, &run.scratch.packet);
        if stage != Stage::InBridge {
            assign(&mut watch.tunnel, &run.scratch.tunnel);
        }
        run.skb.set_token(token);
        Some(())
    }

    /// Removes a packet's token, and returns the watch that it stands for.
    #[inline(always)]
    pub fn take(skb: Skb) -> Option<&'static mut Self> {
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

    /// Notes that the packet has come through. If it was not where it is expected, the path has
    /// copied it, as in a flood. Nothing can repeat that, so its `T` is evicted.
    #[inline(always)]
    pub fn end<T: Stored>(&mut self, expected: Stage) -> Option<()> {
        let stage = core::mem::replace(&mut self.stage, Stage::Left);
        if stage != expected {
            Slot::<T>::at(self.place.slot)?.evict(self.place.tag);
            return None;
        }
        Some(())
    }
}
