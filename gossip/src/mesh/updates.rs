//! Records: ours is published, others' arrive, and a repair fetches what was missed.
//!
//! The owner of a record sends each change to every peer of its site: directly if there is a session, otherwise in two copies
//! through others. Gateways pass it on to other sites (`distant.rs`). So each change costs each peer one message.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::{Mesh, Peer};
use crate::directory::{Entry, Merge};
use crate::event::{ConnectionId, Output};
use crate::identity::Entropy;
use crate::peer::{Incarnation, PeerName};
use crate::record::{ADDRESS_LIMIT, Difference, Record, Signed, Stamp, keep_session};
use crate::repair::{BATCH, Progress};
use crate::target::Target;
use crate::wire::{Compare, Content, Message, State, Update};

/// Changes are published at once, but those that follow each other at most this often.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(50);
/// Changes of the lists of unreachable peers often come in groups, and nobody waits for them.
const LIST_DELAY: Duration = Duration::from_secs(1);
/// Our incarnation is raised at most this often: a copy of this machine might raise its own in turn.
const RAISE_INTERVAL: Duration = Duration::from_secs(10);
/// A peer known only from its record is given this long to get a session before it is asked through others.
const DIAL_TIME: Duration = Duration::from_secs(3);
/// How many peers are told that a repair has changed something here.
const REPAIR_FANOUT: usize = 3;
/// A message with records is sent once they have about this many bytes.
const ENTRIES_SIZE: usize = 1 << 20;

/// Our own record as it should be, and when it is published next.
pub(super) struct Publisher {
    pub(super) record: Record,
    /// The port under which we are seen at our sessions' local addresses; none if the addresses are configured.
    seen_port: Option<u16>,
    due: Option<Instant>,
    published: Option<Instant>,
    raised: Option<Instant>,
}

impl Publisher {
    pub(super) fn new(record: Record, listen_port: u16) -> Self {
        let seen_port = Some(listen_port).filter(|port| *port != 0 && record.addresses.is_empty());
        Self { record, seen_port, due: None, published: None, raised: None }
    }

    /// The record changed.
    pub(super) fn changed(&mut self, now: Instant) {
        self.publish_at(self.published.map_or(now, |then| now.max(then + PUBLISH_INTERVAL)));
    }

    /// The lists of unreachable peers changed.
    pub(super) fn lists_changed(&mut self, now: Instant) {
        self.publish_at(now + LIST_DELAY);
    }

    fn publish_at(&mut self, at: Instant) {
        self.due = Some(self.due.map_or(at, |due| due.min(at)));
    }

    pub(super) fn due(&self) -> Option<Instant> {
        self.due
    }

    /// A session shows one of our own addresses.
    pub(super) fn seen_at(&mut self, local: Option<SocketAddr>, now: Instant) {
        let Some((local, port)) = local.zip(self.seen_port) else { return };
        let address = SocketAddr::new(local.ip().to_canonical(), port);
        let addresses = &mut self.record.addresses;
        if !address.ip().is_unspecified() && addresses.len() < ADDRESS_LIMIT && !addresses.contains(&address)
        {
            addresses.push(address);
            self.changed(now);
        }
    }
}

impl Mesh {
    /// Publishes what has changed in our record, if it is time to.
    pub(super) fn publish_record(&mut self, now: Instant) {
        if self.publisher.due.is_none_or(|due| due > now) {
            return;
        }
        self.publisher.due = None;
        let Some(old) = self.directory.record(self.me) else { return };
        let record = &mut self.publisher.record;
        record.no_session = self.reach.listed();
        let difference = Difference::between(old, record);
        let restarted = old.incarnation != record.incarnation;
        if difference.is_empty() && !restarted {
            return;
        }
        let base = old.version;
        record.version += 1;
        let signed = Signed::new(record.clone(), &self.credentials.identity);
        let (incarnation, version, signature) = (record.incarnation, record.version, signed.signature);
        let change = if restarted {
            Content::Entries(vec![Entry::Record(signed.clone())])
        } else {
            Content::Update(Update { owner: self.me, incarnation, base, version, difference, signature })
        };
        self.directory.keep(Entry::Record(signed));
        // Without a session, later changes need not wait. So the first record that anybody gets after a start is complete.
        self.publisher.published = Some(now).filter(|_| !self.peers.is_empty());
        self.publish_change(&change, now);
    }

