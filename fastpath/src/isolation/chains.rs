//! The chains that judge the connections of containers.
//!
//! Containers with the same policies share their chains, so there are as many as there are different sets of policies on this
//! host. Each set of policies needs one for every direction, address family and [`PacketDirection`], because a rule finds the two ends of a
//! connection at other places in each of them:
//!
//! ```text
//! chain ingress-<hash>-4-to {                                 for packets to the server
//!   ip saddr . ip daddr @itself-4 return                      a container always reaches itself
//!   ip saddr @group-<hash>-4 tcp dport 80 return              a rule that accepts
//!   ip saddr @blocks-<hash>-4 return                          the same for address blocks
//!   counter goto refuse-4-to                                  isolated by …
//! }
//! ```
//!
//! `return` leads back to where the other end of the connection is judged. A chain is named after its content, so it never
//! changes: other rules are another chain. What changes often are the members of groups, which are elements of sets.
//!
//! Containers with many rules do not get a copy for each set of policies, because that would multiply rules and containers. All
//! such containers of a namespace share one chain, in which each rule first asks whether its policy selects the container.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;

use weft_nftables::{Chain, Expression, Header, Key, Rule};
use weft_policy::{Action, Direction, Policies, Policy, Tier};

use super::Member;
use super::conditions::Conditions;
use super::packets::is_family;
use super::refused;

/// A container with more rules than this in the kernel shares a chain with the others of its namespace.
const COPIED_RULES: usize = 8;
/// How long the names in a comment may be together. The kernel keeps at most 256 bytes.
const COMMENT_LIMIT: usize = 120;

/// An address family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Ip {
    V4,
    V6,
}

/// Which way a packet goes on its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum PacketDirection {
    /// To the server.
    To,
    /// Back to the client.
    Back,
}

/// One end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    Client,
    Server,
}

impl Ip {
    pub(super) const ALL: [Self; 2] = [Self::V4, Self::V6];

    /// The key of sets of addresses.
    pub(super) fn key(self) -> Key {
        match self {
            Self::V4 => Key::Ipv4,
            Self::V6 => Key::Ipv6,
        }
    }

    pub(super) fn number(self) -> u8 {
        match self {
            Self::V4 => 4,
            Self::V6 => 6,
        }
    }

    pub(super) fn is_of(self, address: &IpAddr) -> bool {
        address.is_ipv4() == (self == Self::V4)
    }

    /// Takes the address of one end from a packet that goes this way.
    pub(super) fn address(self, end: End, way: PacketDirection) -> Expression {
        let source = (end == End::Client) == (way == PacketDirection::To);
        let (offset, length) = match (self, source) {
            (Self::V4, true) => (12, 4),
            (Self::V4, false) => (16, 4),
            (Self::V6, true) => (8, 16),
            (Self::V6, false) => (24, 16),
        };
        Expression::Payload { header: Header::Network, offset, length }
    }

    /// Takes the destination address beside another address; the two are one key.
    pub(super) fn with_destination(self) -> Expression {
        let header = Header::Network;
        match self {
            Self::V4 => Expression::Beside { at: 4, header, offset: 16, length: 4 },
            Self::V6 => Expression::Beside { at: 16, header, offset: 24, length: 16 },
        }
    }

    /// The key of sets of two addresses.
    pub(super) fn pair(self) -> Key {
        if self == Self::V4 { Key::Ipv4Pair } else { Key::Ipv6Pair }
    }

    /// The rule by which a container always reaches itself.
    fn itself(self) -> Rule {
        let source = self.address(End::Client, PacketDirection::To);
        let expressions =
            vec![source, self.with_destination(), Expression::In(self.itself_set()), Expression::Return];
        Rule { expressions, comment: "itself".to_owned() }
    }

    /// The set of the addresses of isolated containers, each as a pair with itself.
    pub(super) fn itself_set(self) -> String {
        format!("itself-{}", self.number())
    }
}

impl PacketDirection {
    pub(super) const ALL: [Self; 2] = [Self::To, Self::Back];

    pub(super) fn word(self) -> &'static str {
        match self {
            Self::To => "to",
            Self::Back => "back",
        }
    }
}

/// The positions of some policies, in order.
type Selection = Vec<usize>;

/// The containers that share a chain: their addresses, by the policies that select them.
type Sharing = BTreeMap<Selection, BTreeSet<IpAddr>>;

/// The chains and sets that are needed.
pub(super) struct Chains<'a> {
    policies: &'a Policies,
    /// The name of the chain for some policies of one tier and the chain after them, without family and way.
    known: BTreeMap<(Direction, Selection, Option<String>), String>,
    pub(super) chains: BTreeMap<String, Chain>,
    pub(super) conditions: Conditions<'a>,
}

