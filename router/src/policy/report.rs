//! What `weft status` and `weft doctor` say about network policies.

use weft_api::{Code, Finding, PolicyStatus, Problem};
use weft_ipam::arbiter::Timestamp;

use super::PolicyEngine;
use crate::containers::index::Listed;
use crate::peers::network::Network;

impl PolicyEngine {
    /// Returns the policy section of the status.
    pub(crate) fn status(&self, network: &Network) -> PolicyStatus {
        PolicyStatus {
            hash: self.known_hash().map(|hash| format!("{hash:016x}")),
            lagging: self.lagging(network).nicknames(),
            closed: self
                .resolved()
                .closed
                .iter()
                .map(|one| one.name.clone())
                .collect(),
        }
    }

    /// Returns the policy checks of `weft doctor`. `result` is the reconciler's status for the
    /// policy tables, and `is_blocked` says whether another problem makes the router unready.
    pub(crate) fn doctor(
        &self,
        result: Option<Result<(), String>>,
        is_blocked: bool,
        now: Timestamp,
        network: &Network,
    ) -> Vec<Finding> {
        let mut problems = Vec::new();
        // A router that cannot attach containers yet already reports the peers that it waits for.
        if !is_blocked || self.had_policy {
            problems.extend(self.knowledge_problem(network));
        }
        problems.extend(self.applied.problems());
        problems.extend(self.kubernetes.problem());
        problems.extend(self.resolved().problems(network, now));

        let mut findings = Vec::from_iter(self.kernel_line(result));
        findings.extend(problems.into_iter().map(Finding::from));
        findings
    }

    /// Reports the peers that may not enforce the current policies.
    pub(crate) fn lagging_problems(&self, network: &Network) -> impl Iterator<Item = Problem> {
        // A router that lacks the policies has nothing to compare its peers with.
        self.lagging(network)
            .problems()
            .filter(|_| self.missing_applied.is_none())
    }

    /// Says which labels of a container the policies mention, but do not trust.
    pub(crate) fn image_label_notes(&self, container: &Listed) -> impl Iterator<Item = String> {
        let mentions = |text| self.applied.population.identities.mentions(text);
        let labels = container.labels.of_image();
        labels
            .filter(move |(key, value)| mentions(key) && (mentions(value) || mentions("Exists")))
            .map(|(key, value)| {
                format!(
                    "the label {key}={value} of {} comes from its image, so it is ignored where it \
                     would allow a connection",
                    container.shown()
                )
            })
    }

    /// Reports whether the kernel has accepted the rules.
    fn kernel_line(&self, result: Option<Result<(), String>>) -> Option<Finding> {
        let all = self.resolved().policies().policies.len();
        let here = self.compiled.enforcement.count();
        Some(match result {
            Some(Err(error)) if all == 0 && self.resolved().private > 0 => Finding::error(
                Code::PoliciesRejected,
                "networks",
                format!("Docker's private networks are not in force: {error}"),
                "until this is fixed, no container can start on one; the router keeps trying",
            ),
            Some(Err(error)) => Finding::error(
                Code::PoliciesRejected,
                "policies",
                format!("{all} network policies are not in force: {error}"),
                "until this is fixed, containers that these policies isolate cannot be attached; \
                 the router keeps trying",
            ),
            _ if all == 0 => return None,
            None if here > 0 => Finding::skipped(
                "policies",
                format!("{all} network policies are being applied to the kernel"),
            ),
            Some(Ok(())) | None => Finding::passed(
                "policies",
                format!("{all} network policies; {here} containers here are isolated"),
            ),
        })
    }

    /// Reports applied policies that are unknown or may be out of date.
    fn knowledge_problem(&self, network: &Network) -> Option<Problem> {
        if network.is_catching_up() {
            return None;
        }
        // Pods do not wait for these policies.
        if let Some(wait) = self.missing_applied
            && !self.has_kubernetes()
        {
            let text = format!("containers cannot be attached: {}", wait.reason());
            return Some(Problem::error(
                Code::PoliciesUnknown,
                "policies",
                text,
                wait.advice(network),
            ));
        }
        let has_peers = network.mesh.records().next().is_some();
        let is_cut_off = has_peers && network.reachable().next().is_none();
        let has_applied =
            self.had_policy && !(self.kubernetes.is_in_use() && self.applied.is_empty());
        (has_applied && is_cut_off).then(|| {
            Problem::warning(
                Code::PoliciesStale,
                network.nickname(network.mesh.name()),
                "using the last saved network policies, because no peer is reachable",
                "restore the connection to a peer; changes made elsewhere do not apply here until \
                 then",
            )
        })
    }
}
