//! Limits the size of the nftables ruleset that policies create on a host. Policies within the
//! limits are unchanged.
//!
//! Cost is measured in set elements. A policy costs nothing on hosts where it selects no container.
//!
//! The limits grow with the cluster, and the set of all pods is free, because a host has it only
//! once. Higher limits would admit larger policies, for more kernel memory and slower updates.

use std::collections::BTreeMap;

use crate::budget::is_near;
use crate::model::{Endpoint, Group, Peers, Policies, Policy, Tier};
use crate::selector::ALL_PODS;

/// A limit on the cost, in set elements.
struct Limit {
    /// The limit in a cluster without pods.
    base: usize,
    /// What each pod of the cluster adds.
    per_pod: usize,
    /// What the limit applies to, for messages.
    subject: &'static str,
}

const POLICY_LIMIT: Limit = Limit {
    base: 40_000,
    per_pod: 2,
    subject: "its rules",
};
const NAMESPACE_LIMIT: Limit = Limit {
    base: 60_000,
    per_pod: 4,
    subject: "the policies of its namespace",
};
const HOST_LIMIT: Limit = Limit {
    base: 200_000,
    per_pod: 8,
    subject: "the policies on this host",
};
/// The cost of one nftables rule, in set elements. Each rule is written for both IP versions and
/// both directions.
const RULE: usize = 50;

/// The number of pods in the cluster, and in each group.
struct Sizes {
    pods: usize,
    groups: Vec<usize>,
}

impl Sizes {
    fn of(policies: &Policies) -> Self {
        // A pod with two IP versions counts once. IPv4 addresses sort first.
        let pods = |endpoint: &Endpoint| {
            endpoint
                .addresses
                .iter()
                .take_while(|address| address.is_ipv4())
                .count()
                .max(1)
        };
        let endpoints: Vec<usize> = policies.endpoints.iter().map(pods).collect();
        let size = |group: &Group| {
            group
                .members
                .iter()
                .filter_map(|at| endpoints.get(*at as usize))
                .sum()
        };
        Self {
            pods: endpoints.iter().sum(),
            groups: policies.groups.iter().map(size).collect(),
        }
    }

    /// Returns the value of a limit in a cluster of this size.
    fn allowance(&self, limit: &Limit) -> usize {
        limit.base + limit.per_pod * self.pods
    }
}

/// The cost of one or more policies. An address set counts once, however many rules share it.
#[derive(Default)]
struct Cost {
    total: usize,
    /// The size of each address set in `total`, by the indices of the groups that it unites.
    sets: BTreeMap<Vec<usize>, usize>,
}

impl Cost {
    /// Computes the cost of a policy that selects `selected` local containers. Once the cost
    /// exceeds the per-policy limit, further address sets are not counted.
    fn of(policy: &Policy, selected: usize, policies: &Policies, sizes: &Sizes) -> Self {
        let mut cost = Self::default();
        let no_peers = Peers::default();
        for (at, rule) in policy.all_rules().enumerate() {
            let ports = rule.port_sets().unwrap_or_default();
            let peers = rule.peers.as_ref().unwrap_or(&no_peers);
            let groups = peers.group_sets();
            let blocks: usize = peers
                .blocks
                .iter()
                .map(|block| 1 + block.except.len())
                .sum();
            let ranges: usize = ports.iter().map(|ports| ports.ranges.len()).sum();
            // An interval takes two elements, one for each end.
            cost.total += RULE * rule.lookups() + 2 * (blocks + ranges);
            // The selected containers count once, and only if the policy has a rule.
            if at == 0 {
                cost.total += 2 * selected;
            }

            let named_ports = ports.iter().filter_map(|ports| Some(vec![ports.at?]));
            for set in groups.into_iter().chain(named_ports) {
                let is_free = set.iter().all(|group| is_all_pods(policies, *group));
                if !is_free
                    && cost.total <= sizes.allowance(&POLICY_LIMIT)
                    && !cost.sets.contains_key(&set)
                {
                    // Count a pod again for each group that contains it, because building the set
                    // iterates every group.
                    let size = set.iter().filter_map(|at| sizes.groups.get(*at)).sum();
                    cost.total += size;
                    cost.sets.insert(set, size);
                }
            }
        }
        cost
    }

