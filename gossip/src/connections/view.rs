//! Connections as plain values, for people and for `weft status`.

use std::time::{Duration, Instant};

use super::links::{Link, Links};
use crate::dialer::{Candidate, Dialer, Key};
use crate::event::ConnectionId;
use crate::peer::PeerName;
use crate::target::TransportKind;

/// The state of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectionState {
    /// Dialling, or in the handshake.
    Connecting,
    /// There is a session.
    Established,
    /// Waiting for the next attempt.
    Retrying,
    /// Further attempts are pointless: the target is this router itself.
    Failed,
}

/// One session, or one target without a session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConnectionView {
    /// The connection or attempt, if there is one now.
    pub connection: Option<ConnectionId>,
    /// The target as it was given, or the remote address.
    pub address: String,
    /// What carries it.
    pub transport: TransportKind,
    /// Whether we dialled.
    pub outbound: bool,
    /// Its state.
    pub state: ConnectionState,
    /// The peer at the other end, as far as known.
    pub peer: Option<PeerName>,
    /// The last measured round trip.
    pub rtt: Option<Duration>,
    /// What went wrong last.
    pub error: Option<String>,
    /// Whether attempts have failed for more than a second. Before that, the other router may only have started later.
    pub unreachable: bool,
    /// When the next attempt is due.
    pub retry_at: Option<Instant>,
    /// The session, by the number that both ends know.
    pub session: Option<u64>,
    /// The protocol version that the session uses.
    pub version: Option<u16>,
    /// Whether the user gave this as a target.
    pub target: bool,
}

/// All sessions, and everything that is being dialled or waits to be dialled.
pub(super) fn all<'a>(links: &'a Links, dialer: &'a Dialer) -> impl Iterator<Item = ConnectionView> {
    let sessions = links.iter().filter_map(|(connection, link)| view_session(connection, link));
    let targets = dialer.targets();
    let candidates = dialer.candidates().filter(move |(key, candidate)| {
        // A peer that is also a target is shown once: as the target.
        let doubled = candidate.place().is_some_and(|place| targets.contains(place));
        matches!(key, Key::Target(_)) || !doubled
    });
    sessions.chain(candidates.filter_map(|(key, candidate)| view_candidate(key, candidate)))
}

fn view_session(connection: ConnectionId, link: &Link) -> Option<ConnectionView> {
    let live = link.live()?;
    let target = if let Some(Key::Target(target)) = &link.key { Some(target.to_string()) } else { None };
    Some(ConnectionView {
        connection: Some(connection),
        target: target.is_some(),
        address: target.or_else(|| Some(link.remote()?.to_string())).unwrap_or_default(),
        transport: link.connected?.transport(),
        outbound: link.outbound(),
        state: ConnectionState::Established,
        peer: Some(live.peer),
        rtt: live.liveness.rtt(),
        error: None,
        unreachable: false,
        retry_at: None,
        session: Some(live.session.id()),
        version: Some(live.session.version()),
    })
}

fn view_candidate(key: &Key, candidate: &Candidate) -> Option<ConnectionView> {
    let (attempt, due) = (candidate.attempt(), candidate.due());
    if attempt.is_none() && due.is_none() {
        return None; // its peer has a session, which is shown
    }
    let state = match attempt {
        Some(_) => ConnectionState::Connecting,
        None if candidate.is_ourselves() => ConnectionState::Failed,
        None => ConnectionState::Retrying,
    };
    Some(ConnectionView {
        connection: attempt,
        target: matches!(key, Key::Target(_)),
        address: candidate.place()?.to_string(),
        transport: candidate.place()?.transport(),
        outbound: true,
        state,
        peer: candidate.peer(),
        rtt: None,
        error: candidate.error().map(str::to_owned),
        unreachable: candidate.is_unreachable(),
        retry_at: due,
        session: None,
        version: None,
    })
}
