//! Finds the policies that select a container.

use std::collections::{BTreeMap, BTreeSet};

use weft_policy::{Direction, Policies, Tier};

/// Sorted indices into `Policies::policies`.
pub(super) type Selection = Vec<usize>;

/// The containers that the same policies select in one direction. They share their chains.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Class {
    /// Whether they are backends on other hosts.
    pub(super) is_remote: bool,
    pub(super) direction: Direction,
    /// The policies of each tier. At least one tier has some.
    pub(super) admin: Selection,
    pub(super) network: Selection,
    pub(super) baseline: Selection,
}

/// The endpoints that a selector matches, and the policies that have it.
#[derive(Debug)]
struct Selector {
    members: BTreeSet<u32>,
    policies: Vec<(usize, Tier, Direction)>,
}

/// The selectors of all policies.
#[derive(Debug, Default)]
pub(super) struct Selectors(Vec<Selector>);

impl Selectors {
    pub(super) fn new(policies: &Policies) -> Self {
        let mut by_group = BTreeMap::<usize, Vec<_>>::new();
        for (at, policy) in policies.policies.iter().enumerate() {
            for direction in Direction::ALL {
                if policy.rules(direction).is_some() {
                    let selecting = by_group.entry(policy.selects).or_default();
                    selecting.push((at, policy.tier, direction));
                }
            }
        }
        let selectors = by_group.into_iter().filter_map(|(group, selecting)| {
            Some(Selector {
                members: policies.groups.get(group)?.members.clone(),
                policies: selecting,
            })
        });
        Self(selectors.collect())
    }

    /// Returns a local container's class for each direction in which it is isolated.
    pub(super) fn local(&self, endpoints: &[u32]) -> Vec<Class> {
        let directions = Direction::ALL.into_iter();
        directions
            .filter_map(|direction| self.class(endpoints, direction))
            .collect()
    }

    /// Returns the class of a remote backend. Its own host enforces its egress policies.
    pub(super) fn backend(&self, endpoints: &[u32]) -> Option<Class> {
        Some(Class {
            is_remote: true,
            ..self.class(endpoints, Direction::Ingress)?
        })
    }

    fn class(&self, endpoints: &[u32], direction: Direction) -> Option<Class> {
        let matches = |one: &&Selector| endpoints.iter().any(|at| one.members.contains(at));
        let all = self.0.iter().filter(matches).flat_map(|one| &one.policies);
        let mut policies = Vec::from_iter(all.filter(|(.., own)| *own == direction));
        policies.sort_unstable();
        let of = |tier| {
            let of_tier = policies.iter().filter(|(_, own, _)| *own == tier);
            of_tier.map(|(at, ..)| *at).collect()
        };
        (!policies.is_empty()).then(|| Class {
            is_remote: false,
            direction,
            admin: of(Tier::Admin),
            network: of(Tier::Network),
            baseline: of(Tier::Baseline),
        })
    }
}
