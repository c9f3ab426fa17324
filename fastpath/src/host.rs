//! Host prerequisites that Weft depends on but does not own: sysctls, routes, and capacity in the
//! kernel's tables.
//!
//! Any program may change these prerequisites at any time. The router fixes those that affect only
//! its own bridge, and enables forwarding on the NICs once the user has asked for external
//! connectivity. It reports any other unmet prerequisite as a [`Problem`], with a command that
//! fixes it.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use ipnet::IpNet;
use weft_problem::{Code, Command, Host, Problem, Remedy};

use crate::firewall::host_rules::{HostRules, Masquerade};
use crate::firewall::leaks::LeakFilter;
use crate::link::desired::Desired;
use crate::names::BridgeName;
use crate::subnets::NextHop;

mod capacity;
mod guards;
pub(crate) mod io;
pub(crate) mod routes;
mod settings;
pub(crate) mod support;

/// An address at which other hosts may reach this one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnderlayAddress {
    /// The address, with the prefix length of its link.
    pub address: IpNet,
    /// Whether its interface is that of a VPN or another tunnel.
    pub is_tunnel: bool,
    /// Whether its interface has an MTU as small as a tunnel's.
    pub has_small_mtu: bool,
}

/// What a router requires of its host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Needs {
    /// The host, for remedies.
    host: Host,
    bridge: BridgeName,
    /// The ranges from which containers get their addresses.
    ranges: BTreeSet<IpNet>,
    leaks: LeakFilter,
    /// The host's own addresses on the bridge.
    addresses: BTreeSet<IpNet>,
    /// The address of the DNS server on the bridge.
    name_server: Option<Ipv4Addr>,
    /// Whether other hosts announce subnets.
    has_routes: bool,
    /// The bridges of other programs on which our containers have ports.
    other_bridges: BTreeSet<String>,
    /// Whether the host has no route to the containers whose DNS queries it answers.
    answers_without_route: bool,
    /// See [`Desired::has_egress`].
    has_egress: bool,
    /// Whether this host routes the replies of its backends.
    has_backends: bool,
    /// The bridges on which the packets of backends and egress clients arrive by another interface
    /// than the route to their source has.
    asymmetric: BTreeSet<String>,
    /// Whether containers reach external networks through this host, over IPv4 and over IPv6.
    forwards: bool,
    forwards6: bool,
    /// The interfaces that must forward IPv6 for VIPs.
    forwarding6: BTreeSet<String>,
    /// Whether machines in a subnet that this host announces may use it as their next hop to the
    /// subnets that other hosts announce.
    is_next_hop: bool,
}

impl Needs {
    /// Derives the requirements from the desired links and firewall rules.
    pub fn of(host: &Host, links: &Desired, rules: &HostRules) -> Self {
        let subnets = &rules.subnets;
        let routed = || subnets.routes.keys();
        let is_outward = |masquerade: &Masquerade| masquerade.outward;
        let vips = &rules.vips;
        let has_backends = vips.return_path.has_backends();
        let mut asymmetric = BTreeSet::new();
        if has_backends || (links.has_egress && !vips.egress.is_empty()) {
            asymmetric.insert(links.bridge.to_string());
        }
        if has_backends {
            asymmetric.extend(vips.confined.keys().cloned());
        }
        Self {
            has_backends,
            asymmetric,
            host: host.clone(),
            bridge: links.bridge.clone(),
            ranges: links.ranges.clone(),
            leaks: rules.leaks.clone(),
            addresses: links.addresses.clone(),
            answers_without_route: links.answers_without_route() && links.ranges.is_empty(),
            name_server: rules.local_ports.and_then(|ports| ports.name_server),
            has_routes: subnets.routes.values().any(|hop| *hop != NextHop::Here),
            other_bridges: subnets.other_bridges.clone(),
            has_egress: links.has_egress,
            forwarding6: rules.vips.forwarding6.clone(),
            is_next_hop: !subnets.own.is_empty()
                && !subnets.is_uniform
                && routed().any(|subnet| !subnets.own.contains_key(subnet)),
            forwards: rules.nat.publishes()
                || routed().any(|subnet| subnet.addr().is_ipv4())
                || rules.masquerade.as_ref().is_some_and(is_outward),
            forwards6: routed().any(|subnet| subnet.addr().is_ipv6())
                || rules.masquerade6.as_ref().is_some_and(is_outward),
        }
    }

    /// Returns the requirements to check before a router is launched: no host route may overlap the
    /// container ranges.
    pub fn before_launch(host: Host, bridge: BridgeName, ranges: BTreeSet<IpNet>) -> Self {
        Self {
            host,
            bridge,
            ranges,
            leaks: LeakFilter::default(),
            addresses: BTreeSet::new(),
            answers_without_route: false,
            name_server: None,
            has_routes: false,
            other_bridges: BTreeSet::new(),
            has_egress: false,
            has_backends: false,
            asymmetric: BTreeSet::new(),
            forwards: false,
            forwards6: false,
            forwarding6: BTreeSet::new(),
            is_next_hop: false,
        }
    }

    /// Whether a route to this destination can affect packets for containers.
    pub fn is_affected_by(&self, destination: IpNet) -> bool {
        self.prefixes()
            .any(|ours| routes::overlap(ours, destination))
    }

    /// Returns the ranges, and the networks of the bridge addresses.
    pub(crate) fn prefixes(&self) -> impl Iterator<Item = IpNet> {
        self.ranges.iter().copied().chain(self.routed())
    }

    /// Returns the bridge addresses that need a connected route.
    pub(crate) fn routed(&self) -> impl Iterator<Item = IpNet> {
        self.addresses
            .iter()
            .copied()
            .filter(|address| address.prefix_len() < address.max_prefix_len())
    }

    /// Returns the warning for an address that another program has added to the bridge.
    pub(crate) fn foreign_address(&self, address: IpNet) -> Problem {
        let bridge = &self.bridge;
        let delete = Command::local([
            "ip",
            "address",
            "delete",
            &address.to_string(),
            "dev",
            bridge.as_str(),
        ]);
        Problem::warning(
            Code::ForeignAddress,
            address,
            format!(
                "another program added the address {address} to the bridge {bridge}: it exposes \
                 this host to all containers, and may conflict with a container's address"
            ),
            Remedy::new("remove it; if the host needs an address there, use `weft expose`")
                .with(delete),
        )
    }
}
