//! Divides one amount of memory among the queues of all workers, as a switch divides its buffer
//! among its ports (Choudhury and Hahne, "Dynamic queue length thresholds", 1998).
//!
//! A queue may hold four times what is still free. So one busy worker gets 32 MiB, as Linux's
//! `fq_codel` does: 8 MiB are only 16 ms at 4 Gbit/s, and overflow long before CoDel acts. Several
//! busy workers converge on equal shares, and some memory always stays free for another.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

/// The memory of all workers' queues, in bytes. A flooded worker needs several MiB more for what
/// it is reading and sending.
const TOTAL: usize = 40 << 20;

/// The bytes that the queues of all workers hold.
#[derive(Default, Clone)]
pub(crate) struct Budget(Arc<AtomicUsize>);

/// The part of a [`Budget`] that one queue holds.
pub(super) struct Share {
    budget: Budget,
    held: usize,
}

impl Share {
    pub(super) fn new(budget: Budget) -> Self {
        Self { budget, held: 0 }
    }

    /// Changes this share to `wanted` bytes, or to its limit if that is lower. Returns the result.
    pub(super) fn resize(&mut self, wanted: usize) -> usize {
        // A worker without a backlog never touches the shared counter.
        if wanted == 0 && self.held == 0 {
            return 0;
        }
        let before = self.held;
        let update = |all: usize| {
            let others = all - before;
            self.held = wanted.min((TOTAL - others) / 5 * 4);
            Some(others + self.held)
        };
        // This cannot fail, because `update` never returns `None`.
        let _ = self
            .budget
            .0
            .try_update(Ordering::Relaxed, Ordering::Relaxed, update);
        self.held
    }
}
