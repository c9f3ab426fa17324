//! Network policies: which connections the containers of this host may have.
//!
//! ```text
//!  weft-kube ──────────► policies of Kubernetes ─┐          ┌──► Isolation ──► kernel task
//!  weft policy apply ──► statements ──► Sets ────┼─ update ─┤
//!  attachments, names ──► Everybody ─────────────┘          └──► Resolved ──► `weft policy show`, the name server, Refusals
//! ```
//!
//! weft-kube knows the labels of a pod before the kubelet asks for its network, but not its address. The router knows that first,
//! because it gives it out. So the policies name pods, and the router adds the addresses of its own. A new pod waits until its
//! policies are known (`local.rs`), and is refused after a moment. The kubelet then tries again.

mod others;
mod passages;
mod refusals;
mod resolved;
mod sets;

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use weft_api::{ApiError, DoctorLine, PodName};
use weft_fastpath::{BridgeName, Isolation, Marks, Member, OtherInterfaces};
use weft_gossip::Statements;
use weft_gossip::codec::Blob;
use weft_policy::{Policies, fit_into_kernel};

use super::attachments::Attachment;
use super::config::Settings;
use super::containers::Containers;
use super::names::{Directory, Listed};
use super::state::SavedPolicies;
pub(super) use passages::{Passage, Passages};
pub(super) use refusals::Refusals;
use resolved::Resolved;
use sets::Sets;

/// What is known of policies, and what the kernel was told.
#[derive(Debug, Default)]
pub(super) struct PolicyKeeper {
    /// How the kernel remembers the connections that it has allowed.
    marks: Marks,
    sets: Sets,
    passages: Passages,
    given: Given,
    /// The same for the disk, once it has been encoded.
    saved: OnceCell<SavedPolicies>,
    /// The UIDs of the pods that weft-kube lets start; `None` if pods start without waiting. They are not saved, because policies may
    /// change while the host is off.
    confirmed: Option<BTreeSet<String>>,
    /// What the last [`Self::update`] has found, and what the kernel must enforce of it.
    resolved: Resolved,
    isolation: Arc<Isolation>,
    /// Whether the router has just started with sets of policies, and may not know yet all containers that they name.
    lacks_names: bool,
    /// The interfaces that containers have besides ours.
    others: OtherInterfaces,
    /// Whether something has changed since the last [`Self::update`].
    changed: bool,
}

/// What only this host was told about policies, which is kept on disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Given {
    /// Those of Kubernetes; `None` if there is no Kubernetes.
    cluster: Option<Policies>,
    /// Whether the policies of an earlier run were left out, and no others have been given since.
    left_out: bool,
}

impl Given {
    /// Whether all policies about a pod are known.
    fn knows(&self, pod: &PodName) -> bool {
        let Some(cluster) = &self.cluster else { return true };
        let full_name = pod.to_string();
        // A policy is about pods of its own namespace, or belongs to no namespace and is about any.
        let concerns = |policy: &weft_policy::Policy| {
            policy.name.split_once('/').is_none_or(|(namespace, _)| namespace == pod.namespace)
        };
        !cluster.policies.iter().any(concerns) || cluster.endpoints.iter().any(|one| one.name == full_name)
    }

    /// Returns the pods of this host that are isolated because their policies are not known.
    fn unknown_pods(&self, here: &[Local]) -> Vec<String> {
        let pods = here.iter().filter_map(|one| one.pod.as_ref());
        pods.filter(|pod| !self.knows(pod)).map(PodName::to_string).collect()
    }
}

/// All containers that policies can be about.
pub(super) struct Everybody<'a> {
    here: Vec<Local>,
    /// The containers on other hosts. Kubernetes tells of its pods itself.
    elsewhere: Vec<&'a Listed>,
}

impl<'a> Everybody<'a> {
    pub(super) fn new(containers: &Containers, names: &'a Directory, settings: &Settings) -> Self {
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
}

/// A container of this host.
#[derive(Debug)]
struct Local {
    id: String,
    names: Vec<String>,
    /// What Kubernetes calls it.
    pod: Option<PodName>,
    /// The name of its interface on the host.
    host_end: Option<String>,
    addresses: BTreeSet<IpAddr>,
    /// The address that its kernel makes by itself.
    link_local: IpAddr,
}

impl PolicyKeeper {
    /// Begins with the policies of the last run, and with a random `version` for its marks. If the policies are left out, the
    /// kernel keeps the rules that it has until others are given.
    pub(super) fn new(
        saved: Option<SavedPolicies>,
        statements: &Statements,
        leave_out: bool,
        version: u64,
    ) -> Self {
        let left_out = || Given { left_out: true, ..Given::default() };
        let given = match saved {
            _ if leave_out => left_out(),
            Some(saved) => serde_json::from_slice(&saved.0.0).unwrap_or_else(|_| left_out()),
            None => Given::default(),
        };
        let isolation = Arc::new(if given.left_out { Isolation::as_found() } else { Isolation::default() });
        let mut keeper = Self { marks: Marks::new(version), given, isolation, ..Self::default() };
        keeper.sets.read(statements);
        keeper.lacks_names = !keeper.sets.is_empty() && keeper.given.cluster.is_none();
        keeper.containers_changed();
        keeper
    }

