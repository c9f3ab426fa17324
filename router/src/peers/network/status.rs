//! The peers, connections and inter-site links in `weft status`.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use weft_api::{
    BadLink, Code, Connection, ConnectionState, Datapath, Direction, Peer, Problem, Transport,
};
use weft_gossip::{ConnectionView, PeerName, Record, TransportKind};
use weft_sleeve::dataplane::Counters;

use super::{Network, refusals};
use crate::peers::datapath::{self, Datapaths};
use crate::peers::entries::{Endpoint, HostProblems, LinkQuality, RelayedPeer, Software};

/// The number of reachable peers up to which the sessions between them are listed. Above it they
/// are left out, because their number grows with the square of the peers.
const LINKED_PEERS: usize = 64;

/// The datapath to a peer, as `weft status` presents it.
#[derive(Default)]
pub(crate) struct Reach {
    pub(crate) datapath: Option<Datapath>,
    /// The relays, in order; empty for a direct path.
    pub(crate) path: Vec<PeerName>,
    reason: Option<String>,
    pub(crate) mtu: Option<u32>,
    round_trip: Option<Duration>,
    loss: Option<f64>,
}

impl Reach {
    /// Returns how frames reach a peer.
    pub(crate) fn of(name: PeerName, datapaths: &Datapaths) -> Self {
        let Some(peer) = datapaths.peer(name) else {
            return Self::default();
        };
        let (datapath, path) = match &peer.choice().datapath {
            Some(datapath::Datapath::Native) => (Some(Datapath::Native), Vec::new()),
            Some(datapath::Datapath::Fastpath) => (Some(Datapath::Fastpath), Vec::new()),
            Some(datapath::Datapath::Sleeve(path)) => {
                (Some(Datapath::Sleeve), path.relays().to_vec())
            }
            None => (None, Vec::new()),
        };
        Self {
            datapath,
            path,
            reason: Some(peer.choice().reason.to_string()),
            mtu: peer.mtu(datapaths.config()).map(u32::from),
            round_trip: peer.round_trip(),
            loss: peer.loss().map(|percent| f64::from(percent) / 100.0),
        }
    }
}

/// Returns every session, and every target that is being dialled.
pub(crate) fn connections(network: &Network, now: Instant) -> Vec<Connection> {
    network
        .mesh
        .connections()
        .map(|view| connection(network, view, now))
        .collect()
}

fn connection(network: &Network, view: ConnectionView, now: Instant) -> Connection {
    let state = match view.state {
        weft_gossip::ConnectionState::Connecting => ConnectionState::Connecting,
        weft_gossip::ConnectionState::Established => ConnectionState::Established,
        weft_gossip::ConnectionState::Retrying => ConnectionState::Retrying,
        weft_gossip::ConnectionState::Failed => ConnectionState::Failed,
    };
    let peer = view.peer;
    let reached = peer
        .filter(|_| state == ConnectionState::Established)
        .map(|name| Reach::of(name, &network.forwarding.datapaths));
    let Reach {
        datapath,
        reason,
        mtu,
        round_trip,
        ..
    } = reached.unwrap_or_default();
    Connection {
        address: view.address,
        remote: view.remote.map(|remote| remote.to_string()),
        transport: match view.transport {
            TransportKind::Tcp => Transport::Tcp,
            TransportKind::Quic => Transport::Quic,
        },
        direction: if view.outbound {
            Direction::Outbound
        } else {
            Direction::Inbound
        },
        state,
        peer: peer.map(|name| name.to_string()),
        nickname: peer.map(|peer| {
            network
                .mesh
                .record(peer)
                .map(|record| record.nickname.clone())
                .unwrap_or_default()
        }),
        datapath,
        reason,
        encrypted: datapath == Some(Datapath::Sleeve),
        mtu,
        rtt_us: round_trip.or(view.rtt).map(microseconds),
        error: view.error.as_ref().map(|error| network.explain(error)),
        error_code: view.error.as_ref().map(refusals::dial_error),
        retry_in_ms: view
            .retry_at
            .map(|at| milliseconds(at.saturating_duration_since(now))),
    }
}

