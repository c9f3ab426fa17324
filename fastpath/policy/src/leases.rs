//! Adds the addresses that routers gossip to policies that were resolved from the Kubernetes API.
//!
//! The API server says which labels a pod has and where it is scheduled. It learns the pod's
//! address only after the pod has started, and never learns a node's bridge address. The routers
//! know both, from their leases: each router lists the addresses in use on its host in its gossiped
//! record.
//!
//! - The leased address of a pod that is scheduled on the router's node belongs to that pod.
//! - That of any other pod, such as one of another cluster, belongs to the group [`UNKNOWN_PODS`],
//!   which only `Deny` rules use.
//! - That of a node's bridge belongs to the node, and to the IP blocks that match the node.
//!
//! An address in a pod's status counts until a reachable router contradicts it. That covers the
//! pods that have no lease because another network plugin has connected them, as during a
//! migration.

mod bridges;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::addresses::{AddressMap, Owner};
use crate::identity::Identity;
use crate::model::Policies;

/// The name of the group of the pods that the API server does not list. [`PodIndex::fill`] gives it
/// an endpoint.
pub(crate) const UNKNOWN_PODS: &str = "unknown pods";

/// A Kubernetes node that runs a router.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Node {
    /// The name of the node's [`Endpoint`](crate::Endpoint).
    pub name: String,
    /// The peer name of its router.
    pub peer: String,
    /// The pods that are scheduled on it and have an endpoint of their own, as `NAMESPACE/NAME`.
    pub pods: BTreeSet<String>,
}

/// A pod on another node. It has no entry of its own in `Policies::endpoints`, but shares that of
/// its identity: the pods that no policy can tell apart (see `identity.rs`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemotePod {
    /// `NAMESPACE/NAME`.
    pub name: Arc<str>,
    /// Its identity.
    pub identity: Identity,
    /// The peer name of the router on its node; `None` if the node has none.
    pub peer: Option<Box<str>>,
    /// The addresses in its status.
    pub addresses: Box<[IpAddr]>,
}

/// Changes to the pods on other nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PodChanges {
    /// The new and the changed pods.
    pub updated: Vec<RemotePod>,
    /// The pods that are gone, as `NAMESPACE/NAME`.
    pub deleted: Vec<Arc<str>>,
}

impl PodChanges {
    /// Returns the number of pods that change.
    pub fn count(&self) -> usize {
        self.updated.len() + self.deleted.len()
    }
}

/// The addresses in use behind one router, according to its record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Leases {
    /// Whether the router is reachable. If it is not, the API server may know better.
    pub is_current: bool,
    /// The user of each address.
    pub addresses: BTreeMap<IpAddr, Lessee>,
}

/// What uses an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lessee {
    /// The pod with this `NAMESPACE/NAME`.
    Pod(String),
    /// The host itself.
    Bridge,
    /// Anything else, which may be a pod whose name the router does not know.
    Unnamed,
}

/// What the API server says about a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
struct KnownPod {
    owner: Owner,
    peer: Option<Box<str>>,
    addresses: Box<[IpAddr]>,
}

/// The names of pods or of peers, by address.
#[derive(Debug, Default)]
struct NamesByAddress(BTreeSet<(IpAddr, Arc<str>)>);

impl NamesByAddress {
    fn get(&self, address: IpAddr) -> impl Iterator<Item = &str> {
        let following = self.0.range((address, Arc::default())..);
        following
            .take_while(move |(other, _)| *other == address)
            .map(|(_, name)| &**name)
    }

    fn insert(&mut self, address: IpAddr, name: &Arc<str>) {
        self.0.insert((address, Arc::clone(name)));
    }

    fn remove(&mut self, address: IpAddr, name: &Arc<str>) {
        self.0.remove(&(address, Arc::clone(name)));
    }
}

