//! Refuses a first setup, or a change of the range, that would take something away from the host.
//!
//! Other starts skip these checks, so that a stranger's connection cannot keep a router down.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::os::fd::AsRawFd as _;

use anyhow::{Result, bail};
use ipnet::{IpNet, Ipv4Net};
use nix::errno::Errno;
use nix::ifaddrs::getifaddrs;
use nix::sys::socket::{
    self, AddressFamily, SockFlag, SockType, SockaddrIn, SockaddrStorage, setsockopt, sockopt,
};
use weft_api::DNS_ADDRESS;
use weft_gossip::Target;
use weft_router::config::Config;
use weft_router::store::State;
use weft_router::{daemon, routes};

use super::plan::Plan;
use crate::ports;

/// The C library's resolvers, and those behind the stubs of systemd-resolved and NetworkManager.
const RESOLVER_FILES: [&str; 3] = [
    "/etc/resolv.conf",
    "/run/systemd/resolve/resolv.conf",
    "/run/NetworkManager/no-stub-resolv.conf",
];
/// The ranges to suggest. They avoid the defaults of Kubernetes, Podman and the large clouds. The
/// last is for hosts that route all private networks (RFC 2544).
const ALTERNATIVES: [Ipv4Net; 4] = [
    Ipv4Net::new_assert(Ipv4Addr::new(10, 112, 0, 0), 12),
    Ipv4Net::new_assert(Ipv4Addr::new(10, 64, 0, 0), 12),
    Ipv4Net::new_assert(Ipv4Addr::new(172, 28, 0, 0), 15),
    Ipv4Net::new_assert(Ipv4Addr::new(198, 18, 0, 0), 15),
];
/// The state of an established connection in `/proc/net/tcp`.
const ESTABLISHED: &str = "01";

/// Returns the ranges that the router has run with. The config file `before` the command may have
/// been edited since, so the state and the bridge overrule it.
pub(super) fn taken_ranges(before: &Config, state: Option<&State>) -> Vec<IpNet> {
    let saved = state.and_then(|state| Some(state.ipam.as_ref()?.range));
    let mut ranges = Vec::from_iter(before.with_ipv6(saved.or(before.range)));
    let addresses = getifaddrs().into_iter().flatten();
    let on_bridge: Vec<IpAddr> = addresses
        .filter(|one| one.interface_name == before.bridge.as_str())
        .filter_map(|one| ip_address(&one.address?))
        .collect();
    let is_on_bridge = |range: &IpNet| on_bridge.iter().any(|own| range.contains(own));
    if ranges.iter().any(is_on_bridge) {
        ranges.retain(is_on_bridge);
    }
    ranges
}

fn ip_address(address: &SockaddrStorage) -> Option<IpAddr> {
    let four = address.as_sockaddr_in().map(|four| four.ip().into());
    four.or_else(|| Some(address.as_sockaddr_in6()?.ip().into()))
}

/// Checks a host on which Weft has never run. Returns the range if it was forced into a LAN.
pub(super) fn check_first(
    config: &Config,
    plan: &Plan,
    has_token: bool,
    force: bool,
) -> Result<Option<Ipv4Net>> {
    let chooser = if has_token {
        Chooser::Cluster
    } else if plan.founds {
        Chooser::Founder
    } else {
        Chooser::Settings
    };
    let takes_from_lan = check_ranges(config, &[], chooser, force)?;
    check_dns_port(config)?;
    if !force {
        check_underlay(config, &plan.hints)?;
    }
    Ok(config.range.filter(|_| takes_from_lan))
}

/// Refuses new routed subnets that no router would follow. The router itself starts with them, and
/// only reports a problem.
pub(super) fn check_routed_subnets(config: &Config, plan: &Plan) -> Result<()> {
    let ranges = Vec::from_iter(config.ranges());
    if plan.changes.get("routed-subnets").is_some()
        && let Err(reason) = routes::check_announced(&config.routed_subnets, &ranges)
    {
        bail!("{reason}; correct --routed-subnets. This host is unchanged");
    }
    Ok(())
}

/// Who has chosen the range.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Chooser {
    /// This host alone, because it founds the cluster.
    Founder,
    /// A running cluster, whose token this host has.
    Cluster,
    /// The administrator, for all hosts.
    Settings,
}

