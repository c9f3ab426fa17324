//! `weft connectivity-test`: end-to-end network checks for a Kubernetes cluster.
//!
//! ```text
//!  kubectl get ─► Cluster ─► checks ─► actions per test pod ─► kubectl exec ─► evaluate ─► Report
//! ```
//!
//! The command runs wherever `kubectl` works. In a new namespace it starts two pods on every node,
//! one on the pod network and one on the host network. The image has no shell, so this crate's
//! binary acts as server ([`serve`]) and prober ([`probe`]) there. A single `kubectl exec` runs all
//! actions of a pod.
//!
//! Building the checks and evaluating their results are pure functions. `io/` runs `kubectl` and
//! opens the sockets.
//!
//! # Example
//!
//! This tests the cluster of the current `kubectl` context.
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use weft_connectivity::{Options, run};
//!
//! let options = Options {
//!     kubectl: "kubectl".into(),
//!     flags: Vec::new(),
//!     image: None,
//!     keep: false,
//!     outside: None,
//!     timeout: Duration::from_secs(120),
//! };
//! let report = run(&options, &mut |step| eprintln!("{step}"))?;
//! assert!(report.ok, "{:?}", report.checks);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod action;
mod check;
mod checks;
mod cluster;
mod io;
mod manifest;
mod objects;
mod report;
mod text;

pub use io::prober::probe;
pub use io::run::{Error, Options, run};
pub use io::server::serve;
pub use report::{Failure, Outcome, Report, Verdict};
pub use text::text;
