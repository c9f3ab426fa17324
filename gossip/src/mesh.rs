//! The mesh: connects all parts, and is what a router drives.
//!
//! Feed it each [`Input`] (and each inbound connection through [`Mesh::accept`]), call [`Mesh::handle_timeout`] when
//! [`Mesh::poll_timeout`] says so, and after every call take all of [`Mesh::poll_output`]. It reads no clock, opens no
//! socket and never calls back.
//!
//! | file | what happens there |
//! |---|---|
//! | `sessions.rs` | connections become sessions, and end; doubled and copied peers |
//! | `updates.rs` | our record is published, others' records arrive, repairs |
//! | `distant.rs` | other sites: who is there, and how news travels between sites |
//! | `relays.rs` | messages for peers without a session, and for channels |
//! | `membership.rs` | what the operator of the cluster has signed about routers |

mod config;
mod distant;
mod door;
mod links;
mod membership;
mod relays;
mod sessions;
mod updates;
mod view;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

pub use config::{Counters, MeshConfig};
#[cfg(feature = "io")]
pub(crate) use door::key as source_key;
pub use view::{ConnectionState, ConnectionView, PeerView};

use crate::channels::Channels;
use crate::dialer::Dialer;
use crate::directory::{Directory, Entry};
use crate::event::{ChannelName, ConnectionId, Input, Output};
use crate::facts::{Fact, Facts};
use crate::hello::{Cluster, Hello, Introduction};
use crate::identity::Entropy;
use crate::load::Load;
use crate::members::MEMBERS;
use crate::peer::{Incarnation, PeerName};
use crate::reach::Reach;
use crate::record::{ADDRESS_LIMIT, NAME_LIMIT, Record, Signed};
use crate::repair::Repair;
use crate::session::Credentials;
use crate::target::Target;
use crate::wire::Message;
use distant::Distant;
use door::Door;
use links::{Link, Links};
use sessions::Peer;
use updates::Publisher;

