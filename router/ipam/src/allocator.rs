//! The allocator: leases addresses to container IDs on this host, and requests more from other
//! routers when it runs out.
//!
//! No method blocks. A call that cannot succeed yet starts the necessary work and returns a
//! transient error, and the caller retries it. After each round of calls, and whenever a member
//! changes, the caller runs [`Allocator::advance`].
//!
//! A router *owns* the addresses that the ring assigns to it (`ring.rs`), *leases* them to its
//! containers, and *grants* them to other routers. A *member* is another router with an allocator.

mod departures;
mod founding;
mod listed;
mod view;

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use ipnet::Ipv4Net;
use rand::{SeedableRng, rngs::Xoshiro256PlusPlus};
use weft_gossip::{ClusterId, PeerName, Startup};

use super::{
    address::Span,
    consensus::Vote,
    contract::{AllocatorConfig, IpamError, RestoreError, Snapshot},
    election::Election,
    heirs::Heirs,
    members::{Member, Members},
    ownership::Ownership,
    pool::Pool,
    published::{AllocatorEntries, AllocatorSummary, Goal},
    queries::{Answers, Progress, Queries},
    ring::{Ring, Segment},
    sharing::{self, Sharing},
};

/// Intervals of the periodic check for proactive grants, which give a peer spare addresses in case
/// this router fails. The short interval applies after a change, the long one otherwise.
const SHORT_INTERVAL: Duration = Duration::from_secs(1);
const LONG_INTERVAL: Duration = Duration::from_secs(30);
/// The maximum length of a container ID, in bytes.
const ID_LIMIT: usize = 1024;
/// The maximum number of leases on one host, all of which must fit into its record. A bridge has at
/// most 1,023 ports.
const LEASE_LIMIT: usize = 10_000;

/// What has changed since [`Allocator::take_changes`] was last called.
#[derive(Clone, Debug, Default)]
pub struct Changes {
    /// The snapshot must be on disk before the caller replies to a request or publishes the record
    /// entries.
    pub must_save: bool,
    /// The snapshot has changed, but saving it is optional: the peers' records would restore the
    /// change after a crash.
    pub may_save: bool,
}

/// The state that peers rely on once it is published. A change of it must be saved first.
#[derive(PartialEq)]
struct Commitments {
    cluster: Option<ClusterId>,
    /// The segments that this router owns or has granted (`ownership.rs`).
    declaration: Option<Vec<Segment>>,
    /// The heirs' claims to the addresses of departed routers that this router has accepted.
    acknowledged: Option<Vec<Segment>>,
    vote: Vote,
    voters: usize,
}

/// The IPAM state machine of one router. It tracks address ownership and leases addresses to
/// containers.
#[derive(Clone, Debug)]
pub struct Allocator {
    config: AllocatorConfig,
    me: PeerName,
    /// Draws query numbers, timeouts and the cluster ID, none of which is secret.
    rng: Xoshiro256PlusPlus,
    members: Members,
    election: Election,
    /// When to stop attempting the ring bootstrap. Each call that fails for lack of a ring
    /// postpones this deadline.
    needed_until: Option<Instant>,
    /// The ring and this router's published segments; `None` before ring bootstrap.
    ownership: Option<Ownership>,
    /// The segments of other owners in the records of this router's earlier runs.
    recalled: Ring,
    pool: Pool,
    queries: Queries,
    answers: Answers,
    sharing: Sharing,
    heirs: Heirs,
    startup: Startup,
    /// When to consider a proactive grant next.
    next_check: Instant,
    /// When `advance` next has work to do.
    due: Instant,
    changes: Changes,
}

impl Allocator {
    /// Creates an allocator without a ring or leases. `seed` seeds its random number generator.
    pub fn new(
        config: AllocatorConfig,
        me: PeerName,
        nickname: String,
        seed: u64,
        now: Instant,
    ) -> Self {
        Self {
            me,
            rng: Xoshiro256PlusPlus::seed_from_u64(seed),
            members: Members::new(config.range),
            election: Election::new(me, nickname, &config, now),
            needed_until: None,
            ownership: None,
            recalled: Ring::default(),
            pool: Pool::new(config.range),
            queries: Queries::default(),
            answers: Answers::default(),
            sharing: Sharing::new(config.range.into()),
            heirs: Heirs::default(),
            startup: Startup::default(),
            next_check: now,
            due: now,
            changes: Changes::default(),
            config,
        }
    }

