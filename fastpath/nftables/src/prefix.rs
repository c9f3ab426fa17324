//! Renames the chains and sets of a table, so that the contents of several tables can share one.

use std::sync::Arc;

use crate::table::{Element, Expression, Table};
use crate::uapi::NFT_SET_MAP;

impl Table {
    /// Puts `prefix` before the name of each chain and set, and before each reference to one.
    #[must_use]
    pub fn with_prefix(self, prefix: &str) -> Self {
        if prefix.is_empty() {
            return self;
        }
        let mut table = Self::default();
        for (name, mut chain) in self.chains {
            for rule in &mut chain.rules {
                let expressions = Arc::make_mut(&mut rule.expressions).iter_mut();
                for name in expressions.filter_map(reference) {
                    name.insert_str(0, prefix);
                }
            }
            table.add_chain(format!("{prefix}{name}"), chain);
        }
        for (name, mut set) in self.sets {
            if set.flags & NFT_SET_MAP != 0 {
                let elements = set.elements.iter().map(|mut element| {
                    if let Element::Chain(_, chain) | Element::MarkChain(_, chain) = &mut element {
                        *chain = format!("{prefix}{chain}").into();
                    }
                    element
                });
                set.elements = elements.collect();
            }
            table.add_set(format!("{prefix}{name}"), set);
        }
        table
    }
}

/// Returns the name of the chain or set to which an expression refers.
fn reference(expression: &mut Expression) -> Option<&mut String> {
    let (Expression::In(name)
    | Expression::NotIn(name)
    | Expression::VerdictMap(name)
    | Expression::MapLookup(name)
    | Expression::OverRate(name, _)
    | Expression::OverConnections(name, _)
    | Expression::UpdateSet(name)
    | Expression::CountIn(name)
    | Expression::Goto(name)
    | Expression::Jump(name)) = expression
    else {
        return None;
    };
    Some(name)
}
