//! The test harness: hosts, containers and an underlay, built from network namespaces.
//!
//! [`scenario()`] gives a test a [`Fabric`] (the underlay), which creates [`Host`]s and
//! [`Container`]s. A host runs the `weft` binary as a user would, and [`traffic`] and [`sniff`]
//! check what arrives. Resources are named after the test process and removed on drop, so tests run
//! in parallel and leave nothing behind. Every wait has a timeout, whose error names the condition.

pub mod attack;
pub mod chaos;
pub mod cni;
pub mod containerd;
pub mod counters;
pub mod discovery;
pub mod disk;
pub mod dns;
pub mod docker;
pub mod edge;
pub mod flaky;
mod founding;
pub mod kernel;
pub mod policies;
pub mod problems;
mod seeds;
pub mod stall;
pub mod starve;
pub mod stray;
pub mod system;
pub mod unpacked;
pub mod world;

pub use docker::Docker;
pub use founding::Founding;
pub use seeds::seeds;
pub use system::System;
pub use weft_testbed::*;
