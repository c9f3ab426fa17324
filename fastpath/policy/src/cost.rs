//! Limits on how much of a host's kernel the policies may fill. Policies below the limits pass unchanged.
//!
//! The unit of cost is one element of a set. Only policies that select a container of the host cost anything there.

use std::collections::{BTreeMap, BTreeSet};

use crate::model::{Peers, Policies, Policy, Tier};

/// What one policy may cost, all of one namespace, and all on one host.
const POLICY_LIMIT: usize = 40_000;
const NAMESPACE_LIMIT: usize = 60_000;
const HOST_LIMIT: usize = 200_000;
/// The cost of a rule in the kernel, which is written for both address families and both ways.
const RULE: usize = 50;

/// The cost of one policy or of several. A set of groups counts once, however many rules use it.
#[derive(Default)]
struct Cost {
    total: usize,
    sets: BTreeMap<Vec<usize>, usize>,
}

impl Cost {
    /// The cost of a policy that selects this many containers here. Counting stops above the limit.
    fn of(policy: &Policy, selected: usize, policies: &Policies) -> Self {
        let mut cost = Self::default();
        for (at, rule) in policy.ingress.iter().chain(&policy.egress).flatten().enumerate() {
            let (nobody, ports) = (Peers::default(), rule.port_sets().unwrap_or_default());
            let peers = rule.peers.as_ref().unwrap_or(&nobody);
            let groups = peers.group_sets();
            let blocks: usize = peers.blocks.iter().map(|block| 1 + block.except.len()).sum();
            let ranges: usize = ports.iter().map(|ports| ports.ranges.len()).sum();
            cost.total +=
                RULE * rule.look_ups() + 2 * (blocks + ranges) + if at == 0 { 2 * selected } else { 0 };
            for set in groups.into_iter().chain(ports.iter().filter_map(|ports| Some(vec![ports.at?]))) {
                if cost.total <= POLICY_LIMIT && !cost.sets.contains_key(&set) {
                    // A pod that is in several of the groups counts for each, because it takes time in each.
                    let size = set
                        .iter()
                        .filter_map(|at| policies.groups.get(*at))
                        .map(|group| group.members.len())
                        .sum();
                    cost.total += size;
                    cost.sets.insert(set, size);
                }
            }
        }
        cost
    }

    /// What both cost together.
    fn with(&self, other: &Self) -> usize {
        let shared: usize = other.sets.keys().filter_map(|set| self.sets.get(set)).sum();
        self.total + other.total - shared
    }

    fn add(&mut self, other: &Self) {
        self.total = self.with(other);
        self.sets.extend(other.sets.clone());
    }
}

/// Takes the rules from each `NetworkPolicy` that would cost too much on the host with these endpoints, and names it in
/// [`Policies::too_large`]. Modest namespaces are served first, and in each of them the small policies.
pub fn fit_into_kernel<'a>(policies: &mut Policies, here: impl IntoIterator<Item = &'a u32>) {
    let here: BTreeSet<u32> = here.into_iter().copied().collect();
    let mut namespaces = BTreeMap::<&str, Vec<(usize, Cost)>>::new();
    for (at, policy) in
        policies.policies.iter().enumerate().filter(|(_, policy)| policy.tier == Tier::Network)
    {
        let selected =
            policies.groups.get(policy.selects).map_or(0, |group| group.members.intersection(&here).count());
        if selected > 0 {
            namespaces
                .entry(policy.namespace())
                .or_default()
                .push((at, Cost::of(policy, selected, policies)));
        }
    }
    let mut namespaces: Vec<_> = namespaces.into_values().collect();
    namespaces.sort_by_cached_key(|costs| costs.iter().map(|(_, cost)| cost.total).sum::<usize>());
    let mut host = Cost::default();
    for mut costs in namespaces {
        costs.sort_by_key(|(_, cost)| cost.total);
        let mut namespace = Cost::default();
        for (at, cost) in costs {
            let reason = if cost.total > POLICY_LIMIT {
                "it is too large"
            } else if namespace.with(&cost) > NAMESPACE_LIMIT {
                "it is too large together with the others of its namespace or file"
            } else if host.with(&cost) > HOST_LIMIT {
                "it is too large together with all others on this host"
            } else {
                namespace.add(&cost);
                host.add(&cost);
                continue;
            };
            let policy = &mut policies.policies[at];
            policy.allow_nothing();
            policies.too_large.push(format!("policy {} allows nothing: {reason}", policy.name));
        }
    }
}
