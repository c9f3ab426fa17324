//! The addresses of the endpoints, kept apart from the resolved policies because they change far
//! more often. An endpoint is an entry of `Policies::endpoints`: one pod, or an identity, which
//! stands for all pods that no policy can tell apart (see `identity.rs`).

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crate::identity::Identity;
use crate::model::Policies;

/// The endpoint to which an address belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Owner {
    /// A pod that the API server does not list.
    Unknown,
    /// The endpoint with this index.
    Endpoint(u32),
    /// The endpoint of this identity.
    Identity(Identity),
}

/// The owners of all addresses. [`Self::fill`] writes them into newly resolved policies, and
/// [`Self::apply_changes`] keeps those up to date.
#[derive(Debug, Default)]
pub struct AddressMap {
    /// How many pods of each owner have each address. That exceeds one only while an address moves.
    counts: BTreeMap<(IpAddr, Owner), u32>,
    /// The keys that `counts` has gained or lost since the policies were last written.
    changed: BTreeSet<(IpAddr, Owner)>,
    /// The endpoint index of each identity, in the policies that were last passed to `fill`.
    identities: BTreeMap<Identity, u32>,
    /// The endpoint index for unknown pods, and for identities that those policies lack.
    unknown: Option<u32>,
}

impl AddressMap {
    /// Adds the address of one pod.
    pub fn insert(&mut self, address: IpAddr, owner: Owner) {
        let count = self.counts.entry((address, owner)).or_default();
        *count += 1;
        if *count == 1 {
            self.toggle_change((address, owner));
        }
    }

    /// Removes the address of one pod.
    pub fn remove(&mut self, address: IpAddr, owner: Owner) {
        let Entry::Occupied(mut count) = self.counts.entry((address, owner)) else {
            return;
        };
        *count.get_mut() -= 1;
        if *count.get() == 0 {
            count.remove();
            self.toggle_change((address, owner));
        }
    }

    /// Records a gain or loss of `key`. It cancels an opposite change that is still pending.
    fn toggle_change(&mut self, key: (IpAddr, Owner)) {
        if !self.changed.remove(&key) {
            self.changed.insert(key);
        }
    }

    pub(crate) fn owners(&self, address: IpAddr) -> impl Iterator<Item = Owner> {
        // `Unknown` is the smallest owner, so the range begins at the first key of the address.
        let keys = self
            .counts
            .range((address, Owner::Unknown)..)
            .map(|(key, _)| *key);
        keys.take_while(move |(other, _)| *other == address)
            .map(|(_, owner)| owner)
    }

    /// Returns the indices of the endpoints that have an address.
    pub fn endpoints(&self, address: IpAddr) -> impl Iterator<Item = usize> {
        self.owners(address)
            .filter_map(|owner| self.endpoint(owner))
    }

    /// Returns the index of an identity's endpoint, in the policies that were last passed to
    /// [`Self::fill`].
    pub fn endpoint_of(&self, identity: Identity) -> Option<u32> {
        self.identities.get(&identity).copied()
    }

    fn endpoint(&self, owner: Owner) -> Option<usize> {
        let index = match owner {
            Owner::Unknown => self.unknown,
            Owner::Endpoint(index) => Some(index),
            Owner::Identity(identity) => self.endpoint_of(identity).or(self.unknown),
        };
        index.map(|index| index as usize)
    }

    /// Gives the endpoints their addresses. Identities are looked for only from index `first` on,
    /// because earlier endpoints may come from another policy source, which numbers its own.
    /// `unknown` is the endpoint of [`Owner::Unknown`], if a rule needs one.
    pub fn fill(&mut self, policies: &mut Policies, first: usize, unknown: Option<u32>) {
        let endpoints = policies.endpoints.iter().zip(0..).skip(first);
        self.identities = endpoints
            .filter_map(|(endpoint, index)| Some((Identity::of(endpoint)?, index)))
            .collect();
        self.unknown = unknown;
        self.changed.clear();

        // Building a set from a sorted list is faster than inserting each address.
        let mut lists = vec![Vec::new(); policies.endpoints.len()];
        for (address, owner) in self.counts.keys() {
            if let Some(list) = self.endpoint(*owner).and_then(|index| lists.get_mut(index)) {
                list.push(*address);
            }
        }
        for (endpoint, list) in policies.endpoints.iter_mut().zip(lists) {
            endpoint.addresses.append(&mut BTreeSet::from_iter(list));
        }
    }

    /// Returns the addresses that [`Self::apply_changes`] would move. An address may occur twice.
    pub fn changes(&self) -> impl Iterator<Item = IpAddr> {
        self.changed.iter().map(|(address, _)| *address)
    }

    /// Updates the policies that were last passed to [`Self::fill`].
    pub fn apply_changes(&mut self, policies: &mut Policies) {
        for (address, owner) in std::mem::take(&mut self.changed) {
            let Some(index) = self.endpoint(owner) else {
                continue;
            };
            let Some(endpoint) = policies.endpoints.get_mut(index) else {
                continue;
            };
            // Several owners can share an endpoint, so another one may still hold the address.
            if self.endpoints(address).any(|other| other == index) {
                endpoint.addresses.insert(address);
            } else {
                endpoint.addresses.remove(&address);
            }
        }
    }
}
