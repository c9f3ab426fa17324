//! Decides whether the router can attach a container: for `ready`, `/readyz`, CNI `STATUS` and the
//! attach calls.

use weft_api::{ApiError, Finding, Problem};
use weft_fastpath::Component;

use super::Overview;
use crate::policy::Wait;

/// A container that is to be attached.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Applicant<'a> {
    pub(crate) is_pod: bool,
    pub(crate) namespace: Option<&'a str>,
    /// Whether to check that IPAM has an address for it.
    pub(crate) checks_addresses: bool,
}

impl Applicant<'_> {
    /// A pod if `weft-kube` runs here, and otherwise a container in the namespace `default`.
    const USUAL: Self = Self {
        is_pod: true,
        namespace: None,
        checks_addresses: true,
    };
}

/// What keeps a container from being attached now.
#[derive(Debug)]
pub(crate) enum Blocker {
    /// The router's identity, the bridge, the disk or IPAM has a problem.
    Problem(Box<Problem>),
    /// The reconciler has yet to set up the bridge.
    Bridge,
    /// The router lacks a policy that may select the container.
    Policies(Wait),
    /// The router has just started, and waits two seconds at most for its peers.
    Sync,
}

impl Overview<'_> {
    /// Returns all that keeps a container from being attached now, causes first.
    pub(crate) fn blockers(&self, applicant: Applicant<'_>) -> Vec<Blocker> {
        let mut findings = self.prerequisites();
        if applicant.checks_addresses {
            findings.push(self.ipam_finding());
        }

        let mut blockers = Vec::new();
        for finding in findings {
            if let Finding::Problem(problem) = finding
                && problem.is_error()
            {
                blockers.push(Blocker::Problem(Box::new(problem)));
            }
        }
        if self.updates.check(Component::Bridge).is_none() {
            blockers.push(Blocker::Bridge);
        }

        // Pods get their policies from `weft-kube`; other containers get them by gossip.
        if applicant.is_pod && self.policies.has_kubernetes() {
            return blockers;
        }
        if let Some(wait) = self.policies.missing_applied(applicant.namespace) {
            blockers.push(Blocker::Policies(wait));
        }
        // The policies may have changed while this router was stopped, and the previous run's
        // rules, which the kernel keeps until gossip has caught up, have no permit for a new
        // container.
        if self.network.is_catching_up() || self.policies.may_inherit() {
            blockers.push(Blocker::Sync);
        }
        blockers
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.unready_reason().is_none()
    }

    /// Returns why the router is not ready; `None` if it is. A full range is no fault of this
    /// router, and would make all routers unready at once.
    pub(crate) fn unready_reason(&self) -> Option<String> {
        self.blockers(Applicant::USUAL)
            .into_iter()
            .find_map(|blocker| match blocker {
                Blocker::Problem(problem) => {
                    problem.code.makes_unready().then_some(problem.message)
                }
                Blocker::Bridge => Some("the bridge is being set up".to_owned()),
                Blocker::Policies(wait) => Some(wait.reason().to_owned()),
                Blocker::Sync => None,
            })
    }

    /// Answers CNI `STATUS`. A failure takes the node out of service, so a blocker that only
    /// delays `ADD` briefly does not count.
    pub(crate) fn takes_pods(&self, checks_addresses: bool) -> Result<(), ApiError> {
        let blockers = self.blockers(Applicant {
            checks_addresses,
            ..Applicant::USUAL
        });
        let refusal = blockers.into_iter().find_map(|blocker| match blocker {
            Blocker::Problem(problem) => Some(format!("{}; {}", problem.message, problem.remedy)),
            Blocker::Policies(wait) => {
                Some(format!("{}; {}", wait.reason(), wait.advice(self.network)))
            }
            Blocker::Bridge | Blocker::Sync => None,
        });
        if let Some(text) = refusal {
            return Err(ApiError::not_now(text));
        }
        if checks_addresses && self.allocator.is_none() {
            return Err(ApiError::not_now(
                "address allocation is off (--range none)",
            ));
        }
        Ok(())
    }
}