    /// Whether there are no policies to enforce.
    fn is_empty(&self) -> bool {
        let has_none = self.sets.is_empty()
            && self.given.cluster.as_ref().is_none_or(|cluster| cluster.policies.is_empty());
        has_none || self.given.left_out
    }

    /// Returns the policies for the next start.
    pub(super) fn saved(&self) -> SavedPolicies {
        let json =
            || serde_json::to_vec(&self.given).expect("policies have no maps with other keys than texts");
        self.saved.get_or_init(|| SavedPolicies(Blob(json()))).clone()
    }

    /// Whether all policies about a pod are known.
    pub(super) fn knows(&self, pod: &PodName) -> bool {
        self.given.knows(pod)
    }

    /// From now on, pods wait for weft-kube.
    pub(super) fn wait_for_confirmation(&mut self) {
        self.confirmed = Some(BTreeSet::new());
    }

    /// Whether the policies of a new pod are known, so that it may be attached.
    pub(super) fn lets_start(&self, pod: &PodName, uid: Option<&str>) -> bool {
        match (&self.confirmed, uid) {
            (Some(confirmed), Some(uid)) => confirmed.contains(uid),
            // A static pod must start without the API server, so the policies that were told last have to do.
            (Some(_), None) => self.given.cluster.is_some() && self.knows(pod),
            (None, _) => self.knows(pod),
        }
    }

    /// Returns all policies, with the addresses of all containers.
    pub(super) fn resolved(&self) -> &Resolved {
        &self.resolved
    }

    /// Returns the policies that `weft policy apply` has stated.
    pub(super) fn sets(&self) -> &Sets {
        &self.sets
    }

    /// Notes that containers have come or gone, or have other addresses.
    pub(super) fn containers_changed(&mut self) {
        self.changed |= !self.is_empty();
    }

    /// Takes over the other interfaces of containers; returns whether they have changed.
    pub(super) fn set_others(&mut self, others: &OtherInterfaces) -> bool {
        let changed = self.others != *others;
        if changed {
            self.others = others.clone();
            self.containers_changed();
        }
        changed
    }

    /// Returns the interfaces that our containers have besides ours.
    pub(super) fn other_interfaces(&self) -> &OtherInterfaces {
        &self.others
    }

    /// Notes that containers have other names, by which policies may select them. Returns whether the kernel must hear of it.
    pub(super) fn names_changed(&mut self) -> bool {
        let matters = !self.sets.is_empty() && !self.given.left_out;
        self.changed |= matters;
        matters
    }

    /// Takes the policies of Kubernetes, and the pods that may start. Returns whether the policies have changed.
    pub(super) fn set_cluster(
        &mut self,
        policies: Policies,
        confirmed: BTreeSet<String>,
    ) -> Result<bool, ApiError> {
        if !policies.is_sound() {
            return Err(ApiError::usage("the policies refer to groups that they do not have"));
        }
        let differs = self.given.cluster.as_ref() != Some(&policies);
        self.given.cluster = Some(policies);
        if let Some(before) = &mut self.confirmed {
            *before = confirmed;
        }
        Ok(self.note_given(differs))
    }

    /// Reads the sets of policies again. Returns whether the kernel must hear of them.
    pub(super) fn statements_changed(&mut self, statements: &Statements) -> bool {
        self.sets.read(statements) && self.note_given(true)
    }

    /// Takes the ways by which the clients of published addresses get to containers.
    pub(super) fn set_passages(&mut self, passages: &Passages) {
        if self.passages != *passages {
            self.passages = passages.clone();
            self.containers_changed();
        }
    }

    /// Notes that policies were given; returns whether disk and kernel must hear of them.
    pub(super) fn note_given(&mut self, differs: bool) -> bool {
        let changed = std::mem::take(&mut self.given.left_out) || differs;
        if changed {
            (self.saved, self.changed) = (OnceCell::new(), true);
        }
        changed
    }

    /// Notes that the router has heard what has happened while it was away. Returns whether the kernel must hear of that.
    pub(super) fn caught_up(&mut self) -> bool {
        std::mem::take(&mut self.lacks_names)
    }

    /// Returns what the kernel must enforce. While names are missing, the rules of the last run are better than new ones.
    pub(super) fn isolation(&self) -> Arc<Isolation> {
        let keeps_rules = self.lacks_names && !self.isolation.is_empty();
        if keeps_rules { Arc::new(Isolation::as_found()) } else { self.isolation.clone() }
    }

    /// Whether [`Self::update`] may find that the kernel must enforce something else.
    pub(super) fn is_changed(&self) -> bool {
        self.changed
    }

