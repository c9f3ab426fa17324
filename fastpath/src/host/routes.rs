//! Checks the host's routes: the bridge's routes must exist, and no other route may capture
//! container traffic.
//!
//! A route that *covers* a whole range says no more than a default route: the bridge beats it
//! (`guards.rs`). Any other overlap is a warning. Only a route lookup makes an error of either.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use weft_problem::{Code, Command, Problem, Remedy};

use super::Needs;

/// The maximum number of overlapping routes to report. The list is capped because another container
/// network may install a route for every host in the cluster.
pub(super) const NAMED: usize = 3;

/// A route of the host.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct HostRoute {
    /// Its destination.
    pub(crate) destination: IpNet,
    /// Its output interface; `None` for a blackhole, or a route over several interfaces.
    pub(crate) device: Option<String>,
    /// Whether it is in the main table.
    pub(crate) is_main: bool,
    /// Whether the host has an address with this prefix on that interface.
    pub(crate) is_connected: bool,
}

impl HostRoute {
    /// Whether it is a default route, or one of the two /1 routes with which VPNs override the
    /// default route.
    pub(crate) fn is_default(&self) -> bool {
        self.destination.prefix_len() <= 1
    }

    fn covers(&self, range: IpNet) -> bool {
        self.destination.contains(&range) && !self.is_connected
    }

    fn uses_bridge(&self, needs: &Needs) -> bool {
        self.device.as_deref() == Some(needs.bridge.as_str())
    }
}

/// Whether two networks have an address in common.
pub(super) fn overlap(one: IpNet, other: IpNet) -> bool {
    one.contains(&other.network()) || other.contains(&one.network())
}

/// Returns the bridge addresses that lack their connected route.
pub(crate) fn missing(needs: &Needs, routes: &[HostRoute]) -> Vec<IpNet> {
    let ours = || {
        routes
            .iter()
            .filter(|route| route.is_main && route.uses_bridge(needs))
    };
    needs
        .routed()
        .filter(|address| !ours().any(|route| route.destination == address.trunc()))
        .collect()
}

/// A route of another program that overlaps a container range.
#[derive(Debug)]
pub struct Overlap {
    /// The addresses that the two have in common.
    pub shared: IpNet,
    /// Whether the route covers the range, and is not the network of one of the host's links.
    pub is_covering: bool,
    /// Whether the route covers the range, and is the network of one of the host's links.
    pub is_wider_lan: bool,
    /// The problem to report.
    pub problem: Problem,
}

/// Returns each foreign route that overlaps a container range.
pub(crate) fn overlapping(needs: &Needs, routes: &[HostRoute]) -> Vec<Overlap> {
    let overlap = |route: &HostRoute| {
        let mut ranges = needs.ranges.iter().copied();
        let range = ranges.find(|range| overlap(*range, route.destination))?;
        Some(Overlap {
            // Of nested networks, the one with the longest prefix sorts last.
            shared: range.max(route.destination),
            is_covering: route.covers(range),
            is_wider_lan: route.is_connected && route.destination.contains(&range),
            problem: overlap_problem(needs, range, route),
        })
    };
    foreign(needs, routes).filter_map(overlap).collect()
}

fn foreign<'a>(needs: &Needs, routes: &'a [HostRoute]) -> impl Iterator<Item = &'a HostRoute> {
    let all = routes.iter();
    all.filter(|route| !route.is_default() && !route.uses_bridge(needs))
}

/// Returns addresses that must lead to the bridge, each with its network: some in each network, and
/// some in each used part that a foreign route overlaps.
pub(crate) fn samples(needs: &Needs, overlaps: &[Overlap]) -> BTreeSet<(IpNet, IpAddr)> {
    let mut networks: BTreeSet<_> = needs.routed().map(|address| address.trunc()).collect();
    // Without an address on the bridge, the DNS server still needs the IPv4 range.
    if networks.is_empty() && needs.name_server.is_some() && !overlaps.is_empty() {
        networks.extend(needs.ranges.iter().filter(|range| range.addr().is_ipv4()));
    }

    let mut samples = BTreeSet::new();
    for network in networks {
        let mut parts = needs.leaks.used_in(network);
        parts.truncate(1);
        if parts.is_empty() {
            parts.push(network);
        }
        for one in overlaps {
            if !one.is_covering && network.contains(&one.shared) {
                parts.extend(needs.leaks.used_in(one.shared));
            }
        }
        for part in parts {
            // One end may be an address of this host.
            let ends = part.hosts().take(1).chain(part.hosts().next_back());
            samples.extend(ends.map(|address| (network, address)));
        }
    }
    samples
}

/// Returns the error for an `address` in `network` that the kernel routes to `device` instead of
/// the bridge. It names the foreign route that is the cause, if there is one: the remedy of
/// [`diverted`] would not help against a route in the main table.
pub(crate) fn misrouted(
    needs: &Needs,
    routes: &[HostRoute],
    (network, address): (IpNet, IpAddr),
    device: Option<&str>,
) -> Option<Problem> {
    let is_range = needs.ranges.contains(&network);
    let cause = foreign(needs, routes)
        .filter(|route| {
            network.contains(&route.destination) && route.destination.contains(&address)
        })
        .filter(|route| !(is_range && route.covers(network)))
        .filter(|route| route.is_main || route.device.as_deref() == device)
        .max();
    let Some(route) = cause else {
        return Some(diverted(needs, network, device));
    };
    if is_range && needs.leaks.used_in(address.into()).is_empty() {
        return None;
    }
    let warning = overlap_problem(needs, network, route);
    let text = format!("{}: packets for containers are lost", warning.message);
    let remedy = format!(
        "{}; DHCP or a router advertisement may have added the route",
        warning.remedy.text
    );
    Some(Problem::error(
        Code::RouteOverlap,
        route.destination,
        text,
        remedy,
    ))
}

fn overlap_problem(needs: &Needs, range: IpNet, route: &HostRoute) -> Problem {
    let device = match &route.device {
        Some(device) => format!(" (device {device})"),
        None => String::new(),
    };
    let setting = match range {
        IpNet::V4(_) => needs.host.setting("range"),
        IpNet::V6(_) => needs.host.setting("ipv6-prefix"),
    };
    let to = route.destination;
    let text = format!("range {range} overlaps the host's route to {to}{device}");
    let remedy = format!("remove that route, or choose another range on every host with {setting}");
    Problem::warning(Code::RouteOverlap, to, text, remedy)
}

/// Returns the problem to report when policy routing diverts `network` away from the bridge.
fn diverted(needs: &Needs, network: IpNet, device: Option<&str>) -> Problem {
    let family = if network.addr().is_ipv4() { "-4" } else { "-6" };
    let add = Command::local([
        "ip",
        family,
        "rule",
        "add",
        "to",
        &network.to_string(),
        "lookup",
        "main",
    ]);
    let route = device.map_or_else(|| "nowhere".to_owned(), |device| format!("to {device}"));
    Problem::error(
        Code::RouteDiverted,
        network,
        format!(
            "this host routes packets for {network} {route}, not to the bridge {}: containers can \
             reach neither this host nor external networks",
            needs.bridge
        ),
        Remedy::new("put a routing rule before that of the VPN, now and whenever the VPN starts")
            .with(add),
    )
}
