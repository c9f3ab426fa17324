//! Virtual IPs (VIPs), which connect containers with the LAN of their hosts.
//!
//! ```text
//!  ingress   client ──► VIP ──(DNAT)──► one of several containers       `vip/ingress.rs`
//!  replies   container ──► the host through which its client came       `vip/return_path.rs`
//!  egress    container ──► owner of the VIP ──(SNAT)──► server          `vip/egress.rs`
//! ```
//!
//! A VIP is a LAN address that one host at a time, its *owner*, has on its NIC. The routers elect
//! the owner with the ARP and NDP frames of `vip/frames.rs`. Every candidate host always has the
//! same rules, so a failover changes only the address and a route.
//!
//! A host can also use its own addresses in place of a VIP. It is then the fixed owner.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use ipnet::IpNet;
use weft_nftables::Set;
use weft_policy::{Block, ranges};

use crate::MacAddr;
use crate::nat::Protocol;

mod address;
mod dispatch;
pub(crate) mod egress;
pub mod frames;
pub(crate) mod guard;
pub(crate) mod ingress;
pub(crate) mod io;
pub(crate) mod return_path;
mod senders;
pub(crate) mod stale;
mod through_host;

pub use address::{ExternalAddress, Source};
pub use return_path::{ReturnPath, Service};
pub use senders::Senders;
pub use through_host::Site;
pub use weft_nftables::IpVersion;

/// The link-local IPv4 addresses (RFC 3927), at which clouds have their metadata services.
pub const LINK_LOCAL: IpNet = IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(169, 254, 0, 0)), 16);

/// Returns the source of an external client that a backend could not answer at its own address. It
/// is in no private network, and no machine has it (RFC 7335, RFC 9780).
pub fn stand_in(ip: IpVersion) -> IpAddr {
    match ip {
        IpVersion::V4 => Ipv4Addr::new(192, 0, 0, 7).into(),
        IpVersion::V6 => Ipv6Addr::new(0x100, 0, 0, 1, 0, 0, 0, 7).into(),
    }
}

/// The desired VIP state of this host. The default has no VIPs.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct DesiredVips {
    /// Whether the router needs the list of NICs. It must be set whenever there is a VIP, because
    /// `VipKeeper::converge` may otherwise skip its work.
    pub is_watched: bool,
    /// Whether records of peers may still be missing after a start.
    pub is_catching_up: bool,
    /// The networks in which containers reach each other without a route.
    pub ranges: BTreeSet<IpNet>,
    /// The VIPs that this host owns.
    pub owned: BTreeMap<IpAddr, OwnedVip>,
    /// The VIPs on which the host's own sockets and its containers' host ports are unreachable.
    pub closed: BTreeSet<IpAddr>,
    /// The ports of Kubernetes services, which stay open on `closed` VIPs so that kube-proxy
    /// receives their traffic.
    pub open: BTreeSet<(SocketAddr, Protocol)>,
    /// The backends of each frontend. No two frontends overlap.
    pub ingress: BTreeMap<Frontend, Vec<Backend>>,
    /// The ports of this host that are about to be published, by the number of their inquiry. The
    /// router needs to know whether a socket has one of them.
    pub probes: BTreeMap<u64, Frontend>,
    /// This host's *SNAT addresses* on the bridge, at most one for each IP version. They are the
    /// source of the containers that it forwards to other hosts, and of nothing else.
    pub snat_addresses: BTreeSet<IpAddr>,
    /// The published ports that this host does not translate, so that its new connections go to the
    /// VIP's owner.
    pub via_owner: BTreeSet<Frontend>,
    /// The egress configuration of each VIP, and of each host that stands in for one.
    pub egress: BTreeMap<Source, Egress>,
    /// The backends on other hosts whose replies return through this host. They see their external
    /// clients' addresses.
    pub transparent: BTreeSet<IpAddr>,
    /// The networks of the clients that get the [`stand_in`] all the same, because a reply to them
    /// would end on the backend's host.
    pub opaque: BTreeSet<IpNet>,
    /// The addresses of this host's containers on other bridges. They are no external clients.
    pub neighbours: BTreeSet<IpAddr>,
    /// The backends whose datagrams leave with the ports of a frontend.
    pub senders: BTreeMap<Frontend, Senders>,
    /// What this host does for its own backends.
    pub return_path: ReturnPath,
    /// The sources on each other bridge whose packets would leave by the wrong way without rules.
    pub confined: BTreeMap<String, BTreeSet<IpAddr>>,
    /// The bridges of other programs on which our containers have ports.
    pub other_bridges: BTreeSet<String>,
    /// The interfaces that must forward IPv6.
    pub forwarding6: BTreeSet<String>,
}

/// A published port, or a range of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Frontend {
    /// The address that clients connect to.
    pub address: ExternalAddress,
    /// The transport protocol.
    pub protocol: Protocol,
    /// The first port.
    pub first: u16,
    /// The last port.
    pub last: u16,
}

impl Frontend {
    /// Whether it has this port.
    pub fn has_port(&self, port: u16) -> bool {
        (self.first..=self.last).contains(&port)
    }
}

/// A VIP that this host owns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OwnedVip {
    /// The ifindex of the NIC that carries the VIP.
    pub nic: u32,
    /// Whether the VIP works only while the router runs. If so, the address expires seconds after
    /// the router exits.
    pub needs_router: bool,
}

