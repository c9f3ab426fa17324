//! Who is where: the containers of this host, as policies see them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weft_api::PodName;
use weft_fastpath::Member;
use weft_policy::{Object, Objects, Pod, Policies, labels};

use super::PolicyKeeper;
use crate::node::{
    attachments::Attachment,
    config::Settings,
    containers::Containers,
    names::{self, Directory, Listed},
};

/// All containers that policies can be about.
pub(in crate::node) struct Everybody<'a> {
    pub(super) here: Vec<Local>,
    /// The containers on other hosts. Kubernetes tells of its pods itself.
    pub(super) elsewhere: Vec<&'a Listed>,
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
        Self {
            here: containers.connected().map(local).collect(),
            elsewhere: names.elsewhere().map(|(_, one)| one).collect(),
        }
    }

    /// Returns these policies together with all containers. Our own containers come first, in order.
    pub(super) fn objects(&self, policies: Vec<Object>) -> Objects {
        let container = |name, id: Option<&String>, names: Vec<&String>, addresses: &BTreeSet<IpAddr>| Pod {
            name,
            labels: labels(
                id.map(|id| ("id", id.clone()))
                    .into_iter()
                    .chain(names.into_iter().flat_map(|name| name_labels(name))),
            ),
            addresses: addresses.clone(),
            ..Pod::default()
        };
        let ours = self
            .here
            .iter()
            .map(|one| container(one.id.clone(), Some(&one.id), one.names.iter().collect(), &one.addresses));
        let others = self.elsewhere.iter().map(|one| {
            container(one.shown(), one.id.as_ref(), one.named.names.iter().collect(), &one.named.addresses)
        });
        Objects { pods: ours.chain(others).collect(), policies, ..Objects::default() }
    }

    /// Whether any container is in a group.
    pub(super) fn has_groups(&self) -> bool {
        let here = self.here.iter().map(|one| names::group(&one.names));
        here.chain(self.elsewhere.iter().map(|one| names::group(&one.named.names)))
            .any(|group| group.is_some())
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
    /// Returns its name for people: that of its pod, one of its names, or its id.
    pub(super) fn shown(&self) -> String {
        let pod = self.pod.as_ref().map(PodName::to_string);
        pod.or_else(|| best_name(&self.names)).unwrap_or_else(|| self.id.clone())
    }
}

impl Listed {
    /// Returns its name for people.
    pub(super) fn shown(&self) -> String {
        best_name(&self.named.names).or_else(|| self.id.clone()).unwrap_or_default()
    }
}

/// Returns the shortest name. Docker gives a container that of its service, its own, and its id.
fn best_name<'a>(names: impl IntoIterator<Item = &'a String>) -> Option<String> {
    let is_id = |name: &str| name.len() == 12 && name.bytes().all(|byte| byte.is_ascii_hexdigit());
    names.into_iter().min_by_key(|name| (is_id(weft_api::split_name(name).0), name.len())).cloned()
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
        if !self.sets.is_empty() {
            let mut objects = everybody.objects(self.sets.objects(None));
            // Any host can apply policies, and these must not open what Kubernetes has closed.
            for (pod, _) in objects
                .pods
                .iter_mut()
                .zip(here)
                .filter(|(_, one)| given.cluster.is_some() && one.pod.is_some())
            {
                pod.namespace = "kubernetes".to_owned();
            }
            policies = policies.join(objects.resolve());
        }
        let mut members = BTreeMap::new();
        for ((at, one), endpoint) in (before..).zip(here).zip(of_cluster) {
            let Some(host_end) = one.host_end.clone() else { continue };
            let of_sets = (!self.sets.is_empty()).then_some(at);
            let is_known = one.pod.as_ref().is_none_or(|pod| endpoint.is_some() || given.knows(pod));
            let endpoints = is_known.then(|| endpoint.into_iter().chain(of_sets).collect());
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
            Some(pod) => names.get(pod.to_string().as_str()).copied(),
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
        pods.filter(|pod| !self.given.knows(pod)).map(PodName::to_string).collect()
    }
}
