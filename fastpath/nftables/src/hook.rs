//! The netfilter hooks, and the base chains that attach to them.

use crate::table::{Base, Chain, Rule};

/// A netfilter hook (`enum nf_inet_hooks`). The IP and bridge families use the same numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Hook {
    /// Incoming packets, before routing.
    Prerouting = 0,
    /// Packets for this host.
    Input = 1,
    /// Packets that this host forwards.
    Forward = 2,
    /// Packets that this host sends.
    Output = 3,
    /// Outgoing packets, after routing.
    Postrouting = 4,
}

impl Hook {
    /// All hooks, indexed by hook number.
    pub(crate) const ALL: [Self; 5] = [
        Self::Prerouting,
        Self::Input,
        Self::Forward,
        Self::Output,
        Self::Postrouting,
    ];

    /// Returns a filter chain on this hook, with policy `accept`. Lower priorities run first.
    pub fn filter(self, priority: i32, rules: Vec<Rule>) -> Chain {
        self.chain("filter", priority, rules)
    }

    /// Returns a NAT chain on this hook. It sees only the first packet of each connection.
    pub fn nat(self, priority: i32, rules: Vec<Rule>) -> Chain {
        self.chain("nat", priority, rules)
    }

    /// Returns a chain of the type `filter`, `nat` or `route` on this hook, with policy `accept`.
    pub fn chain(self, kind: &str, priority: i32, rules: Vec<Rule>) -> Chain {
        let base = Base {
            kind: kind.to_owned(),
            hook: self as u32,
            device: None,
            priority,
            accepts: true,
        };
        Chain {
            base: Some(base),
            rules,
        }
    }
}