/// Refuses a range in which the host has a route, a resolver or the peer of a TCP connection,
/// outside the ranges that are `taken` already. `force` accepts the last two, and a route that
/// covers the range.
///
/// A running cluster cannot choose again, so there `force` also accepts a LAN that is wider than
/// the range, if the host knows of nobody in that part of it. Returns whether it has done so.
pub(super) fn check_ranges(
    config: &Config,
    taken: &[IpNet],
    chooser: Chooser,
    force: bool,
) -> Result<bool> {
    let mut takes_from_lan = false;
    let is_taken = |part: IpNet| taken.iter().any(|range| range.contains(&part));
    for range in config.ranges().filter(|range| !is_taken(*range)) {
        let is_added = |address: IpAddr| range.contains(&address) && !is_taken(address.into());
        let mut routes = daemon::overlapping_routes(config, range)?;
        // A route to the whole of a former range would win once the range is wider.
        routes.retain(|route| !is_taken(route.shared) || taken.contains(&route.shared));
        let may_take_lan = chooser == Chooser::Cluster;
        let lan = routes
            .extract_if(.., |route| route.is_wider_lan && may_take_lan)
            .last();
        let (conflict, override_advice) =
            if let Some(route) = routes.iter().find(|route| !route.is_covering) {
                (route.problem.message.clone(), "remove that route")
            } else if lan.is_some()
                && let Some(used) = used_address(is_added).or_else(|| lan_address(is_added))
            {
                (
                    format!("range {range} would cut this host off from {used}"),
                    "give that an address outside the range",
                )
            } else if force {
                takes_from_lan |= lan.is_some();
                continue;
            } else if let Some(lan) = lan {
                (
                    lan.problem.message,
                    "give up that part of the LAN with `--force`",
                )
            } else if let Some(used) = used_address(is_added) {
                (
                    format!("range {range} would cut this host off from {used}"),
                    "accept that with `--force`",
                )
            } else if let Some(route) = routes.pop() {
                (
                    route.problem.message,
                    "let Weft take the range from that route with `--force`",
                )
            } else {
                continue;
            };
        let flag = match (range, free_range(config)?) {
            (IpNet::V6(_), _) => "another `--ipv6-prefix`".to_owned(),
            (IpNet::V4(_), Some(free)) => format!("`--range {free}`"),
            (IpNet::V4(_), None) => "another `--range`".to_owned(),
        };
        let advice = if chooser == Chooser::Founder {
            format!("use {flag}")
        } else {
            format!("move all hosts of the cluster to {flag} (docs/ipam.md)")
        };
        bail!("{conflict}: {advice}, or {override_advice}; this host is unchanged");
    }
    Ok(takes_from_lan)
}

fn free_range(config: &Config) -> Result<Option<IpNet>> {
    for range in ALTERNATIVES.map(IpNet::V4) {
        let used = used_address(|address| range.contains(&address));
        if used.is_none() && daemon::overlapping_routes(config, range)?.is_empty() {
            return Ok(Some(range));
        }
    }
    Ok(None)
}

/// Describes a remote address that the host uses, and that Weft would take.
fn used_address(is_added: impl Fn(IpAddr) -> bool) -> Option<String> {
    let resolvers = RESOLVER_FILES.map(read).join("\n");
    let mut resolvers = resolvers.lines().filter_map(resolver);
    if let Some(address) = resolvers.find(|address| is_added(*address)) {
        return Some(format!("its DNS resolver {address}"));
    }

    let sockets = read("/proc/thread-self/net/tcp") + &read("/proc/thread-self/net/tcp6");
    let mut connections = sockets.lines().filter_map(connection);
    // With both ends in the range, a connection is left over from an earlier installation.
    let (_, peer) = connections.find(|(own, peer)| is_added(*peer) && !is_added(*own))?;
    Some(format!("{peer}, with which it has a TCP connection"))
}