    /// Finds out what the kernel must enforce for these containers.
    pub(super) fn update(&mut self, bridge: &BridgeName, everybody: &Everybody<'_>) {
        self.changed = false;
        let mut policies = self.given.cluster.clone().unwrap_or_default();
        let mut members = self.members(&mut policies, &everybody.here);
        if !self.sets.is_empty() {
            self.sets.add_to(&mut policies, &mut members, everybody, self.given.cluster.is_some());
        }
        // Some containers have interfaces of Docker as well, and published addresses lead to containers of other hosts.
        others::add_ports(&mut members, &self.others);
        let backends = self.passages.backends(&policies, &members);
        let judged = members.values().chain(&backends);
        fit_into_kernel(&mut policies, judged.flat_map(|one| one.endpoints.iter().flatten()));
        let isolation =
            Isolation::new(bridge, &self.passages.open(&policies), &members, &backends, &self.marks);
        let gaps = others::gaps(&everybody.here, &isolation, &self.others);
        self.resolved = Resolved::new(policies, gaps, self.given.unknown_pods(&everybody.here));
        self.isolation = Arc::new(isolation);
    }

    /// Gives our containers their places in the policies of Kubernetes, and returns them by their host ends.
    fn members(&self, policies: &mut Policies, here: &[Local]) -> BTreeMap<String, Member> {
        let mut members = BTreeMap::new();
        for (one, position) in here.iter().zip(place(policies, here)) {
            let Some(host_end) = one.host_end.clone() else { continue };
            let is_known = position.is_some() || one.pod.as_ref().is_none_or(|pod| self.knows(pod));
            let endpoints = is_known.then(|| Vec::from_iter(position));
            let mut addresses = one.addresses.clone();
            addresses.insert(one.link_local);
            members.insert(host_end, Member { addresses, other_ports: Vec::new(), endpoints });
        }
        members
    }

    /// Checks that policies are in force and understood; `result` is what the kernel task has said about them.
    pub(super) fn doctor(&self, result: Option<Result<(), String>>) -> Vec<DoctorLine> {
        if self.given.left_out {
            let text = "the saved policies were left out, because two starts failed with them: rules that the kernel still has stay, but new containers are not isolated";
            let advice =
                "run `weft policy apply` again; in Kubernetes, the policies come back within a minute";
            return vec![DoctorLine::error("policies", text, advice)];
        }
        if self.is_empty() {
            return Vec::new();
        }
        let (all, here) = (self.resolved.policies().policies.len(), self.isolation.count());
        let mut lines = vec![match result {
            Some(Err(error)) => DoctorLine::error(
                "policies",
                format!("{all} network policies are not in force: {error}"),
                "until this is repaired, containers that they isolate are not attached; the router keeps trying",
            ),
            None if here > 0 => {
                DoctorLine::skipped("policies", format!("{all} network policies are being written"))
            }
            Some(Ok(())) | None => DoctorLine::fine(
                "policies",
                format!("{all} network policies; {here} containers here are isolated"),
            ),
        }];
        lines.extend(self.resolved.warnings());
        lines
    }
}

/// Writes the addresses of our containers into the policies of Kubernetes: what the API server says about them comes later.
/// Returns the position of each container among their endpoints, if it has one.
fn place(policies: &mut Policies, here: &[Local]) -> Vec<Option<u32>> {
    if policies.policies.is_empty() {
        return vec![None; here.len()];
    }
    let holders = take_back_addresses(policies, here);
    let names: BTreeMap<&str, u32> =
        policies.endpoints.iter().map(|one| one.name.as_str()).zip(0..).collect();
    let find = |one: &Local| match &one.pod {
        Some(pod) => names.get(pod.to_string().as_str()).copied(),
        // A container without the name of a pod is found by its address.
        None => one.addresses.iter().find_map(|address| holders.get(address)).copied(),
    };
    let found: Vec<Option<u32>> = here.iter().map(find).collect();
    for (container, at) in here.iter().zip(&found) {
        if let Some(at) = *at {
            policies.endpoints[at as usize].addresses.extend(&container.addresses);
        }
    }
    found
}

/// Takes the addresses of our containers from the endpoints, because a pod that is gone may still be listed with one of them.
/// Returns the position of the endpoint that had each.
fn take_back_addresses(policies: &mut Policies, here: &[Local]) -> BTreeMap<IpAddr, u32> {
    let ours: BTreeSet<IpAddr> = here.iter().flat_map(|one| &one.addresses).copied().collect();
    let mut holders = BTreeMap::new();
    for (at, endpoint) in (0..).zip(&mut policies.endpoints) {
        let taken = endpoint.addresses.extract_if(.., |address| ours.contains(address));
        holders.extend(taken.map(|address| (address, at)));
    }
    holders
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
        let new = Local {
            id: "new".to_owned(),
            names: Vec::new(),
            pod: Some(PodName { namespace: "a".to_owned(), name: "new".to_owned() }),
            host_end: None,
            addresses: [address].into(),
            link_local: address,
        };
        assert_eq!(place(&mut policies, &[new]), [Some(1)]);
        let counts: Vec<usize> = policies.endpoints.iter().map(|one| one.addresses.len()).collect();
        assert_eq!(counts, [0, 1, 0]);
    }
}
