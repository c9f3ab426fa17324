//! The containers of all hosts, as their records describe them, indexed by name and by address.
//!
//! A *full name* includes the container's namespace, if it has one, and a *short name* does not. An
//! *exposed* host accepts connections at its bridge address, as after `weft expose`.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash};
use std::net::IpAddr;
use std::sync::Arc;

use weft_api::{Health, NAMES_LIMIT, OutOfRotation, parse_full_name, split_name};
use weft_dns::{Directory, Named, SiteId};
use weft_fastpath::MacAddr;
use weft_gossip::{PeerName, RecordEntries, RecordEntry};
use weft_policy::{PackedLabels, mark_image_labels};

use super::entries::{Container, Registered};
use super::names::{Names, one_off_service, registered};
use super::siblings::SiblingNames;
use crate::peers::entries::Endpoint;
use crate::peers::network::Network;

/// A container of any host that has a name or an id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Listed {
    pub(crate) mac: MacAddr,
    /// See [`hashes`]. While it stays the same, the container is not decoded again.
    hash: u64,
    pub(crate) id: Option<String>,
    /// Those of its image are [marked](mark_image_labels).
    pub(crate) labels: PackedLabels,
    pub(crate) siblings: SiblingNames,
    /// See [`one_off_service`].
    pub(crate) one_off_service: Option<String>,
    /// Shared with the DNS server.
    pub(crate) named: Arc<Named>,
    /// See [`Containers::can_serve`](super::Containers::can_serve).
    pub(crate) can_serve: bool,
}

impl Listed {
    /// Reads a container from the record of `peer`, which is untrusted input.
    fn read(peer: PeerName, mac: MacAddr, hash: u64, network: &Network) -> Option<Self> {
        let entries = network.mesh.record_entries(peer)?;
        let Container {
            names,
            id,
            labels,
            image_labels,
            ..
        } = entries.get(&mac).readable()?;
        if id.is_none() && names.is_empty() {
            return None;
        }
        let names: Names = names
            .iter()
            .take(NAMES_LIMIT)
            .filter_map(|name| parse_full_name(name))
            .collect();
        let Registered {
            registration,
            cannot_serve,
        } = registered(entries, mac);
        Some(Self {
            mac,
            hash,
            id,
            labels: PackedLabels::new(&mark_image_labels(&labels, &image_labels)),
            siblings: SiblingNames::default(),
            one_off_service: one_off_service(&names, &labels, &image_labels),
            named: Arc::new(Named {
                names: names.into_iter().collect(),
                registration,
                addresses: network.endpoint(peer, mac)?.addresses.into_iter().collect(),
                peer,
                site: site(peer, network),
                is_host: false,
            }),
            can_serve: !cannot_serve,
        })
    }

    /// Whether VIPs may send new clients to the container.
    pub(crate) fn is_backend(&self) -> bool {
        self.can_serve && self.named.registration.health.is_ready()
    }

    /// Says why this container on the host of `peer` gets no new clients; `None` if it does.
    pub(crate) fn out_of_rotation(
        &self,
        peer: PeerName,
        network: &Network,
    ) -> Option<OutOfRotation> {
        if network.is_lost(peer) {
            return Some(OutOfRotation::Unreachable);
        }
        if self.is_backend() {
            return None;
        }
        Some(match self.named.registration.health {
            // It is healthy but no backend, so its host says that it cannot serve.
            Health::Ready => OutOfRotation::Closed,
            Health::Starting => OutOfRotation::Starting,
            Health::Unhealthy => OutOfRotation::Unhealthy,
            Health::Paused => OutOfRotation::Paused,
            Health::Stopping => OutOfRotation::Stopping,
            Health::Unknown => OutOfRotation::Unknown,
        })
    }

    /// Returns the hashes under which [`NameIndex`] lists the container.
    fn keys(&self) -> impl Iterator<Item = u64> {
        let names = self.named.short_names().into_iter().map(key);
        names
            .chain(self.named.addresses.iter().map(key))
            .chain(self.named.namespace().map(namespace_key))
    }
}

/// The difference between two versions of a host's containers. A container that has changed is in
/// both lists.
#[derive(Debug, Default)]
pub(crate) struct Difference {
    pub(crate) added: Vec<Arc<Listed>>,
    pub(crate) removed: Vec<Arc<Listed>>,
}

/// The names of the containers on all hosts.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct NameIndex {
    me: PeerName,
    /// The containers of each host, sorted by MAC address.
    known: BTreeMap<PeerName, Vec<Arc<Listed>>>,
    /// The exposed hosts. Only DNS knows them, so no policy or VIP selects one by its name.
    hosts: BTreeMap<PeerName, Arc<Named>>,
    /// The containers by the hash of each short name, address and namespace. Copies of the names
    /// would double their memory.
    by_key: BTreeSet<(u64, PeerName, MacAddr)>,
}

