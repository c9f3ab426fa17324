//! `weft entries`: lists the cluster entries, and renews them after a change of the CA key or a compromise.
//!
//! The client decodes the entries itself, so what it shows is what it signs.

use std::collections::BTreeSet;

use serde::Serialize;
use weft_api::{DEFAULT_POLICY_SET, EntryState, Request, Response};
use weft_gossip::schema::Read;
use weft_gossip::{ClusterEntry, Membership, RecordEntry};
use weft_router::containers::entries::Reservation;
use weft_router::entries::name;
use weft_router::policy::entries::PolicySet;
use weft_router::vip::entries::{Egress, Published};

use super::args::{EntriesCommand, Renew};
use super::{Context, cluster_entry, error::CliError, secret::read_ca_key, table::Table};
use crate::exit_code::ExitCode;

/// An entry that has a value, as it is shown.
#[derive(Debug, Serialize)]
struct Row {
    /// `KIND/ID`.
    name: String,
    value: String,
    /// The nickname of the host on which the entry was written or last renewed.
    author: String,
    awaits_signature: bool,
    #[serde(skip)]
    entry: ClusterEntry,
}

impl Row {
    fn is_named(&self, name: &str) -> bool {
        self.name.strip_prefix(name).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    }
}

pub(super) fn run(context: &mut Context<'_>, command: Option<EntriesCommand>) -> Result<ExitCode, CliError> {
    match command {
        None => list(context),
        Some(EntriesCommand::Renew(arguments)) => renew(context, &arguments),
        Some(EntriesCommand::Keep { name }) => {
            let response = context.call(&Request::KeepClusterEntry { name })?;
            context.show(response)
        }
    }
}

fn list(context: &mut Context<'_>) -> Result<ExitCode, CliError> {
    let (state, rows, _) = fetch(context)?;
    let EntryState { cluster_id, next_version, .. } = state;
    if context.json {
        let document =
            serde_json::json!({ "cluster_id": cluster_id, "next_version": next_version, "entries": rows });
        return context.output.json(&document).map(|()| ExitCode::Done);
    }
    let cluster = cluster_id.map_or_else(|| "no cluster yet".to_owned(), |id| format!("cluster {id}"));
    let status = |row: &Row| if row.awaits_signature { "awaits signature" } else { "in force" };
    let table = table(rows.iter().map(|row| (row, status(row))));
    context.output.text(&format!("{cluster}, next entry version {next_version}\n{table}"))?;
    Ok(ExitCode::Done)
}

fn renew(context: &mut Context<'_>, arguments: &Renew) -> Result<ExitCode, CliError> {
    let ca = arguments.key_file.as_deref().map(read_ca_key).transpose()?;
    let cluster = ca.as_ref().map(|ca| cluster_entry::prepare(context, ca, false)).transpose()?;
    let (state, rows, has_had_policies) = fetch(context)?;
    if let Some(name) = arguments.without.iter().find(|name| !rows.iter().any(|row| row.is_named(name))) {
        return Err(anyhow::anyhow!("no cluster entry is called {name}; `weft entries` lists them").into());
    }
    // A revocation by the current key is final.
    let is_final = |row: &Row| state.ca.is_some() && !row.awaits_signature && row.is_named("revocation");
    let is_kept = |row: &&Row| is_final(row) || !arguments.without.iter().any(|name| row.is_named(name));
    let kept =
        survivors(rows.iter().filter(is_kept).map(|row| row.entry.clone()).collect(), has_had_policies);
    let entries = ClusterEntry::renewal(kept, state.next_version).into_iter().map(|entry| {
        match ca.as_ref().zip(cluster) {
            Some((ca, (cluster, _))) => cluster_entry::encode(&entry.signed(ca, cluster)),
            None => cluster_entry::encode(&entry),
        }
    });
    let entries = entries.collect();
    let verb = if ca.is_some() { "signed" } else { "kept" };
    let table = table(rows.iter().map(|row| (row, if is_kept(&row) { verb } else { "discarded" })));
    if arguments.print {
        context.output.progress(table.trim_end());
        return context.show(Response::Done(entries));
    }
    context.call(&Request::RenewClusterEntries { entries, force: arguments.force })?;
    if context.json {
        let (kept, discarded): (Vec<&Row>, Vec<&Row>) = rows.iter().partition(is_kept);
        let names = |rows: Vec<&Row>| rows.into_iter().map(|row| row.name.clone()).collect::<BTreeSet<_>>();
        context.output.json(&serde_json::json!({ "renewed": names(kept), "discarded": names(discarded) }))?;
    } else {
        context.output.text(&format!("{table}renewed the cluster entries\n"))?;
    }
    Ok(ExitCode::Done)
}

