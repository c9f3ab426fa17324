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
    /// Whether dials have been failing for more than a second. The delay allows for a router that
    /// is still starting.
    pub unreachable: bool,
    /// When the next attempt is due.
    pub retry_at: Option<Instant>,
    /// The session ID, which is the same on both sides.
    pub session: Option<u64>,
    /// The protocol version that the session uses.
    pub version: Option<u16>,
    /// Whether this is a configured target or an address from a join token, rather than a
    /// discovered peer.
    pub target: bool,
}

/// The dials in progress or scheduled: one for each target, unless its peer has left the mesh (it
/// is *vacant*), and one for each peer without a session.
pub(super) fn of_candidates(dialer: &Dialer) -> impl Iterator<Item = ConnectionView> {
    let targets = dialer.targets_where(|candidate| !candidate.is_vacant);
    let is_listed = |(key, candidate): &(&Key, &Candidate)| {
        let is_pending = candidate.attempt.is_some() || dialer.due_of(key).is_some();
        is_pending && !candidate.is_vacant && dialer.session_cost(key).is_none()
    };
    let listed: Vec<_> = dialer.candidates().filter(is_listed).collect();

    // The keys are sorted, so a group is one target, or all addresses of one peer.
    let groups = listed
        .chunk_by(|(key, one), (_, two)| matches!(key, Key::Peer(..)) && one.peer == two.peer);
    let mut views = Vec::new();
    for group in groups {
        // Show the most informative address: one that has refused us, or else the last that worked.
        let shown = group
            .iter()
            .max_by_key(|(key, one)| (one.is_refused(), dialer.is_last_used(key)));
        // A discovered peer whose address is also a target is listed only once, as the target.
        if let Some((key, candidate)) = shown
            && (matches!(key, Key::Target(_)) || !targets.contains(key.target()))
        {
            views.push(of_candidate(dialer, key, candidate));
        }
    }
    views.into_iter()
}

pub(super) fn of_session(link: &Link) -> ConnectionView {
    let target = if let Some(Key::Target(target)) = &link.key {
        Some(target.to_string())
    } else {
        None
    };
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

fn of_candidate(dialer: &Dialer, key: &Key, candidate: &Candidate) -> ConnectionView {
    let attempt = candidate.attempt;
    let state = match attempt {
        Some(_) => ConnectionState::Connecting,
        None if candidate.ourselves => ConnectionState::Failed,
        None => ConnectionState::Retrying,
    };
    ConnectionView {
        connection: attempt,
        target: matches!(key, Key::Target(_)),
        address: key.target().to_string(),
        remote: None,
        transport: key.target().transport(),
        outbound: true,
        state,
        peer: candidate.peer,
        rtt: None,
        error: candidate.error.clone(),
        unreachable: candidate.reported.is_some(),
        retry_at: dialer.due_of(key),
        session: None,
        version: None,
    }
}
