//! The sessions with all peers, and what they share: addresses, keys for receiving, timers and the outbox.

use super::Event;
use crate::{
    sleeve::{
        Refusal, Report, Session, SessionCounters,
        keys::{Accepted, KeyLimits, SessionKeys},
        open::{Data, Opener},
        outbox::Outbox,
        packet::RelayHeader,
        path::Path,
        route::{Addresses, Route, udp_overhead},
        seal::Cipher,
    },
    switch::drop_reason::DropReason,
};
use std::{
    collections::{BTreeMap, VecDeque},
    net::SocketAddr,
    sync::Arc,
    time::Instant,
};
use weft_gossip::{Alarms, PeerName};

/// The sessions of one router.
pub(super) struct Sessions {
    limits: KeyLimits,
    /// When the data half began.
    epoch: Instant,
    /// How many lanes this router has.
    pub(super) lanes: u8,
    all: BTreeMap<PeerName, Session>,
    /// Threads keep a copy while they decrypt what they have just read.
    pub(super) opener: Arc<Opener>,
    /// Where datagrams go.
    pub(super) addresses: Addresses,
    alarms: Alarms<PeerName>,
    /// Whose frames were packed in this turn.
    sending: Vec<PeerName>,
    /// Whose paths or timers may have changed in this turn. Frames seldom do that.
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
            lanes: 1,
            opener: Arc::new(Opener::new(me)),
            addresses: Addresses::new(me),
            alarms: Alarms::default(),
            sending: Vec::new(),
            touched: Vec::new(),
            outbox: Outbox::default(),
        }
    }

    /// The session with a peer.
    pub(super) fn get(&mut self, peer: PeerName) -> Option<(&mut Session, &mut Outbox)> {
        Some((self.all.get_mut(&peer)?, &mut self.outbox))
    }

    /// The same, to change its paths or timers.
    pub(super) fn touch(&mut self, peer: PeerName) -> Option<(&mut Session, &mut Outbox)> {
        push_new(&mut self.touched, peer);
        self.get(peer)
    }

    /// The same, to send frames.
    pub(super) fn for_frames(&mut self, peer: PeerName) -> Result<(&mut Session, &mut Outbox), DropReason> {
        push_new(&mut self.sending, peer);
        self.get(peer).ok_or(DropReason::NoPath)
    }

    /// Takes a decrypted datagram.
    ///
    /// # Errors
    /// Why it is not taken.
    pub(super) fn accept(&mut self, data: &Data<'_>, now: Instant) -> Result<(), Refusal> {
        let (session, out) = self.get(data.peer).ok_or(Refusal::UnknownIndex)?;
        let Accepted { newest, confirms } = session.accept(data, out, now)?;
        self.touched.extend(confirms.then_some(data.peer));
        // Only the newest datagram moves the address: an older one may have been held back and sent from elsewhere.
        if newest && data.arrival.back.is_straight() && self.addresses.follow(data.peer, data.arrival.from) {
            self.readdress(now);
        }
        Ok(())
    }

    /// Passes a datagram on to its next hop, exactly as it is.
    ///
    /// # Errors
    /// Why it is not passed on.
    pub(super) fn pass_on(
        &mut self,
        from: SocketAddr,
        header: &RelayHeader,
        datagram: &[u8],
        now: Instant,
    ) -> Result<(), Refusal> {
        let (next, to) = self.addresses.next_hop(header, from)?;
        if let Some((session, _)) = self.touch(next) {
            session.passed_on(now);
        }
        self.outbox.send_datagram(Route { to, relays: Vec::new() }, datagram);
        Ok(())
    }

    /// Ends the turn of a thread: the frames that it has packed become ready to be sent.
    pub(super) fn flush(&mut self, thread: u8, now: Instant) {
        for peer in self.sending.drain(..) {
            if self.all.get_mut(&peer).is_some_and(|session| session.flush(thread, &mut self.outbox, now)) {
                self.touched.push(peer);
            }
        }
    }

    /// Reports what has changed in this turn, and sets the timers anew.
    pub(super) fn review(&mut self, events: &mut VecDeque<Event>, now: Instant) {
        self.touched.sort_unstable();
        self.touched.dedup();
        for peer in self.touched.drain(..) {
            let Some(session) = self.all.get_mut(&peer) else { continue };
            for report in session.reports(now) {
                match report {
                    Report::Path(path, state) => events.push_back(Event::Path { peer, path, state }),
                    Report::Answered(round_trip) => events.push_back(Event::Answered { peer, round_trip }),
                    Report::KeysWanted => events.push_back(Event::KeysWanted { peer }),
                    Report::IndexFree(index) => drop(Arc::make_mut(&mut self.opener).keys.remove(&index)),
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
        if let Some((session, _)) = self.touch(peer) {
            session.install(keys, now);
            let cipher = Cipher::new(keys.suite, &keys.receive);
            Arc::make_mut(&mut self.opener).keys.insert(keys.receive_index, (peer, cipher));
        }
    }

    /// Forgets a session.
    pub(super) fn end(&mut self, peer: PeerName) {
        if self.all.remove(&peer).is_some() {
            Arc::make_mut(&mut self.opener).keys.retain(|_, (owner, _)| *owner != peer);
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
            session.use_path(path, &self.addresses, now);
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
            self.all.entry(peer).or_insert_with(|| Session::new(me, peer, limits, self.lanes, epoch, now));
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

/// Adds a peer unless it is the last in the list already.
fn push_new(peers: &mut Vec<PeerName>, peer: PeerName) {
    if peers.last() != Some(&peer) {
        peers.push(peer);
    }
}