/// Returns every peer, with its sleeve counters.
pub(crate) fn peers(network: &Network, counters: &Counters, now: Instant) -> Vec<Peer> {
    let reachable: Vec<PeerName> = network.reachable().collect();
    let linked = if reachable.len() <= LINKED_PEERS {
        &reachable[..]
    } else {
        &[]
    };
    network
        .mesh
        .records()
        .map(|record| peer(network, record, linked, counters, now))
        .collect()
}

/// Describes a peer, with its sessions to the peers in `linked`.
fn peer(
    network: &Network,
    record: &Record,
    linked: &[PeerName],
    counters: &Counters,
    now: Instant,
) -> Peer {
    let Reach {
        datapath,
        path,
        reason,
        mtu,
        round_trip,
        loss,
    } = Reach::of(record.name, &network.forwarding.datapaths);
    let reachable = network.mesh.reaches(record.name);
    let mut links = Vec::new();
    for &other in linked {
        if reachable && other != record.name && network.mesh.connected(record.name, other) {
            links.push(other.to_string());
        }
    }
    if network.mesh.has_session(record.name) {
        links.push(network.settings.me.to_string());
    }

    // Frames and gossip can take different paths. The gossip path is shown only if there is no
    // datapath.
    let relays = if path.is_empty() && datapath.is_none() {
        network.mesh.relays(record.name)
    } else {
        path
    };
    let sleeve = counters.sessions.get(&record.name);

    // A reachable peer without a direct session has no last-heard time. Other peers monitor it, so
    // report `now`.
    let contact = if reachable {
        network.mesh.last_heard(record.name).or(Some(now))
    } else {
        network.mesh.lost_since(record.name)
    };
    Peer {
        name: record.name.to_string(),
        nickname: record.nickname.clone(),
        site: record.site.clone(),
        role: network.role(record.name),
        version: Software::version_of(record),
        problems: if reachable {
            HostProblems::of(record)
        } else {
            Vec::new()
        },
        reachable,
        hops: reachable.then(|| {
            u32::try_from(relays.len())
                .unwrap_or(u32::MAX)
                .saturating_add(1)
        }),
        via: relays.first().map(ToString::to_string),
        path: relays.iter().map(ToString::to_string).collect(),
        links,
        missing_links: record
            .missing_sessions()
            .map(|peer| peer.to_string())
            .collect(),
        relayed: record
            .entries
            .readable::<RelayedPeer>()
            .map(|(peer, _)| peer.to_string())
            .collect(),
        gateway: record.gateway.is_some(),
        underlay_addresses: underlay_addresses(record),
        datapath,
        reason,
        mtu,
        rtt_us: round_trip.map(microseconds),
        loss,
        cipher: network
            .forwarding
            .datapaths
            .peer(record.name)
            .and_then(datapath::Peer::suite)
            .map(|suite| suite.to_string()),
        sent_bytes: sleeve.map(|session| session.sent_bytes),
        received_bytes: sleeve.map(|session| session.received_bytes),
        bridge_addresses: Vec::from_iter(network.bridge(record.name).unwrap_or_default().addresses),
        exposed: network
            .bridge(record.name)
            .is_some_and(|bridge| bridge.is_exposed),
        address: network
            .forwarding
            .address(record.name)
            .filter(|_| datapath.is_some() && relays.is_empty()),
        relay_reason: relays.first().and_then(|_| relay_reason(network, record)),
        last_contact_ms: contact.map(|at| milliseconds(now.saturating_duration_since(at))),
    }
}

