//! One host of the model: the real allocator and arbiter, with a disk, containers and copies of the
//! peers' records.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Debug};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::Ipv4Addr;
use std::ops::Deref;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::Ipv4Net;
use weft_gossip::{CatchUp, ClusterId, PeerName, Stage, Startup};

use crate::arbiter::{Arbiter, Lease, LeaseList, Lessee, Presence, Timestamp};
use crate::ring::Ring;
use crate::tests::world::name;
use crate::{Allocator, AllocatorConfig, AllocatorEntries, IpamError, Member, Snapshot};

pub(super) const HOSTS: usize = 3;
const CLUSTER: ClusterId = ClusterId::from_bytes([1; 16]);
/// Long enough for every pause and timeout of the allocator.
const WAIT: Duration = Duration::from_secs(3);

/// A shared value that is compared by a hash of its debug output, which covers every private field.
#[derive(Clone)]
pub(super) struct Hashed<T>(u64, Arc<T>);

impl<T: Debug> Hashed<T> {
    pub(super) fn new(value: T) -> Self {
        let mut hasher = DefaultHasher::new();
        format!("{value:?}").hash(&mut hasher);
        Self(hasher.finish(), Arc::new(value))
    }
}

impl<T> Deref for Hashed<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.1
    }
}

impl<T> PartialEq for Hashed<T> {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

impl<T> Eq for Hashed<T> {}

impl<T> Hash for Hashed<T> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.0.hash(state);
    }
}

impl<T> Debug for Hashed<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "#{:x}", self.0)
    }
}

/// A bug in the router, planted to show that the checker finds it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Fault {
    /// Grants are published but not saved.
    PublishesBeforeSaving,
    /// An heir uses its addresses without the acknowledgement of the other routers.
    AwaitsNoPeer,
    /// The allocator is not told about tombstones.
    IgnoresTombstones,
    /// The allocator is not told about the leases in other records.
    IgnoresLeases,
}

#[derive(Clone, Debug)]
pub(super) struct Record {
    entries: AllocatorEntries,
    leases: LeaseList,
}

/// What gossip carries about one host, with that host's incarnation.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) enum Entry {
    Record(u8, Hashed<Record>),
    Tombstone(u8, PeerName),
}

impl Entry {
    /// Whether gossip replaces `known` with this entry, given that a record is always the latest of
    /// its host.
    pub(super) fn supersedes(&self, known: Option<&Self>) -> bool {
        let stamp = |entry: &Self| match entry {
            Self::Record(incarnation, _) => (*incarnation, None),
            Self::Tombstone(incarnation, heir) => (*incarnation, Some(std::cmp::Reverse(*heir))),
        };
        known.is_none_or(|known| known != self && stamp(known) <= stamp(self))
    }
}

/// What can happen to one host.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) enum Input {
    Found,
    Hear(usize, Entry),
    /// Starts a container, with this address or with any. The call is retried until it has an
    /// answer.
    Start(Option<Ipv4Addr>),
    /// Restarts the router with this range and without its cached records. The containers keep
    /// running.
    Restart(Ipv4Net, Disk),
    /// Raises the incarnation, as a router does that hears of its own removal.
    Rejoin,
    Wait,
}

/// The state that a restarted router finds.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) enum Disk {
    Intact,
    Lost,
    Backup,
}

#[derive(Clone, Debug)]
pub(super) struct Host {
    me: usize,
    admins: &'static [usize],
    fault: Option<Fault>,
    now: Instant,
    pub(super) range: Ipv4Net,
    pub(super) allocator: Allocator,
    disk: Snapshot,
    backup: Hashed<Snapshot>,
    /// The last record before the state was lost or rolled back. A peer returns it late, and admins
    /// must do without it.
    former: Option<Hashed<Record>>,
    /// The addresses that waiting calls ask for; `None` stands for any.
    calls: Vec<Option<Ipv4Addr>>,
    /// The containers. One whose lease has yielded is disconnected.
    pub(super) leases: LeaseList,
    pub(super) incarnation: u8,
    /// The entries of all hosts, including this one.
    pub(super) directory: BTreeMap<usize, Entry>,
    pub(super) ring: Ring,
    /// The addresses that new containers would get without any further gossip.
    pub(super) available: BTreeSet<Ipv4Addr>,
    /// The duplicates that this host reports.
    pub(super) reported: BTreeSet<Ipv4Addr>,
}

