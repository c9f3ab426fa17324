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

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use weft_api::{ApiError, Code, PodName, PolicyUpdate, Problem};
use weft_gossip::PeerName;
use weft_policy::{Node, PodIndex, Policies, Policy};

use super::journal::Journal;
use super::{LocalContainer, leases};
use crate::config::Settings;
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
        if self
            .policies
            .as_ref()
            .is_none_or(|all| all.policies.is_empty())
        {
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

    /// Returns the policies with the addresses that the routers know, and each local container's
    /// endpoint in them.
    pub(super) fn with_containers(
        &mut self,
        here: &[LocalContainer<'_>],
    ) -> (Policies, Vec<Option<u32>>) {
        let mut policies = self.policies.clone().unwrap_or_default();
        if policies.policies.is_empty() {
            return (policies, vec![None; here.len()]);
        }
        let endpoints = find_endpoints(&policies, here);
        self.pods.fill(&mut policies, &self.nodes);
        // A deleted pod may still list an address that is now in use here.
        for address in here.iter().flat_map(|container| &container.addresses) {
            for at in self.pods.addresses.endpoints(*address) {
                policies.endpoints[at].addresses.remove(address);
            }
        }
        for (container, at) in here.iter().zip(&endpoints) {
            if let Some(at) = *at {
                policies.endpoints[at as usize]
                    .addresses
                    .extend(&container.addresses);
            }
        }
        (policies, endpoints)
    }
}

/// Returns each container's index in `policies.endpoints`, if it has one.
fn find_endpoints(policies: &Policies, here: &[LocalContainer<'_>]) -> Vec<Option<u32>> {
    let names: BTreeMap<&str, u32> = policies
        .endpoints
        .iter()
        .map(|one| one.name.as_str())
        .zip(0..)
        .collect();
    let indexed = policies.endpoints.iter().zip(0..);
    let owners: BTreeMap<&IpAddr, u32> = indexed
        .flat_map(|(one, at)| one.addresses.iter().map(move |address| (address, at)))
        .collect();
    let find = |one: &LocalContainer<'_>| match &one.pod {
        Some(pod) => names.get(pod.to_string().as_str()).copied(),
        // A container that has no pod name is matched to an endpoint by its address.
        None => one
            .addresses
            .iter()
            .find_map(|address| owners.get(address))
            .copied(),
    };
    here.iter().map(find).collect()
}

#[cfg(test)]
mod tests {
    use weft_policy::{Endpoint, Group, Policy, Tier};

    use super::*;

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
        let new = LocalContainer {
            further_names: Box::default(),
            membership: None,
            id: "new",
            names: &BTreeSet::new(),
            labels: &weft_api::ContainerLabels::new(),
            image_labels: &BTreeSet::new(),
            pod: Some(&PodName {
                namespace: "a".to_owned(),
                name: "new".to_owned(),
            }),
            host_veth: None,
            addresses: [address].into(),
            link_local: address,
            is_docker: false,
            identity: crate::policy::permits::Identification::Final,
            since: weft_ipam::arbiter::Timestamp::default(),
        };
        let mut kubernetes = Kubernetes::default();
        kubernetes
            .update(Some(&policies), &PolicyUpdate::default())
            .unwrap();
        let (policies, endpoints) = kubernetes.with_containers(&[new]);
        assert_eq!(endpoints, [Some(1)]);
        let counts: Vec<usize> = policies
            .endpoints
            .iter()
            .map(|one| one.addresses.len())
            .collect();
        assert_eq!(counts, [0, 1, 0]);
    }
}