/// A container that receives some of the connections to a published port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backend {
    /// The container's address, and its port for the first of the frontend.
    pub address: SocketAddr,
    /// Whether the container runs on this host.
    pub is_local: bool,
    /// Whether this host's SNAT address is in its network. Otherwise the bridge address is used.
    pub uses_snat_address: bool,
    /// Whether the backend is reachable only while the router runs.
    pub needs_router: bool,
}

/// The egress configuration of one VIP: which containers have their external traffic SNATed to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Egress {
    /// The address range of containers. Traffic to this range is not external, so it is not SNATed
    /// to the VIP.
    pub range: IpNet,
    /// For each container, maps the source address of its external traffic to its Weft address. The
    /// two addresses differ if the container's default route uses another program's bridge.
    pub clients: BTreeMap<IpAddr, IpAddr>,
    /// The owner of the VIP.
    pub owner: VipOwner,
    /// Where the egress host is, which decides about private destinations.
    pub site: Site,
    /// The external networks that the containers reach as if they had no egress.
    pub direct: BTreeSet<IpNet>,
}

/// The host that owns a VIP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum VipOwner {
    /// This host.
    Here,
    /// Another host, identified by its address on the bridge.
    At(IpAddr),
    /// The VIP currently has no owner.
    None,
}

/// The NICs of this host, and the kernel settings that affect VIPs.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Nics {
    /// All Ethernet interfaces that Weft did not create, by name.
    pub all: BTreeMap<String, LanNic>,
    /// Whether this host forwards IPv6, or supports enabling that per interface.
    pub can_forward6: bool,
    /// Whether new interfaces get strict reverse path filtering (`rp_filter` is 1).
    pub has_strict_filter: bool,
}

/// A NIC, VLAN, bond or bridge that can carry VIPs.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LanNic {
    /// Its ifindex.
    pub index: u32,
    /// Its MAC address.
    pub mac: MacAddr,
    /// Whether the NIC has carrier (link is up).
    pub has_carrier: bool,
    /// The host's own addresses on the NIC, except link-local ones.
    pub addresses: BTreeSet<IpNet>,
    /// The VIPs currently assigned to the NIC.
    pub vips: BTreeSet<IpAddr>,
}

impl Nics {
    /// Returns the NIC whose subnet contains `address`, with its name and the host's own address in
    /// that subnet.
    pub fn towards(&self, address: IpAddr) -> Option<(&str, &LanNic, IpNet)> {
        let all = self.all.iter().flat_map(|(name, nic)| {
            nic.addresses
                .iter()
                .map(move |net| (name.as_str(), nic, *net))
        });
        let near = all.filter(|(_, _, net)| net.contains(&address));
        near.max_by_key(|(_, nic, net)| {
            (
                net.prefix_len(),
                nic.has_carrier,
                nic.vips.contains(&address),
            )
        })
    }
}

impl DesiredVips {
    /// Whether any VIP has ingress or egress configured.
    /// The addresses of containers on other bridges are needed only in that case.
    pub fn has_ingress_or_egress(&self) -> bool {
        !self.ingress.is_empty() || !self.egress.is_empty() || self.return_path.has_backends()
    }

    /// Returns the addresses for which this host has ingress rules, or would have them.
    pub fn translated(&self) -> BTreeSet<ExternalAddress> {
        let frontends = self.ingress.keys().map(|frontend| frontend.address);
        let closed = self.closed.iter().copied().map(ExternalAddress::Vip);
        closed.chain(frontends).collect()
    }

    /// Whether containers of this host may answer clients through another host.
    pub fn has_remote_clients(&self) -> bool {
        let mut all = self.egress.iter();
        self.return_path.has_backends()
            || all.any(|(source, egress)| {
                matches!(source, Source::Host(..)) && egress.owner != VipOwner::Here
            })
    }

    /// Whether other hosts forward clients to backends on this one.
    pub fn has_entrances(&self) -> bool {
        !self.return_path.entrances.is_empty() || self.inherits_return_path()
    }

    /// Whether the return path of the router's previous run stays, because the entrances only seem
    /// to be missing.
    pub(crate) fn inherits_return_path(&self) -> bool {
        let path = &self.return_path;
        self.is_catching_up && path.has_backends() && path.entrances.is_empty()
    }

    /// Whether `other` differs at most in its backends and egress clients. Only the VIP tables
    /// depend on those.
    pub fn has_same_vips(&self, other: &Self) -> bool {
        self.without_containers() == other.without_containers()
    }

    fn without_containers(&self) -> Self {
        let mut rest = self.clone();
        rest.transparent.clear();
        rest.neighbours.clear();
        rest.senders.clear();
        rest.return_path.routeless.clear();
        for service in rest.return_path.services.values_mut() {
            service.addresses.clear();
        }
        for backends in rest.ingress.values_mut() {
            backends.clear();
        }
        for egress in rest.egress.values_mut() {
            egress.clients.clear();
        }
        rest
    }
}

/// Returns the set of those `networks` that have this IP version.
fn network_set(ip: IpVersion, networks: &BTreeSet<IpNet>) -> Set {
    let blocks = Vec::from_iter(networks.iter().map(whole));
    block_set(ip, &blocks)
}

fn whole(net: &IpNet) -> Block {
    Block {
        net: *net,
        except: Vec::new(),
    }
}

fn block_set(ip: IpVersion, blocks: &[Block]) -> Set {
    Set::ranges(ip.key(), &ranges(blocks.iter(), ip == IpVersion::V4))
}
