//! The input from `weft-kube`: the Kubernetes policies, and the new pods that may start.
//!
//! `weft-kube` knows a pod's labels before the kubelet asks for its network, but not its address. The routers know the
//! address first, because they allocate it. So the policies refer to pods by name, and the router fills in the addresses
//! from its attachments and from the leases of its peers. A new pod waits until its policies are known
//! (`node/local.rs`). If that times out, the kubelet retries.
//!
//! Policies of a later version that cannot be read in full are not used at all. The previous ones stay in force. If
//! there are none, as after a rollback, containers are closed until `weft-kube` sends readable ones.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weft_api::{Code, PodName, Problem};
use weft_policy::{Node, Policies, Policy};

use super::LocalContainer;
use super::leases::LeaseIndex;

/// The policies and confirmed pods from the latest `weft-kube` call.
#[derive(Debug, Default)]
pub(super) struct Kubernetes {
    /// The Kubernetes policies; `None` if `weft-kube` has never sent any, as is the case outside Kubernetes.
    pub(super) policies: Option<Policies>,
    /// The router and the pods of each node.
    pub(super) nodes: Vec<Node>,
    /// The addresses that the routers use.
    pub(super) leases: LeaseIndex,
    /// The UIDs of the pods that may start; `None` if pods start without waiting. The UIDs are not persisted, because
    /// policies may change while the host is off.
    pub(super) confirmed: Option<BTreeSet<String>>,
    /// The JSON of the latest policies, if it is unreadable.
    pub(super) unreadable: Option<Vec<u8>>,
}

impl Kubernetes {
    /// Reads the JSON in the saved state.
    pub(super) fn restore(json: Option<Vec<u8>>, nodes: Vec<Node>) -> Self {
        let policies =
            json.as_ref().and_then(|json| serde_json::from_slice(json).ok()).filter(Policies::is_sound);
        Self { unreadable: json.filter(|_| policies.is_none()), policies, nodes, ..Self::default() }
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
                format!("cannot read the network policies from a later version of weft-kube; {effect}"),
                "run the same version of Weft and weft-kube on this node",
            )
        })
    }

    /// Whether all policies that apply to a pod are known.
    pub(super) fn knows(&self, pod: &PodName) -> bool {
        let Some(all) = &self.policies else { return self.unreadable.is_none() };
        let full_name = pod.to_string();
        // A namespaced policy applies to the pods of its namespace; a cluster-wide one can apply to any pod.
        let concerns = |policy: &Policy| {
            policy.name.split_once('/').is_none_or(|(namespace, _)| namespace == pod.namespace)
        };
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

    pub(super) fn is_empty(&self) -> bool {
        self.policies.as_ref().map_or(self.unreadable.is_none(), |all| all.policies.is_empty())
    }

    /// Returns the policies with the addresses that the routers know, and each local container's endpoint in them.
    pub(super) fn with_containers(&self, here: &[LocalContainer]) -> (Policies, Vec<Option<u32>>) {
        let mut policies = self.policies.clone().unwrap_or_default();
        if policies.policies.is_empty() {
            return (policies, vec![None; here.len()]);
        }
        let endpoints = find_endpoints(&policies, here);
        policies.add_leases(&self.nodes, &self.leases.by_peer);
        // A deleted pod may still list an address that is now in use here.
        let ours: BTreeSet<&IpAddr> = here.iter().flat_map(|one| &one.addresses).collect();
        policies.endpoints.iter_mut().for_each(|one| one.addresses.retain(|address| !ours.contains(address)));
        for (container, at) in here.iter().zip(&endpoints) {
            if let Some(at) = *at {
                policies.endpoints[at as usize].addresses.extend(&container.addresses);
            }
        }
        (policies, endpoints)
    }
}

/// Returns each container's index in `policies.endpoints`, if it has one.
fn find_endpoints(policies: &Policies, here: &[LocalContainer]) -> Vec<Option<u32>> {
    let names: BTreeMap<&str, u32> =
        policies.endpoints.iter().map(|one| one.name.as_str()).zip(0..).collect();
    let indexed = policies.endpoints.iter().zip(0..);
    let owners: BTreeMap<&IpAddr, u32> =
        indexed.flat_map(|(one, at)| one.addresses.iter().map(move |address| (address, at))).collect();
    let find = |one: &LocalContainer| match &one.pod {
        Some(pod) => names.get(pod.to_string().as_str()).copied(),
        // A container that has no pod name is matched to an endpoint by its address.
        None => one.addresses.iter().find_map(|address| owners.get(address)).copied(),
    };
    here.iter().map(find).collect()
}

#[cfg(test)]
mod tests {
    use weft_policy::{Endpoint, Policy, Tier};

    use super::*;

    #[test]
    fn an_address_of_ours_is_taken_from_all_pods_that_had_it_before() {
        let address = IpAddr::from([10, 32, 0, 7]);
        let pod = |name: &str| Endpoint { name: name.to_owned(), addresses: [address].into() };
        let endpoints = vec![pod("a/gone"), pod("a/new"), pod("a/gone-too")];
        let policy =
            Policy { name: "a/any".to_owned(), tier: Tier::Network, selects: 0, ingress: None, egress: None };
        let policies = Policies { endpoints, policies: vec![policy], ..Policies::default() };
        let new = LocalContainer {
            id: "new".to_owned(),
            names: Vec::new(),
            labels: weft_api::ContainerLabels::new(),
            pod: Some(PodName { namespace: "a".to_owned(), name: "new".to_owned() }),
            host_veth: None,
            addresses: [address].into(),
            link_local: address,
            is_docker: false,
            identity: crate::policy::permits::Identity::Final,
            since: weft_ipam::arbiter::Timestamp::default(),
        };
        let kubernetes = Kubernetes { policies: Some(policies), ..Kubernetes::default() };
        let (policies, endpoints) = kubernetes.with_containers(&[new]);
        assert_eq!(endpoints, [Some(1)]);
        let counts: Vec<usize> = policies.endpoints.iter().map(|one| one.addresses.len()).collect();
        assert_eq!(counts, [0, 1, 0]);
    }
}
