//! The cluster that this router belongs to, and how far the router has started.
//!
//! A router without a cluster ID joins the cluster of the first member that it meets, and never
//! changes the ID afterwards. Routers with different IDs refuse each other. If two routers get
//! different IDs while they already have a session, the session stays open, and their records show
//! the split.
//!
//! `startup.rs` defines the stages, and what it means to have caught up.

use std::net::IpAddr;
use std::time::Instant;

use super::{Mesh, Source};
use crate::cluster_id::ClusterId;
use crate::connections::ConnectionState;
use crate::error::Refusal;
use crate::event::Output;
use crate::hello::Introduction;
use crate::peer::PeerName;
use crate::record::Record;
use crate::schema::Read;
use crate::startup::{CatchUp, Evidence, Stage, Startup};

impl Mesh {
    /// How far this router has started.
    pub fn startup(&self) -> Startup {
        Startup {
            stage: self.cluster_entries.stage(),
            catch_up: self.catch_up,
        }
    }

    /// Makes a starting router wait for its peers. It does so by itself if it has a record or a
    /// target.
    pub fn expect_peers(&mut self, now: Instant) {
        self.catch_up = CatchUp::begin(now);
    }

    /// The number of anti-entropy exchanges that this router has completed in this run. After each,
    /// it has all that one peer knew.
    pub fn exchanges(&self) -> u64 {
        self.anti_entropy.completed
    }

    /// Advances the start-up state machine, and publishes the stage.
    pub(super) fn advance_startup(&mut self, now: Instant) {
        let stage = self.cluster_entries.stage();
        // A peer that is no admin could withhold that this router was removed while it was down, so
        // one anti-entropy exchange does not end the wait.
        let needs_all_peers = self.was_among_members;
        let has_exchanged = self.anti_entropy.completed > 0;
        self.catch_up = self.catch_up.advance(has_exchanged, needs_all_peers, now);

        // `weft join` hands over its token just after the start, and every dial before that would
        // be refused.
        let introduction = self.connections.connector.introduction();
        let awaits_token = introduction.credentials.is_empty() && !stage.has_entries();
        self.connections.connector.dialer.is_paused = awaits_token && self.catch_up.is_waiting();

        if stage == Stage::New && self.finds_no_cluster() {
            self.cluster_entries.note(Evidence::NoCluster);
            // No entry has changed, but the stage is saved with the entries.
            self.outputs
                .push_back(Output::ClusterEntriesChanged(Vec::new()));
        }
        self.set(&(), Some(&self.cluster_entries.stage()), now);
    }

    /// Whether no cluster exists to join: all known routers are new, or there is none to ask.
    fn finds_no_cluster(&self) -> bool {
        if self.records().next().is_some() {
            return self.catch_up == CatchUp::Done
                && self.records().all(|peer| stage_of(peer) == Stage::New);
        }
        // A target fails for good only if it is this router itself.
        self.connections()
            .all(|view| !view.target || view.state == ConnectionState::Failed)
    }

    /// Fetches the cluster entries from a peer whose record shows that it has them.
    pub(super) fn follow_stage_of(&mut self, peer: PeerName, now: Instant) {
        let has_entries = |peer: &Record| stage_of(peer).has_entries();
        if !self.cluster_entries.stage().has_entries() && self.record(peer).is_some_and(has_entries)
        {
            self.anti_entropy.prefer(peer, now);
        }
    }

    /// The ID of this router's cluster; `None` until the router has founded or joined one. The
    /// caller persists it.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.connections.connector.introduction().cluster_id
    }

    /// Makes this router a member of the cluster `id`. Does nothing if it already belongs to a
    /// cluster.
    pub(super) fn join_cluster(&mut self, id: ClusterId, now: Instant) {
        if self.cluster_id().is_none() {
            self.set_cluster_id(id, now);
            self.outputs.push_back(Output::Joined { cluster: id });
        }
    }

    pub(super) fn set_cluster_id(&mut self, id: ClusterId, now: Instant) {
        self.connections.connector.introduction_mut().cluster_id = Some(id);
        self.cluster_entries.join(id);
        self.membership.cluster = Some(id);
        self.set(&(), Some(&id), now);
    }

    /// Founds a cluster with a random ID, unless this router already belongs to one. Returns the
    /// router's cluster ID.
    pub fn found_cluster(&mut self, now: Instant) -> ClusterId {
        let id = match self.cluster_id() {
            Some(id) => id,
            None => ClusterId::from_bytes(self.connections.connector.entropy.bytes()),
        };
        self.found(id, now);
        id
    }

    /// Founds the cluster `id`, which this router has elected with others. Does nothing if it
    /// already belongs to one.
    pub fn found_cluster_as(&mut self, id: ClusterId, now: Instant) {
        if self.cluster_id().is_none() {
            self.found(id, now);
        }
    }

    /// Founds the cluster `id`, and broadcasts the cluster entries, because a peer that learns the
    /// ID waits for them.
    fn found(&mut self, id: ClusterId, now: Instant) {
        let was_member = self.cluster_entries.stage() == Stage::Member;
        self.has_founded = true;
        self.cluster_entries.note(Evidence::Founded);
        self.join_cluster(id, now);
        if !was_member {
            self.pass_on_cluster_entries(self.cluster_entries.snapshot(), Source::Local, now);
        }
    }

    /// Whether this router has founded its cluster since it started, alone or in an election.
    pub fn has_founded(&self) -> bool {
        self.has_founded
    }

    /// The cluster ID in a peer's record.
    fn cluster_of(&self, peer: PeerName) -> Option<ClusterId> {
        self.record(peer)?.entries.get(&()).readable()
    }

    /// Whether a peer's record, or its latest introduction, names another cluster than this
    /// router's.
    pub fn is_of_other_cluster(&self, peer: PeerName) -> bool {
        if self.foreign.contains(&peer) {
            return true;
        }
        let ids = self.cluster_id().zip(self.cluster_of(peer));
        ids.is_some_and(|(ours, theirs)| ours != theirs)
    }

    /// The recent refusals between this router and routers of other clusters or sites, in either
    /// direction, each with the remote address.
    pub fn refusals(&self) -> impl Iterator<Item = (IpAddr, &Refusal)> {
        self.connections.connector.refusals.iter()
    }

    /// Joins the cluster of an authorized router that has introduced itself, or notes that it is in
    /// another. The note is needed because its stored record may still name our cluster, and
    /// without a session no newer one will arrive.
    pub(super) fn compare_clusters(&mut self, who: &Introduction, now: Instant) {
        let Some(theirs) = who.cluster_id else {
            return;
        };
        self.join_cluster(theirs, now);

        let peer = who.name();
        if self.cluster_id() == Some(theirs) || self.record(peer).is_none() {
            return;
        }
        if self.foreign.insert(peer) {
            self.outputs.push_back(Output::RecordChanged { peer });
        }
    }

    /// Joins the cluster of a peer that has just sent its own record. A record that another router
    /// passes on does not count, because its owner and its cluster may be long gone.
    pub(super) fn join_cluster_of(&mut self, peer: PeerName, now: Instant) {
        if let Some(id) = self.cluster_of(peer) {
            self.join_cluster(id, now);
        }
    }
}

fn stage_of(record: &Record) -> Stage {
    match record.entries.get(&()) {
        Read::Absent => Stage::New,
        Read::Present(stage) => stage,
        // The peer may know of a cluster, so it is no evidence that there is none.
        Read::Unreadable => Stage::Joining,
    }
}