    /// Sends a change to some peers. It is encoded once, and only encrypted for each.
    pub(super) fn send_change(&mut self, peers: &[PeerName], change: &Content) {
        let message = match change.clone() {
            Content::Entries(entries) => Message::Entries(entries),
            Content::Update(update) => Message::Update(update),
            Content::Delta(delta) => Message::Delta(delta),
            Content::Unicast(..) | Content::Question | Content::Answer => return, // these are for one peer
        };
        let mut encoded: Option<(u16, Vec<u8>)> = None;
        for peer in peers {
            let Some(connection) = self.peers.get(peer).map(Peer::current) else { continue };
            let Some(link) = self.links.get_mut(connection) else { continue };
            if link.is_slow() {
                self.counters.slow_peer_drops += 1;
                continue;
            }
            let Some(version) = link.live().map(|live| live.session.version()) else { continue };
            let bytes = match encoded.take() {
                Some((same, bytes)) if same == version => bytes,
                Some(_) | None => message.encode(version),
            };
            self.send_encoded(connection, &bytes);
            encoded = Some((version, bytes));
        }
    }

    /// Sends our whole record.
    pub(super) fn send_own_record(&mut self, connection: ConnectionId) {
        if let Some(signed) = self.directory.signed(self.me).cloned() {
            self.send(connection, &Message::Entries(vec![Entry::Record(signed)]));
        }
    }

    /// A peer may have missed something: it gets our record, and learns whether it needs a repair.
    pub(super) fn catch_up(&mut self, connection: ConnectionId) {
        self.send_own_record(connection);
        self.send(connection, &Message::Repaired(self.hash()));
    }

    /// Somebody's record changed.
    pub(super) fn take_update(
        &mut self,
        connection: ConnectionId,
        from: PeerName,
        update: Update,
        now: Instant,
    ) {
        let Some(known) = self.directory.signed(update.owner) else {
            // A removed peer does not come back by a change of its old record.
            if self.directory.entry(update.owner).is_none() {
                self.send(connection, &Message::Want(vec![update.owner]));
            }
            return;
        };
        let stamp = Stamp { incarnation: update.incarnation, removed: false, version: update.version };
        if known.stamp() >= stamp || update.owner == self.me {
            return; // a second copy
        }
        let owner = update.owner;
        let change = self.is_gateway().then(|| Content::Update(update.clone()));
        let sessions_changed = update.difference.changes_sessions();
        let mut record = known.record.clone();
        let fits = record.incarnation == update.incarnation && record.version == update.base;
        update.difference.apply(&mut record);
        record.version = update.version;
        let entry = Entry::Record(Signed { record, signature: update.signature });
        if !fits || self.directory.merge(entry) != Merge::Newer {
            self.send(connection, &Message::Want(vec![owner])); // then we need all of it
            return;
        }
        if sessions_changed {
            self.sessions_changed(owner);
        }
        self.outputs.push_back(Output::RecordChanged { peer: owner });
        if let Some(change) = change {
            self.pass_on_change(owner, self.is_elsewhere(from), &change, now);
        }
    }

    /// Whole records and removals arrived.
    pub(super) fn take_entries(
        &mut self,
        connection: ConnectionId,
        from: PeerName,
        entries: Vec<Entry>,
        now: Instant,
    ) {
        let names: Vec<_> = entries.iter().map(Entry::name).collect();
        let elsewhere = self.is_elsewhere(from); // afterwards it may have left
        let mut new = Vec::new();
        for entry in entries {
            let name = entry.name();
            if self.take_entry(connection, from, entry, now) {
                new.push(name);
            }
        }
        let progress = self.repair.entries(from, &names, !new.is_empty(), &mut self.entropy, now);
        if self.is_gateway() {
            self.pass_on_entries(elsewhere, &new, now);
        }
        self.go_on_with_repair(connection, progress);
    }

