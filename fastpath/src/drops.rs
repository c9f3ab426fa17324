//! Counts the packets that our rules drop, by reason and by container.
//!
//! Every rule with a counter, in any of our tables, is a drop, and the first word of its comment is
//! a [`DropReason`]. A rule that ends in `DropExt::drop_counted` also counts by container. It marks
//! the doomed packet with a hash of the comment:
//!
//! ```text
//! set dropped-ports { type ifname . mark; flags dynamic,timeout }     # and two sets for addresses
//!
//! … counter meta mark set <hash> goto drop-by-iifname comment "<reason>"
//!
//! chain drop-by-iifname {
//!   update @dropped-ports { iifname . meta mark counter }
//!   counter drop
//! }
//! ```
//!
//! The other modules abbreviate this as `counter drop`. The set is updated in a rule of its own,
//! because a full set ends that rule, and the packet must still be dropped. Packets that pass pay
//! nothing.
//!
//! A `drop` without a counter discards packets whose loss harms no receiver, and is not reported.

pub(crate) mod io;

use std::collections::BTreeMap;
use std::net::IpAddr;

use weft_nftables::field::{Field, IIFNAME, META_MARK, OIFNAME};
use weft_nftables::{Chain, Expression, IpVersion, Key, Rule, RuleBuilder, Set, Table};
use weft_problem::DropReason;

/// The common prefix of the chains that count by container.
const CHAINS: &str = "drop-by-";
const PORTS: (&str, Key) = ("dropped-ports", Key::InterfaceMark);
const ADDRESSES4: (&str, Key) = ("dropped-4", Key::AddressMark(IpVersion::V4));
const ADDRESSES6: (&str, Key) = ("dropped-6", Key::AddressMark(IpVersion::V6));
const SETS: [(&str, Key); 3] = [PORTS, ADDRESSES4, ADDRESSES6];
/// How long an idle counter stays in its set, in seconds. It must be read within this time.
const TIMEOUT: u64 = 30;
/// The capacity of each set. Further drops are counted only by reason.
const SIZE: u32 = 1024;

/// Identifies the container whose packet was dropped.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subject {
    /// The name of a host veth.
    Port(String),
    /// An IP address, which need not be that of a local container.
    Address(IpAddr),
}

/// Numbers of dropped packets.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Dropped {
    /// All packets, by reason.
    pub totals: BTreeMap<DropReason, u64>,
    /// The packets whose container is known, by container and reason.
    pub by_subject: BTreeMap<(Subject, DropReason), u64>,
}

/// The field of a packet that identifies the container for which its drop is counted.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Blame {
    InputPort,
    OutputPort,
    Source,
    Destination,
}

impl Blame {
    const ALL: [Self; 4] = [
        Self::InputPort,
        Self::OutputPort,
        Self::Source,
        Self::Destination,
    ];

    fn chain(self) -> String {
        let field = match self {
            Self::InputPort => "iifname",
            Self::OutputPort => "oifname",
            Self::Source => "saddr",
            Self::Destination => "daddr",
        };
        format!("{CHAINS}{field}")
    }

    fn rules(self) -> Vec<Rule> {
        let count_by_port = |port| {
            let (set, _) = PORTS;
            Rule::new("count by container")
                .update_counter(set, [port, META_MARK])
                .build()
        };
        let mut rules = match self {
            Self::InputPort => vec![count_by_port(IIFNAME)],
            Self::OutputPort => vec![count_by_port(OIFNAME)],
            Self::Source => IpVersion::ALL
                .map(|ip| count_by_address(ip, ip.source()))
                .into(),
            Self::Destination => IpVersion::ALL
                .map(|ip| count_by_address(ip, ip.destination()))
                .into(),
        };
        rules.push(Rule::new("total").counter().drop());
        rules
    }
}

/// Lets a rule count its drops by container. Its comment must begin with a [`DropReason`], and its
/// table must pass through [`with_counters`].
pub(crate) trait DropExt {
    /// `counter meta mark set <hash of the comment>`
    fn count_and_mark(self) -> Self;

    /// `counter meta mark set <hash of the comment> goto drop-by-<field>`
    fn drop_counted(self, blame: Blame) -> Rule;
}

impl DropExt for RuleBuilder {
    fn count_and_mark(self) -> Self {
        let mark = mark_of(self.comment());
        self.counter().mark_set(mark)
    }

    fn drop_counted(self, blame: Blame) -> Rule {
        self.count_and_mark().goto(&blame.chain())
    }
}

/// Returns the reason that the comment of a rule begins with. The names of policies may follow it.
fn reason_of(comment: &str) -> DropReason {
    let code = comment.split_once(' ').map_or(comment, |(code, _)| code);
    DropReason::ALL
        .iter()
        .copied()
        .find(|reason| reason.as_str() == code)
        .unwrap_or(DropReason::Unknown)
}

/// Returns the rule that counts a marked packet for the container with this address.
pub(crate) fn count_by_address(ip: IpVersion, address: Field) -> Rule {
    let (set, _) = match ip {
        IpVersion::V4 => ADDRESSES4,
        IpVersion::V6 => ADDRESSES6,
    };
    Rule::new("count by container")
        .nfproto(ip)
        .update_counter(set, [address, META_MARK])
        .build()
}

/// Adds the chains and sets of this module that the rules of `table` refer to.
pub(crate) fn with_counters(mut table: Table) -> Table {
    // The chains come first, because their rules refer to the sets.
    for blame in Blame::ALL {
        if has_rule_ending_in(&table, &Expression::Goto(blame.chain())) {
            table.add_chain(blame.chain(), Chain::regular(blame.rules()));
        }
    }
    for (set, key) in SETS {
        if has_rule_ending_in(&table, &Expression::CountIn(set.to_owned())) {
            table.add_set(set, Set::dynamic(key, TIMEOUT, SIZE));
        }
    }
    table
}

fn has_rule_ending_in(table: &Table, last: &Expression) -> bool {
    let mut rules = table.chains.values().flat_map(|chain| &chain.rules);
    rules.any(|rule| rule.expressions.last() == Some(last))
}

/// Returns the 32-bit FNV-1a hash of a comment.
fn mark_of(why: &str) -> u32 {
    why.bytes().fold(0x811c_9dc5, |hash, byte| {
        (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193)
    })
}
