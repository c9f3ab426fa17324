//! Simulates a packet's path through foreign firewall chains, to find those that would drop it.
//!
//! Some matches cannot be evaluated, because they are random, depend on time or are unsupported. A
//! chain is reported only if it drops the packet regardless of how those matches turn out.
//!
//! ```text
//! packet                  the simulated packet
//! ruleset expressions     loads nftables chains, and interprets their rules
//! legacy                  the same for iptables-legacy
//! extensions              xtables matches and targets, which occur in both
//! volatile                finds the rules that must see every packet of a flow
//! ```

mod expressions;
mod extensions;
mod legacy;
mod packet;
mod ruleset;
mod volatile;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::ControlFlow;

pub use crate::hook::Hook;
use crate::table::Family;
pub use legacy::LegacyTable;
pub use packet::{Interface, Later, Packet, Transport};
pub use ruleset::Ruleset;
pub use volatile::{Cause, Volatile};

/// The maximum depth of nested jumps. nftables itself allows 16. A deeper chain counts as
/// accepting, because only certain drops are reported.
const DEPTH_LIMIT: usize = 64;

/// A chain that is attached to a netfilter hook.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct BaseChain {
    /// The hook.
    pub hook: Hook,
    /// The priority within the hook. Lower values run first.
    pub priority: i32,
    /// The address family of the chain's table.
    pub family: Family,
    /// The name of the chain's table.
    pub table: String,
    /// The name of the chain.
    pub name: String,
    /// Whether the chain belongs to iptables-legacy.
    pub legacy: bool,
    /// The chain policy: `accept` if true, otherwise `drop`.
    pub accepts: bool,
    /// The interface of a `netdev` chain, unless it has several. Its ingress hook counts as
    /// [`Hook::Prerouting`], and its egress hook as [`Hook::Input`], which have their numbers.
    pub device: Option<String>,
}

/// Where a packet is dropped or rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dropped {
    /// The base chain through which the packet entered the table.
    pub base: BaseChain,
    /// The chain whose rule or policy drops it.
    pub chain: String,
    /// The chains that the packet traversed. Their names reveal which firewall manager created
    /// them.
    pub visited: BTreeSet<String>,
}

/// The verdict of a rule.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Action {
    /// `accept`, or another verdict after which the packet may still be delivered, such as `queue`.
    Accept,
    Drop,
    Return,
    Jump(String),
    Goto(String),
}

/// The result of evaluating one rule for one packet.
#[derive(Debug, Default)]
struct Effect {
    action: Option<Action>,
    /// The rule has a match that cannot be evaluated.
    uncertain: bool,
    /// The rule sets a mark.
    marks: bool,
    /// Whether one of the rule's matches is certain to fail.
    is_mismatch: bool,
    /// The verdict map in which the rule looks up a key that is unknown.
    unknown_map: Option<String>,
}

impl Effect {
    /// Records the result of a match. An unknown result (`None`) makes the rule uncertain, and only
    /// a certain mismatch ends it.
    fn record(&mut self, matches: Option<bool>) -> ControlFlow<()> {
        match matches {
            Some(true) => {}
            Some(false) => {
                self.is_mismatch = true;
                return ControlFlow::Break(());
            }
            None => self.uncertain = true,
        }
        ControlFlow::Continue(())
    }
}

/// The result of running a packet through a chain. The packet counts as dropped only if the drop is
/// certain.
#[derive(Debug, Clone)]
enum Outcome {
    Accepted,
    Returned,
    DroppedIn(String),
}

/// The traversal of one base chain by one packet.
struct Walk<'a> {
    rules: &'a mut Ruleset,
    base: &'a BaseChain,
    packet: &'a mut Packet,
    /// Memoised results, keyed by chain and by whether the packet was marked on entry.
    outcomes: BTreeMap<(String, bool), Outcome>,
}

impl Walk<'_> {
    fn run(mut self) -> io::Result<Option<Dropped>> {
        let base = self.base;
        let chain = match self.enter(&base.name, 0)? {
            Outcome::DroppedIn(chain) => chain,
            Outcome::Returned if !base.accepts => base.name.clone(),
            Outcome::Returned | Outcome::Accepted => return Ok(None),
        };
        let visited = self.outcomes.into_keys().map(|(chain, _)| chain).collect();
        Ok(Some(Dropped {
            base: base.clone(),
            chain,
            visited,
        }))
    }

    fn enter(&mut self, chain: &str, depth: usize) -> io::Result<Outcome> {
        let key = (chain.to_owned(), self.packet.marked);
        if let Some(outcome) = self.outcomes.get(&key) {
            return Ok(outcome.clone());
        }
        let outcome = if depth < DEPTH_LIMIT {
            self.follow(chain, depth)?
        } else {
            Outcome::Accepted
        };
        self.outcomes.insert(key, outcome.clone());
        Ok(outcome)
    }

    fn follow(&mut self, chain: &str, depth: usize) -> io::Result<Outcome> {
        let mut may_have_returned = false;
        for rule in self.rules.chain(self.base, chain)?.iter() {
            let effect = self.rules.effect(self.base, rule, self.packet);
            self.packet.marked |= effect.marks;
            let outcome = match effect.action {
                None => continue,
                Some(Action::Accept) => Outcome::Accepted,
                Some(Action::Drop) => Outcome::DroppedIn(chain.to_owned()),
                Some(Action::Return) => Outcome::Returned,
                Some(Action::Goto(next)) => self.enter(&next, depth + 1)?,
                Some(Action::Jump(next)) => match self.enter(&next, depth + 1)? {
                    Outcome::Returned => continue,
                    decided @ (Outcome::Accepted | Outcome::DroppedIn(_)) => decided,
                },
            };
            // Only a certain drop is reported. So an uncertain accept counts, an uncertain drop
            // does not, and neither does a drop that the packet may never reach.
            match outcome {
                Outcome::Returned if effect.uncertain => may_have_returned = true,
                Outcome::DroppedIn(_) if effect.uncertain => {}
                Outcome::DroppedIn(_) if may_have_returned => break,
                Outcome::Accepted | Outcome::Returned | Outcome::DroppedIn(_) => {
                    return Ok(outcome);
                }
            }
        }
        Ok(Outcome::Returned)
    }
}
