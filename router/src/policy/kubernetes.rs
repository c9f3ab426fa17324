//! The input from `weft-kube`: the Kubernetes policies, and the new pods that may start.
//!
//! `weft-kube` knows a pod's labels before the kubelet asks for its network, but not its address.
//! The routers know the address first, because they allocate it. So `weft-kube` lists the pods by
//! name, and the router fills in the addresses from its attachments and from the leases of its
//! peers. A new pod waits until its policies are known (`node/local.rs`). If that times out, the
//! kubelet retries.
//!
//! Policies of a later version that cannot be read in full are not used at all. The previous ones
//! stay in force. If there are none, as after a rollback, containers are closed until `weft-kube`
//! sends readable ones.

use std::collections::BTreeSet;
use std::sync::Arc;

use weft_api::{ApiError, Code, PodName, PolicyUpdate, Problem};
use weft_gossip::PeerName;
use weft_policy::{Node, PodIndex, Policies, Policy};

use super::journal::Journal;
use super::{Workloads, leases};
use crate::config::Settings;
use crate::containers::snapshot::LocalContainer;
use crate::peers::network::Network;

/// The policies and confirmed pods from the latest `weft-kube` call.
#[derive(Debug, Default)]
pub(super) struct Kubernetes {
    /// The Kubernetes policies; `None` if `weft-kube` has never sent any, as is the case outside
    /// Kubernetes.
    pub(super) policies: Option<Policies>,
    /// The router and the pods of each node.
    pub(super) nodes: Vec<Node>,
    /// The revision of the last update in this run. An incremental update must name it in `since`;
    /// one without `since` replaces everything.
    revision: Option<u64>,
    /// The pods of all nodes, and their addresses.
    pub(super) pods: PodIndex,
    pub(super) journal: Journal,
    /// The peers whose leases in `pods` may be outdated; `None` while it has no leases, because
    /// there is no policy.
    outdated: Option<BTreeSet<PeerName>>,
    /// The UIDs of the pods that may start; `None` if pods start without waiting. The UIDs are not
    /// persisted, because policies may change while the host is off.
    pub(super) confirmed: Option<BTreeSet<String>>,
    /// The JSON of the latest policies, if it is unreadable.
    pub(super) unreadable: Option<Arc<[u8]>>,
}

impl Kubernetes {
    /// Reads the JSON in the saved state.
    pub(super) fn restore(json: Option<Arc<[u8]>>, nodes: Vec<Node>) -> Self {
        let policies = json
            .as_ref()
            .and_then(|json| serde_json::from_slice(json).ok())
            .filter(Policies::is_sound);
        let mut pods = PodIndex::default();
        if let Some(policies) = &policies {
            pods.set_endpoints(policies, &nodes);
        }
        Self {
            unreadable: json.filter(|_| policies.is_none()),
            policies,
            nodes,
            pods,
            ..Self::default()
        }
    }

    /// Applies an update, whose `policies` are readable. Returns whether the policies or the nodes
    /// have changed.
    pub(super) fn update(
        &mut self,
        policies: Option<&Policies>,
        update: &PolicyUpdate,
    ) -> Result<bool, ApiError> {
        if update.since.is_some() && update.since != self.revision {
            return Err(ApiError::not_now(
                "the router lacks an earlier update: send all policies and pods",
            ));
        }
        if policies.is_none() && (update.since.is_none() || !update.nodes.is_empty()) {
            return Err(ApiError::usage(
                "a first update, and one with nodes, must have the policies",
            ));
        }
        if policies.is_some_and(|policies| !policies.is_sound()) {
            return Err(ApiError::usage("the policies refer to undefined groups"));
        }

        self.revision = Some(update.revision);
        if let Some(confirmed) = &mut self.confirmed {
            confirmed.clone_from(&update.confirmed);
        }
        if policies.is_some() {
            self.unreadable = None;
        }
        let new = policies
            .filter(|new| self.policies.as_ref() != Some(new) || self.nodes != update.nodes);
        if let Some(new) = new {
            self.policies = Some(new.clone());
            self.nodes.clone_from(&update.nodes);
            self.pods.set_endpoints(new, &update.nodes);
        }

        let changes = match update.since {
            Some(_) => self.pods.update(&update.pods),
            None => self.pods.replace(&update.pods.updated),
        };
        self.journal.record(changes, &self.pods);
        Ok(new.is_some())
    }

