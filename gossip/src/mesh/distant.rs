//! Other sites: which of their routers can be reached, and how news travels between sites.
//!
//! Only gateways have sessions with other sites. Their records list every peer that they should have a session with and
//! have not, so everybody can tell from the records alone whether a distant peer is there. See `sites.rs` for the ways.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::{Mesh, Peer};
use crate::directory::Entry;
use crate::event::Output;
use crate::peer::PeerName;
use crate::record::{Record, keep_session};
use crate::sites::Sites;
use crate::wire::Content;

/// After a change of gateways or their sessions, everybody knows within this time.
const SETTLED_AFTER: Duration = Duration::from_secs(3);

/// What is known of the peers that need no session with us.
#[derive(Default)]
pub(super) struct Distant {
    sites: Sites,
    sites_changed: Option<Instant>,
    /// The gateways that were there when `sites` was made.
    gateways: BTreeSet<PeerName>,
    /// The gateways through which each other site is entered.
    entrances: BTreeMap<String, BTreeSet<PeerName>>,
    /// The peers that can be reached.
    reached: BTreeSet<PeerName>,
    /// A gateway or its sessions have changed, so all peers are looked at anew.
    stale: bool,
    /// Otherwise only these.
    changed: BTreeSet<PeerName>,
}

impl Distant {
    pub(super) fn reaches(&self, peer: PeerName) -> bool {
        self.reached.contains(&peer)
    }

    pub(super) fn look_anew(&mut self) {
        self.stale = true;
    }
}

impl Mesh {
    /// Our answer to whether this peer can be reached has changed.
    pub(super) fn reachability_changed(&mut self, peer: PeerName, now: Instant) {
        self.report_reachability(peer, now);
        self.sessions_changed(peer);
    }

    fn report_reachability(&mut self, peer: PeerName, now: Instant) {
        if self.reaches(peer) {
            self.lost.remove(&peer);
        } else {
            self.lost.insert(peer, now);
        }
        self.outputs.push_back(Output::ReachabilityChanged { peer });
    }

    /// The sessions of a peer have changed, or the peer is new or gone.
    pub(super) fn sessions_changed(&mut self, peer: PeerName) {
        if self.directory.is_gateway(peer) || self.distant.gateways.contains(&peer) {
            self.distant.stale = true;
        } else if self.directory.record(peer).is_none_or(|record| record.site != self.publisher.record.site) {
            self.distant.changed.insert(peer);
        }
    }

    /// Finds out which distant peers can be reached now.
    pub(super) fn look_at_other_sites(&mut self, now: Instant) {
        let mut peers = std::mem::take(&mut self.distant.changed);
        if std::mem::take(&mut self.distant.stale) {
            let here = &self.publisher.record.site;
            let gateways: Vec<_> =
                self.directory.gateways().map(|record| (record.name, record.site.as_str())).collect();
            let sites = Sites::new(&gateways, |one, two| {
                self.connected(one, two) && self.may_be_alive(one) && self.may_be_alive(two)
            });
            self.distant.entrances = sites.entrances(here);
            self.distant.gateways = gateways.iter().map(|(name, _)| *name).collect();
            if self.distant.sites != sites {
                (self.distant.sites, self.distant.sites_changed) = (sites, Some(now));
            }
            peers.extend(&self.distant.reached);
            let entered = self.records().filter(|record| self.distant.entrances.contains_key(&record.site));
            peers.extend(entered.map(|record| record.name));
        }
        for peer in peers {
            let reached = self.is_entered(peer);
            if reached != self.distant.reached.contains(&peer) {
                if reached {
                    self.distant.reached.insert(peer)
                } else {
                    self.distant.reached.remove(&peer)
                };
                self.report_reachability(peer, now);
            }
        }
    }

    /// Says whether a peer answers, or is one that we have no session with and know only by its record.
    fn may_be_alive(&self, peer: PeerName) -> bool {
        let place = |peer| self.directory.record(peer).map(Record::place);
        let near = place(peer).zip(place(self.me)).is_some_and(|(one, two)| keep_session(one, two));
        peer == self.me || !near || self.has_session(peer) || self.reach.answers(peer)
    }

    /// Says whether a peer needs no session with us and some gateway of its site leads to it.
    fn is_entered(&self, peer: PeerName) -> bool {
        let Some(record) = self.directory.record(peer) else { return false };
        let entrances = self.distant.entrances.get(&record.site).into_iter().flatten();
        !keep_session(record.place(), self.publisher.record.place())
            && entrances.into_iter().any(|gateway| *gateway == peer || self.connected(*gateway, peer))
    }

    /// Sends a change of our own to everybody in our site; other sites hear of it from a gateway, which may be us.
    pub(super) fn publish_change(&mut self, change: &Content, now: Instant) {
        self.send_to_site(change);
        self.send_change(&self.next_gateways(self.me, now), change);
    }

    /// As a gateway: passes on a change of `origin`, which came from another site or from our own.
    pub(super) fn pass_on_change(
        &mut self,
        origin: PeerName,
        elsewhere: bool,
        change: &Content,
        now: Instant,
    ) {
        if elsewhere {
            self.send_to_site(change);
        }
        self.send_change(&self.next_gateways(origin, now), change);
    }

    /// As a gateway: passes on the whole records and removals of these peers.
    pub(super) fn pass_on_entries(&mut self, elsewhere: bool, peers: &[PeerName], now: Instant) {
        let entries: Vec<_> = peers.iter().filter_map(|peer| self.directory.entry(*peer).cloned()).collect();
        let mut next: BTreeMap<PeerName, Vec<Entry>> = BTreeMap::new();
        for entry in &entries {
            for gateway in self.next_gateways(entry.origin(), now) {
                next.entry(gateway).or_default().push(entry.clone());
            }
        }
        if elsewhere && !entries.is_empty() {
            self.send_to_site(&Content::Entries(entries));
        }
        for (gateway, entries) in next {
            self.send_change(&[gateway], &Content::Entries(entries));
        }
    }

    fn send_to_site(&mut self, change: &Content) {
        let here = self.peers.iter().filter(|(_, peer)| !peer.elsewhere).map(|(name, _)| *name);
        self.send_change(&here.collect::<Vec<_>>(), change);
        for peer in self.reach.answering() {
            self.relay_copies(peer, change);
        }
    }

    fn next_gateways(&self, origin: PeerName, now: Instant) -> Vec<PeerName> {
        let (here, key) = (&self.publisher.record.site, origin.as_u64());
        let Distant { sites, sites_changed, .. } = &self.distant;
        let settled = sites_changed.is_none_or(|changed| now >= changed + SETTLED_AFTER);
        match self.directory.record(origin).map(|record| &record.site) {
            Some(site) if settled => sites.next(self.me, here, site, key),
            Some(site) => sites.all(self.me, here, site, key),
            None => sites.all(self.me, here, here, key), // it has just left, and its site is forgotten with it
        }
    }

    pub(super) fn is_gateway(&self) -> bool {
        self.publisher.record.gateway.is_some()
    }

    /// Says whether the session with a peer leads to another site.
    pub(super) fn is_elsewhere(&self, peer: PeerName) -> bool {
        self.peers.get(&peer).is_some_and(|peer: &Peer| peer.elsewhere)
    }
}
