//! Simulates a network of allocators in virtual time. Records can be late, lost, repeated or
//! reordered, the network can be partitioned, and hosts can crash.
//!
//! The mesh sends a changed record to all reachable peers. Anti-entropy transfers all records of a
//! peer when it becomes reachable, and some time after a loss. A restarted host continues with its
//! last saved state. After every event the simulator checks that no address is in use twice and
//! that no acknowledged address was forgotten.

mod leases;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
    rc::Rc,
    time::{Duration, Instant},
};

use ipnet::Ipv4Net;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use weft_gossip::{CatchUp, ClusterId, PeerName, Startup};

use crate::{
    Allocator, AllocatorConfig, AllocatorEntries, IpamError, IpamState, Member, Snapshot,
    address::Span,
    arbiter::{Arbiter, LeaseList, Presence},
    ring::Ring,
};

pub(super) fn name(number: usize) -> PeerName {
    PeerName::from_u64(number as u64 * 0x1111 + 7)
}

/// An allocator call. Like the router, the simulator retries it until its deadline.
#[derive(Clone, Debug)]
pub(super) enum Command {
    Allocate { id: String, within: Option<Ipv4Net> },
    Claim { id: String, address: Ipv4Addr },
    Prime,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Reply {
    Address(Ipv4Addr),
    Done,
}

/// A record or a tombstone. The higher stamp wins.
#[derive(Clone)]
struct Entry {
    stamp: (u64, u64),
    /// The entries of the record, or the heir that the tombstone names.
    published: Result<AllocatorEntries, PeerName>,
    leases: Rc<LeaseList>,
}

type Directory = BTreeMap<usize, Entry>;

pub(super) struct Host {
    pub(super) allocator: Option<Allocator>,
    pub(super) disk: Option<Snapshot>,
    /// The cluster ID, which a router saves apart from the ring, so that it outlives a change of
    /// the range.
    cluster: Option<ClusterId>,
    pub(super) config: AllocatorConfig,
    pub(super) startup: Startup,
    peers_given: usize,
    group: usize,
    directory: Directory,
    arbiter: Arbiter,
    reached: BTreeSet<usize>,
    /// Pending calls, with their request numbers and deadlines.
    waiting: Vec<(u64, Command, Instant)>,
    /// Addresses that were acknowledged and not released since.
    pub(super) acknowledged: BTreeSet<(String, Ipv4Addr)>,
    pub(super) conflicts: Vec<(String, Ipv4Addr)>,
    /// Why a part of the saved state was not used.
    pub(super) discarded: Option<crate::RestoreError>,
    /// Whether an anti-entropy exchange has completed since the start.
    has_exchanged: bool,
    /// Whether the host publishes forged entries in place of its allocator's.
    lies: bool,
}

enum Event {
    Records {
        from: usize,
        to: usize,
        records: Directory,
        is_anti_entropy: bool,
    },
    AntiEntropy {
        from: usize,
        to: usize,
    },
    View(usize),
    Restart(usize),
}

pub(super) struct World {
    pub(super) now: Instant,
    pub(super) rng: StdRng,
    pub(super) hosts: Vec<Host>,
    pub(super) loss: f64,
    pub(super) duplication: f64,
    pub(super) crashes: f64,
    pub(super) latency: (u64, u64),
    /// The hosts that are no admins.
    pub(super) members: BTreeSet<usize>,
    /// Allows two containers to use the same address, as happens after a forced removal or with two
    /// clusters.
    pub(super) lenient: bool,
    pub(super) messages: usize,
    queue: BTreeMap<(Instant, u64), Event>,
    order: u64,
    pub(super) replies: BTreeMap<u64, Result<Reply, IpamError>>,
}

pub(super) fn is_transient(error: &IpamError) -> bool {
    matches!(error, IpamError::NotReady(_) | IpamError::Waiting(_))
}

impl World {
    pub(super) fn new(seed: u64) -> Self {
        #[expect(clippy::disallowed_methods, reason = "virtual time starts somewhere")]
        let now = Instant::now();
        Self {
            now,
            rng: StdRng::seed_from_u64(seed),
            hosts: Vec::new(),
            loss: 0.0,
            duplication: 0.0,
            crashes: 0.0,
            latency: (1, 5),
            members: BTreeSet::new(),
            lenient: false,
            messages: 0,
            queue: BTreeMap::new(),
            order: 0,
            replies: BTreeMap::new(),
        }
    }