/// Says why a peer is relayed; `None` if the two routers never have a direct path.
fn relay_reason(network: &Network, record: &Record) -> Option<String> {
    let are_gateways = network.settings.gateway && record.gateway.is_some();
    if network.is_in_other_site(record.name) && !are_gateways {
        return None;
    }
    let Some(session) = network.mesh.session_address(record.name) else {
        let failed = network.mesh.failed_addresses(record.name);
        let failed = Vec::from_iter(failed.iter().map(ToString::to_string));
        let tried = if failed.is_empty() {
            String::new()
        } else {
            format!(" (tried {})", failed.join(", "))
        };
        return Some(format!(
            "neither router has reached the other's mesh port{tried}"
        ));
    };
    if network.forwarding.datapaths.peer(record.name)?.is_relayed() {
        let address = session.ip();
        Some(format!("{address} answers, but no frames pass over UDP"))
    } else {
        Some("the direct link is slower or loses more".to_owned())
    }
}

/// Returns this site's lossy or slow inter-site links, for `weft status`.
pub(crate) fn bad_links(network: &Network) -> Vec<BadLink> {
    let links = bad_links_here(network).map(|(here, there, quality)| BadLink {
        from: network.nickname(here),
        from_peer: here.to_string(),
        to: there.nickname.clone(),
        to_peer: there.name.to_string(),
        site: there.site.clone(),
        rtt_us: u64::from(quality.round_trip) * 1000,
        loss: f64::from(quality.loss) / 100.0,
    });
    links.collect()
}

/// Returns this site's lossy or slow inter-site links, each with its local and its remote gateway.
pub(super) fn bad_links_here(
    network: &Network,
) -> impl Iterator<Item = (PeerName, &Record, LinkQuality)> {
    let both_ways = network
        .forwarding
        .site_links
        .degraded()
        .flat_map(|([one, two], quality)| [(one, two, quality), (two, one, quality)]);
    let from_here = both_ways.filter(|(here, ..)| !network.is_in_other_site(*here));
    from_here
        .filter_map(|(here, there, quality)| Some((here, network.mesh.record(there)?, quality)))
}

/// Describes each reachable peer that uses a different IPv6 prefix. Prefixes are not gossiped, so
/// this compares one endpoint's IPv6 address with what our prefix derives from its IPv4 address.
pub(crate) fn other_prefixes(network: &Network) -> Vec<Problem> {
    let reachable = network
        .mesh
        .records()
        .filter(|record| network.mesh.reaches(record.name));
    reachable
        .filter_map(|record| other_prefix(network, record))
        .collect()
}

fn other_prefix(network: &Network, record: &Record) -> Option<Problem> {
    let range = network.settings.range?;
    let allocated = |address: &IpAddr| match address {
        IpAddr::V4(four) => Some(*four).filter(|four| range.contains(four)),
        IpAddr::V6(_) => None,
    };
    let (four, there) = record
        .entries
        .readable::<Endpoint>()
        .find_map(|(_, endpoint)| {
            let all = &endpoint.addresses;
            Some((
                all.iter().find_map(allocated)?,
                all.iter().copied().find(IpAddr::is_ipv6),
            ))
        })?;
    let here = network
        .settings
        .ipv6
        .and_then(|ipv6| ipv6.of(four.into()))
        .map(|net| IpAddr::V6(net.addr()));
    if there == here {
        return None;
    }

    let describe = |six: Option<IpAddr>| six.map_or("none".to_owned(), |six| six.to_string());
    let there = describe(there);
    let here = describe(here);
    let text = format!(
        "{}: the IPv6 address of {four} is {there} there, but {here} here",
        record.nickname
    );
    let remedy = format!(
        "give all routers the same {}",
        network.settings.host.setting("ipv6-prefix")
    );
    let problem = Problem::warning(Code::SettingMismatch, &record.nickname, text, remedy);
    Some(problem.about([record.name]))
}

fn milliseconds(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

pub(crate) fn microseconds(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

/// Returns the addresses at which other hosts may reach the host of a record.
pub(crate) fn underlay_addresses(record: &Record) -> Vec<IpAddr> {
    record.contacts().iter().map(|socket| socket.ip()).collect()
}