    /// Restores the state of the previous run. A range that contains the saved one keeps the ring.
    ///
    /// # Errors
    /// Returns why all or part of the snapshot was discarded.
    pub fn restore(&mut self, saved: Snapshot) -> Result<(), RestoreError> {
        if saved.me != self.me {
            return Err(RestoreError::OtherPeer(saved.me));
        }

        // The leases are kept even if the ring is discarded: their containers may still run.
        for (address, id) in &saved.leases {
            self.pool.lease(id, *address);
        }
        self.election.cluster = saved.cluster;
        self.election.range_changed = saved.range_changed;
        for address in &saved.abandoned {
            self.pool.abandon((*address).into());
        }

        // Only an existing ring carries over to a wider range. An unfinished election starts again.
        let is_widened = saved.range != self.config.range;
        if !self.config.range.contains(&saved.range) || (is_widened && saved.cluster.is_none()) {
            self.election.range_changed |= saved.cluster.is_some();
            return Err(RestoreError::OtherRange {
                saved: saved.range,
                configured: self.config.range,
            });
        }
        let mut segments = saved.ring.iter().chain(&saved.declaration);
        if !segments.all(|segment| segment.is_valid(self.range())) {
            return Err(RestoreError::Damaged);
        }

        self.election.vote = saved.vote;
        self.election.voters = saved.voters;
        self.ownership = saved
            .cluster
            .map(|cluster| Ownership::new(self.me, cluster, &saved.ring, &saved.declaration));
        if is_widened && let Some(ownership) = &mut self.ownership {
            ownership.widen(saved.range.into(), self.config.range.into());
            self.changes.must_save = true;
        }
        self.refresh_pool();
        Ok(())
    }

    /// The state that must survive a crash.
    pub fn snapshot(&self) -> Snapshot {
        let ownership = self.ownership.as_ref();
        Snapshot {
            me: self.me,
            range: self.config.range,
            cluster: self.cluster(),
            range_changed: self.election.range_changed,
            ring: ownership
                .map(|ownership| ownership.ring().segments())
                .unwrap_or_default(),
            declaration: ownership.map(Ownership::declaration).unwrap_or_default(),
            leases: self
                .pool
                .leases
                .iter()
                .map(|(id, address)| (address, id.to_owned()))
                .collect(),
            abandoned: self
                .pool
                .abandoned
                .iter()
                .copied()
                .map(Ipv4Addr::from)
                .collect(),
            vote: self.election.vote.clone(),
            voters: self.election.voters.clone(),
        }
    }

    /// The entries for this router's gossip record. Publish them only after the matching snapshot
    /// is on disk.
    pub fn published(&self) -> AllocatorEntries {
        let summary = AllocatorSummary {
            range: self.config.range,
            cluster: self.cluster(),
            free: self.pool.free_count(),
            vote: self.is_voter().then(|| self.election.vote.clone()),
            awaited: self.election.awaited.clone(),
        };
        let segments = self
            .ownership
            .as_ref()
            .map(Ownership::published)
            .unwrap_or_default();
        AllocatorEntries {
            summary,
            segments,
            queries: self.queries.published(),
            denials: self.answers.denied.clone(),
        }
    }

    /// Returns what has changed since the last call.
    pub fn take_changes(&mut self) -> Changes {
        std::mem::take(&mut self.changes)
    }

    /// Updates the state of another router. `None` means that it runs no allocator or was removed.
    pub fn set_member(&mut self, name: PeerName, member: Option<Member>, now: Instant) {
        if member.is_none() {
            self.election.voters.remove(&name);
        }
        if self.members.set(name, member) {
            self.next_check = self.next_check.min(now + SHORT_INTERVAL);
            self.due = now;
        }
    }

    /// Learns from a record of an earlier run what this router has granted. After its state was
    /// lost or rolled back, it may take these addresses for its own, and the recipient's record
    /// alone may not be enough to change their owner (`Ownership::is_credible`).
    pub fn recall(&mut self, former: AllocatorEntries, now: Instant) {
        let AllocatorEntries {
            summary,
            mut segments,
            ..
        } = former;
        if summary.range == self.config.range {
            segments.retain(|segment| segment.assignment.owner != self.me);
            self.recalled.merge(&segments);
            self.due = now;
        }
    }

