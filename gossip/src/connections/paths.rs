//! Chooses among the sessions with one peer. The *active* one carries the gossip, and the data
//! plane sends the containers' frames to the same address.
//!
//! Both sides switch to the cheapest session, or among equals to the newest, once it has answered a
//! ping. The peer with the lower name closes the others. A session stays open throughout, so
//! neither side reports the other as lost.

use std::cmp::Reverse;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::{Connections, Link, SessionHandle};
use crate::addresses::Cost;
use crate::event::ConnectionId;
use crate::peer::PeerName;
use crate::target::Target;

/// How long a session may answer while its path carries no frames. After that, the dialer avoids
/// the path for a while. A path that has failed altogether loses its session before this timeout,
/// and so may be used again as soon as it recovers.
const FRAMES_TIMEOUT: Duration = Duration::from_secs(5);

/// The extra time that the active session gets to answer when a worse one opens.
const ACTIVE_GRACE: Duration = Duration::from_secs(1);

/// Whether frames pass on the path of a session. A firewall may open its TCP port, but not the UDP
/// port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Frames {
    Pass,
    /// They are being lost. Unless they pass again by this deadline, the path becomes `Broken`.
    Lost(Instant),
    /// The session ranks as `Cost::BROKEN`, so that one on another path replaces it.
    Broken,
}

impl Frames {
    pub(super) fn deadline(self) -> Option<Instant> {
        if let Self::Lost(deadline) = self {
            Some(deadline)
        } else {
            None
        }
    }
}

impl Link {
    fn has_same_path(&self, other: &Self) -> bool {
        let local_ip = |link: &Self| link.connected.local.map(|local| local.ip());
        self.connected.remote.ip() == other.connected.remote.ip()
            && local_ip(self) == local_ip(other)
    }

    fn rank(&self) -> Cost {
        if self.frames == Frames::Broken {
            Cost::BROKEN
        } else {
            self.cost
        }
    }
}

impl Connections {
    /// Handles a session that has just opened. `replaces_broken` means that the peer has dialled it
    /// because no frames pass on the path of the active one.
    pub(super) fn compare_with_active(
        &mut self,
        new: SessionHandle,
        replaces_broken: bool,
        now: Instant,
    ) {
        let Some((active, link)) = self.link(new.peer).zip(self.links.get(&new.connection)) else {
            return;
        };
        let connection = active.handle.connection;
        if connection == new.connection {
            self.follow_active(new.peer, now);
        } else if replaces_broken && !active.has_same_path(link) {
            self.give_up_path(connection, now);
        } else if active.rank() < link.rank() && !active.liveness.is_suspect() {
            // The peer may have dialled a worse path because it has lost this one.
            self.ping(connection, |liveness| liveness.verify(ACTIVE_GRACE, now));
        }
    }

    /// Makes the best session the active one, once it is known to work.
    pub(super) fn choose_session(&mut self, name: PeerName, now: Instant) {
        let Some(peer) = self.peers.get_mut(&name) else {
            return;
        };
        if peer.connections.len() <= 1 {
            return;
        }

        // The best goes last, because the last of `peer.connections` is the active session. A
        // higher ID is a newer connection.
        let mut ranked = peer.connections.clone();
        ranked.sort_by_key(|id| (Reverse(self.links[id].rank()), *id));
        let Some((best, others)) = ranked.split_last() else {
            return;
        };
        let liveness = &self.links[best].liveness;
        if liveness.rtt().is_none() || liveness.is_suspect() {
            return;
        }

        let has_moved = peer.connections.last() != Some(best);
        peer.connections.clone_from(&ranked);
        // The first report waits for the peer's record. This one only announces a switch.
        if peer.reported.is_some() {
            self.report_established(name);
        }
        if has_moved {
            self.follow_active(name, now);
        }

        // If both sides closed sessions, each could close the one that the other has chosen.
        if self.me < name {
            for other in others {
                let reason = "replaced by another session with the same peer".into();
                self.end(*other, &reason, now);
            }
        }
    }

    /// Tells the dialer the address and the cost of the active session.
    pub(super) fn follow_active(&mut self, peer: PeerName, now: Instant) {
        let Some(link) = self.link(peer) else { return };
        let address = SocketAddr::new(link.connected.remote.ip().to_canonical(), link.dial_port);
        let target = if link.handle.is_cross_site {
            Target::quic(address)
        } else {
            Target::tcp(address)
        };
        let cost = link.rank();
        let connector = &mut self.connector;
        if connector.discovery && address.port() != 0 {
            connector.dialer.set_last_used(peer, target);
        }
        connector
            .dialer
            .peer_connected(peer, cost, &mut connector.entropy, now);
    }

    /// Notes whether frames pass on the path of the active session.
    pub(crate) fn report_frames(
        &mut self,
        peer: PeerName,
        do_pass: bool,
        extra_timeout: Duration,
        now: Instant,
    ) {
        let Some(SessionHandle { connection, .. }) = self.session(peer) else {
            return;
        };
        let Some(link) = self.links.get_mut(&connection) else {
            return;
        };
        // An unranked session never moves to another path.
        if link.cost == Cost::UNRANKED {
            return;
        }

        let before = link.frames;
        if do_pass {
            link.frames = Frames::Pass;
            if before == Frames::Broken {
                self.follow_active(peer, now);
            }
        } else if before == Frames::Pass {
            link.frames = Frames::Lost(now + FRAMES_TIMEOUT + extra_timeout);
            self.reschedule(connection);
        }
    }

    pub(super) fn check_frames(&mut self, connection: ConnectionId, now: Instant) {
        let deadline = self
            .links
            .get(&connection)
            .and_then(|link| link.frames.deadline());
        if deadline.is_some_and(|deadline| deadline <= now) {
            self.give_up_path(connection, now);
        }
    }

    /// Lets a session on any other path replace this one. Until then it goes on carrying gossip.
    fn give_up_path(&mut self, connection: ConnectionId, now: Instant) {
        let Some(link) = self.links.get_mut(&connection) else {
            return;
        };
        if link.frames == Frames::Broken {
            return;
        }

        link.frames = Frames::Broken;
        let peer = link.handle.peer;
        let active = self.session(peer);
        if active.is_some_and(|active| active.connection == connection) {
            self.connector.dialer.avoid_last_used(peer, now);
            self.follow_active(peer, now);
        }
    }
}
