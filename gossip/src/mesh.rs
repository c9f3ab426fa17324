//! The mesh: what a router drives, and asks about its peers.
//!
//! Feed it each [`Input`](crate::Input) (and each inbound connection through [`Mesh::accept`]), call [`Mesh::handle_timeout`] when
//! [`Mesh::poll_timeout`] says so, and after every call take all of [`Mesh::poll_output`]. It reads no clock, opens no
//! socket and never calls back.
//!
//! | part | what it knows |
//! |---|---|
//! | `Connections` | whom to dial, and the session with each peer |
//! | `Directory`, `Statements` | the newest record of each router, and what is stated about the whole cluster |
//! | `OwnRecord` | our own facts, and when they are published |
//! | `Reachability` | who can be reached, and through whom |
//! | `Repair` | when to compare with whom |
//!
//! This file has what the application asks of the mesh and tells it. `news.rs` has what drives it: inputs and timers.

mod config;
mod news;

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

pub use config::{Counters, MeshConfig};

use crate::connections::{ConnectionView, Connections};
use crate::directory::{Directory, Entry, Merge, Signed};
use crate::event::Output;
use crate::facts::{Fact, Facts};
use crate::hello::{Cluster, Hello, Introduction};
use crate::identity::Entropy;
use crate::load::Load;
use crate::own_record::OwnRecord;
use crate::peer::{Incarnation, PeerName};
use crate::reachability::{Reachability, site};
use crate::record::{MeshAddresses, NAME_LIMIT, Record};
use crate::repair::Repair;
use crate::session::Credentials;
use crate::statements::{Statement, Statements};
use crate::target::Target;
use crate::wire::News;

/// Where there is an operator, a peer counts as lost when it was silent for this long: a restart takes less.
const LOST_AFTER: Duration = Duration::from_secs(30);

/// The mesh as one router sees it.
pub struct Mesh {
    me: PeerName,
    connections: Connections,
    directory: Directory,
    statements: Statements,
    own: OwnRecord,
    reachability: Reachability,
    repair: Repair,
    load: Load,
    outputs: VecDeque<Output>,
}

impl Mesh {
    /// Makes the mesh of one router; it begins to dial its targets with the first output.
    pub fn new(config: MeshConfig, entropy: Entropy, now: Instant) -> Self {
        Self::speaking(Hello::OURS, config, entropy, now)
    }

    /// A mesh that speaks other versions of the protocol than this build usually does.
    pub(crate) fn speaking(hello: Hello, config: MeshConfig, entropy: Entropy, now: Instant) -> Self {
        let identity = config.identity;
        let me = identity.name();
        let mut directory = Directory::new(identity.scheme());
        directory.load(&config.directory);
        // The directory remembers more starts than the configuration if the state was lost or is older.
        let remembered = directory.stamp(me).map_or(0, |stamp| stamp.incarnation.0 + 1);
        let mut record = Record {
            name: me,
            signing_key: *identity.signing_key(),
            noise_key: *identity.noise_key(),
            incarnation: config.incarnation.max(Incarnation(remembered)),
            version: 1,
            boot: config.boot,
            nickname: cut(config.nickname),
            site: cut(config.site),
            gateway: config.gateway,
            facts: Facts::default(),
        };
        record.facts.set(&(), Some(&MeshAddresses(config.addresses)));
        directory.keep(Entry::Record(Signed::new(record.clone(), &identity)));
        let introduction = Introduction::new(&identity, &record, config.listen_port);
        let statements = Statements::new(identity.scheme(), config.operator, config.statements);
        let credentials = Credentials { identity, psk: config.psk, hello, introduction };
        let mut mesh = Self {
            me,
            connections: Connections::new(credentials, config.discovery, entropy),
            directory,
            statements,
            reachability: Reachability::new(&record),
            own: OwnRecord::new(record, config.listen_port),
            repair: Repair::new(now),
            load: Load::default(),
            outputs: VecDeque::new(),
        };
        mesh.obey_operator(now);
        let known: Vec<_> = mesh.records().map(|record| record.name).collect();
        known.into_iter().for_each(|peer| mesh.seek_session(peer, false, now));
        mesh.add_targets(config.targets, now);
        mesh
    }

    /// Adds targets and dials them now; those that are there already are dialled now instead of later.
    pub fn add_targets(&mut self, targets: Vec<Target>, now: Instant) {
        targets.into_iter().for_each(|target| self.connections.add_target(target, now));
        self.advance(now);
    }

