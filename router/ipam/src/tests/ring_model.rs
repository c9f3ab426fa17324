//! Compares the ring with a simple model that has one entry for each address.

use proptest::prelude::*;
use weft_gossip::PeerName;

use super::world::name;
use crate::{
    address::Span,
    ring::{Assignment, Epoch, Ring, Segment},
};

const FIRST: u32 = 0x0a20_0000;
const SIZE: u32 = 64;

fn range() -> Span {
    Span::new(FIRST, FIRST + SIZE - 1).unwrap()
}

/// The assignment of each address, as one peer knows it.
#[derive(Clone, PartialEq, Debug)]
struct Model(Vec<Assignment>);

impl Model {
    fn merge(&mut self, other: &Self) {
        for (mine, theirs) in self.0.iter_mut().zip(&other.0) {
            let key = |assignment: &Assignment| (assignment.epoch.fence, assignment.epoch.grant);
            if key(theirs) > key(mine) || (key(theirs) == key(mine) && theirs.owner < mine.owner) {
                *mine = *theirs;
            }
        }
    }
}

fn flat(ring: &Ring) -> Model {
    let assignments = ring.segments().into_iter();
    Model(
        assignments
            .flat_map(|one| (one.span.first()..=one.span.last()).map(move |_| one.assignment))
            .collect(),
    )
}

#[derive(Clone, Debug)]
enum Step {
    Grant {
        from: usize,
        to: usize,
        first: u32,
        size: u32,
    },
    TakeOver {
        by: usize,
        from: usize,
    },
    Compact(usize),
    /// One peer sends its ring, or a part of it, to another.
    Gossip {
        from: usize,
        to: usize,
        first: u32,
        size: u32,
    },
}

fn step() -> impl Strategy<Value = Step> {
    let peer = 0_usize..5;
    let part = (0..SIZE, 1..SIZE);
    prop_oneof![
        6 => (peer.clone(), peer.clone(), 0..SIZE, 0_u32..5)
            .prop_map(|(from, to, first, bits)| Step::Grant {
                from, to, first: first >> bits << bits, size: 1 << bits,
            }),
        1 => (peer.clone(), peer.clone()).prop_map(|(by, from)| Step::TakeOver { by, from }),
        1 => peer.clone().prop_map(Step::Compact),
        6 => (peer.clone(), peer, part)
            .prop_map(|(from, to, (first, size))| Step::Gossip { from, to, first, size }),
    ]
}

fn span(first: u32, size: u32) -> Span {
    Span::new(
        FIRST + first,
        (FIRST + first + size - 1).min(range().last()),
    )
    .unwrap()
}

/// Inherits and confirms all addresses of a peer.
fn take_over(ring: &mut Ring, departed: PeerName, heir: PeerName) {
    let pending = ring.inherit(ring.segments_of(departed), heir);
    ring.confirm(pending, heir);
}

