//! Builds the per-container policy chains.
//!
//! Containers with the same policies share their chains. Each distinct set of policies on this host
//! needs one chain per direction and [`PacketKind`]:
//!
//! Policies are evaluated by *tier*: admin policies first, then the `NetworkPolicy` objects, or the
//! baseline if none of those selects the container. A chain's *base name* is its name without the
//! suffix for the kind of packet, such as `-4-to`.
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

use weft_nftables::{Chain, Element, IpVersion, Rule, RuleBuilder, Set, Table, status};
use weft_policy::{Action, Direction, Policies, Policy, Tier};
use weft_problem::DropReason;

use super::conditions::{Encoder, Groups, hash};
use super::elements::Placed;
use super::selectors::{Class, Selection};
use super::{End, PacketKind, VIP_EXEMPTION, denied};
use crate::drops::DropExt as _;

/// The maximum number of nftables rules that are copied into a container's own chain. Containers
/// that need more rules share one chain per namespace.
const COPIED_RULES: usize = 8;
/// The maximum length of a rule comment before it is truncated, in bytes. The kernel allows at
/// most 256.
const COMMENT_LIMIT: usize = 120;

/// The policies in the `Network` tier of the classes that share a chain. Each selection has the
/// stems of the sets that must hold its containers' addresses.
type Sharing<'a> = BTreeMap<&'a Selection, BTreeSet<String>>;

/// How the containers of a class enter their chains.
#[derive(Clone, Debug)]
pub(super) struct Entrance {
    /// The base name of the first chain.
    chain: String,
    /// The stems of the sets by which a shared chain tells these containers from others.
    sets: BTreeSet<String>,
}

pub(super) type Entrances = BTreeMap<Class, Entrance>;

impl Entrance {
    /// Adds the elements of a container with these addresses.
    pub(super) fn place(
        &self,
        direction: Direction,
        addresses: &BTreeSet<IpAddr>,
        placed: &mut Placed,
    ) {
        PacketKind::place_jumps(direction.as_str(), &self.chain, addresses, placed);
        for stem in &self.sets {
            for &address in addresses {
                placed.packets(IpVersion::of(address).name(stem), Element::Address(address));
            }
        }
    }
}

/// The packets that a rule applies to, before the conditions of its policy.
#[derive(Clone, Copy)]
struct Scope<'a> {
    direction: Direction,
    kind: PacketKind,
    /// In a shared chain, the set of the containers that the rule is for.
    selected: Option<&'a str>,
}

