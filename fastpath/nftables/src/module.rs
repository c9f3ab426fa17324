//! Makes the kernel load modules, without `CAP_SYS_MODULE` or a `modprobe` binary in our container.
//!
//! The xtables `physdev` match depends on `br_netfilter`, so the kernel autoloads the module when
//! it validates a `physdev` rule. One transaction adds such a rule and deletes its table again, so
//! the rule never sees a packet.

use crate::encode::{self, Batch, CREATE};
use crate::error::Error;
use crate::io::socket::Socket;
use crate::table::{Chain, Family, TableId};
use crate::uapi::*;
use crate::wire::Attributes;

const CHAIN: &str = "unused";
/// An expression that every family has.
const BUILT_IN: &str = "counter";

/// Triggers autoloading of `br_netfilter`. The caller must check whether the module was loaded.
///
/// # Errors
/// The kernel lacks nf_tables, `nft_compat` or `xt_physdev`.
pub fn request_bridge_netfilter() -> Result<(), Error> {
    try_rule(Family::Ipv4, |list| list.nest(NFTA_LIST_ELEM, is_bridged))
}

/// Whether the kernel has this family with this expression, such as `fib`. It loads their modules,
/// and changes no table.
///
/// # Errors
/// The caller lacks `CAP_NET_ADMIN`, or netlink fails.
pub fn has_expression(family: Family, name: &str) -> Result<bool, Error> {
    // The kernel looks up an expression before it reads its attributes. The empty one after it
    // aborts the transaction in any case.
    let tried = try_rule(family, |list| {
        list.nest(NFTA_LIST_ELEM, |one| one.text(NFTA_EXPR_NAME, name));
        list.nest(NFTA_LIST_ELEM, |_| {});
    });
    match tried {
        Err(error) if error.is(&[libc::ENOENT]) => Ok(false),
        // This is the answer for a missing family, but also that of `fwd` without attributes.
        Err(error) if error.is(&[libc::EOPNOTSUPP]) => {
            Ok(name != BUILT_IN && has_expression(family, BUILT_IN)?)
        }
        Err(error) if !error.is(&[libc::EINVAL]) => Err(error),
        Ok(()) | Err(_) => Ok(true),
    }
}

/// Adds a rule to a new table, and deletes that in the same transaction.
fn try_rule(family: Family, expressions: impl FnOnce(&mut Attributes<'_>)) -> Result<(), Error> {
    let table_id = TableId {
        family,
        name: "weft_module".to_owned(),
        what: "module autoload table",
    };
    let socket = Socket::open(encode::family(table_id.family));
    let socket = socket.map_err(|error| Error::new(&table_id, "", "open netlink for", &error))?;
    let mut batch = Batch::new(&table_id);
    batch.add_table(None);
    batch.chain(CHAIN, &Chain::default());
    batch.message("rule".to_owned(), NFT_MSG_NEWRULE, CREATE, |rule| {
        rule.text(NFTA_RULE_TABLE, &table_id.name);
        rule.text(NFTA_RULE_CHAIN, CHAIN);
        rule.nest(NFTA_RULE_EXPRESSIONS, expressions);
    });
    batch.delete_table();
    socket
        .transact(batch)
        .map_err(|rejection| Error::new(&table_id, &rejection.label, "write", &rejection.error))
}

/// Writes `-m physdev --physdev-is-bridged`.
fn is_bridged(expression: &mut Attributes<'_>) {
    // struct xt_physdev_info: two interface names with their masks, then the `invert` and `bitmask`
    // bytes.
    let mut info = [0; 72];
    info[65] = XT_PHYSDEV_OP_BRIDGED;
    expression.text(NFTA_EXPR_NAME, "match");
    expression.nest(NFTA_EXPR_DATA, |data| {
        data.text(NFTA_MATCH_NAME, "physdev");
        data.number(NFTA_MATCH_REV, 0);
        data.put(NFTA_MATCH_INFO, &info);
    });
}
