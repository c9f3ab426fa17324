//! Memory: a global allocator that wipes what is freed, trimming, and keeping it out of core dumps.
//! All `unsafe` code of this crate is here.

use std::alloc::{GlobalAlloc, Layout, System};

/// A global allocator that zeroes memory before freeing it. An attacker who compromises a host
/// therefore finds no old session keys on the heap, whichever library held them.
#[derive(Debug)]
pub struct WipedMemory;

// SAFETY: all memory is allocated by `System` and returned to `System` with its original layout.
unsafe impl GlobalAlloc for WipedMemory {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the contract of `GlobalAlloc`, which is all that `System`
        // requires.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the contract of `GlobalAlloc`, which is all that `System`
        // requires.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: the caller passes an allocation of this size and no longer uses it. Unlike an
        // ordinary write, `explicit_bzero` is not optimised away as a dead store.
        unsafe {
            libc::explicit_bzero(pointer.cast(), layout.size());
            System.dealloc(pointer, layout);
        }
    }
}

/// Returns the heap's free pages to the kernel. By itself, glibc shrinks a heap only from its end,
/// so a router would keep the memory of its largest burst of traffic.
pub(crate) fn trim_heap() {
    // SAFETY: `malloc_trim` has no preconditions, and any thread may call it.
    #[cfg(target_env = "gnu")]
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Keeps the cluster secret, the session keys and the containers' frames out of core dumps; see
/// core(5).
///
/// `PR_SET_DUMPABLE` would do it in one call, but also closes `/proc/PID` to all who lack
/// `CAP_SYS_PTRACE`. `weft init` and `weft doctor` read it, also in containers.
pub(crate) fn forbid_core_dumps() {
    // The kernel ignores the limit for a dump to a pipe, except 1, which aborts it. That is also
    // too small for a file.
    let limit = libc::rlimit {
        rlim_cur: 1,
        rlim_max: 1,
    };
    // SAFETY: `limit` outlives the call. It fails only if the hard limit is 0 already.
    unsafe { libc::setrlimit(libc::RLIMIT_CORE, &raw const limit) };
    // A handler that gets a dump all the same finds no memory in it. The write is denied only to a
    // process that is not dumpable.
    let _ = std::fs::write("/proc/self/coredump_filter", "0");
}
