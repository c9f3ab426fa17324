//! The sans-IO logic of `weft-kube`, the sidecar that configures a router from the Kubernetes API.
//!
//! It derives the router's cluster, peers, address range, virtual IPs and egress from nodes, pods
//! and services. `main.rs` watches the API server and applies the results.
//!
//! # Example
//!
//! The default pod range is skipped because it overlaps the cluster's services.
//!
//! ```
//! use weft_kube::range::{Networks, ServiceCidr};
//!
//! let services = ServiceCidr::Ranges(vec!["10.43.0.0/16".parse()?]);
//! let networks = Networks { services, proxy: None, proxy6: None };
//! assert_eq!(networks.choose(&[], &[]), Some("10.48.0.0/12".parse()?));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

pub mod cluster;
pub mod confirmation;
pub mod controller;
pub mod egress;
pub mod node;
pub mod other_network;
pub mod pods;
pub mod policies;
pub mod range;
pub mod reflector;
pub mod resources;
pub mod room;
pub mod scope;
pub mod services;
pub mod trial;
pub mod unsupported;
