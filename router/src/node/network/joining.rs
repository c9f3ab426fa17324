//! Keeps new routers from founding a cluster of their own before they have reached the one that they were told to join.
//!
//! A quorum does not do that: the hosts of a new site are a majority of all hosts that they know. So a router publishes whom it
//! still waits for, and meanwhile nobody who knows that router divides the range of addresses. If it finds a cluster in use, it goes on
//! waiting until its own record says so. Thus every version of its record keeps the others from dividing, in whatever order news arrives.

use std::collections::BTreeSet;
use std::time::Instant;

use weft_gossip::{ConnectionState, ConnectionView, PeerName, Record, Target, TransportKind};

use super::Network;
use super::doctor::is_secret;
use crate::facts::{Awaited, RangeInUse};

impl Network {
    /// Publishes whom this router waits for.
    pub(in crate::node) fn publish_awaited(&mut self, now: Instant) {
        let targets = match self.first_in_use() {
            Some(router) if router == self.settings.me => Vec::new(),
            Some(_) => return,
            None => self.awaited_targets(),
        };
        let awaited = (!targets.is_empty()).then_some(Awaited(targets));
        if awaited != self.awaited_by(self.settings.me) {
            self.mesh.set(&(), awaited.as_ref(), now);
        }
    }

    /// This router, and then all others that it knows, whether they answer or not.
    fn routers(&self) -> impl Iterator<Item = PeerName> {
        [self.settings.me].into_iter().chain(self.mesh.records().map(|record| record.name))
    }

    /// The first router whose cluster has given out addresses of our range.
    fn first_in_use(&self) -> Option<PeerName> {
        let ours = RangeInUse(self.settings.range?);
        self.routers().find(|router| self.mesh.facts(*router).and_then(|facts| facts.get(&())) == Some(ours))
    }

    /// Each gateway of another site must answer, because each may lead to a cluster of its own. Of the peers in this site, one is enough.
    fn awaited_targets(&self) -> Vec<String> {
        let targets =
            self.mesh.connections().filter(|view| view.target && view.state != ConnectionState::Failed);
        let silent = targets
            .filter(|view| view.peer.as_ref().is_none_or(|(peer, _)| self.mesh.record(*peer).is_none()));
        let silent = silent.filter_map(|view| view.address.parse().ok());
        let silent = silent.filter(|target| !self.mesh.records().any(|record| self.is_at(record, target)));
        let (mut awaited, near): (Vec<Target>, Vec<Target>) =
            silent.partition(|target| target.transport() == TransportKind::Quic);
        let mut given = self.expected_targets();
        given.retain(|target| target.transport() == TransportKind::Tcp);
        // A router that knows nobody has no quorum anyway.
        if self.mesh.records().next().is_some() && given.iter().all(|target| near.contains(target)) {
            awaited.extend(given);
        }
        awaited.iter().map(ToString::to_string).collect()
    }

    /// Whether a target is an address of this known peer, which may have dialled us.
    pub(super) fn is_at(&self, record: &Record, target: &Target) -> bool {
        let mut known = record.addresses.iter().copied().chain(self.mesh.session_address(record.name));
        target.address().is_some_and(|target| known.any(|known| known.ip() == target.ip()))
    }

    pub(super) fn awaited_by(&self, peer: PeerName) -> Option<Awaited> {
        self.mesh.facts(peer)?.get(&())
    }

    /// Says who waits for whom, and how to go on without them; `None` if the range may be divided.
    pub(in crate::node) fn who_waits(&self) -> Option<String> {
        if let Some(router) = self.first_in_use() {
            return Some(format!("waiting for the addresses of the cluster of {}", self.nickname(router)));
        }
        let (router, Awaited(targets)) =
            self.routers().find_map(|router| Some((router, self.awaited_by(router)?)))?;
        let router = self.nickname(router);
        Some(format!(
            "{router} is waiting for {}; to go on alone, as a cluster that can never join one in use, run `weft peer forget {}` on {router}",
            targets.join(" and "),
            targets.join(" "),
        ))
    }

    /// Returns the peers that were given at launch, without those that were forgotten since, and without this router itself: all
    /// hosts may have the same list.
    fn expected_targets(&self) -> Vec<Target> {
        let own = self.mesh.connections().filter(|view| view.target && view.state == ConnectionState::Failed);
        let own: BTreeSet<String> = own.map(|view| view.address).collect();
        let targets: BTreeSet<Target> = self.mesh.targets().into_iter().collect();
        let given = self.launched_with.iter().filter_map(|given| given.parse::<Target>().ok());
        given.filter(|given| targets.contains(given) && !own.contains(&given.to_string())).collect()
    }

    /// Returns how many of the peers that were given at launch will never answer.
    pub(in crate::node) fn not_expected(&self) -> usize {
        self.launched_with.len() - self.expected_targets().len()
    }

    /// Says why the range of addresses cannot be divided yet, and names the peers that nobody has reached.
    pub(in crate::node) fn waiting_reason(&self, reason: String) -> String {
        if self.who_waits().is_some() {
            return reason;
        }
        let mut silent = self.mesh.connections().filter(is_unanswered);
        match (silent.next(), silent.count()) {
            (None, _) => reason,
            (Some(one), 0) if one.error.as_deref().is_some_and(is_secret) => {
                format!("waiting for {}, which has another secret", one.address)
            }
            (Some(one), 0) => format!("waiting for {}, which has not answered", one.address),
            (Some(one), 1) => format!("waiting for {} and 1 other, which have not answered", one.address),
            (Some(one), more) => {
                format!("waiting for {} and {more} others, which have not answered", one.address)
            }
        }
    }
}

/// Whether this is a target at which nobody was reached since the start, not even this router itself.
pub(super) fn is_unanswered(view: &ConnectionView) -> bool {
    view.target && view.peer.is_none() && view.state != ConnectionState::Failed
}
