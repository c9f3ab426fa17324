//! Lets a packet mark count only while all rules are in place.
//!
//! The tc filters of the [latch](crate::Latch) take a mark as proof that all rules have judged a
//! frame. That holds for any mark, also for one that only selects a route. So a frame keeps a mark
//! only by passing a *gated* chain, which it reaches through a map:
//!
//! - A flush empties all maps at once, before it unhooks the first chain.
//! - The maps stay empty until the latch is back, so a partly restored table vouches for nothing.
//!
//! Without the map, the packet is dropped. Unmarked, it could take a route that is not its own.

use weft_nftables::field::META_MARK;
use weft_nftables::{Chain, Element, Key, Rule, RuleBuilder, Set, Table};

use crate::pipeline::{CONDITIONAL, MARK_JUDGED, MarkExt as _, Stage};

/// The comment of a rule that drops what an empty map has not taken.
pub(crate) const FLUSHED: &str = "a flush is under way";
const CONFIRM: &str = "confirm";
const CONFIRMED: &str = "confirmed";

/// Adds a gated chain, and the map of the same name that leads every packet there.
pub(crate) fn add_gated(part: &mut Table, name: &str, rules: Vec<Rule>) {
    let elements = [0, MARK_JUDGED].map(|mark| Element::MarkChain(mark, name.into()));
    let map = Set {
        // With a size, the kernel takes its fastest hash table.
        size: 2,
        ..Set::chains(Key::Mark, elements.into_iter().collect())
    };
    part.add_set(name, map);
    part.add_chain(name, Chain::regular(rules));
}

/// Ends a rule with a jump to a gated chain.
pub(crate) fn through(rule: RuleBuilder, name: &str) -> Rule {
    rule.bits_vmap(META_MARK, MARK_JUDGED, name)
}

/// Gives a part a stage whose `rules` mark packets. Those that then meet one of the conditions in
/// `marked` must pass a gated chain.
pub(crate) fn add_stage(
    part: &mut Table,
    stage: Stage,
    rules: Vec<Rule>,
    marked: impl IntoIterator<Item = RuleBuilder>,
) {
    let name = format!("{}{CONDITIONAL}", stage.chain());
    let mut calls = vec![Rule::new("any packet").jump(&name)];
    calls.extend(marked.into_iter().map(|rule| rule.jump(CONFIRM)));
    part.add_chain(name, Chain::regular(rules));
    stage.add_to(part, calls);

    // Later stages must run, so the gated chain cannot accept. It clears a bit instead.
    let confirm = [
        Rule::new("unconfirmed").mark_or(MARK_JUDGED).build(),
        through(Rule::new("the rules are in place"), CONFIRMED),
        Rule::new(FLUSHED)
            .bits_eq(META_MARK, MARK_JUDGED, MARK_JUDGED)
            .drop(),
    ];
    part.add_chain(CONFIRM, Chain::regular(confirm));
    let confirmed = Rule::new("confirmed").mark_and(!MARK_JUDGED);
    add_gated(part, CONFIRMED, vec![confirmed.build()]);
}

/// Returns the rules that clear the marks of [`add_stage`] after routing, or they would also route
/// the VXLAN packet. A packet that a flush has overtaken may have missed the policies, so it is
/// dropped.
pub(crate) fn clear(prefix: u32) -> [Rule; 2] {
    let marked = |comment| Rule::new(comment).mark_prefix(prefix);
    [
        marked("marked before routing").jump(CONFIRM),
        marked("clear the mark after routing").mark_set(0).build(),
    ]
}

/// Empties the maps of all gated chains.
pub(crate) fn close(part: &mut Table) {
    for set in part.sets.values_mut() {
        if matches!(set.elements.iter().next(), Some(Element::MarkChain(..))) {
            set.elements = Default::default();
        }
    }
}
