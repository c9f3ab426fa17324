//! The identities and addresses of the containers on other hosts, for the policies of
//! `weft policy apply`.
//!
//! Containers that no policy can tell apart share an identity (`fastpath/policy/src/identity.rs`),
//! so another replica only adds an address, and the policies need not be resolved again.

use weft_api::split_name;
use weft_policy::{AddressMap, Attributes, Identities, Object, Owner, namespace_of};

use crate::containers::index::{Difference, Listed, NameIndex};

/// The containers on other hosts, as the policies see them.
#[derive(Debug, Default)]
pub(super) struct RemoteContainers {
    pub(super) identities: Identities,
    pub(super) addresses: AddressMap,
    /// Whether there is a policy. Without one, no container is tracked.
    is_active: bool,
}

impl RemoteContainers {
    /// Sets the policies. Identities depend on the strings that the policies mention. If those
    /// change, all identities are discarded and rebuilt from `names`.
    pub(super) fn set_policies(&mut self, policies: &[Object], names: &NameIndex) {
        if policies.is_empty() {
            *self = Self::default();
            return;
        }
        let has_other_strings = self.identities.set_policies(policies);
        if has_other_strings || !self.is_active {
            self.is_active = true;
            self.addresses = AddressMap::default();
            for container in names.elsewhere() {
                self.add(container);
            }
        }
    }

    /// Follows a change on another host.
    pub(super) fn update(&mut self, difference: &Difference) {
        if self.is_active {
            // Add first, so that a changed container does not drop its identity in between.
            // Addresses are reference-counted, so one in both lists survives the removal.
            for container in &difference.added {
                self.add(container);
            }
            for container in &difference.removed {
                self.remove(container);
            }
        }
    }

    fn add(&mut self, container: &Listed) {
        let identity = self.identities.add(self.attributes(container));
        for address in &container.named.addresses {
            self.addresses.insert(*address, Owner::Identity(identity));
        }
    }

    fn remove(&mut self, container: &Listed) {
        let Some(identity) = self.identities.find(&self.attributes(container)) else {
            return;
        };
        self.identities.remove(identity);
        for address in &container.named.addresses {
            self.addresses.remove(*address, Owner::Identity(identity));
        }
    }

    fn attributes(&self, container: &Listed) -> Attributes {
        let Listed { labels, named, .. } = container;
        let all = labels.iter().chain(container.built_in_labels());
        self.identities
            .attributes(namespace_of(named.namespace()), all, labels.ports())
    }
}

impl Listed {
    pub(super) fn built_in_labels(&self) -> impl Iterator<Item = (&str, &str)> {
        let names = self.named.names.iter().chain(&self.siblings.further);
        built_in_labels(self.id.as_deref(), names)
    }
}

/// Returns the labels that every container has: `id`, and `name` for each of its names, with and
/// without the namespace.
pub(super) fn built_in_labels<'a>(
    id: Option<&'a str>,
    names: impl Iterator<Item = &'a String>,
) -> impl Iterator<Item = (&'a str, &'a str)> {
    let names = names.flat_map(|full| [("name", split_name(full).0), ("name", full.as_str())]);
    names.chain(id.map(|id| ("id", id)))
}
