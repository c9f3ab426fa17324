//! The CNI part of a container runtime: runs a plugin list as containerd does, and lets a test
//! inspect every step.
//!
//! ```text
//!   Conflist ──derive──▶ one document per plugin ──stdin──▶ Call ──▶ Answer ──▶ result or Failure
//!                 ▲ name, cniVersion, prevResult, runtimeConfig, valid attachments
//! ```
//!
//! [`Runtime`] runs whole lists: ADD in order, passing each plugin the previous result, and DEL in
//! reverse with the cached result. [`Call`] runs one process with arbitrary environment and input,
//! for calls that a correct runtime never makes. Every process has a timeout and is timed from
//! spawn to exit. The behaviour follows CNI specification 1.1.0.

mod answer;
mod attachment;
mod call;
mod conflist;
mod ours;
mod runtime;
mod schema;

pub use answer::{Answer, Failure};
pub use attachment::Attachment;
pub use call::{Call, Running, Verb};
pub use conflist::Conflist;
pub use ours::{Holdings, binary, link, network, network_with, plugins, runtime, serving};
pub use runtime::{Added, Runtime};
pub use schema::{VERSIONS, addresses, conforms};