/// The pods and leases of a cluster, and the owner of each address. A change revisits only the
/// addresses that it names.
#[derive(Debug, Default)]
pub struct PodIndex {
    pods: BTreeMap<Arc<str>, KnownPod>,
    /// The pods that have an endpoint of their own. `weft-kube` gives one to each local pod.
    listed: BTreeSet<Arc<str>>,
    /// The pods that have an address in their status.
    reporters: NamesByAddress,
    /// The leases by peer name.
    leases: BTreeMap<Arc<str>, Leases>,
    /// The peers that have a lease for an address. `set_leases` keeps this in step with `leases`,
    /// so `users` can index that without a check.
    lessors: NamesByAddress,
    /// The bridge addresses by peer name.
    bridges: BTreeMap<String, Vec<IpAddr>>,
    /// The addresses of this host's containers, with the endpoint of each container that has one.
    local: BTreeMap<IpAddr, Vec<Option<u32>>>,
    /// The owners of each address, derived from the fields above.
    pub addresses: AddressMap,
}

impl PodIndex {
    /// Replaces the pods that have an endpoint of their own in `policies`.
    pub fn set_endpoints(&mut self, policies: &Policies, nodes: &[Node]) {
        let scheduled = nodes
            .iter()
            .flat_map(|node| node.pods.iter().map(|pod| (pod, node.peer.as_str())));
        let peers: BTreeMap<&String, &str> = scheduled.collect();
        let nodes: BTreeSet<&String> = nodes.iter().map(|node| &node.name).collect();
        let mut gone = std::mem::take(&mut self.listed);
        for (endpoint, index) in policies.endpoints.iter().zip(0..) {
            if nodes.contains(&endpoint.name) || Identity::of(endpoint).is_some() {
                continue;
            }
            let name = Arc::from(endpoint.name.as_str());
            let pod = KnownPod {
                owner: Owner::Endpoint(index),
                peer: peers.get(&endpoint.name).copied().map(Box::from),
                addresses: endpoint.addresses.iter().copied().collect(),
            };
            self.set_pod(&name, Some(pod));
            gone.remove(&name);
            self.listed.insert(name);
        }
        for name in gone {
            self.set_pod(&name, None);
        }
    }

    /// Changes the pods on other nodes. Returns the changes that had an effect. Pods with an
    /// endpoint of their own are left to [`Self::set_endpoints`].
    pub fn update(&mut self, changes: &PodChanges) -> PodChanges {
        let mut effective = PodChanges::default();
        for name in &changes.deleted {
            if self.listed.contains(name) {
                continue;
            }
            if self.set_pod(name, None) {
                effective.deleted.push(Arc::clone(name));
            }
        }
        for pod in &changes.updated {
            if self.listed.contains(&pod.name) {
                continue;
            }
            let known = KnownPod {
                owner: Owner::Identity(pod.identity),
                peer: pod.peer.clone(),
                addresses: pod.addresses.clone(),
            };
            if self.set_pod(&pod.name, Some(known)) {
                effective.updated.push(pod.clone());
            }
        }
        effective
    }

    /// Replaces all pods on other nodes. Returns the difference.
    pub fn replace(&mut self, pods: &[RemotePod]) -> PodChanges {
        let kept: BTreeSet<&Arc<str>> = pods.iter().map(|pod| &pod.name).collect();
        let deleted = self
            .pods
            .keys()
            .filter(|name| !kept.contains(name))
            .cloned()
            .collect();
        self.update(&PodChanges {
            updated: pods.to_vec(),
            deleted,
        })
    }

    /// Returns the pods on other nodes.
    pub fn remote_pods(&self) -> impl Iterator<Item = RemotePod> {
        self.pods.iter().filter_map(|(name, pod)| {
            let Owner::Identity(identity) = pod.owner else {
                return None;
            };
            Some(RemotePod {
                name: Arc::clone(name),
                identity,
                peer: pod.peer.clone(),
                addresses: pod.addresses.clone(),
            })
        })
    }