    /// A world in which none, about half or all of the first `count` hosts are admins.
    pub(super) fn with_drawn_roles(seed: u64, count: usize) -> Self {
        let mut rng = StdRng::seed_from_u64(!seed);
        let share = rng.random_range(0..=2);
        Self {
            members: (0..count).filter(|_| rng.random_ratio(share, 2)).collect(),
            ..Self::new(seed)
        }
    }

    /// Hosts that know each other from the start, as after a launch with all peers given.
    pub(super) fn mesh(seed: u64, count: usize, range: &str) -> Self {
        Self::new(seed).with_mesh(count, range)
    }

    pub(super) fn with_mesh(mut self, count: usize, range: &str) -> Self {
        for _ in 0..count {
            self.launch(range, None, count - 1, 0);
        }
        self.run(300);
        self
    }

    pub(super) fn launch(
        &mut self,
        range: &str,
        voters: Option<usize>,
        peers_given: usize,
        group: usize,
    ) -> usize {
        self.hosts.push(Host {
            allocator: None,
            disk: None,
            cluster: None,
            config: AllocatorConfig {
                range: range.parse().unwrap(),
                voters,
            },
            startup: Startup::default(),
            peers_given,
            group,
            directory: Directory::new(),
            arbiter: Arbiter::default(),
            reached: BTreeSet::new(),
            waiting: Vec::new(),
            acknowledged: BTreeSet::new(),
            conflicts: Vec::new(),
            discarded: None,
            has_exchanged: false,
            lies: false,
        });
        self.start(self.hosts.len() - 1);
        self.hosts.len() - 1
    }

    pub(super) fn start(&mut self, at: usize) {
        let (seed, now) = (self.rng.random(), self.now);
        let host = &mut self.hosts[at];
        let mut allocator = Allocator::new(
            host.config.clone(),
            name(at),
            format!("host{at}"),
            seed,
            now,
        );
        host.discarded = host
            .disk
            .clone()
            .and_then(|saved| allocator.restore(saved).err());
        let has_peers = allocator.owners().keys().any(|owner| *owner != name(at));
        host.startup.catch_up = if has_peers {
            CatchUp::begin(now)
        } else {
            CatchUp::Isolated
        };
        host.has_exchanged = false;
        allocator.set_startup(host.startup, now);
        let own = host.disk.as_ref().filter(|saved| saved.me == name(at));
        host.cluster = own.and_then(|saved| saved.cluster.or(host.cluster));
        host.cluster
            .into_iter()
            .for_each(|cluster| allocator.set_cluster(cluster, now));
        allocator.set_expectations(host.peers_given, Vec::new(), now);
        for (id, address) in &host.acknowledged {
            let held = allocator.lookup(id).any(|held| held == *address);
            assert!(
                held || host.discarded.is_some() || self.lenient,
                "host{at} forgot {address} of {id}"
            );
        }
        let incarnation = host.directory.get(&at).map_or(1, |own| own.stamp.0 + 1);
        let mut leases = host
            .directory
            .remove(&at)
            .map(|own| own.leases)
            .unwrap_or_default();
        let leased: BTreeSet<Ipv4Addr> = allocator.leases().map(|(_, address)| address).collect();
        Rc::make_mut(&mut leases).retain(|address, _| leased.contains(address));
        host.arbiter = Arbiter::default();
        host.arbiter
            .set(name(at), Presence::Reachable, LeaseList::clone(&leases));
        host.directory.insert(
            at,
            Entry {
                stamp: (incarnation, 0),
                published: Ok(allocator.published()),
                leases,
            },
        );
        (host.allocator, host.reached) = (Some(allocator), BTreeSet::new());
        for other in 0..self.hosts.len() {
            self.hosts[other].reached.remove(&at);
        }
        self.step(at);
        self.views();
    }

