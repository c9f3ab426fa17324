//! Who is where: the containers of this host, as policies see them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weft_api::PodName;
use weft_fastpath::Member;
use weft_policy::{Object, Objects, Pod, Policies, labels};

use super::PolicyKeeper;

/// A container of this host.
#[derive(Debug)]
pub(in crate::node) struct Local {
    pub(in crate::node) id: String,
    pub(in crate::node) names: Vec<String>,
    /// What Kubernetes calls it.
    pub(in crate::node) pod: Option<PodName>,
    /// The name of its interface on the host.
    pub(in crate::node) host_end: Option<String>,
    pub(in crate::node) addresses: BTreeSet<IpAddr>,
    /// The address that its kernel makes by itself.
    pub(in crate::node) link_local: IpAddr,
}

impl Local {
    /// Returns its name for people: that of its pod, its first name, or its id.
    pub(super) fn shown(&self) -> String {
        let pod = self.pod.as_ref().map(full_name);
        pod.or_else(|| self.names.first().cloned()).unwrap_or_else(|| self.id.clone())
    }
}

/// Returns the name by which policies know a pod.
pub(super) fn full_name(pod: &PodName) -> String {
    format!("{}/{}", pod.namespace, pod.name)
}

/// Returns the labels by which policies select a container with this full name.
fn name_labels(full: &str) -> impl Iterator<Item = (&'static str, String)> {
    let group = weft_api::split_name(full).1.map(|group| ("group", group.to_owned()));
    [("name", full.to_owned())].into_iter().chain(group)
}

impl PolicyKeeper {
    /// Returns all policies with the addresses of our containers in them, and our containers by their host ends.
    pub(super) fn members(&self, here: &[Local]) -> (Policies, BTreeMap<String, Member>) {
        let given = &self.given;
        let mut policies = given.cluster.clone().unwrap_or_default();
        let of_cluster = self.place(&mut policies, here);
        let before = u32::try_from(policies.endpoints.len()).unwrap_or(u32::MAX);
        if !given.host.is_empty() {
            policies = policies.join(self.host_objects(&given.host, here).resolve());
        }
        let mut members = BTreeMap::new();
        for ((at, one), endpoint) in (before..).zip(here).zip(of_cluster) {
            let Some(host_end) = one.host_end.clone() else { continue };
            let of_host = (!given.host.is_empty()).then_some(at);
            let endpoints = endpoint.map(|endpoint| endpoint.into_iter().chain(of_host).collect());
            let mut addresses = one.addresses.clone();
            addresses.insert(one.link_local);
            members.insert(host_end, Member { addresses, other_ports: Vec::new(), endpoints });
        }
        super::others::add_ports(&mut members, &self.others);
        (policies, members)
    }

    /// Writes the addresses of our containers into the policies of Kubernetes: what the API server says about them comes later.
    /// Returns the endpoint of each container, or `None` if there may be one that is not known yet.
    fn place(&self, policies: &mut Policies, here: &[Local]) -> Vec<Option<Option<u32>>> {
        if policies.policies.is_empty() {
            return vec![Some(None); here.len()];
        }
        let ours: BTreeSet<IpAddr> = here.iter().flat_map(|one| &one.addresses).copied().collect();
        let names: BTreeMap<&str, u32> =
            (0..).zip(&policies.endpoints).map(|(at, one)| (one.name.as_str(), at)).collect();
        let mut holders: BTreeMap<IpAddr, u32> = BTreeMap::new();
        for (at, endpoint) in (0..).zip(&policies.endpoints) {
            holders.extend(endpoint.addresses.intersection(&ours).map(|address| (*address, at)));
        }
        let find = |one: &Local| match &one.pod {
            Some(pod) => {
                let found = names.get(full_name(pod).as_str()).copied();
                (found.is_some() || self.given.knows(pod)).then_some(found)
            }
            // Nobody has told its name, as for containers that are not pods.
            None => Some(one.addresses.iter().find_map(|address| holders.get(address)).copied()),
        };
        let found: Vec<Option<Option<u32>>> = here.iter().map(find).collect();
        let endpoint = |at: u32| usize::try_from(at).unwrap_or(usize::MAX);
        // An address of a pod that is gone may belong to another one now.
        for (address, at) in holders {
            policies.endpoints.get_mut(endpoint(at)).map(|one| one.addresses.remove(&address));
        }
        for (container, at) in here.iter().zip(&found) {
            let at = at.flatten().map(endpoint);
            if let Some(one) = at.and_then(|at| policies.endpoints.get_mut(at)) {
                one.addresses.extend(&container.addresses);
            }
        }
        found
    }

    /// Returns the containers that policies of this host can be about, and these policies. Our own containers come first, in
    /// order. Of others, only the names are known.
    pub(super) fn host_objects(&self, policies: &[Object], here: &[Local]) -> Objects {
        let ours = here.iter().map(|one| {
            let names = one.names.iter().flat_map(|name| name_labels(name));
            Pod {
                name: one.id.clone(),
                labels: labels([("id", one.id.clone())].into_iter().chain(names)),
                addresses: one.addresses.clone(),
                ..Pod::default()
            }
        });
        let others = self.given.elsewhere.iter().map(|(names, addresses)| Pod {
            name: names.first().cloned().unwrap_or_default(),
            labels: labels(names.iter().flat_map(|name| name_labels(name))),
            addresses: addresses.clone(),
            ..Pod::default()
        });
        Objects { pods: ours.chain(others).collect(), policies: policies.to_vec(), ..Objects::default() }
    }

    /// Returns the pods of this host that are isolated because their policies are not known.
    pub(super) fn unknown_pods(&self, here: &[Local]) -> Vec<String> {
        let pods = here.iter().filter_map(|one| one.pod.as_ref());
        pods.filter(|pod| !self.given.knows(pod)).map(full_name).collect()
    }
}
