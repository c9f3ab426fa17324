//! Programs the Linux kernel for Weft: the bridge and its ports, VXLAN, and the nftables rules of
//! every feature.
//!
//! The router describes the [`Desired`] state. [`Fastpath`] reads the [`Actual`] state over netlink
//! and applies the difference, which [`plan()`] computes. A plan can be printed, and is empty when
//! the kernel is as desired. So a restarted router adopts what exists, restores what was deleted,
//! and never touches what belongs to other programs.
//!
//! Planning needs neither a kernel nor privileges:
//!
//! ```
//! use weft_fastpath::{Actual, BridgeName, Change, Desired, MacAddr, plan};
//!
//! let desired = Desired::new(BridgeName::default(), MacAddr::from_peer(1), 1450);
//! let changes = plan(&desired, &Actual::default())?;
//! assert!(matches!(changes.links[0], Change::CreateBridge { .. }));
//! # Ok::<(), weft_fastpath::Error>(())
//! ```
//!
//! Applying a plan needs `CAP_NET_ADMIN` and a tokio runtime:
//!
//! ```no_run
//! # use weft_fastpath::{Desired, Error, Fastpath};
//! # async fn example(desired: Desired) -> Result<(), Error> {
//! let mut fastpath = Fastpath::new(desired.bridge.clone())?;
//! for line in fastpath.converge(&desired).await?.changes.lines() {
//!     println!("{line}");
//! }
//! # Ok(())
//! # }
//! ```
//!
//! # Modules
//!
//! A module imports only the modules listed before it. Each feature makes its system calls in its
//! own `io` submodule.
//!
//! - `error`, `problem`: errors, and the problems that `weft status` reports with a remedy
//! - `checksum`, `uplink`, `names`: the IP checksum, uplink ports, and names
//! - `pipeline`: all hooks, priorities, marks, labels and routing rules, in order
//! - `tracked`: the difference between desired and observed objects
//! - `ruleset`: assembles the rules of all features into two nftables tables
//! - `marking`: lets a packet mark count only while all rules are in place
//! - `io/`: netlink sockets, routes, `/proc/sys` and ioctls, for all features
//! - `routing/`: routes and routing rules, and their one writer
//! - `drops/`: the counters of dropped packets, by reason and by container
//! - `multicast/`: IGMP and MLD, by which the router learns the groups of its containers
//! - `vxlan/`: the settings of the VXLAN devices, and path probes
//! - `link/`: the bridge, its ports and its FDB: desired state, actual state, plan, and attaching
//!   containers
//! - `native/`: native routing between the hosts of one subnet
//! - `nat/`: published ports (DNAT), and the conntrack entries that a change makes stale
//! - `vip/`: virtual IPs in the LAN, for ingress and egress
//! - `subnets/`: subnet routes, and IP forwarding that is restricted to Weft's traffic
//! - `policy/`: enforcement of network policies, also on the secondary interfaces of containers
//! - `firewall/`: masquerade, anti-spoofing, the list of all parts of the ruleset, and the
//!   diagnosis of other firewalls
//! - `host/`: host prerequisites: kernel support, sysctls, routes, and capacity in the kernel's
//!   tables
//! - `kernel/`: [`Fastpath`], which combines all features, and the monitors for changes by other
//!   programs
//!
//! The crate `weft-nftables` reads and writes the nftables tables.

mod checksum;
pub mod drops;
pub mod error;
pub mod firewall;
mod host;
mod io;
mod kernel;
pub mod link;
mod marking;
pub mod multicast;
pub mod names;
pub mod nat;
pub mod native;
pub mod pipeline;
pub mod policy;
pub mod problem;
mod routing;
mod ruleset;
mod subnets;
mod tracked;
pub mod uplink;
pub mod vip;
pub mod vxlan;

pub use error::Error;
pub use firewall::boundary::{Filter, Hidden, Inbound, Outbound};
pub use firewall::conntrack_limits::ConntrackLimits;
pub use firewall::diagnosis::{NeededTraffic, VolatileRules};
pub use firewall::host_rules::{HostRules, LocalPorts, Masquerade, PortLimits, SpoofCheck};
pub use firewall::io::{
    ConntrackCleaner, Filters, Firewall, ForwardChains, ForwardReport, OtherFirewalls,
    load_classifiers,
};
pub use firewall::latch::Latch;
pub use firewall::leaks::LeakFilter;
pub use firewall::parts::{
    Part, Ruleset, leak_part, permit_parts, policy_parts, routing_parts, vip_parts,
};
pub use host::Needs;
pub use host::UnderlayAddress;
pub use host::io::{Inspector, Prerequisites};
pub use host::routes::Overlap;
pub use host::support::{KERNEL_OPTIONS, KernelOption, Support};
pub use io::Teardown;
pub use io::release::Release;
pub use io::routes::{interface_towards, source_by_default_route};
pub use kernel::{
    AddressChange, AddressMonitor, Converged, Fastpath, KernelNotification, Monitor, attach,
};
pub use link::actual::Actual;
pub use link::change::Change;
pub use link::container::{AttachedLink, ContainerLink, ContainerRoute};
pub use link::desired::{ContainerPort, Desired, Sleeve};
pub use link::fdb::{
    ChangedRemotes, Entry, EntryChanges, Fdb, Hop, Remote, RemoteId, Uplink, sources,
};
pub use link::io::bridge_netfilter::{check_bridge_netfilter, sees_bridged_packets};
pub use link::io::fdb::{Dump, KernelEntries};
pub use link::io::observe::Observed;
pub use link::plan::{Plan, obstacles, plan};
pub use names::{BridgeName, PortId};
pub use native::io::NativePath;
pub use native::{NativeRouting, Nic};
pub use policy::io::InterfaceDiscovery;
pub use policy::secondary::{BridgePort, GatewayBridge, SecondaryInterface, SecondaryInterfaces};
pub use policy::{
    Compiler, Enforcement, Fact, Grant, Marks, Member, Permits, PrivatePort, VIP_EXEMPTION,
};
pub use problem::{Component, Problems};
pub use subnets::io::RouteKeeper;
pub use subnets::routing::{HostRouting, Reach};
pub use subnets::{NextHop, OwnSubnet, SubnetRoutes};
pub use uplink::{Underlay, UplinkPort};
pub use vip::io::{Listener, VipKeeper, VipSockets, bound_ports};
pub use vxlan::io::probe::{ProbeDatapath, ProbeEvent, Prober};
pub use vxlan::{PROBE_ADDRESS, Vxlan};
pub use weft_mac::MacAddr;
