//! Finds the names that the resolver of a runtime answers differently from ours.
//!
//! A Docker container asks Docker first, unless the plugin redirects its queries. If containers on
//! the same host and Docker network have the name, Docker answers with those, whatever their
//! project or health, and the query never reaches the router. Podman has a resolver for each of
//! its own networks.
//!
//! A Compose *project* is a namespace in Weft's DNS. A client's *scope* is its namespace and its
//! network, by which the router chooses its answer (`router/dns/src/scope.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use weft_api::{
    Code, DNS_DOMAIN, Health, Problem, best_name_first, full_name, is_short_id, split_name,
};
use weft_dns::{Directory as _, Named, Scope};
use weft_fastpath::SecondaryInterfaces;

use super::Containers;
use super::docker::DockerPlugin;
use super::index::NameIndex;

/// The most problems that `weft status` reports.
const REPORT_LIMIT: usize = 10;
/// The bridge of Podman's default network, which has no resolver.
const PODMAN_DEFAULT_BRIDGE: &str = "podman0";

/// Reports the names that Docker resolves to the wrong container, and the aliases that Weft
/// ignores.
pub(crate) fn problems(
    index: &NameIndex,
    containers: &Containers,
    plugin: &DockerPlugin,
) -> Vec<Problem> {
    let local = index
        .on(containers.settings.me)
        .filter(|container| container.can_serve);
    let aliases = local.flat_map(|container| foreign_aliases(&container.named, index));
    let queries = queries(index, containers, plugin).into_iter();
    let shadowed =
        queries.filter_map(|query| query.other_project().or_else(|| query.failed_replica()));
    aliases.chain(shadowed).take(REPORT_LIMIT).collect()
}

/// Reports the names that several projects have, and that Docker answers with the local one.
pub(crate) fn ambiguous_answers(
    index: &NameIndex,
    containers: &Containers,
    plugin: &DockerPlugin,
) -> Vec<Problem> {
    queries(index, containers, plugin)
        .iter()
        .filter_map(Query::ambiguous)
        .collect()
}

/// Reports the Podman containers that are also on a bridge network, whose resolver may be asked
/// instead of ours.
pub(crate) fn second_resolvers(
    containers: &Containers,
    others: &SecondaryInterfaces,
) -> Vec<Problem> {
    let of_podman = containers
        .iter()
        .filter(|container| container.is_podman() && containers.settings.kernel.dns);
    let problems = of_podman.filter_map(|container| {
        let bridges = others
            .bridges
            .get(&container.key.host_veth(&containers.settings)?)?;
        let bridge = bridges
            .iter()
            .find(|bridge| *bridge != PODMAN_DEFAULT_BRIDGE)?;
        let name = container.name();
        Some(Problem::warning(
            Code::NameShadowed,
            &name,
            format!(
                "{name} is also on the Podman network with the bridge {bridge}: unless one of the \
                 two has --disable-dns, it resolves the names of only one, by chance"
            ),
            format!(
                "move the containers that {name} needs to its Weft network, and take it off the \
                 other with `podman network disconnect`"
            ),
        ))
    });
    problems.take(REPORT_LIMIT).collect()
}

/// Reports the aliases of a container that are the qualified names of others.
fn foreign_aliases(container: &Named, index: &NameIndex) -> impl Iterator<Item = Problem> {
    let aliases = container.registration.aliases.iter();
    aliases.filter_map(move |alias| {
        let owner = container.scope().owner(alias, index)?;
        let found = container.scope().resolve(alias, index);
        if found.is_some_and(|found| found.contains(&container)) {
            return None;
        }

        let message = format!(
            "{} has the alias {alias}, which belongs to the namespace {owner}: Weft ignores it, \
             unlike Docker's own resolver",
            shown(container)
        );
        let remedy = format!(
            "change the alias; {alias}.{DNS_DOMAIN} always leads into the namespace {owner}"
        );
        Some(Problem::warning(Code::NameShadowed, alias, message, remedy))
    })
}

/// Returns the name by which the runtime lists a container: the longest that is neither an alias
/// nor its ID.
fn shown(container: &Named) -> String {
    let mut names = best_name_first(&container.names);
    names.retain(|full| container.is_called(split_name(full).0));
    // The names are sorted shortest first, and `max_by_key` returns the last of equals.
    let chosen = names
        .iter()
        .map(|full| split_name(full).0)
        .max_by_key(|name| !is_short_id(name));
    chosen.unwrap_or("a container").to_owned()
}

/// A name that Docker answers on one network of this host.
struct Query<'a> {
    name: &'a str,
    network: &'a str,
    /// The local containers on the network that have the name.
    answer: Vec<&'a Named>,
    /// The local containers on the network that ask Docker.
    clients: Rc<[&'a Named]>,
    index: &'a NameIndex,
}

