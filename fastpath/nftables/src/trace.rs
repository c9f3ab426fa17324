//! Follows an imagined packet through the chains of other programs, to find those that drop it.
//!
//! Not every condition can be judged: it may depend on chance or on time, or be of a kind that is not known here. Such a rule counts
//! in favour of the packet. So a chain is only reported if it drops the packet whatever those rules do.
//!
//! ```text
//! packet                  what is known about the packet
//! ruleset expressions     the tables of nftables, and what one of their rules does
//! legacy                  the same for iptables-legacy
//! extensions              the matches and targets of iptables, which occur in both
//! ```

mod expressions;
mod extensions;
mod legacy;
mod packet;
mod ruleset;

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use crate::table::Family;
pub use crate::words::Hook;
pub use legacy::LegacyTable;
pub use packet::{Interface, Packet, Transport};
pub use ruleset::Ruleset;

/// How many chains may lead into each other. The kernel allows 16 in nftables.
const DEPTH_LIMIT: usize = 64;

/// A chain at which packets enter a table.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct BaseChain {
    /// Where it sees packets.
    pub hook: Hook,
    /// Lower ones come first.
    pub priority: i32,
    /// The family of its table.
    pub family: Family,
    /// The name of its table.
    pub table: String,
    /// Its name.
    pub name: String,
    /// Whether it belongs to iptables-legacy.
    pub legacy: bool,
    /// Whether it accepts what no rule has decided about.
    pub accepts: bool,
}

/// Where a packet is dropped or rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dropped {
    /// Where the packet entered the table.
    pub base: BaseChain,
    /// The chain whose rule or policy drops it.
    pub chain: String,
    /// The chains that it has passed. Their names tell which program has written them.
    pub visited: BTreeSet<String>,
}

/// What a rule does.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Action {
    /// It accepts the packet, or does something else after which the packet may arrive.
    Accept,
    Drop,
    Return,
    Jump(String),
    Goto(String),
}

/// What a rule does with one packet.
#[derive(Debug, Default)]
struct Effect {
    action: Option<Action>,
    /// The rule has a condition that cannot be judged.
    uncertain: bool,
    /// The rule sets a mark.
    marks: bool,
}

impl Effect {
    /// Takes note of a condition, which is `None` if it cannot be judged. Returns whether the rule may go on.
    fn passes(&mut self, condition: Option<bool>) -> bool {
        self.uncertain |= condition.is_none();
        condition != Some(false)
    }
}

/// The best that can happen to a packet in a chain.
#[derive(Debug, Clone)]
enum Outcome {
    Accepted,
    Returned,
    DroppedIn(String),
}

/// The way of one packet from one base chain.
struct Walk<'a> {
    rules: &'a mut Ruleset,
    base: &'a BaseChain,
    packet: &'a mut Packet,
    /// By chain, and by whether the packet came with a mark.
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
        Ok(Some(Dropped { base: base.clone(), chain, visited }))
    }

    fn enter(&mut self, chain: &str, depth: usize) -> io::Result<Outcome> {
        let key = (chain.to_owned(), self.packet.marked);
        if let Some(outcome) = self.outcomes.get(&key) {
            return Ok(outcome.clone());
        }
        let outcome = if depth < DEPTH_LIMIT { self.follow(chain, depth)? } else { Outcome::Accepted };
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
            match outcome {
                Outcome::Returned if effect.uncertain => may_have_returned = true,
                Outcome::DroppedIn(_) if effect.uncertain => {}
                Outcome::DroppedIn(_) if may_have_returned => break,
                Outcome::Accepted | Outcome::Returned | Outcome::DroppedIn(_) => return Ok(outcome),
            }
        }
        Ok(Outcome::Returned)
    }
}
