//! The checks of `weft doctor` that send packets from a temporary container.
//!
//! The checks run concurrently, so they take about one timeout in total even if all of them fail.

mod docker;
mod published;

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, Ipv4Addr},
    panic, process,
    thread::{self, ScopedJoinHandle},
};

use weft_api::{Client, Code, Endpoint, Finding, IpamState, Request, Response, Status};
use weft_fastpath::MacAddr;
use weft_gossip::PeerName;

use crate::io::{
    probe,
    temp_container::{self, Pinger},
};
use weft_router::reconcile::io::host;

// The names of the checks.
const HOST: &str = "to host";
const CONTAINER: &str = "to container";
const PEERS: &str = "to peers";
const OUTSIDE: &str = "to outside";
const NAMES: &str = "names";

/// Maximum number of peers that are tested, and maximum number of container addresses pinged on
/// each peer.
const PEER_LIMIT: usize = 8;
const ADDRESS_LIMIT: usize = 4;

const OFFLOAD_ADVICE: &str = "unless a firewall drops it, a NIC's checksum offload spoils VXLAN: \
                              on both hosts, run `ethtool -K NIC tx-udp_tnl-segmentation off \
                              tx-udp_tnl-csum-segmentation off tx off`, or set `no-fastpath`";
const FIREWALL_ADVICE: &str = "fix the problems above first, then look for a rule that drops the \
                               packets in `nft list ruleset`";

/// Runs all packet checks and returns their results, or the reason why they were skipped. `outside`
/// is the external address to ping; it defaults to the host's default gateway.
pub(super) fn run(client: &Client, status: &Status, outside: Option<Ipv4Addr>) -> Vec<Finding> {
    let outside = outside.or_else(host::gateway);
    let mut findings = try_all(client, status, outside).unwrap_or_else(|reason| {
        vec![Finding::skipped(
            "packets",
            format!("no test packets sent: {reason}"),
        )]
    });
    if let Some(target) = outside {
        findings.extend(docker::outside(client, status, target));
    }
    findings.extend(published::missed_ports(client, status));
    findings
}

/// Runs the checks that need a temporary container. The error says why there can be none.
fn try_all(
    client: &Client,
    status: &Status,
    outside: Option<Ipv4Addr>,
) -> Result<Vec<Finding>, String> {
    match status.ipam.state {
        IpamState::Off => return Err("IPAM is disabled".to_owned()),
        IpamState::Waiting | IpamState::Split | IpamState::Unknown => {
            return Err("IPAM cannot allocate an address".to_owned());
        }
        // Do not trigger the first allocation: it would bootstrap the IPAM ring, after which this
        // host could not join another cluster.
        IpamState::Ready if status.ipam.owners.is_empty() => {
            return Err("IPAM is not bootstrapped yet; attach a container first".to_owned());
        }
        IpamState::Ready => {}
    }

    // Open two ICMP sockets before entering the temporary container, so that they send from the
    // host's namespace.
    let host_pinger = || Pinger::new().map_err(|error| format!("root is required ({error})"));
    let inward = host_pinger()?;
    let outward = host_pinger()?;

    let name = format!("weft-doctor-{}", process::id());
    let names = match status.dns {
        Some(_) => vec![name.clone()],
        None => Vec::new(),
    };
    let result = temp_container::run(client, &name, names, |addresses| {
        let checks = Checks {
            client,
            status,
            name: &name,
            addresses,
        };
        let single = |finding| vec![finding];
        // A new thread inherits the network namespace of its parent.
        thread::scope(|scope| {
            let running = [
                scope.spawn(|| or_skipped(HOST, checks.host(inward).map(single))),
                scope.spawn(|| or_skipped(CONTAINER, checks.container())),
                scope.spawn(|| or_skipped(PEERS, checks.peers())),
                scope.spawn(|| or_skipped(OUTSIDE, checks.outside(outside, outward).map(single))),
                scope.spawn(|| checks.name().into_iter().collect()),
            ];
            running.into_iter().flat_map(join).collect()
        })
    });
    result.map_err(|error| error.message)
}

fn join<T>(thread: ScopedJoinHandle<'_, T>) -> T {
    thread
        .join()
        .unwrap_or_else(|cause| panic::resume_unwind(cause))
}

fn or_skipped(check: &str, findings: io::Result<Vec<Finding>>) -> Vec<Finding> {
    findings.unwrap_or_else(|error| {
        vec![Finding::skipped(
            check,
            format!("cannot run the check: {error}"),
        )]
    })
}

/// The packet checks of `weft doctor`. They run in the temporary container's network namespace.
struct Checks<'a> {
    client: &'a Client,
    status: &'a Status,
    /// The name and addresses of the temporary container.
    name: &'a str,
    addresses: &'a [IpAddr],
}

