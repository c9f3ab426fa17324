//! The cluster-wide policies that `weft policy apply` has published from any host.
//!
//! An entry that this router cannot read in full, such as one from a later version, is never used
//! in part. The version before it stays in force. If there is none, the containers that the entry
//! could select get no permit.
//!
//! A container is *isolated* if a policy selects it, so that its traffic is denied by default. An
//! unreadable policy may be meant to replace another. So if that other one is removed or narrowed,
//! its containers stay isolated until every entry that could select them is readable.

use std::collections::{BTreeMap, BTreeSet};

use blake2::{Blake2s256, Digest as _};
use weft_api::{ApiError, Code, Problem};
use weft_gossip::schema::Read;
use weft_gossip::{ClusterEntries, ClusterEntry, RecordEntry as _};
use weft_policy::{Kind, Object, Objects, Policies, is_namespace, namespace_of};

use super::Workloads;
use super::entries::{AppliedPolicy, PolicyHash};
use super::nodes::Nodes;
use super::population::{Population, pod};

/// The last readable version of each entry that is now unreadable, by ID. It is part of the saved
/// state.
pub(crate) type Fallbacks = BTreeMap<String, AppliedPolicy>;

/// The policy entries, by ID.
#[derive(Debug, Default)]
pub(crate) struct AppliedPolicies {
    /// The versions in force, each in its gossiped form and parsed.
    in_force: BTreeMap<String, (AppliedPolicy, Object)>,
    /// Why the current version of an entry cannot be read.
    unreadable: BTreeMap<String, String>,
    /// Removed or changed policies, stripped of their allow rules. They keep their containers
    /// isolated while an unreadable entry could select these.
    isolation: Vec<Object>,
    hash: PolicyHash,
    /// The containers of all hosts, as these policies see them.
    pub(super) population: Population,
    /// The hosts, for the peer `nodes`.
    pub(super) nodes: Nodes,
}

impl AppliedPolicies {
    /// Reads the policies from the saved cluster entries.
    pub(super) fn restore(
        fallbacks: Fallbacks,
        isolation: Option<&str>,
        cluster_entries: &ClusterEntries,
    ) -> Self {
        let (fallbacks, isolation) = match isolation.map_or(Ok(Vec::new()), serde_json::from_str) {
            Ok(isolation) => (fallbacks, isolation),
            // Fail closed: discard the fallbacks too, so that no container that an unreadable entry
            // could select gets a permit.
            Err(_) => Default::default(),
        };
        let parsed = fallbacks.into_iter().filter_map(|(id, policy)| {
            let object = readable(&id, &policy).ok()?;
            Some((id, (policy, object)))
        });
        let mut policies = Self {
            in_force: parsed.collect(),
            isolation,
            ..Self::default()
        };
        policies.read(cluster_entries);
        policies
    }

    /// Reloads the policies from the cluster entries. Returns whether they have changed.
    pub(super) fn read(&mut self, cluster_entries: &ClusterEntries) -> bool {
        let entries = || {
            cluster_entries
                .of_kind(AppliedPolicy::KIND)
                .filter(|entry| !entry.is_tombstone())
        };
        let hash = hash(entries());
        if self.hash == hash {
            return false;
        }
        self.hash = hash;

        let isolated: Vec<Object> = self
            .in_force
            .values()
            .map(|(_, object)| isolation(object))
            .collect();
        let mut before = std::mem::take(&mut self.in_force);
        self.unreadable.clear();
        for entry in entries() {
            // An undecodable ID becomes empty, for which `could_select` matches every namespace.
            let id = entry.id::<AppliedPolicy>().unwrap_or_default();
            let mut version = before.remove(&id);
            if let Err(error) = update_version(&mut version, &id, entry) {
                self.unreadable.insert(id.clone(), error);
            }
            if let Some(version) = version {
                self.in_force.insert(id, version);
            }
        }
        self.keep_isolation(isolated);
        let in_force = self.in_force.values().map(|(_, object)| object);
        self.nodes.set_policies(in_force.chain(&self.isolation));
        true
    }

    /// Keeps what was `isolated` before a change, if no policy isolates it now and an unreadable
    /// entry could.
    fn keep_isolation(&mut self, isolated: Vec<Object>) {
        let previous = std::mem::take(&mut self.isolation);
        if self.are_readable() {
            return;
        }
        let selection = |object: &Object| (object.namespace.clone(), object.spec.to_string());
        let in_force = self.in_force.values().map(|(_, object)| object);
        let mut covered: BTreeSet<_> = in_force
            .map(|object| selection(&object.without_rules()))
            .collect();
        for object in previous.into_iter().chain(isolated) {
            let mut unreadable = self.unreadable.keys();
            let is_of_cluster = object.kind == Kind::ClusterNetworkPolicy;
            if !is_of_cluster && !unreadable.any(|id| could_select(id, &object.namespace)) {
                continue;
            }
            if covered.insert(selection(&object)) {
                self.isolation.push(object);
            }
        }
    }

