//! The full computation, against which tests check the incremental one.

use weft_fastpath::BridgeName;
use weft_policy::{Objects, Pod};

use super::nodes::add_plain_containers;
use super::permits::Endpoints;
use super::{PolicyEngine, Workloads, population};
use crate::containers::index::Listed;

impl PolicyEngine {
    /// Whether the rules are those that the applied policies give if every container is resolved by
    /// itself, without identities. Rules from Kubernetes are not checked.
    pub(crate) fn matches_full_computation(
        &self,
        bridge: &BridgeName,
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
        let mut objects = Objects {
            nodes: self.applied.nodes.all(workloads),
            ..Objects::of_containers(pods.collect(), self.applied.enforced())
        };
        add_plain_containers(&mut objects.policies, workloads);
        let policies = objects.resolve();
        // No container has an endpoint of Kubernetes, so the local ones begin at index 0.
        let endpoints = (0..).map(|at| Endpoints {
            kubernetes: None,
            applied: Some(at),
        });
        let full = self.compile(policies, endpoints, bridge, workloads);
        let enforcement = &self.compiled.enforcement;
        full.enforcement.has_same_tables(enforcement)
            && full.enforcement.count() == enforcement.count()
            && full.resolved.restricted_dns == self.resolved().restricted_dns
            && full.resolved.networks == self.resolved().networks
    }
}