/// Returns all names that Docker answers on this host.
fn queries<'a>(
    index: &'a NameIndex,
    containers: &Containers,
    plugin: &DockerPlugin,
) -> Vec<Query<'a>> {
    let mut clients: BTreeMap<&str, Vec<&Named>> = BTreeMap::new();
    let mut answers: BTreeMap<(&str, &str), Vec<&Named>> = BTreeMap::new();
    let of_docker = containers.iter().filter(|container| container.is_docker());
    for attachment in of_docker {
        let Some(container) = index.get(containers.settings.me, attachment.mac) else {
            continue;
        };
        let Some(network) = container.named.network().filter(|_| container.can_serve) else {
            continue;
        };
        if !plugin.redirects(&attachment.key.id) {
            clients.entry(network).or_default().push(&container.named);
        }
        for name in container.named.short_names() {
            answers
                .entry((network, name))
                .or_default()
                .push(&container.named);
        }
    }

    let clients: BTreeMap<_, Rc<[_]>> = clients
        .into_iter()
        .map(|(network, all)| (network, all.into()))
        .collect();
    let query = |((network, name), answer)| {
        Some(Query {
            name,
            network,
            answer,
            clients: Rc::clone(clients.get(&network)?),
            index,
        })
    };
    answers.into_iter().filter_map(query).collect()
}

impl Query<'_> {
    /// Returns what the router would answer the clients. Clients whose own namespace lacks the name
    /// all get the same answer, so it is resolved only once for them.
    fn expected(&self) -> impl Iterator<Item = Vec<&Named>> {
        let with_name: BTreeSet<&str> = self
            .index
            .holders(self.name)
            .filter_map(Named::namespace)
            .collect();
        let mut scopes = BTreeSet::new();
        for client in self.clients.iter().map(|client| client.scope()) {
            scopes.insert(Scope {
                namespace: client.namespace.filter(|own| with_name.contains(own)),
                ..client
            });
        }
        // A name of the form `NAME.NAMESPACE` is owned by that namespace, and is left to
        // `foreign_aliases`.
        let is_owned = |scope: &Scope<'_>| scope.owner(self.name, self.index).is_some();
        scopes
            .into_iter()
            .filter(move |scope| !is_owned(scope))
            .filter_map(|scope| scope.resolve(self.name, self.index))
    }

    /// Says how to reach a container by a name that Docker leaves to the router.
    fn advice(&self, meant: &Named) -> String {
        if self.name.contains('.') && meant.namespace().is_none() {
            return format!("add an alias without dots, and connect to ALIAS.{DNS_DOMAIN}");
        }
        format!(
            "connect to {}.{DNS_DOMAIN}",
            full_name(self.name, meant.namespace())
        )
    }

    /// Reports that Docker's answer includes a container outside the namespace from which the
    /// router would answer some client.
    fn other_project(&self) -> Option<Problem> {
        let Self { name, network, .. } = self;
        let (meant, other) = self.expected().find_map(|expected| {
            let meant = *expected.first()?;
            let mut answer = self.answer.iter();
            let other = *answer.find(|other| other.namespace() != meant.namespace())?;
            Some((meant, other))
        })?;
        let project = |container: &Named| match container.namespace() {
            Some(namespace) => format!("the project {namespace}"),
            None => "no project".to_owned(),
        };
        Some(Problem::warning(
            Code::NameShadowed,
            full_name(name, meant.namespace()),
            format!(
                "on the network {network}, Docker resolves {name} to {} of {}, also for clients \
                 that mean {} of {}",
                shown(other),
                project(other),
                shown(meant),
                project(meant)
            ),
            format!(
                "give each project its own network, rename one {name}, or {}",
                self.advice(meant)
            ),
        ))
    }

    /// Reports a local replica that has failed and still gets local clients, although another is
    /// ready.
    fn failed_replica(&self) -> Option<Problem> {
        let name = self.name;
        let has_failed = |replica: &&Named| {
            matches!(
                replica.registration.health,
                Health::Unhealthy | Health::Paused
            )
        };
        let failed = self.answer.iter().copied().find(has_failed)?;
        // `clients` includes the replicas themselves.
        let has_other_clients = self
            .clients
            .iter()
            .any(|client| !self.answer.contains(client));
        if !has_other_clients {
            return None;
        }
        let replicas = failed.scope().resolve(name, self.index)?;
        if !replicas
            .iter()
            .any(|replica| replica.registration.health.is_ready())
        {
            return None;
        }
        Some(Problem::warning(
            Code::NameShadowed,
            full_name(name, failed.namespace()),
            format!(
                "Docker resolves {name} to {} on this host, which is {}",
                shown(failed),
                failed.registration.health
            ),
            format!(
                "repair or stop that replica, or {}, which leaves it out",
                self.advice(failed)
            ),
        ))
    }

    /// Reports a client that gets an answer only because one of several projects with the name runs
    /// on its host.
    fn ambiguous(&self) -> Option<Problem> {
        let Self { name, network, .. } = self;
        // The router answers an ambiguous name with no container.
        if !self.expected().any(|answer| answer.is_empty()) {
            return None;
        }
        let local = self.answer.first()?;
        Some(Problem::warning(
            Code::NamePartial,
            full_name(name, local.namespace()),
            format!(
                "on the network {network}, Docker resolves {name} to {}, but several projects have \
                 one",
                shown(local)
            ),
            format!("from outside its project, {}", self.advice(local)),
        ))
    }
}