    pub(super) fn kill(&mut self, at: usize) {
        self.hosts[at].allocator = None;
        self.hosts[at].waiting.clear();
        self.views();
    }

    /// Makes a stopped host forget the records of the other hosts.
    pub(super) fn forget_records(&mut self, at: usize) {
        self.hosts[at].directory.retain(|owner, _| *owner == at);
    }

    pub(super) fn partition(&mut self, groups: &[usize]) {
        for (host, group) in self.hosts.iter_mut().zip(groups) {
            host.group = *group;
        }
        self.views();
    }

    pub(super) fn heal(&mut self) {
        self.partition(&vec![0; self.hosts.len()]);
    }

    fn reaches(&self, from: usize, to: usize) -> bool {
        let (one, two) = (&self.hosts[from], &self.hosts[to]);
        from != to && one.group == two.group && one.allocator.is_some() && two.allocator.is_some()
    }

    fn views(&mut self) {
        for at in 0..self.hosts.len() {
            let delay = self.rng.random_range(1..60);
            self.schedule(delay, Event::View(at));
        }
    }

    fn schedule(&mut self, delay: u64, event: Event) {
        self.order += 1;
        self.queue
            .insert((self.now + Duration::from_millis(delay), self.order), event);
    }

    pub(super) fn command(&mut self, at: usize, command: Command, timeout: u64) -> u64 {
        self.order += 1;
        let request = self.order;
        if self.hosts[at].allocator.is_some() {
            self.hosts[at].waiting.push((
                request,
                command,
                self.now + Duration::from_millis(timeout),
            ));
            self.step(at);
        }
        request
    }

    pub(super) fn allocate(&mut self, at: usize, id: &str) -> u64 {
        self.command(
            at,
            Command::Allocate {
                id: id.to_owned(),
                within: None,
            },
            10_000,
        )
    }

    pub(super) fn release(&mut self, at: usize, id: &str) {
        let host = &mut self.hosts[at];
        let Some(allocator) = &mut host.allocator else {
            return;
        };
        host.acknowledged.retain(|(lessee, _)| lessee != id);
        allocator.release(id, None, self.now);
        self.step(at);
    }

    /// Removes a peer from the mesh and claims its addresses. Returns how many there were.
    pub(super) fn remove(&mut self, at: usize, peer: usize) -> u64 {
        let (now, owned) = (self.now, self.live(at).owners().get(&name(peer)).copied());
        self.bury(at, peer, name(at));
        self.update_member(at, peer);
        self.allocator(at).inherit(name(peer), now);
        self.broadcast(at, peer);
        self.step(at);
        owned.unwrap_or(0)
    }

    /// Resets hosts at the same time: each ends its containers and names an heir before it hears of
    /// the others.
    pub(super) fn reset(&mut self, hosts: &[usize]) {
        for at in hosts.iter().copied() {
            self.bury(at, at, self.live(at).heir().unwrap_or(name(at)));
            self.hosts[at].acknowledged.clear();
            self.hosts[at].disk = None;
        }
        for at in hosts.iter().copied() {
            for to in (0..self.hosts.len()).filter(|to| !hosts.contains(to)) {
                if self.reaches(at, to) {
                    self.receive(
                        to,
                        [(at, self.hosts[at].directory[&at].clone())].into(),
                        false,
                    );
                }
            }
            self.kill(at);
        }
    }

    /// Replaces a record in the directory of host `at` with a tombstone.
    fn bury(&mut self, at: usize, peer: usize, heir: PeerName) {
        if let Some(entry) = self.hosts[at]
            .directory
            .get_mut(&peer)
            .filter(|entry| entry.published.is_ok())
        {
            *entry = Entry {
                stamp: (entry.stamp.0, !heir.as_u64()),
                published: Err(heir),
                leases: Rc::default(),
            };
        }
    }

    /// Makes a host publish these forged entries from now on.
    pub(super) fn lie(&mut self, at: usize, published: AllocatorEntries) {
        self.hosts[at].lies = true;
        self.publish(at, published, false);
    }

