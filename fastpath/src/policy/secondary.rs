//! The secondary interfaces of our containers, such as the one on Docker's `docker_gwbridge`.
//!
//! Policies must also be enforced on secondary interfaces (see `policy`), and their traffic must
//! not reach the mesh ports. Two parts of the ruleset drop that traffic, one for bridge ports and
//! one for routed interfaces. They exist only while they are needed.
//!
//! The rules match individual ports and not their bridge, because real peers may be behind its
//! other ports.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use weft_nftables::ether_type::IPV4;
use weft_nftables::protocol::{TCP, UDP};
use weft_nftables::{Family, IpVersion, Rule, RuleBuilder};
use weft_problem::DropReason;

use crate::MacAddr;
use crate::drops::{Blame, DropExt as _};
use crate::nat::LOOPBACK;

pub(crate) const INTERFACES: &str = "interfaces";

/// The secondary interfaces of all containers of this host.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SecondaryInterfaces {
    /// The secondary interfaces of each container that has any, by the host veth of its Weft link.
    pub containers: BTreeMap<String, Vec<SecondaryInterface>>,
    /// The other programs' bridges of each container that is on any, by the same key. Every scan
    /// finds them.
    pub bridges: BTreeMap<String, BTreeSet<String>>,
    /// The host interfaces on which packets from secondary interfaces arrive. An interface stays
    /// listed even if its container has deleted its Weft link.
    pub ingress: BTreeSet<String>,
    /// The bridges of Docker's and Podman's own networks that have none of our containers.
    pub plain_bridges: BTreeSet<String>,
    /// The networks of those bridges, if the host's addresses were read.
    pub plain_networks: BTreeSet<IpNet>,
    /// Docker's gateway bridge.
    pub gateway_bridge: GatewayBridge,
    /// The host's addresses, except VIPs and those of loopback, IPv6 link-local and Kubernetes
    /// services.
    pub host_addresses: BTreeSet<IpNet>,
}

/// Docker's gateway bridge, `docker_gwbridge`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct GatewayBridge {
    /// The host's addresses on it, with their prefix lengths.
    pub subnets: Vec<IpNet>,
    /// Whether it has ports that are not those of our containers, as with Swarm. It then needs no
    /// permits.
    pub is_shared: bool,
}

impl SecondaryInterfaces {
    /// Returns the port on Docker's gateway bridge of the container with this host veth, and its
    /// MAC address there.
    pub fn gateway_port(&self, host_veth: &str) -> Option<(&BridgePort, MacAddr)> {
        let all = self.containers.get(host_veth)?.iter();
        let mut ports = all.filter_map(SecondaryInterface::bridge_port);
        ports.find_map(|port| Some((port, port.pinned_mac?)))
    }

    /// Returns the addresses of all containers on other programs' bridges.
    pub fn addresses(&self) -> BTreeSet<IpAddr> {
        let ports = self.ports();
        ports.flat_map(|port| &port.addresses).copied().collect()
    }

    /// Returns the addresses that more than one port claims, also that of a closed container.
    pub fn disputed_addresses(&self) -> BTreeSet<IpAddr> {
        let mut claimants = BTreeMap::new();
        let mut disputed = BTreeSet::new();
        for port in self.ports() {
            for address in &port.addresses {
                if *claimants.entry(address).or_insert(&port.host_veth) != &port.host_veth {
                    disputed.insert(*address);
                }
            }
        }
        disputed
    }

    fn ports(&self) -> impl Iterator<Item = &BridgePort> {
        let all = self.containers.values().flatten();
        all.filter_map(SecondaryInterface::bridge_port)
    }
}

/// An interface that a container has besides one of its Weft links.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SecondaryInterface {
    /// An interface on a bridge of this host that passes packets to netfilter, so policies can be
    /// enforced.
    Bridged(BridgePort),
    /// A further link to the Weft bridge, by its host veth. It has its own names and labels, and so
    /// its own policies.
    Weft(String),
    /// An interface on which policies cannot be enforced. The text names the interface and the
    /// reason.
    Unenforced(String),
}

impl SecondaryInterface {
    /// Returns its port, if it is on a bridge on which policies can be enforced.
    pub fn bridge_port(&self) -> Option<&BridgePort> {
        match self {
            Self::Bridged(port) => Some(port),
            Self::Weft(_) | Self::Unenforced(_) => None,
        }
    }
}

/// A container's port on another program's bridge.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BridgePort {
    /// The name of the bridge.
    pub bridge: String,
    /// The name of the port.
    pub host_veth: String,
    /// The container's addresses within the networks of that bridge.
    pub addresses: BTreeSet<IpAddr>,
    /// On Docker's gateway bridge, the MAC address with which the port came up. `addresses` are
    /// then fixed too.
    pub pinned_mac: Option<MacAddr>,
}

/// Returns the rules (`bridge` or `inet`) that block the [`INTERFACES`] from the mesh ports.
pub(crate) fn rules(
    family: Family,
    mesh_tcp: &BTreeSet<u16>,
    mesh_udp: &BTreeSet<u16>,
) -> Vec<Rule> {
    let is_ipv4 = |rule: RuleBuilder| {
        if family == Family::Bridge {
            rule.meta_protocol(IPV4)
        } else {
            rule.nfproto(IpVersion::V4)
        }
    };
    let mut rules = vec![
        Rule::new(DropReason::LoopbackAddress)
            .with(is_ipv4)
            .ip_daddr(LOOPBACK)
            .iifname_in(INTERFACES)
            .drop_counted(Blame::InputPort),
    ];
    for (protocol, ports) in [(TCP, mesh_tcp), (UDP, mesh_udp)] {
        for port in ports {
            rules.push(
                Rule::new(DropReason::MeshPort)
                    .dport(*port)
                    .l4proto(protocol)
                    .iifname_in(INTERFACES)
                    .drop_counted(Blame::InputPort),
            );
        }
    }
    rules
}