    /// The combined cost, counting shared sets once.
    fn with(&self, other: &Self) -> usize {
        let shared: usize = other.sets.keys().filter_map(|set| self.sets.get(set)).sum();
        self.total + other.total - shared
    }

    fn add(&mut self, other: &Self) {
        self.total = self.with(other);
        self.sets.extend(other.sets.clone());
    }
}

fn is_all_pods(policies: &Policies, group: usize) -> bool {
    let group = policies.groups.get(group);
    group.is_some_and(|group| ALL_PODS.contains(&group.name.as_str()))
}

/// Returns the index and cost of each `NetworkPolicy` that selects an endpoint `here`, in one list
/// for each namespace.
fn costs_by_namespace(
    policies: &Policies,
    here: &BTreeMap<u32, usize>,
    sizes: &Sizes,
) -> Vec<Vec<(usize, Cost)>> {
    let mut namespaces = BTreeMap::<&str, Vec<_>>::new();
    for (at, policy) in policies.policies.iter().enumerate() {
        if policy.tier != Tier::Network {
            continue;
        }
        let group = policies.groups.get(policy.selects);
        let members = group.into_iter().flat_map(|group| &group.members);
        let selected = members.filter_map(|at| here.get(at)).sum();
        if selected > 0 {
            let costs = namespaces.entry(policy.namespace()).or_default();
            costs.push((at, Cost::of(policy, selected, policies, sizes)));
        }
    }
    namespaces.into_values().collect()
}

/// Strips the rules from each `NetworkPolicy` that exceeds a cost limit, and reports it in
/// [`Policies::too_large`]. [`Policies::near_limit`] names the largest policy of each namespace
/// that is close to that.
///
/// `here` holds the endpoint of each container of this host. Namespaces are processed in order of
/// increasing cost, and so are the policies within each namespace, so that a shared limit hits the
/// most expensive ones.
pub fn fit_into_kernel<'a>(policies: &mut Policies, here: impl IntoIterator<Item = &'a u32>) {
    let mut counts = BTreeMap::new();
    for endpoint in here {
        *counts.entry(*endpoint).or_default() += 1;
    }
    let sizes = Sizes::of(policies);
    let mut namespaces = costs_by_namespace(policies, &counts, &sizes);
    namespaces.sort_by_cached_key(|costs| costs.iter().map(|(_, cost)| cost.total).sum::<usize>());

    let mut host = Cost::default();
    for mut costs in namespaces {
        costs.sort_by_key(|(_, cost)| cost.total);
        let mut namespace = Cost::default();
        let mut warning = None;
        for (at, cost) in costs {
            let policy = &mut policies.policies[at];
            let totals = [
                (cost.total, POLICY_LIMIT),
                (namespace.with(&cost), NAMESPACE_LIMIT),
                (host.with(&cost), HOST_LIMIT),
            ];
            if let Some((_, limit)) = totals
                .iter()
                .find(|(total, limit)| *total > sizes.allowance(limit))
            {
                policy.allow_nothing();
                policies.too_large.push(format!(
                    "policy {} allows nothing: {} exceed their size limit",
                    policy.name, limit.subject
                ));
                continue;
            }
            if let Some((_, limit)) = totals
                .iter()
                .find(|(total, limit)| is_near(*total, sizes.allowance(limit)))
            {
                warning = Some(format!(
                    "policy {}: {} are above 80 % of their size limit",
                    policy.name, limit.subject
                ));
            }
            namespace.add(&cost);
            host.add(&cost);
        }
        policies.near_limit.extend(warning);
    }
}
