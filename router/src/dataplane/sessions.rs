//! The sessions with all peers, and what they share: addresses, receive indices, timers and the outbox.

use super::Event;
use crate::{
    sleeve::{
        Arrival, Refusal, Report, Session, SessionCounters,
        keys::{KeyLimits, SessionKeys},
        pack::Outbox,
        packet::{HEADER, Header},
        path::Path,
        route::{Addresses, udp_overhead},
        seal::{Cipher, TAG},
    },
    switch::{distance::Distance, offload::VnetHeader, verdict::DropReason},
};
use std::{
    collections::{BTreeMap, VecDeque},
    net::SocketAddr,
    ops::Range,
    time::Instant,
};
use weft_gossip::{Alarms, PeerName};

/// The sessions of one router.
pub(super) struct Sessions {
    limits: KeyLimits,
    /// When the data half began.
    epoch: Instant,
    all: BTreeMap<PeerName, Session>,
    /// Whose key has this receive index.
    indices: BTreeMap<u32, PeerName>,
    /// Where datagrams go.
    pub(super) addresses: Addresses,
    alarms: Alarms<PeerName>,
    /// Who took part in this batch of input.
    touched: Vec<PeerName>,
    /// What is ready to be sent.
    pub(super) outbox: Outbox,
}

impl Sessions {
    /// No sessions yet.
    pub(super) fn new(me: PeerName, limits: KeyLimits, now: Instant) -> Self {
        Self {
            limits,
            epoch: now,
            all: BTreeMap::new(),
            indices: BTreeMap::new(),
            addresses: Addresses::new(me),
            alarms: Alarms::default(),
            touched: Vec::new(),
            outbox: Outbox::default(),
        }
    }

    /// The session with a peer, which takes part in this batch of input.
    pub(super) fn touch(&mut self, peer: PeerName) -> Option<(&mut Session, &mut Outbox)> {
        let session = self.all.get_mut(&peer)?;
        if self.touched.last() != Some(&peer) {
            self.touched.push(peer);
        }
        Some((session, &mut self.outbox))
    }

    /// Sends a frame to a peer.
    ///
    /// # Errors
    /// Why it cannot be sent.
    pub(super) fn send(
        &mut self,
        peer: PeerName,
        frame: &[u8],
        vnet: Option<VnetHeader>,
        now: Instant,
    ) -> Result<(), DropReason> {
        let (session, out) = self.touch(peer).ok_or(DropReason::NoPath)?;
        session.send(frame, vnet, out, now)
    }

    /// The key that decrypts datagrams with this index.
    pub(super) fn opener(&self, index: u32) -> Option<Cipher> {
        self.all.get(self.indices.get(&index)?)?.opener(index).cloned()
    }

    /// Takes a decrypted datagram: whose it is, and where its pieces stand.
    ///
    /// # Errors
    /// Why it is not taken.
    pub(super) fn accept(
        &mut self,
        datagram: &[u8],
        relays: usize,
        arrival: &Arrival,
        now: Instant,
    ) -> Result<(PeerName, Range<usize>), Refusal> {
        let header = Header::parse(&datagram[relays..])?;
        let peer = *self.indices.get(&header.index).ok_or(Refusal::UnknownIndex)?;
        let (session, out) = self.touch(peer).ok_or(Refusal::UnknownIndex)?;
        let newest = session.accept(header, datagram.len(), arrival, out, now)?;
        // Only the newest datagram moves the address: an older one may have been held back and sent from elsewhere.
        if newest && arrival.back.is_straight() && self.addresses.follow(peer, arrival.from) {
            self.readdress(now);
        }
        Ok((peer, relays + HEADER..datagram.len() - TAG))
    }

    /// Ends a batch of input: finishes what is under construction, and reports what changed.
    pub(super) fn finish(&mut self, events: &mut VecDeque<Event>, now: Instant) {
        self.touched.sort_unstable();
        self.touched.dedup();
        for peer in self.touched.drain(..) {
            let Some(session) = self.all.get_mut(&peer) else { continue };
            session.finish(&mut self.outbox, now);
            for report in session.reports() {
                match report {
                    Report::Path(path, state) => events.push_back(Event::Path { peer, path, state }),
                    Report::Answered(round_trip) => events.push_back(Event::Answered { peer, round_trip }),
                    Report::KeysWanted => events.push_back(Event::KeysWanted { peer }),
                    Report::IndexFree(index) => {
                        self.indices.remove(&index);
                    }
                }
            }
            self.alarms.set(peer, session.deadline());
        }
    }

