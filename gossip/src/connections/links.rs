//! The table of connections: how far each is, how much it still has to write, and when something about it is due.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use crate::alarms::Alarms;
use crate::dialer::Key;
use crate::event::{Connected, ConnectionId};
use crate::hello::Introduction;
use crate::liveness::Liveness;
use crate::peer::PeerName;
use crate::session::Session;

/// A handshake must end within this time, and the peer's record must follow within it.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The shell answers a dial within 5 s. Should it ever fail to, the mesh does not wait longer than this.
const DIAL_TIMEOUT: Duration = Duration::from_secs(10);
/// With more bytes than this waiting to be written, a peer is slow: it gets no more updates…
const SLOW_AT: usize = 512 << 10;
/// …until fewer than this are waiting. (More than the shell leaves unreported: [`UNREPORTED`](crate::UNREPORTED).)
const DRAINED_AT: usize = 64 << 10;

/// How far a connection is.
pub(super) enum Phase {
    /// The shell is dialling.
    Dialing,
    /// The handshake is in progress.
    Handshake(Session),
    /// The other side uses the identity of a peer that has a session; that session is being tested.
    Held { session: Session, introduction: Box<Introduction> },
    /// There is a session.
    Live(Live),
}

pub(super) struct Live {
    pub(super) session: Session,
    pub(super) peer: PeerName,
    pub(super) liveness: Liveness,
}

/// One connection, or the attempt to make one.
pub(super) struct Link {
    /// None while it is dialled.
    pub(super) connected: Option<Connected>,
    /// What was dialled; none if the other side dialled.
    pub(super) key: Option<Key>,
    pub(super) phase: Phase,
    /// When the present phase began, and when it must end; none for a session in use.
    pub(super) since: Instant,
    pub(super) deadline: Option<Instant>,
    /// How long the kernels needed to connect: one round trip.
    pub(super) connect: Duration,
    queued: usize,
    slow: bool,
}

impl Link {
    pub(super) fn dialing(key: Key, now: Instant) -> Self {
        Self {
            connected: None,
            key: Some(key),
            phase: Phase::Dialing,
            since: now,
            deadline: Some(now + DIAL_TIMEOUT),
            connect: Duration::ZERO,
            queued: 0,
            slow: false,
        }
    }

    pub(super) fn accepted(connected: Connected, session: Session, now: Instant) -> Self {
        Self {
            connected: Some(connected),
            key: None,
            phase: Phase::Handshake(session),
            since: now,
            deadline: Some(now + HANDSHAKE_TIMEOUT),
            connect: Duration::ZERO,
            queued: 0,
            slow: false,
        }
    }

    /// The dial succeeded: the handshake begins.
    pub(super) fn dialed(&mut self, connected: Connected, session: Session, now: Instant) {
        self.connected = Some(connected);
        self.phase = Phase::Handshake(session);
        self.connect = now.saturating_duration_since(self.since);
        (self.since, self.deadline) = (now, Some(now + HANDSHAKE_TIMEOUT));
    }

    pub(super) fn remote(&self) -> Option<SocketAddr> {
        self.connected.map(|connected| connected.remote)
    }

    pub(super) fn local(&self) -> Option<SocketAddr> {
        self.connected?.local
    }

    pub(super) fn outbound(&self) -> bool {
        self.key.is_some()
    }

    pub(super) fn live(&self) -> Option<&Live> {
        if let Phase::Live(live) = &self.phase { Some(live) } else { None }
    }

    pub(super) fn live_mut(&mut self) -> Option<&mut Live> {
        if let Phase::Live(live) = &mut self.phase { Some(live) } else { None }
    }

    pub(super) fn session_mut(&mut self) -> Option<&mut Session> {
        match &mut self.phase {
            Phase::Dialing => None,
            Phase::Handshake(session) | Phase::Held { session, .. } => Some(session),
            Phase::Live(live) => Some(&mut live.session),
        }
    }

    /// When something about this connection is due.
    fn due(&self) -> Option<Instant> {
        let silence = self.live().map(|live| live.liveness.due());
        [self.deadline, silence].into_iter().flatten().min()
    }

    /// The bytes to be written; they count as queued until the shell says otherwise.
    pub(super) fn take_output(&mut self) -> Option<Vec<u8>> {
        let bytes = self.session_mut()?.take_output()?;
        self.queued += bytes.len();
        Some(bytes)
    }

    /// Says whether the other side reads too slowly to be sent updates. It then needs a repair once it has caught up.
    pub(super) fn is_slow(&mut self) -> bool {
        self.slow |= self.queued > SLOW_AT;
        self.slow
    }

    /// Notes how much is still to be written; true if a slow peer has caught up.
    pub(super) fn drained_to(&mut self, queued: usize) -> bool {
        self.queued = queued;
        queued < DRAINED_AT && std::mem::take(&mut self.slow)
    }
}

/// All connections by number.
#[derive(Default)]
pub(super) struct Links {
    links: BTreeMap<ConnectionId, Link>,
    /// When to look at each connection. An entry may be too early, and is then planned anew.
    timers: Alarms<ConnectionId>,
    last: u64,
}

impl Links {
    pub(super) fn insert(&mut self, link: Link) -> ConnectionId {
        self.last += 1;
        let connection = ConnectionId(self.last);
        self.links.insert(connection, link);
        self.plan(connection);
        connection
    }

    pub(super) fn get(&self, connection: ConnectionId) -> Option<&Link> {
        self.links.get(&connection)
    }

    pub(super) fn get_mut(&mut self, connection: ConnectionId) -> Option<&mut Link> {
        self.links.get_mut(&connection)
    }

    pub(super) fn live_mut(&mut self, connection: ConnectionId) -> Option<&mut Live> {
        self.links.get_mut(&connection)?.live_mut()
    }

    pub(super) fn session_mut(&mut self, connection: ConnectionId) -> Option<&mut Session> {
        self.links.get_mut(&connection)?.session_mut()
    }

    pub(super) fn remove(&mut self, connection: ConnectionId) -> Option<Link> {
        self.links.remove(&connection)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (ConnectionId, &Link)> {
        self.links.iter().map(|(connection, link)| (*connection, link))
    }

    /// Must be called after something about a connection became due earlier than before.
    pub(super) fn plan(&mut self, connection: ConnectionId) {
        self.timers.set(connection, self.links.get(&connection).and_then(Link::due));
    }

    pub(super) fn due(&self) -> Option<Instant> {
        self.timers.next()
    }

    /// The next connection about which something is due. Call `plan` when that is done.
    pub(super) fn next_due(&mut self, now: Instant) -> Option<ConnectionId> {
        while let Some(connection) = self.timers.take_due(now) {
            if self.links.get(&connection).and_then(Link::due).is_some_and(|due| due <= now) {
                return Some(connection);
            }
            self.plan(connection);
        }
        None
    }
}
