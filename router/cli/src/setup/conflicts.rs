//! Refuses a first `weft init` or `weft join` that would take something away from the host.
//!
//! Later starts skip these checks, so that a stranger's connection cannot keep a router down.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::os::fd::AsRawFd as _;

use anyhow::{Result, bail};
use ipnet::{IpNet, Ipv4Net};
use nix::errno::Errno;
use nix::sys::socket::{self, AddressFamily, SockFlag, SockType, SockaddrIn, setsockopt, sockopt};
use weft_api::DNS_ADDRESS;
use weft_router::config::Config;
use weft_router::daemon;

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

/// Refuses a range in which the host has a route, a resolver or the peer of a TCP connection.
/// `force` accepts the last two. Only a host that `founds` the cluster chooses the range alone.
pub(super) fn check_ranges(config: &Config, founds: bool, force: bool) -> Result<()> {
    for range in config.ranges() {
        let (conflict, override_advice) =
            if let Some(route) = daemon::overlapping_route(config, range)? {
                (route.message, "remove that route")
            } else if !force && let Some(used) = used_address(range) {
                (
                    format!("range {range} would cut this host off from {used}"),
                    "accept that with `--force`",
                )
            } else {
                continue;
            };
        let flag = match (range, free_range(config)?) {
            (IpNet::V6(_), _) => "another `--ipv6-prefix`".to_owned(),
            (IpNet::V4(_), Some(free)) => format!("`--range {free}`"),
            (IpNet::V4(_), None) => "another `--range`".to_owned(),
        };
        let advice = if founds {
            format!("use {flag}")
        } else {
            format!("move all hosts of the cluster to {flag} (docs/ipam.md)")
        };
        bail!("{conflict}: {advice}, or {override_advice}; this host is unchanged");
    }
    Ok(())
}

fn free_range(config: &Config) -> Result<Option<IpNet>> {
    for range in ALTERNATIVES.map(IpNet::V4) {
        if used_address(range).is_none() && daemon::overlapping_route(config, range)?.is_none() {
            return Ok(Some(range));
        }
    }
    Ok(None)
}

/// Describes a remote address in `range` that the host uses.
fn used_address(range: IpNet) -> Option<String> {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let resolvers = RESOLVER_FILES.map(read).join("\n");
    let mut resolvers = resolvers.lines().filter_map(resolver);
    if let Some(address) = resolvers.find(|address| range.contains(address)) {
        return Some(format!("its DNS resolver {address}"));
    }

    let sockets = read("/proc/thread-self/net/tcp") + &read("/proc/thread-self/net/tcp6");
    let mut connections = sockets.lines().filter_map(connection);
    // With both ends in the range, a connection is left over from an earlier installation.
    let (_, peer) = connections.find(|(own, peer)| range.contains(peer) && !range.contains(own))?;
    Some(format!("{peer}, with which it has a TCP connection"))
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

/// Refuses a host with a DNS server on all addresses. After a reboot, the router would bind its
/// port first, and that server would fail.
pub(super) fn check_dns_port(config: &Config) -> Result<()> {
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
