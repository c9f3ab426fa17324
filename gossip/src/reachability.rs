//! Which peers can be reached, and through whom.
//!
//! | a peer | counts as reachable if |
//! |---|---|
//! | of our site, or another gateway | it has a session with us, or answers through others (`relayed.rs`) |
//! | of another site | the records say that a gateway which can be reached has a session with it (`sites.rs`) |
//!
//! A record lists the peers that its owner should have a session with and has not. So everybody can tell from the records who has a
//! session with whom, and find paths through them (`paths.rs`).

mod paths;
mod relayed;
mod sites;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

pub(crate) use paths::RELAY_LIMIT;
pub(crate) use relayed::RelayedPeers;

use crate::connections::Connections;
use crate::directory::Directory;
use crate::event::Output;
use crate::peer::PeerName;
use crate::record::{Record, keep_session};
use crate::wire::{Content, News, Relayed};
use relayed::Step;
use sites::Sites;

/// After a change of gateways or their sessions, everybody knows within this time.
const SETTLED_AFTER: Duration = Duration::from_secs(3);
/// Where there is an operator, a peer counts as lost when it was silent for this long: a restart takes less.
const LOST_AFTER: Duration = Duration::from_secs(30);
/// What must not get lost is sent through this many relays at once.
const COPIES: usize = 2;

/// Since when a peer cannot be reached.
struct Silence {
    since: Instant,
    /// Whether it was reached before that. Otherwise its record has arrived then.
    was_reached: bool,
}

/// What is known of the paths to all peers.
pub(crate) struct Reachability {
    me: PeerName,
    site: String,
    /// The peers that have a session with us.
    sessions: BTreeSet<PeerName>,
    pub(crate) relayed: RelayedPeers,
    sites: Sites,
    sites_changed: Option<Instant>,
    /// The gateways that were there when `sites` was made.
    gateways: BTreeSet<PeerName>,
    /// The gateways through which each other site is entered.
    entrances: BTreeMap<String, BTreeSet<PeerName>>,
    reached: BTreeSet<PeerName>,
    /// The peers that have a record and cannot be reached.
    silent: BTreeMap<PeerName, Silence>,
    /// The peers about which something has changed since the last update.
    changed: BTreeSet<PeerName>,
}

impl Reachability {
    pub(crate) fn new(me: &Record) -> Self {
        Self {
            me: me.name,
            site: me.site.clone(),
            sessions: BTreeSet::new(),
            relayed: RelayedPeers::new(me.gateway.is_some()),
            sites: Sites::default(),
            sites_changed: None,
            gateways: BTreeSet::new(),
            entrances: BTreeMap::new(),
            reached: BTreeSet::new(),
            silent: BTreeMap::new(),
            changed: BTreeSet::new(),
        }
    }

    pub(crate) fn reaches(&self, peer: PeerName) -> bool {
        self.reached.contains(&peer)
    }

    pub(crate) fn has_session(&self, peer: PeerName) -> bool {
        self.sessions.contains(&peer)
    }

    pub(crate) fn lost_since(&self, peer: PeerName) -> Option<Instant> {
        self.silent.get(&peer).filter(|silence| silence.was_reached).map(|silence| silence.since)
    }

    pub(crate) fn silent_for(&self, peer: PeerName, now: Instant) -> Duration {
        self.silent.get(&peer).map_or(Duration::ZERO, |silence| now.saturating_duration_since(silence.since))
    }

    /// Whether a peer has been silent for long, while this router reaches a majority of the routers.
    pub(crate) fn is_lost_to_majority(&self, directory: &Directory, peer: PeerName, now: Instant) -> bool {
        let others = directory.records().filter(|record| record.name != self.me);
        let reached = others.clone().filter(|record| self.reaches(record.name)).count();
        self.silent_for(peer, now) >= LOST_AFTER && is_majority(1 + reached, 1 + others.count())
    }

    /// Notes that a peer has a session with us.
    pub(crate) fn session_began(&mut self, peer: PeerName) {
        self.stop_questioning(peer);
        self.sessions.insert(peer);
    }

    /// Notes that the last session with a peer has ended. It is asked through others now, unless it was removed.
    pub(crate) fn session_ended(&mut self, directory: &Directory, peer: PeerName, now: Instant) {
        self.mark(peer);
        self.sessions.remove(&peer);
        if directory.record(peer).is_some() {
            self.relayed.watch(peer, now);
        }
    }