    /// Takes one entry; true if it was new.
    fn take_entry(&mut self, connection: ConnectionId, from: PeerName, entry: Entry, now: Instant) -> bool {
        let name = entry.name();
        if name == self.me {
            self.raise_incarnation(&entry, now);
            return false;
        }
        if !self.believes(&entry, now) {
            return false; // a later repair brings it again
        }
        let restarted =
            self.directory.stamp(name).is_none_or(|known| known.incarnation < entry.stamp().incarnation);
        let places = self.places(name);
        let removed = matches!(entry, Entry::Removed(_));
        let held = self.directory.entry(name).filter(|held| name == from && **held != entry).cloned();
        match self.directory.merge(entry) {
            Merge::Newer => {}
            Merge::Known => {
                if let Some(held) = held {
                    self.send(connection, &Message::Entries(vec![held])); // its owner must outdo what is known of it
                }
                return false;
            }
            Merge::Refused => {
                self.counters.records_refused += 1;
                return false;
            }
        }
        self.sessions_changed(name);
        if removed {
            self.forget_peer(name, &places, now);
        } else {
            self.outputs.push_back(Output::RecordChanged { peer: name });
            self.find(name, restarted, now);
            self.report_established(name, now);
        }
        true
    }

    /// Looks for a peer whose record is known: it is dialled, and asked through others if it gets no session.
    pub(super) fn find(&mut self, peer: PeerName, restarted: bool, now: Instant) {
        let ours = self.publisher.record.place();
        let wanted = self.directory.record(peer).is_some_and(|record| keep_session(record.place(), ours));
        if !wanted || self.peers.contains_key(&peer) {
            return;
        }
        if restarted {
            self.load.count(now);
        }
        let places = self.places(peer);
        let dials = self.discovery && !places.is_empty();
        if dials {
            self.dialer.learn(peer, &places, restarted, &mut self.entropy, now);
        }
        self.reach.watch(peer, if dials { now + DIAL_TIME } else { now });
    }

    /// Somebody remembers a newer record of ours, or our removal. Only we can have signed it, so we raise our incarnation.
    fn raise_incarnation(&mut self, entry: &Entry, now: Instant) {
        let (ours, theirs) = (self.directory.entry(self.me), entry.stamp());
        let outdone = ours.is_some_and(|ours| ours != entry && ours.stamp() <= theirs);
        if !outdone || theirs.incarnation < self.incarnation() || !self.directory.is_valid(entry) {
            return;
        }
        let recent = self.publisher.raised.filter(|then| now < *then + RAISE_INTERVAL);
        if recent.is_some() {
            self.counters.clones += 1; // who else would use our key again so soon?
        }
        self.counters.incarnation_raised += 1;
        self.publisher.record.incarnation = Incarnation(theirs.incarnation.0 + 1);
        self.publisher.raised = Some(now);
        self.publisher.publish_at(recent.map_or(now, |then| then + RAISE_INTERVAL));
    }

    /// Removes a peer from the mesh, for everybody. It can return only with a higher incarnation. Where an operator decides who
    /// belongs to the cluster, this does nothing unless the peer is lost; see [`Mesh::silent_for`].
    pub fn remove(&mut self, peer: PeerName, now: Instant) {
        if peer == self.me || !self.may_be_removed(peer, now) {
            return;
        }
        let places = self.places(peer);
        if let Some(removal) = self.directory.remove(peer, &self.credentials.identity) {
            self.publish_change(&Content::Entries(vec![removal]), now);
            self.sessions_changed(peer);
            self.forget_peer(peer, &places, now);
        }
        self.settle(now);
    }

    /// Leaves the mesh for good: tells everybody, and closes all connections. Nobody dials us afterwards.
    pub fn leave(&mut self, now: Instant) {
        if let Some(removal) = self.directory.remove(self.me, &self.credentials.identity) {
            self.publish_change(&Content::Entries(vec![removal]), now);
        }
        self.left = true;
        let all: Vec<_> = self.links.iter().map(|(connection, _)| connection).collect();
        all.into_iter().for_each(|connection| self.end(connection, "this router left the mesh", now));
    }

    /// Where a peer can be dialled from here: over TCP in our own site, and over QUIC in another.
    pub(super) fn places(&self, peer: PeerName) -> Vec<Target> {
        let Some(record) = self.directory.record(peer) else { return Vec::new() };
        let place = |address: &SocketAddr| match record.gateway {
            Some(port) if record.site != self.publisher.record.site => {
                Target::quic(SocketAddr::new(address.ip(), port))
            }
            Some(_) | None => Target::tcp(*address),
        };
        record.addresses.iter().map(place).collect()
    }

