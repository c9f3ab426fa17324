//! Parses and evaluates an iptables-legacy table blob (`linux/netfilter_ipv4/ip_tables.h` and its
//! IPv6 counterpart).
//!
//! A table is a flat list of entries, and a jump holds the byte offset of its target. A built-in
//! chain ends with its policy. A user-defined chain starts with an entry whose `ERROR` target holds
//! the chain name.

use std::collections::BTreeMap;

use super::extensions::{self, u16_at, u32_at};
use super::packet::{Bytes, name_of};
use super::{Action, BaseChain, Cause, Effect, Hook, Packet, volatile};
use crate::table::Family;
use crate::wire::until_zero;

const BUILT_IN: [&str; 5] = ["PREROUTING", "INPUT", "FORWARD", "OUTPUT", "POSTROUTING"];
/// The size in bytes of a match or target header: length, name and revision.
const EXTENSION_HEADER: usize = 32;
/// Verdicts of the standard target, whose name is empty.
const DROP: i32 = -1;
const RETURN: i32 = -5;

/// The offsets of `valid_hooks`, `hook_entry` and `underflow` in `struct ipt_getinfo`. The last two
/// are arrays that locate the first entry and the policy of each built-in chain.
const VALID_HOOKS: usize = 32;
const HOOK_ENTRY: usize = 36;
const UNDERFLOW: usize = 56;

/// The byte offsets of the fields in `ipt_entry` or `ip6t_entry`.
#[derive(Debug, PartialEq, Eq)]
struct Layout {
    address_length: usize,
    flags: usize,
    target_offset: usize,
    matches: usize,
    goto_flag: u8,
}

const IPV4: Layout = Layout {
    address_length: 4,
    flags: 82,
    target_offset: 88,
    matches: 112,
    goto_flag: 2,
};
const IPV6: Layout = Layout {
    address_length: 16,
    flags: 131,
    target_offset: 140,
    matches: 168,
    goto_flag: 4,
};
/// The size in bytes of an entry's packet and byte counters, which precede its matches.
const COUNTERS: usize = 16;

/// A table of iptables-legacy, without its counters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LegacyTable {
    layout: &'static Layout,
    pub(super) bases: Vec<BaseChain>,
    pub(super) chains: BTreeMap<String, Vec<Vec<u8>>>,
    /// Chain names by the byte offset of their first entry.
    starts: BTreeMap<usize, String>,
}

impl LegacyTable {
    /// Parses a `struct ipt_getinfo` and the table's entries. `None` if they are malformed.
    pub fn parse(family: Family, info: &[u8], entries: &[u8]) -> Option<Self> {
        let layout = if family == Family::Ipv6 { &IPV6 } else { &IPV4 };
        let mut table = Self {
            layout,
            bases: Vec::new(),
            chains: BTreeMap::new(),
            starts: BTreeMap::new(),
        };

        let name = until_zero(info);
        let hooks = u32_at(info, VALID_HOOKS)?;
        let position = |at| usize::try_from(u32_at(info, at)?).ok();
        for number in (0..BUILT_IN.len()).filter(|number| hooks >> number & 1 == 1) {
            let start = position(HOOK_ENTRY + 4 * number)?;
            let policy = position(UNDERFLOW + 4 * number)?;
            let (_, verdict) = table.target(entries.get(policy..)?)?;
            table.starts.insert(start, BUILT_IN[number].to_owned());
            table.bases.push(BaseChain {
                hook: Hook::ALL[number],
                priority: if name == "filter" {
                    libc::NF_IP_PRI_FILTER
                } else {
                    libc::NF_IP_PRI_MANGLE
                },
                family,
                table: name.clone(),
                name: BUILT_IN[number].to_owned(),
                legacy: true,
                accepts: u32_at(verdict, 0)?.cast_signed() != DROP,
                device: None,
            });
        }

        let mut at = 0;
        while at < entries.len() {
            // The entry's length (`next_offset`) follows `target_offset`.
            let next = at + usize::from(u16_at(entries, at + layout.target_offset + 2)?);
            let mut entry = entries.get(at..next)?.to_vec();
            // Without the counters, two reads of an unchanged table compare equal.
            entry
                .get_mut(layout.matches - COUNTERS..layout.matches)?
                .fill(0);
            let (target, data) = table.target(&entry)?;
            if target == "ERROR" {
                table.starts.insert(next, until_zero(data));
            } else {
                let (_, chain) = table.starts.range(..=at).next_back()?;
                table.chains.entry(chain.clone()).or_default().push(entry);
            }
            at = next;
        }
        Some(table)
    }

