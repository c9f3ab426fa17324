//! What the companion of a router in Kubernetes decides. `main.rs` watches and carries it out.

pub mod companion;
pub mod confirmation;
pub mod exits;
pub mod node;
pub mod pods;
pub mod range;
pub mod services;
