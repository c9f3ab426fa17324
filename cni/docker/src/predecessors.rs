//! Finds the address that a starting container takes over: its own from before it stopped, or that
//! of the container which it replaces.
//!
//! A container *replaces* one of the same Compose project that had its name, or its service and
//! number. Docker forgets a removed container, so its events are remembered for a while.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use weft_api::StoppedContainer;

use crate::ids::short;
use crate::members::{NUMBER, PROJECT, SERVICE};

/// How long a container can be replaced after it has ended or has been removed.
const REMEMBERED_FOR: Duration = Duration::from_secs(600);
/// The label by which Compose marks the containers of `compose run`.
const ONE_OFF: &str = "com.docker.compose.oneoff";

/// What a container and its replacement have in common.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Role {
    pub(crate) project: Option<String>,
    name: String,
    /// The Compose service and number.
    replica: Option<(String, String)>,
}

impl Role {
    pub(crate) fn new(name: &str, labels: &BTreeMap<String, String>) -> Self {
        let label = |key| labels.get(key).filter(|one| !one.is_empty()).cloned();
        let project = label(PROJECT);
        let is_replica = project.is_some() && label(ONE_OFF).is_none_or(|value| value != "True");
        Self {
            replica: label(SERVICE).zip(label(NUMBER)).filter(|_| is_replica),
            name: name.to_owned(),
            project,
        }
    }

    fn replaces(&self, old: &Self) -> bool {
        self.project == old.project
            && (self.name == old.name || (self.replica.is_some() && self.replica == old.replica))
    }
}

/// A container that does not run.
#[derive(Debug)]
pub(crate) struct Idle {
    pub(crate) id: String,
    pub(crate) role: Role,
}

/// The containers that have ended lately, by their short IDs.
#[derive(Debug, Default)]
pub(crate) struct Predecessors(BTreeMap<String, (Role, Instant)>);

impl Predecessors {
    pub(crate) fn handle_ended(&mut self, id: &str, role: Role, now: Instant) {
        self.0.retain(|_, (_, until)| now < *until);
        // Compose 1 renames a container between its end and its removal.
        let entry = self.0.entry(short(id).to_owned()).or_insert((role, now));
        entry.1 = now + REMEMBERED_FOR;
    }

    /// Returns those of the `stopped` addresses that a container would take over. `idle` are all
    /// containers that do not run, and `stopped` is ordered by age, the oldest first.
    pub(crate) fn inheritance<'a>(
        &self,
        heir: &Idle,
        idle: &[Idle],
        stopped: &'a [StoppedContainer],
        now: Instant,
    ) -> Vec<&'a StoppedContainer> {
        let role_of = |id: &str| {
            let remembered = self.0.get(id).filter(|(_, until)| now < *until);
            let listed = || Some(&idle.iter().find(|one| short(&one.id) == id)?.role);
            remembered.map(|(role, _)| role).or_else(listed)
        };
        let own = stopped.iter().find(|one| one.id == short(&heir.id));
        let is_replaced =
            |one: &&StoppedContainer| role_of(&one.id).is_some_and(|old| heir.role.replaces(old));
        let Some(former) = own.or_else(|| stopped.iter().rfind(is_replaced)) else {
            return Vec::new();
        };
        stopped.iter().filter(|one| one.id == former.id).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn role(name: &str, [project, service, number]: [&str; 3]) -> Role {
        let labels = [(PROJECT, project), (SERVICE, service), (NUMBER, number)];
        Role::new(name, &labels.map(|(k, v)| (k.into(), v.into())).into())
    }

    #[test]
    #[expect(
        clippy::disallowed_methods,
        reason = "any instant serves as the start of virtual time"
    )]
    fn only_a_namesake_or_the_same_replica_of_a_project_inherits_and_only_for_a_while() {
        let start = Instant::now();
        let stopped = [StoppedContainer {
            id: "old".into(),
            address: [10, 32, 0, 7].into(),
            namespace: Some("shop".into()),
            network: Some("back".into()),
        }];
        let mut ended = Predecessors::default();
        ended.handle_ended("old", role("api-1", ["shop", "api", "1"]), start);
        let inherits = |role, now| {
            let id = "new".into();
            !ended
                .inheritance(&Idle { id, role }, &[], &stopped, now)
                .is_empty()
        };
        assert!(inherits(role("api-1", ["shop", "", ""]), start));
        assert!(inherits(role("tmp", ["shop", "api", "1"]), start));
        assert!(!inherits(role("tmp", ["shop", "api", "2"]), start));
        assert!(!inherits(role("api-1", ["blog", "api", "1"]), start));
        let later = start + REMEMBERED_FOR;
        assert!(!inherits(role("api-1", ["shop", "api", "1"]), later));
    }
}
