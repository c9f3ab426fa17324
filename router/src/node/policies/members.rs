//! Who is where: the containers of this host, as policies see them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weft_api::PodName;
use weft_fastpath::Member;
use weft_policy::{Object, Objects, Pod, Policies, labels};

use super::PolicyKeeper;
use crate::dns::Named;
use crate::node::{attachments::Attachment, config::Settings, containers::Containers, names::Directory};

/// All containers that policies can be about.
pub(in crate::node) struct Everybody<'a> {
    pub(super) here: Vec<Local>,
    /// Of containers on other hosts, only those with names are known.
    pub(super) elsewhere: Vec<&'a Named>,
}

impl<'a> Everybody<'a> {
    pub(in crate::node) fn new(containers: &Containers, names: &'a Directory, settings: &Settings) -> Self {
        let local = |attachment: &Attachment| Local {
            id: attachment.key.id.clone(),
            names: attachment.names.iter().cloned().collect(),
            pod: attachment.pod_name().cloned(),
            host_end: settings.host_end(&attachment.key),
            addresses: containers.all_addresses(attachment),
            link_local: attachment.mac.link_local().into(),
        };
        Self { here: containers.connected().map(local).collect(), elsewhere: names.elsewhere().collect() }
    }

    /// Returns these policies together with all containers. Our own containers come first, in order.
    pub(super) fn objects(&self, policies: &[Object]) -> Objects {
        let ours = self.here.iter().map(|one| {
            let names = one.names.iter().flat_map(|name| name_labels(name));
            Pod {
                name: one.id.clone(),
                labels: labels([("id", one.id.clone())].into_iter().chain(names)),
                addresses: one.addresses.clone(),
                ..Pod::default()
            }
        });
        let others = self.elsewhere.iter().map(|one| Pod {
            name: one.names.first().cloned().unwrap_or_default(),
            labels: labels(one.names.iter().flat_map(|name| name_labels(name))),
            addresses: one.addresses.clone(),
            ..Pod::default()
        });
        Objects { pods: ours.chain(others).collect(), policies: policies.to_vec(), ..Objects::default() }
    }
}

/// A container of this host.
#[derive(Debug)]
pub(super) struct Local {
    pub(super) id: String,
    pub(super) names: Vec<String>,
    /// What Kubernetes calls it.
    pub(super) pod: Option<PodName>,
    /// The name of its interface on the host.
    pub(super) host_end: Option<String>,
    pub(super) addresses: BTreeSet<IpAddr>,
    /// The address that its kernel makes by itself.
    pub(super) link_local: IpAddr,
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
    pub(super) fn members(&self, everybody: &Everybody<'_>) -> (Policies, BTreeMap<String, Member>) {
        let (given, here) = (&self.given, &everybody.here);
        let mut policies = given.cluster.clone().unwrap_or_default();
        let of_cluster = self.place(&mut policies, here);
        let before = u32::try_from(policies.endpoints.len()).unwrap_or(u32::MAX);
        if !given.host.is_empty() {
            policies = policies.join(everybody.objects(&given.host).resolve());
        }
        let mut members = BTreeMap::new();
        for ((at, one), endpoint) in (before..).zip(here).zip(of_cluster) {
            let Some(host_end) = one.host_end.clone() else { continue };
            let of_host = (!given.host.is_empty()).then_some(at);
            let is_known = one.pod.as_ref().is_none_or(|pod| endpoint.is_some() || given.knows(pod));
            let endpoints = is_known.then(|| endpoint.into_iter().chain(of_host).collect());
            let mut addresses = one.addresses.clone();
            addresses.insert(one.link_local);
            members.insert(host_end, Member { addresses, other_ports: Vec::new(), endpoints });
        }
        super::others::add_ports(&mut members, &self.others);
        (policies, members)
    }

    /// Writes the addresses of our containers into the policies of Kubernetes: what the API server says about them comes later.
    /// Returns the position of each container among their endpoints, if it has one.
    fn place(&self, policies: &mut Policies, here: &[Local]) -> Vec<Option<u32>> {
        if policies.policies.is_empty() {
            return vec![None; here.len()];
        }
        let ours: BTreeSet<IpAddr> = here.iter().flat_map(|one| &one.addresses).copied().collect();
        let names: BTreeMap<&str, u32> =
            (0..).zip(&policies.endpoints).map(|(at, one)| (one.name.as_str(), at)).collect();
        let mut holders: BTreeMap<IpAddr, u32> = BTreeMap::new();
        for (at, endpoint) in (0..).zip(&policies.endpoints) {
            holders.extend(endpoint.addresses.intersection(&ours).map(|address| (*address, at)));
        }
        let find = |one: &Local| match &one.pod {
            Some(pod) => names.get(full_name(pod).as_str()).copied(),
            // Nobody has told its name, as for containers that are not pods.
            None => one.addresses.iter().find_map(|address| holders.get(address)).copied(),
        };
        let found: Vec<Option<u32>> = here.iter().map(find).collect();
        let endpoint = |at: u32| usize::try_from(at).unwrap_or(usize::MAX);
        // An address of a pod that is gone may belong to another one now.
        for (address, at) in holders {
            policies.endpoints.get_mut(endpoint(at)).map(|one| one.addresses.remove(&address));
        }
        for (container, at) in here.iter().zip(&found) {
            let at = at.map(endpoint);
            if let Some(one) = at.and_then(|at| policies.endpoints.get_mut(at)) {
                one.addresses.extend(&container.addresses);
            }
        }
        found
    }

    /// Returns the pods of this host that are isolated because their policies are not known.
    pub(super) fn unknown_pods(&self, here: &[Local]) -> Vec<String> {
        let pods = here.iter().filter_map(|one| one.pod.as_ref());
        pods.filter(|pod| !self.given.knows(pod)).map(full_name).collect()
    }
}
