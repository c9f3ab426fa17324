//! Checks the host's routes: the bridge's routes must exist, and no other route may capture
//! container traffic.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use weft_problem::{Code, Command, Problem, Remedy, Severity};

use super::Needs;

/// The maximum number of overlapping routes to report. The list is capped because another container
/// network may install a route for every host in the cluster.
const NAMED: usize = 3;

/// A route of the host.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct HostRoute {
    /// Its destination.
    pub(crate) destination: IpNet,
    /// Its output interface; `None` for a blackhole, or a route over several interfaces.
    pub(crate) device: Option<String>,
    /// Whether it is in the main table.
    pub(crate) is_main: bool,
}

impl HostRoute {
    /// Whether it is a default route, or one of the two /1 routes with which VPNs override the
    /// default route.
    pub(crate) fn is_default(&self) -> bool {
        self.destination.prefix_len() <= 1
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
    /// Whether the route is strictly wider than the range, so that the bridge's route beats it.
    pub is_summary: bool,
    /// The problem to report.
    pub problem: Problem,
}

/// Returns each foreign route that overlaps a container range.
pub(crate) fn overlapping(needs: &Needs, routes: &[HostRoute]) -> Vec<Overlap> {
    let mut overlaps = Vec::new();
    for route in routes {
        if route.is_default() || route.uses_bridge(needs) {
            continue;
        }
        let mut ranges = needs.ranges.iter();
        if let Some(range) = ranges.find(|range| overlap(**range, route.destination)) {
            let is_summary = !range.contains(&route.destination);
            overlaps.push(Overlap {
                shared: if is_summary {
                    *range
                } else {
                    route.destination
                },
                is_summary,
                problem: overlap_problem(needs, *range, route),
            });
        }
    }
    overlaps
}

/// Returns the problems of the gravest overlapping routes.
pub(crate) fn overlap_problems(needs: &Needs, routes: &[HostRoute]) -> Vec<Problem> {
    let overlaps = overlapping(needs, routes).into_iter();
    let mut problems = Vec::from_iter(overlaps.map(|overlap| overlap.problem));
    problems.sort_by_key(|problem| !problem.is_error());
    problems.truncate(NAMED);
    problems
}

/// Returns the networks that must lead to the bridge. Without an address there, the DNS server
/// still needs the IPv4 range, which a foreign route may take whole.
pub(crate) fn sampled(needs: &Needs, routes: &[HostRoute]) -> BTreeSet<IpNet> {
    let mut networks: BTreeSet<_> = needs.routed().collect();
    if networks.is_empty() && needs.name_server.is_some() {
        let shared = overlapping(needs, routes).into_iter().map(|one| one.shared);
        networks.extend(shared.filter(|net| net.addr().is_ipv4() && needs.ranges.contains(net)));
    }
    networks
}

/// Returns an error if a foreign route of the main table beats the bridge's route to `network` for
/// `address`.
pub(crate) fn capturing(
    needs: &Needs,
    routes: &[HostRoute],
    network: IpNet,
    address: IpAddr,
) -> Option<Problem> {
    let mut foreign = routes
        .iter()
        .filter(|route| route.is_main && !route.uses_bridge(needs));
    let route = foreign.find(|route| {
        network.contains(&route.destination) && route.destination.contains(&address)
    })?;
    Some(Problem {
        severity: Severity::Error,
        ..overlap_problem(needs, network, route)
    })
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
    if to.prefix_len() > range.prefix_len() && needs.leaks.covers_any(to) {
        let text = format!("{text}: its packets for the used part of the range are dropped");
        let remedy = format!("{remedy}; DHCP or a router advertisement may have added the route");
        return Problem::error(Code::RouteOverlap, to, text, remedy);
    }
    Problem::warning(Code::RouteOverlap, to, text, remedy)
}

/// Returns the problem to report when policy routing diverts `network` away from the bridge.
pub(crate) fn diverted(needs: &Needs, network: IpNet, device: Option<&str>) -> Problem {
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
