//! The elements of a set, in a form that is cheap to copy and compare when they are many addresses.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use crate::table::{Bound, Element};

/// The number of consecutive addresses in one bitmap.
const WIDTH: u8 = 128;

/// An ordered set of [`Element`]s.
///
/// A policy's set can hold every container of the cluster, and changes with each of them.
/// Containers have neighbouring addresses, so [`Element::Address`] is stored in bitmaps: 100,000
/// containers take about 1,000 of them.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Elements {
    /// The bitmaps by their first address. Empty ones are removed, so equal sets compare equal.
    addresses: Arc<BTreeMap<IpAddr, u128>>,
    others: Arc<BTreeSet<Element>>,
}

impl Elements {
    /// Adds an element, unless the set has it.
    pub fn insert(&mut self, element: Element) {
        if let Element::Address(address) = element {
            let (first, bit) = locate(address);
            *Arc::make_mut(&mut self.addresses).entry(first).or_default() |= bit;
        } else {
            Arc::make_mut(&mut self.others).insert(element);
        }
    }

    /// Removes an element, if the set has it.
    pub fn remove(&mut self, element: &Element) {
        let Element::Address(address) = element else {
            Arc::make_mut(&mut self.others).remove(element);
            return;
        };
        let (first, bit) = locate(*address);
        if let Entry::Occupied(mut bitmap) = Arc::make_mut(&mut self.addresses).entry(first) {
            *bitmap.get_mut() &= !bit;
            if *bitmap.get() == 0 {
                bitmap.remove();
            }
        }
    }

    /// Whether the set has this element.
    pub fn contains(&self, element: &Element) -> bool {
        let Element::Address(address) = element else {
            return self.others.contains(element);
        };
        let (first, bit) = locate(*address);
        self.bitmap(first) & bit != 0
    }

    /// Whether the set has no elements.
    pub fn is_empty(&self) -> bool {
        self.addresses.is_empty() && self.others.is_empty()
    }

    /// Returns the elements in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = Element> {
        let addresses = self
            .addresses
            .iter()
            .flat_map(|(first, bitmap)| expand(*first, *bitmap));
        // `Address` is the first variant of `Element`, so it sorts before all others.
        addresses.chain(self.others.iter().cloned())
    }

    /// Returns the elements to remove and those to add, so that the set equals `other`. `None` if
    /// it does already.
    ///
    /// An interval changes as a whole, because the kernel refuses a new bound inside of one.
    pub fn changes_to(&self, other: &Self) -> Option<(Self, Self)> {
        // An unchanged clone shares the `Arc`, which compares pointers first.
        if self == other {
            return None;
        }
        let (removed, added) = differences(&self.others, &other.others);
        let only_in = |one: &Self, other: &Self, others| {
            let bitmaps = one.addresses.iter();
            let bitmaps = bitmaps.map(|(first, bitmap)| (*first, bitmap & !other.bitmap(*first)));
            Self {
                addresses: Arc::new(bitmaps.filter(|(_, bitmap)| *bitmap != 0).collect()),
                others: Arc::new(others),
            }
        };
        Some((only_in(self, other, removed), only_in(other, self, added)))
    }

    fn bitmap(&self, first: IpAddr) -> u128 {
        self.addresses.get(&first).copied().unwrap_or_default()
    }
}

/// Returns the elements that only `old` has, and those that only `new` has. The bounds of an
/// interval count as one element.
fn differences(
    old: &BTreeSet<Element>,
    new: &BTreeSet<Element>,
) -> (BTreeSet<Element>, BTreeSet<Element>) {
    if old.first().and_then(bound).is_none() {
        return (old - new, new - old);
    }
    let (old, new) = (intervals(old), intervals(new));
    let only_in = |these: &BTreeSet<Vec<&Element>>, those| {
        let bounds = these.difference(those).flatten();
        bounds.copied().cloned().collect()
    };
    (only_in(&old, &new), only_in(&new, &old))
}

/// Groups the bounds of an interval set. The last interval may lack its end, and `nft` writes an
/// end before the first.
fn intervals(bounds: &BTreeSet<Element>) -> BTreeSet<Vec<&Element>> {
    let bounds = Vec::from_iter(bounds);
    let intervals = bounds.chunk_by(|_, next| bound(next) == Some(Bound::End));
    intervals.map(<[_]>::to_vec).collect()
}