    /// Returns a pod that has this address in its status, if no other router has a lease for it.
    /// The index lacks the leases of local pods, so the caller must rule those out.
    pub fn unleased_pod(&self, address: IpAddr) -> Option<&str> {
        let pod = self.reporters.get(address).next()?;
        let is_leased = self.lessors.get(address).next().is_some();
        if is_leased { None } else { Some(pod) }
    }

    /// Replaces or removes a pod, and reassigns its old and new addresses. Returns whether the pod
    /// has changed.
    fn set_pod(&mut self, name: &Arc<str>, pod: Option<KnownPod>) -> bool {
        if self.pods.get(name) == pod.as_ref() {
            return false;
        }
        let mut affected = self.candidates(name);
        if let Some(old) = self.pods.remove(name) {
            for address in &old.addresses {
                self.reporters.remove(*address, name);
            }
        }
        if let Some(new) = pod {
            for address in &new.addresses {
                self.reporters.insert(*address, name);
            }
            self.pods.insert(Arc::clone(name), new);
        }
        affected.extend(self.candidates(name));
        for address in affected {
            self.assign(address);
        }
        true
    }

    /// Replaces the leases of a peer. Returns whether its bridge addresses have changed, which
    /// needs a new [`Self::fill`].
    pub fn set_leases(&mut self, peer: &str, leases: Leases) -> bool {
        let (name, old) = self
            .leases
            .remove_entry(peer)
            .unwrap_or_else(|| (peer.into(), Leases::default()));
        let differs = |address: &&IpAddr| {
            old.is_current != leases.is_current
                || old.addresses.get(address) != leases.addresses.get(address)
        };
        let affected: BTreeSet<IpAddr> = old
            .addresses
            .keys()
            .chain(leases.addresses.keys())
            .filter(differs)
            .copied()
            .collect();
        for address in &affected {
            if leases.addresses.contains_key(address) {
                self.lessors.insert(*address, &name);
            } else {
                self.lessors.remove(*address, &name);
            }
        }

        let bridges = leases
            .addresses
            .iter()
            .filter(|(_, lessee)| **lessee == Lessee::Bridge);
        let bridges: Vec<IpAddr> = bridges.map(|(address, _)| *address).collect();
        let old_bridges = self.bridges.remove(peer).unwrap_or_default();
        let bridges_changed = old_bridges != bridges;
        if !leases.addresses.is_empty() {
            self.bridges.insert(peer.to_owned(), bridges);
            self.leases.insert(name, leases);
        }
        for address in affected {
            self.assign(address);
        }
        bridges_changed
    }

    /// Gives an address to a container of this host, which may have an endpoint. A deleted pod may
    /// still list that address, and loses it.
    pub fn add_local(&mut self, address: IpAddr, endpoint: Option<u32>) {
        self.local.entry(address).or_default().push(endpoint);
        self.assign(address);
    }

    /// Undoes [`Self::add_local`].
    pub fn remove_local(&mut self, address: IpAddr, endpoint: Option<u32>) {
        let mut users = self.local.remove(&address).unwrap_or_default();
        if let Some(at) = users.iter().position(|one| *one == endpoint) {
            users.swap_remove(at);
        }
        if !users.is_empty() {
            self.local.insert(address, users);
        }
        self.assign(address);
    }

    /// Undoes every [`Self::add_local`].
    pub fn clear_local(&mut self) {
        for address in std::mem::take(&mut self.local).into_keys() {
            self.assign(address);
        }
    }

    /// Returns the addresses that a pod's status or its router gives it.
    fn candidates(&self, name: &str) -> BTreeSet<IpAddr> {
        let Some(pod) = self.pods.get(name) else {
            return BTreeSet::new();
        };
        let leases = pod.peer.iter().filter_map(|peer| self.leases.get(&**peer));
        let leases = leases.flat_map(|leases| &leases.addresses);
        let leased = leases.filter(|(_, lessee)| matches!(lessee, Lessee::Pod(own) if own == name));
        leased
            .map(|(address, _)| address)
            .chain(&pod.addresses)
            .copied()
            .collect()
    }

