//! The host firewall rules that give containers connectivity and restrict what they may send.
//!
//! - The ports of the bridge have their rules in the `bridge` family, because only that sees frames
//!   of every EtherType.
//! - The host's FORWARD and INPUT chains get tagged rules, the only ones that Weft adds to another
//!   program's chains.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;
use weft_nftables::{Family, ForeignChain, Hook, Rule, Set, Table, TableId};

use crate::MacAddr;
use crate::drops::with_counters;
use crate::firewall::boundary::Filter;
use crate::firewall::leaks::LeakFilter;
use crate::names::{BridgeName, GROUP};
use crate::nat::Nat;
use crate::nat::ephemeral::EphemeralPorts;
use crate::pipeline;
use crate::policy::secondary::{self, GatewayBridge};
use crate::subnets::SubnetRoutes;
use crate::vip::DesiredVips;

mod anti_spoofing;
mod delivery;
mod dns;
mod flood;
mod forward;
pub(super) mod gateway;
mod link_local;
mod masquerade;
mod ports;
mod uplinks;

pub use anti_spoofing::SpoofCheck;
pub(crate) use forward::plan_forward;
pub use forward::{Accept, ForwardBackend, ForwardChain, ForwardChange, Locator, RuleKind};
pub use masquerade::Masquerade;

/// The desired firewall state for one bridge. The default has no rules.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HostRules {
    /// IPv4 masquerade for traffic that leaves the container range. `None` keeps the source
    /// addresses.
    pub masquerade: Option<Masquerade>,
    /// IPv6 masquerade for traffic that leaves the container range. `None` keeps the source
    /// addresses.
    pub masquerade6: Option<Masquerade>,
    /// Published and reserved ports of this host.
    pub nat: Nat,
    /// The desired state of virtual IPs.
    pub vips: DesiredVips,
    /// The routes to the subnets that hosts announce.
    pub subnets: SubnetRoutes,
    /// The destinations that only the overlay may carry.
    pub leaks: LeakFilter,
    /// The only interfaces by which VXLAN may enter and leave; `None` for all.
    pub vxlan_interfaces: Option<BTreeSet<String>>,
    /// Whether the host refuses new connections from the bridge, because it is not exposed.
    pub is_hidden: bool,
    /// Whether the host is a Kubernetes node, whose services may lead from one NIC to another.
    pub has_kube_proxy: bool,
    /// The rate limits for local ports. Also enables the rules that stop containers from using the
    /// MAC address of a VXLAN device. Set this to `None` if the kernel lacks the module
    /// `nft_limit`; otherwise the kernel rejects the whole table, including the anti-spoofing
    /// rules.
    pub local_ports: Option<LocalPorts>,
    /// The addresses that each container may send from, by host veth. Ports that are not listed may
    /// use any address.
    pub spoof_checks: BTreeMap<String, SpoofCheck>,
    /// The MAC addresses of the containers without a spoof check, by host veth.
    pub unchecked: BTreeMap<String, MacAddr>,
    /// The host veths that a CNI runtime attaches. Other plugins may set them up further.
    pub chained: BTreeSet<String>,
    /// Other programs' host interfaces that receive packets from our containers. Traffic from these
    /// interfaces to the mesh ports is dropped.
    pub other_ingress: BTreeSet<String>,
    /// The addresses that each container may send from on Docker's gateway bridge, by its port
    /// there.
    pub gateway_checks: BTreeMap<String, SpoofCheck>,
    /// Docker's gateway bridge.
    pub gateway_bridge: GatewayBridge,
    /// The addresses that our containers have on other programs' bridges. The conntrack limits
    /// cover these addresses.
    pub other_addresses: BTreeSet<IpAddr>,
    /// The IPv4 addresses of the host and of its containers with a spoof check. ARP requests for
    /// them are not flooded to other hosts.
    pub local_addresses: BTreeSet<Ipv4Addr>,
    /// Whether the host's IPv4 FORWARD chain must accept the traffic of our bridge.
    pub forward: bool,
    /// Whether the host's IPv6 FORWARD chain must accept the traffic of our bridge.
    pub forward6: bool,
}

/// The rules that hold for each local port of the bridge.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LocalPorts {
    /// How much a port may send.
    pub limits: PortLimits,
    /// The address of the DNS server, if there is one. Queries to it are rate-limited per port.
    pub name_server: Option<Ipv4Addr>,
    /// The containers' MTU, in bytes. A longer frame is a GSO frame.
    pub mtu: u32,
}

