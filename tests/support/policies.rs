//! Differential tests of network policies. A generator makes random policy sets, a reference model
//! decides which pods may connect, and the product must agree.
//!
//! ```text
//!  seed ──► Situation ──► reference: who may reach whom?
//!              │                     ║ the same
//!              ├──► Connection::evaluate, the rules of nftables run by `firewall`
//!              │    (`suites/policies`, thousands of seeds)
//!              └──► real connections between containers (`suites/e2e/policy.rs`)
//! ```
//!
//! There are three pods in each of three namespaces, as in Cyclonus, which inspired this design.

pub mod file;
pub mod firewall;
pub mod kube;
pub mod probe;
pub mod reference;
pub mod situation;

pub use kube::Kube;
pub use probe::Prober;
pub use reference::{allowed, sides};
pub use situation::{PODS, PORTS, Situation, cluster};
