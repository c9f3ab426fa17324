//! `weft entries`: lists the cluster entries, resolves their conflicts, and discards tombstones.
//!
//! Cluster entries are the items of cluster-wide state, such as policies and VIPs. A conflict
//! arises when two hosts write one concurrently. A deleted entry stays as a tombstone until
//! `renew`.

use std::collections::BTreeSet;

use serde::Serialize;
use weft_api::{EntryState, ListedEntry, Request, Response};
use weft_gossip::ClusterEntry;
use weft_router::entries::{describe, name};

use super::args::{EntriesCommand, Renew};
use super::{Context, error::CliError, table::Table};
use crate::exit_code::ExitCode;

/// An entry as it is shown. Tombstones have no row.
#[derive(Debug, Serialize)]
struct Row {
    /// `KIND/ID`.
    name: String,
    value: String,
    /// The nickname of the host on which the entry was written.
    author: String,
    /// Whether only an earlier cluster secret has signed the entry. It is in force all the same.
    awaits_signature: bool,
}

impl Row {
    /// Whether `name` is that of the entry, or its leading segments, such as `policy/shop`.
    fn is_named(&self, name: &str) -> bool {
        self.name
            .strip_prefix(name)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    }
}

pub(super) fn run(
    context: &mut Context<'_>,
    command: Option<EntriesCommand>,
) -> Result<ExitCode, CliError> {
    match command {
        None => list(context),
        Some(EntriesCommand::Renew(arguments)) => renew(context, &arguments),
        Some(EntriesCommand::Keep { name, signing }) => {
            context.call_and_show(&signing.read()?.wrap(Request::KeepClusterEntry { name }))
        }
    }
}

fn list(context: &mut Context<'_>) -> Result<ExitCode, CliError> {
    let (cluster_id, rows) = fetch(context)?;
    if context.json {
        let document = serde_json::json!({ "cluster_id": cluster_id, "entries": rows });
        return context.output.json(&document).map(|()| ExitCode::Done);
    }
    let cluster =
        cluster_id.map_or_else(|| "no cluster yet".to_owned(), |id| format!("cluster {id}"));
    let status = |row: &Row| {
        if row.awaits_signature {
            "awaits signature"
        } else {
            "in force"
        }
    };
    let table = table(rows.iter().map(|row| (row, status(row))));
    context.output.text(&format!("{cluster}\n{table}"))?;
    Ok(ExitCode::Done)
}

fn renew(context: &mut Context<'_>, arguments: &Renew) -> Result<ExitCode, CliError> {
    let (_, rows) = fetch(context)?;
    for name in &arguments.without {
        if !rows.iter().any(|row| row.is_named(name)) {
            return Err(anyhow::anyhow!(
                "no cluster entry is called {name}; `weft entries` lists them"
            )
            .into());
        }
    }

    let is_kept = |row: &&Row| !arguments.without.iter().any(|name| row.is_named(name));
    let without = rows
        .iter()
        .filter(|row| !is_kept(row))
        .map(|row| row.name.clone())
        .collect();
    let request = Request::RenewClusterEntries {
        without,
        force: arguments.force,
    };
    context.call(&arguments.signing.read()?.wrap(request))?;

    if context.json {
        let (kept, discarded): (Vec<&Row>, Vec<&Row>) = rows.iter().partition(is_kept);
        let names = |rows: Vec<&Row>| {
            rows.into_iter()
                .map(|row| row.name.clone())
                .collect::<BTreeSet<_>>()
        };
        context
            .output
            .json(&serde_json::json!({ "renewed": names(kept), "discarded": names(discarded) }))?;
    } else {
        let status = |row| if is_kept(&row) { "kept" } else { "discarded" };
        let table = table(rows.iter().map(|row| (row, status(row))));
        context
            .output
            .text(&format!("{table}renewed the cluster entries\n"))?;
    }
    Ok(ExitCode::Done)
}

pub(super) fn state(context: &Context<'_>) -> Result<EntryState, CliError> {
    let Response::ClusterEntries(state) = context.call(&Request::ClusterEntries)? else {
        return Err(CliError::Unexpected);
    };
    Ok(state)
}

pub(super) fn decode(listed: &ListedEntry) -> Result<ClusterEntry, CliError> {
    let bytes = hex::decode(&listed.entry).map_err(|_| CliError::Unexpected)?;
    ClusterEntry::decode(&bytes).ok_or(CliError::Unexpected)
}

/// Fetches the cluster ID and the entries.
fn fetch(context: &Context<'_>) -> Result<(Option<String>, Vec<Row>), CliError> {
    let state = state(context)?;
    let mut rows = Vec::new();
    for listed in state.entries {
        let entry = decode(&listed)?;
        let length = listed.entry.len() / 2;
        rows.push(Row {
            name: name(&entry),
            value: describe(&entry).unwrap_or_else(|| format!("unreadable, {length} bytes")),
            author: listed.author,
            awaits_signature: listed.awaits_signature,
        });
    }
    Ok((state.cluster_id, rows))
}

fn table<'a>(rows: impl ExactSizeIterator<Item = (&'a Row, &'static str)>) -> String {
    if rows.len() == 0 {
        return "no cluster entries\n".to_owned();
    }
    let mut table = Table::new(["ENTRY", "VALUE", "AUTHOR", "STATUS"]);
    for (row, status) in rows {
        table.row([
            row.name.clone(),
            row.value.clone(),
            row.author.clone(),
            status.to_owned(),
        ]);
    }
    table.render(&[])
}

#[cfg(test)]
mod tests {
    use weft_router::policy::entries::AppliedPolicy;

    use super::*;

    fn policy(name: &str) -> ClusterEntry {
        ClusterEntry::new(&name.to_owned(), Some(&AppliedPolicy("{}".to_owned())))
    }

    #[test]
    fn an_entry_is_selected_by_its_whole_name_or_its_kind() {
        let row = Row {
            name: name(&policy("web")),
            value: String::new(),
            author: String::new(),
            awaits_signature: false,
        };
        assert!(row.is_named("policy") && row.is_named("policy/web"));
        assert!(!row.is_named("policy/we") && !row.is_named("pol") && !row.is_named(""));
    }
}
