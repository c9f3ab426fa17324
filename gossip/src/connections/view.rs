//! Read-only snapshots of connections, for `weft status`.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::Link;
use crate::dialer::{Candidate, Dialer, Key};
use crate::error::ConnectionError;
use crate::event::ConnectionId;
use crate::peer::PeerName;
use crate::target::TransportKind;

/// The state of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectionState {
    /// Dialling, or in the handshake.
    Connecting,
    /// A session is open on the connection.
    Established,
    /// Waiting for the next attempt.
    Retrying,
    /// The dial failed because the target's address leads back to this router.
    Failed,
}

/// The status of a session, or of a dial target that has no session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConnectionView {
    /// The ID of the connection or of the dial in progress; `None` while waiting to retry.
    pub connection: Option<ConnectionId>,
    /// The target as configured, or the remote address.
    pub address: String,
    /// The remote address that the session uses now; `None` without a session.
    pub remote: Option<SocketAddr>,
    /// TCP or QUIC.
    pub transport: TransportKind,
    /// Whether this router initiated the connection.
    pub outbound: bool,
    /// The state of the connection.
    pub state: ConnectionState,
    /// The remote peer, if known.
    pub peer: Option<PeerName>,
    /// The latest RTT sample.
    pub rtt: Option<Duration>,
    /// The latest error.
    pub error: Option<ConnectionError>,
    /// Whether dials have been failing for more than a second. The delay allows for a router that is still starting.
    pub unreachable: bool,
    /// When the next attempt is due.
    pub retry_at: Option<Instant>,
    /// The session ID, which is the same on both sides.
    pub session: Option<u64>,
    /// The protocol version that the session uses.
    pub version: Option<u16>,
    /// Whether this is a configured target, rather than a discovered peer.
    pub target: bool,
}

/// All dials in progress or scheduled, except those to vacant targets.
pub(super) fn of_candidates(dialer: &Dialer) -> impl Iterator<Item = ConnectionView> {
    let vacant = dialer.vacant_targets();
    let mut targets = dialer.targets();
    targets.retain(|target| !vacant.contains(target));
    let candidates = dialer.candidates().filter(move |(key, candidate)| {
        // A discovered peer whose address is also a configured target is listed only once, as the target.
        let doubled = candidate.dial_target().is_some_and(|dial_target| targets.contains(dial_target));
        !candidate.is_vacant && (matches!(key, Key::Target(_)) || !doubled)
    });
    candidates.filter_map(|(key, candidate)| of_candidate(dialer, key, candidate))
}

pub(super) fn of_session(link: &Link) -> ConnectionView {
    let target = if let Some(Key::Target(target)) = &link.key { Some(target.to_string()) } else { None };
    ConnectionView {
        connection: Some(link.handle.connection),
        target: target.is_some(),
        address: target.unwrap_or_else(|| link.connected.remote.to_string()),
        remote: Some(link.connected.remote),
        transport: link.connected.transport(),
        outbound: link.key.is_some(),
        state: ConnectionState::Established,
        peer: Some(link.handle.peer),
        rtt: link.liveness.rtt(),
        error: None,
        unreachable: false,
        retry_at: None,
        session: Some(link.session.id),
        version: Some(link.session.version),
    }
}

fn of_candidate(dialer: &Dialer, key: &Key, candidate: &Candidate) -> Option<ConnectionView> {
    let (attempt, due) = (candidate.attempt, dialer.due_of(key));
    if attempt.is_none() && due.is_none() {
        return None; // The peer's session is listed instead.
    }
    let state = match attempt {
        Some(_) => ConnectionState::Connecting,
        None if candidate.ourselves => ConnectionState::Failed,
        None => ConnectionState::Retrying,
    };
    Some(ConnectionView {
        connection: attempt,
        target: matches!(key, Key::Target(_)),
        address: candidate.dial_target()?.to_string(),
        remote: None,
        transport: candidate.dial_target()?.transport(),
        outbound: true,
        state,
        peer: candidate.peer,
        rtt: None,
        error: candidate.error.clone(),
        unreachable: candidate.reported.is_some(),
        retry_at: due,
        session: None,
        version: None,
    })
}
