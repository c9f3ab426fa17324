//! The bridge, its ports and its FDB, as desired state, actual state, and the plan from one to the
//! other.
//!
//! ```text
//! interface    one network interface, desired or actual
//! fdb          the peers, and the FDB and neighbour entries for their endpoints
//! container    the veth pair of a container
//! desired      the state that the router asks for
//! actual       the state that the kernel has
//! change plan  one step, and all steps from the actual to the desired state
//! io           reads the actual state, applies changes, attaches containers
//! ```

pub mod actual;
pub mod change;
pub mod container;
pub mod desired;
pub mod fdb;
mod interface;
pub(crate) mod io;
pub mod plan;

pub use interface::{Flag, Kind, Link, Owner};
