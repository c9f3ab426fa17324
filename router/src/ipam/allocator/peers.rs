//! What this peer knows of the others: from the mesh, and from the headers of their messages.

use std::{collections::BTreeMap, time::Instant};

use ipnet::Ipv4Net;
use weft_gossip::PeerName;

use crate::ipam::{cluster::Summary, contract::PeerKnowledge, wire::Header};

/// Most peers of which anything is remembered.
const PEER_LIMIT: usize = 4096;

/// Most removed peers that are remembered.
const REMOVED_LIMIT: usize = 1024;

/// The other peers.
#[derive(Default, Debug)]
pub(super) struct Peers {
    /// All peers that the mesh knows.
    pub(super) known: BTreeMap<PeerName, PeerKnowledge>,
    /// Peers with another range. They have no part in ours.
    pub(super) other_ranges: BTreeMap<PeerName, Ipv4Net>,
    /// The last invalid message of each peer.
    pub(super) faults: BTreeMap<PeerName, String>,
    /// Peers that were removed here, with their incarnation at that time.
    pub(super) removed: BTreeMap<PeerName, u64>,
    /// Since when each reachable peer has been reachable without a break.
    reachable_since: BTreeMap<PeerName, Instant>,
    /// The latest header of each peer.
    headers: BTreeMap<PeerName, Header>,
}

impl Peers {
    /// Replaces what the mesh knows. Returns the peers that have become reachable or were restarted.
    pub(super) fn update(&mut self, known: BTreeMap<PeerName, PeerKnowledge>, now: Instant) -> Vec<PeerName> {
        let before = std::mem::replace(&mut self.known, known);
        let known = &self.known;
        self.reachable_since.retain(|peer, _| known.get(peer).is_some_and(|known| known.reachable));
        self.headers.retain(|peer, _| known.contains_key(peer));
        self.other_ranges.retain(|peer, _| known.contains_key(peer));
        let mut new = Vec::new();
        for (name, peer) in known.iter().filter(|(_, peer)| peer.reachable) {
            self.reachable_since.entry(*name).or_insert(now);
            let old = before.get(name);
            let restarted = old.is_none_or(|old| old.incarnation != peer.incarnation);
            if restarted && let Some(header) = self.headers.get_mut(name) {
                header.stamp = (0, 0); // A peer that lost its state counts from the start, so the next header is newer.
            }
            if restarted || old.is_some_and(|old| !old.reachable) {
                self.removed.remove(name); // It is back and may own addresses again.
                new.push(*name);
            }
        }
        new
    }

    /// Whether a message would reach a peer now.
    pub(super) fn is_reachable(&self, peer: PeerName) -> bool {
        self.known.get(&peer).is_some_and(|known| known.reachable)
    }

    /// Since when a peer has been reachable without a break.
    pub(super) fn reachable_since(&self, peer: PeerName) -> Option<Instant> {
        self.reachable_since.get(&peer).copied()
    }

    /// All reachable peers.
    pub(super) fn reachable(&self) -> impl Iterator<Item = PeerName> {
        self.known.iter().filter(|(_, known)| known.reachable).map(|(name, _)| *name)
    }

    /// The latest header of a peer.
    pub(super) fn header(&self, peer: PeerName) -> Option<&Header> {
        self.headers.get(&peer)
    }

    /// The summary of the ring that a peer has, as far as it is known.
    pub(super) fn ring(&self, peer: PeerName) -> Option<Summary> {
        self.header(peer)?.ring
    }

    /// The known peers that have a ring, with its summary.
    pub(super) fn rings(&self) -> impl Iterator<Item = (PeerName, Summary)> {
        self.known.keys().filter_map(|peer| Some((*peer, self.ring(*peer)?)))
    }

    /// The number of free addresses that a peer announced last. A peer that was never heard may have any number.
    pub(super) fn free_addresses(&self, peer: PeerName) -> u64 {
        self.header(peer).map_or(u64::MAX, |header| header.free)
    }

    /// Whether a peer has a part in dividing the range.
    pub(super) fn is_voter(&self, peer: PeerName) -> bool {
        let removed = self.removed.get(&peer);
        let returned = |known: &PeerKnowledge| removed.is_none_or(|removed| known.incarnation > *removed);
        self.known.get(&peer).is_some_and(returned)
            && !self.other_ranges.contains_key(&peer)
            && self.header(peer).is_none_or(|header| !header.observer)
    }