impl Checks<'_> {
    /// Pings an exposed host from the container, and failing that, the container from the host.
    fn host(&self, mut host_pinger: Pinger) -> io::Result<Finding> {
        let addresses = &self.status.peer.bridge_addresses;
        let Some(host) = addresses.iter().copied().find_map(ipv4) else {
            return Ok(Finding::skipped(
                HOST,
                "this host waits for its bridge address",
            ));
        };
        let is_exposed = !self.status.exposed.is_empty();
        if self.is_denied(self.name, host.into(), "icmp") {
            return Ok(denied(HOST));
        }
        if is_exposed && Pinger::new()?.first_to_reply(&[host])?.is_some() {
            return Ok(Finding::passed(
                HOST,
                format!("a container can ping {host}"),
            ));
        }
        let own: Vec<Ipv4Addr> = self.addresses.iter().copied().filter_map(ipv4).collect();
        Ok(match host_pinger.first_to_reply(&own)? {
            Some(_) if !is_exposed => Finding::passed(HOST, "this host can ping a container"),
            // A host firewall may well be meant to keep containers out.
            Some(_) => Finding::passed(
                HOST,
                format!("this host can ping a container, but {host} answers no pings"),
            ),
            None => Finding::error(
                Code::TestPacketsLost,
                HOST,
                "this host and a container cannot ping each other",
                FIREWALL_ADVICE,
            ),
        })
    }

    /// Tests a connection from a second temporary container to the first. Uses TCP, because many
    /// firewalls allow ICMP but nothing else.
    fn container(&self) -> io::Result<Vec<Finding>> {
        let listeners = self.addresses.iter().map(|address| probe::listen(*address));
        let listeners = listeners.collect::<io::Result<Vec<_>>>()?;
        let second = format!("{}-2", self.name);
        let connect = |address: &IpAddr| {
            let version = if address.is_ipv4() { "IPv4" } else { "IPv6" };
            let text = |verb| format!("two local containers {verb} over TCP/{version}");
            match probe::connect(*address) {
                Ok(()) => Finding::passed(CONTAINER, text("connect")),
                Err(_) if self.is_denied(&second, *address, &probe::PORT.to_string()) => {
                    denied(CONTAINER)
                }
                Err(_) => Finding::error(
                    Code::TestPacketsLost,
                    CONTAINER,
                    text("cannot connect"),
                    FIREWALL_ADVICE,
                ),
            }
        };
        let findings = temp_container::run(self.client, &second, Vec::new(), |_| {
            self.addresses.iter().map(connect).collect()
        });
        drop(listeners);
        findings.map_err(|error| io::Error::other(error.message))
    }

    fn peers(&self) -> io::Result<Vec<Finding>> {
        let targets = self.containers_of_peers()?;
        let chosen = targets.values().take(PEER_LIMIT);
        let chosen = chosen.flat_map(|containers| containers.iter().take(ADDRESS_LIMIT));
        temp_container::join(self.client, self.name, chosen)
            .map_err(|error| io::Error::other(error.message))?;
        let mut findings = thread::scope(|scope| {
            let chosen = targets.iter().take(PEER_LIMIT);
            // Collecting starts all threads before the first is joined.
            let running: Vec<_> = chosen
                .map(|((peer, name), all)| scope.spawn(|| self.peer(peer, name, all)))
                .collect();
            running
                .into_iter()
                .map(join)
                .collect::<io::Result<Vec<_>>>()
        })?;

        let tried = findings.len();
        let all = self.status.peers.len();
        if tried == 0 {
            findings.push(Finding::skipped(
                PEERS,
                "no containers are known on any reachable peer",
            ));
        } else if tried < all {
            let reason = match tried {
                PEER_LIMIT => "not tested; use `weft ping ADDRESS`",
                _ => "unreachable, or no containers",
            };
            findings.push(Finding::skipped(
                PEERS,
                format!("{} of {all} peers: {reason}", all - tried),
            ));
        }
        Ok(findings)
    }

    /// Returns the containers with IPv4 addresses on each reachable peer, keyed by nickname and
    /// peer name.
    fn containers_of_peers(&self) -> io::Result<BTreeMap<(String, String), Vec<Endpoint>>> {
        let Ok(Response::Endpoints(endpoints)) = self.client.call(&Request::Endpoints) else {
            return Err(io::Error::other(
                "cannot get the list of containers from the router",
            ));
        };
        let mut found: BTreeMap<_, Vec<Endpoint>> = BTreeMap::new();
        // The endpoints include each peer's own bridge, whose MAC address derives from the peer
        // name. It is skipped, because it answers only after `weft expose`.
        let is_bridge = |endpoint: &Endpoint| {
            let peer = endpoint.peer.parse::<PeerName>();
            peer.is_ok_and(|peer| MacAddr::from_peer(peer.as_u64()).to_string() == endpoint.mac)
        };
        for endpoint in endpoints {
            let mut peers = self.status.peers.iter();
            let is_reachable = peers.any(|peer| peer.name == endpoint.peer && peer.reachable);
            if is_reachable
                && !is_bridge(&endpoint)
                && endpoint.addresses.iter().any(IpAddr::is_ipv4)
            {
                let peer = (endpoint.nickname.clone(), endpoint.peer.clone());
                found.entry(peer).or_default().push(endpoint);
            }
        }
        Ok(found)
    }

    /// Pings the containers of one peer. `peer` is its nickname, and `name` its unique peer name.
    fn peer(&self, peer: &str, name: &str, containers: &[Endpoint]) -> io::Result<Finding> {
        let allowed = containers
            .iter()
            .filter_map(|one| one.addresses.iter().copied().find_map(ipv4))
            .filter(|to| !self.is_denied(self.name, (*to).into(), "icmp"));
        let allowed: Vec<Ipv4Addr> = allowed.take(ADDRESS_LIMIT).collect();
        if allowed.is_empty() {
            return Ok(Finding::skipped(
                PEERS,
                format!("a network policy denies pings to {peer}"),
            ));
        }
        Ok(match Pinger::new()?.first_to_reply(&allowed)? {
            Some(address) => self.peer_by_tcp(peer, name, address, &allowed),
            // Report a warning, not an error: a policy known only to the remote host may have
            // dropped the pings.
            None => Finding::warning(
                Code::NoPingReply,
                peer,
                format!("no ping reply from the containers tested on {peer}"),
                "run `weft doctor` on that host; this is expected if a network policy there denies \
                 pings",
            ),
        })
    }

    /// Tries TCP where a ping has passed. A NIC with a faulty offload spoils only TCP and UDP
    /// inside VXLAN.
    fn peer_by_tcp(&self, peer: &str, name: &str, pinged: Ipv4Addr, all: &[Ipv4Addr]) -> Finding {
        let ping = format!("a container can ping {pinged} on {peer}");
        if self.is_denied(self.name, pinged.into(), &probe::PORT.to_string()) {
            return Finding::passed(PEERS, ping);
        }
        // One container may have a firewall of its own.
        let second = all.iter().copied().find(|other| *other != pinged);
        for address in [pinged].into_iter().chain(second) {
            if probe::answers_tcp(address.into(), address == pinged) {
                return Finding::passed(PEERS, format!("{ping}, and TCP passes"));
            }
        }

        let mut datapaths = self
            .status
            .peers
            .iter()
            .filter(|one| one.name == name)
            .filter_map(|one| one.datapath);
        let advice = if datapaths.any(weft_api::Datapath::is_kernel) {
            OFFLOAD_ADVICE
        } else {
            FIREWALL_ADVICE
        };
        Finding::error(
            Code::TestPacketsLost,
            peer,
            format!("{ping}, but TCP gets no answer"),
            advice,
        )
    }

    fn outside(&self, target: Option<Ipv4Addr>, mut host_pinger: Pinger) -> io::Result<Finding> {
        if self.status.peer.bridge_addresses.is_empty() || self.status.confined {
            return Ok(Finding::skipped(
                OUTSIDE,
                "Weft gives containers no external access on this host",
            ));
        }
        let Some(target) = target else {
            return Ok(Finding::skipped(
                OUTSIDE,
                "only IPv4 is tested, and this host has no IPv4 gateway; set an address with \
                 --outside",
            ));
        };
        if self.is_denied(self.name, target.into(), "icmp") {
            return Ok(denied(OUTSIDE));
        }
        if host_pinger.first_to_reply(&[target])?.is_none() {
            let text =
                format!("the host itself cannot ping {target}; set another address with --outside");
            return Ok(Finding::skipped(OUTSIDE, text));
        }
        Ok(match Pinger::new()?.first_to_reply(&[target])? {
            Some(_) => Finding::passed(OUTSIDE, format!("a container can ping {target}")),
            None => Finding::error(
                Code::TestPacketsLost,
                OUTSIDE,
                format!("this host can ping {target}, but a container cannot"),
                FIREWALL_ADVICE,
            ),
        })
    }

    fn name(&self) -> Option<Finding> {
        let server = self.status.dns?;
        Some(match probe::look_up(server, self.name, self.addresses) {
            Ok(()) => Finding::passed(
                NAMES,
                format!("a container can resolve its name at DNS server {server}"),
            ),
            Err(_) => Finding::error(
                Code::TestPacketsLost,
                NAMES,
                format!("a container cannot resolve its name at DNS server {server}"),
                FIREWALL_ADVICE,
            ),
        })
    }

    fn is_denied(&self, from: &str, to: IpAddr, port: &str) -> bool {
        is_denied(self.client, from, to, port)
    }
}

/// Whether a network policy known to this host denies the connection. A failed query counts as
/// allowed, so the check is not skipped.
fn is_denied(client: &Client, from: &str, to: IpAddr, port: &str) -> bool {
    let request = Request::PolicyTest {
        from: from.to_owned(),
        to: to.to_string(),
        port: port.to_owned(),
    };
    matches!(client.call(&request), Ok(Response::PolicyVerdict(verdict)) if !verdict.allowed)
}

fn denied(check: &str) -> Finding {
    Finding::skipped(
        check,
        "a network policy denies this traffic for a new container",
    )
}

fn ipv4(address: IpAddr) -> Option<Ipv4Addr> {
    match address {
        IpAddr::V4(address) => Some(address),
        IpAddr::V6(_) => None,
    }
}
