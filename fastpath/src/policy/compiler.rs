//! Compiles policies and networks into rules, and updates them as containers start and stop.
//!
//! ```text
//!  policies, networks ──┐
//!                       ├──► skeleton: chains and sets ──┐
//!  facts ──► needs ─────┘                                ├──► Enforcement
//!    └─────► set elements ───────────────────────────────┘
//! ```
//!
//! [`Compiler::update`] changes only elements, in the same way for local and remote containers. The
//! skeleton must be built again when a need gets its first container or loses its last, and for the
//! first IPv6 address. The caller must detect the removal of the last one.

use std::collections::BTreeMap;
use std::sync::Arc;

use weft_nftables::{Element, IpVersion};
use weft_policy::{Direction, Networks, Policies};

use super::chains::{Chains, Entrances};
use super::conditions::Groups;
use super::elements::{Claim, Claims, Placed, Target};
use super::facts::{self, Fact, Member, Need, Needs};
use super::networks::Layout;
use super::rules::Rules;
use super::selectors::{Class, Selectors};
use super::{Enforcement, Isolated, Marks, aliases, frames, packets};
use crate::names::BridgeName;

/// The rules of a host, and what it takes to change their elements.
#[derive(Debug, Default)]
pub struct Compiler {
    selectors: Selectors,
    /// How many facts have each need.
    needs: BTreeMap<Need, isize>,
    entrances: Entrances,
    groups: Groups,
    layout: Layout,
    claims: Claims,
    enforcement: Enforcement,
}

impl Compiler {
    /// Builds the rules. [`Fact::Endpoints`] and [`Fact::Networks`] are read from `policies` and
    /// `networks`, and `facts` are all others.
    pub fn new(
        bridge: &BridgeName,
        networks: &Networks,
        policies: &Policies,
        facts: &[Fact],
        marks: &Marks,
    ) -> Self {
        let selectors = Selectors::new(policies);
        let counts = difference(&[], facts, |fact| fact.needs(&selectors));
        let needs: Needs = counts.keys().cloned().collect();
        let layout = Layout::new(&needs);

        let mut chains = Chains::new(policies);
        let entrances = chains.add_classes(facts::classes(&needs));
        let (table, groups) = chains.finish();
        let mut enforcement = Enforcement::default();
        if layout.has_packets() || !entrances.is_empty() {
            let table = packets::table(bridge, networks, &needs, &layout, table);
            enforcement.packets = Some(Arc::new(Rules::with_marks(table, marks, bridge)));
        }
        if layout.has_frames() || !entrances.is_empty() {
            let table = frames::table(bridge, networks, &needs, &layout);
            enforcement.frames = Some(Arc::new(Rules::new(table)));
        }

        let mut this = Self {
            selectors,
            needs: counts,
            entrances,
            groups,
            layout,
            claims: Claims::default(),
            enforcement,
        };
        for fact in facts {
            this.insert(fact);
        }
        if this.layout.has_frames() {
            for (address, membership) in &networks.members {
                this.insert(&Fact::Networks(*address, Arc::clone(membership)));
            }
        }
        this
    }

    /// Replaces some facts. Returns how many claims to elements have come or gone; `None`,
    /// without a change, if the chains or sets must be rebuilt.
    pub fn update(&mut self, before: &[Fact], after: &[Fact]) -> Option<usize> {
        let needs = difference(before, after, |fact| fact.needs(&self.selectors));
        let keeps_needs = needs.iter().all(|(need, change)| {
            let count = self.needs.get(need);
            count.is_some_and(|count| count + change > 0)
        });
        let lacks_ipv6 = !self.groups.has_ipv6 && after.iter().any(Fact::has_ipv6_endpoint);
        if !keeps_needs || lacks_ipv6 {
            return None;
        }
        for (need, change) in needs {
            *self.needs.entry(need).or_default() += change;
        }

        let mut changed = 0;
        for (claim, change) in difference(before, after, |fact| self.place(fact)) {
            for _ in 0..change.abs() {
                let rules = &mut self.enforcement;
                changed += usize::from(self.claims.set(rules, claim.clone(), change > 0));
            }
        }
        Some(changed)
    }

    /// Returns the rules, without permits.
    pub fn enforcement(&self) -> &Enforcement {
        &self.enforcement
    }

    fn insert(&mut self, fact: &Fact) {
        for claim in self.place(fact) {
            self.claims.set(&mut self.enforcement, claim, true);
        }
    }

    /// Returns the elements of a fact.
    fn place(&self, fact: &Fact) -> Vec<Claim> {
        let mut placed = Placed::default();
        match fact {
            Fact::Local(port, member) => {
                aliases::place(member, &mut placed);
                let classes = self.selectors.local(&member.endpoints);
                self.place_isolated(Some(port), member, &classes, &mut placed);
            }
            Fact::Backend(member) => {
                let class = self.selectors.backend(&member.endpoints);
                self.place_isolated(None, member, class.as_slice(), &mut placed);
            }
            Fact::Private(port, private) => self.layout.place_port(port, private, &mut placed),
            Fact::Shared => {}
            Fact::Endpoints(address, endpoints) => {
                for set in self.groups.sets_of(endpoints, IpVersion::of(*address)) {
                    placed.packets(set, Element::Address(*address));
                }
            }
            Fact::Networks(address, membership) => {
                self.layout.place(*address, membership, &mut placed);
            }
        }
        placed.into_claims(fact.port().unwrap_or_default())
    }

    fn place_isolated(
        &self,
        port: Option<&str>,
        member: &Member,
        classes: &[Class],
        placed: &mut Placed,
    ) {
        if classes.is_empty() {
            return;
        }
        for class in classes {
            self.entrances[class].place(class.direction, &member.addresses, placed);
        }
        let has = |direction| classes.iter().any(|class| class.direction == direction);
        let isolated = Isolated {
            port,
            member,
            ingress: has(Direction::Ingress),
            egress: has(Direction::Egress),
        };
        packets::place(&isolated, placed);
        frames::place(&isolated, placed);
        let port = port.map(|port| (Target::Isolated, Element::Interface(port.into())));
        placed.0.extend(port);
    }
}

/// Counts how many more of each item the facts `after` have than those `before`. Items with the
/// same count in both are left out.
fn difference<T: Ord>(
    before: &[Fact],
    after: &[Fact],
    items: impl Fn(&Fact) -> Vec<T>,
) -> BTreeMap<T, isize> {
    let mut counts = BTreeMap::new();
    for (facts, change) in [(before, -1), (after, 1)] {
        for item in facts.iter().flat_map(&items) {
            *counts.entry(item).or_default() += change;
        }
    }
    counts.retain(|_, count| *count != 0);
    counts
}
