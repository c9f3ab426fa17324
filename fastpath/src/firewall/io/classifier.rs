//! The tc classifier for the frames that no IP socket has sent.
//!
//! Only a packet socket or a tap device lets its user choose where an offloaded checksum is
//! written. Classic BPF cannot see a frame's socket, so this program is eBPF. A filter holds it, so
//! it outlasts the router.

use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::sync::OnceLock;

use caps::{CapSet, Capability};

use crate::io::sys::{self, Instruction};

/// Opcodes (RFC 9669).
const MOVE: u8 = 0xb7;
const LOAD_32: u8 = 0x61;
const LOAD_64: u8 = 0x79;
const SKIP_IF_EQUAL: u8 = 0x15;
const SKIP_UNLESS_EQUAL: u8 = 0x55;
const EXIT: u8 = 0x95;

/// The offsets of `sk` in `struct __sk_buff`, and of `family` in `struct bpf_sock`.
const SOCKET: i16 = 168;
const FAMILY: i16 = 4;
const MATCH: i32 = -1;
const NO_MATCH: i32 = 0;

/// Register 0 holds the result. Register 1 holds the frame, then its socket, and then the family.
const PROGRAM: [Instruction; 8] = [
    Instruction::new(MOVE, 0, 0, 0, MATCH),
    Instruction::new(LOAD_64, 1, 1, SOCKET, 0),
    Instruction::new(SKIP_IF_EQUAL, 1, 0, 4, 0),
    Instruction::new(LOAD_32, 1, 1, FAMILY, 0),
    Instruction::new(SKIP_IF_EQUAL, 1, 0, 1, libc::AF_INET),
    Instruction::new(SKIP_UNLESS_EQUAL, 1, 0, 1, libc::AF_INET6),
    Instruction::new(MOVE, 0, 0, 0, NO_MATCH),
    Instruction::new(EXIT, 0, 0, 0, 0),
];

static LOADED: OnceLock<OwnedFd> = OnceLock::new();

/// Loads the classifier for this process, which needs `CAP_BPF` only for this call. Without it,
/// only the checksums of fragments are completed.
pub fn load_classifier() {
    // Where the capability is missing, a seccomp filter may kill a process that calls `bpf`.
    if !caps::has_cap(None, CapSet::Effective, Capability::CAP_BPF).unwrap_or(false) {
        return;
    }
    match sys::load_classifier(&PROGRAM) {
        Ok(program) => _ = LOADED.set(program),
        Err(error) => tracing::debug!(%error, "failed to load the classifier for raw frames"),
    }
}

pub(super) fn loaded() -> Option<BorrowedFd<'static>> {
    LOADED.get().map(OwnedFd::as_fd)
}