fn apply(
    rings: &mut [Ring],
    models: &mut [Model],
    step: &Step,
    removals: bool,
) -> Result<(), TestCaseError> {
    match *step {
        Step::Grant {
            from,
            to,
            first,
            size,
        } => {
            let span = span(first, size);
            let indices = (span.first() - FIRST) as usize..=(span.last() - FIRST) as usize;
            let owner = name(from);
            rings[from].grant(span, owner, name(to));
            for assignment in models[from].0[indices]
                .iter_mut()
                .filter(|assignment| assignment.owner == owner)
            {
                assignment.owner = name(to);
                assignment.epoch.grant += 1;
            }
        }
        Step::TakeOver { by, from } if removals && by != from => {
            take_over(&mut rings[by], name(from), name(by));
            for assignment in models[by]
                .0
                .iter_mut()
                .filter(|assignment| assignment.owner == name(from))
            {
                *assignment = Assignment {
                    owner: name(by),
                    epoch: Epoch {
                        fence: assignment.epoch.fence + 1,
                        ..Epoch::FIRST
                    },
                };
            }
        }
        Step::TakeOver { .. } => {}
        Step::Compact(at) => {
            let owners: Vec<PeerName> = flat(&rings[at])
                .0
                .iter()
                .map(|assignment| assignment.owner)
                .collect();
            rings[at].compact(name(at));
            let after = flat(&rings[at]);
            prop_assert_eq!(
                after
                    .0
                    .iter()
                    .map(|assignment| assignment.owner)
                    .collect::<Vec<_>>(),
                owners
            );
            let fences = |model: &Model| {
                model
                    .0
                    .iter()
                    .map(|one| one.epoch.fence)
                    .collect::<Vec<_>>()
            };
            prop_assert_eq!(
                fences(&after),
                fences(&models[at]),
                "a fence was raised without a removal"
            );
            models[at] = after;
        }
        Step::Gossip {
            from,
            to,
            first,
            size,
        } => {
            let span = span(first, size);
            let sent = rings[from].segments_in(span);
            let updates: Vec<Segment> = sent
                .iter()
                .flat_map(|segment| rings[to].newer_in(segment))
                .collect();
            rings[to].merge(&sent);
            let before = models[to].clone();
            let mut partial = before.clone();
            for segment in &sent {
                for address in segment.span.first()..=segment.span.last() {
                    partial.0[(address - FIRST) as usize] = segment.assignment;
                }
            }
            models[to].merge(&partial);
            let changed: u64 = updates.iter().map(|segment| segment.span.size()).sum();
            let differing = before
                .0
                .iter()
                .zip(&models[to].0)
                .filter(|(old, new)| old != new)
                .count();
            prop_assert_eq!(changed, differing as u64);
        }
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn the_ring_is_the_model(
        steps in prop::collection::vec(step(), 1..120),
        order in Just((0..5).collect::<Vec<usize>>()).prop_shuffle(),
    ) {
        let names: Vec<PeerName> = (0..5).map(name).collect();
        let start = Ring::divided(range(), &names).unwrap();
        let mut rings = vec![start.clone(); 5];
        let mut models = vec![flat(&start); 5];
        for step in &steps {
            apply(&mut rings, &mut models, step, true)?;
            for (ring, model) in rings.iter().zip(&models) {
                prop_assert_eq!(&flat(ring), model);
                prop_assert_eq!(
                    &Ring::from(ring.segments().as_slice()),
                    ring,
                    "the representation is canonical"
                );
            }
        }
        // After all peers have exchanged their rings, all rings are equal and cover the range.
        for _ in 0..2 {
            for from in &order {
                for to in 0..5 {
                    let sent = rings[*from].segments();
                    rings[to].merge(&sent);
                }
            }
        }
        for ring in &rings {
            prop_assert_eq!(ring, &rings[0]);
            prop_assert_eq!(
                ring.owners_in(range()).values().sum::<u64>(),
                u64::from(SIZE)
            );
        }
    }

    #[test]
    fn without_removals_no_address_ever_has_two_owners(
        steps in prop::collection::vec(step(), 1..120),
    ) {
        let names: Vec<PeerName> = (0..5).map(name).collect();
        let start = Ring::divided(range(), &names).unwrap();
        let mut rings = vec![start.clone(); 5];
        let mut models = vec![flat(&start); 5];
        for step in &steps {
            apply(&mut rings, &mut models, step, false)?;
            for address in range().first()..=range().last() {
                let owners = (0..5)
                    .filter(|at| rings[*at].owner_of(address) == Some(name(*at)))
                    .count();
                prop_assert!(
                    owners <= 1,
                    "{owners} peers think that they own {address:x}"
                );
            }
        }
    }

    #[test]
    fn exchanging_newer_segments_makes_two_rings_equal(
        left in prop::collection::vec(step(), 1..40), right in prop::collection::vec(step(), 1..40),
    ) {
        let names: Vec<PeerName> = (0..5).map(name).collect();
        let start = Ring::divided(range(), &names).unwrap();
        let mut one = vec![start.clone(); 5];
        let mut two = one.clone();
        let mut models = vec![flat(&start); 5];
        for step in &left {
            apply(&mut one, &mut models, step, true)?;
        }
        let mut models = vec![flat(&start); 5];
        for step in &right {
            apply(&mut two, &mut models, step, true)?;
        }
        let (mut one, mut two) = (one.remove(0), two.remove(0));
        let sent = one.segments();
        two.merge(&sent);
        let answer: Vec<Segment> = two
            .segments()
            .iter()
            .flat_map(|segment| one.newer_in(segment))
            .collect();
        one.merge(&answer);
        prop_assert_eq!(one, two);
    }

    #[test]
    fn valid_segments_keep_the_ring_within_its_range(
        raw in prop::collection::vec(
            (0_u32..140, 0_u32..140, 0_usize..5, any::<u32>(), any::<u32>()),
            0..8,
        ),
    ) {
        let start = Ring::divided(range(), &[name(0), name(1)]).unwrap();
        let segments: Vec<Segment> = raw
            .iter()
            .filter_map(|(first, last, owner, fence, grant)| {
                Some(Segment {
                    span: Span::new(FIRST - 30 + first, FIRST - 30 + last)?,
                    assignment: Assignment {
                        owner: name(*owner),
                        epoch: Epoch {
                            fence: fence % (1 << 29) * 3,
                            grant: *grant,
                            bid: 0,
                        },
                    },
                })
            })
            .collect();
        let mut ring = start;
        ring.merge(
            &segments
                .into_iter()
                .filter(|segment| segment.is_valid(range()))
                .collect::<Vec<_>>(),
        );
        prop_assert_eq!(
            ring.owners_in(Span::ALL).values().sum::<u64>(),
            u64::from(SIZE)
        );
    }
}

#[test]
fn shares_are_equal_and_aligned() {
    let range = Span::from("10.32.0.0/12".parse::<ipnet::Ipv4Net>().unwrap());
    let two = Ring::divided(range, &[name(0), name(1)]).unwrap();
    assert_eq!(
        two.owners_in(range).into_values().collect::<Vec<_>>(),
        [1 << 19, 1 << 19]
    );
    let three = Ring::divided(range, &[name(0), name(1), name(2)]).unwrap();
    let shares: Vec<u64> = three.owners_in(range).into_values().collect();
    assert!(
        shares
            .iter()
            .all(|share| share.abs_diff((1 << 20) / 3) <= 1 << 15),
        "{shares:?}"
    );
    let everything = Span::new(0, u32::MAX).unwrap();
    let many: Vec<PeerName> = (0..7).map(name).collect();
    assert_eq!(
        Ring::divided(everything, &many)
            .unwrap()
            .owners_in(everything)
            .values()
            .sum::<u64>(),
        1 << 32
    );
    let few = Ring::divided(Span::new(8, 9).unwrap(), &many).unwrap();
    assert_eq!(
        few.owners_in(Span::new(8, 9).unwrap())
            .values()
            .sum::<u64>(),
        2
    );
    assert_eq!(Ring::divided(range, &[]), None);
}

#[test]
fn a_removed_owner_cannot_take_back_what_it_gave_away_later() {
    let mut living = Ring::divided(range(), &[name(0), name(1)]).unwrap();
    let mut dead = living.clone();
    take_over(&mut living, name(1), name(0));
    for _ in 0..100 {
        dead.grant(range().halves().unwrap().1, name(1), name(1));
    }
    living.merge(&dead.segments());
    assert_eq!(living.owners_in(range()).len(), 1);
    assert_eq!(living.grant(range(), name(1), name(2)), []);
}
