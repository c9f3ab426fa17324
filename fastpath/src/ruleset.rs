//! Assembles the rules of all features into the tables that they share.
//!
//! A feature builds its *part* as if it had a table to itself, but without base chains. Instead it
//! adds [`Stage`]s, which [`pipeline`](crate::pipeline) lists under their base chains. Assembly
//!
//! - puts the part's prefix before its names, so `verify` becomes `ports/verify`. Policies have by
//!   far the most chains, and no prefix;
//! - turns `accept` into `return`, so that no feature can skip the stages of another;
//! - writes the base chains, each with a jump to every stage that the host has. A stage that only
//!   jumps gets no chain: the base chain holds those jumps, and so their conditions spare most
//!   packets any jump.
//!
//! A plan covers only the parts that it is given, and leaves the others as the kernel has them. So
//! a restarted router keeps its policies until it knows them again, a rejected part keeps its last
//! good rules, and a small change does not compare the whole host.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

use weft_nftables::{Chain, Expression, Rule, Table, TableChange};

use crate::pipeline::{BaseChain, CONDITIONAL, MARK_JUDGED, OwnTable, Stage};

/// The prefix of a jump's comment in a base chain. The name of the stage follows it.
const CALL: &str = "stage ";

/// Returns the changes that give the table in the kernel these parts. Each is named by any of its
/// stages, and `None` removes it. `patch` has single chains and sets of another part, which has
/// passed [`layer`] and whose rest stays.
pub(crate) fn plan(
    table: OwnTable,
    parts: Vec<(Stage, Option<Table>)>,
    patch: Table,
    found: Option<&Table>,
) -> Vec<TableChange> {
    let given = BTreeSet::from_iter(parts.iter().map(|(stage, _)| stage.prefix()));
    let mut desired = Table::default();
    for (stage, part) in parts {
        merge(&mut desired, layer(stage, part.unwrap_or_default()));
    }
    for base in table.base_chains() {
        let mut calls = Vec::new();
        for &stage in base.stages {
            match given.contains(stage.prefix()) {
                true => calls.extend(take_calls(&mut desired, stage)),
                false => calls.extend(found_calls(found, stage).cloned()),
            }
        }
        if !calls.is_empty() {
            desired.add_chain(base.name, base_chain(base, calls));
        }
    }
    if !desired.has_base_chain() {
        return Table::plan_removal(found, table.what);
    }

    let prefixes = prefixes(table);
    let is_planned = |name: &str, is_base| is_base || given.contains(owner(&prefixes, name));
    let actual = found.map(|found| match prefixes.is_subset(&given) {
        true => Cow::Borrowed(found),
        false => Cow::Owned(with_counterparts(select(found, is_planned), &patch, found)),
    });
    merge(&mut desired, patch);
    let summary = "the table is missing";
    let mut changes = Table::plan_parts(Some(&desired), actual.as_deref(), table.what, summary);
    if let ([TableChange::Replace { table, .. }], Some(found)) = (&mut changes[..], found) {
        let kept = select(found, |name, is_base| !is_planned(name, is_base));
        merge(table, kept);
        merge(table, desired);
    }
    changes
}

/// Whether a base chain of the table in the kernel jumps to this stage. Its chain alone proves
/// nothing, because chains are added in a transaction before the jump.
pub(crate) fn is_called(found: Option<&Table>, stage: Stage) -> bool {
    found_calls(found, stage).next().is_some()
}

/// Returns the rules by which a base chain in the kernel enters this stage.
fn found_calls(found: Option<&Table>, stage: Stage) -> impl Iterator<Item = &Rule> {
    let bases = stage.table.base_chains();
    let chains = bases.filter_map(move |base| found?.chains.get(base.name));
    let rules = chains.flat_map(|chain| &chain.rules);
    rules.filter(move |rule| is_call(rule, stage))
}

fn is_call(rule: &Rule, stage: Stage) -> bool {
    rule.comment.strip_prefix(CALL) == Some(stage.name)
}

/// Returns the rules by which a base chain is to enter this stage. If those are the stage's own, it
/// removes their chain.
fn take_calls(table: &mut Table, stage: Stage) -> Vec<Rule> {
    let Some(chain) = table.chains.get(stage.name) else {
        return Vec::new();
    };
    let comment = format!("{CALL}{}", stage.name);
    if chain.rules.is_empty() || !chain.rules.iter().all(is_jump) {
        return vec![Rule::new(comment).jump(stage.name)];
    }
    let chain = table.chains.remove(stage.name).unwrap_or_default();
    let calls = chain.rules.into_iter().map(|rule| Rule {
        comment: comment.as_str().into(),
        ..rule
    });
    calls.collect()
}

fn is_jump(rule: &Rule) -> bool {
    matches!(
        rule.expressions.last(),
        Some(Expression::Jump(_) | Expression::VerdictMap(_))
    )
}

/// Returns the part of a stage as the kernel has it, if that stage is in effect. Its chains and
/// sets have the names that its feature uses.
pub(crate) fn part(found: Option<&Table>, stage: Stage) -> Option<Table> {
    let found = found.filter(|found| is_called(Some(found), stage))?;
    let prefixes = prefixes(stage.table);
    let prefix = stage.prefix();
    let own = select(found, |name, is_base| {
        !is_base && owner(&prefixes, name) == prefix
    });
    let mut part = Table::default();
    for (name, chain) in own.chains {
        part.add_chain(&name[prefix.len()..], chain);
    }
    for (name, set) in own.sets {
        part.add_set(&name[prefix.len()..], set);
    }
    Some(part)
}