impl NameIndex {
    pub(crate) fn new(me: PeerName) -> Self {
        Self {
            me,
            known: BTreeMap::new(),
            hosts: BTreeMap::new(),
            by_key: BTreeSet::new(),
        }
    }

    /// Reloads the containers of one host. Returns `None` if they are unchanged.
    pub(crate) fn update(&mut self, peer: PeerName, network: &Network) -> Option<Difference> {
        let before = self.known.remove(&peer).into_iter().flatten();
        let mut before: BTreeMap<MacAddr, Arc<Listed>> = before.map(|old| (old.mac, old)).collect();
        let current = |(mac, hash)| match before.get(&mac) {
            Some(old) if old.hash == hash => Some(Arc::clone(old)),
            _ => Listed::read(peer, mac, hash, network).map(Arc::new),
        };
        let mut after = Vec::from_iter(hashes(peer, network).into_iter().filter_map(current));
        join_siblings(&mut after);

        let mut difference = Difference::default();
        for new in &after {
            let old = before.remove(&new.mac);
            if !old.as_ref().is_some_and(|old| Arc::ptr_eq(old, new)) {
                difference.removed.extend(old);
                difference.added.push(Arc::clone(new));
            }
        }
        difference.removed.extend(before.into_values());
        if !after.is_empty() {
            self.known.insert(peer, after);
        }

        // A changed container is in both lists, so its old keys must go first.
        for old in &difference.removed {
            for key in old.keys() {
                self.by_key.remove(&(key, peer, old.mac));
            }
        }
        for new in &difference.added {
            self.by_key
                .extend(new.keys().map(|key| (key, peer, new.mac)));
        }

        let host = exposed_host(peer, network).map(Arc::new);
        let has_changed = self.hosts.get(&peer) != host.as_ref()
            || !difference.added.is_empty()
            || !difference.removed.is_empty();
        match host {
            Some(host) => self.hosts.insert(peer, host),
            None => self.hosts.remove(&peer),
        };
        has_changed.then_some(difference)
    }

    /// Returns the containers of one host.
    pub(crate) fn on(&self, peer: PeerName) -> impl Iterator<Item = &Listed> {
        self.known.get(&peer).into_iter().flatten().map(Arc::as_ref)
    }

    /// Returns what belongs in DNS: the containers of one host, and the host if it is exposed.
    pub(crate) fn for_dns(&self, peer: PeerName) -> Vec<Arc<Named>> {
        let serving = self
            .on(peer)
            .filter(|container| container.can_serve && !container.named.names.is_empty());
        serving
            .map(|container| &container.named)
            .chain(self.hosts.get(&peer))
            .cloned()
            .collect()
    }

    /// Returns the containers of all hosts.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Listed> {
        self.known.values().flatten().map(Arc::as_ref)
    }

    /// Returns all containers on other hosts.
    pub(crate) fn elsewhere(&self) -> impl Iterator<Item = &Listed> {
        self.known
            .keys()
            .filter(|peer| **peer != self.me)
            .flat_map(|peer| self.on(*peer))
    }

    /// Returns the containers that have a name, an address or a namespace with this hash. Hashes
    /// can collide, so the caller must compare the value itself.
    fn candidates(&self, key: u64) -> impl Iterator<Item = (PeerName, &Listed)> + Clone {
        let following = self
            .by_key
            .range((key, PeerName::from_u64(0), MacAddr::ZERO)..);
        following
            .take_while(move |(other, ..)| *other == key)
            .filter_map(|(_, peer, mac)| Some((*peer, self.get(*peer, *mac)?)))
    }

    /// Returns one container of a host.
    pub(crate) fn get(&self, peer: PeerName, mac: MacAddr) -> Option<&Listed> {
        let containers = self.known.get(&peer)?;
        let at = containers
            .binary_search_by_key(&mac, |container| container.mac)
            .ok()?;
        Some(&containers[at])
    }

    /// Returns the containers of any namespace that have this name or alias.
    fn with_short_name(&self, name: &str) -> impl Iterator<Item = &Listed> {
        let candidates = self.candidates(key(name)).map(|(_, container)| container);
        candidates.filter(move |container| container.named.short_names().contains(name))
    }

    /// Returns the containers on all hosts that have this full name, with one attachment of each.
    pub(crate) fn called(&self, name: &str) -> impl Iterator<Item = (PeerName, &Listed)> + Clone {
        let candidates = self.candidates(key(split_name(name).0));
        candidates.filter(move |(_, container)| {
            container.named.names.iter().any(|own| own == name) && container.siblings.leaves(name)
        })
    }

    /// Returns the containers on other hosts that have this full name.
    pub(crate) fn called_elsewhere(
        &self,
        name: &str,
    ) -> impl Iterator<Item = (PeerName, &Listed)> + Clone {
        self.called(name).filter(|(peer, _)| *peer != self.me)
    }

    /// Returns a container that has this address.
    pub(crate) fn at(&self, address: IpAddr) -> Option<&Listed> {
        self.all_at(address).next()
    }

    /// Returns the containers that have this address: several only during a move or a conflict.
    pub(crate) fn all_at(&self, address: IpAddr) -> impl Iterator<Item = &Listed> {
        let candidates = self.candidates(key(address)).map(|(_, one)| one);
        candidates.filter(move |one| one.named.addresses.contains(&address))
    }

    /// Whether a container on another host has this address.
    pub(crate) fn is_elsewhere(&self, address: IpAddr) -> bool {
        self.all_at(address).any(|one| one.named.peer != self.me)
    }

    /// Whether any container has this full name.
    pub(crate) fn has(&self, name: &str) -> bool {
        self.called(name).next().is_some()
    }

    /// Looks up a container name without its namespace, and returns the first matching full name.
    pub(crate) fn in_a_namespace(&self, name: &str) -> Option<&String> {
        let mut names = self
            .with_short_name(name)
            .flat_map(|container| &container.named.names);
        names.find(|known| split_name(known).0 == name)
    }
}

