//! The full computation, against which tests check the incremental one.
//!
//! It runs in an engine of its own, which reads the cluster entries and the records afresh. From
//! the engine that it checks, it takes only what other features have set, and the history that a
//! router would save.

use weft_fastpath::BridgeName;
use weft_policy::{Objects, Pod};

use super::applied::AppliedPolicies;
use super::permits::Endpoints;
use super::{PolicyEngine, Workloads, population};
use crate::containers::index::Listed;
use crate::peers::network::Network;

impl PolicyEngine {
    fn rebuilt(&self, network: &Network, workloads: &Workloads<'_>) -> Self {
        let mut applied = AppliedPolicies::restore(
            self.applied.fallbacks(),
            self.applied.saved_isolation().as_deref(),
            network.mesh.cluster_entries(),
        );
        applied.nodes.follow(network);
        Self {
            hash: applied.hash(),
            applied,
            networks: self.networks.rebuilt(network),
            disputed: workloads.others.disputed_addresses(),
            missing_applied: self.missing_applied,
            had_policy: self.had_policy,
            exemptions: self.exemptions.clone(),
            marks: self.marks.clone(),
            ..Self::default()
        }
    }

    /// Whether the rules are those that the applied policies give if every container is resolved by
    /// itself, without identities. Rules from Kubernetes are not checked.
    pub(crate) fn matches_full_computation(
        &self,
        bridge: &BridgeName,
        network: &Network,
        workloads: &Workloads<'_>,
    ) -> bool {
        if self.kubernetes.is_in_use() {
            return true;
        }
        let remote = |container: &Listed| {
            let Listed { labels, named, .. } = container;
            let own = labels
                .iter()
                .map(|(key, value)| (key.to_owned(), value.to_owned()))
                .collect();
            let built_in = container.built_in_labels();
            let addresses = named.addresses.iter().copied().collect();
            Pod::container(
                container.shown(),
                named.namespace(),
                built_in,
                &own,
                addresses,
            )
        };
        let pods = workloads
            .here
            .iter()
            .map(|one| population::pod(one))
            .chain(workloads.names.elsewhere().map(remote));
        let engine = self.rebuilt(network, workloads);
        let mut objects = Objects::of_containers(pods.collect(), engine.applied.enforced());
        engine.applied.nodes.add_to(&mut objects, workloads);
        let policies = objects.resolve();
        // No container has an endpoint of Kubernetes, so the local ones begin at index 0.
        let endpoints = (0..).map(|at| Endpoints {
            kubernetes: None,
            applied: Some(at),
        });
        let full = engine.compile(policies, endpoints, bridge, workloads);
        let enforcement = &self.compiled.enforcement;
        full.enforcement.has_same_tables(enforcement)
            && full.enforcement.count() == enforcement.count()
            && full.resolved.restricted_dns == self.resolved().restricted_dns
            && full.resolved.networks == self.resolved().networks
    }
}