/// Whether these changes add anything to the part of a stage.
pub(crate) fn adds_to(changes: &[TableChange], stage: Stage) -> bool {
    let is_own = |name: &String| name.starts_with(stage.prefix());
    changes.iter().any(|change| match change {
        TableChange::Create { table, .. } | TableChange::Replace { table, .. } => {
            table.chains.keys().any(is_own)
        }
        TableChange::Extend { chains, .. } | TableChange::Rewrite { chains, .. } => {
            let mut rules = chains.values().flat_map(|chain| &chain.rules);
            chains.keys().any(is_own) || rules.any(|rule| is_call(rule, stage))
        }
        TableChange::Add { set, .. } => is_own(set),
        TableChange::Remove { .. } | TableChange::Shrink { .. } | TableChange::Delete { .. } => {
            false
        }
    })
}

/// Returns the prefixes of all parts that a table can have.
pub(crate) fn prefixes(table: OwnTable) -> BTreeSet<&'static str> {
    let stages = table.base_chains().flat_map(|base| base.stages);
    stages.map(|stage| stage.prefix()).collect()
}

/// Returns the prefix of the part that has this chain or set. What another program has added
/// belongs to the part without a prefix, whose next plan removes it.
fn owner(prefixes: &BTreeSet<&'static str>, name: &str) -> &'static str {
    let prefix = name.find('/').map(|slash| &name[..=slash]);
    let known = prefix.and_then(|prefix| prefixes.get(prefix));
    known.copied().unwrap_or_default()
}

fn base_chain(base: &BaseChain, calls: Vec<Rule>) -> Chain {
    let judged = Rule::new("a frame that has passed all rules").mark(MARK_JUDGED);
    let exit = base.skips_judged.then(|| judged.accept());
    let rules = exit.into_iter().chain(calls).collect();
    base.hook.chain(base.kind, base.priority, rules)
}

/// Gives a part the form in which it shares a table.
pub(crate) fn layer(stage: Stage, mut part: Table) -> Table {
    let prefix = stage.prefix();
    let precedes_another = |base: &BaseChain| {
        let mut earlier = base.stages.iter().rev().skip(1);
        earlier.any(|stage| stage.prefix() == prefix)
    };
    // Where nothing follows, `accept` skips nothing. The latch needs it to leave a map's jump.
    if stage.table.base_chains().any(precedes_another) {
        debug_assert_eq!(accepts_after_jump(&part), None, "it must say `return`");
        for rule in part.chains.values_mut().flat_map(|chain| &mut chain.rules) {
            if let Some(at) = rule.expressions.iter().position(is_accept) {
                Arc::make_mut(&mut rule.expressions)[at] = Expression::Return;
            }
        }
    }
    part.with_prefix(prefix)
}

fn is_accept(expression: &Expression) -> bool {
    *expression == Expression::Accept
}

/// Finds a chain that accepts, although a `return` there would not end the stage.
fn accepts_after_jump(part: &Table) -> Option<&String> {
    fn verdicts(chain: &Chain) -> impl Iterator<Item = &Expression> {
        let rules = chain.rules.iter();
        rules.filter_map(|rule| rule.expressions.last())
    }
    let mut nested = Vec::new();
    for verdict in part.chains.values().flat_map(verdicts) {
        if let Expression::Jump(name) = verdict
            && !name.ends_with(CONDITIONAL)
        {
            nested.push(name);
        }
    }
    let mut seen = BTreeSet::new();
    while let Some(name) = nested.pop() {
        let chain = part.chains.get(name).filter(|_| seen.insert(name));
        for verdict in chain.into_iter().flat_map(verdicts) {
            if let Expression::Goto(next) = verdict {
                nested.push(next);
            } else if is_accept(verdict) {
                return Some(name);
            }
        }
    }
    None
}

/// Copies the chains and sets that are `chosen` by their name, and by whether they have a hook.
fn select(table: &Table, chosen: impl Fn(&str, bool) -> bool) -> Table {
    let mut selected = Table {
        flags: table.flags,
        ..Table::default()
    };
    for (name, chain) in &table.chains {
        if chosen(name, chain.base.is_some()) {
            selected.add_chain(name, chain.clone());
        }
    }
    for (name, set) in &table.sets {
        if chosen(name, false) {
            selected.add_set(name, set.clone());
        }
    }
    selected
}

/// Adds the chains and sets of `found` that have the same names as those of `patch`.
fn with_counterparts(mut table: Table, patch: &Table, found: &Table) -> Table {
    for name in patch.chains.keys() {
        let chain = found.chains.get(name).cloned();
        table.chains.extend(chain.map(|one| (name.clone(), one)));
    }
    for name in patch.sets.keys() {
        let set = found.sets.get(name).cloned();
        table.sets.extend(set.map(|one| (name.clone(), one)));
    }
    table
}

fn merge(table: &mut Table, mut other: Table) {
    table.chains.append(&mut other.chains);
    table.sets.append(&mut other.sets);
}
