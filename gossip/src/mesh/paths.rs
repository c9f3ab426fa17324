//! What the application tells the mesh about the underlay, and the addresses that outlive a
//! restart.

use std::net::IpAddr;
use std::time::Instant;

use super::Mesh;
use crate::addresses::{NIC_LIMIT, Nic};
use crate::dialer::Key;
use crate::event::ConnectionId;
use crate::peer::PeerName;
use crate::record::{Record, expect_session};
use crate::target::Target;

/// How many addresses are saved even if the records have them, so that a router that loses its
/// saved records still has peers to dial.
const ALWAYS_SAVED: usize = 8;

impl Mesh {
    /// Sets the addresses of the host's interfaces, the most useful first.
    pub fn set_nics(&mut self, mut nics: Vec<Nic>, now: Instant) {
        let connector = &mut self.connections.connector;
        // A router that is bound to an address is not reachable at the host's others.
        if connector.nics.is_bound {
            let bound = self.own.record.addresses();
            nics = bound
                .iter()
                .filter_map(|address| Nic::with_address(&nics, address.ip()))
                .collect();
        }
        nics.truncate(NIC_LIMIT);
        if connector.nics.all == nics {
            return;
        }

        self.own.set_nics(&nics, now);
        connector.nics.all = nics;
        connector
            .dialer
            .set_behind_nat(connector.nics.is_behind_nat(), now);

        // The cost of a peer's address depends on the local NICs, so rank them all again.
        // Treating the peers as restarted also resets their backoff.
        for peer in self.records().map(|record| record.name).collect::<Vec<_>>() {
            self.discover(peer, true, now);
        }
    }

    /// Notes whether frames reach a peer directly. If they do not for some seconds, the session
    /// moves to another address, if one answers.
    pub fn report_frames(&mut self, peer: PeerName, do_pass: bool, now: Instant) {
        self.connections
            .report_frames(peer, do_pass, self.extra_timeout(now), now);
    }

    /// Sets the *hints*: the peer addresses in a join token. They are dialled in order, until there
    /// is a session with any peer.
    pub fn set_hints(&mut self, hints: &[Target], now: Instant) {
        if hints.is_empty() || !self.is_alone() {
            return;
        }
        for old in self.hints().iter().filter(|old| !hints.contains(old)) {
            self.connections.forget_target(old, now);
        }
        self.connections.connector.dialer.add_hints(hints, now);
        if self.records().any(|record| record.name != self.me) {
            self.connections.connector.dialer.expect_former_links(now);
        }
        self.expect_peers(now);
        self.advance(now);
    }

    /// The hints that are still dialled. The caller persists them.
    pub fn hints(&self) -> Vec<Target> {
        self.connections
            .connector
            .dialer
            .targets_where(|candidate| candidate.is_hint)
    }

    /// The addresses at which peers have answered, without most of those that follow from their
    /// records (`is_implied`). The caller persists them for
    /// [`MeshConfig::known_addresses`](crate::MeshConfig::known_addresses).
    pub fn known_addresses(&self) -> Vec<(PeerName, Target)> {
        let dialer = &self.connections.connector.dialer;
        let mut known = Vec::new();
        for (key, candidate) in dialer.candidates() {
            let Some(peer) = candidate.peer else { continue };
            let is_saved = match key {
                Key::Target(_) => true,
                Key::Peer(_, target) => {
                    dialer.is_last_used(key)
                        && (known.len() < ALWAYS_SAVED || !self.is_implied(peer, target, &known))
                }
            };
            if is_saved {
                known.push((peer, key.target().clone()));
            }
        }
        known
    }

    /// Whether [`Self::recall`] would take `target` as the peer's last address anyway: it is the
    /// first in the record, and `saved` has no other address of the peer.
    fn is_implied(&self, peer: PeerName, target: &Target, saved: &[(PeerName, Target)]) -> bool {
        let first = self
            .record(peer)
            .and_then(|record| self.first_address(record));
        let has_other = saved
            .iter()
            .any(|(name, other)| *name == peer && other != target);
        !has_other && first.as_ref() == Some(target)
    }

    /// The address of the current or last session with a peer, which may be one of the previous
    /// run.
    pub fn last_address(&self, peer: PeerName) -> Option<IpAddr> {
        let target = self.connections.connector.dialer.last_used(peer)?;
        Some(target.address()?.ip())
    }

    /// Whether a dial goes to an address from a record or a token, at which this router has had no
    /// session since it started.
    pub fn is_unproven_dial(&self, connection: ConnectionId) -> bool {
        self.connections.connector.is_unproven(connection)
    }

    /// The addresses of a peer at which the last dial has failed.
    pub fn failed_addresses(&self, peer: PeerName) -> Vec<Target> {
        self.connections.connector.dialer.failed_addresses(peer)
    }

    /// Restores the result of [`Self::known_addresses`], in which each peer's last address comes
    /// last.
    pub(super) fn recall(&mut self, known: Vec<(PeerName, Target)>, now: Instant) {
        let implied = self
            .records()
            .filter_map(|record| Some((record.name, self.first_address(record)?)));
        let mut last_used: Vec<_> = implied.collect();
        for (peer, target) in known {
            if self.record(peer).is_some() {
                self.connections
                    .connector
                    .dialer
                    .set_peer_at(target.clone(), peer);
            }
            // If the saved records were lost, this address is all that is known of the peer.
            let is_wanted = self.directory.entry(peer).is_none() || self.wants_session(peer);
            if is_wanted && target.address().is_some() {
                last_used.push((peer, target));
            }
        }

        let connector = &mut self.connections.connector;
        if connector.discovery {
            for (peer, target) in last_used {
                connector.dialer.set_last_used(peer, target);
                // This only schedules the dial. `discover` adds the record's addresses later.
                connector
                    .dialer
                    .learn(peer, &[], true, &mut connector.entropy, now);
            }
        }
        connector.dialer.expect_former_links(now);
    }

    /// The first address in the record of a peer in this site.
    fn first_address(&self, record: &Record) -> Option<Target> {
        if record.site != self.own.record.site {
            return None;
        }
        record.addresses().first().copied().map(Target::tcp)
    }

    fn wants_session(&self, peer: PeerName) -> bool {
        self.record(peer)
            .is_some_and(|record| expect_session(record.location(), self.own.record.location()))
    }

    /// Gives the dialer the addresses in a peer's record. Returns whether it dials any.
    pub(super) fn discover(&mut self, peer: PeerName, restarted: bool, now: Instant) -> bool {
        if !self.wants_session(peer) {
            return false;
        }
        let Some(record) = self.directory.record(peer) else {
            return false;
        };
        self.connections.connector.discover(record, restarted, now)
    }

    /// Handles a peer's report of the address at which it sees this router.
    pub(super) fn observed(
        &mut self,
        peer: PeerName,
        address: IpAddr,
        port: Option<u16>,
        now: Instant,
    ) {
        self.own.observe(peer, address, port, now);
        if self.own.observations.is_confirmed() {
            self.connections.connector.dialer.seeks_own_address = false;
        }
    }

    /// Drops the hints once there is a session, because the peers' records now supply addresses.
    /// Without discovery those are not dialled, so a hint that has answered stays.
    pub(super) fn drop_hints(&mut self, now: Instant) {
        let connector = &self.connections.connector;
        let spent = connector
            .dialer
            .targets_where(|one| one.is_hint && (connector.discovery || one.peer.is_none()));
        for hint in spent {
            self.connections.forget_target(&hint, now);
        }
    }
}
