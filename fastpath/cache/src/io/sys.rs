//! Declares which types cross between the router and the programs as plain bytes.

#![expect(unsafe_code, reason = "`Pod` is an unsafe trait")]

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
