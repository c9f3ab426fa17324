//! The desired kernel state of the bridge and its ports.
//!
//! ```text
//!   container links          bridge `weft`               sleeve pair
//!   eth0 <-> wv... ----port--[ MAC, MTU,   ]--isolated-- weft-sl <-> weft-io   the router captures
//!   eth0 <-> wv... ----port--[ addresses   ]  ports                            and injects here
//!                   (learn)  [ ARP entries ]--isolated-- weft-vx, weft-v6      the kernel sends
//!                                             (do not learn)                   VXLAN
//! ```
//!
//! [`Desired::links`] returns the interfaces in creation order, and [`Desired::fdb`] the FDB and
//! neighbour entries for remote endpoints.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};

use super::fdb::{Fdb, Remote, RemoteId, Uplink};
use super::{Flag, Kind, Link, Owner};
use crate::MacAddr;
use crate::names::{BridgeName, Mark, PortId, Role};
use crate::uplink::Underlay;
use crate::vxlan::{PROBE_ADDRESS, Vxlan};

/// The desired state of the bridge, its ports and its FDB.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Desired {
    /// The name of the bridge, from which all other names are derived.
    pub bridge: BridgeName,
    /// The MAC address of the bridge.
    pub mac: MacAddr,
    /// The MTU of the bridge and its uplinks (the sleeve and VXLAN ports), in bytes.
    pub mtu: u32,
    /// The host's own addresses on the bridge: the one from `weft expose`, and that of the DNS
    /// server.
    pub addresses: BTreeSet<IpNet>,
    /// The ranges from which containers get their addresses. No foreign route should overlap them.
    pub ranges: BTreeSet<IpNet>,
    /// Whether bridged packets between containers traverse netfilter.
    pub netfilter: bool,
    /// Whether this host's containers use an egress VIP, or other hosts announce routed subnets. If
    /// so, packets with external source addresses arrive on the bridge, forwarded by the VIP's
    /// owner or the announcer, and strict `rp_filter` would drop them.
    pub has_egress: bool,
    /// Whether to enable `route_localnet`, for ports that are published on 127.0.0.1. False leaves
    /// the sysctl unchanged, because the CNI plugin `portmap` may need it.
    pub routes_loopback: bool,
    /// The sleeve veth pair. `None` means that it must not exist.
    pub sleeve: Option<Sleeve>,
    /// The VXLAN devices. `None` means that they must not exist.
    pub vxlan: Option<Vxlan>,
    /// The other routers, and the endpoints behind each.
    pub remotes: BTreeMap<RemoteId, Remote>,
    /// FDB and neighbour entries left by the router's previous run. They are kept for peers that
    /// the router has not yet rediscovered.
    pub inherited: Fdb,
    /// The container links recorded in the router's journal. Convergence keeps these links attached
    /// to the bridge, but never creates or deletes them.
    pub ports: BTreeMap<PortId, ContainerPort>,
    /// The permanent neighbour entries for local containers. Only those with a spoof check have
    /// any, because the others may change their MAC address.
    pub neighbours: BTreeMap<IpAddr, MacAddr>,
}

/// The settings of the sleeve port, which connects the bridge to the router's data plane.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sleeve {
    /// If true, the router accepts GSO frames and partial checksums (`vnet`). If false, the kernel
    /// must segment and checksum frames first (`pcap`).
    pub offloads: bool,
}

/// The desired state of one container's host veth.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ContainerPort {
    /// The MTU that the link was created with, in bytes.
    pub mtu: u32,
    /// Whether the host veth is administratively up. It is kept down during an address conflict.
    pub up: bool,
    /// Whether hairpin mode is enabled. A port without a spoof check has none, because a bridge
    /// behind it must not get its own frames back.
    pub hairpin: bool,
}

impl Desired {
    /// Returns a desired state with only a bridge, and no ports or addresses.
    pub fn new(bridge: BridgeName, mac: MacAddr, mtu: u32) -> Self {
        Self {
            bridge,
            mac,
            mtu,
            addresses: BTreeSet::new(),
            ranges: BTreeSet::new(),
            netfilter: false,
            has_egress: false,
            routes_loopback: false,
            sleeve: None,
            vxlan: None,
            remotes: BTreeMap::new(),
            inherited: Fdb::default(),
            ports: BTreeMap::new(),
            neighbours: BTreeMap::new(),
        }
    }

    /// Returns the desired interfaces in creation order.
    pub fn links(&self) -> Vec<(String, Link)> {
        let mut links = vec![(self.bridge.to_string(), self.bridge_link())];
        if let Some(sleeve) = self.sleeve {
            links.push((self.bridge.capture(), self.capture_link()));
            links.push((self.bridge.sleeve_port(), self.sleeve_link(sleeve)));
        }
        if let Some(vxlan) = &self.vxlan {
            for underlay in self.underlays() {
                let device = self.vxlan_link(vxlan, underlay);
                links.push((self.bridge.vxlan(underlay), device));
            }
        }
        for (id, port) in &self.ports {
            links.push((self.bridge.host_veth(id), port.link(&self.bridge, id)));
        }
        links
    }

    /// The underlays that need a VXLAN device: IPv4 always, IPv6 when a peer is reached over it.
    pub fn underlays(&self) -> BTreeSet<Underlay> {
        let inherited = self.inherited.hosts.keys().map(|(underlay, _)| *underlay);
        self.remotes
            .values()
            .filter_map(Remote::underlay)
            .chain(inherited)
            .chain([Underlay::V4])
            .collect()
    }