impl Directory for NameIndex {
    fn holders(&self, name: &str) -> impl Iterator<Item = &Named> {
        self.with_short_name(name)
            .filter(|container| container.can_serve)
            .map(|container| &*container.named)
    }

    fn has_namespace(&self, namespace: &str) -> bool {
        self.candidates(namespace_key(namespace))
            .any(|(_, container)| container.named.namespace() == Some(namespace))
    }
}

/// Tells each attachment of one host the names of its siblings. One that changes gets a new `Arc`.
fn join_siblings(attachments: &mut [Arc<Listed>]) {
    let mut containers = BTreeMap::<String, Vec<Arc<Named>>>::new();
    for one in &*attachments {
        if let Some(id) = &one.named.registration.container {
            let siblings = containers.entry(id.clone()).or_default();
            siblings.push(Arc::clone(&one.named));
        }
    }
    for one in attachments {
        let Named {
            registration,
            names,
            ..
        } = &*one.named;
        let id = registration.container.as_ref();
        let Some(all) = id.and_then(|id| containers.get(id)) else {
            continue;
        };
        let all = all.iter().map(|one| (&one.registration, &*one.names));
        let siblings = SiblingNames::new((registration, &**names), all);
        if one.siblings != siblings {
            Arc::make_mut(one).siblings = siblings;
        }
    }
}

/// Returns the DNS name of an exposed host, which is the first label of its nickname.
fn exposed_host(peer: PeerName, network: &Network) -> Option<Named> {
    let bridge = network.bridge(peer).filter(|bridge| bridge.is_exposed)?;
    // `Mesh::record` returns only the records of other routers.
    let record = network
        .mesh
        .record(peer)
        .unwrap_or(network.mesh.own_record());
    Some(Named {
        names: [parse_full_name(record.nickname.split('.').next()?)?].into(),
        addresses: bridge.addresses.into_iter().collect(),
        peer,
        site: site(peer, network),
        is_host: true,
        ..Named::default()
    })
}

fn namespace_key(namespace: &str) -> u64 {
    // The dot keeps a namespace apart from a container of the same name.
    key(('.', namespace))
}

fn key(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(value)
}

/// Returns the site of a router, which may be this one.
fn site(peer: PeerName, network: &Network) -> SiteId {
    let mesh = &network.mesh;
    let record = mesh.record(peer).unwrap_or(mesh.own_record());
    SiteId::of(&record.site)
}

/// Returns the containers on the host of `peer` (possibly this host), each with a hash of what
/// [`Listed::read`] reads.
fn hashes(peer: PeerName, network: &Network) -> BTreeMap<MacAddr, u64> {
    fn include<F: RecordEntry<Id = MacAddr>>(
        entries: &RecordEntries,
        hashes: &mut BTreeMap<MacAddr, u64>,
    ) {
        for (mac, value) in entries.encoded::<F>() {
            hashes
                .entry(mac)
                .and_modify(|hash| *hash = key((*hash, F::KIND, value)));
        }
    }

    if network.is_other_cluster(peer) {
        return BTreeMap::new();
    }
    let Some(entries) = network.mesh.record_entries(peer) else {
        return BTreeMap::new();
    };
    let seed = key(site(peer, network));
    // `macs` omits a MAC address that another host has won, and `include` adds none.
    let mut hashes = network.macs(peer).map(|mac| (mac, seed)).collect();
    include::<Endpoint>(entries, &mut hashes);
    include::<Container>(entries, &mut hashes);
    include::<Registered>(entries, &mut hashes);
    hashes
}
