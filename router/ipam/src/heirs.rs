//! Finds the router that inherits the addresses of a departed one.
//!
//! A tombstone names one heir, who inherits whatever the ring gives the departed router, now or
//! later. If the heir has departed too, its own heir inherits. Such a chain can end without a
//! living router: two routers that are reset at the same time name each other, and a revoked router
//! has no heir. The reachable router with the lowest name then inherits.
//!
//! Routers that know different tombstones may choose different heirs. That is safe, because an heir
//! uses an address only after all routers have acknowledged its claim (see `ownership`).

use std::collections::BTreeMap;

use weft_gossip::{ClusterId, PeerName};

use super::members::Members;

/// The departed routers, each with the heir that its tombstone names.
#[derive(Clone, Debug, Default)]
pub(super) struct Heirs(pub(super) BTreeMap<PeerName, PeerName>);

impl Heirs {
    pub(super) fn has_departed(&self, router: PeerName) -> bool {
        self.0.contains_key(&router)
    }

    /// Whether the router `me` inherits the addresses of `departed`.
    pub(super) fn is_heir(
        &self,
        me: PeerName,
        departed: PeerName,
        members: &Members,
        cluster: ClusterId,
    ) -> bool {
        let chain = std::iter::successors(Some(departed), |router| self.0.get(router).copied());
        // A chain with more links than there are tombstones is a cycle.
        let living = chain
            .take(self.0.len() + 1)
            .find(|router| !self.has_departed(*router));
        match living {
            Some(heir) if heir == me => true,
            Some(heir) if members.get(heir).is_some_and(|heir| heir.is_of(cluster)) => false,
            // The chain has no living heir, or one that is not known to have this cluster's ring.
            Some(_) | None => members.reachable_in(cluster).all(|(name, _)| me < name),
        }
    }
}
