//! Messages for peers without a session, which others pass on, and everything about channels.
//!
//! The source of a relayed message writes the whole path into it. Relays decide nothing, so there can be no loops. An answer
//! takes the same path back.

use std::collections::BTreeSet;
use std::time::Instant;

use super::Mesh;
use crate::codec::Blob;
use crate::event::{ChannelName, ConnectionId, DeliverKind, Output};
use crate::members::MEMBERS;
use crate::paths::{self, RELAY_LIMIT};
use crate::peer::PeerName;
use crate::reach::{SILENT_AFTER, Step};
use crate::record::{Signature, keep_session};
use crate::wire::{Content, Delta, Message, Relayed, State, letter};

/// What must not get lost is sent through this many relays at once.
const COPIES: usize = 2;

impl Mesh {
    /// Up to `limit` ways for frames through relays, best first, none of them through a peer in `avoid`, and only over
    /// pairs of neighbours that are `usable`.
    ///
    /// No relay occurs twice, so that one failure does not break two of them. Directions count: a relay is used if neither
    /// of two neighbours on the way lists the other as one to whom it cannot send frames.
    pub fn relay_paths(
        &self,
        to: PeerName,
        avoid: &BTreeSet<PeerName>,
        usable: impl Fn(PeerName, PeerName) -> bool,
        limit: usize,
    ) -> Vec<Vec<PeerName>> {
        let lists = |one, two| self.frames_blocked(one, two);
        // Between sites, frames go where sessions go; within one, a session is not needed.
        let leads = |one, two| self.site(one) == self.site(two) || self.connected(one, two);
        self.ways(to, avoid.clone(), limit, 0, |one, two| {
            !lists(one, two) && !lists(two, one) && leads(one, two) && usable(one, two)
        })
    }

    fn site(&self, peer: PeerName) -> Option<&str> {
        self.directory.record(peer).map(|record| record.site.as_str())
    }

    /// Says whether the first peer cannot send frames to the second, by its record; also if there is no record.
    fn frames_blocked(&self, from: PeerName, to: PeerName) -> bool {
        let record = if from == self.me { Some(&self.publisher.record) } else { self.directory.record(from) };
        record.is_none_or(|record| record.no_frames.contains(&to))
    }

    fn ways(
        &self,
        to: PeerName,
        mut avoid: BTreeSet<PeerName>,
        limit: usize,
        salt: u64,
        connected: impl Fn(PeerName, PeerName) -> bool,
    ) -> Vec<Vec<PeerName>> {
        let near = self.site(to) == self.site(self.me);
        // Only gateways lead to other sites, and nobody outside helps within one.
        let relays = self.records().filter(move |record| match near {
            true => Some(record.site.as_str()) == self.site(to),
            false => record.gateway.is_some(),
        });
        let relays = relays.map(|record| record.name);
        let next = || {
            let usable = |peer: PeerName| peer == to || !avoid.contains(&peer) && self.reaches(peer);
            let peers = relays.clone();
            let way = paths::find(self.me, to, peers, salt, |one, two| connected(one, two) && usable(two))?;
            avoid.extend(&way);
            Some(way)
        };
        std::iter::from_fn(next).take(limit).collect()
    }

    /// The ways for messages to a peer without a session.
    pub(super) fn message_ways(&self, to: PeerName, limit: usize, salt: u64) -> Vec<Vec<PeerName>> {
        self.ways(to, BTreeSet::new(), limit, salt, |one, two| self.connected(one, two))
    }

    /// Says whether two peers have a session with each other, as far as their records tell.
    pub fn connected(&self, one: PeerName, two: PeerName) -> bool {
        if one == self.me || two == self.me {
            return self.peers.contains_key(if one == self.me { &two } else { &one });
        }
        let records = self.directory.record(one).zip(self.directory.record(two));
        records.is_some_and(|(one, two)| {
            let listed = one.no_session.contains(&two.name) || two.no_session.contains(&one.name);
            keep_session(one.place(), two.place()) && !listed
        })
    }

    /// Asks peers without a session whether they answer through others.
    pub(super) fn question_peers(&mut self, now: Instant) {
        while let Some(step) = self.reach.next_step(now) {
            match step {
                Step::Ask { peer, attempt } => {
                    if attempt == SILENT_AFTER {
                        self.publisher.lists_changed(now); // a gateway lists it now
                    }
                    let copies = if self.reach.answers(peer) { 1 } else { COPIES };
                    for way in self.message_ways(peer, copies, attempt.into()) {
                        self.relay(&way, peer, Content::Question);
                    }
                }
                Step::Gone(peer) => {
                    self.publisher.lists_changed(now);
                    self.reachability_changed(peer, now);
                }
            }
        }
    }

    /// Sends something to a peer without a session, in two copies over different relays.
    pub(super) fn relay_copies(&mut self, to: PeerName, content: &Content) {
        for way in self.message_ways(to, COPIES, 0) {
            self.relay(&way, to, content.clone());
        }
    }

    /// Sends bytes to one peer, through others if it has no session with us.
    pub fn unicast(&mut self, channel: ChannelName, to: PeerName, bytes: Vec<u8>, now: Instant) {
        let direct = self.peers.contains_key(&to);
        let way = if direct { Some(Vec::new()) } else { self.message_ways(to, 1, 0).pop() };
        match way {
            Some(way) => {
                let (bytes, identity) = (Blob(bytes), &self.credentials.identity);
                let signature = (!direct).then(|| Signature::new(identity, &letter(to, channel, &bytes)));
                self.relay(&way, to, Content::Unicast(channel, bytes, signature));
            }
            None => self.counters.unroutable += 1,
        }
        self.settle(now);
    }