    /// Drops everything that belongs to a removed peer.
    pub(super) fn forget_peer(&mut self, peer: PeerName, places: &[Target], now: Instant) {
        let reason = "removed from the mesh";
        for connection in self.peers.get(&peer).map(Peer::connections).unwrap_or_default() {
            self.end(connection, reason, now);
        }
        for attempt in self.dialer.forget_peer(peer, places) {
            self.end(attempt, reason, now);
        }
        if self.reach.forget(peer) {
            self.publisher.lists_changed(now);
        }
        self.channels.forget(peer);
        self.lost.remove(&peer);
        self.outputs.push_back(Output::Removed { peer });
    }

    /// One hash of everything that a repair compares.
    fn hash(&self) -> u128 {
        self.directory.hash() ^ self.channels.hash()
    }

    /// Begins a repair if one is due.
    pub(super) fn begin_repair(&mut self, now: Instant) {
        let peers = &self.peers;
        let draw = |entropy: &mut Entropy| {
            // A gateway compares as often with other sites as with its own.
            let elsewhere = peers.values().any(|peer| peer.elsewhere) && entropy.fraction() < 0.5;
            let some = peers.iter().filter(|(_, peer)| peer.elsewhere == elsewhere).map(|(name, _)| *name);
            entropy.pick(&some.collect::<Vec<_>>())
        };
        let is_there = |peer| peers.contains_key(&peer);
        if let Some(peer) = self.repair.begin(is_there, draw, &mut self.entropy, now)
            && let Some(connection) = self.peers.get(&peer).map(Peer::current)
        {
            let compare = Compare { directory: self.directory.hash(), channels: self.channels.hashes() };
            self.send(connection, &Message::Compare(compare));
        }
    }

    /// A peer begins a repair with us.
    pub(super) fn compare(
        &mut self,
        connection: ConnectionId,
        from: PeerName,
        compare: &Compare,
        now: Instant,
    ) {
        let same = compare.directory == self.directory.hash();
        if !same {
            self.repair.prefer_in_return(from, compare.directory, now);
        }
        let summary = if same { Vec::new() } else { self.directory.summary() };
        self.send(connection, &Message::Summary(summary));
        for (channel, hash) in self.channels.hashes() {
            let theirs =
                compare.channels.iter().find(|(name, _)| *name == channel).map_or(0, |(_, hash)| *hash);
            if theirs != hash {
                let state = State { channel, bytes: self.channels.state(channel), answer: theirs != 0 };
                self.send(connection, &Message::State(state));
            }
        }
    }

    pub(super) fn take_summary(
        &mut self,
        connection: ConnectionId,
        from: PeerName,
        summary: Vec<(PeerName, Stamp)>,
        now: Instant,
    ) {
        let outdated = self.directory.outdated(summary);
        let progress = self.repair.summary(from, outdated, &mut self.entropy, now);
        self.go_on_with_repair(connection, progress);
    }

    fn go_on_with_repair(&mut self, connection: ConnectionId, progress: Progress) {
        match progress {
            Progress::Wait | Progress::Done { changed: false } => {}
            Progress::Fetch(names) => drop(self.send(connection, &Message::Want(names))),
            Progress::Done { changed: true } => self.announce_repair(),
        }
    }

    /// Tells some peers that a repair changed something here, so that they need not wait for their own.
    pub(super) fn announce_repair(&mut self) {
        let mut peers: Vec<_> = self.peers.values().map(Peer::current).collect();
        for _ in 0..REPAIR_FANOUT {
            let Some(connection) = self.entropy.pick(&peers) else { return };
            peers.retain(|other| *other != connection);
            self.send(connection, &Message::Repaired(self.hash()));
        }
    }

    /// A repair changed something there.
    pub(super) fn repaired(&mut self, from: PeerName, hash: u128, now: Instant) {
        if hash != self.hash() {
            self.repair.prefer(from, now);
        }
    }

    /// Sends what is known of some peers.
    pub(super) fn give(&mut self, connection: ConnectionId, names: &[PeerName]) {
        let (mut entries, mut size) = (Vec::new(), 0);
        for name in names.iter().take(BATCH) {
            let Some(entry) = self.directory.entry(*name).cloned() else { continue };
            size += entry.size();
            entries.push(entry);
            if size > ENTRIES_SIZE {
                self.send(connection, &Message::Entries(std::mem::take(&mut entries)));
                size = 0;
            }
        }
        self.send(connection, &Message::Entries(entries));
    }
}