impl Host {
    pub(super) fn new(
        me: usize,
        admins: &'static [usize],
        range: Ipv4Net,
        fault: Option<Fault>,
        now: Instant,
    ) -> Self {
        let allocator = allocator(me, range, 0, now);
        let host = Self {
            me,
            admins,
            fault,
            now,
            range,
            disk: allocator.snapshot(),
            backup: Hashed::new(allocator.snapshot()),
            allocator,
            former: None,
            calls: Vec::new(),
            leases: LeaseList::new(),
            incarnation: 0,
            directory: BTreeMap::new(),
            ring: Ring::default(),
            available: BTreeSet::new(),
            reported: BTreeSet::new(),
        };
        host.after(&Input::Wait, Timestamp(0))
    }

    /// Saves the state, and makes the copy that [`Disk::Backup`] restores.
    pub(super) fn backed_up(&self) -> Self {
        Self {
            disk: self.allocator.snapshot(),
            backup: Hashed::new(self.allocator.snapshot()),
            ..self.clone()
        }
    }

    pub(super) fn record(&self) -> &Entry {
        &self.directory[&self.me]
    }

    /// The addresses that the known records of other hosts list.
    pub(super) fn listed(&self) -> impl Iterator<Item = &Ipv4Addr> {
        self.peers().flat_map(|(_, record)| record.leases.keys())
    }

    fn peers(&self) -> impl Iterator<Item = (usize, &Hashed<Record>)> {
        self.directory
            .iter()
            .filter_map(|(peer, entry)| match entry {
                Entry::Record(_, record) if *peer != self.me => Some((*peer, record)),
                Entry::Record(..) | Entry::Tombstone(..) => None,
            })
    }

    /// The host after an input. New leases get the age `time`.
    pub(super) fn after(&self, input: &Input, time: Timestamp) -> Self {
        let mut host = self.clone();
        match input {
            Input::Found => _ = host.allocator.found(CLUSTER, host.now),
            Input::Hear(peer, entry) => host.hear(*peer, entry),
            Input::Start(address) => host.calls.push(*address),
            Input::Restart(range, disk) => host.restart(*range, *disk),
            Input::Rejoin => host.incarnation += 1,
            Input::Wait => {
                host.now += WAIT;
                if let Some(former) = host.former.take() {
                    host.allocator.recall(former.entries.clone(), host.now);
                }
            }
        }
        host.run(time);
        host
    }

    fn hear(&mut self, peer: usize, entry: &Entry) {
        if let (Some(Entry::Record(_, last)), Entry::Tombstone(..)) =
            (self.directory.insert(peer, entry.clone()), entry)
        {
            self.allocator
                .abandon(&Vec::from_iter(last.leases.keys().copied()), self.now);
        }
        if self.directory.len() == HOSTS {
            self.allocator.set_startup(
                Startup {
                    stage: Stage::Member,
                    catch_up: CatchUp::Done,
                },
                self.now,
            );
        }
    }

    fn restart(&mut self, range: Ipv4Net, disk: Disk) {
        if let Entry::Record(_, record) = self.record()
            && disk != Disk::Intact
            && self.admins.len() < HOSTS
        {
            self.former = Some(record.clone());
        }
        (self.range, self.incarnation) = (range, self.incarnation + 1);
        self.allocator = allocator(self.me, range, self.incarnation, self.now);
        match disk {
            Disk::Intact => self.allocator.restore(self.disk.clone()).unwrap(),
            Disk::Backup => self
                .allocator
                .restore(Snapshot::clone(&self.backup))
                .unwrap(),
            Disk::Lost => {}
        }
        self.allocator.set_cluster(CLUSTER, self.now);
        for address in self.leases.keys() {
            self.allocator
                .adopt(&address.to_string(), *address, self.now);
        }
        self.disk = self.allocator.snapshot();
        self.calls.clear();
        self.directory.clear();
        self.now += WAIT;
    }