    /// Says whether a peer has signed these bytes; false if its record is not known.
    fn has_signed(&self, peer: PeerName, signature: &Signature, bytes: &[u8]) -> bool {
        let scheme = self.credentials.identity.scheme();
        self.directory
            .record(peer)
            .is_some_and(|record| signature.verifies(scheme, &record.signing_key, bytes))
    }

    fn relay(&mut self, relays: &[PeerName], to: PeerName, content: Content) {
        self.pass_on(Relayed { path: [&[self.me], relays, &[to]].concat(), at: 0, content });
    }

    /// Sends a relayed message to the next peer on its path.
    fn pass_on(&mut self, mut relayed: Relayed) {
        relayed.at += 1;
        let next = relayed.path.get(usize::from(relayed.at)).and_then(|next| self.peers.get(next));
        match next.map(super::Peer::current) {
            Some(connection) => drop(self.send(connection, &Message::Relayed(relayed))),
            None => self.counters.unroutable += 1,
        }
    }

    /// A relayed message arrived: for us, or to be passed on.
    pub(super) fn take_relayed(
        &mut self,
        connection: ConnectionId,
        from: PeerName,
        relayed: Relayed,
        now: Instant,
    ) {
        let (path, at) = (&relayed.path, usize::from(relayed.at));
        let honest = at.checked_sub(1).and_then(|before| path.get(before)) == Some(&from);
        if path.len() > RELAY_LIMIT + 2 || path.get(at) != Some(&self.me) || !honest {
            self.counters.unroutable += 1;
            return;
        }
        if at + 1 < path.len() {
            return self.pass_on(relayed);
        }
        let source = path[0];
        match relayed.content {
            Content::Unicast(channel, bytes, signature) => {
                let signed =
                    |signature| self.has_signed(source, &signature, &letter(self.me, channel, &bytes));
                if source == from || signature.is_some_and(signed) {
                    self.deliver(channel, source, DeliverKind::Unicast, bytes, now);
                } else {
                    self.counters.records_refused += 1;
                }
            }
            Content::Question => {
                let path = path.iter().rev().copied().collect();
                self.pass_on(Relayed { path, at: 0, content: Content::Answer });
            }
            Content::Answer => self.take_answer(source, now),
            Content::Entries(entries) => self.take_entries(connection, from, entries, now),
            Content::Update(update) => self.take_update(connection, from, update, now),
            Content::Delta(delta) => self.take_delta(from, delta, now),
        }
    }

    /// A peer without a session answered.
    fn take_answer(&mut self, peer: PeerName, now: Instant) {
        match self.reach.answered(peer, now) {
            Some(1) => {
                self.reachability_changed(peer, now);
                let own = self.directory.entry(self.me).cloned().into_iter().collect();
                self.relay_copies(peer, &Content::Entries(own)); // it may have missed a change
            }
            Some(2) => self.publisher.lists_changed(now),
            Some(_) | None => {}
        }
    }

    fn deliver(
        &mut self,
        channel: ChannelName,
        source: PeerName,
        kind: DeliverKind,
        bytes: Blob,
        now: Instant,
    ) {
        if channel == MEMBERS {
            self.take_members(&bytes.0, now);
        } else if self.channels.knows(channel) {
            self.outputs.push_back(Output::Deliver { channel, source, kind, bytes: bytes.0 });
        }
    }

    /// Sends a change on a channel to everybody.
    pub(super) fn publish_delta(&mut self, channel: ChannelName, bytes: Vec<u8>, now: Instant) {
        let (boot, sequence) = (self.credentials.introduction.boot, self.channels.next_sequence());
        let bytes = Blob(bytes);
        let signed = Delta::signed(boot, sequence, channel, &bytes);
        let signature = Signature::new(&self.credentials.identity, &signed);
        let delta = Delta { source: self.me, boot, sequence, channel, bytes, signature };
        self.publish_change(&Content::Delta(delta), now);
    }

    pub(super) fn take_delta(&mut self, from: PeerName, delta: Delta, now: Instant) {
        let Delta { source, boot, sequence, channel, ref bytes, ref signature } = delta;
        let known = self.directory.record(source).is_some() && source != self.me;
        let signed = || self.has_signed(source, signature, &Delta::signed(boot, sequence, channel, bytes));
        if known && source != from && !signed() {
            self.counters.records_refused += 1;
        } else if known && self.channels.is_new(&delta) {
            if self.is_gateway() {
                let change = Content::Delta(delta.clone());
                self.pass_on_change(delta.source, self.is_elsewhere(from), &change, now);
            }
            self.deliver(delta.channel, delta.source, DeliverKind::Delta, delta.bytes, now);
        }
    }

    /// A repair brought a peer's state of a channel.
    pub(super) fn take_state(
        &mut self,
        connection: ConnectionId,
        source: PeerName,
        state: State,
        now: Instant,
    ) {
        let channel = state.channel;
        if state.answer && self.channels.knows(channel) {
            let answer = State { channel, bytes: self.channels.state(channel), answer: false };
            self.send(connection, &Message::State(answer));
        }
        if let Some(bytes) = state.bytes {
            self.channels.repaired(channel);
            self.deliver(channel, source, DeliverKind::State, bytes, now);
        }
    }
}
