//! The allocator's part in the departure of a router: choosing an heir, and inheriting.
//!
//! The *heir* takes over the departed router's part of the ring, and is named in the tombstone that
//! announces the departure (`heirs.rs`). Its claim is *pending*, and unusable, until all remaining
//! routers have acknowledged it (`ownership.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use weft_gossip::PeerName;

use super::Allocator;
use crate::address::Span;

impl Allocator {
    /// Sets the routers that have left or were removed, each with the heir that its tombstone
    /// names.
    pub fn set_departed(&mut self, heirs: BTreeMap<PeerName, PeerName>, now: Instant) {
        if self.heirs.0 != heirs {
            self.heirs.0 = heirs;
            self.due = now;
        }
    }

    /// Whether a router has left or was removed.
    pub fn has_departed(&self, router: PeerName) -> bool {
        self.heirs.has_departed(router)
    }

    /// Claims the addresses of a router that this router has removed. Unlike
    /// [`Self::set_departed`], this also works for an owner that cannot get a tombstone because its
    /// record is lost.
    pub fn inherit(&mut self, removed: PeerName, now: Instant) {
        if let Some(ownership) = &mut self.ownership {
            ownership.inherit(removed);
        }
        self.changed(now);
    }

    /// The heir for this router's own tombstone: the reachable router that owns the most.
    pub fn heir(&self) -> Option<PeerName> {
        let owners = self.owners();
        let peers = self.members.reachable_in(self.cluster()?);
        peers
            .map(|(name, _)| name)
            .max_by_key(|name| owners.get(name))
    }

    /// Whether any address of a departed router has yet to be claimed by its heir, or acknowledged
    /// by all routers.
    pub fn is_inheriting(&self) -> bool {
        let Some(ownership) = &self.ownership else {
            return false;
        };
        if !ownership.ring().pending_in(Span::ALL).is_empty() {
            return true;
        }
        !self.heirs.0.is_empty() && self.owners().keys().any(|owner| self.has_departed(*owner))
    }

    /// The number of inherited addresses that cannot be used yet, and the routers whose
    /// acknowledgement is missing.
    pub fn pending(&self) -> (u64, BTreeSet<PeerName>) {
        let pending = self
            .ownership
            .iter()
            .flat_map(|ownership| ownership.ring().pending_in(Span::ALL));
        let addresses = pending.map(|segment| segment.span.size()).sum();
        (addresses, self.awaited_in(Span::ALL))
    }

    /// The routers that have yet to acknowledge the heir of some address in a span.
    pub(super) fn awaited_in(&self, span: Span) -> BTreeSet<PeerName> {
        let Some(ownership) = &self.ownership else {
            return BTreeSet::new();
        };
        let pending = ownership.ring().pending_in(span);
        pending
            .iter()
            .flat_map(|segment| ownership.awaited(segment, &self.members, &self.heirs))
            .collect()
    }

    /// Claims the addresses of the departed routers whose heir this router is, and confirms
    /// acknowledged claims.
    pub(super) fn follow_tombstones(&mut self) {
        let Some(ownership) = &mut self.ownership else {
            return;
        };
        let cluster = ownership.cluster;
        for owner in ownership.ring().owners_in(Span::ALL).into_keys() {
            if owner != self.me
                && self.heirs.has_departed(owner)
                && self.heirs.is_heir(self.me, owner, &self.members, cluster)
            {
                ownership.inherit(owner);
            }
        }
        ownership.confirm(&self.members, &self.heirs);
    }
}