    /// Sets how far the router has started. While it waits for its peers, it gives out no address:
    /// it may have been removed while it was down, and may lack records that list addresses.
    pub fn set_startup(&mut self, startup: Startup, now: Instant) {
        if self.startup != startup {
            self.startup = startup;
            self.due = now;
        }
    }

    /// Allocates an address in the subnet `within`, by default the whole range. Returns the address
    /// that `id` already has there, or else the lowest free one outside the
    /// [static block](crate::static_block). Recently released addresses come after the others. One
    /// that a removed host used is chosen only if no reachable owner has another, because that host
    /// may still be running.
    ///
    /// # Errors
    /// [`IpamError::NotReady`] and [`IpamError::Waiting`] are transient, and the caller should
    /// retry. [`IpamError::Exhausted`] if no owner has a free address in the subnet.
    /// [`IpamError::Refused`] if the ID or the subnet is invalid.
    pub fn allocate(
        &mut self,
        id: &str,
        within: Option<Ipv4Net>,
        now: Instant,
    ) -> Result<Ipv4Addr, IpamError> {
        check_id(id)?;
        let range = self.config.range;
        let subnet = within.map_or(Ok(range), |subnet| checked_subnet(subnet, range))?;
        if let Some(address) = self.pool.leases.of_in(id, subnet.into()) {
            return Ok(address);
        }

        self.check_room()?;
        self.prime(now)?;
        self.check_caught_up()?;
        let address = self.choose(subnet, now)?;
        self.adopt(id, address.into(), now);
        Ok(address.into())
    }

    /// Leases specific addresses to `id`, either all or none. Addresses outside the range are
    /// recorded without consulting the ring.
    ///
    /// # Errors
    /// [`IpamError::NotReady`] and [`IpamError::Waiting`] are transient, and the caller should
    /// retry. [`IpamError::InUseHere`] if another local ID has an address. [`IpamError::Refused`]
    /// if an address is in use on another host, or an argument is invalid.
    pub fn claim(
        &mut self,
        id: &str,
        addresses: &[Ipv4Addr],
        now: Instant,
    ) -> Result<(), IpamError> {
        check_id(id)?;
        let range = self.config.range;
        for address in addresses.iter().copied() {
            if address == range.network() || address == range.broadcast() {
                return Err(IpamError::Refused(format!(
                    "{address} is the network or broadcast address of {range}"
                )));
            }
            match self.pool.leases.lessee(address) {
                Some(lessee) if lessee != id => {
                    return Err(IpamError::InUseHere(address, lessee.to_owned()));
                }
                Some(_) => continue,
                None => self.check_room()?,
            }
            if range.contains(&address) {
                self.prime(now)?;
                self.check_caught_up()?;
                self.obtain(address, now)?;
            }
        }

        // Nothing is leased until all addresses have passed the checks.
        for address in addresses {
            self.adopt(id, *address, now);
        }
        Ok(())
    }

    /// Records that a running container uses an address. If another router owns the address, the
    /// allocator claims it from that router, unless an older lease keeps it.
    pub fn adopt(&mut self, id: &str, address: Ipv4Addr, now: Instant) {
        if self.pool.leases.lessee(address) == Some(id) {
            return;
        }
        self.pool.lease(id, address);
        self.changed(now);
    }

    /// Sets the addresses that [`Self::allocate`] never chooses. `claim` can still lease them.
    pub fn set_reserved(&mut self, addresses: impl Iterator<Item = Ipv4Addr>, now: Instant) {
        self.pool.reserved = addresses.map(u32::from).collect();
        self.refresh_pool();
        self.due = now;
    }

    /// The number of reserved addresses.
    pub fn reserved(&self) -> usize {
        self.pool.reserved.len()
    }

    /// Releases one address of an ID, or all its addresses if `address` is `None`. An unknown ID is
    /// ignored.
    pub fn release(&mut self, id: &str, address: Option<Ipv4Addr>, now: Instant) {
        let held = self
            .pool
            .leases
            .of(id)
            .filter(|held| address.is_none_or(|address| address == *held));
        for address in held.collect::<Vec<_>>() {
            self.pool.release(address);
            self.changed(now);
        }
        self.refresh_pool();
    }