/// Describes an address on the host's links that Weft would take: its own, that of a gateway, or
/// that of a machine with which it has exchanged packets.
fn lan_address(is_added: impl Fn(IpAddr) -> bool) -> Option<String> {
    let own = getifaddrs().into_iter().flatten();
    let own = own.filter_map(|one| ip_address(&one.address?));
    let routes = read("/proc/thread-self/net/route");
    let gateways = routes.lines().filter_map(gateway);
    let neighbours = read("/proc/thread-self/net/arp");
    let neighbours = neighbours.lines().filter_map(neighbour);
    own.map(|address| ("own address", address))
        .chain(gateways.map(|address| ("gateway", address)))
        .chain(neighbours.map(|address| ("neighbour", address)))
        .find(|(_, address)| is_added(*address))
        .map(|(what, address)| format!("its {what} {address}"))
}

fn read(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

/// Parses a line of `/proc/net/route`, which prints the bytes of an address as a native number.
fn gateway(line: &str) -> Option<IpAddr> {
    let number = u32::from_str_radix(line.split_whitespace().nth(2)?, 16).ok()?;
    Some(number.to_ne_bytes().into())
}

/// Parses a line of `/proc/net/arp`, unless that neighbour has not answered.
fn neighbour(line: &str) -> Option<IpAddr> {
    let columns: Vec<&str> = line.split_whitespace().collect();
    let [address, _, flags, ..] = columns[..] else {
        return None;
    };
    address.parse().ok().filter(|_| flags != "0x0")
}

/// Parses a line of `resolv.conf`.
fn resolver(line: &str) -> Option<IpAddr> {
    let mut words = line.strip_prefix("nameserver")?.split_whitespace();
    words.next()?.parse().ok()
}

/// Parses a line of `/proc/net/tcp` into the local and the remote address.
fn connection(line: &str) -> Option<(IpAddr, IpAddr)> {
    let columns: Vec<&str> = line.split_whitespace().collect();
    let [_, own, peer, ESTABLISHED, ..] = columns[..] else {
        return None;
    };
    Some((
        ports::parse_address(own)?.ip(),
        ports::parse_address(peer)?.ip(),
    ))
}

/// Refuses a host that reaches its peers only in a VRF, because the router's sockets are in none.
/// `hints` are the addresses in a token.
fn check_underlay(config: &Config, hints: &[String]) -> Result<()> {
    let hints = hints.iter().filter_map(|hint| hint.parse().ok());
    let targets: Vec<Target> = hints.chain(config.peers.iter().cloned()).collect();
    // A name may lead anywhere, so one name is enough to leave the routes unjudged.
    let peers = targets.iter().map(|target| Some(target.address()?.ip()));
    let peers = peers.collect::<Option<Vec<_>>>().unwrap_or_default();
    if let Some(interface) = daemon::underlay_in_vrf(config, &peers)? {
        bail!(
            "{interface} is in a VRF, which cannot carry Weft's traffic: give this host an address \
             outside all VRFs, with a route to its peers, or go on without peers with `--force`; \
             this host is unchanged"
        );
    }
    Ok(())
}

/// Refuses a host with a DNS server on all addresses. After a reboot, the router would bind its
/// port first, and that server would fail.
fn check_dns_port(config: &Config) -> Result<()> {
    let is_taken = |kind| bind_dns_port(kind) == Err(Errno::EADDRINUSE);
    if config.dns && (is_taken(SockType::Datagram) || is_taken(SockType::Stream)) {
        let holder = ports::dns_holder().unwrap_or_else(|| "another process".to_owned());
        bail!(
            "{holder} listens on port 53 of all addresses, and Weft's DNS server needs \
             {DNS_ADDRESS}:53: bind that process to specific addresses, or do without container \
             names with `--no-dns`; this host is unchanged"
        );
    }
    Ok(())
}

/// Binds a socket as the router's DNS server does. Loopback stands in for the bridge.
fn bind_dns_port(kind: SockType) -> nix::Result<()> {
    let socket = socket::socket(AddressFamily::Inet, kind, SockFlag::SOCK_CLOEXEC, None)?;
    setsockopt(&socket, sockopt::ReuseAddr, &(kind == SockType::Stream))?;
    setsockopt(&socket, sockopt::IpFreebind, &true)?;
    setsockopt(&socket, sockopt::BindToDevice, &"lo".into())?;
    let address = SockaddrIn::from(SocketAddrV4::new(DNS_ADDRESS, 53));
    socket::bind(socket.as_raw_fd(), &address)
}
