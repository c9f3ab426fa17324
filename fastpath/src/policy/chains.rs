//! Builds the per-container policy chains.
//!
//! Containers with the same policies share their chains. Each distinct set of policies on this host
//! needs one chain per direction and [`PacketKind`]:
//!
//! ```text
//! chain ingress-<hash>-4-to {                                 for packets to the server
//!   ip saddr . ip daddr @itself-4 return                      a container always reaches itself
//!   ip saddr @group-<hash>-4 tcp dport 80 return              a rule that accepts
//!   ip saddr @blocks-<hash>-4 return                          the same for address blocks
//!   counter goto deny-ingress-4-to                            policy-isolated …
//! }
//! ```
//!
//! `return` continues with the policies of the other end of the connection. A chain is named after
//! a hash of its content, so it is immutable: different rules make a different chain.
//!
//! Large rule sets are not copied for each set of policies, because the table would grow with rules
//! × containers. Instead, the containers of a namespace that have many rules share one chain, in
//! which each rule first checks that its policy selects the container.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weft_nftables::builder::{IpVersion, goto, is_not_dnat, rule};
use weft_nftables::{Expression, Rule, Table};
use weft_policy::{Action, Direction, Policies, Policy, Tier};
use weft_problem::DropReason;

use super::conditions::{Encoder, SetMembers, add_addresses, hash};
use super::{End, Isolated, Member, PacketKind, VIP_EXEMPTION, add_chain, denied};
use crate::drops;

/// The maximum number of nftables rules that are copied into a container's own chain. Containers
/// that need more rules share one chain per namespace.
const COPIED_RULES: usize = 8;
/// The maximum length of a rule comment before it is truncated, in bytes. The kernel allows at
/// most 256.
const COMMENT_LIMIT: usize = 120;

/// Sorted indices into `Policies::policies`.
type Selection = Vec<usize>;

/// The addresses of the containers that share a chain, grouped by the set of policies that selects
/// them.
type Sharing = BTreeMap<Selection, BTreeSet<IpAddr>>;

/// The policies that select a container, by tier.
struct Tiers {
    admin: Selection,
    network: Selection,
    baseline: Selection,
}

/// Builds the chains of containers.
pub(super) struct Chains<'a> {
    policies: &'a Policies,
    conditions: Encoder<'a>,
    /// Caches the base names of the chains built so far. The key is (direction, policies, name of
    /// the next chain).
    known: BTreeMap<(Direction, Selection, Option<String>), String>,
    /// The chains built so far.
    table: Table,
}

impl<'a> Chains<'a> {
    pub(super) fn new(policies: &'a Policies) -> Self {
        Self {
            policies,
            conditions: Encoder::new(policies),
            known: BTreeMap::new(),
            table: Table::default(),
        }
    }

    /// Returns all chains, with the sets that their rules need, and the members of those sets.
    pub(super) fn finish(self) -> (Table, SetMembers) {
        (
            Table {
                sets: self.conditions.sets,
                ..self.table
            },
            self.conditions.members,
        )
    }

