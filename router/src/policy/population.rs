//! The identities and addresses of the containers on all hosts, for the policies of
//! `weft policy apply`.
//!
//! Containers that no policy can tell apart share an identity (`fastpath/policy/src/identity.rs`),
//! so another replica only adds an address, and the policies need not be resolved again.

use std::net::IpAddr;

use weft_api::split_name;
use weft_policy::{
    AddressMap, Attributes, Identities, Object, Owner, Pod, mark_image_labels, namespace_of,
};

use super::Workloads;
use crate::containers::index::Listed;
use crate::containers::names::{namespace, one_off_service};
use crate::containers::snapshot::LocalContainer;

/// A container as the policies see it, on this host or on another.
pub(super) trait Selectable {
    /// Returns what the policies can see of it; `None` if they must not select it.
    fn attributes(&self, population: &Population) -> Option<Attributes>;
    fn addresses(&self) -> impl Iterator<Item = IpAddr>;
}

/// The containers of the cluster.
#[derive(Debug, Default)]
pub(super) struct Population {
    pub(super) identities: Identities,
    pub(super) addresses: AddressMap,
    /// Whether there is a policy. Without one, no container is tracked.
    is_active: bool,
    /// Whether pods have the policies of Kubernetes. Any admin can apply a policy, which must not
    /// override those.
    has_kubernetes: bool,
}

impl Population {
    /// Sets the policies. Identities depend on the strings that the policies mention. If those
    /// change, all identities are discarded and rebuilt from `workloads`.
    pub(super) fn set_policies(
        &mut self,
        policies: &[Object],
        workloads: &Workloads<'_>,
        has_kubernetes: bool,
    ) {
        if policies.is_empty() || self.has_kubernetes != has_kubernetes {
            *self = Self::default();
        }
        if policies.is_empty() {
            return;
        }
        let has_other_strings = self.identities.set_policies(policies);
        if has_other_strings || !self.is_active {
            self.is_active = true;
            self.has_kubernetes = has_kubernetes;
            self.addresses = AddressMap::default();
            self.update([], workloads.here.iter().map(|one| &***one));
            self.update([], workloads.names.elsewhere());
        }
    }

    /// Follows a change on any host. A container that has changed is in both lists.
    pub(super) fn update<'a, C: Selectable + 'a>(
        &mut self,
        removed: impl IntoIterator<Item = &'a C>,
        added: impl IntoIterator<Item = &'a C>,
    ) {
        if !self.is_active {
            return;
        }
        // Add first, so that a changed container does not drop its identity in between. Addresses
        // are reference-counted, so one in both lists survives the removal.
        for container in added {
            let Some(attributes) = container.attributes(self) else {
                continue;
            };
            let owner = Owner::Identity(self.identities.add(attributes));
            for address in container.addresses() {
                self.addresses.insert(address, owner);
            }
        }
        for container in removed {
            let attributes = container.attributes(self);
            let Some(identity) = attributes.and_then(|one| self.identities.find(&one)) else {
                continue;
            };
            self.identities.remove(identity);
            for address in container.addresses() {
                self.addresses.remove(address, Owner::Identity(identity));
            }
        }
    }

    /// Returns a container's index among the endpoints of the resolved policies.
    pub(super) fn endpoint(&self, container: &impl Selectable) -> Option<u32> {
        if !self.is_active {
            return None;
        }
        let identity = self.identities.find(&container.attributes(self)?)?;
        self.addresses.endpoint_of(identity)
    }
}

impl Selectable for Listed {
    fn attributes(&self, population: &Population) -> Option<Attributes> {
        let Self { labels, named, .. } = self;
        let all = labels.iter().chain(self.built_in_labels());
        let namespace = namespace_of(named.namespace());
        Some(
            population
                .identities
                .attributes(namespace, all, labels.ports()),
        )
    }

    fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.named.addresses.iter().copied()
    }
}

impl Selectable for LocalContainer {
    fn attributes(&self, population: &Population) -> Option<Attributes> {
        if population.has_kubernetes && self.attachment.pod_name().is_some() {
            return None;
        }
        let pod = pod(self);
        let labels = pod.labels.iter().flat_map(|(key, values)| {
            let values = values.iter();
            values.map(move |value| (key.as_str(), value.as_str()))
        });
        Some(
            population
                .identities
                .attributes(&pod.namespace, labels, pod.ports),
        )
    }

    fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.addresses.iter().copied()
    }
}

/// Describes a local container as a pod that policies can select.
pub(super) fn pod(container: &LocalContainer) -> Pod {
    let own = &container.attachment;
    let service = one_off_service(&own.names, &own.labels, &own.image_labels);
    let names = own
        .names
        .iter()
        .chain(&container.further_names)
        .chain(&service);
    let labels = mark_image_labels(&own.labels, &own.image_labels);
    Pod::container(
        own.key.id.clone(),
        namespace(&own.names),
        built_in_labels(Some(&own.key.id), names),
        &labels,
        container.addresses.clone(),
    )
}

impl Listed {
    pub(super) fn built_in_labels(&self) -> impl Iterator<Item = (&str, &str)> {
        let names = self.named.names.iter().chain(&self.siblings.further);
        built_in_labels(self.id.as_deref(), names.chain(&self.one_off_service))
    }
}

/// Returns the labels that every container has: `id`, and `name` for each of its names, with and
/// without the namespace.
fn built_in_labels<'a>(
    id: Option<&'a str>,
    names: impl Iterator<Item = &'a String>,
) -> impl Iterator<Item = (&'a str, &'a str)> {
    let names = names.flat_map(|full| [("name", split_name(full).0), ("name", full.as_str())]);
    names.chain(id.map(|id| ("id", id)))
}
