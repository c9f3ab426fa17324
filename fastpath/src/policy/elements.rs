//! Keeps count of the containers behind each set element.
//!
//! Several containers can have the same element, as the links of one Docker container have its
//! address on the gateway bridge. It stays until the last of them has gone. Such cases are rare, so
//! only the copies beyond the first are counted.

use std::collections::BTreeMap;
use std::sync::Arc;

use weft_nftables::{Element, Elements};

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

/// Elements, each with its set. Those of a set that the skeleton lacks are not needed.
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

/// How many copies of each element the sets do not show: duplicates, and jumps that have lost to
/// another for the same address. The greatest chain name wins, whichever came first.
#[derive(Debug, Default)]
pub(super) struct Hidden(BTreeMap<(Target, Element), usize>);

impl Hidden {
    /// Adds one copy of an element. Returns whether the set exists.
    pub(super) fn insert(
        &mut self,
        enforcement: &mut Enforcement,
        (target, element): (Target, Element),
    ) -> bool {
        let Some(set) = enforcement.elements_mut(&target) else {
            return false;
        };
        let loser = match set.with_key_of(&element) {
            None => {
                set.insert(element);
                return true;
            }
            Some(rival) if rival < element => {
                set.remove(&rival);
                set.insert(element);
                rival
            }
            Some(_) => element,
        };
        *self.0.entry((target, loser)).or_default() += 1;
        true
    }

    /// Removes one copy of an element. Returns whether the set exists.
    pub(super) fn remove(
        &mut self,
        enforcement: &mut Enforcement,
        placed: &(Target, Element),
    ) -> bool {
        let (target, element) = placed;
        let Some(set) = enforcement.elements_mut(target) else {
            return false;
        };
        if self.take(placed) {
            return true;
        }
        set.remove(element);
        let next = self.0.range(..placed).next_back().map(|(next, _)| next);
        let heir = next.filter(|(own, next)| own == target && next.has_key_of(element));
        if let Some(heir) = heir.cloned() {
            self.take(&heir);
            set.insert(heir.1);
        }
        true
    }

    /// Removes a hidden copy, if there is one.
    fn take(&mut self, placed: &(Target, Element)) -> bool {
        let Some(count) = self.0.get_mut(placed) else {
            return false;
        };
        *count -= 1;
        if *count == 0 {
            self.0.remove(placed);
        }
        true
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
