//! Gossips the cluster entries, and enforces the authorizations and revocations among them.

use std::time::Instant;

use super::Mesh;
use super::secrets::PeerSecret;
use crate::cluster_entries::{Author, ClusterEntries, ClusterEntry, EntryBatch, EntryError, PRESENTED_LIMIT};
use crate::cluster_id::ClusterId;
use crate::directory::Entry;
use crate::event::Output;
use crate::hello::Introduction;
use crate::wire::{Gossip, Message};

impl Mesh {
    /// The cluster entries.
    pub fn cluster_entries(&self) -> &ClusterEntries {
        &self.cluster_entries
    }

    /// Stores a cluster entry and gossips it to all peers. A router without a cluster joins the one for which the entry
    /// authorizes it.
    ///
    /// # Errors
    /// The entry is not signed as this cluster requires, is outdated, or exceeds a limit.
    pub fn set_cluster_entry(&mut self, entry: ClusterEntry, now: Instant) -> Result<(), EntryError> {
        self.set_cluster_entries(vec![entry], now)
    }

    /// Like [`Self::set_cluster_entry`] for several entries, which every router then gets in one step.
    ///
    /// # Errors
    /// One of the entries is refused. None is stored then.
    pub fn set_cluster_entries(
        &mut self,
        entries: Vec<ClusterEntry>,
        now: Instant,
    ) -> Result<(), EntryError> {
        let key = &self.own.record.signing_key;
        if let Some(id) = entries.iter().find_map(|entry| self.cluster_entries.authorized_in(key, entry)) {
            self.join_cluster(id, now);
        }
        let entries = self.cluster_entries.set_all(entries, &Author::of(&self.own.record))?;
        self.pass_on_cluster_entries(self.cluster_entries.batch(entries), true, now);
        self.advance(now);
        Ok(())
    }

    /// Replaces the cluster entries on all routers with the result of [`ClusterEntry::renewal`], which the CA must have
    /// signed if there is one. Changes that have not reached this router may be lost. The trusted authorizations and
    /// revocations stay.
    ///
    /// # Errors
    /// As for [`Self::set_cluster_entry`], an entry has changed since the renewal was prepared, or there is no CA and
    /// the cluster secret is being rotated.
    pub fn renew_cluster_entries(
        &mut self,
        entries: &[ClusterEntry],
        now: Instant,
    ) -> Result<(), EntryError> {
        if !self.cluster_entries.has_ca() && self.is_rotating() {
            return Err(EntryError::Rotating);
        }
        let nonce = u64::from_le_bytes(self.connections.connector.entropy.bytes());
        self.cluster_entries.renew(entries, nonce, &Author::of(&self.own.record))?;
        self.pass_on_cluster_entries(self.cluster_entries.snapshot(), true, now);
        self.advance(now);
        Ok(())
    }

    /// Whether this router has several secrets, or a reachable peer lacks its secret.
    fn is_rotating(&self) -> bool {
        let mut peers = self.records().map(|record| record.name).filter(|peer| self.reaches(*peer));
        self.psk().is_rotating() || peers.any(|peer| self.peer_secret(peer) != Some(PeerSecret::Current))
    }

    /// The cluster of the router that has most recently refused this one. Only the cluster secret vouches for it.
    pub fn refusing_cluster(&self) -> Option<ClusterId> {
        self.connections.connector.refusing_cluster
    }

    pub(super) fn take_cluster_entries(&mut self, batch: EntryBatch, is_first: bool, now: Instant) {
        let (change, was_refused) = self.cluster_entries.merge_batch(batch);
        self.connections.reports.counters.records_refused += u64::from(was_refused);
        if let Some(change) = change {
            self.anti_entropy.note_change();
            self.pass_on_cluster_entries(change, is_first, now);
        }
    }

    /// Applies changed cluster entries, and broadcasts them if this router is a gateway or their origin (`is_first`).
    pub(super) fn pass_on_cluster_entries(&mut self, change: EntryBatch, is_first: bool, now: Instant) {
        if is_first || self.is_gateway() {
            let gossip = Gossip::ClusterEntries(change);
            self.reachability.relay_to_all(&self.directory, &gossip, &mut self.connections);
            self.connections.send_to_all(&Message::Gossip(gossip), |_| true);
        }
        self.obey_ca(now);
        self.outputs.push_back(Output::ClusterEntriesChanged(self.cluster_entries.take_changes()));
    }

    /// Drops the peers that the CA has not authorized, and puts our own authorizations into our introduction.
    pub(super) fn obey_ca(&mut self, now: Instant) {
        self.connections.connector.introduction_mut().authorizations =
            self.cluster_entries.presented(&self.own.record.signing_key);
        let strangers =
            self.directory.entries().filter(|entry| !self.cluster_entries.authorizes(entry.signing_key()));
        for peer in strangers.map(Entry::name).filter(|peer| *peer != self.me).collect::<Vec<_>>() {
            let last_known = self.last_known(peer);
            self.directory.forget(peer);
            self.forget_peer(peer, last_known, now);
        }
    }

    /// Stores the authorizations in a peer's introduction. They count only in their cluster, so a router without one
    /// first joins the peer's, if its CA has authorized the peer for that cluster.
    pub(super) fn take_authorizations(&mut self, who: &mut Introduction, now: Instant) {
        let mut presented = std::mem::take(&mut who.authorizations);
        presented.truncate(PRESENTED_LIMIT);
        presented.retain(|entry| entry.is_authorization_of(who.signing_key()));
        if let Some(id) = who.cluster_id.filter(|_| self.cluster_id().is_none()) {
            let entries = &self.cluster_entries;
            let is_vouched =
                presented.iter().any(|entry| entries.authorized_in(who.signing_key(), entry) == Some(id));
            if is_vouched && self.connections.connector.introduction().refusal_of(who, None).is_none() {
                self.join_cluster(id, now);
            }
        }
        if self.cluster_id().is_some() && who.cluster_id.is_none_or(|id| Some(id) == self.cluster_id()) {
            self.take_cluster_entries(self.cluster_entries.batch(presented), true, now);
        }
    }
}
