//! Checks, in builds with debug assertions, that the incremental desired state equals one that is
//! computed afresh.

use std::time::Instant;

use crate::io::clock;
use crate::node::Node;
use crate::reconcile::{Changed, DesiredKernel, KernelUpdate};

/// The pause after a check, as a multiple of its duration. Tests run dozens of routers on each
/// CPU.
const PAUSE_FACTOR: u32 = 200;

pub(super) struct Audit {
    /// The sum of all updates to the reconciler.
    sent: DesiredKernel,
    next_check: Instant,
}

impl Audit {
    /// Returns `None` in a build without debug assertions.
    pub(super) fn new(initial: &DesiredKernel) -> Option<Self> {
        cfg!(debug_assertions).then(|| Self {
            sent: initial.clone(),
            next_check: clock::now(),
        })
    }

    pub(super) fn add(&mut self, update: &KernelUpdate) {
        self.sent.add(update.clone(), &mut Changed::default());
    }

    /// Panics if the two differ. The node must have no outputs left.
    pub(super) fn check(&mut self, node: &Node) {
        let start = clock::now();
        if start < self.next_check {
            return;
        }
        if let Some(part) = node.find_divergence(&self.sent) {
            panic!("the {part} differ from a full computation");
        }
        self.next_check = start + (clock::now() - start) * PAUSE_FACTOR;
    }
}