    /// Notes that the records of these peers, or their reachability, have changed.
    pub(super) fn peers_changed(&mut self, peers: &BTreeSet<PeerName>) {
        if let Some(outdated) = &mut self.outdated {
            outdated.extend(peers);
        }
    }

    /// Rereads the leases of the peers in `outdated`. Returns whether a host's bridge address has
    /// changed, in which case the rules must be recomputed.
    pub(super) fn follow_leases(&mut self, network: &Network, settings: &Settings) -> bool {
        if self.in_force().is_none() {
            self.outdated = None;
            self.pods = PodIndex::default();
            return false;
        }

        let outdated = self.outdated.replace(BTreeSet::new()).unwrap_or_else(|| {
            // The first policy needs the leases of all routers.
            let peers = network.mesh.records().map(|record| record.name);
            peers.chain([settings.me]).collect()
        });
        let mut has_other_bridges = false;
        for peer in outdated {
            let leases = leases::read(peer, network, settings).unwrap_or_default();
            has_other_bridges |= self.pods.set_leases(&peer.to_string(), leases);
        }
        has_other_bridges
    }

    /// Whether there are policies, and no version of them is readable.
    pub(super) fn has_only_unreadable(&self) -> bool {
        self.policies.is_none() && self.unreadable.is_some()
    }

    /// Reports unreadable policies.
    pub(super) fn problem(&self) -> Option<Problem> {
        let effect = match self.policies {
            Some(_) => "the previous ones stay in force",
            None => "containers have no network",
        };
        self.unreadable.is_some().then(|| {
            Problem::error(
                Code::PolicyUnreadable,
                "weft-kube",
                format!(
                    "cannot read the network policies from a later version of weft-kube; {effect}"
                ),
                "run the same version of Weft and weft-kube on this node",
            )
        })
    }

    /// Whether all policies that apply to a pod are known.
    pub(super) fn knows(&self, pod: &PodName) -> bool {
        let Some(all) = &self.policies else {
            return self.unreadable.is_none();
        };
        let full_name = pod.to_string();
        // A namespaced policy applies to the pods of its namespace; a cluster-wide one can apply to
        // any pod.
        let concerns = |policy: &Policy| {
            policy
                .name
                .split_once('/')
                .is_none_or(|(namespace, _)| namespace == pod.namespace)
        };
        // If one may apply, `weft-kube` must have listed the pod, because only it has the labels.
        !all.policies.iter().any(concerns) || all.endpoints.iter().any(|one| one.name == full_name)
    }

    /// Whether the policies of a new pod are known, so that it may be attached.
    pub(super) fn lets_start(&self, pod: &PodName, uid: Option<&str>) -> bool {
        match (&self.confirmed, uid) {
            (Some(confirmed), Some(uid)) => confirmed.contains(uid),
            // A static pod must start without the API server, so the last known policies are used.
            (Some(_), None) => self.policies.is_some() && self.knows(pod),
            (None, _) => self.knows(pod),
        }
    }

    /// Whether pods get their policies from `weft-kube`.
    pub(super) fn is_in_use(&self) -> bool {
        self.policies.is_some() || self.confirmed.is_some() || self.unreadable.is_some()
    }

    /// Whether `weft-kube` is expected to send the policies, and has not done so.
    pub(super) fn is_awaited(&self) -> bool {
        self.policies.is_none() && self.confirmed.is_some()
    }

