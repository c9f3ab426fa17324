//! The real-host scenarios of `make test`: a few for each of Weft's main features.
//!
//! | module | feature |
//! |---|---|
//! | `reach` | the mesh; sleeve with a packet socket and with pcap; encryption |
//! | `partition` | IPAM |
//! | `datapath_change` | fastpath, and failover to sleeve and to relays |
//! | `pods` | the CNI plugin |
//! | `policy_file` | network policy |
//! | `sites` | gateways between two sites |
//! | `user_namespace` | a router without the real root |
//!
//! They are a binary of their own, so that `make test` need not compile the other scenarios. They
//! use only the packages of `tests/scripts/setup.sh test`.

mod datapath_change;
mod partition;
mod pods;
mod policy_file;
mod reach;
mod sites;
mod user_namespace;
