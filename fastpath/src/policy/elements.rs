//! Keeps count of the containers behind each set element.
//!
//! Several containers can have the same element, as the links of one Docker container have its
//! address on the gateway bridge. It stays until the last of them has gone.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::IpAddr;
use std::sync::Arc;

use weft_nftables::{Element, Elements, Name};

use super::Enforcement;

/// One of the sets of an [`Enforcement`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Target {
    /// The set with this name in the `inet` table.
    Packets(String),
    /// The same in the `bridge` table.
    Frames(String),
    /// The host veths of the isolated containers, which only the router needs.
    Isolated,
}

/// Elements, each with its set. One for a set that the skeleton lacks is ignored.
#[derive(Default)]
pub(super) struct Placed(pub(super) Vec<(Target, Element)>);

impl Placed {
    pub(super) fn packets(&mut self, set: impl Into<String>, element: Element) {
        self.0.push((Target::Packets(set.into()), element));
    }

    pub(super) fn frames(&mut self, set: impl Into<String>, element: Element) {
        self.0.push((Target::Frames(set.into()), element));
    }
}

/// One container's need for one element.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Claim {
    target: Target,
    element: Element,
    /// For a jump, the host veth of the container.
    port: Name,
}

impl Placed {
    /// Returns the elements as the claims of the container behind `port`.
    pub(super) fn into_claims(self, port: &str) -> Vec<Claim> {
        let port = Name::from(port);
        let claim = |(target, element)| Claim {
            target,
            port: if matches!(element, Element::Chain(..)) {
                port.clone()
            } else {
                Name::default()
            },
            element,
        };
        self.0.into_iter().map(claim).collect()
    }
}

/// The claims that the sets do not show.
#[derive(Debug, Default)]
pub(super) struct Claims {
    /// How many claims an element has beyond the first.
    copies: BTreeMap<(Target, Element), usize>,
    /// The host veth and the jump of each claim to an address, in ascending order. A map holds one
    /// jump for an address. The last host veth wins, so that no edit of a policy changes whose
    /// policies apply.
    jumps: BTreeMap<(Target, IpAddr), Vec<(Name, Element)>>,
}

impl Claims {
    /// Adds a claim, or withdraws it. Returns whether its set exists.
    pub(super) fn set(&mut self, enforcement: &mut Enforcement, claim: Claim, holds: bool) -> bool {
        let Claim {
            target,
            element,
            port,
        } = claim;
        let Some(set) = enforcement.elements_mut(&target) else {
            return false;
        };
        if let Element::Chain(address, _) = element {
            self.set_jump(set, (target, address), (port, element), holds);
        } else if holds && !set.contains(&element) {
            set.insert(element);
        } else {
            match self.copies.entry((target, element)) {
                entry if holds => *entry.or_default() += 1,
                Entry::Occupied(mut count) if *count.get() > 1 => *count.get_mut() -= 1,
                Entry::Occupied(count) => _ = count.remove(),
                Entry::Vacant(last) => set.remove(&last.key().1),
            }
        }
        true
    }

    fn set_jump(
        &mut self,
        map: &mut Elements,
        key: (Target, IpAddr),
        jump: (Name, Element),
        holds: bool,
    ) {
        let mut all = self.jumps.remove(&key).unwrap_or_default();
        if let Some((_, winner)) = all.last() {
            map.remove(winner);
        }
        match all.binary_search(&jump) {
            Ok(at) | Err(at) if holds => all.insert(at, jump),
            Ok(at) => _ = all.remove(at),
            Err(_) => {}
        }
        if let Some((_, winner)) = all.last() {
            map.insert(winner.clone());
            self.jumps.insert(key, all);
        }
    }
}

impl Enforcement {
    fn elements_mut(&mut self, target: &Target) -> Option<&mut Elements> {
        let (rules, name) = match target {
            Target::Packets(name) => (&mut self.packets, name),
            Target::Frames(name) => (&mut self.frames, name),
            Target::Isolated => return Some(&mut self.isolated),
        };
        let set = Arc::make_mut(rules.as_mut()?).sets.get_mut(name)?;
        Some(&mut set.elements)
    }
}
