//! The allocator: decides which peer owns which addresses and which container gets one.
//!
//! Its parts have one responsibility each; the allocator passes messages and commands to them.
//!
//! | part | keeps |
//! |---|---|
//! | `Pool` | the ring, the addresses in use on this host, and the free ones |
//! | `Peers` | which peers are reachable, and what each of them said last |
//! | `Election` | the first division of the range |
//! | `Sync` | which peers may have another version of the ring |
//! | `Requests` | commands that wait, and queries for addresses of other owners |
//! | `Outbox` | what has to be done, in a safe order |
//! | `Guard` | whose word counts about the addresses of an owner |
//!
//! Every input changes the state. Then `settle` takes all steps that have become possible and queues the outputs.

mod commands;
mod election;
mod guard;
mod membership;
mod outbox;
mod peers;
mod pool;
mod status;
mod sync;
mod transfer;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
    time::{Duration, Instant},
};

use rand::{RngExt, SeedableRng, rngs::StdRng};
use weft_gossip::PeerName;

use self::{
    election::Election, guard::Guard, membership::Departure, outbox::Outbox, peers::Peers, pool::Pool,
    status::Reported, sync::Sync,
};
use super::{
    address::Span,
    cluster::{Charter, Cluster},
    contract::{AllocatorConfig, Command, InitMode, Output, PeerKnowledge, RequestId},
    requests::Requests,
    ring::Ring,
    wire::{Header, SavedRing, Snapshot},
};

/// How long a pause lasts, unless it ends earlier.
const PAUSE: Duration = Duration::from_secs(2);

/// Why the allocator gives out no free addresses for a moment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum PauseReason {
    /// The ring on disk may be old. The pause ends when another owner has sent a newer one or confirmed ours.
    OldRing,
    /// The state was lost, so running containers may use addresses that look free. They claim them now.
    LostLeases,
    /// The range was changed, so containers of other peers may use addresses of ours. They claim them now.
    NewRange,
}

/// Decides who owns which address and which container gets one.
#[derive(Debug)]
pub struct Allocator {
    config: AllocatorConfig,
    range: Span,
    me: PeerName,
    nickname: String,
    incarnation: u64,
    rng: StdRng,
    pub(in crate::ipam) pool: Pool,
    peers: Peers,
    guard: Guard,
    election: Election,
    sync: Sync,
    requests: Requests,
    /// The last grant to each peer with the id of its query, so that a repeated query gets the same answer.
    grants: BTreeMap<PeerName, (u64, Span)>,
    departure: Departure,
    /// Why nothing free is given out now, and until when.
    pause: Option<(PauseReason, Instant)>,
    /// After leaving a cluster for a larger one: the only cluster to join until then.
    preferred: Option<(Charter, Instant)>,
    /// Whether the range was another one in the last run and there is no ring for the new one yet.
    range_changed: bool,
    /// Which part of the saved state was not used, and why.
    discarded: Option<String>,
    reported: Reported,
    outbox: Outbox,
}

impl Allocator {
    /// Starts with the state of the last run. A part of it that does not fit is not used, and the status says why.
    pub fn new(
        config: AllocatorConfig,
        me: PeerName,
        nickname: String,
        incarnation: u64,
        persisted: Option<Snapshot>,
        seed: u64,
        now: Instant,
    ) -> Self {
        let range = Span::from(config.range);
        let mut rng = StdRng::seed_from_u64(seed);
        let mut allocator = Self {
            range,
            me,
            nickname,
            incarnation,
            pool: Pool::new(me, range),
            peers: Peers::default(),
            guard: Guard::default(),
            election: Election::new(me),
            sync: Sync::new(now, &mut rng),
            requests: Requests::default(),
            grants: BTreeMap::new(),
            departure: Departure::Staying,
            pause: None,
            preferred: None,
            range_changed: false,
            discarded: None,
            reported: Reported::default(),
            outbox: Outbox::default(),
            rng,
            config,
        };
        allocator.discarded = persisted.and_then(|snapshot| allocator.restore(snapshot, now).err());
        allocator.pool.refresh();
        allocator.outbox.publish(now);
        allocator.settle(now);
        allocator
    }

    fn restore(&mut self, snapshot: Snapshot, now: Instant) -> Result<(), String> {
        if snapshot.me != self.me {
            return Err(format!("the state on disk is that of peer {}", snapshot.me));
        }
        let leases = snapshot.leases;
        let restore_leases = |pool: &mut Pool| {
            leases.iter().for_each(|(address, id)| pool.leases.insert(id, *address));
        };
        if snapshot.range != self.config.range {
            // Containers keep their addresses. Those inside the new range are claimed as soon as there is a ring for
            // it, and those outside are kept in case the range is changed back.
            restore_leases(&mut self.pool);
            self.range_changed = true;
            self.outbox.persist();
            return Err(format!(
                "the ring on disk is for the range {}, not {}; addresses in use were kept",
                snapshot.range, self.config.range
            ));
        }
        if let Some(SavedRing { charter, used, segments }) = snapshot.ring {
            let ring = Ring::from_segments(self.range, &segments)
                .map_err(|error| format!("the ring on disk is damaged: {error}"))?;
            if ring.owners_in(self.range).keys().any(|owner| *owner != self.me) {
                self.pause = Some((PauseReason::OldRing, now + PAUSE));
            }
            self.pool.cluster = Some(Cluster::new(charter, used, ring));
        }
        restore_leases(&mut self.pool);
        let conflicts = snapshot.conflicts.into_iter();
        self.pool.conflicts = conflicts.map(|(address, id, owner)| (address, (id, owner))).collect();
        self.election.restore(snapshot.vote, snapshot.voters);
        self.peers.removed = snapshot.removed.into_iter().collect();
        Ok(())
    }