    /// Returns the pods that have an address, by the rules at the top of this module. `None` is an
    /// unknown pod.
    fn users(&self, address: IpAddr) -> Vec<Option<&str>> {
        let lease = |peer| (peer, &self.leases[peer].addresses[&address]);
        let leases: Vec<(&str, &Lessee)> = self.lessors.get(address).map(lease).collect();
        // There is normally one lease: the router passes only the winner of a duplicate address.
        let current = leases
            .iter()
            .rfind(|(peer, _)| self.leases[*peer].is_current);
        let peer_of = |pod: &str| self.pods.get(pod)?.peer.as_deref();

        // A pod's status counts unless a reachable router has the address on another node, or for
        // something else.
        let is_undisputed = |pod: &&str| {
            current.is_none_or(|(peer, lessee)| {
                peer_of(pod).is_none_or(|own| own == *peer) && lessee.may_be_pod(pod)
            })
        };
        let mut users: Vec<_> = self
            .reporters
            .get(address)
            .filter(is_undisputed)
            .map(Some)
            .collect();
        if users.is_empty() {
            for (peer, lessee) in leases {
                let Lessee::Pod(pod) = lessee else { continue };
                // A router can claim an address only for a pod of its own node.
                let is_scheduled_there = peer_of(pod) == Some(peer);
                users.push(is_scheduled_there.then_some(pod));
            }
        }
        users
    }

    /// Updates the owners of an address.
    fn assign(&mut self, address: IpAddr) {
        let owner = |user: Option<&str>| user.map_or(Owner::Unknown, |pod| self.pods[pod].owner);
        let new: BTreeSet<Owner> = match self.local.get(&address) {
            Some(local) => local
                .iter()
                .flatten()
                .copied()
                .map(Owner::Endpoint)
                .collect(),
            None => self.users(address).into_iter().map(owner).collect(),
        };
        let old: BTreeSet<Owner> = self.addresses.owners(address).collect();
        for owner in old.difference(&new) {
            self.addresses.remove(address, *owner);
        }
        for owner in new.difference(&old) {
            self.addresses.insert(address, *owner);
        }
    }

    /// Returns the `NAMESPACE/NAME` of the pod that has an address.
    pub fn name_of(&self, address: IpAddr) -> Option<&str> {
        self.users(address).into_iter().flatten().next()
    }

    /// Returns the addresses of the pod on another node that has this `NAMESPACE/NAME`.
    pub fn addresses_of(&self, name: &str) -> BTreeSet<IpAddr> {
        let mut addresses = self.candidates(name);
        addresses.retain(|address| {
            !self.listed.contains(name) && self.users(*address).contains(&Some(name))
        });
        addresses
    }

    /// Gives pods and nodes their addresses. The arguments are those of the last
    /// [`Self::set_endpoints`]. Endpoints and groups keep their indices.
    pub fn fill(&mut self, policies: &mut Policies, nodes: &[Node]) {
        // These addresses come from the pods' status. The undisputed ones are added again below.
        for endpoint in &mut policies.endpoints {
            if self.listed.contains(endpoint.name.as_str()) {
                endpoint.addresses.clear();
            }
        }

        let mut unknown = None;
        let mut groups = policies.groups.iter();
        if let Some(group) = groups.position(|group| group.name == UNKNOWN_PODS) {
            let endpoint = policies.add_endpoint(UNKNOWN_PODS.to_owned(), BTreeSet::new());
            policies.groups[group].members.insert(endpoint);
            unknown = Some(endpoint);
        }
        self.addresses.fill(policies, 0, unknown);
        bridges::add(policies, nodes, &self.bridges);
    }
}

impl Lessee {
    fn may_be_pod(&self, name: &str) -> bool {
        match self {
            Self::Pod(own) => own == name,
            Self::Bridge => false,
            Self::Unnamed => true,
        }
    }
}

#[cfg(test)]
mod tests;