    /// Notes an address that an earlier run has released, so that it is still allocated last.
    pub fn note_released(&mut self, address: Ipv4Addr) {
        self.pool.released.push(address.into());
    }

    fn changed(&mut self, now: Instant) {
        self.changes.must_save = true;
        self.due = now;
    }

    /// Checks that addresses can be allocated, and requests a ring bootstrap if there is no ring
    /// yet.
    ///
    /// # Errors
    /// [`IpamError::NotReady`] if there is no ring.
    pub fn prime(&mut self, now: Instant) -> Result<(), IpamError> {
        if self.ownership.is_none() {
            return Err(self.request_bootstrap(now));
        }
        Ok(())
    }

    fn check_caught_up(&self) -> Result<(), IpamError> {
        if self.startup.catch_up.is_waiting() {
            return Err(IpamError::Waiting(
                "IPAM to synchronise with its peers".to_owned(),
            ));
        }
        Ok(())
    }

    /// Requests addresses from the routers that own them. Returns an error that describes the
    /// progress of the query.
    fn ask(&mut self, goal: Goal, now: Instant) -> IpamError {
        let Some(ownership) = &self.ownership else {
            return self.request_bootstrap(now);
        };
        let before = self.queries.published();
        let progress = self
            .queries
            .ask(goal, ownership, &self.members, &mut self.rng, now);
        // A changed query must be published, and a denied one closed.
        if matches!(progress, Progress::Denied) || self.queries.published() != before {
            self.due = now;
        }

        match (progress, goal) {
            (Progress::Denied, Goal::Within(subnet)) => IpamError::Exhausted(subnet),
            (Progress::Denied, Goal::Exactly(number)) => {
                let owner = ownership.ring().owner_of(number);
                self.in_use(number, self.pool.keeper(number).or(owner))
            }
            (Progress::Waiting { unreachable, asked }, _) => {
                IpamError::Waiting(self.describe_wait(goal, &unreachable, &asked))
            }
        }
    }

    /// Describes what an open query waits for. The text follows "timed out waiting for".
    fn describe_wait(&self, goal: Goal, unreachable: &[PeerName], asked: &[PeerName]) -> String {
        let awaited = Vec::from_iter(self.awaited_in(goal.span()));
        if !awaited.is_empty() {
            let names = self.names(&awaited);
            return format!("{names} to acknowledge the new owner of a removed host's addresses");
        }

        let owners = self.names(unreachable);
        if let Goal::Exactly(number) = goal
            && unreachable.len() == 1
        {
            let address = Ipv4Addr::from(number);
            return format!(
                "{owners} (unreachable, owns {address}): start that host, or run \
                 `weft peer remove` if it is gone for good"
            );
        }

        let verb = if unreachable.len() == 1 {
            "owns"
        } else {
            "own"
        };
        let silent = format!("{owners} (unreachable, {verb} addresses that may be free)");
        match (unreachable, asked) {
            ([], []) => "the ring segments of the other peers".to_owned(),
            ([], _) => format!("an answer from {}", self.names(asked)),
            (_, []) => silent,
            (_, _) => format!("{silent}, or an answer from {}", self.names(asked)),
        }
    }

    /// Formats the nicknames of routers as a comma-separated list, for error messages.
    fn names(&self, routers: &[PeerName]) -> String {
        let name = |router: &PeerName| {
            self.members
                .nickname(*router)
                .map_or_else(|| router.to_string(), str::to_owned)
        };
        routers.iter().map(name).collect::<Vec<_>>().join(", ")
    }

    /// The time at which [`Self::advance`] must next be called.
    pub fn poll_timeout(&self) -> Instant {
        self.due
    }

