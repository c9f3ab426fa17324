//! Validates the names and labels of the local containers. `record.rs` puts them into our
//! record, and `index.rs` reads those of all hosts.

use std::collections::BTreeSet;

use weft_api::{
    ApiError, ContainerLabels, NAMES_LIMIT, Registration, alias_name, best_name_first,
    container_name, dns_name, full_name, parse_full_name, split_name,
};
use weft_fastpath::MacAddr;
use weft_gossip::{Mesh, PeerName, RecordEntries};

use super::attachments::Attachment;
use super::entries::{Container, Registered};

/// The names of one container.
pub(crate) type Names = BTreeSet<String>;

/// An upper bound on the bytes that encode the length of a string.
const LENGTH_PREFIX: usize = 3;

/// Returns a registration without the names that are malformed or exceed the limit.
pub(super) fn usable(mut registration: Registration) -> Registration {
    let is_valid = |name: &String| dns_name(name).as_ref() == Some(name);
    let is_alias = |name: &String| alias_name(name).as_ref() == Some(name);
    registration.aliases.retain(is_alias);
    registration.aliases.truncate(Registration::ALIAS_LIMIT);
    registration.network_only.retain(is_valid);
    registration.network_only.truncate(NAMES_LIMIT);
    registration.network = registration.network.filter(is_valid);
    registration.networks.retain(is_valid);
    registration.networks.truncate(Registration::NETWORK_LIMIT);
    registration.container = registration.container.filter(is_valid);
    registration
}

/// Reads the usable part of a container's registration from a record.
pub(super) fn registered(entries: &RecordEntries, mac: MacAddr) -> Registered {
    let entry: Registered = entries.get(&mac).readable().unwrap_or_default();
    Registered {
        registration: usable(entry.registration),
        ..entry
    }
}

/// Validates the container names given in an API call: their number, their syntax, and that they
/// share one namespace.
pub(crate) fn checked(names: &[String]) -> Result<Names, ApiError> {
    if names.len() > NAMES_LIMIT {
        return Err(ApiError::usage(format!(
            "a container can have at most {NAMES_LIMIT} names"
        )));
    }
    let malformed = |name: &String| {
        let shown: String = name
            .chars()
            .take(80)
            .flat_map(char::escape_default)
            .collect();
        ApiError::usage(format!(
            "'{shown}' is not a valid container name: use 1 to 63 letters, digits, hyphens and \
             underscores"
        ))
    };
    let parsed = names
        .iter()
        .map(|name| parse_full_name(name).ok_or_else(|| malformed(name)));
    let names: Names = parsed.collect::<Result<_, _>>()?;
    let expected = namespace(&names);
    match names.iter().find(|name| split_name(name).1 != expected) {
        Some(name) => Err(ApiError::usage(format!(
            "'{name}' is in another namespace: all names of a container must share one namespace"
        ))),
        None => Ok(names),
    }
}

/// Returns the namespace of the container with these full names.
pub(crate) fn namespace<'a>(names: impl IntoIterator<Item = &'a String>) -> Option<&'a str> {
    split_name(names.into_iter().next()?).1
}

/// Returns the full name of the Compose service of which this is a one-off container, as from
/// `docker compose run`. Policies and an egress select the container by that name, but it is
/// neither in DNS nor a backend under it. An image's labels do not count, since a name also grants.
pub(crate) fn one_off_service(
    names: &Names,
    labels: &ContainerLabels,
    image_labels: &BTreeSet<String>,
) -> Option<String> {
    let own = |key: &str| labels.get(key).filter(|_| !image_labels.contains(key));
    own("com.docker.compose.oneoff").filter(|value| *value == "True")?;
    let service = container_name(own("com.docker.compose.service")?)?;
    Some(full_name(&service, Some(namespace(names)?)))
}

/// Returns the names that a router has published for one of its containers, with the aliases in the
/// same form.
pub(crate) fn published(mesh: &Mesh, peer: PeerName, mac: MacAddr) -> Vec<String> {
    let Some(entries) = mesh.record_entries(peer) else {
        return Vec::new();
    };
    let names = entries
        .get::<Container>(&mac)
        .readable()
        .map(|container| container.names)
        .unwrap_or_default();
    let aliases = registered(entries, mac).registration.aliases;
    let aliases = aliases
        .iter()
        .map(|alias| full_name(alias, namespace(&names)));
    let mut all = best_name_first(&names);
    all.extend(aliases.filter(|alias| !names.contains(alias)));
    all
}

/// Returns the size of a container's names and labels in the record, in bytes.
pub(super) fn size(container: &Attachment) -> usize {
    let labels = container
        .labels
        .iter()
        .flat_map(|(key, value)| [key, value]);
    let pod = container
        .pod_name()
        .into_iter()
        .flat_map(|pod| [&pod.namespace, &pod.name]);
    let network = container.pod.iter().map(|pod| &pod.network);
    let aliases = container
        .registration
        .aliases
        .iter()
        .chain(&container.registration.network);
    let texts = container
        .names
        .iter()
        .chain(aliases)
        .chain(&container.registration.network_only)
        .chain(&container.registration.networks)
        .chain(&container.registration.container)
        .chain(labels)
        .chain([&container.key.id])
        .chain(pod)
        .chain(network);
    texts.map(|text| LENGTH_PREFIX + text.len()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_its_own_labels_make_a_container_a_one_off_of_a_service() {
        let [one_off, service] =
            ["oneoff", "service"].map(|key| format!("com.docker.compose.{key}"));
        let service_of = |name: &str, is_one_off: &str, of_image: &[&String]| {
            let labels = [
                (one_off.clone(), is_one_off.into()),
                (service.clone(), "SMTP".into()),
            ];
            let of_image = of_image.iter().copied().cloned().collect();
            one_off_service(&[name.to_owned()].into(), &labels.into(), &of_image)
        };
        assert_eq!(service_of("job.edge", "True", &[]).unwrap(), "smtp.edge");
        assert_eq!(service_of("job.edge", "False", &[]), None);
        assert_eq!(service_of("job", "True", &[]), None);
        assert_eq!(service_of("job.edge", "True", &[&one_off]), None);
        assert_eq!(service_of("job.edge", "True", &[&service]), None);
    }

    #[test]
    fn a_refused_name_is_shown_with_what_is_allowed() {
        let error = checked(&["web".to_owned(), "web.example.com".to_owned()])
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("'web.example.com'") && error.contains("letters, digits"),
            "{error}"
        );
        let error = checked(&["db.bank".to_owned(), "db.shop".to_owned()])
            .unwrap_err()
            .to_string();
        assert!(error.contains("another namespace"), "{error}");
    }
}
