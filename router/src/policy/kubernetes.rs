//! The input from `weft-kube`: the Kubernetes policies, and the new pods that may start.
//!
//! `weft-kube` knows a pod's labels before the kubelet asks for its network, but not its address. The router knows the
//! address first, because it allocates it. So the policies refer to pods by name, and the router fills in the addresses
//! of local pods. A new pod waits until its policies are known (`node/local.rs`). If that times out, the kubelet
//! retries.
//!
//! Policies of a later version that cannot be read in full are not used at all. The previous ones stay in force. If
//! there are none, as after a rollback, containers are closed until `weft-kube` sends readable ones.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weft_api::{Code, PodName, Problem};
use weft_policy::{Policies, Policy};

use super::LocalContainer;

/// The policies and confirmed pods from the latest `weft-kube` call.
#[derive(Debug, Default)]
pub(super) struct Kubernetes {
    /// The Kubernetes policies; `None` if `weft-kube` has never sent any, as is the case outside Kubernetes.
    pub(super) policies: Option<Policies>,
    /// The UIDs of the pods that may start; `None` if pods start without waiting. The UIDs are not persisted, because
    /// policies may change while the host is off.
    pub(super) confirmed: Option<BTreeSet<String>>,
    /// The JSON of the latest policies, if it is unreadable.
    pub(super) unreadable: Option<Vec<u8>>,
}

impl Kubernetes {
    /// Reads the JSON in the saved state.
    pub(super) fn restore(json: Option<Vec<u8>>) -> Self {
        let policies =
            json.as_ref().and_then(|json| serde_json::from_slice(json).ok()).filter(Policies::is_sound);
        Self { unreadable: json.filter(|_| policies.is_none()), policies, confirmed: None }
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

    /// Returns the policies with the local containers' addresses filled in, and each container's endpoint in them.
    pub(super) fn with_containers(&self, here: &[LocalContainer]) -> (Policies, Vec<Option<u32>>) {
        let mut policies = self.policies.clone().unwrap_or_default();
        let endpoints = fill_in_addresses(&mut policies, here);
        (policies, endpoints)
    }
}

/// Writes the local containers' addresses into the Kubernetes policies, because the API server reports them late.
/// Returns each container's index in `policies.endpoints`, if it has one.
fn fill_in_addresses(policies: &mut Policies, here: &[LocalContainer]) -> Vec<Option<u32>> {
    if policies.policies.is_empty() {
        return vec![None; here.len()];
    }
    let previous_owners = remove_local_addresses(policies, here);
    let names: BTreeMap<&str, u32> =
        policies.endpoints.iter().map(|one| one.name.as_str()).zip(0..).collect();
    let find = |one: &LocalContainer| match &one.pod {
        Some(pod) => names.get(pod.to_string().as_str()).copied(),
        // A container that has no pod name is matched to an endpoint by its address.
        None => one.addresses.iter().find_map(|address| previous_owners.get(address)).copied(),
    };
    let found: Vec<Option<u32>> = here.iter().map(find).collect();
    for (container, at) in here.iter().zip(&found) {
        if let Some(at) = *at {
            policies.endpoints[at as usize].addresses.extend(&container.addresses);
        }
    }
    found
}

/// Removes the local containers' addresses from all endpoints, because a deleted pod may still list a reused address.
/// Returns the index of the endpoint that had each address.
fn remove_local_addresses(policies: &mut Policies, here: &[LocalContainer]) -> BTreeMap<IpAddr, u32> {
    let ours: BTreeSet<IpAddr> = here.iter().flat_map(|one| &one.addresses).copied().collect();
    let mut previous_owners = BTreeMap::new();
    for (at, endpoint) in (0..).zip(&mut policies.endpoints) {
        let taken = endpoint.addresses.extract_if(.., |address| ours.contains(address));
        previous_owners.extend(taken.map(|address| (address, at)));
    }
    previous_owners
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
        let mut policies = Policies { endpoints, policies: vec![policy], ..Policies::default() };
        let new = LocalContainer {
            id: "new".to_owned(),
            names: Vec::new(),
            labels: weft_api::ContainerLabels::new(),
            pod: Some(PodName { namespace: "a".to_owned(), name: "new".to_owned() }),
            host_veth: None,
            addresses: [address].into(),
            link_local: address,
            identity: crate::policy::permits::Identity::Final,
            since: weft_ipam::arbiter::Timestamp::default(),
        };
        assert_eq!(fill_in_addresses(&mut policies, &[new]), [Some(1)]);
        let counts: Vec<usize> = policies.endpoints.iter().map(|one| one.addresses.len()).collect();
        assert_eq!(counts, [0, 1, 0]);
    }
}
