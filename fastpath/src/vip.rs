//! Virtual IPs (VIPs), which connect containers with the LAN of their hosts.
//!
//! ```text
//!  ingress   client ──► VIP ──(DNAT)──► one of several containers       `vip/ingress.rs`
//!  egress    container ──► owner of the VIP ──(SNAT)──► server          `vip/egress.rs`
//! ```
//!
//! A VIP is a LAN address that one host at a time, its *owner*, has on its NIC. The routers elect
//! the owner with the ARP and NDP frames of `vip/frames.rs`. Every candidate host always has the
//! same rules, so a failover changes only the address and a route.
//!
//! A host can also use its own addresses in place of a VIP. It is then the fixed owner.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use ipnet::IpNet;
use weft_nftables::{Flow, Set};
use weft_policy::{Block, DNS_ADDRESS, ranges};

use crate::MacAddr;
use crate::nat::Protocol;

mod address;
mod dispatch;
pub(crate) mod egress;
pub mod frames;
pub(crate) mod ingress;
pub(crate) mod io;
mod through_host;

pub use address::{ExternalAddress, Source};
pub use weft_nftables::IpVersion;

/// The link-local IPv4 addresses (RFC 3927), at which clouds have their metadata services.
pub const LINK_LOCAL: IpNet = IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(169, 254, 0, 0)), 16);

