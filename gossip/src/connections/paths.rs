//! Chooses among the sessions with one peer. The *active* one carries the gossip, and the data
//! plane sends the containers' frames to the same address.
//!
//! Both sides switch to the best session, once it has answered a ping. Among equals, the path in
//! use stays, and on it the newest session wins. The peer with the lower name closes the others. A
//! session stays open throughout, so neither side reports the other as lost.
//!
//! A session on a path that has failed before is first on *probation*: it must answer every ping
//! for a while. So a flapping line gets no traffic.

use std::cmp::Reverse;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use super::{Connections, Link, SessionHandle};
use crate::addresses::{Cost, Rank};
use crate::dialer::Path;
use crate::event::ConnectionId;
use crate::peer::PeerName;
use crate::target::{Target, TransportKind};
use crate::wire::Message;

/// How long a session may answer while its path carries no frames, as when a firewall passes TCP
/// and drops UDP. It exceeds a heartbeat retry (1 s) plus the return to a direct path (3 s).
const FRAMES_TIMEOUT: Duration = Duration::from_secs(5);
/// The same, just after traffic has returned to a path. Probation cannot show that frames pass, so
/// each return to a path with a closed UDP port loses them until this has passed.
const FRAMES_TIMEOUT_ON_RETURN: Duration = Duration::from_millis(500);

/// The extra time to answer for a session on probation, and for the active one when another opens.
const PING_GRACE: Duration = Duration::from_secs(1);

const PROBATION: Duration = Duration::from_secs(15);
const PROBATION_PING_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy)]
pub(super) struct Probation {
    /// The first pong from this time on ends it.
    pub(super) until: Instant,
    pub(super) next_ping: Instant,
}

