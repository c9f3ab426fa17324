//! The rule that says which containers a client means by a name. `docs/dns.md` has it as a table.
//!
//! A lookup has three results: `None` if the name is no container's, the containers, or an empty
//! list if it is ambiguous.
//!
//! A namespace is a group of containers, such as a Compose project, and a network is a Docker or
//! Podman network. "The domain" is `weft.internal`. The holders of a name are the containers that
//! have it as a name or an alias. A container with several networks is a holder on each.

use std::collections::BTreeMap;

use weft_api::Registration;

use super::Named;

/// The top-level domains that no namespace may shadow for other namespaces, besides the two-letter
/// country codes: those of RFC 1591, `arpa`, and those that private networks use (RFC 6762,
/// appendix G).
const PROTECTED_DOMAINS: [&str; 15] = [
    "com", "edu", "gov", "int", "mil", "net", "org", "arpa", "local", "intranet", "internal",
    "private", "corp", "home", "lan",
];

/// The containers among which names are looked up.
pub trait Directory {
    /// Returns the containers of all namespaces and networks that have this name or alias.
    fn holders(&self, name: &str) -> impl Iterator<Item = &Named>;

    /// Whether any container is in this namespace.
    fn has_namespace(&self, namespace: &str) -> bool;
}

/// Where a client's names are looked up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Scope<'a> {
    /// The client's namespace.
    pub namespace: Option<&'a str>,
    /// The names of the client's Docker or Podman networks, in the runtime's order.
    pub networks: &'a [String],
    /// The containers that it sees besides those on these networks.
    pub reach: Reach,
}

/// The containers to which a client can connect, besides those on its own networks. It gets no
/// answer with any other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reach {
    /// All: the client is a host.
    #[default]
    All,
    /// Those that are on no private network.
    Shared,
    /// None: all its networks are private.
    Private,
}

impl Reach {
    /// Returns the reach of a container.
    #[must_use]
    pub fn of(registration: &Registration) -> Self {
        if registration.is_on_shared() {
            Self::Shared
        } else {
            Self::Private
        }
    }
}

