//! The second level: what the VXLAN device and the IP stack do with the frames of one outer flow.
//! The eBPF programs include this file, so it uses only `core`.
//!
//! An outer flow is all that has the same outer headers, so many connections share one. Its frames
//! pass the bridge, netfilter and conntrack, and it needs no admission.

use crate::entry::{Exit, Place, SLOTS, Verdict, Watched, count_miss, mix};
use crate::packet::{Outer, Packet, Size, assign, same};

/// How long a tunnel repeats what the path has done, in nanoseconds.
pub const LIFETIME: u64 = 900_000_000;

/// What the frames of an outer flow have in common.
#[derive(Debug, Clone, Copy, Default)]
#[repr(C)]
pub struct TunnelKey {
    /// The index of the VXLAN device or of the NIC.
    interface: u32,
    /// Of frames that leave: all from which the path derives their outer headers.
    inner: [u32; 5],
    /// Of frames that arrive: their outer headers, after [`Outer::generalise`].
    pub outer: Outer,
}

impl TunnelKey {
    /// Describes a frame on its way into the VXLAN device. `hash` is its flow hash, and `span` the
    /// difference between the device's last and first source port.
    #[inline(always)]
    pub fn set_leaving(&mut self, packet: &Packet, exit: Exit, hash: u32, span: u32) {
        // The kernel scales the hash to the span, or in later versions to one more.
        let hash = u64::from(hash ^ hash << 16);
        let port = |span: u32| ((hash * u64::from(span)) >> 32) as u32;
        let ethernet = &packet.key.ends.ethernet;
        self.interface = exit.port;
        self.inner = [
            ethernet[0] ^ (packet.traffic_class() << 16).to_be(),
            ethernet[1],
            port(span) << 16 | port(span + 1),
            exit.mark,
            exit.priority,
        ];
        self.outer = Outer::default();
    }

    /// Describes a frame that has arrived on a NIC, once [`Self::outer`] has its outer headers.
    #[inline(always)]
    pub fn set_arriving(&mut self, nic: u32) {
        self.interface = nic;
        self.inner = [0; 5];
    }

    /// Returns the place of its tunnel.
    #[inline(always)]
    pub fn place(&self, seed: u64) -> Place {
        let Self { inner, outer, .. } = self;
        let mut hash = mix(seed, self.interface, inner[0]);
        hash = mix(hash, inner[1], inner[2]);
        hash = mix(hash, inner[3], inner[4]);
        // The traffic class, the source address and the ports.
        hash = mix(hash, outer.0[4], outer.0[7]);
        hash = mix(hash, outer.0[9], 0);
        Place {
            tag: Place::tag_of(hash),
            slot: (hash >> 40) as u32 % SLOTS,
        }
    }

    #[inline(always)]
    fn is(&self, other: &Self) -> bool {
        self.interface == other.interface
            && same(&self.inner, &other.inner)
            && self.outer.is(&other.outer)
    }
}

/// What the path does with one direction of an outer flow.
#[derive(Debug, Clone, Copy, Default)]
#[repr(C)]
pub struct Tunnel {
    until: u64,
    generation: u32,
    /// The frames since the tunnel ceased to cover them.
    misses: u32,
    /// The greatest packets that the path has passed.
    passed: Size,
    key: TunnelKey,
    /// By which NIC the frames leave, or by which VXLAN device they arrive.
    pub exit: Exit,
    /// Their outer headers at that NIC, after [`Outer::generalise`].
    pub outer: Outer,
    /// The identification of the next outer packet.
    pub identification: u32,
}

impl Tunnel {
    /// Says what to do with a frame. The `size` of one that arrives is zero, as no MTU limits it.
    #[inline(always)]
    pub fn judge(&mut self, key: &TunnelKey, size: Size, generation: u32, now: u64) -> Verdict {
        let is_current = self.is_current(generation, now);
        if is_current && !self.key.is(key) {
            Verdict::Miss
        } else if is_current && size.is_within(self.passed) {
            Verdict::Hit
        } else {
            count_miss(&mut self.misses)
        }
    }

    /// Learns from a frame that has come through, and has these outer headers at the NIC.
    #[inline(always)]
    pub fn learn(&mut self, watched: &Watched, key: &TunnelKey, exit: Exit, outer: &Outer) {
        let is_the_same = self.is_current(watched.generation, watched.time)
            && self.key.is(key)
            && self.exit == exit
            && self.outer.is(outer);
        if !is_the_same {
            self.until = watched.time + LIFETIME;
            self.generation = watched.generation;
            self.passed = Size::default();
            assign(&mut self.key, key);
            self.exit = exit;
            assign(&mut self.outer, outer);
        }
        self.passed.include(watched.packet.size);
        self.misses = 0;
    }

    /// Whether another outer flow may take the slot.
    #[inline(always)]
    pub fn is_idle(&self, now: u64) -> bool {
        now >= self.until
    }

    /// Forgets the outer flow.
    #[inline(always)]
    pub fn clear(&mut self) {
        self.until = 0;
    }

    #[inline(always)]
    fn is_current(&self, generation: u32, now: u64) -> bool {
        self.generation == generation && now < self.until
    }
}