/// Whether frames pass on the path of a session. A firewall may open its TCP port, but not the UDP
/// port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Frames {
    Pass,
    /// They are being lost. Unless they pass again by this deadline, the path becomes `Broken`.
    Lost(Instant),
    /// The session ranks as `Cost::Broken`, so that one on another path replaces it.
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
    pub(super) fn is_quic_client(&self) -> bool {
        self.key.is_some() && self.connected.transport() == TransportKind::Quic
    }

    pub(super) fn remote_ip(&self) -> IpAddr {
        self.connected.remote.ip().to_canonical()
    }

    fn has_same_path(&self, other: &Self) -> bool {
        let local_ip = |link: &Self| link.connected.local.map(|local| local.ip());
        self.connected.remote.ip() == other.connected.remote.ip()
            && local_ip(self) == local_ip(other)
            && self.seen_as == other.seen_as
    }

    /// Whether this session must be better than `active` to replace it. An unranked one follows the
    /// latest dial.
    fn is_rival_of(&self, active: &Self) -> bool {
        self.cost != Cost::Unranked && !self.has_same_path(active)
    }

    pub(super) fn rank(&self) -> Rank {
        Rank::new(self.current_cost(), self.is_named)
    }

    /// The rank once the path has proved to work.
    fn best_rank(&self) -> Rank {
        Rank::new(self.cost, self.is_named)
    }

    fn current_cost(&self) -> Cost {
        if self.frames == Frames::Broken {
            Cost::Broken
        } else if self.probation.is_some() {
            Cost::LastResort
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
        self.begin_probation(new, now);
        let Some((active, link)) = self.link(new.peer).zip(self.links.get(&new.connection)) else {
            return;
        };
        let connection = active.handle.connection;
        let keeps_active = (active.rank(), false) < (link.rank(), link.is_rival_of(active));
        if connection == new.connection {
            self.follow_active(new.peer, now);
        } else if replaces_broken && !active.has_same_path(link) {
            self.give_up_path(connection, now);
        } else if keeps_active && !active.liveness.is_suspect() {
            // The peer may have dialled another path because it has lost this one.
            self.ping(connection, |liveness| liveness.verify(PING_GRACE, now));
        }
    }

    /// Puts a new session on probation, if it would draw traffic back to a path that has failed.
    fn begin_probation(&mut self, new: SessionHandle, now: Instant) {
        let established = self.link(new.peer).filter(|link| link.deadline.is_none());
        let Some((active, link)) = established.zip(self.links.get(&new.connection)) else {
            return;
        };
        if active.has_same_path(link) && active.frames != Frames::Broken {
            return;
        }
        let active_rank = active.rank();
        let Some(link) = self.links.get_mut(&new.connection) else {
            return;
        };
        let held_until = self.connector.dialer.held_until(new.peer, link.remote_ip());
        if held_until.is_some() && link.best_rank() < active_rank {
            link.deadline = None; // The peer's record has come on the active session.
            link.probation = Some(Probation {
                until: now + PROBATION,
                next_ping: now + PROBATION_PING_INTERVAL,
            });
        }
    }

    pub(super) fn check_probation(&mut self, connection: ConnectionId, now: Instant) {
        let Some(link) = self.links.get_mut(&connection) else {
            return;
        };
        let Some(probation) = link.probation.as_mut().filter(|one| one.next_ping <= now) else {
            return;
        };
        probation.next_ping = now + PROBATION_PING_INTERVAL;
        if !link.liveness.is_suspect() {
            self.ping(connection, |liveness| liveness.verify(PING_GRACE, now));
        }
    }

    /// Makes the best session the active one, once it is known to work.
    pub(super) fn choose_session(&mut self, name: PeerName, now: Instant) {
        let Some(peer) = self.peers.get_mut(&name) else {
            return;
        };
        let [_, .., active] = peer.connections[..] else {
            return;
        };

        // The best goes last, because the last of `peer.connections` is the active session. A
        // higher ID is a newer connection.
        let mut ranked = peer.connections.clone();
        ranked.sort_by_key(|id| {
            let link = &self.links[id];
            (
                Reverse(link.rank()),
                !link.is_rival_of(&self.links[&active]),
                *id,
            )
        });
        let Some((best, others)) = ranked.split_last() else {
            return;
        };
        let liveness = &self.links[best].liveness;
        if liveness.rtt().is_none() || liveness.is_suspect() {
            return;
        }

        let has_moved = active != *best;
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
            let rank = self.links[best].best_rank();
            for other in others {
                let link = &self.links[other];
                if link.probation.is_some() && link.best_rank() < rank {
                    continue;
                }
                let reason = "replaced by another session with the same peer".into();
                self.end(*other, &reason, now);
            }
        }
    }

    /// Ends the preference for a session, at both ends, if its target has been forgotten.
    pub(super) fn check_name(&mut self, connection: ConnectionId, now: Instant) {
        if let Some(link) = self.links.get(&connection)
            && let Some(key) = &link.key
            && link.is_named
            && !self.connector.dialer.is_named(key)
        {
            self.send(connection, &Message::Unnamed);
            self.rank_as_discovered(connection, now);
        }
    }

    pub(super) fn rank_as_discovered(&mut self, connection: ConnectionId, now: Instant) {
        let link = self.links.get(&connection);
        let Some(link) = link.filter(|link| link.is_named) else {
            return;
        };
        let peer = link.handle.peer;
        // Report any QUIC migration first: a new address with a worse rank counts as a failover.
        self.follow_active(peer, now);
        if let Some(link) = self.links.get_mut(&connection) {
            link.is_named = false;
        }
        self.follow_active(peer, now);
    }

    pub(super) fn is_from_spare_port(&self, link: &Link) -> bool {
        let port = link.connected.local.map(|local| local.port());
        link.is_quic_client() && port != self.connector.introduction().gateway
    }

    /// Tells the dialer the path of the active session.
    pub(super) fn follow_active(&mut self, peer: PeerName, now: Instant) {
        // A session on probation takes over if there is no other that works.
        if let Some(active) = self.session(peer)
            && let Some(link) = self.links.get_mut(&active.connection)
        {
            link.probation = None;
        }

        let Some(link) = self.link(peer) else { return };
        let address = SocketAddr::new(link.remote_ip(), link.dial_port);
        // The source of an inbound connection can be dialled only if it is no spare port.
        let source = Target::quic(link.connected.remote);
        let target = if self.connector.dialer.is_listed(peer, &source) {
            source
        } else if link.handle.is_cross_site {
            Target::quic(address)
        } else {
            Target::tcp(address)
        };
        let path = Path {
            address: address.ip(),
            seen_as: link.seen_as,
            cost: link.current_cost(),
            is_named: link.is_named,
            yields_to_relay: link.cost.is_untrusted_tunnel() && !link.is_named,
            boot: self.peers[&peer].boot,
            is_cross_site: link.handle.is_cross_site,
            is_from_spare_port: self.is_from_spare_port(link),
        };
        let connector = &mut self.connector;
        if connector.discovery && address.port() != 0 {
            connector.dialer.set_last_used(peer, target);
        }
        connector
            .dialer
            .peer_connected(peer, path, &mut connector.entropy, now);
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
        if link.cost == Cost::Unranked {
            return;
        }

        let before = link.frames;
        if do_pass {
            link.frames = Frames::Pass;
            if before == Frames::Broken {
                self.follow_active(peer, now);
            }
        } else if before == Frames::Pass {
            let has_just_returned = link.returned.is_some_and(|then| now < then + PROBATION);
            let timeout = if has_just_returned {
                FRAMES_TIMEOUT_ON_RETURN
            } else {
                FRAMES_TIMEOUT
            };
            link.frames = Frames::Lost(now + timeout + extra_timeout);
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
            self.follow_active(peer, now);
        }
    }
}
