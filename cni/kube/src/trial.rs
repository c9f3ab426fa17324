//! Decides whether the router of a new pod works as well as its predecessor did. A rollout waits
//! for that.
//!
//! ```text
//!  Pending ── has worked for 10 s in a row ──► Passed
//!     └────── has not for 15 s, or has a new fault ──► Failed
//! ```
//!
//! A router that has failed can still pass, if no other pod takes the node back.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use weft_api::{Code, Peer, Status};

/// How long the router must work without a break. That is long enough to include the restart that
/// the controller requests if the node's site has changed.
const SOAK: Duration = Duration::from_secs(10);
/// How long the router may fail to work. Among 1,000 hosts, a restart takes 5 s.
const OUTAGE_LIMIT: Duration = Duration::from_secs(15);
/// After this time, any outage is a failure, so that a router which keeps crashing gets a verdict.
const TRIAL_LIMIT: Duration = Duration::from_secs(30);
/// The problems that a setting or a release can cause, and that waiting does not end.
const FAULTS: [Code; 4] = [
    Code::BridgeFailed,
    Code::ListenAddressMissing,
    Code::PortUnavailable,
    Code::PoliciesRejected,
];

/// How well a router worked when it was stopped. Pods of different versions exchange this as JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Predecessor {
    /// The names of the peers that it reached. A trial only asks whether there were any.
    peers: BTreeSet<String>,
    /// The problems that it had, which are not held against its successor.
    problems: BTreeSet<Code>,
}

impl From<&Status> for Predecessor {
    fn from(status: &Status) -> Self {
        Self {
            peers: reached(status).map(|peer| peer.name.clone()).collect(),
            problems: status.problems.iter().map(|problem| problem.code).collect(),
        }
    }
}

/// Returns the peers that have answered on a direct datapath. Relayed peers do not count: nodes
/// that are not yet updated could relay around a fault until the rollout had reached them all.
fn reached(status: &Status) -> impl Iterator<Item = &Peer> {
    let direct = status
        .peers
        .iter()
        .filter(|peer| peer.reachable && peer.path.is_empty());
    direct.filter(|peer| peer.datapath.is_some() && peer.rtt_us.is_some())
}

/// The state of a trial.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The pod is not ready yet, for this reason.
    Pending(String),
    /// The rollout may go on.
    Passed,
    /// The predecessor should take the node back, for this reason.
    Failed(String),
}

/// Compares a router with its predecessor.
#[derive(Debug)]
pub struct Trial {
    /// `None` for the first router since the node has booted, which passes as soon as it can attach
    /// pods.
    predecessor: Option<Predecessor>,
    start: Instant,
    last_worked: Instant,
    working_since: Option<Instant>,
}

impl Trial {
    /// Begins the trial of a router that starts now.
    pub fn new(predecessor: Option<Predecessor>, now: Instant) -> Self {
        Self {
            predecessor,
            start: now,
            last_worked: now,
            working_since: None,
        }
    }

    /// Handles the router's current status.
    pub fn handle_status(&mut self, status: &Status, now: Instant) -> Verdict {
        if let Some(fault) = self.new_fault(status) {
            self.working_since = None;
            return Verdict::Failed(fault);
        }
        if let Some(reason) = self.shortfall(status) {
            return self.handle_outage(reason, now);
        }
        self.last_worked = now;
        let since = *self.working_since.get_or_insert(now);
        if self.predecessor.is_none() || since + SOAK <= now {
            return Verdict::Passed;
        }
        Verdict::Pending(format!(
            "the router has taken over, and must first work for {SOAK:?}"
        ))
    }

    /// Handles a router that has ended or does not answer.
    pub fn handle_outage(&mut self, reason: String, now: Instant) -> Verdict {
        self.working_since = None;
        let deadline = (self.last_worked + OUTAGE_LIMIT).min(self.start + TRIAL_LIMIT);
        if now < deadline {
            Verdict::Pending(reason)
        } else {
            Verdict::Failed(reason)
        }
    }

    /// Describes a fault that the predecessor did not have.
    fn new_fault(&self, status: &Status) -> Option<String> {
        let known = &self.predecessor.as_ref()?.problems;
        let mut faults = status
            .problems
            .iter()
            .filter(|problem| FAULTS.contains(&problem.code));
        faults
            .find(|fault| !known.contains(&fault.code))
            .map(|fault| fault.message.clone())
    }

