//! The router daemon. Its control plane combines gossip, IPAM, DNS and the datapaths; `weft launch`
//! runs it.
//!
//! There is one directory for each feature. A module imports only those below it in this table, and
//! keeps its system calls in its own `io`.
//!
//! | module | responsibility |
//! |---|---|
//! | [`daemon`] | the event loop, which connects [`node`] to sockets, files and threads |
//! | [`node`] | the sans-IO control plane, which passes events and changes between the features |
//! | `discovery` | the socket that shows the containers of all hosts in Docker's API |
//! | [`store`] | the state file |
//! | [`status`] | `weft status`, `weft doctor` and metrics |
//! | [`entries`] | the names, the log and the conflicts of cluster entries |
//! | [`routes`] | routes to the subnets that hosts announce |
//! | [`vip`] | virtual IPs for ingress and egress, and the election of their owners |
//! | [`policy`] | network policies, resolved for the local containers |
//! | [`containers`] | attachments, names and published ports |
//! | [`peers`] | gossip sessions, datapath selection, IPAM and membership |
//! | [`reconcile`] | desired kernel state, and the task that applies it |
//! | [`api`] | calls of the local API, and its socket |
//! | [`config`] | the validated configuration |
//! | [`io`] | shared system calls |
//!
//! # Example
//!
//! [`daemon::run`] takes a [`config::Config`], whose parts are validated when they are constructed.
//!
//! ```
//! use weft_router::config::{Ports, Range};
//!
//! let Range(range) = "10.32.0.0/12".parse()?;
//! assert_eq!(range.map(|range| range.prefix_len()), Some(12));
//! assert!("10.32.0.1/12".parse::<Range>().is_err(), "host bits are set");
//! assert!(Ports::new(6783, Some(6783)).is_err(), "sleeve and VXLAN need different ports");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

pub mod api;
pub mod config;
pub mod containers;
pub mod daemon;
mod discovery;
pub mod entries;
pub mod io;
pub mod node;
pub mod peers;
pub mod policy;
pub mod reconcile;
pub mod routes;
pub mod status;
pub mod store;
pub mod vip;
