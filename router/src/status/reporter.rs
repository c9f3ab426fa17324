//! Gossips the codes of this host's problems, so that every host shows the health of the cluster.
//!
//! A record leaves out what its router sees of other hosts, such as an unreachable peer, a missing
//! admin or a VIP without a backend. Each router sees that for itself, and one dead host would
//! otherwise change every record.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use weft_api::{Code, Finding, Installation, Problem, Severity};
use weft_gossip::{CatchUp, Mesh};
use weft_ipam::IpamState;

use super::Overview;
use crate::containers::docker_dns;
use crate::entries;
use crate::peers::entries::HostProblems;
use crate::peers::network::doctor;

/// The shortest time between two checks. Checks normally run when another event wakes the router;
/// an idle one sets a timer for twice this time.
const INTERVAL: Duration = Duration::from_secs(1);
/// The shortest time between two costly checks, whose work grows with the cluster.
const COSTLY_INTERVAL: Duration = Duration::from_secs(4);
/// How long the costly checks go on after a change. A new target fails only after some dials.
const SETTLING_TIME: Duration = Duration::from_secs(40);
/// How long after its start a router counts as joining, if it is not yet ready or authorized.
const JOINING_TIME: Duration = Duration::from_secs(10);

type Codes = BTreeSet<(Code, Severity)>;

/// Decides when to check this host.
pub(crate) struct Reporter {
    next_check: Instant,
    next_costly_check: Instant,
    last_change: Instant,
    /// The result of the last costly check.
    costly: Codes,
    has_started: bool,
    start: Instant,
    /// Whether the router is joining. `INTERVAL` is then ignored, so that the peers see at once
    /// when it is ready.
    is_joining: bool,
}

impl Reporter {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            next_check: now,
            next_costly_check: now,
            last_change: now,
            costly: Codes::new(),
            has_started: false,
            start: now,
            is_joining: false,
        }
    }

    /// Notes a change of peers, targets, cluster entries or containers.
    pub(crate) fn inputs_changed(&mut self, now: Instant) {
        self.last_change = now;
    }

    pub(crate) fn is_due(&self, now: Instant) -> bool {
        !self.has_started || self.is_joining || self.next_check <= now
    }

    /// Returns the entry for our record; `None` while the router is starting.
    pub(crate) fn check(&mut self, overview: &Overview<'_>) -> Option<HostProblems> {
        let now = overview.now;
        self.next_check = now + INTERVAL;
        if !self.has_started && overview.is_starting() {
            return None;
        }
        self.has_started = true;

        // The costly checks stop once nothing has changed for a while. Their last result stays.
        if self.next_costly_check <= now.min(self.last_change + SETTLING_TIME) {
            self.next_costly_check = now + COSTLY_INTERVAL;
            self.costly = codes(overview.costly_problems().iter());
        }
        let findings = overview.reported_findings();
        let mut all = codes(findings.iter().filter_map(Finding::problem));
        all.extend(&self.costly);
        // Here `PoliciesStale` means only that no peer is reachable, which would be outdated by the
        // time that a peer reads it.
        all.retain(|(code, _)| *code != Code::PoliciesStale);

        self.is_joining = now < self.start + JOINING_TIME
            && all
                .iter()
                .any(|(code, _)| code.makes_unready() || *code == Code::AuthorizationPending);
        let with = |wanted| {
            all.iter()
                .filter(|(_, severity)| *severity == wanted)
                .map(|(code, _)| code.to_string())
                .collect()
        };
        Some(HostProblems {
            errors: with(Severity::Error),
            warnings: with(Severity::Warning),
        })
    }

    /// Returns the latest time for the next check; `None` without a peer to tell.
    pub(crate) fn poll_timeout(&self, mesh: &Mesh) -> Option<Instant> {
        mesh.records().next().map(|_| self.next_check + INTERVAL)
    }
}

fn codes<'a>(problems: impl Iterator<Item = &'a Problem>) -> Codes {
    problems
        .map(|problem| (problem.code, problem.severity))
        .collect()
}

impl Overview<'_> {
    /// Returns the nicknames of the hosts whose problems are not known yet.
    pub(super) fn starting_hosts(&self) -> Vec<String> {
        let mesh = &self.network.mesh;
        let mut hosts = Vec::new();
        if self.is_starting() || self.awaits_peers() {
            hosts.push(self.settings.nickname.clone());
        }
        for record in mesh.records() {
            if mesh.reaches(record.name) && !record.entries.contains::<HostProblems>(&()) {
                hosts.push(record.nickname.clone());
            }
        }
        hosts
    }

    pub(super) fn is_starting(&self) -> bool {
        self.updates.status().is_none()
            || self.network.is_catching_up()
            || self.docker.is_awaited(self.containers, self.now)
    }

    /// Whether this router has a sign of peers, but has heard none since it started.
    fn awaits_peers(&self) -> bool {
        let mesh = &self.network.mesh;
        mesh.startup().catch_up != CatchUp::Done
            && (mesh.records().next().is_some()
                || doctor::awaits_target(self.network)
                || self
                    .allocator
                    .is_some_and(|allocator| !self.silent_owners(allocator).is_empty()))
    }

    fn reported_findings(&self) -> Vec<Finding> {
        let mut findings = self.prerequisites();
        // A missing ring is a problem of this host, but a full range is one of all.
        let lacks_ring = self
            .allocator
            .is_some_and(|allocator| matches!(allocator.state(), IpamState::Waiting(_)));
        if lacks_ring {
            findings.push(self.ipam_finding());
        }
        self.add_host_findings(&mut findings, lacks_ring);
        findings
    }

    /// Returns the problems of this host that only a look at the cluster finds.
    fn costly_problems(&self) -> Vec<Problem> {
        let mut problems = docker_dns::problems(self.names, self.containers);
        problems.extend(self.network.shared_macs());
        problems.extend(doctor::nickname_problem(self.network));
        problems.extend(entries::unreadable_cluster_entries(self.network));
        // All routers of a DaemonSet have the same targets.
        let installation = &self.settings.host.installation;
        if !matches!(installation, Installation::DaemonSet { .. }) {
            problems.extend(doctor::target_problems(self.network));
        }
        problems
    }
}
