//! A flow's entry, and what the programs exchange with the router. The eBPF programs include this
//! file, so it uses only `core`. Times are nanoseconds of the monotonic clock.
//!
//! ```text
//!            a watched packet        16 packets,             the router
//!            leaves by a port        then a request          grants it
//!  vacant ─────────────────► learned ────────────► asked ────────────► admitted: packets hit
//!     ▲                                                                   │
//!     └──────────────────────── SYN, FIN or RST ──────────────────────────┘
//! ```
//!
//! What was learned holds for [`LIFETIME`], and within one generation. An admission holds for
//! [`LEASE`], and outlasts both as long as the path does the same again.

use crate::packet::{Ends, Key, Packet, Size, TCP, assign};

/// The number of slots of each level. A flow has one that it can use, which its hash selects.
pub const SLOTS: u32 = 1 << 14;
/// How many of them the flows of one sender can use.
pub const SLOTS_OF_A_SENDER: u32 = SLOTS / 4;
/// How long an entry repeats what the path has done.
pub const LIFETIME: u64 = 500_000_000;
/// How long an admission holds. A flow that goes on asks again after half of that.
pub const LEASE: u64 = 5_000_000_000;
/// How many packets a flow must have had to be worth a request. That many hits pay for one.
pub const WORTHWHILE: u32 = 16;
/// Of the packets that could teach the cache something, one in this many is watched.
pub const SAMPLING: u32 = 8;
/// How many packets in a row are watched when an entry has ended.
const ATTEMPTS: u32 = 4;

/// What the router tells the programs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Settings {
    /// Keeps senders from choosing the slots of their flows.
    pub seed: u64,
    /// From then on, the programs do nothing. The router keeps it one [`LEASE`] ahead.
    pub until: u64,
    /// Entries of another generation have ended.
    pub generation: u32,
    /// A bit for each reason why no packet may hit.
    pub paused: u32,
    /// The bits of a packet mark that Weft's own rules set.
    pub own_marks: u32,
    /// The indexes of the ports that lead to other hosts; 0 for a missing one.
    pub uplinks: [u32; 3],
    /// The index of the VXLAN device.
    pub vxlan: u32,
    /// 1 if the frames that leave may skip that device.
    pub may_skip_vxlan: u32,
    /// The UDP port on which it receives.
    pub vxlan_port: u32,
    /// The difference between its last and its first source port.
    pub source_port_span: u32,
    /// The [ports](Ends::ports) of both directions of the TCP connection whose conntrack entry the
    /// router is replacing, or 0.
    pub held: [u32; 2],
}

impl Settings {
    /// Whether a packet must not reach conntrack, which would take it for a new connection.
    #[inline(always)]
    pub fn is_held(&self, ends: &Ends) -> bool {
        let [first, second] = self.held;
        first != 0 && ends.protocol == TCP && (ends.ports == first || ends.ports == second)
    }

    /// Whether the port with this index leads to other hosts.
    #[inline(always)]
    pub fn is_uplink(&self, port: u32) -> bool {
        let [first, second, third] = self.uplinks;
        port == first || port == second || port == third
    }
}

/// What the programs count.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Counters {
    /// Packets that the cache has forwarded past the bridge.
    pub hits: u64,
    /// TCP and UDP packets that it has left to the bridge.
    pub misses: u64,
    /// What it has sent past the VXLAN device.
    pub sent: Traffic,
    /// What it has received past the VXLAN device.
    pub received: Traffic,
}

/// An amount of traffic, without the outer headers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Traffic {
    /// The number of frames.
    pub frames: u64,
    /// The sum of their lengths.
    pub bytes: u64,
}

impl Traffic {
    /// Counts a frame of this length.
    #[inline(always)]
    pub fn add(&mut self, length: u32) {
        self.frames += 1;
        self.bytes += u64::from(length);
    }
}