    /// Drops targets; sessions stay until they end.
    pub fn forget_targets(&mut self, targets: &[Target], now: Instant) {
        targets.iter().for_each(|target| self.connections.forget_target(target, now));
        self.advance(now);
    }

    /// The list of targets.
    pub fn targets(&self) -> Vec<Target> {
        self.connections.targets()
    }

    /// All sessions, and everything that is being dialled or waits to be dialled.
    pub fn connections(&self) -> impl Iterator<Item = ConnectionView> {
        self.connections.views()
    }

    /// Our own name.
    pub fn name(&self) -> PeerName {
        self.me
    }

    /// Our own record, with the facts that were set last. Its incarnation is higher than that of the configuration if others remembered
    /// a higher one, after lost state or a removal. It should then be stored.
    pub fn own_record(&self) -> &Record {
        &self.own.record
    }

    /// What happened so far.
    pub fn counters(&self) -> &Counters {
        &self.connections.counters
    }

    /// Tells all routers a fact about this one; `None` withdraws it. Facts that are set together are sent together, by
    /// [`Self::send_facts`] or the next timeout. All of them must stay below 1 MiB, or other routers refuse the record.
    pub fn set<F: Fact>(&mut self, id: &F::Id, fact: Option<&F>, now: Instant) {
        if self.own.record.facts.set(id, fact) {
            self.own.changed(now);
        }
    }

    /// Replaces all our facts of one kind.
    pub fn set_all<F: Fact>(&mut self, facts: impl IntoIterator<Item = (F::Id, F)>, now: Instant) {
        if self.own.record.facts.set_all(facts) {
            self.own.changed(now);
        }
    }

    /// Sends the facts that were set, unless others were sent a moment ago. Returns whether there are outputs to be polled.
    pub fn send_facts(&mut self, now: Instant) -> bool {
        self.advance(now);
        !self.outputs.is_empty()
    }

    /// The facts of a router, which may be this one.
    pub fn facts(&self, peer: PeerName) -> Option<&Facts> {
        let record = if peer == self.me { &self.own.record } else { self.directory.record(peer)? };
        Some(&record.facts)
    }

    /// The record of another router.
    pub fn record(&self, peer: PeerName) -> Option<&Record> {
        self.directory.record(peer).filter(|_| peer != self.me)
    }

    /// The records of all other routers.
    pub fn records(&self) -> impl Iterator<Item = &Record> + Clone {
        self.directory.records().filter(|record| record.name != self.me)
    }

    /// All records and removals, to be kept on disk. Losing them costs only a repair.
    pub fn directory(&self) -> Vec<u8> {
        self.directory.encode()
    }

    /// What is stated about the whole cluster.
    pub fn statements(&self) -> &Statements {
        &self.statements
    }

