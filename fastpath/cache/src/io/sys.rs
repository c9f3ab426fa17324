//! Declares which types cross between the router and the programs as plain bytes, and reads
//! the clock that they share.

#![expect(
    unsafe_code,
    reason = "`Pod` is an unsafe trait, and `Instant` hides its value"
)]

use aya::Pod;

use crate::entry::{Counters, Request, Settings};

// SAFETY: it is `repr(C)`, and has only integers, without padding.
unsafe impl Pod for Settings {}
// SAFETY: as above.
unsafe impl Pod for Counters {}

/// Decodes a record of the ring buffer.
pub(super) fn request(bytes: &[u8]) -> Option<Request> {
    let bytes = bytes.get(..size_of::<Request>())?;
    // SAFETY: there are enough bytes, and the type has only integers.
    Some(unsafe { bytes.as_ptr().cast::<Request>().read_unaligned() })
}

/// Returns the monotonic clock, in nanoseconds.
pub(super) fn monotonic_time() -> u64 {
    let mut time = libc::timespec::default();
    // SAFETY: `time` is valid for the call, which cannot fail for this clock.
    unsafe { libc::clock_gettime(libc::CLOCK_MONOTONIC, &raw mut time) };
    time.tv_sec.cast_unsigned() * 1_000_000_000 + time.tv_nsec.cast_unsigned()
}
