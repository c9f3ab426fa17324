//! Permanent departures from the mesh: removing a peer, and leaving. Each replaces a record with a
//! signed tombstone, which names the departed peer's *heir*: the router that takes over its IPAM
//! addresses.

use std::time::Instant;

use super::Mesh;
use crate::directory::{Entry, MemberChange, Removal, Signed};
use crate::membership::Ledger;
use crate::peer::PeerName;
use crate::wire::{Gossip, Message};
use crate::{Output, Target};

/// What is needed of a peer's record after its removal.
#[derive(Default)]
pub(super) struct LastKnown {
    nickname: Option<String>,
    dial_targets: Vec<Target>,
}

impl Mesh {
    pub(super) fn last_known(&self, peer: PeerName) -> LastKnown {
        let Some(Signed { record, .. }) = self.directory.last_record(peer) else {
            return LastKnown::default();
        };
        LastKnown {
            nickname: Some(record.nickname.clone()),
            dial_targets: record.dial_targets(&self.own.record.site),
        }
    }

    /// Drops the sessions and probes of a removed peer, and vacates its dial targets.
    pub(super) fn forget_peer(&mut self, peer: PeerName, last_known: LastKnown, now: Instant) {
        self.connections
            .forget_peer(peer, &last_known.dial_targets, now);
        self.foreign.remove(&peer);
        self.superseded.forget(peer);
        self.reachability.stop_probing(peer);
        self.outputs.push_back(Output::Removed {
            peer,
            nickname: last_known.nickname,
        });
    }

    /// The configured targets whose peer has left or was removed, and at which no router has
    /// answered since. They are still dialled, but are absent from [`Self::connections`].
    pub fn vacant_targets(&self) -> Vec<Target> {
        self.connections.connector.dialer.vacant_targets()
    }

    /// Restores the result of [`Self::vacant_targets`] after a start.
    pub fn vacate_targets(&mut self, targets: impl IntoIterator<Item = Target>) {
        for target in targets {
            self.connections.connector.dialer.vacate(target);
        }
    }

    /// Returns, once, how the members of the mesh have changed. [`Self::directory`] should then be
    /// saved.
    pub fn take_member_change(&mut self) -> Option<MemberChange> {
        self.directory.member_change.take()
    }

    /// Removes a peer from the whole mesh, with this router as its heir. The peer can rejoin only
    /// with a higher incarnation. Does nothing unless [`Self::may_be_removed`].
    pub fn remove(&mut self, peer: PeerName, now: Instant) {
        if peer != self.me && self.may_be_removed(peer, self.me, now) {
            self.write_tombstone(peer, now);
        }
        self.advance(now);
    }

    pub(super) fn write_tombstone(&mut self, peer: PeerName, now: Instant) {
        let last_known = self.last_known(peer);
        let identity = &self.own.identity;
        let signers = self.signers();
        if let Some(removal) = self.directory.remove(peer, identity, &signers, self.me) {
            self.pass_on(self.me, true, Gossip::Entries(vec![removal]), now);
            self.forget_peer(peer, last_known, now);
        }
    }

    /// Whether this router would accept it if `remover` removed `peer`. An admin may remove any
    /// peer. For a member, this router must reach a majority and have lost the peer for 30 s, so
    /// that neither one member nor a minority partition can remove a running peer. A peer that
    /// is suspended or already removed has no such protection.
    pub fn may_be_removed(&self, peer: PeerName, remover: PeerName, now: Instant) -> bool {
        let is_admin = if remover == self.me {
            self.can_sign()
        } else {
            self.is_admin(remover)
        };
        is_admin
            || self.record(peer).is_none()
            || self
                .reachability
                .is_lost_to_majority(&self.directory, peer, now)
    }

    /// Whether a received tombstone has an authorized author. A peer may always remove itself. A
    /// tombstone that replaces no record needs no authority, because it only keeps old records out.
    pub(super) fn admits_removal(&self, peer: PeerName, removal: &Removal, now: Instant) -> bool {
        let remover = PeerName::of_key(&removal.remover);
        if remover == peer || self.directory.last_record(peer).is_none() {
            return true;
        }

        let is_approved = removal
            .approvers()
            .any(|ca| self.membership.ledger(ca).is_some());
        let mut ledgers = self.membership.ledgers().iter();
        let is_member = self.directory.record(remover).is_some()
            || ledgers.any(|ledger| ledger.authorizing_token(&removal.remover).is_some());
        is_approved || (is_member && self.may_be_removed(peer, remover, now))
    }

    /// The peers that have left, were removed or were revoked, each with its heir. A peer without
    /// an heir is paired with itself.
    pub fn departed(&self) -> impl Iterator<Item = (PeerName, PeerName)> {
        let tombstones = self.directory.entries().filter_map(|entry| match entry {
            Entry::Removed(removal) => Some((entry.name(), removal.heir)),
            Entry::Record(_) => None,
        });
        let revoked = self
            .membership
            .ledgers()
            .iter()
            .flat_map(Ledger::revoked)
            .map(PeerName::of_key)
            .filter(|peer| self.directory.entry(*peer).is_none());
        tombstones.chain(revoked.map(|peer| (peer, peer)))
    }

    /// Whether a peer has written its own tombstone, as opposed to being removed or revoked.
    pub fn has_left_by_itself(&self, peer: PeerName) -> bool {
        self.directory
            .entry(peer)
            .is_some_and(|entry| matches!(entry, Entry::Removed(_)) && entry.origin() == peer)
    }

    /// Leaves the mesh permanently: gossips our own removal and closes all connections. Peers stop
    /// waiting for us. A refused clone gossips nothing, because the identity stays with the
    /// original.
    pub fn leave(&mut self, heir: Option<PeerName>, now: Instant) {
        if !self.is_refused_as_clone() {
            let heir = heir.unwrap_or(self.me);
            let identity = &self.own.identity;
            if let Some(removal) = self.directory.remove(self.me, identity, &[], heir) {
                let gossip = Gossip::Entries(vec![removal]);
                self.reachability
                    .relay_to_all(&self.directory, &gossip, &mut self.connections);
                self.connections.send_last(&Message::Gossip(gossip));
            }
        }
        self.connections.close_all("this router left the mesh", now);
        self.advance(now);
    }

    /// Whether [`Self::leave`] has replaced this router's record with a tombstone.
    pub(super) fn has_left(&self) -> bool {
        self.directory.record(self.me).is_none()
    }
}