    pub(crate) fn stop_questioning(&mut self, peer: PeerName) {
        self.mark(peer);
        self.relayed.forget(peer);
    }

    /// The record of a peer that should have a session with us, and has none.
    pub(crate) fn lacking_session<'a>(&self, directory: &'a Directory, peer: PeerName) -> Option<&'a Record> {
        directory.record(peer).filter(|_| needs_session(directory, self.me, peer) && !self.has_session(peer))
    }

    /// Notes that the record of a peer has changed, or whether it answers through others.
    pub(crate) fn mark(&mut self, peer: PeerName) {
        self.changed.insert(peer);
    }

    /// Follows all changes since the last call. Reports the peers that have become reachable or unreachable.
    pub(crate) fn update(&mut self, directory: &Directory, outputs: &mut VecDeque<Output>, now: Instant) {
        let mut peers = std::mem::take(&mut self.changed);
        if peers.iter().any(|peer| directory.is_gateway(*peer) || self.gateways.contains(peer)) {
            self.update_sites(directory, now);
            peers.extend(directory.records().map(|record| record.name));
        }
        for peer in peers {
            let reached = self.answers(peer) || self.is_entered(directory, peer);
            let was_reached = if reached { !self.reached.insert(peer) } else { self.reached.remove(&peer) };
            if reached != was_reached {
                outputs.push_back(Output::ReachabilityChanged { peer });
            }
            if reached || directory.record(peer).is_none() {
                self.silent.remove(&peer);
            } else {
                self.silent.entry(peer).or_insert(Silence { since: now, was_reached });
            }
        }
    }

    fn answers(&self, peer: PeerName) -> bool {
        self.has_session(peer) || self.relayed.answers(peer)
    }

    /// Finds out which sites have links with each other.
    fn update_sites(&mut self, directory: &Directory, now: Instant) {
        let may_be_alive =
            |peer| peer == self.me || !needs_session(directory, self.me, peer) || self.answers(peer);
        let gateways: Vec<_> =
            directory.gateways().map(|record| (record.name, record.site.as_str())).collect();
        let sites = Sites::new(&gateways, |one, two| {
            self.connected(directory, one, two) && may_be_alive(one) && may_be_alive(two)
        });
        self.entrances = sites.entrances(&self.site);
        self.gateways = gateways.iter().map(|(name, _)| *name).collect();
        if self.sites != sites {
            (self.sites, self.sites_changed) = (sites, Some(now));
        }
    }

    /// Whether a peer needs no session with us and some gateway of its site leads to it.
    fn is_entered(&self, directory: &Directory, peer: PeerName) -> bool {
        let Some(entrances) = site(directory, peer).and_then(|site| self.entrances.get(site)) else {
            return false;
        };
        !needs_session(directory, self.me, peer)
            && entrances.iter().any(|gateway| *gateway == peer || self.connected(directory, *gateway, peer))
    }

    /// Whether two routers have a session with each other, as far as their records tell.
    pub(crate) fn connected(&self, directory: &Directory, one: PeerName, two: PeerName) -> bool {
        if one == self.me || two == self.me {
            return self.has_session(if one == self.me { two } else { one });
        }
        directory.record(one).zip(directory.record(two)).is_some_and(|(one, two)| {
            keep_session(one.place(), two.place())
                && !one.lacks_session(two.name)
                && !two.lacks_session(one.name)
        })
    }

    /// Finds paths to a peer over pairs of neighbours that are `usable`, the best first. No relay is in `avoid`, and none occurs
    /// twice, so that one failure does not break two paths. Another `salt` prefers other relays.
    fn paths(
        &self,
        directory: &Directory,
        to: PeerName,
        mut avoid: BTreeSet<PeerName>,
        salt: u64,
        usable: impl Fn(PeerName, PeerName) -> bool,
    ) -> impl Iterator<Item = Vec<PeerName>> {
        let there = site(directory, to);
        let is_near = there == Some(&self.site);
        // Only gateways lead to other sites, and nobody outside helps within one.
        let may_relay = move |record: &&Record| {
            if is_near { Some(record.site.as_str()) == there } else { record.gateway.is_some() }
        };
        let relays = directory.records().filter(may_relay).map(|record| record.name);
        std::iter::from_fn(move || {
            let is_free = |peer: PeerName| peer == to || !avoid.contains(&peer) && self.reaches(peer);
            let path =
                paths::find(self.me, to, relays.clone(), salt, |one, two| is_free(two) && usable(one, two))?;
            avoid.extend(&path);
            Some(path)
        })
    }

    /// Finds paths for frames. Between sites they go where sessions go; within one, a session is not needed.
    pub(crate) fn frame_paths(
        &self,
        directory: &Directory,
        to: PeerName,
        avoid: BTreeSet<PeerName>,
        usable: impl Fn(PeerName, PeerName) -> bool,
    ) -> impl Iterator<Item = Vec<PeerName>> {
        self.paths(directory, to, avoid, 0, move |one, two| {
            let is_one_site = site(directory, one) == site(directory, two);
            (is_one_site || self.connected(directory, one, two)) && usable(one, two)
        })
    }

    /// Finds paths for messages to a peer without a session.
    pub(crate) fn message_paths(
        &self,
        directory: &Directory,
        to: PeerName,
        salt: u64,
    ) -> impl Iterator<Item = Vec<PeerName>> {
        self.paths(directory, to, BTreeSet::new(), salt, |one, two| self.connected(directory, one, two))
    }

    /// Asks peers without a session whether they answer through others.
    pub(crate) fn question_peers(
        &mut self,
        directory: &Directory,
        connections: &mut Connections,
        now: Instant,
    ) {
        while let Some(step) = self.relayed.next_step(now) {
            match step {
                Step::Ask { peer, attempt } => {
                    let copies = if self.relayed.answers(peer) { 1 } else { COPIES };
                    let questions = self.copies(directory, peer, Content::Question, attempt.into());
                    questions.take(copies).for_each(|question| connections.forward(question));
                }
                Step::Gone(peer) => self.mark(peer),
            }
        }
    }

    /// A peer without a session has answered. The first time it gets our record, because it may have missed a change.
    pub(crate) fn take_answer(
        &mut self,
        directory: &Directory,
        peer: PeerName,
        connections: &mut Connections,
        now: Instant,
    ) {
        if self.relayed.answered(peer, now) == Some(1) {
            self.mark(peer);
            let own = directory.entry(self.me).cloned().into_iter().collect();
            self.relay(directory, peer, News::Entries(own), connections);
        }
    }

    /// Sends news to a peer without a session.
    fn relay(&self, directory: &Directory, to: PeerName, news: News, connections: &mut Connections) {
        self.copies(directory, to, Content::News(news), 0)
            .take(COPIES)
            .for_each(|copy| connections.forward(copy));
    }

    /// Sends news to all peers that answer through others.
    pub(crate) fn relay_to_all(&self, directory: &Directory, news: &News, connections: &mut Connections) {
        for peer in self.relayed.answering() {
            self.relay(directory, peer, news.clone(), connections);
        }
    }

    /// Copies of a message for a peer without a session, each through other relays.
    fn copies(
        &self,
        directory: &Directory,
        to: PeerName,
        content: Content,
        salt: u64,
    ) -> impl Iterator<Item = Relayed> {
        self.message_paths(directory, to, salt).map(move |relays| {
            let path = [&[self.me], relays.as_slice(), &[to]].concat();
            Relayed { path, at: 0, content: content.clone() }
        })
    }

    /// The gateways of other sites to which this router passes on news of `origin`.
    pub(crate) fn next_gateways(
        &self,
        directory: &Directory,
        origin: PeerName,
        now: Instant,
    ) -> Vec<PeerName> {
        let (here, key) = (&self.site, origin.as_u64());
        let settled = self.sites_changed.is_none_or(|changed| now >= changed + SETTLED_AFTER);
        match site(directory, origin) {
            Some(site) if settled => self.sites.next(self.me, here, site, key),
            Some(site) => self.sites.all(self.me, here, site, key),
            None => self.sites.all(self.me, here, here, key), // it has just left, and its site is forgotten with it
        }
    }
}

fn site(directory: &Directory, peer: PeerName) -> Option<&str> {
    directory.record(peer).map(|record| record.site.as_str())
}

/// Whether two routers have a session with each other when all is well.
fn needs_session(directory: &Directory, one: PeerName, two: PeerName) -> bool {
    let records = directory.record(one).zip(directory.record(two));
    records.is_some_and(|(one, two)| keep_session(one.place(), two.place()))
}

/// Whether `part` is more than half of `all`. Two groups without a common member cannot both be.
pub fn is_majority<N: Copy + Ord + std::ops::Add<Output = N>>(part: N, all: N) -> bool {
    part + part > all
}