    /// The state that must survive a crash.
    pub fn snapshot(&self) -> Snapshot {
        let ring = self.pool.cluster.as_ref().map(|cluster| SavedRing {
            charter: cluster.charter,
            used: cluster.used,
            segments: cluster.ring().segments(),
        });
        let conflicts = self.pool.conflicts.iter();
        Snapshot {
            me: self.me,
            range: self.config.range,
            ring,
            leases: self.pool.leases.iter().map(|(id, address)| (address, id.to_owned())).collect(),
            conflicts: conflicts.map(|(address, (id, owner))| (*address, id.clone(), *owner)).collect(),
            vote: self.election.vote().cloned(),
            voters: self.election.voters.iter().copied().collect(),
            removed: self.peers.removed.iter().map(|(peer, incarnation)| (*peer, *incarnation)).collect(),
        }
    }

    /// Handles a command. The reply comes as an output, at the deadline at the latest.
    pub fn handle_command(&mut self, request: RequestId, command: Command, deadline: Instant, now: Instant) {
        self.command(request, command, deadline, now);
        self.settle(now);
    }

    /// Handles a message that was sent to all peers.
    pub fn handle_gossip(&mut self, source: PeerName, bytes: &[u8], now: Instant) {
        self.receive(source, bytes, false, now);
        self.settle(now);
    }

    /// Handles a message that was sent to this peer alone.
    pub fn handle_unicast(&mut self, source: PeerName, bytes: &[u8], now: Instant) {
        self.receive(source, bytes, true, now);
        self.settle(now);
    }

    /// Notes how many of the peers that were given at launch will never answer, and whether a router still waits for one that it
    /// was told to join. `who_waits` says that for people.
    pub fn set_expectations(&mut self, not_expected: usize, who_waits: Option<String>) {
        self.election.not_expected = not_expected;
        self.election.who_waits = who_waits;
    }

    /// Sets the incarnation for the next messages, which the mesh may have raised since the start.
    pub fn set_incarnation(&mut self, incarnation: u64) {
        self.incarnation = incarnation;
    }

    /// The cluster has an operator. These peers have left it, were removed, or were expelled. From now on, nobody else can give
    /// away the addresses of a peer that is not one of them.
    pub fn set_departed(&mut self, departed: BTreeSet<PeerName>) {
        self.guard.set_departed(departed);
    }

    /// Handles a change of the other peers; `peers` are all that the mesh knows.
    pub fn handle_peers(&mut self, peers: BTreeMap<PeerName, PeerKnowledge>, now: Instant) {
        self.update_peers(peers, now);
        self.settle(now);
    }

    /// Takes the steps that are due.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.settle(now);
    }

    /// When `handle_timeout` has to be called.
    pub fn poll_timeout(&self) -> Option<Instant> {
        let timers = [
            self.requests.due(),
            self.pool.quarantine_end(),
            self.pause.map(|(_, end)| end),
            self.departure.due(),
            self.election.due(self.pool.cluster.is_some()),
            self.sync.due(!self.peers.known.is_empty()),
            self.reported.due(),
            self.outbox.due(),
        ];
        timers.into_iter().flatten().min()
    }

    /// The next output, in the order in which the outputs must be carried out.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outbox.pop()
    }

    /// The addresses in use on this host with their ids, in order.
    pub fn allocations(&self) -> impl Iterator<Item = (&str, Ipv4Addr)> {
        self.pool.leases.iter()
    }

    /// The addresses of an id, lowest first.
    pub fn lookup(&self, id: &str) -> impl Iterator<Item = Ipv4Addr> + '_ {
        self.pool.leases.of(id)
    }

    /// Takes every step that has become possible, then queues the outputs.
    fn settle(&mut self, now: Instant) {
        self.pause = self.pause.filter(|(_, end)| *end > now);
        self.pool.end_quarantine(now);
        self.leave_smaller_cluster(now);
        self.take_placeholder();
        self.divide_range(now);
        self.serve(now);
        self.send_handover(now);
        self.expire_requests(now);
        self.synchronise(now);
        self.report_changes(now);
        let header = self.header();
        self.outbox.flush(now, header, self.pool.ring());
    }

    fn header(&self) -> Header {
        Header {
            author: self.me,
            stamp: (self.incarnation, 0),
            range: self.config.range,
            observer: self.config.init == InitMode::Observer,
            ring: self.pool.summary(),
            free: self.pool.free.count_in(self.range),
        }
    }

    fn random_id(&mut self) -> u64 {
        self.rng.random()
    }

    /// A random duration in a range of milliseconds, so that peers do not act at the same time.
    fn jitter(&mut self, from: u64, to: u64) -> Duration {
        Duration::from_millis(self.rng.random_range(from..to))
    }
}
