//! Finds the names that Weft answers differently from the resolver of a runtime.

use weft_api::{Code, DNS_DOMAIN, Problem, best_name_first, is_short_id, split_name};
use weft_dns::Named;
use weft_fastpath::SecondaryInterfaces;

use super::Containers;
use super::index::NameIndex;

/// The most problems that `weft status` reports.
const REPORT_LIMIT: usize = 10;
/// The bridge of Podman's default network, which has no resolver.
const PODMAN_DEFAULT_BRIDGE: &str = "podman0";

/// Reports the aliases that Weft ignores.
pub(crate) fn problems(index: &NameIndex, containers: &Containers) -> Vec<Problem> {
    let local = index
        .on(containers.settings.me)
        .filter(|container| container.can_serve);
    let aliases = local.flat_map(|container| foreign_aliases(&container.named, index));
    aliases.take(REPORT_LIMIT).collect()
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
