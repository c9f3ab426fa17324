//! The flow cache: lets the later packets of a connection skip the bridge, netfilter and the VXLAN
//! device.
//!
//! It decides nothing. eBPF programs watch what that ordinary path does with one packet, and repeat
//! it for the next ones: the NAT, the port, and the VXLAN header. Open vSwitch's datapath and
//! ONCache (NSDI 2025) work alike.
//!
//! ```text
//!              port_in              port_out                     nic_out
//!  container ─────┬────► bridge ────────► VXLAN device ─► IP ────────┬─► NIC
//!                 └───────────────────── a hit ──────────────────────┘
//!
//!              nic_in                       port_in         port_out
//!  NIC ───────────┬────► IP ─► VXLAN device ───┬───► bridge ─────────┬─► container
//!                 └──────── a hit ─────────────┴─────────────────────┘
//! ```
//!
//! **Learning.** An `_in` program gives a packet a token, and keeps a copy of its headers. An
//! `_out` program that finds the token compares the two. There is no entry if the path has changed
//! more than the addresses, has routed the packet, or has copied it. A packet that the path drops
//! teaches nothing, except at the port's egress filters, which judge its hits too. [`entry`] has
//! the rules, and [`packet`] says which packets qualify.
//!
//! **Admission.** A flow that goes on asks the router, which prepares its conntrack entry, and
//! checks that the bridge does not flood its frames. Until then, no packet hits.
//!
//! **The end of an entry.** [`Cache::invalidate`] ends all entries at once. Other programs' changes
//! take effect within [`entry::LIFETIME`].
//!
//! **Interfaces.** The programs are attached by tcx links, which end with the process. Removing one
//! blocks the kernel's network configuration for some 10 ms, so only a few busy interfaces have
//! them (`busy.rs`). A hit leaves through its interface's filters, qdisc and taps. Where it would
//! skip another program's filter or qdisc, there is no hit (`io/hooks.rs`).
//!
//! The source of the programs is in `programs/`, and `make ebpf` compiles it into `programs.o`.

mod busy;
pub mod entry;
mod io;
pub mod packet;

pub use io::programs::{Program, Programs, Unavailable};
pub use io::{Cache, Service};

/// What the cache must know about a bridge.
#[derive(Debug, Clone)]
pub struct Bridge {
    /// Its name.
    pub name: String,
    /// How the names of its containers' ports begin.
    pub port_prefix: String,
    /// The name of its VXLAN device for an IPv4 underlay.
    pub vxlan: String,
    /// The names of its other ports towards other hosts.
    pub other_uplinks: [String; 2],
    /// The priority of Weft's own tc filters, which need not see a packet that hits.
    pub filter_priority: u16,
    /// The bits of a packet mark that Weft's own rules set.
    pub marks: u32,
    /// How the source MAC address of a probe begins. The latch's filter passes such a frame if the
    /// host itself seems to send it, as it does after a hit at the NIC. So none is admitted.
    pub probe_prefix: [u8; 2],
}
