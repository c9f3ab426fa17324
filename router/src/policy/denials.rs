//! The log of denied connections, annotated with container and policy names and gossiped so that
//! any host can show it.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use weft_api::{Counter, DeniedConnection};
use weft_gossip::Mesh;
use weft_policy::{Connection, Protocol};

use super::entries::Denied;
use super::{PolicyEngine, Workloads};
use crate::peers::network::Network;

/// The number of locally denied connections that are kept, and how many of the newest are gossiped.
const KEPT: usize = 256;
const GOSSIPED: usize = 32;
/// The maximum number of denials shown for the whole cluster.
const SHOWN: usize = 1000;
/// The maximum length of a gossiped text field, in characters.
const TEXT_LIMIT: usize = 200;
/// The rate limit for gossiping denials. A router waits this long, times the number of routers,
/// between updates, so that each router receives at most ten updates a second.
const GOSSIP_INTERVAL: Duration = Duration::from_millis(100);
/// Shown as policy and direction if the current policies allow a connection that the kernel denied,
/// for example because its client was not known at the time.
const UNKNOWN: &str = "unknown";
/// `IPPROTO_ICMP` and `IPPROTO_ICMPV6`.
const ICMP: [u8; 2] = [1, 58];

/// The connections that this host has recently denied.
#[derive(Debug, Default)]
pub(crate) struct Denials {
    /// The recently denied connections, oldest first, each with its sequence number.
    kept: VecDeque<(u64, DeniedConnection)>,
    /// Denied connections by policy and direction.
    counts: BTreeMap<(String, String), u64>,
    has_unpublished: bool,
    /// The earliest time of the next gossip update.
    next_publish: Option<Instant>,
}

impl Denials {
    /// Records a connection that the kernel of `host` denied at `time`. It consists of the IP
    /// protocol number, the client and the server.
    pub(crate) fn add(
        &mut self,
        connection: (u8, SocketAddr, SocketAddr),
        (time, host): (&str, &str),
        engine: &PolicyEngine,
        workloads: &Workloads<'_>,
    ) {
        let denied = explain(engine, connection, (time, host), workloads);
        let labels = (denied.policy.clone(), denied.direction.clone());
        *self.counts.entry(labels).or_default() += 1;
        let number = self.kept.back().map_or(0, |(last, _)| last + 1);
        self.kept.push_back((number, denied));
        if self.kept.len() > KEPT {
            self.kept.pop_front();
        }
        self.has_unpublished = true;
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.next_publish.filter(|_| self.has_unpublished)
    }

    /// Publishes the newest denials in our record, subject to the rate limit.
    pub(crate) fn publish(&mut self, mesh: &mut Mesh, now: Instant) {
        if self.has_unpublished && self.next_publish.is_none_or(|until| until <= now) {
            let newest = self.kept.iter().rev().take(GOSSIPED);
            let entries = newest.map(|(number, denied)| (*number, Denied(denied.clone())));
            mesh.set_all(entries, now);
            self.has_unpublished = false;

            let pause: Duration = mesh.records().map(|_| GOSSIP_INTERVAL).sum();
            self.next_publish = Some(now + pause);
        }
    }

    /// Returns the denials of all hosts, oldest first.
    pub(crate) fn all(&self, network: &Network) -> Vec<DeniedConnection> {
        let mut all: Vec<DeniedConnection> =
            self.kept.iter().map(|(_, denied)| denied.clone()).collect();
        for record in network.mesh.records() {
            let gossiped = record.entries.readable::<Denied>().take(GOSSIPED);
            all.extend(gossiped.map(|(_, Denied(denied))| DeniedConnection {
                host: record.nickname.clone(),
                ..denied
            }));
        }
        all.sort();
        all.split_off(all.len().saturating_sub(SHOWN))
    }

    pub(crate) fn counters(&self) -> impl Iterator<Item = Counter> {
        self.counts
            .iter()
            .map(|((policy, direction), count)| Self::counter(policy, direction, *count))
    }

    /// Returns the counter of one policy and direction.
    pub(crate) fn counter(policy: &str, direction: &str, value: u64) -> Counter {
        Counter {
            name: "denied_connections".to_owned(),
            help: "Connections denied by network policies on this host, counting at most ten per \
                   second per client"
                .to_owned(),
            labels: [
                ("policy".to_owned(), policy.to_owned()),
                ("direction".to_owned(), direction.to_owned()),
            ]
            .into(),
            value,
        }
    }
}

/// Finds the policies that denied a connection. The kernel has dropped it, so it is reported even
/// if none does.
fn explain(
    engine: &PolicyEngine,
    (protocol, client, server): (u8, SocketAddr, SocketAddr),
    (time, host): (&str, &str),
    workloads: &Workloads<'_>,
) -> DeniedConnection {
    let known = Protocol::ALL
        .into_iter()
        .find(|known| known.number() == protocol);
    let resolved = engine.resolved();
    let ends = [client, server].map(|end| resolved.own_address(end.ip()));
    // A link-local address is subject to its container's policies, but matches no selector in the
    // rules of the other end. So it is replaced with the container's address for one end at a time.
    let owners = ends.map(|end| {
        let owner = workloads
            .here
            .iter()
            .find(|container| container.link_local() == end);
        owner
            .and_then(|owner| owner.addresses.last().copied())
            .unwrap_or(end)
    });
    let port = known.map(|known| (known, server.port()));
    let policies = resolved.for_client(client.ip());
    let deny = |client, server| {
        Connection {
            client,
            server,
            port,
        }
        .evaluate(&policies)
        .err()
    };
    let [source, destination] = ends;
    let [source_owner, destination_owner] = owners;
    let denial = deny(source_owner, destination).or_else(|| deny(source, destination_owner));
    // The policies come first, because networks let a connection to a VIP pass.
    let denial = denial
        .map(|denial| (denial.direction, denial.policies.join(", ")))
        .or_else(|| resolved.networks.denial(source, destination));
    let (policy, direction) = match denial {
        Some((direction, policy)) => (policy, direction.as_str()),
        None => (UNKNOWN.to_owned(), UNKNOWN),
    };

    let [from, to] = owners.map(|end| {
        resolved
            .name_of(end, workloads, engine.pods())
            .chars()
            .take(TEXT_LIMIT)
            .collect()
    });
    let port = match known {
        Some(Protocol::Tcp) => server.port().to_string(),
        Some(known) => format!("{}/{}", server.port(), known.as_str().to_lowercase()),
        None if ICMP.contains(&protocol) => "icmp".to_owned(),
        None => format!("protocol {protocol}"),
    };
    DeniedConnection {
        time: time.to_owned(),
        from,
        to,
        port,
        from_port: client.port(),
        policy: policy.chars().take(TEXT_LIMIT).collect(),
        direction: direction.to_owned(),
        host: host.to_owned(),
    }
}