/// How much one container may send. The kernel rejects a limit of zero.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PortLimits {
    /// Multicast frames per second.
    pub multicast: u32,
    /// Broadcast frames per second, apart from ARP.
    pub broadcast: u32,
    /// ARP broadcasts and neighbour solicitations per second.
    pub arp: u32,
    /// Packets to the DNS server per second.
    pub dns: u32,
    /// Source MAC addresses, for a port without a spoof check.
    pub macs: u32,
}

impl Default for PortLimits {
    fn default() -> Self {
        Self {
            multicast: 25_000,
            broadcast: 1_000,
            arp: 500,
            dns: 5_000,
            macs: 128,
        }
    }
}

impl HostRules {
    /// Builds the part that masquerades.
    pub(super) fn masquerade_part(
        &self,
        bridge: &BridgeName,
        ports: EphemeralPorts,
    ) -> Option<Table> {
        let mut table = Table::default();
        let mut rules = Vec::new();
        for masquerade in self.masquerade.iter().chain(&self.masquerade6) {
            rules.extend(masquerade.add_to(&mut table, bridge, ports));
        }
        if rules.is_empty() {
            return None;
        }
        pipeline::MASQUERADE.add_to(&mut table, rules);
        Some(table)
    }

    /// Builds the part for local ports. Without rate limits, it comes only with the first
    /// container. Once it `exists`, it stays, so that the next attach only adds set elements.
    pub(super) fn ports_part(&self, bridge: &BridgeName, exists: bool) -> Option<Table> {
        // The default `HostRules` ask for no rules at all, so they remove even a kept part.
        let stays = exists && *self != Self::default();
        (stays || self.has_port_rules()).then(|| ports::table(bridge, self))
    }

    /// Returns the addresses of our containers on Docker's gateway bridge. Unless the bridge is
    /// shared, those are its subnets, which also have the containers that are yet to be found.
    pub fn behind_gateway(&self) -> BTreeSet<IpNet> {
        let subnets = &self.gateway_bridge.subnets;
        if !self.gateway_bridge.is_shared && !self.gateway_checks.is_empty() {
            return subnets.iter().map(IpNet::trunc).collect();
        }
        let addresses = self.gateway_checks.values().flat_map(|one| &one.addresses);
        let on_bridge = addresses.filter(|own| subnets.iter().any(|net| net.contains(*own)));
        on_bridge.copied().map(IpNet::from).collect()
    }

    /// Builds the `bridge` or the `inet` part for the secondary interfaces of containers.
    pub(super) fn secondary_part(&self, family: Family, filter: Option<&Filter>) -> Option<Table> {
        let filter = filter.filter(|_| !self.other_ingress.is_empty())?;
        let mut table = Table::default();
        table.add_set(secondary::INTERFACES, Set::interfaces(&self.other_ingress));
        let (stage, mut rules) = if family == Family::Bridge {
            let checks = gateway::add_checks(&mut table, &self.gateway_checks);
            (pipeline::SECONDARY_FRAMES, checks)
        } else {
            let link_local = link_local::add_to(&mut table);
            (pipeline::SECONDARY_PACKETS, vec![link_local])
        };
        rules.extend(secondary::rules(family, &filter.mesh_tcp, &filter.mesh_udp));
        let foreign = Rule::new("not Weft's own interface").iifgroup_not(GROUP);
        stage.add_for(&mut table, [foreign], rules);
        Some(with_counters(table))
    }

    /// Whether the chain of `backend` must accept the traffic of our bridge.
    pub(crate) fn forwards(&self, backend: ForwardBackend) -> bool {
        match backend {
            ForwardBackend::Nftables | ForwardBackend::Legacy => self.forward,
            ForwardBackend::Nftables6 | ForwardBackend::Legacy6 => self.forward6,
            ForwardBackend::NftablesInput | ForwardBackend::LegacyInput => self
                .local_ports
                .is_some_and(|ports| ports.name_server.is_some()),
        }
    }

    /// Whether this configuration needs any nftables rules for local ports.
    pub(crate) fn has_port_rules(&self) -> bool {
        self.local_ports.is_some()
            || !self.spoof_checks.is_empty()
            || !self.local_addresses.is_empty()
    }
}

/// Returns the iptables FORWARD chain of a family, which must accept the traffic of our bridges.
pub(crate) fn forward_chain(family: Family) -> ForeignChain {
    let table_id = TableId {
        family,
        name: "filter".to_owned(),
        what: "FORWARD chain in table",
    };
    ForeignChain::open(table_id, "FORWARD", Hook::Forward as u32)
}

#[cfg(test)]
mod tests;
