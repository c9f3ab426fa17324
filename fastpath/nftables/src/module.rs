//! Makes the kernel load `br_netfilter`, without `CAP_SYS_MODULE` or a `modprobe` binary in our
//! container.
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

/// Triggers autoloading of `br_netfilter`. The caller must check whether the module was loaded.
///
/// # Errors
/// The kernel lacks nf_tables, `nft_compat` or `xt_physdev`.
pub fn request_bridge_netfilter() -> Result<(), Error> {
    let table_id = TableId {
        family: Family::Ipv4,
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
        rule.nest(NFTA_RULE_EXPRESSIONS, |list| {
            list.nest(NFTA_LIST_ELEM, is_bridged)
        });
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
