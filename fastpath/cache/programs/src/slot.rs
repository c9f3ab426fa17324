//! The tables of both levels.
//!
//! Each is an array with a lock in each slot. The kernel's hash maps reuse an element while another
//! CPU still reads it, which could send a packet to another flow's container. Nobody waits for a
//! lock: a packet that finds it taken goes the ordinary way.

use core::arch::asm;
use core::ops::{Deref, DerefMut};

use aya_ebpf::macros::map;
use aya_ebpf::maps::Array;

use crate::entry::{Entry, SLOTS};
use crate::tunnel::Tunnel;

#[map]
static ENTRIES: Array<Contents<Entry>> = Array::with_max_entries(SLOTS, 0);
#[map]
static TUNNELS: Array<Contents<Tunnel>> = Array::with_max_entries(SLOTS, 0);
/// For each level, the [tag](crate::entry::Place::tag) of each slot's flow, or 0. Every packet
/// reads one, so they are kept together, where they stay in the CPU's cache. They are read and
/// cleared without a lock.
#[map]
static TAGS: Array<[u16; SLOTS as usize]> = Array::with_max_entries(2, 0);

/// What the slots of one level hold.
pub trait Stored: Sized + 'static {
    /// The index of its tags.
    const LEVEL: u32;

    fn table() -> &'static Array<Contents<Self>>;
    fn is_idle(&self, now: u64) -> bool;
    fn clear(&mut self);
}

macro_rules! stored {
    ($kind:ty, $table:ident, $level:literal) => {
        impl Stored for $kind {
            const LEVEL: u32 = $level;

            #[inline(always)]
            fn table() -> &'static Array<Contents<Self>> {
                &$table
            }

            #[inline(always)]
            fn is_idle(&self, now: u64) -> bool {
                <$kind>::is_idle(self, now)
            }

            #[inline(always)]
            fn clear(&mut self) {
                <$kind>::clear(self);
            }
        }
    };
}
stored!(Entry, ENTRIES, 0);
stored!(Tunnel, TUNNELS, 1);

#[repr(C, align(8))]
pub struct Contents<T> {
    lock: u64,
    entry: T,
}

pub struct Slot<T> {
    contents: *mut Contents<T>,
    tag: *mut u16,
}

/// The entry of a locked slot.
pub struct Locked<T: Stored>(Slot<T>);

impl<T: Stored> Slot<T> {
    #[inline(always)]
    pub fn at(index: u32) -> Option<Self> {
        let tags = TAGS.get_ptr_mut(T::LEVEL)?.cast::<u16>();
        Some(Self {
            contents: T::table().get_ptr_mut(index)?,
            tag: tags.wrapping_add((index % SLOTS) as usize),
        })
    }

    #[inline(always)]
    pub fn has(&self, tag: u16) -> bool {
        // SAFETY: the map's values are aligned, and outlive the program.
        unsafe { self.tag.read_volatile() == tag }
    }

    /// Vacates the slot if it belongs to this flow.
    #[inline(always)]
    pub fn evict(&self, tag: u16) {
        if self.has(tag) {
            self.set_tag(0);
        }
    }

    /// Returns the entry if it belongs to this flow.
    #[inline(always)]
    pub fn lock_for(&self, tag: u16) -> Option<Locked<T>> {
        self.lock().filter(|_| self.has(tag))
    }

    /// Returns the entry for this flow, unless another one is using it.
    #[inline(always)]
    pub fn claim(&self, tag: u16, now: u64) -> Option<Locked<T>> {
        let mut entry = self.lock()?;
        if !self.has(tag) {
            if !self.has(0) && !entry.is_idle(now) {
                return None;
            }
            entry.clear();
            self.set_tag(tag);
        }
        Some(entry)
    }

    #[inline(always)]
    fn set_tag(&self, tag: u16) {
        // SAFETY: as in `has`.
        unsafe { self.tag.write_volatile(tag) }
    }

    #[inline(always)]
    fn lock(&self) -> Option<Locked<T>> {
        (self.swap_lock(1) == 0).then(|| Locked(Self { ..*self }))
    }

    /// An atomic exchange, which is a full barrier. `core` has none for this target.
    #[inline(always)]
    fn swap_lock(&self, mut value: u64) -> u64 {
        // SAFETY: the lock is the first field, and nothing else touches it.
        unsafe { asm!("{0} = xchg_64({1} + 0, {0})", inout(reg) value, in(reg) self.contents) };
        value
    }
}

impl<T: Stored> Drop for Locked<T> {
    #[inline(always)]
    fn drop(&mut self) {
        self.0.swap_lock(0);
    }
}

impl<T: Stored> Deref for Locked<T> {
    type Target = T;

    #[inline(always)]
    fn deref(&self) -> &T {
        // SAFETY: this CPU holds the lock.
        unsafe { &(*self.0.contents).entry }
    }
}

impl<T: Stored> DerefMut for Locked<T> {
    #[inline(always)]
    fn deref_mut(&mut self) -> &mut T {
        // SAFETY: this CPU holds the lock.
        unsafe { &mut (*self.0.contents).entry }
    }
}
