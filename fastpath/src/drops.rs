//! Counts the packets that our rules drop, by reason and by container.
//!
//! Every rule with a counter, in any of our tables, is a drop, and the first word of its comment is
//! a [`DropReason`]. A rule from `Blame::drop` also counts by container. It marks the doomed packet
//! with a hash of the comment:
//!
//! ```text
//! set dropped-ports { type ifname . mark; flags dynamic,timeout }        (and two sets for addresses)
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

pub(crate) mod io;

use std::collections::BTreeMap;
use std::net::IpAddr;

use weft_nftables::builder::{self, IpVersion, goto, rule};
use weft_nftables::field::{IIFNAME, META_MARK, OIFNAME, concat};
use weft_nftables::{Chain, Expression, Key, Rule, Set, Table};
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

    /// Returns a rule that drops the packets that match all conditions. Its table must pass through
    /// [`with_counters`].
    pub(crate) fn drop(self, reason: DropReason, conditions: Vec<Expression>) -> Rule {
        let why = reason.as_str();
        rule(
            why,
            [conditions, count_and_mark(why), vec![goto(&self.chain())]].concat(),
        )
    }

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
        let mut rules = match self {
            Self::InputPort => vec![count(IIFNAME, PORTS)],
            Self::OutputPort => vec![count(OIFNAME, PORTS)],
            Self::Source => IpVersion::ALL
                .map(|ip| count_by_address(ip, ip.source()))
                .into(),
            Self::Destination => IpVersion::ALL
                .map(|ip| count_by_address(ip, ip.destination()))
                .into(),
        };
        rules.push(builder::drop("total", Vec::new()));
        rules
    }
}

/// Returns a rule that drops the packets that match all conditions, and counts them for no
/// container.
pub(crate) fn drop(reason: DropReason, conditions: Vec<Expression>) -> Rule {
    builder::drop(reason.as_str(), conditions)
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

/// Counts a packet, and marks it with `why`, which must also be the comment of the rule.
pub(crate) fn count_and_mark(why: &str) -> Vec<Expression> {
    vec![
        Expression::Counter,
        Expression::Value(mark_of(why).to_ne_bytes().into()),
        Expression::SetMark,
    ]
}

/// Returns the rule that counts a marked packet for the container whose address `load` yields.
pub(crate) fn count_by_address(ip: IpVersion, load: Expression) -> Rule {
    ip.restrict(match ip {
        IpVersion::V4 => count(load, ADDRESSES4),
        IpVersion::V6 => count(load, ADDRESSES6),
    })
}

fn count(load: Expression, (set, _): (&str, Key)) -> Rule {
    rule(
        "count by container",
        concat([load, META_MARK], Expression::CountIn(set.to_owned())),
    )
}

/// Adds the chains and sets of this module that the rules of `table` refer to.
pub(crate) fn with_counters(mut table: Table) -> Table {
    let uses = |table: &Table, last: Expression| {
        let mut rules = table.chains.values().flat_map(|chain| &chain.rules);
        rules.any(|rule| rule.expressions.last() == Some(&last))
    };
    for blame in Blame::ALL {
        if uses(&table, goto(&blame.chain())) {
            table.chains.insert(
                blame.chain(),
                Chain {
                    base: None,
                    rules: blame.rules(),
                },
            );
        }
    }
    for (set, key) in SETS {
        if uses(&table, Expression::CountIn(set.to_owned())) {
            table
                .sets
                .insert(set.to_owned(), Set::dynamic(key, TIMEOUT, SIZE));
        }
    }
    table
}

/// Returns the 32-bit FNV-1a hash of a comment.
fn mark_of(why: &str) -> u32 {
    why.bytes().fold(0x811c_9dc5, |hash, byte| {
        (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193)
    })
}