    /// Returns the policies that only keep containers isolated, as JSON; `None` if there are none.
    pub(super) fn saved_isolation(&self) -> Option<String> {
        if self.isolation.is_empty() {
            return None;
        }
        Some(serde_json::to_string(&self.isolation).expect("all maps have string keys"))
    }

    pub(super) fn fallbacks(&self) -> Fallbacks {
        let kept = self
            .unreadable
            .keys()
            .filter_map(|id| self.in_force.get_key_value(id));
        kept.map(|(id, (policy, _))| (id.clone(), policy.clone()))
            .collect()
    }

    /// Returns the hash by which routers compare their policies.
    pub(super) fn hash(&self) -> PolicyHash {
        self.hash
    }

    pub(super) fn is_empty(&self) -> bool {
        self.are_readable() && self.in_force.is_empty()
    }

    /// Whether the current version of every entry is in force.
    pub(super) fn are_readable(&self) -> bool {
        self.unreadable.is_empty()
    }

    /// Whether an entry of which no version is readable could select a container of this namespace.
    pub(super) fn lacks_policy_for(&self, namespace: Option<&str>) -> bool {
        let own = namespace_of(namespace);
        let mut missing = self
            .unreadable
            .keys()
            .filter(|id| !self.in_force.contains_key(*id));
        missing.any(|id| could_select(id, own))
    }

    /// Returns an error for each unreadable entry.
    pub(super) fn problems(&self) -> impl Iterator<Item = Problem> {
        self.unreadable.iter().map(|(id, error)| {
            let keeps_isolation = self
                .isolation
                .iter()
                .any(|object| could_select(id, &object.namespace));
            let effect = match (self.in_force.contains_key(id), keeps_isolation) {
                (true, false) => "its previous version stays in force",
                (true, true) => {
                    "its previous version stays in force, and the containers of removed \
                     policies stay isolated"
                }
                (false, _) => "the containers that it could select have no network",
            };
            Problem::error(
                Code::PolicyUnreadable,
                format!("policy/{}", id.escape_debug()),
                format!(
                    "cannot read policy/{} ({:.200}); {effect}",
                    id.escape_debug(),
                    error.replace(char::is_control, " ")
                ),
                "upgrade Weft on this host",
            )
        })
    }

    /// Returns all policies to enforce.
    pub(super) fn enforced(&self) -> Vec<Object> {
        let mut all = self.objects(|_| true);
        all.extend_from_slice(&self.isolation);
        all
    }

    /// Appends these policies to the Kubernetes policies, with endpoints of their own.
    pub(super) fn add_to(
        &mut self,
        policies: &mut Policies,
        workloads: &Workloads<'_>,
        has_kubernetes: bool,
    ) {
        let enforced = self.enforced();
        let population = &mut self.population;
        population.set_policies(&enforced, workloads, has_kubernetes);
        if enforced.is_empty() {
            return;
        }
        let mut objects = Objects::of_containers(population.identities.take_pods(), enforced);
        self.nodes.add_to(&mut objects, workloads);
        let first = policies.endpoints.len();
        *policies = std::mem::take(policies).join(objects.resolve());
        population.addresses.fill(policies, first, None);
    }

    /// Returns the policies in force, from the entries whose ID is wanted.
    fn objects(&self, is_wanted: impl Fn(&str) -> bool) -> Vec<Object> {
        let wanted = self.in_force.iter().filter(|(id, _)| is_wanted(id));
        wanted.map(|(_, (_, object))| as_shown(object)).collect()
    }

    /// Returns the current version of each policy by ID; `None` if it is unreadable.
    pub(crate) fn current(&self) -> BTreeMap<String, Option<Object>> {
        let mut all: BTreeMap<_, _> = self
            .in_force
            .iter()
            .map(|(id, (_, object))| (id.clone(), Some(object.clone())))
            .collect();
        all.extend(self.unreadable.keys().map(|id| (id.clone(), None)));
        all
    }

