//! Desired kernel state, and the task that applies it.
//!
//! The features describe what they need, and the reconciler ([`io::reconciler`]) writes whatever
//! differs in the kernel. It also restores what other processes remove.

mod desired;
mod host;
pub mod io;
mod remotes;
mod report;
mod updates;

pub use desired::{Changed, DesiredKernel};
pub use host::{DesiredContainer, DesiredHost};
pub use remotes::Remotes;
pub use report::{Inspection, KernelReport};
pub use updates::{KernelStatus, KernelUpdate};
pub(crate) use updates::{Pending, UpdateTracker};