impl Scope<'_> {
    /// Looks up a lowercase name that lacks the domain.
    pub fn resolve<'d>(self, name: &str, directory: &'d impl Directory) -> Option<Vec<&'d Named>> {
        let Some(owner) = self.owner(name, directory) else {
            return self.unqualified(name, directory);
        };
        // The whole name may also be an alias with a dot. `db.shop` then counts only for a
        // container in the namespace `shop`, so that no other can capture that namespace's names.
        let is_owners_alias =
            |holder: &Named| holder.namespace() == Some(owner) && self.shares_network(holder);
        self.resolve_in_domain(name, directory)
            .or_else(|| self.select(name, directory, is_owners_alias))
    }

    /// Looks up a name as if no namespace owned it.
    pub(crate) fn unqualified<'d>(
        self,
        name: &str,
        directory: &'d impl Directory,
    ) -> Option<Vec<&'d Named>> {
        self.short(name, directory)
            .or_else(|| self.with_network(name, directory))
    }

    /// Looks up the part of a lowercase name before `weft.internal`, which is `NAME` or
    /// `NAME.NAMESPACE`.
    pub fn resolve_in_domain<'d>(
        self,
        name: &str,
        directory: &'d impl Directory,
    ) -> Option<Vec<&'d Named>> {
        let Some((name, namespace)) = name.rsplit_once('.') else {
            return self.short(name, directory);
        };
        self.select(name, directory, |holder| {
            holder.namespace() == Some(namespace)
        })
    }

    /// Returns the namespace to which a name without the domain belongs, if it is `NAME.NAMESPACE`.
    /// A namespace called `com` must not capture the external names of other namespaces.
    pub fn owner<'n>(self, name: &'n str, directory: &impl Directory) -> Option<&'n str> {
        let (_, suffix) = name.split_once('.')?;
        if self.namespace == Some(suffix) {
            return Some(suffix);
        }
        (!is_protected(suffix) && directory.has_namespace(suffix)).then_some(suffix)
    }

    /// Looks in the client's namespace, then on each of its networks, and last among the containers
    /// without a namespace.
    fn short<'d>(self, name: &str, directory: &'d impl Directory) -> Option<Vec<&'d Named>> {
        let in_namespace = |holder: &Named| {
            if self.namespace.is_none() || holder.namespace() != self.namespace {
                return false;
            }
            // From another network, a container is visible by its own names, but not by its
            // aliases.
            self.networks.is_empty() || self.shares_network(holder) || holder.is_called(name)
        };
        let without_namespace =
            |holder: &Named| holder.namespace().is_none() && holder.is_called(name);
        self.select(name, directory, in_namespace)
            .or_else(|| {
                self.networks
                    .iter()
                    .find_map(|network| self.on(network, name, directory))
            })
            .or_else(|| self.select(name, directory, without_namespace))
    }

    /// Looks up Docker's form `NAME.NETWORK`.
    fn with_network<'d>(self, name: &str, directory: &'d impl Directory) -> Option<Vec<&'d Named>> {
        self.networks.iter().find_map(|network| {
            let name = name.strip_suffix(network.as_str())?.strip_suffix('.')?;
            self.on(network, name, directory)
        })
    }

    fn on<'d>(
        self,
        network: &str,
        name: &str,
        directory: &'d impl Directory,
    ) -> Option<Vec<&'d Named>> {
        self.select(name, directory, |holder| holder.network() == Some(network))
    }

    /// Returns the position of a holder's network among those of the client.
    fn position(self, holder: &Named) -> Option<usize> {
        let network = holder.network()?;
        self.networks.iter().position(|own| own == network)
    }

    fn shares_network(self, holder: &Named) -> bool {
        self.position(holder).is_some()
    }

    fn sees(self, holder: &Named) -> bool {
        let is_in_reach = match self.reach {
            Reach::All => true,
            Reach::Shared => holder.registration.private_network().is_none(),
            Reach::Private => holder.is_host,
        };
        is_in_reach || self.shares_network(holder)
    }

    /// Returns the matching holders of a name, but never those of two namespaces or of two
    /// networks.
    fn select<'d>(
        self,
        name: &str,
        directory: &'d impl Directory,
        matches: impl Fn(&Named) -> bool,
    ) -> Option<Vec<&'d Named>> {
        let mut found: Vec<&Named> = directory
            .holders(name)
            .filter(|holder| self.sees(holder) && matches(holder))
            .collect();
        if found.is_empty() {
            return None;
        }

        // A container hides a host (`weft expose`) with the same name.
        if found.iter().any(|holder| !holder.is_host) {
            found.retain(|holder| !holder.is_host);
        }
        // Of several namespaces the client's own wins, or else the containers without one.
        if differ(found.iter().map(|holder| holder.namespace())) {
            let kept = self
                .namespace
                .filter(|own| found.iter().any(|holder| holder.namespace() == Some(own)));
            found.retain(|holder| holder.namespace() == kept);
        }
        // Of several networks only the client's first remains. Containers without one always stay.
        let first = found.iter().filter_map(|one| self.position(one)).min();
        if first.is_none() {
            keep_first_attachments(&mut found);
        }
        if differ(found.iter().filter_map(|holder| holder.network())) {
            let is_on_first = |holder| first.is_some() && self.position(holder) == first;
            found.retain(|holder| holder.network().is_none() || is_on_first(*holder));
        }
        Some(found)
    }
}

/// Whether a namespace of this name must leave the names in that domain to other namespaces.
pub(crate) fn is_protected(domain: &str) -> bool {
    let is_country = domain.len() == 2 && domain.bytes().all(|byte| byte.is_ascii_alphabetic());
    is_country || PROTECTED_DOMAINS.contains(&domain)
}

/// Keeps only the first holder of each container with several networks.
fn keep_first_attachments(found: &mut Vec<&Named>) {
    let mut first = BTreeMap::new();
    for &holder in &*found {
        if let Some(id) = &holder.registration.container {
            let position = holder.registration.position();
            let known = first.entry((holder.peer, id)).or_insert(position);
            *known = position.min(*known);
        }
    }
    found.retain(|&holder| {
        let id = holder.registration.container.as_ref();
        id.is_none_or(|id| first[&(holder.peer, id)] == holder.registration.position())
    });
}

/// Whether there are at least two different values.
fn differ<T: PartialEq>(mut values: impl Iterator<Item = T>) -> bool {
    let Some(first) = values.next() else {
        return false;
    };
    values.any(|value| value != first)
}

