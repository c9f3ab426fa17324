//! Reads the drop counters of one table.

use std::collections::BTreeMap;

use weft_nftables::{Connection, Count, Element, Error};

use super::{CHAINS, Dropped, SETS, Subject, mark_of, reason_of};
use crate::pipeline::OwnTable;
use crate::ruleset;

/// The counters of one table at one time.
#[derive(Debug, Default)]
pub(crate) struct Reading {
    /// The rules that have dropped a packet, by chain and comment.
    rules: BTreeMap<(String, String), Count>,
    /// The counters by part and container: a port or an address, with the hash of a comment.
    elements: BTreeMap<(&'static str, Element), Count>,
}

impl Reading {
    /// Reads the counters again, and adds their growth to `dropped`. After an error, both are
    /// unchanged.
    pub(crate) fn advance(
        &mut self,
        own: OwnTable,
        table: &Connection,
        dropped: &mut Dropped,
    ) -> Result<(), Error> {
        let next = Self::read(own, table)?;
        for ((_, comment), more) in growth(&self.rules, &next.rules) {
            *dropped.totals.entry(reason_of(comment)).or_default() += more;
        }

        // An element has only the hash of the comment of the rule that dropped its packets.
        let comments: BTreeMap<u32, &String> = next
            .rules
            .keys()
            .map(|(_, why)| (mark_of(why), why))
            .collect();
        for ((_, element), more) in growth(&self.elements, &next.elements) {
            if let Some((subject, mark)) = subject_and_mark(element)
                && let Some(&comment) = comments.get(&mark)
            {
                *dropped
                    .by_subject
                    .entry((subject, reason_of(comment)))
                    .or_default() += more;
            }
        }
        *self = next;
        Ok(())
    }

    fn read(own: OwnTable, table: &Connection) -> Result<Self, Error> {
        let mut next = Self::default();
        if table.is_absent() {
            return Ok(next);
        }
        // Read the sets before the rules. A rule counts a packet before the set does, so `advance`
        // then finds each element's comment among the rules with a nonzero count.
        for prefix in ruleset::prefixes(own) {
            for (set, key) in SETS {
                let set = format!("{prefix}{set}");
                if table.cached().is_none_or(|all| all.sets.contains_key(&set)) {
                    for (element, count) in table.element_counts(&set, key)? {
                        next.elements.insert((prefix, element), count);
                    }
                }
            }
        }
        next.rules = table.counts()?;
        // The `drop-by-` chains would count each packet a second time.
        next.rules
            .retain(|(chain, _), count| count.packets > 0 && !chain.contains(CHAINS));
        Ok(next)
    }
}

#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "the sets hold no other elements"
)]
fn subject_and_mark(element: &Element) -> Option<(Subject, u32)> {
    match element {
        Element::InterfaceMark(port, mark) => Some((Subject::Port(port.to_string()), *mark)),
        Element::AddressMark(address, mark) => Some((Subject::Address(*address), *mark)),
        _ => None,
    }
}

/// Returns by how many packets each counter has grown. One that has shrunk was recreated, and began
/// again at zero.
fn growth<'a, K: Ord>(
    before: &'a BTreeMap<K, Count>,
    now: &'a BTreeMap<K, Count>,
) -> impl Iterator<Item = (&'a K, u64)> {
    now.iter().filter_map(|(key, now)| {
        let more = before
            .get(key)
            .and_then(|then| now.packets.checked_sub(then.packets))
            .unwrap_or(now.packets);
        (more > 0).then_some((key, more))
    })
}
