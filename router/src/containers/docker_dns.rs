//! Finds the names that Docker's resolver answers differently from ours.
//!
//! A Docker container asks Docker first. If containers on the same host and Docker network have the name, Docker answers
//! with those, whatever their project or health, and the query never reaches the router.

use std::collections::{BTreeMap, BTreeSet};

use weft_api::{Code, Health, Problem, full_name};
use weft_dns::Named;
use weft_gossip::PeerName;

use super::index::NameIndex;

/// The most problems that are reported.
const REPORT_LIMIT: usize = 10;

/// Reports the names for which Docker sends a container of this host, `me`, to a container that we would not choose.
pub(crate) fn problems(index: &NameIndex, me: PeerName) -> Vec<Problem> {
    let mut networks: BTreeMap<&str, Vec<&Named>> = BTreeMap::new();
    for one in index.on(me) {
        if let Some(network) = &one.named.registration.network {
            networks.entry(network).or_default().push(&one.named);
        }
    }
    let mut problems = Vec::new();
    for (network, local) in networks.into_iter().filter(|(_, local)| local.len() > 1) {
        let names: BTreeSet<&str> = local.iter().flat_map(|container| container.short_names()).collect();
        for name in names {
            let serving = index.with_short_name(name).filter(|container| container.can_serve);
            let all = serving.map(|container| &*container.named).collect();
            let (answer, clients) = local.iter().copied().partition(|one| one.short_names().contains(name));
            let query = Query { name, network, answer, clients, all };
            problems.extend(query.other_project().or_else(|| query.failed_replica()));
        }
    }
    problems.truncate(REPORT_LIMIT);
    problems
}

/// A name that Docker answers on one network of this host.
struct Query<'a> {
    name: &'a str,
    network: &'a str,
    /// The local containers on the network that have the name, and those that do not.
    answer: Vec<&'a Named>,
    clients: Vec<&'a Named>,
    /// The containers on all hosts that have the name.
    all: Vec<&'a Named>,
}

impl Query<'_> {
    /// Reports a local container whose namespace has the name, and that gets a container of another namespace.
    fn other_project(&self) -> Option<Problem> {
        let Self { name, network, .. } = self;
        let with_name: BTreeSet<_> = self.all.iter().map(|one| one.namespace()).collect();
        let asking = self.clients.iter().chain(&self.answer).map(|one| one.namespace());
        let (own, other) = asking.filter(|namespace| with_name.contains(namespace)).find_map(|own| {
            Some((own, self.answer.iter().map(|one| one.namespace()).find(|other| *other != own)?))
        })?;
        let project = |namespace: Option<&str>| {
            namespace.map_or("no project".to_owned(), |one| format!("the project {one}"))
        };
        Some(Problem::warning(
            Code::NameShadowed,
            full_name(name, own),
            format!(
                "on the network {network}, Docker resolves {name} to a container of {}, also for those of {}, \
                 which have their own",
                project(other),
                project(own)
            ),
            format!(
                "give each project its own network, rename one {name}, or connect to {}.weft.internal",
                full_name(name, own)
            ),
        ))
    }

    /// Reports a local replica that has failed and still gets local clients, although another is ready.
    fn failed_replica(&self) -> Option<Problem> {
        let name = self.name;
        let has_failed =
            |one: &&&Named| matches!(one.registration.health, Health::Unhealthy | Health::Paused);
        let failed = self.answer.iter().find(has_failed).filter(|_| !self.clients.is_empty())?;
        self.all
            .iter()
            .find(|one| one.namespace() == failed.namespace() && one.registration.health.is_ready())?;
        let full = full_name(name, failed.namespace());
        Some(Problem::warning(
            Code::NameShadowed,
            &full,
            format!(
                "Docker resolves {name} to the replica on this host, which is {}",
                failed.registration.health
            ),
            format!("repair or stop that replica, or connect to {full}.weft.internal, which leaves it out"),
        ))
    }
}
