//! Finds the chain of a published port, in a number of steps that grows with the logarithm of the
//! number of ports.
//!
//! The ranges are sorted, and a chain has at most 16 rules for each protocol. Each leads to the
//! chain of one frontend, or to a further chain for a run of them.

use weft_nftables::field::TH_DPORT;
use weft_nftables::{Chain, Rule, Table};

use super::Frontend;
use super::ingress::name_at;

const RULES_PER_CHAIN: usize = 16;

/// Returns the name of the chain for a frontend.
pub(super) fn chain_name(frontend: Frontend) -> String {
    let stem = name_at(frontend.protocol.name(), frontend.address);
    format!("{stem}-{}", frontend.first)
}

/// Returns the rules that lead to the chains of these frontends, which are sorted and have one
/// address. Adds the further chains to `table`.
pub(super) fn rules(table: &mut Table, frontends: &[Frontend]) -> Vec<Rule> {
    let mut rules = Vec::new();
    for same_protocol in frontends.chunk_by(|one, next| one.protocol == next.protocol) {
        for run in same_protocol.chunks(same_protocol.len().div_ceil(RULES_PER_CHAIN)) {
            let start = run[0];
            let last = run[run.len() - 1].last;
            let mut chain = chain_name(start);
            if run.len() > 1 {
                chain = format!("{chain}-to-{last}");
                let further = self::rules(table, run);
                table.add_chain(&chain, Chain::regular(further));
            }
            let rule = Rule::new("a published port").l4proto(start.protocol as u8);
            let rule = if start.first == last {
                rule.dport(last)
            } else {
                rule.between(TH_DPORT, start.first, last)
            };
            rules.push(rule.goto(&chain));
        }
    }
    rules
}

#[cfg(test)]
mod tests {
    use weft_nftables::{Expression, IpVersion};

    use super::*;
    use crate::nat::Protocol;
    use crate::vip::ExternalAddress;

    /// Returns the names of the frontends' chains, each with the most rules that precede it.
    fn leaves(table: &Table, rules: &[Rule]) -> Vec<(String, usize)> {
        let mut found = Vec::new();
        for (passed, rule) in (1..).zip(rules) {
            let Some(Expression::Goto(name)) = rule.expressions.last() else {
                panic!("{rule:?}");
            };
            match table.chains.get(name) {
                Some(chain) => {
                    let further = leaves(table, &chain.rules).into_iter();
                    found.extend(further.map(|(name, more)| (name, passed + more)));
                }
                None => found.push((name.clone(), passed)),
            }
        }
        found
    }

    #[test]
    fn each_of_a_thousand_ports_is_found_within_forty_rules() {
        let frontend = |number: u16| Frontend {
            address: ExternalAddress::Host(IpVersion::V4),
            protocol: Protocol::Tcp,
            first: 3 * number,
            last: 3 * number + number % 2,
        };
        let frontends = Vec::from_iter((1..=1000).map(frontend));
        let mut table = Table::default();
        let top = rules(&mut table, &frontends);
        let (names, steps): (Vec<_>, Vec<_>) = leaves(&table, &top).into_iter().unzip();
        assert_eq!(names, Vec::from_iter(frontends.into_iter().map(chain_name)));
        assert!(steps.into_iter().all(|steps| steps <= 40));
    }
}
