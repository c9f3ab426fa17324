//! Decides when a sandbox is compared with its desired state, and which failures are reported.
//!
//! Docker creates a namespace and adds an interface after `Join` has returned, and reports neither.
//! So a sandbox is looked at again, after growing pauses, until it has everything.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// The longest pause between two looks, after which all that a container has deleted is back.
pub(super) const RESYNC_INTERVAL: Duration = Duration::from_secs(60);
/// The shortest and the longest pause while a container may be about to run without what it needs.
const URGENT_PAUSE: [Duration; 2] = [Duration::from_millis(1), Duration::from_millis(10)];
/// The shortest pause while it needs nothing more for its own first packet.
const PAUSE: Duration = Duration::from_millis(25);
/// For how long after a change a sandbox can be urgent.
const URGENT_FOR: Duration = Duration::from_secs(60);
/// How long a failure must last to be reported. A container that has just stopped causes one.
pub(super) const REPORT_AFTER: Duration = Duration::from_secs(3);

/// How much of a sandbox may differ from its desired state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    All,
    /// Only the routes to these members.
    Members(BTreeSet<IpAddr>),
}

/// A part of a sandbox that can fail on its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Part {
    /// The stub resolver, and its tables.
    Dns,
    /// The interfaces, routes and rules.
    Routing,
    /// The NAT for servers.
    Replies,
}

/// The result of converging a sandbox.
#[derive(Clone, Debug, Default)]
pub(crate) struct Outcome {
    /// Whether nothing is left to wait for.
    pub(crate) is_ready: bool,
    /// Whether the container still lacks something for its own first packet.
    pub(crate) is_urgent: bool,
    /// The IDs of the endpoints whose interfaces are up in the namespace.
    pub(crate) present: BTreeSet<String>,
    pub(crate) failures: BTreeMap<Part, String>,
}

#[derive(Debug)]
pub(super) struct Schedule {
    changed_at: Instant,
    /// When all of the sandbox is due; `None` from the start of a look until a change or its end.
    all_due_at: Option<Instant>,
    /// The members whose routes have changed, and since when.
    members: Option<(BTreeSet<IpAddr>, Instant)>,
    is_busy: bool,
    /// Whether the last look at all of it has found nothing to wait for.
    is_settled: bool,
    failures: BTreeMap<Part, String>,
    /// The first and the last look in an unbroken series of failures.
    failing: Option<(Instant, Instant)>,
    /// Whether Docker has changed the sandbox since the last look began.
    has_changed: bool,
}

impl Schedule {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            changed_at: now,
            all_due_at: Some(now),
            members: None,
            is_busy: false,
            is_settled: false,
            failures: BTreeMap::new(),
            failing: None,
            has_changed: true,
        }
    }

    pub(super) fn changed_at(&self) -> Instant {
        self.changed_at
    }

    pub(super) fn has_changed(&self) -> bool {
        self.has_changed
    }

    /// Returns when the next look is due; `None` during a look.
    pub(super) fn due_at(&self) -> Option<Instant> {
        let members = self.members.as_ref().map(|(_, since)| *since);
        let first = self.all_due_at.into_iter().chain(members).min();
        first.filter(|_| !self.is_busy)
    }

    /// Notes a change by Docker, which may go on changing the namespace for a while.
    pub(super) fn handle_changed(&mut self, now: Instant) {
        self.changed_at = now;
        self.has_changed = true;
        self.handle_outdated(now);
    }

    /// Notes a change that one look can follow.
    pub(super) fn handle_outdated(&mut self, now: Instant) {
        self.look_by(now);
    }

    pub(super) fn handle_members(&mut self, members: impl Iterator<Item = IpAddr>, now: Instant) {
        for member in members {
            let (changed, _) = self.members.get_or_insert_with(|| (BTreeSet::new(), now));
            changed.insert(member);
        }
    }

    fn look_by(&mut self, at: Instant) {
        self.all_due_at = Some(self.all_due_at.map_or(at, |due_at| due_at.min(at)));
    }

    /// Begins a look, and returns what it must cover.
    pub(super) fn begin(&mut self, now: Instant) -> Scope {
        self.is_busy = true;
        let is_all_due = self.all_due_at.is_some_and(|at| at <= now);
        match self.members.take() {
            Some((members, _)) if self.is_settled && !is_all_due => Scope::Members(members),
            _ => {
                self.all_due_at = None;
                self.has_changed = false;
                Scope::All
            }
        }
    }

    pub(super) fn handle_outcome(&mut self, scope: &Scope, outcome: Outcome, now: Instant) {
        self.is_busy = false;
        let has_failed = !outcome.failures.is_empty();
        if *scope != Scope::All {
            if has_failed {
                self.look_by(now);
            }
            return;
        }

        let first = self.failing.map_or(now, |(first, _)| first);
        self.failing = has_failed.then_some((first, now));
        self.failures = outcome.failures;
        // A container that lacks only its default route, as a VPN's may, has its interfaces.
        self.is_settled = !has_failed && !outcome.is_urgent;
        let age = now.saturating_duration_since(self.changed_at);
        let pause = if has_failed {
            PAUSE.max(age.min(now.saturating_duration_since(first)) / 4)
        } else if outcome.is_ready {
            RESYNC_INTERVAL
        } else if outcome.is_urgent && age < URGENT_FOR {
            // A start that is slow so far also leaves more time before the container runs.
            let [shortest, longest] = URGENT_PAUSE;
            (age / 200).clamp(shortest, longest)
        } else {
            PAUSE.max(age / 4)
        };
        self.look_by(now + pause.min(RESYNC_INTERVAL));
    }

    pub(super) fn lasting_failures(&self) -> impl Iterator<Item = (Part, &str)> {
        let failing = self.failing;
        let has_lasted = failing.is_some_and(|(first, last)| last >= first + REPORT_AFTER);
        let failures = self.failures.iter().filter(move |_| has_lasted);
        failures.map(|(part, error)| (*part, error.as_str()))
    }
}