/// Completes the entries to keep. A cluster that has had policies keeps a tombstone if no set is left, because routers
/// tell "no policies" from "never had a policy" by it.
fn survivors(mut kept: Vec<ClusterEntry>, has_had_policies: bool) -> Vec<ClusterEntry> {
    if has_had_policies && kept.iter().all(|entry| entry.kind() != PolicySet::KIND) {
        kept.push(ClusterEntry::new::<PolicySet>(&DEFAULT_POLICY_SET.to_owned(), None, 0));
    }
    kept
}

/// Fetches the entries. Also returns whether the cluster has ever had a policy set.
fn fetch(context: &Context<'_>) -> Result<(EntryState, Vec<Row>, bool), CliError> {
    let Response::ClusterEntries(mut state) = context.call(&Request::ClusterEntries)? else {
        return Err(CliError::Unexpected);
    };
    let (mut rows, mut has_had_policies) = (Vec::new(), false);
    for listed in std::mem::take(&mut state.entries) {
        let entry = cluster_entry::decode(&listed.entry).ok_or(CliError::Unexpected)?;
        has_had_policies |= entry.kind() == PolicySet::KIND;
        if !entry.is_tombstone() {
            rows.push(Row {
                name: name(&entry),
                value: summary(&entry)
                    .unwrap_or_else(|| format!("unreadable, {} bytes", entry.encode().len())),
                author: listed.author,
                awaits_signature: listed.awaits_signature,
                entry,
            });
        }
    }
    Ok((state, rows, has_had_policies))
}

/// Summarizes the value of an entry; `None` if this version cannot read it.
fn summary(entry: &ClusterEntry) -> Option<String> {
    if let Some((_, Read::Present(PolicySet(json)))) = entry.read() {
        let policies: Vec<weft_policy::Object> = serde_json::from_str(&json).ok()?;
        let names: Vec<String> = policies.into_iter().map(|policy| policy.name).collect();
        Some(names.join(", "))
    } else if let Some((_, Read::Present(Published { name, port, is_local }))) = entry.read() {
        Some(format!("{name}:{port}{}", crate::vip::local_mark(is_local)))
    } else if let Some((_, Read::Present(Egress(address)))) = entry.read() {
        Some(address.to_string())
    } else if let Some((_, Read::Present(Reservation { name, .. }))) = entry.read() {
        Some(name)
    } else if let Some((_, Read::Present(Membership::Revoked))) = entry.read() {
        Some("revoked".to_owned())
    } else {
        None
    }
}

fn table<'a>(rows: impl ExactSizeIterator<Item = (&'a Row, &'static str)>) -> String {
    if rows.len() == 0 {
        return "no cluster entries\n".to_owned();
    }
    let mut table = Table::new(["ENTRY", "VALUE", "AUTHOR", "STATUS"]);
    rows.for_each(|(row, status)| {
        table.row([row.name.clone(), row.value.clone(), row.author.clone(), status.to_owned()])
    });
    table.render(&[])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(name: &str) -> ClusterEntry {
        ClusterEntry::new(&name.to_owned(), Some(&PolicySet("[]".to_owned())), 0)
    }

    #[test]
    fn a_renewal_does_not_hide_that_the_cluster_has_had_policies() {
        assert_eq!(survivors(Vec::new(), false), []);
        assert_eq!(survivors(vec![set("web")], true), [set("web")]);
        let left = survivors(Vec::new(), true);
        assert!(matches!(&left[..], [entry] if entry.is_tombstone() && entry.kind() == PolicySet::KIND));
    }

    #[test]
    fn an_entry_is_selected_by_its_whole_name_or_its_kind() {
        let row = Row {
            name: name(&set("web")),
            value: String::new(),
            author: String::new(),
            awaits_signature: false,
            entry: set("web"),
        };
        assert!(row.is_named("policy") && row.is_named("policy/web"));
        assert!(!row.is_named("policy/we") && !row.is_named("pol") && !row.is_named(""));
    }
}