#[cfg(test)]
mod tests {
    use weft_api::RuntimeNames;
    use weft_gossip::PeerName;

    use super::*;
    use crate::Zone;

    /// Parses `NAMESPACE/NETWORK`, of which either may be empty.
    fn place(text: &str) -> [Option<&str>; 2] {
        let (namespace, network) = text.split_once('/').unwrap();
        [namespace, network].map(|part| Some(part).filter(|part| !part.is_empty()))
    }

    /// Parses `NAMESPACE/NETWORK NAME ALIAS...`.
    fn container(text: &str) -> Named {
        let words = Vec::from_iter(text.split(' '));
        let [namespace, network] = place(words[0]);
        let RuntimeNames {
            full,
            aliases,
            network_only,
            ..
        } = RuntimeNames::new([words[1]], words[2..].iter().copied(), namespace)
            .confine_except(&[Some(words[1])]);
        let network = network.map(str::to_owned);
        let registration = Registration {
            aliases,
            network,
            network_only,
            ..Registration::default()
        };
        Named {
            names: full.into_iter().collect(),
            registration,
            ..Named::default()
        }
    }

    /// Each query has a client, a name, and the positions of the containers in its answer.
    fn check(containers: &[&str], queries: &[(&str, &str, Option<&[usize]>)]) {
        let containers = Vec::from_iter(containers.iter().copied().map(container));
        let mut zone = Zone::default();
        zone.replace(PeerName::from_u64(1), containers.clone());
        for (client, name, expected) in queries {
            let [namespace, network] = place(client);
            let networks = Vec::from_iter(network.map(str::to_owned));
            let scope = Scope {
                namespace,
                networks: &networks,
                reach: Reach::Shared,
            };
            let found = match name.strip_suffix(".weft.internal") {
                Some(name) => scope.resolve_in_domain(name, &zone),
                None => scope.resolve(name, &zone),
            };
            let expected =
                expected.map(|all| Vec::from_iter(all.iter().map(|at| &containers[*at])));
            assert_eq!(found, expected, "{name} for {client}");
        }
    }

    #[test]
    fn the_namespace_comes_first_and_then_the_network_also_with_a_search_domain() {
        for name in ["db", "db.weft.internal"] {
            check(
                &["shop/back db", "blog/front a db", "/ db"],
                &[
                    ("shop/front", name, Some(&[0])),
                    ("/front", name, Some(&[1])),
                    ("wiki/wiki", name, Some(&[2])),
                ],
            );
        }
    }

    #[test]
    fn aliases_and_names_with_dots_stay_inside_their_network() {
        check(
            &[
                "/prod a db",
                "/staging b db cache example.com",
                "/staging c.example c",
                "shop/staging d api",
            ],
            &[
                ("/prod", "db", Some(&[0])),
                ("/prod", "b", Some(&[1])),
                ("/prod", "cache", None),
                ("/prod", "db.staging", None),
                ("/prod", "c.example", None),
                ("/", "example.com", None),
                ("shop/prod", "api", None),
                ("shop/", "api", Some(&[3])),
            ],
        );
    }

    #[test]
    fn an_answer_never_merges_two_namespaces_or_two_networks() {
        check(
            &[
                "shop/prod db",
                "shop/staging db",
                "blog/prod db",
                "/prod web",
                "/staging web",
            ],
            &[
                ("shop/staging", "db", Some(&[1])),
                ("blog/prod", "db.prod", Some(&[2])),
                ("/prod", "db.shop", Some(&[0])),
                ("/prod", "db", Some(&[])),
                ("/", "db.shop", Some(&[])),
                ("/other", "web", Some(&[])),
            ],
        );
    }

    #[test]
    fn no_alias_takes_a_qualified_name_even_while_its_container_is_stopped() {
        check(
            &[
                "bank/net db www.bank",
                "/net a db.bank api.bank api.gone",
                "/bank api",
            ],
            &[
                ("/net", "db.bank", Some(&[0])),
                ("/net", "www.bank", Some(&[0])),
                ("/net", "api.bank", None),
                ("/bank", "api.bank", None),
                ("/net", "api.gone.weft.internal", None),
            ],
        );
    }
}
