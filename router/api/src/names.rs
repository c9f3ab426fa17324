//! Container names for DNS service discovery.
//!
//! A name belongs to a *namespace*: the container's Compose project or Kubernetes namespace, or the
//! value of `--namespace`. The *full name* of `db` in the namespace `shop` is `db.shop`. Routers
//! store and gossip only full names, so names in different namespaces never collide. Other DNS
//! names, such as `xmpp.meet.example`, are in a [`Registration`].

use std::collections::BTreeSet;
use std::path::Path;

use serde::{Deserialize, Serialize};
pub use weft_policy::DNS_ADDRESS;

use crate::{Attachment, DOCKER_NETNS, Health};

/// The domain of the containers' names: the container `web` is `web.weft.internal`.
pub const DNS_DOMAIN: &str = "weft.internal";

/// The longest label of a domain name, in bytes (RFC 1035).
const LABEL_LIMIT: usize = 63;

/// The longest domain name, in bytes, without the final dot (RFC 1035).
const DOMAIN_LIMIT: usize = 253;

/// The most full names that a container can have.
pub const NAMES_LIMIT: usize = 32;

/// What a runtime adds to a container's full names: its aliases, its health and its networks. All
/// names are in the form that [`dns_name`] returns.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Registration {
    /// At most [`Self::ALIAS_LIMIT`] DNS names or [wildcards](alias_name), without the namespace.
    /// Reverse lookups prefer them, in this order. They may repeat the container's other names.
    pub aliases: Vec<String>,
    /// The name of the runtime's network. The containers of one network resolve each other's names
    /// across namespaces.
    pub network: Option<String>,
    /// The full names that resolve only inside `network`, each without its namespace: those that
    /// came from a host name or an alias of the runtime.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub network_only: Vec<String>,
    /// Whether the container should get new clients.
    pub health: Health,
    /// Whether all networks of the container are internal. The router then forwards none of its DNS
    /// queries and, on private networks, none of its packets.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_internal: bool,
    /// Whether `network` is private: it takes connections only from the containers on it. All other
    /// networks together form the *shared* network.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_private: bool,
    /// All networks of the container, `network` among them, in the runtime's order. Empty if it has
    /// only one. At most [`Self::NETWORK_LIMIT`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub networks: Vec<String>,
    /// Whether `network` is private, and another network of the container is not.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub also_shared: bool,
    /// The runtime's ID of a container with several networks. It has an attachment for each, and
    /// they all have this value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub container: Option<String>,
}

impl Registration {
    /// The most aliases that a container can have.
    pub const ALIAS_LIMIT: usize = 256;
    /// The most networks that a container can have.
    pub const NETWORK_LIMIT: usize = 64;

    /// Returns the attachment's network, if that is private.
    pub fn private_network(&self) -> Option<&str> {
        self.network.as_deref().filter(|_| self.is_private)
    }

    /// Returns all networks of the container, in the runtime's order.
    pub fn container_networks(&self) -> &[String] {
        if self.networks.is_empty() {
            self.network.as_slice()
        } else {
            &self.networks
        }
    }

    /// Returns the position of `network` among the container's networks.
    pub fn position(&self) -> usize {
        let mut networks = self.networks.iter();
        let position = networks.position(|one| Some(one) == self.network.as_ref());
        position.unwrap_or_default()
    }

    /// Whether the container is on the shared network, by this attachment or another.
    pub fn is_on_shared(&self) -> bool {
        self.private_network().is_none() || self.also_shared
    }
}

/// All names that a runtime has for a container, split into its full names and the fields of its
/// `Registration`.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct RuntimeNames {
    /// The full names, which policies and VIPs can select.
    pub full: BTreeSet<String>,
    /// See [`Registration::aliases`].
    pub aliases: Vec<String>,
    /// See [`Registration::network_only`].
    pub network_only: Vec<String>,
    /// The names that are no DNS names, or exceed the limits.
    pub unusable: BTreeSet<String>,
}

/// Which argument of [`RuntimeNames::new`] a name comes from.
#[derive(Clone, Copy, PartialEq)]
enum Origin {
    Own,
    Other,
}

impl RuntimeNames {
    /// The most characters of a malformed name that are kept.
    const SHOWN_LENGTH: usize = 100;

