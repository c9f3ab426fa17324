//! Fault injection on real routers. Each test name begins with the number of its fault in
//! `tests/faults.md`.

mod address;
mod alone;
mod conntrack;
mod control;
mod data;
mod host;
mod identity;
mod kernel;
mod kill;
mod limits;
mod many;
mod nat;
mod path;
mod shares;
mod state;
mod storm;