    /// Runs the simulation until the request has a reply.
    pub(super) fn outcome(&mut self, request: u64) -> Result<Reply, IpamError> {
        for _ in 0..2_000 {
            if let Some(result) = self.replies.get(&request) {
                return result.clone();
            }
            self.run(10);
        }
        panic!("no reply to request {request}");
    }

    pub(super) fn get(&mut self, at: usize, id: &str) -> Result<Ipv4Addr, IpamError> {
        let request = self.allocate(at, id);
        self.outcome(request).map(|reply| match reply {
            Reply::Address(address) => address,
            Reply::Done => panic!("no address for an allocation"),
        })
    }

    pub(super) fn ask(&mut self, at: usize, command: Command) -> Result<Reply, IpamError> {
        let request = self.command(at, command, 10_000);
        self.outcome(request)
    }

    pub(super) fn claim(&mut self, at: usize, id: &str, address: &str) -> Result<Reply, IpamError> {
        self.ask(
            at,
            Command::Claim {
                id: id.to_owned(),
                address: address.parse().unwrap(),
            },
        )
    }

    /// Advances virtual time, event by event.
    pub(super) fn run(&mut self, millis: u64) {
        let end = self.now + Duration::from_millis(millis);
        while let Some(at) = self.next().filter(|at| *at <= end) {
            self.now = self.now.max(at);
            self.tick();
        }
        self.now = end;
    }

    fn due(host: &Host) -> Option<Instant> {
        let deadlines = host.waiting.iter().map(|(.., deadline)| *deadline);
        let catch_up = host
            .allocator
            .as_ref()
            .and(host.startup.catch_up.deadline());
        deadlines
            .chain(catch_up)
            .chain(host.allocator.as_ref().map(Allocator::poll_timeout))
            .min()
    }

    fn next(&self) -> Option<Instant> {
        self.hosts
            .iter()
            .filter_map(Self::due)
            .chain(self.queue.keys().next().map(|(at, _)| *at))
            .min()
    }

    fn tick(&mut self) {
        for at in 0..self.hosts.len() {
            if Self::due(&self.hosts[at]).is_some_and(|due| due <= self.now) {
                self.step(at);
            }
        }
        while let Some(entry) = self
            .queue
            .first_entry()
            .filter(|entry| entry.key().0 <= self.now)
        {
            match entry.remove() {
                Event::Records {
                    from,
                    to,
                    records,
                    is_anti_entropy,
                } if self.reaches(from, to) => {
                    self.receive(to, records, is_anti_entropy);
                }
                Event::AntiEntropy { from, to } if self.reaches(from, to) => {
                    self.post(from, to, &self.hosts[from].directory.clone(), true);
                }
                Event::View(at) if self.hosts[at].allocator.is_some() => self.view(at),
                Event::Restart(at) if self.hosts[at].allocator.is_none() => self.start(at),
                Event::Records { .. }
                | Event::AntiEntropy { .. }
                | Event::View(_)
                | Event::Restart(_) => {}
            }
        }
    }

    /// Updates the set of peers that a host can reach, and starts anti-entropy with the new ones.
    fn view(&mut self, at: usize) {
        let reached: BTreeSet<usize> = (0..self.hosts.len())
            .filter(|other| self.reaches(at, *other))
            .collect();
        let before = std::mem::replace(&mut self.hosts[at].reached, reached.clone());
        for other in reached.difference(&before) {
            self.schedule(
                0,
                Event::AntiEntropy {
                    from: *other,
                    to: at,
                },
            );
        }
        (0..self.hosts.len()).for_each(|other| self.update_member(at, other));
        self.step(at);
    }

    fn receive(&mut self, at: usize, records: Directory, is_anti_entropy: bool) {
        for (owner, entry) in records {
            if self.hosts[at]
                .directory
                .get(&owner)
                .is_some_and(|known| known.stamp >= entry.stamp)
            {
                continue;
            }
            if owner == at {
                self.hosts[at].directory.get_mut(&at).unwrap().stamp = (entry.stamp.0 + 1, 0);
                self.broadcast(at, at);
                continue;
            }
            self.hosts[at].directory.insert(owner, entry);
            self.update_member(at, owner);
            if is_anti_entropy {
                self.broadcast(at, owner);
            }
        }
        self.hosts[at].has_exchanged |= is_anti_entropy;
        self.step(at);
    }

