//! The harness: real hosts, real containers and a real underlay, each a network namespace of this machine.
//!
//! A test reads top down: [`scenario()`] hands it a [`Fabric`] (the cable between hosts), the fabric gives out
//! [`Host`]s and [`Container`]s, a host runs the `weft` binary exactly as a user would, and [`traffic`] and [`sniff`]
//! look at what arrives. Everything is named after the running process and vanishes with its owner, so tests run in
//! parallel and leave nothing behind. Nothing here waits for ever: every wait has a deadline and says what it missed.

pub mod attack;
pub mod cni;
pub mod containerd;
pub mod counters;
pub mod disk;
pub mod dns;
pub mod docker;
pub mod flaky;
pub mod frames;
pub mod kernel;
pub mod machine;
pub mod policies;
pub mod sniff;
pub mod starve;
pub mod system;
pub mod world;

pub use docker::Docker;
pub use machine::Machine;
pub use system::System;
pub use weft_testbed::*;