/// The mesh as one router sees it.
pub struct Mesh {
    me: PeerName,
    credentials: Arc<Credentials>,
    entropy: Entropy,
    discovery: bool,
    /// We have left the mesh: nothing happens any more.
    left: bool,
    links: Links,
    door: Door,
    load: Load,
    dialer: Dialer,
    /// Peers with at least one session.
    peers: BTreeMap<PeerName, Peer>,
    /// Connections that use the identity of such a peer and wait for a decision.
    held: BTreeSet<(PeerName, ConnectionId)>,
    /// Peers without one that should have one.
    reach: Reach,
    /// Peers in other sites that need none.
    distant: Distant,
    publisher: Publisher,
    directory: Directory,
    repair: Repair,
    channels: Channels,
    started: Instant,
    /// When the peers were lost that cannot be reached now. One that was not reached since the start is not in it.
    lost: BTreeMap<PeerName, Instant>,
    outputs: VecDeque<Output>,
    counters: Counters,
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
        let mut record = Record {
            name: me,
            signing_key: *identity.signing_key(),
            noise_key: *identity.noise_key(),
            incarnation: config.incarnation,
            version: 1,
            boot: config.boot,
            nickname: cut(config.nickname),
            site: cut(config.site),
            gateway: config.gateway,
            addresses: config.addresses,
            facts: Facts::default(),
            no_session: BTreeSet::new(),
            no_frames: BTreeSet::new(),
        };
        record.addresses.truncate(ADDRESS_LIMIT);
        let introduction = Introduction::new(&identity, &record, config.listen_port);
        let mut directory = Directory::new(identity.scheme(), config.operator);
        directory.load(&config.directory);
        if let Some(remembered) = directory.stamp(me).filter(|stamp| stamp.incarnation >= record.incarnation)
        {
            record.incarnation = Incarnation(remembered.incarnation.0 + 1); // our own state was lost or is older
        }
        directory.keep(Entry::Record(Signed::new(record.clone(), &identity)));
        let mut mesh = Self {
            me,
            credentials: Arc::new(Credentials { identity, psk: config.psk, hello, introduction }),
            entropy,
            discovery: config.discovery,
            left: false,
            links: Links::default(),
            door: Door::default(),
            load: Load::default(),
            dialer: Dialer::new(me),
            peers: BTreeMap::new(),
            held: BTreeSet::new(),
            reach: Reach::new(config.gateway.is_some()),
            distant: Distant::default(),
            publisher: Publisher::new(record, config.listen_port),
            directory,
            repair: Repair::new(now),
            channels: Channels::new(config.channels.into_iter().chain([MEMBERS]).collect()),
            started: now,
            lost: BTreeMap::new(),
            outputs: VecDeque::new(),
            counters: Counters::default(),
        };
        mesh.distant.look_anew();
        mesh.members_changed(now);
        let known: Vec<_> = mesh.records().map(|record| record.name).collect();
        known.into_iter().for_each(|peer| mesh.find(peer, false, now));
        mesh.add_targets(config.targets, now);
        mesh
    }

    /// Takes what the shell has to say.
    pub fn handle_input(&mut self, input: Input, now: Instant) {
        match input {
            Input::Dialed { connection, connected } => self.dialed(connection, connected, now),
            Input::DialFailed { connection, error } => {
                self.dialer.unanswered();
                self.end(connection, &error, now);
            }
            Input::Received { connection, bytes } => self.received(connection, &bytes, now),
            Input::Closed { connection, error } => {
                let reason = error.as_deref().unwrap_or("closed by the other side").to_owned();
                self.end(connection, &reason, now);
            }
            Input::Writable { connection, queued } => {
                if self.links.get_mut(connection).is_some_and(|link| link.drained_to(queued)) {
                    self.catch_up(connection);
                }
            }
        }
        self.settle(now);
    }

    /// Does what is due.
    pub fn handle_timeout(&mut self, now: Instant) {
        if self.left {
            return;
        }
        self.check_links(now);
        self.question_peers(now);
        self.begin_repair(now);
        self.settle(now);
    }

    /// When `handle_timeout` wants to be called.
    pub fn poll_timeout(&self) -> Option<Instant> {
        let repair = Some(self.repair.due()).filter(|_| !self.peers.is_empty());
        let due = [self.links.due(), self.publisher.due(), self.dialer.due(), self.reach.due(), repair];
        due.into_iter().flatten().min().filter(|_| !self.left)
    }

    /// The next thing the mesh wants done or has to report.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    fn handle_message(&mut self, connection: ConnectionId, message: Message, now: Instant) {
        let Some(live) = self.links.live_mut(connection) else { return };
        let peer = live.peer;
        self.counters.messages += u64::from(!matches!(message, Message::Ping(_) | Message::Pong(_)));
        self.counters.changes += u64::from(message.is_change());
        match message {
            Message::Ping(nonce) => drop(self.send(connection, &Message::Pong(nonce))),
            Message::Pong(nonce) => {
                if live.liveness.pong(nonce, now) {
                    self.answered(connection, peer, now);
                }
            }
            Message::Entries(entries) => self.take_entries(connection, peer, entries, now),
            Message::Update(update) => self.take_update(connection, peer, update, now),
            Message::Want(names) => self.give(connection, &names),
            Message::Compare(compare) => self.compare(connection, peer, &compare, now),
            Message::Summary(summary) => self.take_summary(connection, peer, summary, now),
            Message::Repaired(hash) => self.repaired(peer, hash, now),
            Message::Delta(delta) => self.take_delta(peer, delta, now),
            Message::State(state) => self.take_state(connection, peer, state, now),
            Message::Relayed(relayed) => self.take_relayed(connection, peer, relayed, now),
            Message::Introduction(_) | Message::Refused(_) => self.counters.unreadable += 1, // out of place
        }
    }

    /// Ends each call from outside: publishes what changed, and dials whom it is time to dial.
    fn settle(&mut self, now: Instant) {
        if self.left {
            return;
        }
        self.look_at_other_sites(now);
        self.publish_record(now);
        while let Some((key, target)) = self.dialer.next_dial(now) {
            let connection = self.links.insert(Link::dialing(key.clone(), now));
            self.dialer.started(&key, connection, now);
            self.outputs.push_back(Output::Dial { connection, target });
        }
    }

    /// Adds targets and dials them now; those that are there already are dialled now instead of later.
    pub fn add_targets(&mut self, targets: Vec<Target>, now: Instant) {
        for target in targets {
            self.dialer.add_target(target, now);
        }
        self.settle(now);
    }

    /// Makes these the whole list of targets; sessions stay.
    pub fn replace_targets(&mut self, targets: Vec<Target>, now: Instant) {
        let gone = self.dialer.targets().into_iter().filter(|target| !targets.contains(target)).collect();
        self.forget_targets(gone, now);
        self.add_targets(targets, now);
    }

    /// Drops targets; sessions stay until they end.
    pub fn forget_targets(&mut self, targets: Vec<Target>, now: Instant) {
        for target in targets {
            if let Some(attempt) = self.dialer.drop_target(&target) {
                self.end(attempt, "forgotten", now);
            }
        }
        self.settle(now);
    }

    /// The list of targets.
    pub fn targets(&self) -> Vec<Target> {
        self.dialer.targets()
    }

    /// Our own name.
    pub fn name(&self) -> PeerName {
        self.me
    }

    /// The public key that verifies what this router signs.
    pub fn signing_key(&self) -> &[u8; 32] {
        self.credentials.identity.signing_key()
    }

    /// Our own incarnation: that of the configuration, or a higher one if others remembered that (after lost state or a
    /// removal). It should then be stored.
    pub fn incarnation(&self) -> Incarnation {
        self.publisher.record.incarnation
    }

    /// What happened so far.
    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Tells all routers a fact about this one; `None` withdraws it. Facts that are set together are sent together, by
    /// [`Self::send_facts`] or the next timeout. All of them must stay below 1 MiB, or other routers refuse the record.
    pub fn set<F: Fact>(&mut self, id: &F::Id, fact: Option<&F>, now: Instant) {
        self.publisher.record.facts.set(id, fact);
        self.publisher.changed(now);
    }

    /// Sends the facts that were set, unless others were sent a moment ago. Returns whether there are outputs to be polled.
    pub fn send_facts(&mut self, now: Instant) -> bool {
        if !self.left {
            self.publish_record(now);
        }
        !self.outputs.is_empty()
    }

    /// The facts of a router, which may be this one.
    pub fn facts(&self, peer: PeerName) -> Option<&Facts> {
        let record = if peer == self.me { &self.publisher.record } else { self.directory.record(peer)? };
        Some(&record.facts)
    }

    /// Sets the cluster of this router, once that has given out addresses. Routers of clusters that cannot be joined are
    /// refused from now on; sessions that exist stay.
    pub fn set_cluster(&mut self, cluster: Option<Cluster>) {
        Arc::make_mut(&mut self.credentials).introduction.cluster = cluster;
    }

    /// Publishes the peers to which this router cannot send frames directly.
    pub fn set_no_frames(&mut self, peers: BTreeSet<PeerName>, now: Instant) {
        self.publisher.record.no_frames = peers;
        self.publisher.changed(now);
        self.settle(now);
    }

    /// The record of another router.
    pub fn record(&self, peer: PeerName) -> Option<&Record> {
        self.directory.record(peer).filter(|_| peer != self.me)
    }

    /// The records of all other routers.
    pub fn records(&self) -> impl Iterator<Item = &Record> + Clone {
        self.directory.records().filter(|record| record.name != self.me)
    }

    /// Says whether a peer has a session with us or can be reached through others.
    pub fn reaches(&self, peer: PeerName) -> bool {
        self.has_session(peer) || self.reach.answers(peer) || self.distant.reaches(peer)
    }

    /// Since when a peer cannot be reached; none if it can, or was not reached since the start.
    pub fn lost_since(&self, peer: PeerName) -> Option<Instant> {
        self.lost.get(&peer).copied()
    }

    /// How long a peer has not been reached.
    pub fn silent_for(&self, peer: PeerName, now: Instant) -> Duration {
        let since = self.lost_since(peer).unwrap_or(self.started);
        if self.reaches(peer) { Duration::ZERO } else { now.saturating_duration_since(since) }
    }

    /// Says whether a peer has a session with us.
    pub fn has_session(&self, peer: PeerName) -> bool {
        self.peers.get(&peer).is_some_and(Peer::is_established)
    }

    /// The remote address of the session with a peer.
    pub fn session_address(&self, peer: PeerName) -> Option<SocketAddr> {
        self.links.get(self.peers.get(&peer)?.current())?.remote()
    }

    /// Keeps the latest state of a channel, and sends the change to all peers.
    ///
    /// A state without a change reaches the others by repair.
    pub fn publish(&mut self, channel: ChannelName, delta: Option<Vec<u8>>, state: Vec<u8>, now: Instant) {
        if self.channels.keep(channel, state) {
            self.announce_repair();
        }
        if let Some(delta) = delta {
            self.publish_delta(channel, delta, now);
        }
        self.settle(now);
    }

    /// Asks a peer for a sign of life: if it does not answer soon, its session ends.
    pub fn verify(&mut self, peer: PeerName, now: Instant) {
        let patience = self.patience(now);
        for connection in self.peers.get(&peer).map(Peer::connections).unwrap_or_default() {
            // Only the answer to the last question counts, and a slow peer would never catch up with new ones.
            if self.links.live_mut(connection).is_some_and(|live| !live.liveness.is_doubted()) {
                self.ask(connection, |liveness| liveness.verify(patience, now));
            }
        }
        self.settle(now);
    }

    /// Notes that the router handles a timer now that was `due` then.
    pub fn note_delay(&mut self, due: Instant, now: Instant) {
        self.load.count_delay(due, now);
    }

    /// How much longer than usual peers may take to answer, because there is much to do. Mostly it is zero.
    pub fn patience(&self, now: Instant) -> Duration {
        self.load.patience(now)
    }

    /// All records and removals, to be kept on disk. Losing them costs only a repair.
    pub fn directory(&self) -> Vec<u8> {
        self.directory.encode()
    }
}

/// Shortens a name to its limit, between two characters.
fn cut(mut text: String) -> String {
    let end = (0..=NAME_LIMIT.min(text.len())).rev().find(|end| text.is_char_boundary(*end));
    text.truncate(end.unwrap_or(0));
    text
}

#[cfg(test)]
mod tests;