    /// Whether there is no policy. Unreadable JSON counts as one if nothing else is known.
    pub(super) fn is_empty(&self) -> bool {
        match &self.policies {
            Some(all) => all.policies.is_empty(),
            None => self.unreadable.is_none(),
        }
    }

    /// Returns the policies with the addresses that the routers know.
    pub(super) fn with_addresses(&mut self, workloads: &Workloads<'_>) -> Policies {
        let mut policies = self.policies.clone().unwrap_or_default();
        // The endpoints may have other indices now.
        self.pods.clear_local();
        if !policies.policies.is_empty() {
            self.follow_local([], workloads.here.iter().map(|one| &***one));
            self.pods.fill(&mut policies, &self.nodes);
        }
        policies
    }

    /// Follows the containers of this host. One that has changed is in both lists.
    pub(super) fn follow_local<'a>(
        &mut self,
        removed: impl IntoIterator<Item = &'a LocalContainer>,
        added: impl IntoIterator<Item = &'a LocalContainer>,
    ) {
        if self.in_force().is_none() {
            return;
        }
        for container in removed {
            let endpoint = self.endpoint(container);
            for address in &container.addresses {
                self.pods.remove_local(*address, endpoint);
            }
        }
        for container in added {
            let endpoint = self.endpoint(container);
            for address in &container.addresses {
                self.pods.add_local(*address, endpoint);
            }
        }
    }

    /// Returns a local container's index among the endpoints, if it has one.
    pub(super) fn endpoint(&self, container: &LocalContainer) -> Option<u32> {
        let policies = self.in_force()?;
        let Some(pod) = container.attachment.pod_name() else {
            // A container that has no pod name is matched to an endpoint by its address.
            let mut addresses = container.addresses.iter();
            return addresses.find_map(|address| policies.at(*address).pop());
        };
        let name = pod.to_string();
        let at = policies
            .endpoints
            .iter()
            .rposition(|one| one.name == name)?;
        u32::try_from(at).ok()
    }

    /// Returns the policies, if there is at least one.
    fn in_force(&self) -> Option<&Policies> {
        self.policies
            .as_ref()
            .filter(|all| !all.policies.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use weft_policy::{Endpoint, Group, Policy, Tier};

    use super::*;
    use crate::containers::attachments::Pod;

    #[test]
    fn an_address_of_ours_is_taken_from_all_pods_that_had_it_before() {
        let address = IpAddr::from([10, 32, 0, 7]);
        let pod = |name: &str| Endpoint {
            name: name.to_owned(),
            addresses: [address].into(),
        };
        let endpoints = vec![pod("a/gone"), pod("a/new"), pod("a/gone-too")];
        let policy = Policy {
            name: "a/any".to_owned(),
            tier: Tier::Network,
            selects: 0,
            ingress: None,
            egress: None,
        };
        let policies = Policies {
            endpoints,
            groups: vec![Group::default()],
            policies: vec![policy],
            ..Policies::default()
        };
        let runtime = Pod {
            runtime: weft_api::Runtime::Cni,
            network: "weft".to_owned(),
            name: Some(PodName {
                namespace: "a".to_owned(),
                name: "new".to_owned(),
            }),
            mtu: None,
            hairpin: false,
            ports: Vec::new(),
        };
        let mut new = LocalContainer::default();
        new.addresses.insert(address);
        Arc::make_mut(&mut new.attachment).pod = Some(runtime);

        let mut kubernetes = Kubernetes::default();
        kubernetes
            .update(Some(&policies), &PolicyUpdate::default())
            .unwrap();
        assert_eq!(kubernetes.endpoint(&new), Some(1));
        kubernetes.follow_local([], [&new]);
        let mut policies = policies;
        kubernetes.pods.fill(&mut policies, &[]);
        let counts: Vec<usize> = policies
            .endpoints
            .iter()
            .map(|one| one.addresses.len())
            .collect();
        assert_eq!(counts, [0, 1, 0]);
    }
}
