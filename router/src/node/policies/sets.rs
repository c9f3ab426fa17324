//! The policies of the whole cluster: the sets that `weft policy apply` has stated on any host.

use std::collections::BTreeMap;

use weft_api::{ApiError, DEFAULT_POLICY_SET, container_name};
use weft_gossip::Statements;
use weft_policy::{Kind, Object, Policies, Policy};

use super::Everybody;
use crate::facts::PolicySet;

/// All sets by their names: as they were stated, and their policies.
#[derive(Debug, Default)]
pub(in crate::node) struct Sets(BTreeMap<String, (PolicySet, Vec<Object>)>);

impl Sets {
    /// Reads the sets that are stated. Returns whether they are others than before.
    pub(super) fn read(&mut self, statements: &Statements) -> bool {
        let stated: BTreeMap<String, PolicySet> = statements.all().collect();
        if self.0.iter().map(|(name, (set, _))| (name, set)).eq(&stated) {
            return false;
        }
        self.0.clear();
        for (name, set) in stated {
            match objects(&name, &set) {
                Ok(objects) => _ = self.0.insert(name, (set, objects)),
                Err(error) => tracing::warn!(%error, "a set of policies is ignored"),
            }
        }
        true
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.values().all(|(_, objects)| objects.is_empty())
    }

    /// Adds the policies of all sets to those of Kubernetes. Returns the position of each of our containers among the endpoints
    /// that this adds; without sets, there are none.
    pub(super) fn add_to(
        &self,
        policies: &mut Policies,
        everybody: &Everybody<'_>,
        has_kubernetes: bool,
    ) -> Vec<Option<u32>> {
        if self.is_empty() {
            return vec![None; everybody.here.len()];
        }
        let mut objects = everybody.objects(self.objects(None));
        for (pod, container) in objects.pods.iter_mut().zip(&everybody.here) {
            // Any host can apply policies, and these must not open what Kubernetes has closed.
            if has_kubernetes && container.pod.is_some() {
                pod.namespace = "kubernetes".to_owned();
            }
        }
        let first = u32::try_from(policies.endpoints.len()).unwrap_or(u32::MAX);
        *policies = std::mem::take(policies).join(objects.resolve());
        (first..).take(everybody.here.len()).map(Some).collect()
    }

    /// Returns the policies of all sets, but not those of the one that is named.
    fn objects(&self, without: Option<&str>) -> Vec<Object> {
        let sets = self.0.iter().filter(|(name, _)| Some(name.as_str()) != without);
        sets.flat_map(|(_, (_, objects))| objects).cloned().collect()
    }

    /// Checks a set that is to replace the one of this name. Returns what is remarkable about it.
    pub(in crate::node) fn check(
        &self,
        name: &str,
        set: Option<&PolicySet>,
        everybody: &Everybody<'_>,
    ) -> Result<Vec<String>, ApiError> {
        let Some(set) = set else {
            let unknown = !self.0.contains_key(name) && name != DEFAULT_POLICY_SET;
            return Ok(unknown
                .then(|| format!("no set of policies was called {name}"))
                .into_iter()
                .collect());
        };
        let (new, others) = (objects(name, set)?, self.objects(Some(name)));
        let alone = everybody.objects(new.clone()).resolve();
        let together = everybody.objects([others, new].concat()).resolve();
        if let Some(problem) = alone.problems.first().or(together.too_large.first()) {
            return Err(ApiError::failed(problem.clone()));
        }
        let is_idle =
            |policy: &&Policy| alone.groups.get(policy.selects).is_none_or(|group| group.members.is_empty());
        let mut lines: Vec<_> = alone
            .policies
            .iter()
            .filter(is_idle)
            .map(|policy| format!("{} selects no container yet", policy.name))
            .collect();
        if !lines.is_empty() && everybody.has_groups() {
            lines.push(
                "to select a container of a group or Compose project, write name: NAME.GROUP".to_owned(),
            );
        }
        Ok(lines)
    }
}

/// Reads the policies of a set. Their names begin with that of the set, so two teams can use the same.
fn objects(name: &str, set: &PolicySet) -> Result<Vec<Object>, ApiError> {
    if container_name(name).as_deref() != Some(name) {
        return Err(ApiError::usage(format!("'{name:.80}' cannot be the name of a set of policies")));
    }
    let mut objects: Vec<Object> =
        serde_json::from_str(&set.0).map_err(|error| ApiError::usage(format!("{name}: {error}")))?;
    for object in &mut objects {
        if object.kind != Kind::NetworkPolicy
            || !object.namespace.is_empty()
            || object.name.contains(['/', ':'])
        {
            let text =
                "only a NetworkPolicy without a namespace can be applied, and its name has no '/' or ':'";
            return Err(ApiError::failed(format!("{}: {text}", object.name)));
        }
        if name != DEFAULT_POLICY_SET {
            object.name = format!("{name}:{}", object.name);
        }
    }
    Ok(objects)
}
