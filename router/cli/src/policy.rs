//! `weft policy`: applies, lists and tests network policies.

mod file;

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context as _;
use weft_api::{DEFAULT_POLICY_SET, DeniedConnection, PolicyView, Request, Response};
use weft_policy::{Manifest, Object};

use super::args::{PolicyCommand, Signing};
use super::{Context, cluster_entry, error::CliError, table::Table};
use crate::exit_code::ExitCode;
use weft_router::policy::entries::PolicySet;

pub(super) fn run(context: &mut Context<'_>, command: PolicyCommand) -> Result<ExitCode, CliError> {
    match command {
        PolicyCommand::Apply { file, namespace, name, prune, signing, .. } => {
            let manifest = file::read(&file, namespace.map(String::from).as_deref())?;
            let name = name.map(String::from);
            // A set that is named is replaced as a whole, even if it is the default one.
            let prunes = prune || name.is_some();
            apply(context, name.as_deref().unwrap_or(DEFAULT_POLICY_SET), &manifest, prunes, &signing)
        }
        PolicyCommand::Remove { name, set, policies, signing } => {
            remove(context, &String::from(set.unwrap_or(name)), &policies, &signing)
        }
        PolicyCommand::Drops => {
            let refused = refused(context)?;
            match context.json {
                true => context.output.json(&refused)?,
                false => context.output.text(&drops(&refused))?,
            }
            Ok(ExitCode::Done)
        }
        PolicyCommand::Show => {
            let Response::Policies(policies) = context.call(&Request::PolicyShow)? else {
                return Err(CliError::Unexpected);
            };
            match context.json {
                true => context.output.json(&policies)?,
                false => context.output.text(&text(&policies))?,
            }
            Ok(ExitCode::Done)
        }
        PolicyCommand::Test { from, to, port } => {
            let Response::PolicyVerdict(verdict) = context.call(&Request::PolicyTest { from, to, port })?
            else {
                return Err(CliError::Unexpected);
            };
            match context.json {
                true => context.output.json(&verdict)?,
                false => context.output.text(&format!("{}\n", verdict.reason))?,
            }
            Ok(if verdict.allowed { ExitCode::Done } else { ExitCode::Failed })
        }
    }
}

/// The new value of each cluster entry that a command changes, by ID; `None` deletes the entry.
type Change = BTreeMap<String, Option<PolicySet>>;

/// Replaces a named set with the policies of a file. In the default set, each replaces the policy with its namespace
/// and name, as with `kubectl apply`, and `prunes` deletes all others.
fn apply(
    context: &mut Context<'_>,
    set: &str,
    manifest: &Manifest,
    prunes: bool,
    signing: &Signing,
) -> Result<ExitCode, CliError> {
    let of_set = if set == DEFAULT_POLICY_SET { String::new() } else { format!(" in set {set}") };
    let mut lines = vec![match manifest.policies.len() {
        1 => format!("1 policy{of_set} applied to the cluster"),
        more => format!("{more} policies{of_set} applied to the cluster"),
    }];
    lines.extend(manifest.notes());
    let mut change = Change::new();
    if set == DEFAULT_POLICY_SET {
        if prunes {
            change.extend(current(context, set)?.0.into_iter().map(|id| (id, None)));
        }
        for policy in &manifest.policies {
            change.insert(
                PolicySet::id_of(&policy.namespace, &policy.name),
                encode(std::slice::from_ref(policy))?,
            );
        }
    } else {
        change.insert(set.to_owned(), encode(&manifest.policies)?);
    }
    submit(context, change, lines, signing)
}

/// Removes the named policies from a set, or the whole set if none is named.
fn remove(
    context: &mut Context<'_>,
    set: &str,
    policies: &[String],
    signing: &Signing,
) -> Result<ExitCode, CliError> {
    let is_default = set == DEFAULT_POLICY_SET;
    let (mut ids, mut kept) = match (is_default, policies.is_empty()) {
        (false, true) => (BTreeSet::new(), Vec::new()),
        _ => current(context, set)?,
    };
    let mut change = Change::new();
    let mut lines = Vec::new();
    for policy in policies {
        let id = id_of(policy);
        let missing = || format!("set {set} has no policy {policy}; see `weft policy show`");
        if is_default {
            change.insert(ids.take(&id).with_context(missing)?, None);
            lines.push(format!("deleted policy {policy}"));
        } else {
            let at = kept.iter().position(|one| PolicySet::id_of(&one.namespace, &one.name) == id);
            kept.remove(at.with_context(missing)?);
            change.insert(set.to_owned(), encode(&kept)?);
        }
    }
    let is_empty = policies.is_empty() || if is_default { ids.is_empty() } else { kept.is_empty() };
    if policies.is_empty() {
        change.extend(ids.into_iter().chain([set.to_owned()]).map(|id| (id, None)));
    }
    lines.extend(is_empty.then(|| format!("policy set {set} is now empty")));
    submit(context, change, lines, signing)
}

