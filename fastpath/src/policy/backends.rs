//! Adds and removes the remote backends of VIPs without compiling the policies again.
//!
//! Replicas with the same policies share their chains, so a further one is only set elements.

use std::net::IpAddr;
use std::sync::Arc;

use weft_nftables::{Element, Key, Set};

use super::{Enforcement, networks};

impl Enforcement {
    /// Adds a backend that has the same endpoints and IP version as the present backend `replica`.
    /// Returns how many sets have changed.
    pub fn add_backend(self: &mut Arc<Self>, address: IpAddr, replica: IpAddr) -> usize {
        self.edit_sets(address, replica, |set, element| {
            set.elements.insert(element)
        })
    }

    /// Removes a backend whose chains another one still needs. Returns how many sets have changed.
    pub fn remove_backend(self: &mut Arc<Self>, address: IpAddr) -> usize {
        self.edit_sets(address, address, |set, element| {
            set.elements.remove(&element)
        })
    }

    /// Calls `edit` for each set that has the backend `like`, with the same element for `address`.
    fn edit_sets(
        self: &mut Arc<Self>,
        address: IpAddr,
        like: IpAddr,
        edit: fn(&mut Set, Element),
    ) -> usize {
        let Some(packets) = &self.packets else {
            return 0;
        };
        // The sets of groups and of networks follow every remote address by themselves.
        let sets = packets
            .sets
            .iter()
            .filter(|(name, _)| !self.members.contains_key(*name) && !networks::has_set(name));
        let edits: Vec<(String, Element)> = sets
            .filter_map(|(name, set)| Some((name.clone(), element_like(set, address, like)?)))
            .collect();
        let count = edits.len();
        for (name, element) in edits {
            if let Some(packets) = &mut Arc::make_mut(self).packets
                && let Some(set) = packets.sets.get_mut(&name)
            {
                edit(set, element);
            }
        }
        count
    }
}

/// Finds the element of the backend `like`, and returns it with `address` in its place.
fn element_like(set: &Set, address: IpAddr, like: IpAddr) -> Option<Element> {
    if !matches!(
        set.key,
        Key::Ipv4 | Key::Ipv6 | Key::Ipv4Pair | Key::Ipv6Pair
    ) {
        return None;
    }
    set.elements
        .iter()
        .find_map(|element| match (element, address) {
            (Element::Address(found), _) if found == like => Some(Element::Address(address)),
            (Element::Chain(found, chain), _) if found == like => {
                Some(Element::Chain(address, chain))
            }
            (Element::Ipv4Pair(found, _), IpAddr::V4(new)) if found == like => {
                Some(Element::Ipv4Pair(new, new))
            }
            (Element::Ipv6Pair(found, _), IpAddr::V6(new)) if found == like => {
                Some(Element::Ipv6Pair(new, new))
            }
            _ => None,
        })
}
