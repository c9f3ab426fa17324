//! Memory: a global allocator that wipes what is freed, and trimming. All `unsafe` code of this
//! crate is here.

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