    /// Divides the names of a container in `namespace`. Reverse lookups prefer its `own` names,
    /// such as its host name, in their order. `others` are the rest, such as its network aliases.
    pub fn new<'a>(
        own: impl IntoIterator<Item = &'a str>,
        others: impl IntoIterator<Item = &'a str>,
        namespace: Option<&str>,
    ) -> Self {
        let mut names = Self::default();
        for name in own {
            names.add(name, namespace, Origin::Own);
        }
        for name in others {
            names.add(name, namespace, Origin::Other);
        }

        let kept = names.aliases.len().min(Registration::ALIAS_LIMIT);
        names.unusable.extend(names.aliases.drain(kept..));
        names
    }

    fn add(&mut self, given: &str, namespace: Option<&str>, origin: Origin) {
        let Some(name) = alias_name(given) else {
            let shown = given.chars().take(Self::SHOWN_LENGTH).collect();
            self.unusable.insert(shown);
            return;
        };
        let name = without_domain(&name);
        let full = container_name(name)
            .map(|name| full_name(&name, namespace))
            .filter(|full| self.full.len() < NAMES_LIMIT || self.full.contains(full));

        // What cannot be a full name still resolves as an alias. Own names are always aliases,
        // because reverse lookups need their order, which the set `full` loses.
        let is_alias = origin == Origin::Own || full.is_none();
        if is_alias && self.aliases.iter().all(|known| known != name) {
            self.aliases.push(name.to_owned());
        }
        self.full.extend(full);
    }

    /// Confines all full names to the container's network, except those in `proper`: its name, its
    /// ID and its service.
    #[must_use]
    pub fn confine_except(mut self, proper: &[Option<&str>]) -> Self {
        let is_proper = |name: &str| {
            proper
                .iter()
                .flatten()
                .any(|proper| proper.eq_ignore_ascii_case(name))
        };
        let short = self.full.iter().map(|full| split_name(full).0);
        self.network_only = short
            .filter(|name| !is_proper(name))
            .map(str::to_owned)
            .collect();
        self
    }
}

/// Returns the value of [`Registration::network`] for a runtime's network. A name that is no DNS
/// name is hashed.
pub fn network_name(network: &str) -> String {
    dns_name(network).unwrap_or_else(|| format!("network-{:016x}", fnv1a(network)))
}

/// Returns the namespace of a Compose project. A name that is no DNS label is hashed.
pub fn project_namespace(project: &str) -> String {
    container_name(project).unwrap_or_else(|| format!("project-{:016x}", fnv1a(project)))
}

/// The 64-bit FNV-1a hash. Unlike the standard library's, it is the same in every build.
fn fnv1a(text: &str) -> u64 {
    text.bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
    })
}

/// Returns a domain name in lowercase and without a final dot. `None` unless it has at most 253
/// bytes, in labels of 1 to 63 letters, digits, hyphens and underscores.
pub fn dns_name(name: &str) -> Option<String> {
    let name = name.strip_suffix('.').unwrap_or(name);
    (name.len() <= DOMAIN_LIMIT && name.split('.').all(is_label)).then(|| name.to_ascii_lowercase())
}

/// Like [`dns_name`], but also accepts a wildcard such as `*.apps.example`. That needs two labels,
/// so that it cannot hide a whole top-level domain, and must lie outside [`DNS_DOMAIN`].
pub fn alias_name(name: &str) -> Option<String> {
    let Some(domain) = name.strip_prefix("*.") else {
        return dns_name(name);
    };
    let wildcard = format!("*.{}", dns_name(domain).filter(|one| one.contains('.'))?);
    (wildcard.len() <= DOMAIN_LIMIT && without_domain(&wildcard) == wildcard).then_some(wildcard)
}

/// Returns the name or wildcard of a machine as it is stored.
///
/// # Errors
/// Says what to write instead.
pub fn machine_name(name: &str) -> Result<String, &'static str> {
    let Some(valid) = alias_name(name) else {
        return Err(if name.contains('*') {
            "a wildcard is '*.' before two or more labels outside weft.internal, as in \
             '*.apps.example'"
        } else {
            "use labels of 1 to 63 letters, digits, hyphens and underscores, between dots"
        });
    };
    let name = without_domain(&valid);
    let last = name.rsplit('.').next().unwrap_or_default();
    if last.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err("a name cannot end in a number; the name comes first, and then its address");
    }
    let is_reverse = name.ends_with("in-addr.arpa") || name.ends_with("ip6.arpa");
    if is_reverse || name == DNS_DOMAIN || without_domain(name) != name {
        return Err("that zone is reserved; choose another name");
    }
    Ok(name.to_owned())
}

/// Names are stored relative to the domain, so `web.weft.internal` is the same as `web`.
fn without_domain(name: &str) -> &str {
    let before = name.strip_suffix(DNS_DOMAIN);
    before.and_then(|one| one.strip_suffix('.')).unwrap_or(name)
}

fn is_label(label: &str) -> bool {
    let letter = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    (1..=LABEL_LIMIT).contains(&label.len()) && label.bytes().all(letter)
}