    /// When [`Sessions::timeout`] is due.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.alarms.next()
    }

    /// Calls every session whose time has come.
    pub(super) fn timeout(&mut self, now: Instant) {
        for peer in self.alarms.due(now) {
            match self.touch(peer) {
                Some((session, out)) => session.timeout(out, now),
                None => self.alarms.set(peer, None),
            }
        }
    }

    /// Takes the keys of a handshake.
    pub(super) fn install(&mut self, peer: PeerName, keys: &SessionKeys, now: Instant) {
        self.begin(peer, now);
        self.indices.insert(keys.receive_index, peer);
        if let Some((session, out)) = self.touch(peer) {
            session.install(keys, out, now);
        }
    }

    /// Forgets a session.
    pub(super) fn end(&mut self, peer: PeerName) {
        if let Some(session) = self.all.remove(&peer) {
            for index in session.indices() {
                self.indices.remove(&index);
            }
            self.alarms.set(peer, None);
        }
    }

    /// Measures these paths to a peer.
    pub(super) fn measure(&mut self, peer: PeerName, paths: Vec<Path>, other_site: bool, now: Instant) {
        self.begin(peer, now);
        if let Some(session) = self.all.get_mut(&peer) {
            session.measure(paths, other_site, &self.addresses, now);
        }
        self.touch(peer);
    }

    /// Asks a peer for an answer on the path in use.
    pub(super) fn ask(&mut self, peer: PeerName, now: Instant) {
        if let Some((session, _)) = self.touch(peer) {
            session.ask(now);
        }
    }

    /// Frames for a peer take this path.
    pub(super) fn use_path(&mut self, peer: PeerName, path: Option<Path>, now: Instant) {
        if path.is_some() {
            self.begin(peer, now);
        }
        if let Some(session) = self.all.get_mut(&peer) {
            session.use_path(path, &self.addresses, &mut self.outbox, now);
        }
        self.touch(peer);
    }

    /// The control half knows an address, or no longer knows one.
    pub(super) fn set_address(&mut self, peer: PeerName, address: Option<SocketAddr>, now: Instant) {
        if self.addresses.configure(peer, address) {
            self.readdress(now);
        }
    }

    /// This hop does not take datagrams of `length` bytes.
    pub(super) fn refused(&mut self, to: SocketAddr, length: usize, now: Instant) {
        let size = u16::try_from(length).unwrap_or(u16::MAX).saturating_add(udp_overhead(to));
        for (peer, session) in &mut self.all {
            session.refused(to, size, now);
            self.alarms.set(*peer, session.deadline());
        }
    }

    /// Whether a peer is in another site.
    pub(super) fn leads_to_other_site(&self, peer: PeerName) -> bool {
        self.all.get(&peer).is_some_and(Session::leads_to_other_site)
    }

    /// The way to a peer, if it is in another site.
    pub(super) fn distance(&mut self, peer: PeerName) -> Option<Distance> {
        self.all.get_mut(&peer)?.distance()
    }

    /// Whether frames for any peer take a path.
    pub(super) fn are_used(&self) -> bool {
        self.all.values().any(Session::is_used)
    }

    /// What each session did.
    pub(super) fn counters(&self) -> BTreeMap<PeerName, SessionCounters> {
        self.all.iter().map(|(peer, session)| (*peer, session.counters())).collect()
    }

    fn begin(&mut self, peer: PeerName, now: Instant) {
        let (me, limits, epoch) = (self.addresses.me(), self.limits, self.epoch);
        if peer != me {
            self.all.entry(peer).or_insert_with(|| Session::new(me, peer, limits, epoch, now));
        }
    }

    fn readdress(&mut self, now: Instant) {
        for (peer, session) in &mut self.all {
            if session.readdress(&self.addresses, now) {
                self.touched.push(*peer);
            }
        }
    }
}