    /// Keeps a header if it is newer than the known one. Returns true if the peer had been removed and is back.
    pub(super) fn note_header(&mut self, header: &Header) -> bool {
        let author = header.author;
        if self.other_ranges.remove(&author).is_some() {
            self.faults.remove(&author);
        }
        let newer = self.headers.get(&author).map(|known| header.stamp > known.stamp);
        if newer.unwrap_or(self.headers.len() < PEER_LIMIT) {
            self.headers.insert(author, header.clone());
        }
        let returned = self.removed.get(&author).is_some_and(|removed| header.stamp.0 > *removed);
        if returned {
            self.removed.remove(&author);
        }
        returned
    }

    /// Notes that a peer uses another range.
    pub(super) fn note_other_range(&mut self, peer: PeerName, theirs: Ipv4Net, ours: Ipv4Net) {
        if self.other_ranges.len() < PEER_LIMIT || self.other_ranges.contains_key(&peer) {
            self.other_ranges.insert(peer, theirs);
        }
        self.note_fault(peer, format!("uses the range {theirs}, we use {ours}"));
    }

    /// Notes what was wrong with a message.
    pub(super) fn note_fault(&mut self, peer: PeerName, reason: String) {
        if self.faults.len() < PEER_LIMIT || self.faults.contains_key(&peer) {
            self.faults.insert(peer, reason);
        }
    }

    /// Remembers that an operator removed a peer here.
    pub(super) fn note_removal(&mut self, peer: PeerName) {
        let known = self.known.get(&peer).map(|known| known.incarnation);
        let heard = self.header(peer).map(|header| header.stamp.0);
        if self.removed.len() < REMOVED_LIMIT {
            self.removed.insert(peer, known.max(heard).unwrap_or(0));
        }
    }

    /// Forgets what a removed peer has said.
    pub(super) fn forget(&mut self, peer: PeerName) {
        self.headers.remove(&peer);
        self.faults.remove(&peer);
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "virtual time starts somewhere")]
mod tests {
    use super::*;

    const RANGE: &str = "10.32.0.0/24";

    fn name(number: u64) -> PeerName {
        PeerName::from_u64(number)
    }

    fn mesh(reachable: bool, incarnation: u64) -> BTreeMap<PeerName, PeerKnowledge> {
        BTreeMap::from([(name(1), PeerKnowledge { nickname: "host1".to_owned(), reachable, incarnation })])
    }

    fn header(stamp: (u64, u64), free: u64) -> Header {
        Header { author: name(1), stamp, range: RANGE.parse().unwrap(), observer: false, ring: None, free }
    }

    #[test]
    fn a_peer_is_new_when_it_becomes_reachable_or_was_restarted() {
        let (mut peers, now) = (Peers::default(), Instant::now());
        assert_eq!(peers.update(mesh(false, 1), now), []);
        assert_eq!(peers.update(mesh(true, 1), now), [name(1)]);
        assert_eq!(peers.update(mesh(true, 1), now), []);
        assert_eq!(peers.update(mesh(true, 2), now), [name(1)]);
    }

    #[test]
    fn only_a_newer_header_counts_except_after_a_restart() {
        let (mut peers, now) = (Peers::default(), Instant::now());
        peers.update(mesh(true, 5), now);
        peers.note_header(&header((5, 9), 10));
        peers.note_header(&header((5, 8), 20));
        assert_eq!(peers.free_addresses(name(1)), 10);
        peers.update(mesh(true, 6), now);
        peers.note_header(&header((1, 1), 30));
        assert_eq!(peers.free_addresses(name(1)), 30);
    }

    #[test]
    fn a_removed_peer_votes_again_after_a_restart() {
        let (mut peers, now) = (Peers::default(), Instant::now());
        peers.update(mesh(true, 5), now);
        assert!(peers.is_voter(name(1)));
        peers.note_removal(name(1));
        assert!(!peers.is_voter(name(1)));
        assert!(!peers.note_header(&header((5, 10), 0)));
        assert!(peers.note_header(&header((6, 1), 0)), "it was restarted");
        assert!(peers.is_voter(name(1)));
    }
}
