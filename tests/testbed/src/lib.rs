//! Hosts, containers and the underlay between them, built from network namespaces.
//!
//! This is the part of the test harness that the demos use too. It is a crate of its own so that
//! `make demo` does not compile the clients of Kubernetes and containerd. Tests reach all of it
//! through `weft_tests`.
//!
//! # Example
//!
//! Two hosts form a cluster. This needs root (or a user namespace) and the `weft` binary.
//!
//! ```no_run
//! use std::time::Duration;
//!
//! let fabric = weft_testbed::Fabric::new()?;
//! let (mut one, mut two) = (fabric.host("one")?, fabric.host("two")?);
//! one.init(&[])?;
//! two.join(&one, &[])?;
//! one.wait_reaches(&["two"], Duration::from_secs(10))?;
//! # anyhow::Ok(())
//! ```

pub mod command;
pub mod container;
pub mod deadline;
mod directory;
pub mod fabric;
pub mod frames;
pub mod host;
mod machine;
pub mod netns;
mod problem;
pub mod process;
pub mod scenario;
pub mod sniff;
pub mod sys;
pub mod timing;
pub mod traffic;
pub mod wan;

pub use command::Outcome;
pub use container::Container;
pub use directory::Directory;
pub use fabric::Fabric;
pub use host::Host;
pub use machine::Machine;
pub use netns::Netns;
pub use problem::assert_problem;
pub use scenario::{scenario, scenario_alone, scenarios_alone};
pub use wan::Wan;
