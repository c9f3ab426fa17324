//! `weft export` and `weft apply`: all of a cluster's configuration as files.
//!
//! ```text
//!  files ──► lines and policies ──► wanted entries ─┐
//!                                                   ├──► plan ──► one change, all or nothing
//!  router ──► entries in force ─────────────────────┘
//! ```

pub(crate) mod document;
mod plan;

use std::collections::BTreeSet;

use anyhow::anyhow;
use serde_json::json;
use weft_api::{Request, Response};
use weft_gossip::ClusterEntry;
use weft_policy::Manifest;
use weft_router::entries::configuration::Configuration;
use weft_router::entries::{self, Origin};

use super::args::Apply;
use super::policy::{self, file};
use super::{Context, cluster_entry, error::CliError};
use crate::exit_code::ExitCode;
use plan::{Plan, Wanted};

/// Fetches the entries in force, and the names of those that only an earlier secret has signed.
fn fetch(context: &Context<'_>) -> Result<(Configuration, BTreeSet<String>), CliError> {
    let mut in_force = Vec::new();
    let mut unsigned = BTreeSet::new();
    for listed in crate::entries::state(context)?.entries {
        let entry = crate::entries::decode(&listed)?;
        if listed.awaits_signature {
            unsigned.insert(entries::name(&entry));
        }
        in_force.push(entry);
    }
    let status = crate::peer::status(context)?;
    Ok((Configuration::new(in_force, status), unsigned))
}

pub(super) fn export(context: &mut Context<'_>) -> Result<ExitCode, CliError> {
    let mut list = Manifest::export(&policy::Applied::fetch(context)?.into_complete()?);
    let (cluster, _) = fetch(context)?;
    // Restoring a partial export would lose the rest.
    for (name, entry) in cluster.entries() {
        if entries::describe(entry).is_none() {
            return Err(anyhow!("cannot read the entry {name}: upgrade Weft on this host").into());
        }
    }

    let document = document::write(cluster.lines());
    let Some(policies) = list["items"].as_array_mut() else {
        return Err(CliError::Unexpected);
    };
    if context.json {
        policies.insert(0, json!(document));
        context.output.json(&list)?;
    } else {
        let mut text = file::to_yaml(&document)?;
        for policy in &*policies {
            text.extend(["---\n", &file::to_yaml(policy)?]);
        }
        context.output.text(&text)?;
    }
    Ok(ExitCode::Done)
}

pub(super) fn apply(context: &mut Context<'_>, arguments: &Apply) -> Result<ExitCode, CliError> {
    let input = file::read_configuration(&arguments.files, arguments.prune)?;
    // This call waits until the router has the cluster's entries.
    policy::Applied::fetch(context)?;
    let (cluster, unsigned) = fetch(context)?;
    let wanted = Wanted::new(&input, &cluster)?;
    let plan = Plan::new(&wanted, &cluster, &unsigned, arguments.prune)?;
    let change = plan.entries();

    let mut messages = input.notes;
    let mut changed = !change.is_empty();
    if changed && arguments.dry_run {
        messages.extend(check(context, &change, &wanted)?);
    } else if changed {
        let signing = &arguments.signing;
        let submitted = match cluster_entry::submit_all(context, signing, change.iter().cloned()) {
            Ok(submitted) => submitted,
            Err(error) if error.is_router_unavailable() => return Err(error),
            // Only the check says which entry is at fault.
            Err(error) => return Err(check(context, &change, &wanted).err().unwrap_or(error)),
        };
        let is_policy = |entry: &ClusterEntry| entries::origin(entry) == Some(Origin::Document);
        if change.iter().any(is_policy) {
            messages.extend(cluster_entry::lagging_hosts(context)?);
        }
        changed = submitted.changed;
        messages.extend(submitted.verify(context)?);
    }

    if context.json {
        let document = json!({"changed": changed, "changes": plan.steps, "messages": messages});
        context.output.json(&document)?;
    } else {
        let lines = [
            plan.lines(),
            messages,
            vec![plan.summary(arguments.dry_run)],
        ];
        context.output.lines(&lines.concat())?;
    }
    Ok(ExitCode::Done)
}

/// Has the router validate a change without making it. Returns its hints.
fn check(
    context: &Context<'_>,
    change: &[ClusterEntry],
    wanted: &Wanted,
) -> Result<Vec<String>, CliError> {
    let entries = cluster_entry::encode(change.iter().cloned());
    let Response::Checked { refusal, messages } =
        context.call(&Request::CheckClusterEntries { entries })?
    else {
        return Err(CliError::Unexpected);
    };
    match refusal {
        Some((entry, reason)) => Err(anyhow!("{}: {reason}", wanted.place_of(&entry)).into()),
        None => Ok(messages),
    }
}