    /// Takes a statement about the cluster, and tells everybody.
    ///
    /// # Errors
    /// Why it has no effect, as a text for people.
    pub fn state(&mut self, statement: Statement, now: Instant) -> Result<(), &'static str> {
        if !self.statements.obeys(&statement) {
            return Err("the statement is not signed by the operator of this cluster");
        }
        let statement = self.statements.outbid(statement);
        match self.statements.merge(&statement) {
            Merge::Refused => {
                return Err(
                    "the statement was altered, or the cluster has no room for more than 6 MiB of them",
                );
            }
            Merge::Known => {}
            Merge::Newer => self.pass_on_statements(vec![statement], true, now),
        }
        self.advance(now);
        Ok(())
    }

    /// Sets the cluster of this router, once that has given out addresses. Routers of clusters that cannot be joined are
    /// refused from now on; sessions that exist stay.
    pub fn set_cluster(&mut self, cluster: Option<Cluster>) {
        self.connections.introduction_mut().cluster = cluster;
    }

    /// Says whether a peer has a session with us or can be reached through others.
    pub fn reaches(&self, peer: PeerName) -> bool {
        self.reachability.reaches(peer)
    }

    /// Since when a peer cannot be reached; none if it can, or was not reached since the start.
    pub fn lost_since(&self, peer: PeerName) -> Option<Instant> {
        self.reachability.silence(peer).filter(|silence| silence.was_reached).map(|silence| silence.since)
    }

    /// How long a peer has not been reached, at most since its record has arrived.
    pub fn silent_for(&self, peer: PeerName, now: Instant) -> Duration {
        self.reachability
            .silence(peer)
            .map_or(Duration::ZERO, |silence| now.saturating_duration_since(silence.since))
    }

    /// Says whether two routers have a session with each other, as far as their records tell. One of them may be this one.
    pub fn connected(&self, one: PeerName, two: PeerName) -> bool {
        self.reachability.connected(&self.directory, one, two)
    }

    /// Says whether a peer has a session with us.
    pub fn has_session(&self, peer: PeerName) -> bool {
        self.reachability.has_session(peer)
    }

    /// The remote address of the session with a peer.
    pub fn session_address(&self, peer: PeerName) -> Option<SocketAddr> {
        self.connections.address(peer)
    }

    /// When something last arrived in the session with a peer.
    pub fn last_heard(&self, peer: PeerName) -> Option<Instant> {
        self.connections.heard(peer)
    }

    /// The peers that forward messages between this one and us; empty if it has a session with us, or cannot be reached.
    pub fn relays(&self, peer: PeerName) -> Vec<PeerName> {
        if self.has_session(peer) || !self.reaches(peer) {
            return Vec::new();
        }
        self.reachability.message_paths(&self.directory, peer, 0).next().unwrap_or_default()
    }

    /// Paths for frames through relays, the best first, over pairs of neighbours that are `usable`. No relay is in `avoid`, and none
    /// occurs twice.
    pub fn relay_paths(
        &self,
        to: PeerName,
        avoid: BTreeSet<PeerName>,
        usable: impl Fn(PeerName, PeerName) -> bool,
    ) -> impl Iterator<Item = Vec<PeerName>> {
        self.reachability.paths(&self.directory, to, avoid, 0, move |one, two| {
            // Between sites, frames go where sessions go; within one, a session is not needed.
            let is_one_site = site(&self.directory, one) == site(&self.directory, two);
            (is_one_site || self.connected(one, two)) && usable(one, two)
        })
    }

    /// Asks a peer for a sign of life: if it does not answer soon, its session ends.
    pub fn verify(&mut self, peer: PeerName, now: Instant) {
        self.connections.verify(peer, self.patience(now), now);
        self.advance(now);
    }

    /// Notes that the router handles a timer now that was `due` then.
    pub fn note_delay(&mut self, due: Instant, now: Instant) {
        self.load.count_delay(due, now);
    }

    /// How much longer than usual peers may take to answer, because there is much to do. Mostly it is zero.
    pub fn patience(&self, now: Instant) -> Duration {
        self.load.patience(now)
    }

    /// Removes a peer from the mesh, for everybody. It can return only with a higher incarnation. Where there is an operator, this
    /// does nothing unless the peer has been silent for half a minute and most routers can be reached.
    pub fn remove(&mut self, peer: PeerName, now: Instant) {
        if peer == self.me || !self.may_be_removed(peer, now) {
            return;
        }
        let places = self.places(peer);
        if let Some(removal) = self.directory.remove(peer, self.connections.identity()) {
            self.pass_on(self.me, true, News::Entries(vec![removal]), now);
            self.forget_peer(peer, &places, now);
        }
        self.advance(now);
    }

    /// Whether this router agrees that a peer is removed by another one. Without an operator, everybody who knows the secret is
    /// trusted. With one, neither a single router nor the smaller part of a divided cluster can remove a peer that runs.
    fn may_be_removed(&self, peer: PeerName, now: Instant) -> bool {
        if !self.statements.has_operator() {
            return true;
        }
        let reached = self.records().filter(|record| self.reaches(record.name)).count();
        self.silent_for(peer, now) >= LOST_AFTER && is_majority(1 + reached, 1 + self.records().count())
    }

    /// The router that has removed a peer; the peer itself if it has left.
    pub fn remover(&self, peer: PeerName) -> Option<PeerName> {
        self.directory.entry(peer).filter(|entry| matches!(entry, Entry::Removed(_))).map(Entry::origin)
    }

    /// Leaves the mesh for good: tells everybody, and closes all connections. Nobody dials us afterwards.
    pub fn leave(&mut self, now: Instant) {
        if let Some(removal) = self.directory.remove(self.me, self.connections.identity()) {
            self.pass_on(self.me, true, News::Entries(vec![removal]), now);
        }
        self.connections.close_all("this router left the mesh", now);
        self.advance(now);
    }

    fn has_left(&self) -> bool {
        self.directory.record(self.me).is_none()
    }
}

/// Whether `part` is more than half of `all`. Two groups without a common member cannot both be.
pub fn is_majority<N: Copy + Ord + std::ops::Add<Output = N>>(part: N, all: N) -> bool {
    part + part > all
}

/// Shortens a name to its limit, between two characters.
fn cut(mut text: String) -> String {
    text.truncate(text.floor_char_boundary(NAME_LIMIT));
    text
}

#[cfg(test)]
mod tests;