/// Returns the ID that the policy `[NAMESPACE/]NAME` has in the default set.
fn id_of(policy: &str) -> String {
    let (namespace, name) = policy.split_once('/').unwrap_or(("", policy));
    PolicySet::id_of(namespace, name)
}

/// Fetches the IDs of a set's cluster entries, and the policies of a named set.
fn current(context: &Context<'_>, set: &str) -> Result<(BTreeSet<String>, Vec<Object>), CliError> {
    let Response::PolicySet { entries, policies } =
        context.call(&Request::PolicySet { name: set.to_owned() })?
    else {
        return Err(CliError::Unexpected);
    };
    Ok((entries, policies))
}

/// Returns the value of the entry that holds these policies; `None` if there are none.
fn encode(policies: &[Object]) -> Result<Option<PolicySet>, CliError> {
    let json = serde_json::to_string(policies).context("cannot encode the policies")?;
    Ok((!policies.is_empty()).then_some(PolicySet(json)))
}

/// Makes a change, and waits briefly for the other hosts. Prints `lines`, and then the router's messages.
fn submit(
    context: &mut Context<'_>,
    change: Change,
    lines: Vec<String>,
    signing: &Signing,
) -> Result<ExitCode, CliError> {
    let submitted = cluster_entry::submit(context, signing, &Vec::from_iter(change))?;
    let lagging = cluster_entry::lagging_hosts(context)?;
    let messages = submitted.verify(context)?;
    context.show(Response::Done([lines, messages, lagging].concat()))
}

/// Fetches the recently denied connections of all hosts.
pub(super) fn refused(context: &Context<'_>) -> Result<Vec<DeniedConnection>, CliError> {
    let Response::Denied(refused) = context.call(&Request::PolicyDrops)? else {
        return Err(CliError::Unexpected);
    };
    Ok(refused)
}

/// Formats one row per denied connection.
fn drops(refused: &[DeniedConnection]) -> String {
    if refused.is_empty() {
        return "no connections denied since the routers started\n".to_owned();
    }
    let mut table = Table::new(["TIME (UTC)", "FROM", "TO", "PORT", "POLICY", "DIRECTION"]);
    for DeniedConnection { time, from, to, port, policy, direction, .. } in refused.iter().cloned() {
        table.row([time.get(5..19).unwrap_or(&time).replace('T', " "), from, to, port, policy, direction]);
    }
    table.render(&[])
}

/// Formats one row per policy.
fn text(policies: &[PolicyView]) -> String {
    if policies.is_empty() {
        return "no policies: all traffic between containers is allowed\n".to_owned();
    }
    let mut table = Table::new(["POLICY", "SELECTS", "CONTAINERS", "FROM", "TO"]);
    for policy in policies {
        let rules = |rules: &Option<Vec<String>>| match rules.as_deref() {
            None => "any".to_owned(),
            Some([]) => "deny all".to_owned(),
            Some(rules) => rules.join("; "),
        };
        let mut counts: BTreeMap<&String, usize> = BTreeMap::new();
        policy.here.iter().chain(&policy.elsewhere).for_each(|name| *counts.entry(name).or_default() += 1);
        let counted = |(name, count): (&String, usize)| {
            if count == 1 { name.clone() } else { format!("{count}×{name}") }
        };
        let names: Vec<String> = counts.into_iter().map(counted).collect();
        table.row([
            policy.name.clone(),
            policy.selects.clone(),
            if names.is_empty() { "-".to_owned() } else { names.join(" ") },
            rules(&policy.ingress),
            rules(&policy.egress),
        ]);
    }
    table.render(&[])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_policy_is_a_row_with_all_its_rules() {
        assert!(text(&[]).starts_with("no policies"));
        let view = PolicyView {
            name: "web".into(),
            selects: "containers name=web".into(),
            here: vec!["web".into()],
            elsewhere: vec!["web".into()],
            ingress: Some(vec!["containers name=front: TCP 80".into(), "10.0.0.0/8".into()]),
            egress: None,
        };
        let shown = text(&[view.clone(), PolicyView { ingress: Some(Vec::new()), here: Vec::new(), ..view }]);
        assert!(
            shown.contains("name=front: TCP")
                && shown.contains("10.0.0.0/8")
                && shown.contains("deny all")
                && shown.contains("2×web"),
            "{shown}"
        );
    }
}
