//! The flow cache: lets packets skip the bridge and netfilter, or the VXLAN device, or both.
//!
//! It decides nothing. eBPF programs watch what the ordinary path does with one packet, and repeat
//! it for the next ones. Open vSwitch's datapath and ONCache (NSDI 2025) work alike. It has two
//! levels, which know nothing of each other:
//!
//! ```text
//!              port_in             port_out                     nic_out
//!  container ─────┬────► bridge ──┬────┬───► VXLAN device ─► IP ───┬─► NIC
//!                 └─── a flow ────┘    └───────── a tunnel ────────┘
//!
//!              nic_in                          port_in        port_out
//!  NIC ───────────┬───► IP ─► VXLAN device ──┬────┬───► bridge ───┬─► container
//!                 └──────── a tunnel ────────┘    └─── a flow ────┘
//! ```
//!
//! A *flow* is one direction of a connection, and its [`entry`] repeats the NAT and the port. A
//! [`tunnel`] repeats the outer headers for all connections that share them, also short ones.
//!
//! **Learning.** A program gives a packet a token, and keeps a copy of its headers. The next one
//! that finds the token compares the two. Nothing is learned if the path has changed more than the
//! addresses, has routed the packet, or has copied or dropped it. [`packet`] says which packets
//! qualify.
//!
//! **Admission.** A flow that goes on asks the router, which pins its conntrack entry, and checks
//! that the bridge does not flood its frames. Until then, no packet of it hits.
//!
//! **The end of an entry.** [`Cache::invalidate`] ends all entries and tunnels at once. Other
//! programs' changes take effect within [`entry::LIFETIME`] and [`tunnel::LIFETIME`].
//!
//! **Interfaces.** On the ports, the programs are the last tc filters. They outlive the router, and
//! do nothing without it. A NIC has them as tcx links, because a `clsact` qdisc would be in its
//! operator's way. A hit leaves through its interface's filters, qdisc and taps, and
//! `io/hooks.rs` lists where there is none.
//!
//! The source of the programs is in `programs/`, and `make ebpf` compiles it into `programs.o`.

pub mod entry;
mod io;
pub mod packet;
pub mod tunnel;

pub use io::programs::{Program, Programs, Unavailable};
pub use io::{Cache, Service};

/// What the cache must know about a bridge.
#[derive(Debug, Clone)]
pub struct Bridge {
    /// Its name.
    pub name: String,
    /// The name of its VXLAN device for an IPv4 underlay.
    pub vxlan: String,
    /// The names of its other ports towards other hosts.
    pub other_uplinks: [String; 2],
    /// The priorities of Weft's own tc filters.
    pub filter_priorities: [u16; 2],
    /// The bits of a packet mark that Weft's own rules set.
    pub marks: u32,
}