    /// The name and parameters of an entry's target.
    fn target<'a>(&self, entry: &'a [u8]) -> Option<(String, &'a [u8])> {
        let target = entry.get(usize::from(u16_at(entry, self.layout.target_offset)?)..)?;
        Some((
            until_zero(target.get(2..)?),
            target.get(EXTENSION_HEADER..)?,
        ))
    }

    /// Evaluates an entry for a packet. `None` if it does not match.
    pub(super) fn effect(&self, entry: &[u8], packet: &Packet) -> Option<Effect> {
        let mut effect = Effect::default();
        for condition in self.conditions(entry, packet)? {
            effect.record(condition).continue_value()?;
        }

        let (target, data) = self.target(entry)?;
        if !target.is_empty() {
            extensions::target(&target, &mut effect);
            return Some(effect);
        }
        effect.action = Some(match u32_at(data, 0)?.cast_signed() {
            DROP => Action::Drop,
            RETURN => Action::Return,
            ..0 => Action::Accept,
            position => {
                // A rule without a target "jumps" to the next rule. No chain starts there, so the
                // rule has no effect.
                let chain = self.starts.get(&usize::try_from(position).ok()?)?.clone();
                let is_goto = entry.get(self.layout.flags)? & self.layout.goto_flag != 0;
                if is_goto {
                    Action::Goto(chain)
                } else {
                    Action::Jump(chain)
                }
            }
        });
        Some(effect)
    }

    /// Returns the result of each match of an entry, with `None` for an unknown one.
    fn conditions(&self, entry: &[u8], packet: &Packet) -> Option<Vec<Option<bool>>> {
        let Layout {
            address_length,
            flags,
            ..
        } = *self.layout;
        let [flags, inverted] = *entry.get(flags..)?.first_chunk()?;
        // An entry begins with two addresses and their masks, and two interface names and theirs.
        let names = 4 * address_length;
        let protocol = u16_at(entry, names + 4 * libc::IFNAMSIZ)?;
        let input = name_of(packet.input.as_ref());
        let output = name_of(packet.output.as_ref());
        let source = packet.address(packet.source);
        let destination = packet.address(packet.destination);
        let only_fragments = !packet.ipv6 && flags & 1 != 0;
        let has_protocol = protocol == 0 || protocol == packet.transport as u16;

        // Each built-in match, with its `IPT_INV_*` bit.
        let built_in = [
            (equals(entry, names, &input), 0x01),
            (equals(entry, names + libc::IFNAMSIZ, &output), 0x02),
            (equals(entry, 0, &source), 0x08),
            (equals(entry, address_length, &destination), 0x10),
            (Some(!only_fragments), 0x20),
            (Some(has_protocol), 0x40),
        ];
        let mut conditions = built_in
            .map(|(holds, bit)| Some(holds? != (inverted & bit != 0)))
            .to_vec();
        for (name, revision, info) in self.matches(entry)? {
            conditions.push(extensions::matches(&name, revision.into(), info, packet));
        }
        Some(conditions)
    }

    /// Returns why the verdict of an entry can differ within a flow, if it can.
    pub(super) fn cause(&self, entry: &[u8]) -> Option<Cause> {
        let matches = self.matches(entry)?.into_iter().map(|(name, ..)| name);
        let mut names = matches.chain([self.target(entry)?.0]);
        names.find_map(|name| volatile::of_name(Some(name)))
    }

    /// Returns the name, the revision and the parameters of each of an entry's matches.
    fn matches<'a>(&self, entry: &'a [u8]) -> Option<Vec<(String, u8, &'a [u8])>> {
        let end = usize::from(u16_at(entry, self.layout.target_offset)?);
        let mut rest = entry.get(self.layout.matches..end)?;
        let mut matches = Vec::new();
        while let Some(length) = u16_at(rest, 0) {
            let ([_, _, name @ .., revision], info) = rest
                .split_off(..usize::from(length))?
                .split_first_chunk::<EXTENSION_HEADER>()?;
            matches.push((until_zero(name), *revision, info));
        }
        Some(matches)
    }
}

/// Compares `found` with the address or interface name at offset `at` of an iptables entry,
/// applying the field's mask. The mask is stored two field lengths after the field.
fn equals(entry: &[u8], at: usize, found: &Bytes) -> Option<bool> {
    let wanted = entry
        .get(at..)?
        .iter()
        .zip(entry.get(at + 2 * found.len()..)?);
    for (found, (wanted, mask)) in found.iter().zip(wanted) {
        if *mask != 0 && ((*found)? ^ wanted) & mask != 0 {
            return Some(false);
        }
    }
    Some(true)
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        #[test]
        fn arbitrary_bytes_cause_no_panic_or_endless_loop(
            entries in vec(prop_oneof![Just(0), any::<u8>()], 0..600),
        ) {
            let mut info = [0; 84];
            info[32] = 2;
            let _ = LegacyTable::parse(Family::Ipv4, &info, &entries);
        }
    }
}
