//! Decides when the *directory*, this router's copy of all peers' records, is saved. It holds the
//! addresses by which a router finds its cluster again, and the tombstones that keep removed peers
//! out.

use std::time::Instant;

use weft_gossip::MemberChange;

use super::Node;

/// Up to this many peers, a changed address is saved at once. With more, a restarted router has
/// enough others to dial, so the write is delayed and shared with later changes.
const FEW_PEERS: usize = 8;

impl Node {
    /// Schedules a write of the directory if the members have changed. The reply to a removal waits
    /// for it.
    pub(super) fn save_members(&mut self, now: Instant) {
        let mesh = &mut self.peers.network.mesh;
        let Some(change) = mesh.take_member_change() else {
            return;
        };
        self.durability.include_directory();
        if change == MemberChange::Address {
            self.save_addresses(now);
        } else {
            self.durability.change();
        }
    }

    /// Schedules a write because the address of a peer may have changed.
    pub(super) fn save_addresses(&mut self, now: Instant) {
        let has_many_peers = self.peers.network.mesh.records().nth(FEW_PEERS).is_some();
        if has_many_peers {
            self.durability.note(now);
        } else {
            self.durability.change();
        }
    }

    /// Returns the records of all peers, to be saved for the next start.
    #[must_use]
    pub fn directory(&self) -> Vec<u8> {
        self.peers.network.mesh.directory()
    }

    /// Returns the [`Self::directory`] if it has changed and its next periodic write is due.
    pub fn poll_directory(&mut self, now: Instant) -> Option<Vec<u8>> {
        let mesh = &self.peers.network.mesh;
        self.directory_pacer
            .poll(mesh.directory_hash(), || mesh.directory(), now)
    }

    /// Returns the [`Self::directory`] if the write that [`super::Output::Persist`] asks for must
    /// include it.
    #[must_use]
    pub fn directory_to_save(&self) -> Option<Vec<u8>> {
        self.durability.writes_directory().then(|| self.directory())
    }
}
