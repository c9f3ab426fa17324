//! Network policies: which connections the containers of this host may have.
//!
//! ```text
//!  weft-kube ──────────► policies of Kubernetes ─┐
//!  weft policy apply ──► statements ──► Sets ────┼──► Isolation ──► kernel task
//!  attachments, names ──► who is where ──────────┘
//! ```
//!
//! weft-kube knows the labels of a pod before the kubelet asks for its network, but not its address. The router knows that first,
//! because it gives it out. So the policies name pods, and the router adds the addresses of its own. A new pod waits until its
//! policies are known (`local.rs`), and is refused after a moment. The kubelet then tries again.

mod members;
mod others;
mod passages;
mod question;
mod refusals;
mod sets;

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use weft_api::{ApiError, DoctorLine, PodName, PolicyView};
use weft_fastpath::{BridgeName, Isolation, OtherInterfaces};
use weft_gossip::Statements;
use weft_gossip::codec::Blob;
use weft_policy::{Direction, Policies};

use super::state::SavedPolicies;
pub(super) use members::Everybody;
use members::Local;
pub(super) use passages::{Passage, Passages};
pub(super) use refusals::Refusals;
use sets::Sets;

/// What is known of policies, and what the kernel was told.
#[derive(Debug, Default)]
pub(super) struct PolicyKeeper {
    /// The next version of what the kernel must enforce.
    version: u64,
    sets: Sets,
    passages: Passages,
    given: Given,
    /// The same for the disk, once it has been encoded.
    saved: OnceCell<SavedPolicies>,
    /// The UIDs of the pods that weft-kube lets start; `None` if none is waited for. They are not saved, because policies may
    /// change while the host is off.
    confirmed: Option<BTreeSet<String>>,
    /// All policies with the addresses of all containers, and what the kernel must enforce of them.
    policies: Arc<Policies>,
    isolation: Arc<Isolation>,
    /// Whether the router has just started with sets of policies, and may not know yet all containers that they name.
    lacks_names: bool,
    /// Pods of this host that are isolated because their policies are not known.
    unknown: Vec<String>,
    /// The other interfaces of containers, and those of them on which policies do not hold.
    others: OtherInterfaces,
    gaps: Vec<others::Gap>,
    /// Whether something has changed since these were made.
    changed: bool,
    /// Dropped packets by reason.
    dropped: BTreeMap<String, u64>,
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
}

impl PolicyKeeper {
    /// Begins with the policies of the last run, and with a random version: the kernel still knows connections that the last run has
    /// allowed. If the policies are left out, the kernel keeps the rules that it has until others are given.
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
        let mut keeper = Self { version, given, isolation, ..Self::default() };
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
    pub(super) fn policies(&self) -> &Arc<Policies> {
        &self.policies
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

    /// Takes the policies of Kubernetes, and the pods that may start. Returns whether the policies are others.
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

    /// Counts what network policies have dropped.
    pub(super) fn count_dropped(&mut self, more: BTreeMap<String, u64>) {
        for (reason, count) in more {
            *self.dropped.entry(reason).or_default() += count;
        }
    }

    /// Returns the packets that network policies have dropped, by reason.
    pub(super) fn dropped(&self) -> &BTreeMap<String, u64> {
        &self.dropped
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
        let (mut policies, members) = self.members(everybody);
        let backends = self.passages.backends(&policies, &members);
        let judged = members.values().chain(&backends);
        let endpoints: Vec<u32> = judged.flat_map(|one| one.endpoints.iter().flatten()).copied().collect();
        policies.fit_into_kernel(&endpoints);
        let isolation =
            Isolation::new(bridge, &self.passages.open(&policies), &members, &backends, self.version);
        self.policies = Arc::new(policies);
        self.gaps = others::gaps(&everybody.here, &isolation, &self.others);
        self.unknown = self.unknown_pods(&everybody.here);
        if !isolation.judges_like(&self.isolation) {
            self.version = self.version.wrapping_add(1);
            self.isolation = Arc::new(isolation);
        }
    }

    /// Returns all policies for `weft policy show`.
    pub(super) fn views(&self, everybody: &Everybody<'_>) -> Vec<PolicyView> {
        let policies = &self.policies;
        let endpoints = |addresses: &BTreeSet<IpAddr>| {
            addresses.first().map(|address| policies.at(*address)).unwrap_or_default()
        };
        let here: Vec<_> =
            everybody.here.iter().map(|one| (endpoints(&one.addresses), one.shown())).collect();
        let elsewhere: Vec<_> =
            everybody.elsewhere.iter().map(|one| (endpoints(&one.named.addresses), one.shown())).collect();
        let view = |policy: &weft_policy::Policy| {
            let rules = |direction| {
                let rules = policy.rules(direction)?;
                Some(rules.iter().map(|rule| policies.describe(rule)).collect())
            };
            let selected = |all: &[(Vec<u32>, String)]| {
                let selected =
                    all.iter().filter(|(endpoints, _)| policies.is_member(endpoints, policy.selects));
                selected.map(|(_, name)| name.clone()).collect()
            };
            PolicyView {
                name: policy.name.clone(),
                selects: policies
                    .groups
                    .get(policy.selects)
                    .map(|group| group.name.clone())
                    .unwrap_or_default(),
                here: selected(&here),
                elsewhere: selected(&elsewhere),
                ingress: rules(Direction::Ingress),
                egress: rules(Direction::Egress),
            }
        };
        policies.policies.iter().map(view).collect()
    }

    /// Says where the policies in force do not do what they say.
    pub(super) fn caveats(&self) -> Vec<String> {
        self.policies.too_large.iter().cloned().chain(self.gaps.iter().map(ToString::to_string)).collect()
    }

    /// Checks that policies are in force and understood; `result` is what the kernel task has said about them.
    pub(super) fn doctor(&self, result: Option<Result<(), String>>) -> Vec<DoctorLine> {
        let Self { given, policies, isolation, unknown, .. } = self;
        if given.left_out {
            let text = "the saved policies were left out, because two starts failed with them: rules that the kernel still has stay, but new containers are not isolated";
            let advice =
                "run `weft policy apply` again; in Kubernetes, the policies come back within a minute";
            return vec![DoctorLine::error("policies", text, advice)];
        }
        if self.is_empty() {
            return Vec::new();
        }
        let (all, here) = (policies.policies.len(), isolation.count());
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
        lines.extend(policies.problems.iter().map(|problem| {
            let advice = "correct the policy, or update Weft; what is not understood allows nothing";
            DoctorLine::warning("policies", problem.clone(), advice)
        }));
        lines.extend(policies.too_large.iter().map(|text| {
            DoctorLine::warning(
                "policies",
                text.clone(),
                "use fewer rules, selectors and ports; docs/policy.md has the limits",
            )
        }));
        lines.extend(self.gaps.iter().map(|gap| {
            DoctorLine::warning(
                "policies",
                gap.to_string(),
                "remove that interface or filter it yourself; docs/policy.md says where policies hold",
            )
        }));
        lines.extend(unknown.iter().map(|pod| {
            let advice = "look whether weft-kube runs on this node, and at its log";
            let text = format!("pod {pod} has no connections, because its policies are not known yet");
            DoctorLine::error("policies", text, advice)
        }));
        lines
    }
}