    /// Explains why the router does not work at the moment; `None` if it does.
    fn shortfall(&self, status: &Status) -> Option<String> {
        let cause = status.problems.iter().find(|problem| problem.is_error());
        let cause = cause
            .map(|problem| format!(" ({})", problem.message))
            .unwrap_or_default();
        if !status.ready {
            return Some(format!("the router cannot attach pods{cause}"));
        }
        // One peer is enough, because the others may be down for reasons of their own.
        let had_peers = !self.predecessor.as_ref()?.peers.is_empty();
        let is_last_node = status.peers.is_empty() && status.targets.is_empty();
        let is_cut_off = had_peers && !is_last_node && reached(status).next().is_none();
        is_cut_off
            .then(|| format!("the router reaches no peer, although its predecessor did{cause}"))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use weft_api::Problem;

    use super::*;

    /// A ready router with a datapath to the peers whose letters are in `reached`, and only gossip
    /// with the others.
    fn status(reached: &str) -> Status {
        let peers = ["a", "b", "c", "d"].map(|name| {
            json!({
                "name": name,
                "nickname": name,
                "site": "default",
                "role": "admin",
                "reachable": true,
                "links": [],
                "datapath": reached.contains(name).then_some("sleeve"),
                "rtt_us": 1,
            })
        });
        let status = json!({
            "version": "test",
            "ready": true,
            "encryption": true,
            "targets": [],
            "connections": [],
            "attachments": [],
            "peer": {
                "name": "me",
                "nickname": "me",
                "incarnation": 1,
                "role": "admin",
                "site": "default",
            },
            "peers": peers,
            "ipam": {"state": "ready", "owned": 0, "used": 0, "owners": []},
        });
        serde_json::from_value(status).unwrap()
    }

    /// Returns a sign for the verdict on each status. They are 5 s apart.
    fn verdicts(before: Option<&Status>, after: &[Status]) -> String {
        #[expect(clippy::disallowed_methods, reason = "virtual time starts somewhere")]
        let start = Instant::now();
        let mut trial = Trial::new(before.map(Predecessor::from), start);
        let times = (0..).map(|step| start + Duration::from_secs(5 * step));
        let signs =
            after
                .iter()
                .zip(times)
                .map(|(status, now)| match trial.handle_status(status, now) {
                    Verdict::Pending(_) => '.',
                    Verdict::Passed => '+',
                    Verdict::Failed(_) => '-',
                });
        signs.collect()
    }

    #[test]
    fn a_router_must_keep_reaching_some_peer() {
        let before = Some(&status("abc"));
        assert_eq!(verdicts(before, &["", "a", "c", "d"].map(status)), "...+");
        assert_eq!(
            verdicts(before, &["", "", "", "", "a", "a", "a"].map(status)),
            "...-..+"
        );
        assert_eq!(
            verdicts(before, &["", "ab", "ab", "", "ab", "ab", ""].map(status)),
            "......-"
        );
    }

    #[test]
    fn a_router_passes_if_all_other_nodes_have_left() {
        let alone = vec![
            Status {
                peers: Vec::new(),
                ..status("")
            };
            3
        ];
        assert_eq!(verdicts(Some(&status("abc")), &alone), "..+");
    }

    #[test]
    fn a_first_router_and_a_rollback_wait_for_no_peer() {
        assert_eq!(
            verdicts(
                None,
                &[
                    Status {
                        ready: false,
                        ..status("")
                    },
                    status("")
                ]
            ),
            ".+"
        );
        assert_eq!(
            verdicts(Some(&status("")), &["", "", ""].map(status)),
            "..+"
        );
    }

    #[test]
    fn a_fault_fails_at_once_unless_the_predecessor_had_it() {
        let problem = Problem::error(Code::PortUnavailable, "TCP 6782", "taken", "free it");
        let faulty = vec![
            Status {
                problems: vec![problem],
                ..status("a")
            };
            3
        ];
        assert_eq!(verdicts(Some(&status("a")), &faulty), "---");
        assert_eq!(verdicts(faulty.first(), &faulty), "..+");
    }
}