impl<'a> Chains<'a> {
    pub(super) fn new(policies: &'a Policies) -> Self {
        Self {
            policies,
            known: BTreeMap::new(),
            chains: BTreeMap::new(),
            conditions: Conditions::new(policies),
        }
    }

    /// For each container, the chain that judges its connections in one direction; `None`: all are allowed.
    pub(super) fn of(&mut self, members: &[&Member], direction: Direction) -> Vec<Option<String>> {
        let tiers: Vec<_> = members.iter().map(|member| self.tiers(member, direction)).collect();
        let mut namespaces = BTreeMap::<BTreeSet<&str>, Sharing>::new();
        for (member, tiers) in members.iter().zip(&tiers) {
            let Some([_, network, _]) = tiers else { continue };
            let rules = self.each(network).flat_map(|policy| policy.rules(direction).unwrap_or_default());
            if rules.take(COPIED_RULES + 1).map(weft_policy::Rule::look_ups).sum::<usize>() > COPIED_RULES {
                let sharing =
                    namespaces.entry(self.each(network).map(Policy::namespace).collect()).or_default();
                sharing.entry(network.clone()).or_default().extend(&member.addresses);
            }
        }
        for sharing in namespaces.into_values().filter(|sharing| sharing.len() > 1) {
            let chain = self.shared(direction, &sharing);
            self.known.extend(sharing.into_keys().map(|network| ((direction, network, None), chain.clone())));
        }
        let first = |tiers: Option<[Selection; 3]>| {
            let Some([admin, network, baseline]) = tiers else {
                return Some(self.chain("unknown", |_, ip, way| {
                    vec![refuse("its policies are not known yet".to_owned(), ip, way)]
                }));
            };
            let last = self.tier(direction, if network.is_empty() { baseline } else { network }, None);
            self.tier(direction, admin, last)
        };
        tiers.into_iter().map(first).collect()
    }

    /// The policies of each tier that say something about a container; `None` if they are not known.
    fn tiers(&self, member: &Member, direction: Direction) -> Option<[Selection; 3]> {
        let about: Vec<_> = self.policies.about(member.endpoints.as_ref()?, direction).collect();
        let of = |tier| about.iter().filter(|(_, policy)| policy.tier == tier).map(|(at, _)| *at).collect();
        Some([Tier::Admin, Tier::Network, Tier::Baseline].map(of))
    }

