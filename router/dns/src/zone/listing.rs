//! Lists the names by which clients can ask for a container or a machine, so that `weft-docker` can
//! keep them from outside resolvers while the router is away.

use std::collections::BTreeSet;
use std::sync::Arc;

use weft_api::{full_name, is_short_id};
use weft_gossip::PeerName;

use super::{Named, Zone};

impl Zone {
    /// Returns all names, also those of the containers that are gone.
    pub(crate) fn all_names(&self) -> BTreeSet<String> {
        let running = self.of_peer.values().flatten();
        let running = running.flat_map(|container| names_of(container));
        let former = self.former.all();
        let former = former.flat_map(|(name, holder)| both_forms(name, holder));
        let machines = self.machines.iter().flat_map(|machines| machines.keys());
        running.chain(former).chain(machines.cloned()).collect()
    }

    /// Returns the names of those of a peer's containers that [`Self::replace`] would add.
    pub(crate) fn new_names(&self, peer: PeerName, containers: &[Arc<Named>]) -> BTreeSet<String> {
        let known = self.of_peer.get(&peer).into_iter().flatten();
        let known = BTreeSet::from_iter(known.map(Arc::as_ptr));
        let all = containers.iter();
        let new = all.filter(|container| !known.contains(&Arc::as_ptr(container)));
        new.flat_map(|container| names_of(container)).collect()
    }
}

fn names_of(container: &Named) -> impl Iterator<Item = String> {
    let names = container.short_names().into_iter();
    let names = names.filter(|name| !is_short_id(name));
    names.flat_map(|name| both_forms(name, container))
}

/// Returns a name as it is, and with the namespace of its holder.
fn both_forms(name: &str, holder: &Named) -> [String; 2] {
    [name.to_owned(), full_name(name, holder.namespace())]
}