    /// Validates a change as a whole: the new value of each entry, or `None` for its deletion.
    /// Returns hints for the user.
    pub(crate) fn check(
        &self,
        change: &BTreeMap<String, Option<AppliedPolicy>>,
        workloads: &Workloads<'_>,
    ) -> Result<Vec<String>, ApiError> {
        let mut new = Vec::new();
        for (id, policy) in change {
            if let Some(policy) = policy {
                new.push(as_shown(&parse(id, policy)?));
            }
        }
        if new.is_empty() {
            return Ok(Vec::new());
        }

        // The size limits apply to all policies together. Errors and hints concern only new ones.
        let others = self.objects(|id| !change.contains_key(id));
        let all = with_containers([others, new.clone()].concat(), workloads);
        let together = all.resolve();
        let alone = Objects {
            policies: new,
            ..all
        };
        let problems = alone.resolve().problems;
        if let Some(problem) = problems.first().or(together.too_large.first()) {
            return Err(ApiError::failed(problem.clone()));
        }
        Ok(alone.unmatched())
    }
}

/// Replaces the `version` in force with the policy in `entry`. If that is unreadable, keeps the
/// version and returns the reason.
fn update_version(
    version: &mut Option<(AppliedPolicy, Object)>,
    id: &str,
    entry: &ClusterEntry,
) -> Result<(), String> {
    let Some((_, Read::Present(policy))) = entry.read::<AppliedPolicy>() else {
        return Err("its encoding is unknown".to_owned());
    };
    if version.as_ref().is_none_or(|(old, _)| *old != policy) {
        let object = readable(id, &policy).map_err(|error| error.message)?;
        *version = Some((policy, object));
    }
    Ok(())
}

/// Hashes the bytes of the entries, so that the result does not depend on what this version can
/// read.
fn hash<'a>(entries: impl Iterator<Item = &'a ClusterEntry>) -> PolicyHash {
    let mut hasher = Blake2s256::new();
    for entry in entries {
        hasher.update(entry.encode());
    }
    let digest: [u8; 32] = hasher.finalize().into();
    u64::from_be_bytes(*digest.first_chunk().expect("a digest has 32 bytes"))
}

/// Whether the entry with this ID can select containers in this namespace. An ID without one stands
/// for all.
fn could_select(id: &str, namespace: &str) -> bool {
    id.split_once('/')
        .is_none_or(|(own, _)| namespace_of(Some(own)) == namespace)
}

/// Returns a policy under the name that verdicts show. That of a `ClusterNetworkPolicy` must differ
/// from those in the namespace `default`.
fn as_shown(object: &Object) -> Object {
    let mut shown = object.clone();
    if object.kind == Kind::ClusterNetworkPolicy {
        shown.name = AppliedPolicy::id(object);
    }
    shown
}

/// Returns a policy without its rules, under a name that says so.
fn isolation(object: &Object) -> Object {
    Object {
        name: format!("removed:{}", as_shown(object).name),
        ..object.without_rules()
    }
}

/// Combines `policies` with the local containers, and then the identities of all others.
fn with_containers(policies: Vec<Object>, workloads: &Workloads<'_>) -> Objects {
    let elsewhere = Workloads {
        here: Vec::new(),
        ranges: Vec::new(),
        ..*workloads
    };
    let mut remote = Population::default();
    remote.set_policies(&policies, &elsewhere, false);
    let local = workloads.here.iter().map(|one| pod(one));
    let pods = local.chain(remote.identities.take_pods());
    Objects::of_containers(pods.collect(), policies)
}

/// Parses the policy of an entry, and checks that this version knows all its fields.
fn readable(id: &str, policy: &AppliedPolicy) -> Result<Object, ApiError> {
    let object = parse(id, policy)?;
    let problems = Objects::of_containers(Vec::new(), vec![object.clone()])
        .resolve()
        .problems;
    match problems.into_iter().next() {
        Some(problem) => Err(ApiError::failed(problem)),
        None => Ok(object),
    }
}

/// Parses the policy of an entry, and checks that it is the one that the ID names.
fn parse(id: &str, policy: &AppliedPolicy) -> Result<Object, ApiError> {
    let mut object: Object = serde_json::from_str(&policy.0)
        .map_err(|error| ApiError::usage(format!("{id}: {error}")))?;
    // '/' ends the namespace in an ID, and ':' marks generated names such as `removed:NAME`.
    let is_namespaced = object.kind == Kind::NetworkPolicy && is_namespace(&object.namespace);
    if !(object.namespace.is_empty() || is_namespaced) || object.name.contains(['/', ':']) {
        let text = "only a NetworkPolicy has a namespace, which must be valid, and no name may \
                    contain '/' or ':'";
        return Err(ApiError::failed(format!("{}: {text}", object.name)));
    }
    if id != AppliedPolicy::id(&object) {
        return Err(ApiError::failed(format!(
            "{id} holds another policy, {}",
            object.full_name()
        )));
    }
    object.namespace = namespace_of(Some(&object.namespace)).to_owned();
    Ok(object)
}