impl Scope<'_> {
    fn new(direction: Direction, kind: PacketKind) -> Self {
        Self {
            direction,
            kind,
            selected: None,
        }
    }

    /// Starts a rule that matches these packets.
    fn rule(self, comment: &str) -> RuleBuilder {
        // Match the IP version in every rule. Otherwise `nft list` prints addresses in a form that
        // `nft` cannot parse.
        let rule = Rule::new(comment).nfproto(self.kind.ip);
        match self.selected {
            Some(set) => rule.in_set(self.kind.address(End::own(self.direction)), set),
            None => rule,
        }
    }

    /// Ends a rule by counting the packet, and sending it to the chain that drops it.
    fn deny(self, rule: RuleBuilder) -> Rule {
        rule.count_and_mark()
            .goto(&denied::chain(self.direction, self.kind))
    }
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

    /// Returns all chains, with the sets that their rules need, and the groups in those sets.
    pub(super) fn finish(self) -> (Table, Groups) {
        let mut table = self.table;
        table.sets = self.conditions.sets;
        (table, self.conditions.groups)
    }

    /// Builds the chains of these classes, which are sorted.
    pub(super) fn add_classes<'c>(&mut self, all: impl Iterator<Item = &'c Class>) -> Entrances {
        let mut entrances = Entrances::new();
        let side = |class: &Class| (class.is_remote, class.direction);
        for classes in Vec::from_iter(all).chunk_by(|one, other| side(one) == side(other)) {
            let (are_remote, direction) = side(classes[0]);
            let shared = self.share_large(classes, are_remote, direction);
            for &class in classes {
                // The last tier is built first, because the admin tier needs its name. The baseline
                // applies only if no `NetworkPolicy` selects the container.
                let shared = shared.get(&class.network);
                let last = match shared {
                    Some(shared) => Some(shared.chain.clone()),
                    None if class.network.is_empty() => self.tier(direction, &class.baseline, None),
                    None => self.tier(direction, &class.network, None),
                };
                let chain = self.tier(direction, &class.admin, last);
                let entrance = Entrance {
                    chain: chain.expect("a class has a policy"),
                    sets: shared.map(|one| one.sets.clone()).unwrap_or_default(),
                };
                entrances.insert(class.clone(), entrance);
            }
        }
        entrances
    }

    /// Builds the chain for the policies of one tier and returns its base name. Packets that match
    /// no rule continue in `next`, except in the `Network` tier, where they are dropped.
    fn tier(
        &mut self,
        direction: Direction,
        selection: &[usize],
        next: Option<String>,
    ) -> Option<String> {
        let Some(first) = self.each(selection).next() else {
            return next;
        };
        let key = (direction, selection.to_vec(), next);
        if let Some(known) = self.known.get(&key) {
            return Some(known.clone());
        }
        let (.., next) = &key;
        let chain = self.add(direction.as_str(), |this, kind| {
            let scope = Scope::new(direction, kind);
            let next = next.as_ref().map(|next| kind.name(next));
            let mut rules = vec![itself(kind.ip)];
            rules.extend(this.deny_link_local(selection, scope));
            for policy in this.each(selection) {
                rules.extend(this.rules(policy, scope, next.as_deref()));
            }
            if first.tier == Tier::Network {
                rules.push(this.isolated_by(selection, scope));
            } else if let Some(next) = next {
                rules.push(scope.rule("next tier").goto(&next));
            }
            rules
        });
        self.known.insert(key, chain.clone());
        Some(chain)
    }

    /// Returns the nftables rules of a policy. `next` is the chain of the next tier, if there is
    /// one.
    fn rules(&mut self, policy: &Policy, scope: Scope<'_>, next: Option<&str>) -> Vec<Rule> {
        let Scope {
            direction, kind, ..
        } = scope;
        let is_exemption = policy.name.starts_with(VIP_EXEMPTION);
        let mut rules = Vec::new();
        for policy_rule in policy.rules(direction).unwrap_or_default() {
            let comment = match policy_rule.action {
                Action::Accept if is_exemption => policy.name.clone(),
                Action::Accept | Action::Pass => shortened(&policy.name),
                Action::Deny => deny_comment(DropReason::PolicyDenied, &policy.name),
            };
            let start = scope.rule(&comment);
            for rule in self.conditions.encode(start, policy_rule, direction, kind) {
                rules.push(match (policy_rule.action, next) {
                    // The other host has evaluated only what it sends to the container's own
                    // address, not to a host port.
                    (Action::Accept, _) if is_exemption => {
                        rule.ct_status_not(status::DNAT).return_()
                    }
                    (Action::Accept, _) | (Action::Pass, None) => rule.return_(),
                    (Action::Pass, Some(next)) => rule.goto(next),
                    (Action::Deny, _) => scope.deny(rule),
                });
            }
        }
        rules
    }

    /// Returns rules that deny IPv6 link-local traffic if any policy in `selection` has a Deny or
    /// Pass rule. Those rules match peers by group, and groups contain no link-local addresses, so
    /// a container could otherwise bypass them by using its link-local address.
    fn deny_link_local(&mut self, selection: &[usize], scope: Scope<'_>) -> Vec<Rule> {
        let restricts = |policy: &&Policy| {
            let rules = policy.rules(scope.direction).unwrap_or_default();
            rules.iter().any(|rule| rule.action != Action::Accept)
        };
        let Some(policy) = self.each(selection).find(restricts) else {
            return Vec::new();
        };
        let Some(link_local) = self.conditions.link_local(scope.kind.ip) else {
            return Vec::new();
        };
        let comment = deny_comment(DropReason::PolicyDenied, &policy.name);
        let rules = End::ALL.map(|end| {
            let address = scope.kind.address(end);
            scope.deny(scope.rule(&comment).in_set(address, &link_local))
        });
        rules.into()
    }

    /// Returns the final rule of a chain, which drops the packets that no policy in `selection` has
    /// accepted.
    fn isolated_by(&self, selection: &[usize], scope: Scope<'_>) -> Rule {
        // Each name takes at least one byte, so further ones would be cut off anyway.
        let policies = self.each(selection).take(COMMENT_LIMIT);
        let names: Vec<&str> = policies.map(|policy| policy.name.as_str()).collect();
        let comment = deny_comment(DropReason::PolicyIsolated, &names.join(", "));
        scope.deny(scope.rule(&comment))
    }

    /// Adds a chain for each kind of packet, and returns their common base name.
    fn add(
        &mut self,
        stem: &str,
        mut rules: impl FnMut(&mut Self, PacketKind) -> Vec<Rule>,
    ) -> String {
        let chains = PacketKind::ALL.map(|kind| rules(self, kind));
        let name = self.name_by_content(stem, &chains);
        for (kind, rules) in PacketKind::ALL.into_iter().zip(chains) {
            self.table
                .add_chain(kind.name(&name), Chain::regular(rules));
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

    /// Builds one shared chain per namespace for the classes that have many rules. Returns a map
    /// from their policies in the `Network` tier to the shared chain.
    fn share_large<'c>(
        &mut self,
        classes: &[&'c Class],
        are_remote: bool,
        direction: Direction,
    ) -> BTreeMap<&'c Selection, Entrance> {
        let mut namespaces = BTreeMap::<BTreeSet<&str>, Sharing<'c>>::new();
        for Class { network, .. } in classes.iter().copied() {
            let rules = self
                .each(network)
                .flat_map(|policy| policy.rules(direction).unwrap_or_default());
            // Each rule takes at least one lookup, so the first few decide.
            let lookups = rules.take(COPIED_RULES + 1).map(weft_policy::Rule::lookups);
            if lookups.sum::<usize>() > COPIED_RULES {
                let sharing = namespaces
                    .entry(self.each(network).map(Policy::namespace).collect())
                    .or_default();
                sharing.entry(network).or_default();
            }
        }
        let mut shared = BTreeMap::new();
        for mut sharing in namespaces.into_values().filter(|sharing| sharing.len() > 1) {
            let chain = self.add(direction.as_str(), |this, kind| {
                this.shared_rules(&mut sharing, are_remote, direction, kind)
            });
            for (network, sets) in sharing {
                let chain = chain.clone();
                shared.insert(network, Entrance { chain, sets });
            }
        }
        shared
    }

    /// Returns the rules of a chain that several containers share in the `Network` tier. Each
    /// policy is encoded once.
    fn shared_rules(
        &mut self,
        sharing: &mut Sharing<'_>,
        are_remote: bool,
        direction: Direction,
        kind: PacketKind,
    ) -> Vec<Rule> {
        // Local containers and remote backends have separate chains, and so need separate sets.
        let set_stem = |selections: &[&Selection]| {
            let hash = hash(&(direction.as_str(), selections, are_remote));
            format!("selected-{hash}")
        };
        let all = Vec::from_iter(sharing.keys().copied());
        let mut add_set = |this: &mut Self, stem: &str, selections: &[&Selection]| {
            let set = Set::addresses(kind.ip, []);
            this.conditions.sets.insert(kind.ip.name(stem), set);
            for selection in selections {
                if let Some(stems) = sharing.get_mut(*selection) {
                    stems.insert(stem.to_owned());
                }
            }
        };
        let mut rules = vec![itself(kind.ip)];

        let policies: BTreeSet<usize> = all.iter().copied().flatten().copied().collect();
        for index in policies {
            let has_it = |selection: &&Selection| selection.binary_search(&index).is_ok();
            let selections = Vec::from_iter(all.iter().copied().filter(has_it));
            let stem = set_stem(&selections);
            let set = kind.ip.name(&stem);
            let scope = Scope {
                direction,
                kind,
                selected: Some(&set),
            };
            let allowed = self.rules(&self.policies.policies[index], scope, None);
            if !allowed.is_empty() {
                add_set(self, &stem, &selections);
                rules.extend(allowed);
            }
        }

        // Each selection has a drop of its own, whose comment names its policies.
        for selection in all {
            let stem = set_stem(&[selection]);
            add_set(self, &stem, &[selection]);
            let set = kind.ip.name(&stem);
            let scope = Scope {
                direction,
                kind,
                selected: Some(&set),
            };
            rules.push(self.isolated_by(selection, scope));
        }
        rules
    }
}

/// Returns the comment of a rule that denies. `drops` reads the reason from its first word.
fn deny_comment(reason: DropReason, policies: &str) -> String {
    shortened(&format!("{reason} {policies}"))
}

/// Returns the rule that always allows a container to connect to its own address.
fn itself(ip: IpVersion) -> Rule {
    Rule::new("itself")
        .nfproto(ip)
        .in_set([ip.source(), ip.destination()], &ip.name("itself"))
        .return_()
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