    fn each<'s>(&self, selection: &'s [usize]) -> impl Iterator<Item = &'a Policy> + use<'a, 's> {
        let policies = self.policies;
        selection.iter().filter_map(|at| policies.policies.get(*at))
    }

    /// The chain for some policies of one tier. What no rule decides goes on in the `next` chain; the tier `Network` drops it.
    fn tier(&mut self, direction: Direction, selection: Selection, next: Option<String>) -> Option<String> {
        let Some(first) = self.each(&selection).next() else { return next };
        let key = (direction, selection, next);
        if let Some(known) = self.known.get(&key) {
            return Some(known.clone());
        }
        let (_, selection, next) = &key;
        let chain = self.chain(word(direction), |this, ip, way| {
            let pass =
                next.as_ref().map_or(Expression::Return, |next| Expression::Goto(full_name(next, ip, way)));
            let mut rules = vec![ip.itself()];
            for policy in this.each(selection) {
                rules.extend(this.rules(policy, direction, (ip, way), &pass));
            }
            if first.tier == Tier::Network {
                rules.push(this.isolated_by(selection, ip, way));
            } else if next.is_some() {
                rules.push(Rule { expressions: vec![pass], comment: "the next tier".to_owned() });
            }
            rules
        });
        self.known.insert(key, chain.clone());
        Some(chain)
    }

    /// One chain for containers with different policies of the tier `Network`. It has the rules of each policy once.
    fn shared(&mut self, direction: Direction, sharing: &Sharing) -> String {
        let all: BTreeSet<usize> = sharing.keys().flatten().copied().collect();
        let own = if direction == Direction::Ingress { End::Server } else { End::Client };
        self.chain(word(direction), |this, ip, way| {
            let only_for = |this: &mut Self, addresses: Vec<&IpAddr>, mut rules: Vec<Rule>| {
                let set = this.conditions.addresses(
                    &format!("selected-{}", hash(&addresses)),
                    ip,
                    addresses.into_iter(),
                );
                for rule in &mut rules {
                    rule.expressions =
                        [&[ip.address(own, way), Expression::In(set.clone())], &rule.expressions[..]]
                            .concat();
                }
                rules
            };
            let mut rules = vec![ip.itself()];
            for at in &all {
                let allowed =
                    this.rules(&this.policies.policies[*at], direction, (ip, way), &Expression::Return);
                if !allowed.is_empty() {
                    let selected =
                        sharing.iter().filter(|(selection, _)| selection.binary_search(at).is_ok());
                    rules.extend(only_for(
                        this,
                        selected.flat_map(|(_, addresses)| addresses).collect(),
                        allowed,
                    ));
                }
            }
            for (selection, addresses) in sharing {
                let dropped = vec![this.isolated_by(selection, ip, way)];
                rules.extend(only_for(this, addresses.iter().collect(), dropped));
            }
            rules
        })
    }

    /// The rules of a policy for packets of one family that go one way. `pass` leads to the next tier.
    fn rules(
        &mut self,
        policy: &Policy,
        direction: Direction,
        (ip, way): (Ip, PacketDirection),
        pass: &Expression,
    ) -> Vec<Rule> {
        let mut rules = Vec::new();
        for rule in policy.rules(direction).unwrap_or_default() {
            let (comment, end) = match rule.action {
                Action::Accept => (policy.name.clone(), vec![Expression::Return]),
                Action::Deny => (
                    format!("denied by {}", policy.name),
                    vec![Expression::Counter, Expression::Goto(refused::chain_name(ip, way))],
                ),
                Action::Pass => (policy.name.clone(), vec![pass.clone()]),
            };
            let comment = shortened(comment);
            rules.extend(self.conditions.of(rule, direction, ip, way).into_iter().map(|conditions| Rule {
                expressions: [conditions, end.clone()].concat(),
                comment: comment.clone(),
            }));
        }
        rules
    }

    /// The rule that drops what none of these policies has accepted.
    fn isolated_by(&self, selection: &[usize], ip: Ip, way: PacketDirection) -> Rule {
        let names: Vec<&str> =
            self.each(selection).take(COMMENT_LIMIT).map(|policy| policy.name.as_str()).collect();
        refuse(shortened(format!("isolated by {}", names.join(", "))), ip, way)
    }

    /// Adds a chain for each family and way, and returns the name that they have in common.
    fn chain(&mut self, name: &str, rules: impl Fn(&mut Self, Ip, PacketDirection) -> Vec<Rule>) -> String {
        let kinds = || Ip::ALL.into_iter().flat_map(|ip| PacketDirection::ALL.map(|way| (ip, way)));
        // Without the family in each rule, `nft` would list addresses in a form that it cannot read again.
        let with_family =
            |ip, rule: Rule| Rule { expressions: [is_family(ip), rule.expressions].concat(), ..rule };
        let of_kind =
            |(ip, way)| rules(self, ip, way).into_iter().map(|rule| with_family(ip, rule)).collect();
        let chains: Vec<Vec<Rule>> = kinds().map(of_kind).collect();
        let mut name = format!("{name}-{}", hash(&chains));
        let taken = |name: &str| {
            let mut all = kinds().zip(&chains);
            all.any(|((ip, way), rules)| {
                self.chains.get(&full_name(name, ip, way)).is_some_and(|known| known.rules != *rules)
            })
        };
        while taken(&name) {
            name.push('x'); // two different contents with the same hash
        }
        for ((ip, way), rules) in kinds().zip(chains) {
            self.chains.insert(full_name(&name, ip, way), Chain { base: None, rules });
        }
        name
    }
}

fn word(direction: Direction) -> &'static str {
    match direction {
        Direction::Ingress => "ingress",
        Direction::Egress => "egress",
    }
}

/// The name of a chain for packets of one family that go one way.
pub(super) fn full_name(name: &str, ip: Ip, way: PacketDirection) -> String {
    format!("{name}-{}-{}", ip.number(), way.word())
}

pub(super) fn hash(value: &impl Hash) -> String {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    format!("{:016x}", hasher.finish())
}

/// A rule that counts and drops packets.
fn refuse(why: String, ip: Ip, way: PacketDirection) -> Rule {
    Rule {
        expressions: vec![Expression::Counter, Expression::Goto(refused::chain_name(ip, way))],
        comment: why,
    }
}

fn shortened(mut comment: String) -> String {
    if comment.len() > COMMENT_LIMIT {
        let end = (0..=COMMENT_LIMIT).rev().find(|at| comment.is_char_boundary(*at)).unwrap_or_default();
        comment.truncate(end);
        comment.push('…');
        comment.shrink_to_fit();
    }
    comment
}
