//! Copies of our rules in the host's saved ruleset, as after
//! `nft list ruleset > /etc/nftables.conf`.
//!
//! The router replaces a stale copy as soon as it is loaded. But the kernel refuses the whole file,
//! with the host's own rules, if it names a table that the router owns, or hooks a device that does
//! not exist yet. So the router owns no table while there is such a file, and asks for its rules to
//! be removed from it.

use std::path::Path;

use weft_problem::{Code, Command, Problem, Remedy};

use crate::names::{BridgeName, is_table_of};

/// Whether a line of `nft list ruleset` begins one of the tables of this bridge.
pub(super) fn begins_our_table(line: &str, bridge: &BridgeName) -> bool {
    // `nft` names a table's owner in a comment.
    let words: Vec<&str> = line.split(' ').take(5).collect();
    match words[..] {
        ["table", _, name, "{"] | ["table", _, name, "{", "#"] => is_table_of(name, bridge),
        _ => false,
    }
}

/// Returns the warning about a file that has tables of this bridge.
pub(super) fn warning(file: &Path, bridge: &BridgeName) -> Problem {
    let file = file.display().to_string();
    let message = format!(
        "{file} has a copy of Weft's nftables tables: a reload briefly restores outdated rules, \
         and with native routing the file may not load at boot"
    );
    let tables = format!("/^table [a-z6]+ weft([a-z0-9]*|_latch)-{bridge} [{{]( #.*)?$/,/^[}}]/d");
    let forward_rules = format!("/comment \"weft.{bridge}\"/d");
    let remove = Command::local([
        "sed",
        "-E",
        "-i",
        "-e",
        &tables,
        "-e",
        &forward_rules,
        &file,
    ]);
    let remedy =
        Remedy::new("remove Weft's rules from the file; the router writes them at every start");
    Problem::warning(Code::SavedRules, &file, message, remedy.with(remove))
}
