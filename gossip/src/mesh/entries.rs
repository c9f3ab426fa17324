//! Writes and gossips the cluster entries.

use std::time::Instant;

use super::{Mesh, Source};
use crate::cluster_entries::{Author, ClusterEntries, ClusterEntry, EntryBatch, EntryError};
use crate::event::Output;
use crate::wire::{Gossip, Message};

impl Mesh {
    /// The cluster entries.
    pub fn cluster_entries(&self) -> &ClusterEntries {
        &self.cluster_entries
    }

    /// Signs and stores a cluster entry, and gossips it to all peers.
    ///
    /// # Errors
    /// This router is no admin, or the entry exceeds a limit.
    pub fn set_cluster_entry(
        &mut self,
        entry: ClusterEntry,
        now: Instant,
    ) -> Result<(), EntryError> {
        self.set_cluster_entries(vec![entry], now)
    }

    /// Like [`Self::set_cluster_entry`] for several entries, which every router then gets in one
    /// step.
    ///
    /// # Errors
    /// One of the entries is refused. None is stored then.
    pub fn set_cluster_entries(
        &mut self,
        entries: Vec<ClusterEntry>,
        now: Instant,
    ) -> Result<(), EntryError> {
        let signers = self.signers();
        let author = Author::of(&self.own.record);
        let entries = self.cluster_entries.set_all(entries, &signers, &author)?;
        self.pass_on_cluster_entries(self.cluster_entries.batch(entries), Source::Local, now);
        self.advance(now);
        Ok(())
    }

    /// Signs the entries for which `keeps` holds again, and discards all others and the tombstones,
    /// on all routers. Changes that have not reached this router may be lost.
    ///
    /// # Errors
    /// This router is no admin, or the secret is being rotated.
    pub fn renew_cluster_entries(
        &mut self,
        keeps: impl Fn(&ClusterEntry) -> bool,
        now: Instant,
    ) -> Result<(), EntryError> {
        let signer = self.signers().pop().ok_or(EntryError::NotAdmin)?;
        if self.psk().is_rotating() {
            return Err(EntryError::Rotating);
        }
        let author = Author::of(&self.own.record);
        self.cluster_entries
            .renew(keeps, &signer, &author, self.membership.unix_time(now));
        self.pass_on_cluster_entries(self.cluster_entries.snapshot(), Source::Local, now);
        self.advance(now);
        Ok(())
    }

    pub(super) fn take_cluster_entries(&mut self, batch: &EntryBatch, now: Instant) {
        let (change, was_refused) = self.cluster_entries.merge_batch(batch);
        self.connections.reports.counters.records_refused += u64::from(was_refused);
        if let Some(change) = change {
            self.anti_entropy.note_change();
            self.pass_on_cluster_entries(change, Source::Peer, now);
        }
    }

    /// Reports cluster entries that are already stored, and broadcasts them if this router is a
    /// gateway or their source.
    pub(super) fn pass_on_cluster_entries(
        &mut self,
        change: EntryBatch,
        source: Source,
        now: Instant,
    ) {
        if source == Source::Local || self.is_gateway() {
            self.broadcast(Gossip::ClusterEntries(change));
        }

        // A checkpoint by the new key of a rotation ends the trust in the old one. That shows here
        // as a mismatch, because the membership has one ledger for each key that was trusted
        // before.
        let has_retired_a_key =
            self.cluster_entries.authorities().len() != self.membership.ledgers().len();
        if has_retired_a_key {
            self.follow_keys(now);
            self.outputs.push_back(Output::KeysChanged);
        }

        let changes = self.cluster_entries.take_changes();
        self.outputs
            .push_back(Output::ClusterEntriesChanged(changes));
    }

    /// Sends gossip to all peers of this site, and to the gateways of other sites.
    pub(super) fn broadcast(&mut self, gossip: Gossip) {
        self.reachability
            .relay_to_all(&self.directory, &gossip, &mut self.connections);
        self.connections
            .send_to_all(&Message::Gossip(gossip), |_| true);
    }
}
