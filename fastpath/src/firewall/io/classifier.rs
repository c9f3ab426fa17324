//! The tc classifiers that need eBPF, because classic BPF sees neither a frame's socket nor its
//! priority. A filter holds each, so it outlasts the router.

use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::OnceLock;

use caps::{CapSet, Capability};

use crate::io::sys::{self, Instruction};
use crate::io::tc::Program;
use crate::pipeline::{MARK_ARRIVED, PRIORITY_ARRIVED};

/// Opcodes (RFC 9669).
const MOVE: u8 = 0xb7;
const XOR_32: u8 = 0xa4;
const LOAD_32: u8 = 0x61;
const LOAD_64: u8 = 0x79;
const STORE_32: u8 = 0x63;
const SKIP_IF_EQUAL: u8 = 0x15;
const SKIP_UNLESS_EQUAL: u8 = 0x55;
const SKIP_IF_ANY_OF: u8 = 0x45;
const EXIT: u8 = 0x95;

/// Offsets in `struct __sk_buff`, and that of `family` in `struct bpf_sock`.
const PACKET_TYPE: i16 = 4;
const MARK: i16 = 8;
const PRIORITY: i16 = 32;
const SOCKET: i16 = 168;
const FAMILY: i16 = 4;
/// Return codes of a classifier with an attached action.
const MATCH: i32 = -1;
const NO_MATCH: i32 = 0;
/// Return codes in direct-action mode: `TC_ACT_UNSPEC` (run the next filter) and `TC_ACT_SHOT`.
const PASS: i32 = -1;
const DROP: i32 = 2;
/// `PACKET_LOOPBACK`: a multicast or broadcast packet that this host has looped back to itself.
const LOOPBACK: i32 = 5;

/// Register 0 holds the result. Register 1 holds the frame, then its socket, and then the family.
const RAW_FRAMES: [Instruction; 8] = [
    Instruction::new(MOVE, 0, 0, 0, MATCH),
    Instruction::new(LOAD_64, 1, 1, SOCKET, 0),
    Instruction::new(SKIP_IF_EQUAL, 1, 0, 4, 0),
    Instruction::new(LOAD_32, 1, 1, FAMILY, 0),
    Instruction::new(SKIP_IF_EQUAL, 1, 0, 1, libc::AF_INET),
    Instruction::new(SKIP_UNLESS_EQUAL, 1, 0, 1, libc::AF_INET6),
    Instruction::new(MOVE, 0, 0, 0, NO_MATCH),
    Instruction::new(EXIT, 0, 0, 0, 0),
];

/// Register 0 holds the result, and register 1 the frame. Register 2 holds its mark, its type and
/// its priority in turn.
const ARRIVING: [Instruction; 12] = [
    Instruction::new(MOVE, 0, 0, 0, PASS),
    Instruction::new(LOAD_32, 2, 1, MARK, 0),
    Instruction::new(SKIP_IF_EQUAL, 2, 0, 8, MARK_ARRIVED.cast_signed()),
    Instruction::new(LOAD_32, 2, 1, PACKET_TYPE, 0),
    Instruction::new(SKIP_IF_EQUAL, 2, 0, 6, LOOPBACK),
    Instruction::new(LOAD_32, 2, 1, PRIORITY, 0),
    Instruction::new(SKIP_IF_ANY_OF, 2, 0, 2, PRIORITY_ARRIVED.cast_signed()),
    Instruction::new(MOVE, 0, 0, 0, DROP),
    Instruction::new(EXIT, 0, 0, 0, 0),
    Instruction::new(XOR_32, 2, 0, 0, PRIORITY_ARRIVED.cast_signed()),
    Instruction::new(STORE_32, 1, 2, PRIORITY, 0),
    Instruction::new(EXIT, 0, 0, 0, 0),
];

/// File descriptors of the loaded eBPF programs.
pub(super) struct Classifiers {
    raw_frames: OwnedFd,
    arriving: OwnedFd,
}

static LOADED: OnceLock<Classifiers> = OnceLock::new();

/// Loads the classifiers for this process, which needs `CAP_BPF` only for this call. Without it,
/// the filters have the classic programs.
pub fn load_classifiers() {
    // Where the capability is missing, a seccomp filter may kill a process that calls `bpf`.
    if !caps::has_cap(None, CapSet::Effective, Capability::CAP_BPF).unwrap_or(false) {
        return;
    }
    match Classifiers::load() {
        Ok(classifiers) => _ = LOADED.set(classifiers),
        Err(error) => tracing::debug!(%error, "failed to load the tc classifiers"),
    }
}

pub(super) fn loaded() -> Option<&'static Classifiers> {
    LOADED.get()
}

impl Classifiers {
    fn load() -> std::io::Result<Self> {
        Ok(Self {
            raw_frames: sys::load_classifier(&RAW_FRAMES)?,
            arriving: sys::load_classifier(&ARRIVING)?,
        })
    }

    /// Matches the frames that no IP socket has sent. Only a packet socket or a tap device lets its
    /// user choose where an offloaded checksum is written.
    pub(super) fn raw_frames(&'static self) -> Program<'static> {
        Program::Extended(self.raw_frames.as_fd())
    }

    /// Drops the frames from the ports that the [latch](crate::Latch) has not passed, and clears
    /// its bit in the priority.
    pub(super) fn arriving(&'static self) -> Program<'static> {
        Program::Extended(self.arriving.as_fd())
    }
}
