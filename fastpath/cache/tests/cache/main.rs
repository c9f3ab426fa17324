//! The flow cache on the real kernel, in hosts that are made by hand: no router runs.

mod conntrack;
mod host_changes;
mod invisible;
mod programs;
mod tunnels;
mod world;