/// The desired VIP state of this host. The default has no VIPs.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct DesiredVips {
    /// Whether the router needs the list of NICs. It must be set whenever there is a VIP, because
    /// `VipKeeper::converge` may otherwise skip its work.
    pub is_watched: bool,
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
    /// source of the clients that it forwards to other hosts, and of nothing else.
    pub snat_addresses: BTreeSet<IpAddr>,
    /// The published ports that this host does not translate, so that its new connections go to the
    /// VIP's owner.
    pub via_owner: BTreeSet<Frontend>,
    /// The egress configuration of each VIP, and of each host that stands in for one.
    pub egress: BTreeMap<Source, Egress>,
    /// The backends on other hosts whose replies return through this host, because it is their
    /// egress. They see their clients' addresses.
    pub transparent: BTreeSet<IpAddr>,
    /// The networks of the clients that need SNAT all the same, because those backends have other
    /// routes to them.
    pub opaque: BTreeSet<IpNet>,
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
    /// Whether the backend's replies always return through this host, so that the client's source
    /// address can be preserved. Otherwise SNAT is applied.
    pub sees_client: bool,
    /// Whether that SNAT is to this host's SNAT address, and not to its bridge address.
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
    /// The MAC address of the owner's bridge, if that is another host which stands in for a VIP.
    pub owner_mac: Option<MacAddr>,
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
        !self.ingress.is_empty() || !self.egress.is_empty()
    }

    /// Returns the addresses for which this host has ingress rules, or would have them.
    pub fn translated(&self) -> BTreeSet<ExternalAddress> {
        let frontends = self.ingress.keys().map(|frontend| frontend.address);
        let closed = self.closed.iter().copied().map(ExternalAddress::Vip);
        closed.chain(frontends).collect()
    }

    /// Whether containers of this host may answer clients through another host, their egress.
    pub fn has_remote_egress_host(&self) -> bool {
        let mut all = self.egress.iter();
        all.any(|(source, egress)| {
            matches!(source, Source::Host(..)) && egress.owner != VipOwner::Here
        })
    }

    /// Whether a port is published on the host's own addresses.
    pub(crate) fn has_host_ports(&self) -> bool {
        let mut frontends = self.ingress.keys();
        frontends.any(|frontend| matches!(frontend.address, ExternalAddress::Host(_)))
    }

    /// Whether `other` differs at most in its backends and egress clients. Only the VIP tables
    /// depend on those.
    pub fn has_same_vips(&self, other: &Self) -> bool {
        self.without_containers() == other.without_containers()
    }

    fn without_containers(&self) -> Self {
        let mut rest = self.clone();
        rest.transparent.clear();
        for backends in rest.ingress.values_mut() {
            backends.clear();
        }
        for egress in rest.egress.values_mut() {
            egress.clients.clear();
        }
        rest
    }

    /// Whether the change from `before` can [invalidate](Self::invalidates) any conntrack entry.
    pub(crate) fn may_invalidate(&self, before: &Self) -> bool {
        let mut not_tcp = self
            .ingress
            .iter()
            .filter(|(frontend, _)| frontend.protocol != Protocol::Tcp);
        self.egress != before.egress
            || self.transparent != before.transparent
            || self.ingress.keys().ne(before.ingress.keys())
            || not_tcp.any(|(port, backends)| before.ingress.get(port) != Some(backends))
    }

    /// Whether the conntrack entry `flow` must be deleted because the desired state changed from
    /// `before` to `self`. `host` has this host's addresses, if either has ports on them.
    pub(crate) fn invalidates(&self, before: &Self, flow: &Flow, host: &BTreeSet<IpAddr>) -> bool {
        // `destination` is the address that the client asked for, and `server` is that after DNAT.
        // Egress applies only to connections without DNAT.
        let client = flow.client.ip();
        if flow.server == flow.destination
            && self.egress_of(client, flow) != before.egress_of(client, flow)
        {
            return true;
        }
        let is_tcp = flow.protocol == Protocol::Tcp as u8;
        if let Some((frontend, backends)) = self.ingress_of(flow, host) {
            // The replies of a backend that has lost its egress no longer come this way.
            let server = flow.server.ip();
            if before.transparent.contains(&server) && !self.transparent.contains(&server) {
                return true;
            }
            // An established TCP connection may continue to a backend that is temporarily out of
            // rotation.
            let offset = flow.destination.port() - frontend.first;
            let is_server = |backend: &Backend| {
                backend.address.ip() == flow.server.ip()
                    && backend.address.port().checked_add(offset) == Some(flow.server.port())
            };
            return !is_tcp && !backends.iter().any(is_server);
        }
        // A port that is still published sends only its new connections to the owner.
        before
            .ingress_of(flow, host)
            .is_some_and(|(frontend, _)| !(is_tcp && self.via_owner.contains(frontend)))
    }

    /// Returns the frontend that a connection was made to, with its backends.
    fn ingress_of(
        &self,
        flow: &Flow,
        host: &BTreeSet<IpAddr>,
    ) -> Option<(&Frontend, &Vec<Backend>)> {
        let mut protocols = Protocol::ALL.into_iter();
        let protocol = protocols.find(|known| *known as u8 == flow.protocol)?;
        let port = flow.destination.port();
        let dialled = flow.destination.ip();
        let is_private_to_host = dialled.is_loopback() || dialled == DNS_ADDRESS;
        let is_own = host.contains(&dialled) && !self.closed.contains(&dialled);
        let address = if is_own && !is_private_to_host {
            ExternalAddress::Host(IpVersion::of(dialled))
        } else {
            ExternalAddress::Vip(dialled)
        };
        let limit = Frontend {
            address,
            protocol,
            first: port,
            last: u16::MAX,
        };
        let nearest = self.ingress.range(..=limit).next_back();
        nearest.filter(|(frontend, _)| {
            (frontend.address, frontend.protocol) == (address, protocol) && frontend.has_port(port)
        })
    }

    /// Returns the egress VIP of a connection, and whether this host owns it.
    fn egress_of(&self, client: IpAddr, flow: &Flow) -> Option<(&Source, bool)> {
        let (source, egress) = self
            .egress
            .iter()
            .find(|(_, egress)| egress.clients.contains_key(&client))?;
        let mut exempt = egress.direct.iter().chain([&egress.range]);
        let is_external = !exempt.any(|network| network.contains(&flow.destination.ip()));
        is_external.then_some((source, egress.owner == VipOwner::Here))
    }
}

/// Returns the set of those `networks` that have this IP version.
fn network_set(ip: IpVersion, networks: &BTreeSet<IpNet>) -> Set {
    let block = |net: &IpNet| Block {
        net: *net,
        except: Vec::new(),
    };
    let blocks = Vec::from_iter(networks.iter().map(block));
    Set::ranges(ip.key(), &ranges(blocks.iter(), ip == IpVersion::V4))
}