    /// Assigns each container its chain for one direction. A container that no policy restricts
    /// gets no chain.
    pub(super) fn assign(&mut self, containers: &mut [Isolated<'_>], direction: Direction) {
        let tiers: Vec<_> = containers
            .iter()
            .map(|one| self.tiers(one.member, direction))
            .collect();
        let shared = self.share_large(containers, &tiers, direction);
        for (
            container,
            Tiers {
                admin,
                network,
                baseline,
            },
        ) in containers.iter_mut().zip(tiers)
        {
            let last = match shared.get(&network) {
                Some(chain) => Some(chain.clone()),
                None if network.is_empty() => self.tier(direction, baseline, None),
                None => self.tier(direction, network, None),
            };
            container.chains.extend(
                self.tier(direction, admin, last)
                    .map(|chain| (direction, chain)),
            );
        }
    }

    /// Returns the policies that select a container.
    fn tiers(&self, member: &Member, direction: Direction) -> Tiers {
        let about = self.policies.about(&member.endpoints, direction);
        let of = |tier| {
            about
                .iter()
                .filter(|(_, policy)| policy.tier == tier)
                .map(|(at, _)| *at)
                .collect()
        };
        Tiers {
            admin: of(Tier::Admin),
            network: of(Tier::Network),
            baseline: of(Tier::Baseline),
        }
    }

    /// Builds the chain for the policies of one tier and returns its base name. Packets that match
    /// no rule continue in `next`, except in the `Network` tier, where they are dropped.
    fn tier(
        &mut self,
        direction: Direction,
        selection: Selection,
        next: Option<String>,
    ) -> Option<String> {
        let Some(first) = self.each(&selection).next() else {
            return next;
        };
        let key = (direction, selection, next);
        if let Some(known) = self.known.get(&key) {
            return Some(known.clone());
        }
        let (_, selection, next) = &key;
        let chain = self.add(direction.as_str(), |this, kind| {
            let pass = next
                .as_ref()
                .map_or(Expression::Return, |next| goto(&kind.name(next)));
            let mut rules = vec![itself(kind.ip)];
            rules.extend(this.deny_link_local(selection, direction, kind));
            for policy in this.each(selection) {
                rules.extend(this.rules(policy, direction, kind, &pass));
            }
            if first.tier == Tier::Network {
                rules.push(this.isolated_by(selection, direction, kind));
            } else if next.is_some() {
                rules.push(rule("next tier", vec![pass]));
            }
            rules
        });
        self.known.insert(key, chain.clone());
        Some(chain)
    }

    /// Returns the rules of a policy for one kind of packet. `pass` is the verdict that continues
    /// with the next tier.
    fn rules(
        &mut self,
        policy: &Policy,
        direction: Direction,
        kind: PacketKind,
        pass: &Expression,
    ) -> Vec<Rule> {
        let mut rules = Vec::new();
        for one in policy.rules(direction).unwrap_or_default() {
            let verdict = match one.action {
                // The other host has evaluated only what it sends to the container's own address,
                // not to a host port.
                Action::Accept if policy.name.starts_with(VIP_EXEMPTION) => rule(
                    &policy.name,
                    [is_not_dnat(), vec![Expression::Return]].concat(),
                ),
                Action::Accept => rule(&shortened(&policy.name), vec![Expression::Return]),
                Action::Deny => deny(DropReason::PolicyDenied, &policy.name, direction, kind),
                Action::Pass => rule(&shortened(&policy.name), vec![pass.clone()]),
            };
            for conditions in self.conditions.encode(one, direction, kind) {
                rules.push(rule(
                    &verdict.comment,
                    [&conditions[..], &verdict.expressions].concat(),
                ));
            }
        }
        rules
    }

    /// Returns rules that deny IPv6 link-local traffic if any policy in `selection` has a Deny or
    /// Pass rule. Those rules match peers by group, and groups contain no link-local addresses, so
    /// a container could otherwise bypass them by using its link-local address.
    fn deny_link_local(
        &mut self,
        selection: &[usize],
        direction: Direction,
        kind: PacketKind,
    ) -> Vec<Rule> {
        let restricts = |policy: &&Policy| {
            policy
                .rules(direction)
                .unwrap_or_default()
                .iter()
                .any(|one| one.action != Action::Accept)
        };
        let Some(policy) = self.each(selection).find(restricts) else {
            return Vec::new();
        };
        let verdict = deny(DropReason::PolicyDenied, &policy.name, direction, kind);
        let with_verdict = |conditions| {
            rule(
                &verdict.comment,
                [conditions, verdict.expressions.to_vec()].concat(),
            )
        };
        self.conditions
            .link_local(kind)
            .into_iter()
            .map(with_verdict)
            .collect()
    }

    /// Returns the final rule of a chain, which drops the packets that no policy in `selection` has
    /// accepted.
    fn isolated_by(&self, selection: &[usize], direction: Direction, kind: PacketKind) -> Rule {
        let names: Vec<&str> = self
            .each(selection)
            .take(COMMENT_LIMIT)
            .map(|policy| policy.name.as_str())
            .collect();
        deny(
            DropReason::PolicyIsolated,
            &names.join(", "),
            direction,
            kind,
        )
    }

    /// Adds a chain for each kind of packet, and returns their common base name.
    fn add(&mut self, stem: &str, rules: impl Fn(&mut Self, PacketKind) -> Vec<Rule>) -> String {
        // Match the IP version in every rule. Otherwise `nft list` prints addresses in a form that
        // `nft` cannot parse.
        let chains = PacketKind::ALL.map(|kind| {
            rules(self, kind)
                .into_iter()
                .map(|rule| kind.ip.restrict(rule))
                .collect()
        });
        let name = self.name_by_content(stem, &chains);
        for (kind, rules) in PacketKind::ALL.into_iter().zip(chains) {
            add_chain(&mut self.table, &kind.name(&name), rules);
        }
        name
    }

    /// Returns a chain name derived from a hash of the rules. Chains with different rules never get
    /// the same name.
    fn name_by_content(&self, stem: &str, chains: &[Vec<Rule>; 4]) -> String {
        let is_taken = |name: &str| {
            PacketKind::ALL.iter().zip(chains).any(|(kind, rules)| {
                self.table
                    .chains
                    .get(&kind.name(name))
                    .is_some_and(|known| known.rules != *rules)
            })
        };
        let mut name = format!("{stem}-{}", hash(chains));
        while is_taken(&name) {
            name.push('x'); // two different contents with the same hash
        }
        name
    }

    fn each<'s>(&self, selection: &'s [usize]) -> impl Iterator<Item = &'a Policy> + use<'a, 's> {
        let policies = self.policies;
        selection.iter().filter_map(|at| policies.policies.get(*at))
    }

    /// Builds one shared chain per namespace for the containers that have many rules. Returns a map
    /// from a container's policies to the name of its shared chain.
    fn share_large(
        &mut self,
        containers: &[Isolated<'_>],
        tiers: &[Tiers],
        direction: Direction,
    ) -> BTreeMap<Selection, String> {
        let mut namespaces = BTreeMap::<BTreeSet<&str>, Sharing>::new();
        for (container, Tiers { network, .. }) in containers.iter().zip(tiers) {
            let rules = self
                .each(network)
                .flat_map(|policy| policy.rules(direction).unwrap_or_default());
            if rules
                .take(COPIED_RULES + 1)
                .map(weft_policy::Rule::lookups)
                .sum::<usize>()
                > COPIED_RULES
            {
                let sharing = namespaces
                    .entry(self.each(network).map(Policy::namespace).collect())
                    .or_default();
                sharing
                    .entry(network.clone())
                    .or_default()
                    .extend(&container.member.addresses);
            }
        }
        // Local containers and remote backends are assigned separately, and need separate sets.
        let are_remote = containers.iter().all(|container| container.port.is_none());
        let mut shared = BTreeMap::new();
        for sharing in namespaces.into_values().filter(|sharing| sharing.len() > 1) {
            let chain = self.add(direction.as_str(), |this, kind| {
                this.shared_rules(&sharing, are_remote, direction, kind)
            });
            shared.extend(sharing.into_keys().map(|network| (network, chain.clone())));
        }
        shared
    }

    /// Returns the rules of a chain that several containers share in the `Network` tier. Each
    /// policy is encoded once.
    fn shared_rules(
        &mut self,
        sharing: &Sharing,
        are_remote: bool,
        direction: Direction,
        kind: PacketKind,
    ) -> Vec<Rule> {
        let only_for =
            |encoder: &mut Encoder<'_>, selections: Vec<&Selection>, mut rules: Vec<Rule>| {
                // The name does not depend on the addresses, so a further container changes no
                // rule.
                let name = format!(
                    "selected-{}",
                    hash(&(direction.as_str(), &selections, are_remote))
                );
                let addresses = selections.iter().flat_map(|selection| &sharing[*selection]);
                let set = add_addresses(&mut encoder.sets, &name, kind.ip, addresses);
                let is_selected = [kind.address(End::own(direction)), Expression::In(set)];
                for rule in &mut rules {
                    rule.expressions = [&is_selected, &rule.expressions[..]].concat().into();
                }
                rules
            };
        let all: BTreeSet<usize> = sharing.keys().flatten().copied().collect();
        let mut rules = vec![itself(kind.ip)];
        for at in &all {
            let allowed = self.rules(
                &self.policies.policies[*at],
                direction,
                kind,
                &Expression::Return,
            );
            if !allowed.is_empty() {
                let selected = sharing
                    .keys()
                    .filter(|selection| selection.binary_search(at).is_ok());
                rules.extend(only_for(&mut self.conditions, selected.collect(), allowed));
            }
        }
        for selection in sharing.keys() {
            let dropped = vec![self.isolated_by(selection, direction, kind)];
            rules.extend(only_for(&mut self.conditions, vec![selection], dropped));
        }
        rules
    }
}

/// Returns a rule that counts packets and jumps to the chain that drops them.
fn deny(reason: DropReason, policies: &str, direction: Direction, kind: PacketKind) -> Rule {
    let why = shortened(&format!("{reason} {policies}"));
    rule(
        &why,
        [
            drops::count_and_mark(&why),
            vec![goto(&denied::chain(direction, kind))],
        ]
        .concat(),
    )
}

/// Returns the rule that always allows a container to connect to its own address.
fn itself(ip: IpVersion) -> Rule {
    let both = Expression::In(ip.name("itself"));
    rule(
        "itself",
        vec![ip.source(), ip.with_destination(), both, Expression::Return],
    )
}

fn shortened(comment: &str) -> String {
    if comment.len() <= COMMENT_LIMIT {
        return comment.to_owned();
    }
    format!(
        "{}…",
        &comment[..comment.floor_char_boundary(COMMENT_LIMIT)]
    )
}