/// Asks the router to admit a flow, or tells it that an admitted one was reset.
#[derive(Debug, Clone, Copy, Default)]
#[repr(C)]
pub struct Request {
    /// What the router writes into the slot's grant, if it agrees.
    pub ticket: u64,
    /// The flow's slot.
    pub slot: u32,
    /// 1 for a reset, which needs no answer.
    pub is_reset: u32,
    /// The indexes of the ports by which the flow enters and leaves the bridge.
    pub ports: [u32; 2],
    /// Its addresses as it arrives.
    pub before: Ends,
    /// Its addresses as it leaves.
    pub after: Ends,
}

/// Where a packet has come out of the ordinary path.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Exit {
    /// The index of the port, or of the NIC.
    pub port: u32,
    /// Its mark, which the latch's filter on that port judges.
    pub mark: u32,
    /// Its priority, by which a qdisc may classify it.
    pub priority: u32,
}

/// A packet that takes the ordinary path, as it was when it arrived.
#[derive(Debug, Clone, Copy, Default)]
#[repr(C)]
pub struct Watched {
    /// When it arrived.
    pub time: u64,
    /// The generation at that time.
    pub generation: u32,
    /// Its headers.
    pub packet: Packet,
}

/// What to do with a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// Repeat what the path has done.
    Hit,
    /// Leave it to the path.
    Miss,
    /// Leave it to the path, and learn from it.
    Watch,
}

/// What the path does with one direction of a connection.
#[derive(Debug, Clone, Copy, Default)]
#[repr(C)]
pub struct Entry {
    until: u64,
    admitted_until: u64,
    /// When the slot's last request was made, which is also its ticket. It outlives the flow, and
    /// so limits the rate of requests.
    asked: u64,
    /// 1 while the answer to that request may come.
    is_waiting: u32,
    generation: u32,
    /// The packets since the last request.
    packets: u32,
    /// The packets since the entry ceased to cover them.
    misses: u32,
    /// The greatest packets that the path has passed. So the cache needs to know no MTU.
    passed: Size,
    key: Key,
    /// The addresses with which the packets leave.
    pub ends: Ends,
    /// How they leave the bridge.
    pub exit: Exit,
}

impl Entry {
    /// Counts a packet of this entry's connection, and says what to do with it.
    #[inline(always)]
    pub fn judge(&mut self, packet: &Packet, generation: u32, now: u64) -> Verdict {
        if now > self.until + LIFETIME {
            self.packets = 0;
        }
        let is_current = self.is_current(generation, now);
        if is_current && !self.key.is(&packet.key) {
            return Verdict::Miss;
        }
        if !is_current || !packet.size.is_within(self.passed) {
            return count_miss(&mut self.misses);
        }
        self.packets = self.packets.wrapping_add(1);
        if now < self.admitted_until {
            Verdict::Hit
        } else {
            Verdict::Miss
        }
    }

    /// Whether the router should be asked now.
    #[inline(always)]
    pub fn is_due(&self, now: u64) -> bool {
        self.packets >= WORTHWHILE && now >= self.asked + LEASE / 2
    }

    /// Writes the request for this entry, and begins to wait for the answer.
    #[inline(always)]
    pub fn ask(&mut self, request: &mut Request, slot: u32, now: u64) {
        self.asked = now;
        self.is_waiting = 1;
        self.packets = 0;
        request.ticket = now;
        request.slot = slot;
        request.is_reset = 0;
        self.describe(request);
    }

    /// Whether the router may have prepared the flow's conntrack entry.
    #[inline(always)]
    pub fn may_be_admitted(&self, now: u64) -> bool {
        self.is_waiting() || now < self.admitted_until
    }

    /// Writes the notice that the flow's connection was reset.
    #[inline(always)]
    pub fn report_reset(&self, request: &mut Request) {
        request.is_reset = 1;
        self.describe(request);
    }

    #[inline(always)]
    fn describe(&self, request: &mut Request) {
        request.ports = [self.key.interface, self.exit.port];
        assign(&mut request.before, &self.key.ends);
        assign(&mut request.after, &self.ends);
    }

    /// Whether [`Self::answer`] may change something.
    #[inline(always)]
    pub fn is_waiting(&self) -> bool {
        self.is_waiting != 0
    }