/// Validates a container name and returns it in lowercase. `None` unless it is a single DNS label
/// of letters, digits, hyphens and underscores, without a hyphen at either end.
pub fn container_name(name: &str) -> Option<String> {
    (is_label(name) && !name.starts_with('-') && !name.ends_with('-'))
        .then(|| name.to_ascii_lowercase())
}

/// Returns the default name of a container: the name of its network namespace, if that is in
/// `/run/netns`.
pub fn default_name(netns: &Path) -> Option<String> {
    if netns.parent() != Some(Path::new(crate::netns::NAMES)) {
        return None;
    }
    container_name(netns.file_name()?.to_str()?)
}

/// Returns the full name of a container: `NAME.NAMESPACE`, or only `NAME` if it is in no namespace.
pub fn full_name(name: &str, namespace: Option<&str>) -> String {
    match namespace {
        Some(namespace) => format!("{name}.{namespace}"),
        None => name.to_owned(),
    }
}

/// Splits a full name into the name and its namespace.
pub fn split_name(full: &str) -> (&str, Option<&str>) {
    match full.split_once('.') {
        Some((name, namespace)) => (name, Some(namespace)),
        None => (full, None),
    }
}

/// Returns a full name in lowercase; `None` unless [`container_name`] accepts both its parts.
pub fn parse_full_name(full: &str) -> Option<String> {
    full.splitn(2, '.')
        .all(|part| container_name(part).is_some())
        .then(|| full.to_ascii_lowercase())
}

/// Sorts the full names of a container so that the one by which people know it comes first: the
/// shortest that is not a Docker ID. A Compose container has three names: those of its service and
/// of the container, and its ID.
pub fn best_name_first(names: impl IntoIterator<Item = impl Into<String>>) -> Vec<String> {
    let mut names: Vec<String> = names.into_iter().map(Into::into).collect();
    names.sort_by_key(|name| (is_short_id(split_name(name).0), name.len()));
    names
}

/// Whether a name has the form in which Docker and Podman display the ID of a container.
pub fn is_short_id(name: &str) -> bool {
    name.len() == 12 && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

impl Attachment {
    /// Whether Docker has attached the container.
    pub fn is_docker(&self) -> bool {
        self.netns.starts_with(DOCKER_NETNS)
    }

    /// Returns what to call the container in a message: the name that its runtime knows it by, else
    /// the path of its network namespace, else its id. One in `/run/netns` goes by that path even
    /// if it has a name, unless it is a pod.
    pub fn display_name(&self) -> String {
        match (&self.pod, self.names.first()) {
            (Some(pod), _) => pod.to_string(),
            (None, Some(name)) if !self.netns.starts_with(crate::netns::NAMES) => name.clone(),
            (None, _) if self.netns.is_empty() => self.id.clone(),
            (None, _) => self.netns.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_service_name_comes_first_and_the_docker_id_last() {
        let names = best_name_first([
            "0c97fabc4ac4.shop",
            "recommendations.shop",
            "shop-recommendations-1.shop",
        ]);
        assert_eq!(
            names,
            [
                "recommendations.shop",
                "shop-recommendations-1.shop",
                "0c97fabc4ac4.shop"
            ]
        );
    }

    #[test]
    fn only_a_namespace_that_ip_netns_knows_gives_its_name() {
        assert_eq!(
            default_name("/run/netns/C1".as_ref()).as_deref(),
            Some("c1")
        );
        for other in [
            "/proc/7/ns/net",
            "/run/docker/netns/1234",
            "/run/netns/c.1",
            "ping-7",
            "",
        ] {
            assert_eq!(default_name(other.as_ref()), None, "{other}");
        }
    }

    #[test]
    fn a_machine_has_a_name_or_a_wildcard_of_two_labels() {
        for (given, stored) in [
            ("NAS.weft.internal.", "nas"),
            ("nas.home.arpa", "nas.home.arpa"),
            ("*.Apps.example.", "*.apps.example"),
        ] {
            assert_eq!(machine_name(given).as_deref(), Ok(stored));
        }
        let wildcards = [
            "*",
            "*.com",
            "a.*.org",
            "*a.b.org",
            "*.*.a.org",
            "*.weft.internal",
        ];
        let others = ["", "a b", "192.0.2.1", "weft.internal", "1.10.in-addr.arpa"];
        for bad in wildcards.into_iter().chain(others) {
            assert!(machine_name(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_name_is_one_lowercase_label() {
        assert_eq!(container_name("Web-1").as_deref(), Some("web-1"));
        assert_eq!(container_name("my_app").as_deref(), Some("my_app"));
        for bad in [
            "",
            "web.example",
            "-web",
            "web-",
            "web 1",
            "wéb",
            &"x".repeat(64),
        ] {
            assert_eq!(container_name(bad), None, "{bad}");
        }
    }
}
