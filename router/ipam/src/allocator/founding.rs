//! How an allocator gets its ring: from a member, by election, or on request.

use std::time::Instant;

use weft_gossip::{CatchUp, ClusterId};

use super::Allocator;
use crate::ownership::Ownership;
use crate::queries::DEMAND_TIMEOUT;
use crate::ring::Segment;
use crate::{IpamError, IpamState, Obstacle};

impl Allocator {
    /// Whether this router takes part in the ring bootstrap. Otherwise it has a ring, or only joins
    /// one.
    pub(super) fn is_voter(&self) -> bool {
        // Without a ring, a lease in the range can only have come from an earlier cluster.
        let is_new = self.election.cluster.is_none()
            && self.startup.stage.may_vote()
            && !self.pool.is_used();
        // After a change of the range, the members of an existing cluster elect a new ring.
        is_new || self.election.range_changed
    }

    /// The state of a router that has no ring: whether it can bootstrap one, or what it waits for.
    pub(super) fn bootstrap_state(&self) -> IpamState {
        if self.is_voter() {
            self.election.state(&self.members)
        } else {
            self.election.joining(&self.members)
        }
    }

    /// Sets the cluster that this router belongs to. The allocator then only joins the ring of that
    /// cluster.
    ///
    /// If the router has joined a cluster while the allocator was founding another, the new ring is
    /// dropped. Its leases are kept, and claimed from their owners in the joined cluster.
    pub fn set_cluster(&mut self, cluster: ClusterId, now: Instant) {
        if self.election.cluster == Some(cluster) {
            return;
        }
        self.election.cluster = Some(cluster);
        if self.ownership.is_some() {
            self.ownership = None;
            self.changes.must_save = true;
        }
        self.refresh_pool();
        self.due = now;
    }

    /// Sets the number of peers configured at launch, and the targets that this router has not
    /// reached yet.
    pub fn set_expectations(&mut self, expected: usize, awaited: Vec<String>, now: Instant) {
        // Once a cluster is known, freeze the list of unreached targets until this router has its
        // ring. Publishing an empty list earlier could let other peers found a second cluster.
        let election = &mut self.election;
        if (election.cluster.is_none() || election.range_changed)
            && election.with_ring(&self.members).next().is_none()
        {
            election.expected = expected;
            election.awaited = awaited;
            self.due = now;
        }
    }

    /// Makes this router the owner of every address that has none, without an election. If no peer
    /// has a ring, that is the whole range. Returns the number of addresses.
    ///
    /// The caller must be sure that no router that it cannot reach owns these addresses.
    pub fn found(&mut self, cluster: ClusterId, now: Instant) -> u64 {
        self.set_cluster(cluster, now);
        if self.ownership.is_none() {
            self.join(cluster, &[]);
        }
        self.follow_records();
        let range = self.range();
        self.changed(now);
        match &mut self.ownership {
            Some(ownership) => ownership.take_unowned(range),
            None => 0,
        }
    }

    /// Requests a ring bootstrap. Returns an error that says what the bootstrap is waiting for.
    pub(super) fn request_bootstrap(&mut self, now: Instant) -> IpamError {
        if self.needed_until.is_none() {
            self.due = now;
        }
        self.needed_until = Some(now + DEMAND_TIMEOUT);

        IpamError::NotReady(match self.bootstrap_state() {
            IpamState::Waiting(obstacle) => obstacle,
            IpamState::Ready => Obstacle::Undecided,
        })
    }

    /// Joins the ring of a reachable member, or takes part in the ring bootstrap.
    pub(super) fn find_ring(&mut self, now: Instant) {
        if self.needed_until.is_some_and(|until| until <= now) {
            self.needed_until = None;
        }
        if self.ownership.is_some() {
            return;
        }

        let existing = self
            .election
            .with_ring(&self.members)
            .find(|(member, _)| member.is_reachable());
        // Wait for the records of all peers. If this router has lost its state, a single record may
        // still name it as the owner of addresses that it has since granted to a third router.
        if self.startup.catch_up == CatchUp::Done
            && let Some((_, cluster)) = existing
        {
            return self.join(cluster, &[]);
        }

        self.election.update_voters(&self.members);
        if !self.is_voter() {
            return;
        }
        let is_needed = self.needed_until.is_some() || self.pool.is_used();
        let elected = self
            .election
            .advance(&self.members, is_needed, &mut self.rng, now);
        if let Some((cluster, ring)) = elected {
            self.join(cluster, &ring.segments());
        }
    }

    /// Starts the ring of a cluster. If this router has won the election, `segments` is the initial
    /// ring. Otherwise it is empty, and `follow_records` fills the ring from the peers' records.
    fn join(&mut self, cluster: ClusterId, segments: &[Segment]) {
        self.ownership = Some(Ownership::new(self.me, cluster, segments, segments));
        self.election.end(cluster);
        self.needed_until = None;
    }
}