fn bound(element: &Element) -> Option<Bound> {
    let (Element::Bound(_, bound) | Element::PortBound(_, bound)) = element else {
        return None;
    };
    Some(*bound)
}

/// Returns the first address of the bitmap that holds `address`, and the mask of its bit.
fn locate(address: IpAddr) -> (IpAddr, u128) {
    match address {
        IpAddr::V4(address) => {
            let offset = address.to_bits() % u32::from(WIDTH);
            (
                Ipv4Addr::from_bits(address.to_bits() - offset).into(),
                1 << offset,
            )
        }
        IpAddr::V6(address) => {
            let offset = address.to_bits() % u128::from(WIDTH);
            (
                Ipv6Addr::from_bits(address.to_bits() - offset).into(),
                1 << offset,
            )
        }
    }
}

/// Returns the addresses in a bitmap.
fn expand(first: IpAddr, mut bitmap: u128) -> impl Iterator<Item = Element> {
    std::iter::from_fn(move || {
        if bitmap == 0 {
            return None;
        }
        let offset = bitmap.trailing_zeros();
        bitmap ^= 1 << offset;
        Some(Element::Address(match first {
            IpAddr::V4(first) => Ipv4Addr::from_bits(first.to_bits() + offset).into(),
            IpAddr::V6(first) => Ipv6Addr::from_bits(first.to_bits() + u128::from(offset)).into(),
        }))
    })
}

impl Extend<Element> for Elements {
    fn extend<I: IntoIterator<Item = Element>>(&mut self, elements: I) {
        for element in elements {
            self.insert(element);
        }
    }
}

impl FromIterator<Element> for Elements {
    fn from_iter<I: IntoIterator<Item = Element>>(elements: I) -> Self {
        let mut all = Self::default();
        let mut others = Vec::new();
        for element in elements {
            if let Element::Address(_) = element {
                all.insert(element);
            } else {
                others.push(element);
            }
        }
        // They mostly come in order, and then take one comparison each.
        all.others = Arc::new(BTreeSet::from_iter(others));
        all
    }
}

impl<const N: usize> From<[Element; N]> for Elements {
    fn from(elements: [Element; N]) -> Self {
        Self::from_iter(elements)
    }
}

impl fmt::Debug for Elements {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    /// Elements at both ends of bitmaps and of the address spaces.
    fn element() -> impl Strategy<Value = Element> {
        let edge = || prop::sample::select(vec![0_i32, 1, 127, 128, 255, -129, -128, -1]);
        prop_oneof![
            edge().prop_map(|bits| Element::Address(
                Ipv4Addr::from_bits(bits.cast_unsigned()).into()
            )),
            edge().prop_map(|bits| Element::Address(
                Ipv6Addr::from_bits(i128::from(bits).cast_unsigned()).into()
            )),
            (0..3_u16).prop_map(Element::Port),
        ]
    }

    proptest! {
        #[test]
        fn elements_behave_as_an_ordered_set(
            first in vec(element(), 0..20),
            changes in vec((element(), any::<bool>()), 0..30),
        ) {
            let before = Elements::from_iter(first.clone());
            let model_before = BTreeSet::from_iter(first);
            let mut elements = before.clone();
            let mut model = model_before.clone();
            for (element, is_added) in changes {
                prop_assert_eq!(elements.contains(&element), model.contains(&element));
                if is_added {
                    elements.insert(element.clone());
                    model.insert(element);
                } else {
                    elements.remove(&element);
                    model.remove(&element);
                }
                prop_assert!(elements.iter().eq(model.iter().cloned()));
                prop_assert_eq!(&elements, &Elements::from_iter(model.clone()));
                let added = Elements::from_iter(&model - &model_before);
                let removed = Elements::from_iter(&model_before - &model);
                let changes = (model != model_before).then_some((removed, added));
                prop_assert_eq!(before.changes_to(&elements), changes);
                prop_assert_eq!(elements.is_empty(), model.is_empty());
            }
        }
    }
}