    /// Returns the desired FDB and neighbour entries.
    pub fn fdb(&self) -> Fdb {
        let mut fdb = self.remote_fdb();
        fdb.neighbours.extend(&self.neighbours);
        fdb
    }

    /// Returns the entries for remote endpoints. Without VXLAN, all of them are behind the sleeve
    /// port.
    fn remote_fdb(&self) -> Fdb {
        let remotes = self.remotes.iter().map(|(id, remote)| (*id, remote));
        if self.vxlan.is_some() {
            let mut fdb = Fdb::of(remotes, Some(self.mac));
            fdb.inherit(&self.inherited);
            return fdb;
        }
        let by_sleeve = |(id, remote): (RemoteId, &Remote)| {
            let remote = Remote {
                allows_fastpath: false,
                uplink: Some(Uplink::Sleeve),
                ..remote.clone()
            };
            (id, remote)
        };
        let remotes: Vec<(RemoteId, Remote)> = remotes.map(by_sleeve).collect();
        Fdb::of(
            remotes.iter().map(|(id, remote)| (*id, remote)),
            Some(self.mac),
        )
    }

    /// Returns an interface with our mark and MTU, and no other properties.
    fn ours(&self, kind: Kind, role: Role) -> Link {
        let mark = Mark {
            bridge: self.bridge.clone(),
            role,
        };
        Link {
            mtu: self.mtu,
            ..Link::new(kind, Owner::Ours(mark))
        }
    }

    /// Whether the bridge has only /32 or /128 addresses, so that the host serves containers
    /// without having a route to them. In that case strict `rp_filter` would drop packets from
    /// containers.
    pub fn answers_without_route(&self) -> bool {
        let single = |net: &IpNet| net.prefix_len() == net.max_prefix_len();
        !self.addresses.is_empty() && self.addresses.iter().all(single)
    }

    /// Returns the desired addresses of the bridge. A bridge with an IPv6 address also gets a
    /// link-local address. The kernel needs it to send neighbour solicitations when it forwards
    /// packets or checks a neighbour's reachability.
    fn bridge_addresses(&self) -> BTreeSet<IpNet> {
        let mut addresses = self.addresses.clone();
        addresses.insert(Ipv4Net::from(PROBE_ADDRESS).into());
        if self.addresses.iter().any(|net| net.addr().is_ipv6()) {
            addresses.insert(Ipv6Net::new_assert(self.mac.link_local(), 64).into());
        }
        addresses
    }

    /// Returns the desired VXLAN device for one underlay.
    fn vxlan_link(&self, vxlan: &Vxlan, underlay: Underlay) -> Link {
        Link {
            mac: Some(vxlan.mac),
            bridge: Some(self.bridge.to_string()),
            flags: Flag::of_uplink(),
            ..self.ours(Kind::Vxlan(vxlan.settings(underlay)), Role::Vxlan(underlay))
        }
    }

    /// Whether the bridge must pass its packets to the firewall, whatever the host's sysctls say.
    pub fn needs_netfilter(&self) -> bool {
        self.netfilter || self.has_egress
    }

    fn bridge_link(&self) -> Link {
        let mut flags = BTreeMap::from([
            (Flag::Grouped, true),
            (Flag::SpanningTree, false),
            (Flag::MulticastSnooping, false),
            (Flag::LinkLocalLearning, false),
            (Flag::LldpToPort, false),
            (Flag::Netfilter, self.needs_netfilter()),
            (Flag::AddressGeneration, false),
            (Flag::RouterAdvertisements, false),
            (Flag::Up, true),
        ]);
        // Unless Weft needs them, these two sysctls keep whatever value they have.
        if self.routes_loopback {
            flags.insert(Flag::RoutesLoopback, true);
        }
        if self.answers_without_route() || self.has_egress {
            flags.insert(Flag::StrictSources, false);
        }
        Link {
            mac: Some(self.mac),
            flags,
            addresses: self.bridge_addresses(),
            ..self.ours(Kind::Bridge, Role::Bridge)
        }
    }

    fn capture_link(&self) -> Link {
        let kind = Kind::Veth {
            peer: Some(self.bridge.sleeve_port()),
        };
        Link {
            flags: BTreeMap::from([
                (Flag::Grouped, true),
                (Flag::AddressGeneration, false),
                (Flag::RouterAdvertisements, false),
                (Flag::IgnoreIpv4, true),
                (Flag::Up, true),
            ]),
            ..self.ours(kind, Role::Capture)
        }
    }

    fn sleeve_link(&self, sleeve: Sleeve) -> Link {
        let kind = Kind::Veth {
            peer: Some(self.bridge.capture()),
        };
        let mut flags = Flag::of_uplink();
        flags.insert(Flag::Offloads, sleeve.offloads);
        Link {
            bridge: Some(self.bridge.to_string()),
            flags,
            ..self.ours(kind, Role::SleevePort)
        }
    }
}

impl ContainerPort {
    /// Returns the desired host veth.
    pub(crate) fn link(self, bridge: &BridgeName, id: &PortId) -> Link {
        let mark = Mark {
            bridge: bridge.clone(),
            role: Role::Container(id.clone()),
        };
        Link {
            mtu: self.mtu,
            bridge: Some(bridge.to_string()),
            flags: BTreeMap::from([
                (Flag::Grouped, true),
                (Flag::AddressGeneration, false),
                (Flag::Learning, true),
                (Flag::Isolated, false),
                (Flag::Hairpin, self.hairpin),
                (Flag::Up, self.up),
            ]),
            ..Link::new(Kind::Veth { peer: None }, Owner::Ours(mark))
        }
    }
}