    /// Passes the record of host `about`, as host `at` knows it, to the allocator of `at`.
    fn update_member(&mut self, at: usize, about: usize) {
        let (host, now) = (&self.hosts[at], self.now);
        let published = host
            .directory
            .get(&about)
            .and_then(|entry| entry.published.clone().ok())
            .filter(|_| about != at);
        let member = published.map(|entries| Member {
            nickname: format!("host{about}"),
            is_admin: !self.members.contains(&about),
            reachable_since: host.reached.contains(&about).then_some(now),
            entries,
        });
        if member.is_some() || host.directory.contains_key(&about) {
            self.read_leases(at, about);
            let heirs = self.hosts[at]
                .directory
                .iter()
                .filter_map(|(peer, entry)| Some((name(*peer), *entry.published.as_ref().err()?)));
            let heirs = heirs.collect();
            self.allocator(at).set_member(name(about), member, now);
            self.allocator(at).set_departed(heirs, now);
        }
    }

    fn publish(&mut self, at: usize, published: AllocatorEntries, has_saved: bool) {
        let has_new_leases = has_saved && self.list_leases(at);
        let own = self.hosts[at].directory.get_mut(&at).unwrap();
        if own
            .published
            .as_ref()
            .is_ok_and(|before| has_new_leases || !published.is_similar_to(before))
        {
            (own.stamp.1, own.published) = (own.stamp.1 + 1, Ok(published));
            self.broadcast(at, at);
        }
        self.follow_leases(at);
    }

    fn broadcast(&mut self, from: usize, about: usize) {
        let records = self.hosts[from]
            .directory
            .get(&about)
            .map(|entry| (about, entry.clone()))
            .into_iter()
            .collect();
        for to in 0..self.hosts.len() {
            if self.reaches(from, to) {
                self.post(from, to, &records, false);
            }
        }
    }

    fn post(&mut self, from: usize, to: usize, records: &Directory, is_anti_entropy: bool) {
        self.messages += 1;
        if self.rng.random_bool(self.loss) {
            return self.schedule(500, Event::AntiEntropy { from, to });
        }
        for _ in 0..=usize::from(self.rng.random_bool(self.duplication)) {
            let delay = self.rng.random_range(self.latency.0..self.latency.1);
            self.schedule(
                delay,
                Event::Records {
                    from,
                    to,
                    records: records.clone(),
                    is_anti_entropy,
                },
            );
        }
    }

    /// One pass of a router: runs the calls and the allocator, saves, then replies and publishes.
    /// The router may crash just before or after saving.
    fn step(&mut self, at: usize) {
        let Host {
            startup,
            has_exchanged,
            allocator,
            ..
        } = &mut self.hosts[at];
        startup.catch_up =
            startup
                .catch_up
                .advance(*has_exchanged, !self.members.is_empty(), self.now);
        allocator
            .iter_mut()
            .for_each(|allocator| allocator.set_startup(*startup, self.now));
        let (host, now) = (&mut self.hosts[at], self.now);
        let Some(allocator) = &mut host.allocator else {
            return;
        };
        let mut answers = Vec::new();
        // Like the router, merge the records that have arrived before any call looks at them.
        allocator.advance(now);
        for round in 0.. {
            assert!(round < 100, "host{at} does not converge");
            host.waiting.retain(|(request, command, deadline)| {
                let result = attempt(allocator, command, now);
                let waits = now < *deadline && result.as_ref().is_err_and(is_transient);
                answers.extend((!waits).then(|| (*request, command.clone(), result)));
                waits
            });
            if !allocator.advance(now) {
                break;
            }
        }
        let (changes, published) = (allocator.take_changes(), allocator.published());
        let snapshot = (changes.must_save || changes.may_save).then(|| allocator.snapshot());
        if self.crashes(at) {
            return;
        }
        let host = &mut self.hosts[at];
        host.disk = snapshot.or(host.disk.take());
        if self.crashes(at) {
            return;
        }
        for (request, command, result) in answers {
            if let (
                Command::Allocate { id, .. } | Command::Claim { id, .. },
                Ok(Reply::Address(address)),
            ) = (command, &result)
            {
                self.hosts[at].acknowledged.insert((id, *address));
            }
            self.replies.insert(request, result);
        }
        if !self.hosts[at].lies {
            self.publish(at, published, changes.must_save);
        }
        if changes.must_save {
            self.check();
        }
    }

