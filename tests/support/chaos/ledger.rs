//! What the routers have promised to the clients, and when. Times count from the start of the
//! cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use weft_api::Code;

use super::schedule::Step;
use crate::deadline;

/// Two leases whose ages differ by less than this may be ranked either way.
const SAME_AGE: Duration = Duration::from_secs(2);

/// An address that a router has given to a container or to its bridge.
#[derive(Clone, Debug)]
pub(super) struct Lease {
    pub(super) address: Ipv4Addr,
    pub(super) machine: usize,
    /// The router made the lease between these two times.
    pub(super) asked: Duration,
    pub(super) answered: Duration,
    /// When the client began to give it up.
    pub(super) ended: Option<Duration>,
    /// The machines that had the container's names when its router last lost its state.
    pub(super) witnesses: BTreeSet<usize>,
}

impl fmt::Display for Lease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} on host{} since {:.3?}",
            self.address, self.machine, self.answered
        )
    }
}

impl Lease {
    fn clashes(&self, other: &Self) -> bool {
        let outlasts = |one: &Self, two: &Self| one.ended.is_none_or(|ended| two.answered < ended);
        self.address == other.address && outlasts(self, other) && outlasts(other, self)
    }
}

/// An attempt to apply or remove a policy.
#[derive(Debug)]
pub(super) struct Write {
    /// The policy's version; `None` for a removal.
    pub(super) version: Option<String>,
    pub(super) machine: usize,
    pub(super) asked: Duration,
    pub(super) is_acknowledged: bool,
}

/// The record of a run.
#[derive(Debug)]
pub(super) struct Ledger {
    start: Instant,
    pub(super) leases: Vec<Lease>,
    /// The writes to each policy, oldest first.
    pub(super) writes: BTreeMap<String, Vec<Write>>,
    /// The number of acknowledged writes, including those that `writes` no longer has.
    pub(super) acknowledged_writes: usize,
    /// When each machine last lost what it had saved, by a fault or by leaving.
    pub(super) forgot: BTreeMap<usize, Duration>,
    /// When a machine lost its state while it remained a member, and which.
    pub(super) state_losses: Vec<(Duration, usize)>,
    /// The steps of the schedule so far, and when each really began.
    pub(super) steps: Vec<(Duration, Step)>,
    /// The peers that have left with `weft reset` since the last loss of state.
    pub(super) left: Vec<String>,
    /// The number of leases that were disconnected in favour of older ones when the faults had
    /// ended.
    pub(super) losers: usize,
    /// The number of hosts whose containers have talked after a boot without any peer.
    pub(super) boots_alone: usize,
    /// The number of containers that their owners had to attach again or restart, because no
    /// command could.
    pub(super) reopened: usize,
    /// For each command of the operator, the problem that named it.
    pub(super) commands: Vec<Code>,
    history: Vec<String>,
}

impl Ledger {
    pub(super) fn new() -> Self {
        let (leases, writes, forgot, history) = Default::default();
        Self {
            start: deadline::now(),
            leases,
            writes,
            forgot,
            state_losses: Vec::new(),
            steps: Vec::new(),
            left: Vec::new(),
            losers: 0,
            boots_alone: 0,
            reopened: 0,
            commands: Vec::new(),
            acknowledged_writes: 0,
            history,
        }
    }

    pub(super) fn now(&self) -> Duration {
        self.start.elapsed()
    }

    pub(super) fn note(&mut self, what: &str) {
        self.history
            .push(format!("{:7.3} {what}", self.now().as_secs_f64()));
    }

    pub(super) fn note_step(&mut self, step: &Step) {
        self.note(&format!("FAULT {step:?}"));
        self.steps.push((self.now(), step.clone()));
    }

    /// Records a lease that was just answered, and returns its number.
    pub(super) fn begin(&mut self, address: Ipv4Addr, machine: usize, asked: Duration) -> usize {
        self.leases.push(Lease {
            address,
            machine,
            asked,
            answered: self.now(),
            ended: None,
            witnesses: BTreeSet::new(),
        });
        self.leases.len() - 1
    }

    pub(super) fn end(&mut self, lease: usize) {
        self.leases[lease].ended = Some(self.now());
    }

    /// All pairs of leases that had one address at the same time, in the order of their answers.
    pub(super) fn duplicates(&self) -> impl Iterator<Item = (&Lease, &Lease)> {
        let pairs = self.leases.iter().enumerate();
        let pairs = pairs
            .flat_map(|(at, second)| self.leases[..at].iter().map(move |first| (first, second)));
        pairs.filter(|(first, second)| first.clashes(second))
    }

    /// Whether a lease that a machine was asked for since `time` is a duplicate.
    pub(super) fn has_duplicate_since(&self, machine: usize, time: Duration) -> bool {
        let mut leases = self.duplicates().flat_map(<[&Lease; 2]>::from);
        leases.any(|lease| lease.machine == machine && lease.asked >= time)
    }

    /// Whether a lease may have lost its address to an older one.
    pub(super) fn may_have_lost(&self, lease: usize) -> bool {
        let own = &self.leases[lease];
        let mut others = self
            .leases
            .iter()
            .enumerate()
            .filter(|(other, _)| *other != lease);
        others.any(|(_, other)| other.clashes(own) && other.asked < own.answered + SAME_AGE)
    }

    /// Whether a machine must still know what it was asked at this time.
    pub(super) fn remembers(&self, machine: usize, asked: Duration) -> bool {
        self.forgot
            .get(&machine)
            .is_none_or(|forgot| *forgot < asked)
    }

    /// The versions that a policy may have in the end. Writes on different machines may be
    /// concurrent, so only a durable write on the same machine is sure to replace another.
    pub(super) fn outcomes(&self, policy: &str) -> Vec<Option<&str>> {
        let writes = self.writes.get(policy).map_or(&[][..], Vec::as_slice);
        let is_durable =
            |write: &Write| write.is_acknowledged && self.remembers(write.machine, write.asked);
        let is_replaced = |write: &Write| {
            let replaces =
                |later: &Write| later.machine == write.machine && later.asked > write.asked;
            is_durable(write)
                && writes
                    .iter()
                    .any(|later| replaces(later) && is_durable(later))
        };
        let left = writes
            .iter()
            .filter(|write| !is_replaced(write))
            .map(|write| write.version.as_deref());
        left.chain((!writes.iter().any(is_durable)).then_some(None))
            .collect()
    }

    pub(super) fn history(&self) -> String {
        self.history.join("\n")
    }

    pub(super) fn summary(&self) -> String {
        let writes = self.acknowledged_writes;
        format!(
            "{} leases, {} duplicates, {} lost to older leases, {writes} changes of policies, {} \
             boots alone, {} containers with names at peers after a loss of state, {} restarted by \
             their owners, {} commands {:?}",
            self.leases.len(),
            self.duplicates().count(),
            self.losers,
            self.boots_alone,
            self.leases
                .iter()
                .filter(|lease| !lease.witnesses.is_empty())
                .count(),
            self.reopened,
            self.commands.len(),
            self.commands
        )
    }
}
