//! The other routers as `weft status` shows them.

use std::time::{Duration, Instant};

use weft_api::{Carrier, Connection, ConnectionState, Direction, Peer, Transport};
use weft_gossip::{ConnectionView, PeerName, Record, TransportKind};

use super::Network;
use crate::carrier;
use crate::dataplane::Counters;
use crate::facts::NoFrames;

/// How frames reach a peer, with the types of the status document.
#[derive(Default)]
pub(in crate::node) struct Reach {
    pub(in crate::node) carrier: Option<Carrier>,
    pub(in crate::node) path: Vec<PeerName>,
    reason: Option<String>,
    pub(in crate::node) mtu: Option<u32>,
    round_trip: Option<Duration>,
    loss: Option<f64>,
}

impl Network {
    /// Returns every session, and every target that is being dialled.
    pub(in crate::node) fn connections(&self, now: Instant) -> Vec<Connection> {
        self.mesh.connections().map(|view| self.connection(view, now)).collect()
    }

    fn connection(&self, view: ConnectionView, now: Instant) -> Connection {
        let state = match view.state {
            weft_gossip::ConnectionState::Connecting => ConnectionState::Connecting,
            weft_gossip::ConnectionState::Established => ConnectionState::Established,
            weft_gossip::ConnectionState::Retrying => ConnectionState::Retrying,
            weft_gossip::ConnectionState::Failed => ConnectionState::Failed,
        };
        let peer = view.peer;
        let reached = peer.filter(|_| state == ConnectionState::Established).map(|name| self.reached(name));
        let Reach { carrier, reason, mtu, round_trip, .. } = reached.unwrap_or_default();
        Connection {
            address: view.address,
            transport: match view.transport {
                TransportKind::Tcp => Transport::Tcp,
                TransportKind::Quic => Transport::Quic,
            },
            direction: if view.outbound { Direction::Outbound } else { Direction::Inbound },
            state,
            peer: peer.map(|name| name.to_string()),
            nickname: peer
                .map(|peer| self.mesh.record(peer).map(|record| record.nickname.clone()).unwrap_or_default()),
            carrier,
            reason,
            encrypted: carrier == Some(Carrier::Sleeve),
            mtu,
            rtt_us: round_trip.or(view.rtt).map(microseconds),
            error: view.error,
            retry_in_ms: view.retry_at.map(|at| milliseconds(at.saturating_duration_since(now))),
        }
    }

    /// Returns how frames reach a peer.
    pub(in crate::node) fn reached(&self, name: PeerName) -> Reach {
        let Some(peer) = self.carriers.peer(name) else { return Reach::default() };
        let (carrier, path) = match &peer.choice().carrier {
            Some(carrier::Carrier::Direct) => (Some(Carrier::Direct), Vec::new()),
            Some(carrier::Carrier::Fastpath) => (Some(Carrier::Fastpath), Vec::new()),
            Some(carrier::Carrier::Sleeve(path)) => (Some(Carrier::Sleeve), path.relays().to_vec()),
            None => (None, Vec::new()),
        };
        Reach {
            carrier,
            path,
            reason: Some(peer.choice().reason.to_string()),
            mtu: peer.mtu(self.carriers.config()).map(u32::from),
            round_trip: peer.round_trip(),
            loss: peer.loss().map(|percent| f64::from(percent) / 100.0),
        }
    }

    /// Returns every peer, with what sleeve has counted for it.
    pub(in crate::node) fn peers(&self, counters: &Counters, now: Instant) -> Vec<Peer> {
        self.mesh.records().map(|record| self.peer(record, counters, now)).collect()
    }

    fn peer(&self, record: &Record, counters: &Counters, now: Instant) -> Peer {
        let Reach { carrier, path, reason, mtu, round_trip, loss } = self.reached(record.name);
        let reachable = self.mesh.reaches(record.name);
        let links = self
            .reachable()
            .filter(|other| *other != record.name && self.mesh.connected(record.name, *other));
        let links = links.map(|other| other.to_string());
        let direct = self.mesh.has_session(record.name).then(|| self.settings.me.to_string());
        // The path of frames can differ from that of gossip, which is shown only if there is no carrier.
        let relays = if path.is_empty() && carrier.is_none() { self.mesh.relays(record.name) } else { path };
        let sleeve = counters.sessions.get(&record.name);
        // A peer without a session of its own answers through others, and is asked all the time.
        let contact = if reachable {
            self.mesh.last_heard(record.name).or(Some(now))
        } else {
            self.mesh.lost_since(record.name)
        };
        Peer {
            name: record.name.to_string(),
            nickname: record.nickname.clone(),
            site: record.site.clone(),
            reachable,
            hops: reachable.then(|| u32::try_from(relays.len()).unwrap_or(u32::MAX).saturating_add(1)),
            via: relays.first().map(ToString::to_string),
            path: relays.iter().map(ToString::to_string).collect(),
            links: links.filter(|_| reachable).chain(direct).collect(),
            relayed: record.facts.all::<NoFrames>().map(|(peer, _)| peer.to_string()).collect(),
            gateway: record.gateway.is_some(),
            carrier,
            reason,
            mtu,
            rtt_us: round_trip.map(microseconds),
            loss,
            sent_bytes: sleeve.map(|session| session.sent_bytes),
            received_bytes: sleeve.map(|session| session.received_bytes),
            last_contact_ms: contact.map(|at| milliseconds(now.saturating_duration_since(at))),
        }
    }
}

fn milliseconds(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

pub(in crate::node) fn microseconds(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}