    /// Takes the last ticket that the router has granted for this slot.
    #[inline(always)]
    pub fn answer(&mut self, ticket: u64) {
        if self.is_waiting() && ticket == self.asked {
            self.is_waiting = 0;
            self.admitted_until = self.asked + LEASE;
        }
    }

    /// Whether another flow may take the slot.
    #[inline(always)]
    pub fn is_idle(&self, now: u64) -> bool {
        now >= self.until + LIFETIME
    }

    /// Forgets the flow.
    #[inline(always)]
    pub fn clear(&mut self) {
        self.until = 0;
        self.admitted_until = 0;
        self.is_waiting = 0;
        self.packets = 0;
    }

    /// Learns from a packet that leaves the bridge with these addresses.
    #[inline(always)]
    pub fn learn(&mut self, watched: &Watched, ends: &Ends, exit: Exit) {
        let key = &watched.packet.key;
        // The router has admitted one connection, on its way to one port.
        if self.key.ends.is_translated_to(&key.ends)
            || !self.ends.is(ends)
            || self.exit.port != exit.port
        {
            self.clear();
        }
        if !self.is_from(watched) || self.exit != exit {
            self.until = watched.time + LIFETIME;
            self.generation = watched.generation;
            assign(&mut self.key, key);
            assign(&mut self.ends, ends);
            self.exit = exit;
            self.passed = Size::default();
        }
        self.passed.include(watched.packet.size);
        self.misses = 0;
    }

    #[inline(always)]
    fn is_current(&self, generation: u32, now: u64) -> bool {
        self.generation == generation && now < self.until
    }

    #[inline(always)]
    fn is_from(&self, watched: &Watched) -> bool {
        self.is_current(watched.generation, watched.time) && self.key.is(&watched.packet.key)
    }
}

/// Counts a packet that an entry does not cover, and says whether to learn from it.
#[inline(always)]
pub(crate) fn count_miss(misses: &mut u32) -> Verdict {
    *misses = misses.wrapping_add(1);
    if *misses <= ATTEMPTS || misses.is_multiple_of(SAMPLING) {
        Verdict::Watch
    } else {
        Verdict::Miss
    }
}

/// Where a flow's entry is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Place {
    /// A hash of the connection and the interface, never 0. It is the same for the SYN. Only speed
    /// depends on its being unique, because an entry has the whole key.
    pub tag: u16,
    /// The slot.
    pub slot: u32,
}

impl Place {
    /// Returns the place of a flow. Behind a port of the bridge is one sender, and behind an
    /// uplink one for each MAC address.
    #[inline(always)]
    pub fn of(key: &Key, is_remote: bool, seed: u64) -> Self {
        let Ends {
            ethernet,
            addresses,
            ports,
            protocol,
        } = &key.ends;
        let mut sender = mix(seed, key.interface, 0);
        if is_remote {
            sender = mix(sender, ethernet[2], ethernet[3]);
        }
        let mut tag = mix(mix(sender, *ports, *protocol), addresses[0], addresses[1]);
        if key.ends.is_ipv6() {
            for at in [2, 4, 6] {
                tag = mix(tag, addresses[at], addresses[at + 1]);
            }
        }
        let high = |hash: u64| (hash >> 40) as u32;
        Self {
            tag: Self::tag_of(tag),
            slot: (high(sender) + high(tag) % SLOTS_OF_A_SENDER) % SLOTS,
        }
    }

    #[inline(always)]
    pub(crate) fn tag_of(hash: u64) -> u16 {
        (hash >> 24 & 0xffff) as u16 | 1
    }
}

/// One round of a multiplicative hash (Knuth, TAOCP 3, section 6.4).
#[inline(always)]
pub(crate) fn mix(hash: u64, one: u32, other: u32) -> u64 {
    let input = hash ^ u64::from(one) << 32 ^ u64::from(other);
    (input ^ input >> 29).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

#[cfg(test)]
#[path = "entry/tests.rs"]
mod tests;
