//! The addresses that this peer owns and does not use, which it can lease to containers or grant to
//! other peers.

use std::{cmp::Reverse, ops::RangeInclusive};

use rangemap::RangeInclusiveSet;

use super::address::Span;

/// A set of addresses, which the methods call *free*. `Pool` also keeps all owned addresses in one.
#[derive(Clone, Default, Debug, PartialEq, Eq)]
pub struct Space {
    free: RangeInclusiveSet<u32>,
}

impl Space {
    /// Creates the set of free addresses: those in `owned` minus those in `taken`.
    pub fn new(owned: &[Span], taken: impl Iterator<Item = Span>) -> Self {
        let mut space = Self::default();
        for span in owned {
            space.insert(*span);
        }
        for span in taken {
            space.remove(span);
        }
        space
    }

    /// Marks addresses as free.
    pub fn insert(&mut self, span: Span) {
        self.free.insert(span.into());
    }

    /// Removes addresses, whether or not they were free.
    pub fn remove(&mut self, span: Span) {
        self.free.remove(span.into());
    }

    /// The free addresses inside a span, as contiguous runs.
    fn runs_in(&self, span: Span) -> Vec<Span> {
        let runs = self.free.overlapping(RangeInclusive::from(span));
        runs.filter_map(|run| Span::new(*run.start(), *run.end())?.intersection(span))
            .collect()
    }

    /// The addresses inside a span that are not free, as contiguous runs.
    pub(crate) fn gaps_in(&self, span: Span) -> Vec<Span> {
        self.free
            .gaps(&span.into())
            .filter_map(|gap| Span::new(*gap.start(), *gap.end()))
            .collect()
    }

    /// Whether the address is free.
    pub fn contains(&self, address: u32) -> bool {
        self.free.contains(&address)
    }

    /// The number of free addresses in a span.
    pub(crate) fn count_in(&self, span: Span) -> u64 {
        self.runs_in(span).iter().map(|run| run.size()).sum()
    }

    /// The free addresses of a subnet in ascending order, excluding its network and broadcast
    /// addresses.
    pub(crate) fn usable_in(&self, subnet: Span) -> impl Iterator<Item = u32> {
        subnet.interior().into_iter().flat_map(|interior| {
            let runs = self.free.overlapping(RangeInclusive::from(interior));
            runs.flat_map(move |run| {
                interior.first().max(*run.start())..=interior.last().min(*run.end())
            })
        })
    }

    /// Chooses a CIDR block in `subnet` to grant to another peer. The block has at most `most`
    /// addresses and at most half of the free ones, except that the last free address can be
    /// granted. At least one address in it is usable by a container.
    pub(crate) fn donation(&self, subnet: Span, most: u64) -> Option<Span> {
        let interior = subnet.interior()?;
        let runs = self.runs_in(subnet);
        let free: u64 = runs.iter().map(|run| run.size()).sum();
        let largest = most.min(free / 2).max(1);

        for bits in (0..=largest.ilog2()).rev() {
            // Take the block from the smallest suitable run, to avoid fragmenting large runs.
            let best = runs
                .iter()
                .filter_map(|run| Some((run.size(), usable_block(*run, 1 << bits, interior)?)))
                .min_by_key(|(run_size, block)| (*run_size, Reverse(*block)));
            if let Some((_, block)) = best {
                return Some(block);
            }
        }
        None
    }
}

/// The highest CIDR block of `size` addresses in `run` that has an address in `usable`.
fn usable_block(run: Span, size: u64, usable: Span) -> Option<Span> {
    let block = run.highest_block(size)?;
    if block.intersection(usable).is_some() {
        return Some(block);
    }
    // The block is only the subnet's network or broadcast address.
    run.intersection(usable)?.highest_block(size)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn span(first: u32, last: u32) -> Span {
        Span::new(first, last).unwrap()
    }

    #[test]
    fn a_donor_of_everything_gives_the_upper_half() {
        let space = Space::new(&[span(0, 63)], std::iter::empty());
        assert_eq!(space.donation(span(0, 63), u64::MAX), Some(span(32, 63)));
    }

    #[test]
    fn small_blocks_are_cut_from_the_same_run_and_leave_the_large_one_whole() {
        let mut space = Space::new(&[span(0, 255)], std::iter::empty());
        for first in [248, 240, 232, 224] {
            assert_eq!(
                space.donation(span(0, 255), 15),
                Some(span(first, first + 7))
            );
            space.remove(span(first, first + 7));
        }
        space.remove(span(200, 207));
        assert_eq!(
            space.donation(span(0, 255), 8),
            Some(span(216, 223)),
            "from the smaller run"
        );
        assert_eq!(space.donation(span(0, 255), 64), Some(span(128, 191)));
    }

    #[test]
    fn the_last_address_is_given_but_never_a_useless_one() {
        let donation =
            |free| Space::new(&[free], std::iter::empty()).donation(span(0, 63), u64::MAX);
        assert_eq!(donation(span(5, 5)), Some(span(5, 5)));
        assert_eq!(donation(span(0, 0)), None);
        assert_eq!(donation(span(62, 63)), Some(span(62, 62)));
    }

    #[test]
    fn network_and_broadcast_addresses_are_never_handed_out() {
        let mut space = Space::new(&[span(0, 7)], std::iter::empty());
        let mut given = Vec::new();
        let lowest = |space: &Space| space.usable_in(span(0, 7)).next();
        while let Some(address) = lowest(&space) {
            given.push(address);
            space.remove(Span::single(address));
        }
        assert_eq!(given, [1, 2, 3, 4, 5, 6]);
    }

    proptest! {
        #[test]
        fn runs_behave_like_a_set_of_addresses(
            steps in prop::collection::vec((any::<bool>(), 0_u32..64, 0_u32..16), 0..60),
            subnet in (0_u32..60, 3_u32..40),
            most in 1_u64..40,
        ) {
            let mut space = Space::default();
            let mut model = BTreeSet::new();
            for (insert, first, extra) in steps {
                let run = span(first, first + extra);
                for address in first..=first + extra {
                    if insert {
                        model.insert(address);
                    } else {
                        model.remove(&address);
                    }
                }
                if insert {
                    space.insert(run)
                } else {
                    space.remove(run)
                }
            }
            let subnet = span(subnet.0, subnet.0 + subnet.1);
            for address in 0..100 {
                prop_assert_eq!(space.contains(address), model.contains(&address));
            }
            let interior = subnet.interior().unwrap();
            let lowest = model
                .range(interior.first()..=interior.last())
                .next()
                .copied();
            prop_assert_eq!(space.usable_in(subnet).next(), lowest);
            let free = model.range(subnet.first()..=subnet.last()).count() as u64;
            prop_assert_eq!(space.count_in(subnet), free);
            match space.donation(subnet, most) {
                None => prop_assert_eq!(lowest, None),
                Some(block) => {
                    prop_assert!(
                        block.size() == 1 || block.size() * 2 <= free && block.size() <= most
                    );
                    prop_assert_eq!(block.first() % u32::try_from(block.size()).unwrap(), 0);
                    prop_assert!(
                        (block.first()..=block.last()).all(|address| model.contains(&address))
                    );
                    prop_assert!(block.intersection(interior).is_some());
                }
            }
        }
    }
}