    fn crashes(&mut self, at: usize) -> bool {
        let crashes = self.rng.random_bool(self.crashes);
        if crashes {
            self.kill(at);
            let delay = self.rng.random_range(20..2_000);
            self.schedule(delay, Event::Restart(at));
        }
        crashes
    }

    /// Asserts that no address is leased twice, counting stopped hosts, and that no acknowledged
    /// lease is lost.
    pub(super) fn check(&self) {
        if self.lenient {
            return;
        }
        let mut users: BTreeMap<Ipv4Addr, usize> = BTreeMap::new();
        for (at, host) in self.hosts.iter().enumerate() {
            let leases: BTreeMap<_, _> = self
                .leases(at)
                .iter()
                .map(|(address, id)| (*address, id))
                .collect();
            for address in leases
                .keys()
                .filter(|address| host.config.range.contains(*address))
            {
                let other = users.insert(*address, at);
                assert!(
                    other.is_none(),
                    "{address} is in use on host{at} and host{other:?}"
                );
            }
            for (id, address) in &host.acknowledged {
                assert_eq!(leases.get(address), Some(&id), "host{at} lost {address}");
            }
        }
    }

    /// The leases in the saved state of a host.
    pub(super) fn leases(&self, at: usize) -> &[(Ipv4Addr, String)] {
        self.hosts[at]
            .disk
            .as_ref()
            .map_or(&[], |disk| &disk.leases)
    }

    pub(super) fn live(&self, at: usize) -> &Allocator {
        self.hosts[at].allocator.as_ref().expect("a running router")
    }

    pub(super) fn allocator(&mut self, at: usize) -> &mut Allocator {
        self.hosts[at].allocator.as_mut().expect("a running router")
    }

    pub(super) fn ring(&self, at: usize) -> Ring {
        Ring::from(self.live(at).snapshot().ring.as_slice())
    }

    pub(super) fn state(&self, at: usize) -> IpamState {
        self.live(at).state()
    }

    pub(super) fn owned(&self, at: usize) -> u64 {
        self.live(at).status().owned
    }

    /// Asserts that all running hosts have the same complete ring, and that each host owns its
    /// leased addresses.
    pub(super) fn assert_agreement(&self) {
        let running: Vec<usize> = (0..self.hosts.len())
            .filter(|at| self.hosts[*at].allocator.is_some())
            .collect();
        let (cluster, ring) = (
            self.live(running[0]).cluster().expect("a ring"),
            self.ring(running[0]),
        );
        for at in running {
            assert_eq!(
                self.live(at).cluster(),
                Some(cluster),
                "host{at} has another ring"
            );
            assert_eq!(self.ring(at), ring, "host{at} has different segments");
            let range = Span::from(self.hosts[at].config.range);
            assert_eq!(
                ring.owners_in(range).values().sum::<u64>(),
                range.size(),
                "the ring has gaps"
            );
            for (address, id) in self.leases(at) {
                let number = u32::from(*address);
                assert!(
                    !range.contains(number) || ring.owner_of(number) == Some(name(at)),
                    "{address} of {id} is not host{at}'s"
                );
            }
        }
    }
}

fn attempt(allocator: &mut Allocator, command: &Command, now: Instant) -> Result<Reply, IpamError> {
    match command {
        Command::Allocate { id, within } => {
            allocator.allocate(id, *within, now).map(Reply::Address)
        }
        Command::Claim { id, address } => allocator
            .claim(id, &[*address], now)
            .map(|()| Reply::Address(*address)),
        Command::Prime => allocator.prime(now).map(|()| Reply::Done),
    }
}
