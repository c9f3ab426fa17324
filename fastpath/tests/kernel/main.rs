//! Tests this crate against a real kernel. Each test runs in its own network namespaces.
//!
//! `tests/scripts/needs.txt` lists the privileges that they need.

#![expect(
    clippy::unwrap_used,
    reason = "functions that the tests share are not `#[test]` functions"
)]

mod anti_spoofing;
mod arp;
mod attach;
mod capture;
mod converge;
mod fdb;
mod filter;
mod firewall;
mod forward;
mod host;
mod intruder;
mod masquerade;
mod mesh;
mod native;
mod packet;
mod ports;
mod probe;
mod rulesets;
mod sets;
mod undo;
mod vxlan;
mod world;