    /// One pass of the router: feeds the allocator, retries the calls, saves and publishes.
    fn run(&mut self, time: Timestamp) {
        self.update_members();
        self.arbitrate();
        for round in 0.. {
            assert!(round < 100, "host{} does not converge", self.me);
            self.retry_calls(time);
            if !self.allocator.advance(self.now) {
                break;
            }
        }
        self.arbitrate();
        if self.allocator.take_changes().must_save
            && self.fault != Some(Fault::PublishesBeforeSaving)
        {
            self.disk = self.allocator.snapshot();
        }
        let record = Hashed::new(Record {
            entries: self.allocator.published(),
            leases: self.leases.clone(),
        });
        self.directory
            .insert(self.me, Entry::Record(self.incarnation, record));
        self.ring = Ring::from(self.allocator.snapshot().ring.as_slice());
        let mut probe = self.allocator.clone();
        self.available = (0..)
            .map_while(|id| probe.allocate(&format!("probe{id}"), None, self.now).ok())
            .collect();
        self.available.extend(
            self.range
                .hosts()
                .filter(|address| probe.claim("probe", &[*address], self.now).is_ok()),
        );
    }

    fn update_members(&mut self) {
        let mut heirs = BTreeMap::new();
        for (peer, entry) in self.directory.iter().filter(|(peer, _)| **peer != self.me) {
            let member = match entry {
                Entry::Record(_, record) => Some(Member {
                    nickname: String::new(),
                    is_admin: self.admins.contains(peer),
                    reachable_since: Some(self.now),
                    entries: record.entries.clone(),
                }),
                Entry::Tombstone(_, heir) => {
                    heirs.insert(name(*peer), *heir);
                    None
                }
            };
            self.allocator.set_member(name(*peer), member, self.now);
        }
        match self.fault {
            Some(Fault::IgnoresTombstones) => heirs.clear(),
            Some(Fault::AwaitsNoPeer) if !heirs.is_empty() => {
                heirs.extend(self.peers().map(|(peer, _)| (name(peer), name(peer))));
            }
            Some(_) | None => {}
        }
        self.allocator.set_departed(heirs, self.now);
    }

    /// Passes the arbiter's verdicts to the allocator, and disconnects the containers that have
    /// lost.
    fn arbitrate(&mut self) {
        let mut arbiter = Arbiter::default();
        arbiter.set(name(self.me), Presence::Reachable, self.leases.clone());
        for (peer, record) in self.peers() {
            arbiter.set(name(peer), Presence::Reachable, record.leases.clone());
        }
        if self.fault != Some(Fault::IgnoresLeases) {
            self.allocator
                .follow_leases(&arbiter, self.range.hosts(), self.now);
        }
        for (address, lease) in &mut self.leases {
            lease.has_yielded = arbiter.winner(*address) != Some(name(self.me));
        }
        self.reported = arbiter.contested().collect();
    }

    fn retry_calls(&mut self, since: Timestamp) {
        let Self {
            allocator,
            leases,
            now,
            ..
        } = self;
        self.calls.retain(|wanted| {
            let result = match wanted {
                Some(address) => allocator
                    .claim(&address.to_string(), &[*address], *now)
                    .map(|()| *address),
                None => allocator.allocate(&format!("container{}", leases.len()), None, *now),
            };
            if let Ok(address) = result {
                leases.entry(address).or_insert(Lease {
                    since,
                    lessee: Lessee::Container,
                    has_yielded: false,
                });
            }
            matches!(result, Err(IpamError::NotReady(_) | IpamError::Waiting(_)))
        });
    }
}

fn allocator(me: usize, range: Ipv4Net, incarnation: u8, now: Instant) -> Allocator {
    let config = AllocatorConfig {
        range,
        voters: Some(HOSTS),
    };
    Allocator::new(
        config,
        name(me),
        String::new(),
        me as u64 * 256 + u64::from(incarnation),
        now,
    )
}