    /// Runs the state machine if it is due. Returns whether it ran, in which case pending calls
    /// should be retried.
    pub fn advance(&mut self, now: Instant) -> bool {
        if now < self.due {
            return false;
        }

        let before = self.commitments();
        self.find_ring(now);
        self.follow_records();
        self.follow_tombstones();
        let has_ownership_changed = self.pool.set_owned(&self.owned());
        self.claim_unowned(now);
        self.request_block(now);
        self.queries.close(&self.pool, now);

        // Pending local calls get new addresses first. Otherwise two routers that want the same
        // address would pass it back and forth for ever.
        if has_ownership_changed {
            // The denials were decided on what this router owned before.
            self.answers.denied.clear();
        } else {
            self.give(now);
        }
        self.changes.must_save |= self.commitments() != before;

        // If the peers' queries were skipped above, the next run answers them at once.
        self.due = if has_ownership_changed {
            now
        } else {
            self.next_timer(now)
        };
        true
    }

    fn commitments(&self) -> Commitments {
        let ownership = self.ownership.as_ref();
        Commitments {
            cluster: self.cluster(),
            declaration: ownership.map(Ownership::declaration),
            acknowledged: ownership.map(|ownership| ownership.ring().pending_in(Span::ALL)),
            vote: self.election.vote.clone(),
            voters: self.election.voters.len(),
        }
    }

    /// The next deadline. Expired timers are not cleared, so they are skipped here.
    fn next_timer(&self, now: Instant) -> Instant {
        self.election
            .timers()
            .chain(self.queries.timers())
            .chain(self.needed_until)
            .filter(|at| *at > now)
            .fold(self.next_check, Instant::min)
    }

    /// Merges the peers' published segments into the ring, and republishes those that no record
    /// lists.
    fn follow_records(&mut self) {
        let Some(ownership) = &mut self.ownership else {
            return;
        };
        self.changes.may_save |= ownership.follow(&self.members, &self.recalled.segments());
        ownership.update_reminders(&self.members);
    }

    fn owned(&self) -> Vec<Span> {
        self.ownership
            .as_ref()
            .map(|ownership| ownership.ring().owned(self.me))
            .unwrap_or_default()
    }

    fn refresh_pool(&mut self) {
        self.pool.refresh(&self.owned());
    }

    /// Requests a block in advance if this router has no free address, as after joining.
    fn request_block(&mut self, now: Instant) {
        let Some(ownership) = &self.ownership else {
            return;
        };
        if sharing::needs_block(ownership, &self.members, &self.pool) {
            let goal = Goal::Within(self.config.range);
            self.queries
                .ask(goal, ownership, &self.members, &mut self.rng, now);
        }
    }

    /// Answers other routers' address queries, and runs the periodic maintenance (proactive
    /// grants).
    fn give(&mut self, now: Instant) {
        // Until it has caught up, this router may not know that it was removed while it was down.
        let gives_blocks = !self.startup.catch_up.is_waiting();
        let is_check_due = self.next_check <= now;
        if is_check_due {
            self.next_check = now + LONG_INTERVAL;
        }
        let Some(ownership) = &mut self.ownership else {
            return;
        };
        let members = &self.members;
        let pool = &mut self.pool;
        self.answers.update(members, ownership, pool, gives_blocks);

        if !is_check_due {
            return;
        }
        if !gives_blocks {
            self.next_check = now + SHORT_INTERVAL;
            return;
        }
        if let Some((span, to)) = self.sharing.reserve(ownership, members, pool, now) {
            ownership.grant(span, self.me, to);
            pool.give_away(span);
            self.next_check = now + SHORT_INTERVAL;
        }
    }

    fn range(&self) -> Span {
        self.config.range.into()
    }
}

/// Checks that a requested subnet lies inside the range and has usable addresses.
fn checked_subnet(subnet: Ipv4Net, range: Ipv4Net) -> Result<Ipv4Net, IpamError> {
    if !range.contains(&subnet) {
        return Err(IpamError::Refused(format!(
            "{subnet} is not inside the range {range}"
        )));
    }
    if Span::from(subnet).interior().is_none() {
        return Err(IpamError::Refused(format!(
            "subnet {subnet} has no usable host addresses"
        )));
    }
    Ok(subnet)
}

fn check_id(id: &str) -> Result<(), IpamError> {
    match id.len() {
        0 => Err(IpamError::Refused(
            "the container ID must not be empty".to_owned(),
        )),
        1..=ID_LIMIT => Ok(()),
        length => Err(IpamError::Refused(format!(
            "container ID too long: {length} bytes, limit is {ID_LIMIT}"
        ))),
    }
}
