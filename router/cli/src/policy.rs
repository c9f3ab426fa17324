//! `weft policy`: applies, removes, exports, lists and tests network policies.

mod document;
pub(crate) mod file;

use std::collections::BTreeMap;

use anyhow::Context as _;
use weft_api::{DeniedConnection, PolicyView, Request, Response};
use weft_policy::{Manifest, Object, namespace_name};

use super::args::{PolicyCommand, Signing};
use super::{Context, cluster_entry, error::CliError, table::Table};
use crate::exit_code::ExitCode;
use weft_router::policy::entries::AppliedPolicy;

pub(super) fn run(context: &mut Context<'_>, command: PolicyCommand) -> Result<ExitCode, CliError> {
    match command {
        PolicyCommand::Apply {
            files,
            namespace,
            prune,
            signing,
            ..
        } => {
            let input = file::read(&files, namespace.map(String::from).as_deref(), prune)?;
            apply(context, input, prune, &signing)
        }
        PolicyCommand::Remove {
            names,
            all,
            namespace,
            signing,
        } => {
            let namespace = namespace.map(String::from);
            let applied = Applied::fetch(context)?;
            let mut change = if all {
                applied.remove_all(namespace.as_deref())
            } else {
                applied.remove(&names, namespace.as_deref())?
            };
            let absent = change.extract_if(.., |id, _| !all && !applied.policies.contains_key(id));
            let notes =
                absent.map(|(id, _)| format!("there is no policy {id}; see `weft policy show`"));
            let notes = notes.collect();
            submit(context, change, notes, &signing)
        }
        PolicyCommand::Export => {
            let document = Manifest::export(&Applied::fetch(context)?.into_complete()?);
            if context.json {
                context.output.json(&document)?;
            } else {
                context.output.text(&file::to_yaml(&document)?)?;
            }
            Ok(ExitCode::Done)
        }
        PolicyCommand::Drops => {
            let denials = denials(context)?;
            if context.json {
                context.output.json(&denials)?;
            } else {
                context.output.text(&drops(&denials))?;
            }
            Ok(ExitCode::Done)
        }
        PolicyCommand::Show => {
            let Response::Policies(policies) = context.call(&Request::PolicyShow)? else {
                return Err(CliError::Unexpected);
            };
            if context.json {
                context.output.json(&policies)?;
            } else {
                context.output.text(&text(&policies))?;
            }
            Ok(ExitCode::Done)
        }
        PolicyCommand::Test { from, to, port } => {
            let Response::PolicyVerdict(verdict) =
                context.call(&Request::PolicyTest { from, to, port })?
            else {
                return Err(CliError::Unexpected);
            };
            if context.json {
                context.output.json(&verdict)?;
            } else {
                context.output.text(&format!("{}\n", verdict.reason))?;
            }
            Ok(if verdict.allowed {
                ExitCode::Done
            } else {
                ExitCode::Failed
            })
        }
    }
}

/// The new value of each cluster entry that a command changes, by ID; `None` deletes the entry.
type Change = BTreeMap<String, Option<AppliedPolicy>>;

/// The content of [`Response::AppliedPolicies`].
pub(super) struct Applied {
    policies: BTreeMap<String, Option<Object>>,
    /// Whether the router has enforced policies before, but no host has their entries any more.
    are_lost: bool,
}

impl Applied {
    pub(super) fn fetch(context: &Context<'_>) -> Result<Self, CliError> {
        let Response::AppliedPolicies { policies, are_lost } =
            context.call(&Request::AppliedPolicies)?
        else {
            return Err(CliError::Unexpected);
        };
        Ok(Self { policies, are_lost })
    }

    /// Returns the change that removes these policies, whether or not they exist.
    fn remove(&self, names: &[String], namespace: Option<&str>) -> anyhow::Result<Change> {
        let mut change = Change::new();
        let default_namespace = namespace_name(namespace.unwrap_or(""));
        for name in names {
            let (own, bare) = name.split_once('/').unwrap_or((default_namespace, name));
            anyhow::ensure!(
                namespace.is_none_or(|given| given == own),
                "{name} is not in the given --namespace"
            );
            anyhow::ensure!(
                !own.is_empty() && !bare.is_empty(),
                "'{name}' is no policy's name; write NAME or NAMESPACE/NAME"
            );
            let mut id = format!("{own}/{bare}");
            if !self.policies.contains_key(&id) && namespace.is_none() {
                let bare = name.strip_prefix(AppliedPolicy::CLUSTER_PREFIX);
                let of_cluster = [AppliedPolicy::CLUSTER_PREFIX, bare.unwrap_or(name)].concat();
                if bare.is_some() || self.policies.contains_key(&of_cluster) {
                    id = of_cluster;
                }
            }
            anyhow::ensure!(
                !self.are_lost || self.policies.contains_key(&id),
                "this host has lost its policies, so {id} was not removed; see `weft status`"
            );
            change.insert(id, None);
        }
        Ok(change)
    }

    /// Returns the change that removes all policies of a namespace, or of the cluster.
    fn remove_all(&self, namespace: Option<&str>) -> Change {
        // Routers that have lost their policies wait to get them back, and there is no entry to
        // delete. A tombstone for this reserved ID tells them that the cluster is meant to have
        // none.
        if self.are_lost && namespace.is_none() {
            return Change::from([(AppliedPolicy::NONE.to_owned(), None)]);
        }
        let prefix = namespace
            .map(|namespace| AppliedPolicy::id_of(namespace, ""))
            .unwrap_or_default();
        self.remove_prefixed(&prefix)
    }

    fn remove_prefixed(&self, prefix: &str) -> Change {
        self.policies
            .keys()
            .filter(|id| id.starts_with(prefix))
            .map(|id| (id.clone(), None))
            .collect()
    }

    /// Returns all policies or an error, because restoring a partial export would allow the traffic
    /// that the missing policies deny.
    pub(super) fn into_complete(self) -> anyhow::Result<Vec<Object>> {
        anyhow::ensure!(
            !self.are_lost,
            "this host has lost its policies; see `weft status`"
        );
        let readable = |(id, policy): (String, Option<Object>)| {
            policy
                .with_context(|| format!("cannot read the policy {id}: upgrade Weft on this host"))
        };
        self.policies.into_iter().map(readable).collect()
    }
}

/// Each policy of a file replaces the one with its namespace and name, as with `kubectl apply`.
fn apply(
    context: &mut Context<'_>,
    input: file::Input,
    prunes: bool,
    signing: &Signing,
) -> Result<ExitCode, CliError> {
    let mut change = Change::new();
    if prunes {
        let applied = Applied::fetch(context)?;
        // The policies of the files overwrite their tombstones below.
        for scope in &input.scopes {
            change.extend(applied.remove_prefixed(scope));
        }
    }
    change.extend(
        input
            .policies
            .into_iter()
            .map(|(id, policy)| (id, Some(policy))),
    );
    submit(context, change, input.notes, signing)
}

/// Makes a change, waits briefly for the other hosts, and prints the result with the `notes`.
fn submit(
    context: &mut Context<'_>,
    change: Change,
    notes: Vec<String>,
    signing: &Signing,
) -> Result<ExitCode, CliError> {
    let change = Vec::from_iter(change);
    let submitted = cluster_entry::submit(context, signing, &change)?;

    let removed = change
        .iter()
        .filter(|(id, policy)| policy.is_none() && id != AppliedPolicy::NONE);
    let mut lines: Vec<String> = removed
        .map(|(id, _)| format!("deleted policy {id}"))
        .collect();
    let result = if submitted.changed {
        "applied to the cluster"
    } else {
        "unchanged"
    };
    match change.iter().filter(|(_, policy)| policy.is_some()).count() {
        0 if lines.is_empty() => lines.push("no policies to change".to_owned()),
        0 => {}
        1 => lines.push(format!("1 policy {result}")),
        more => lines.push(format!("{more} policies {result}")),
    }
    lines.extend(notes);
    lines.extend(cluster_entry::lagging_hosts(context)?);
    submitted.finish(context, lines)
}

/// Fetches the recently denied connections of all hosts.
pub(super) fn denials(context: &Context<'_>) -> Result<Vec<DeniedConnection>, CliError> {
    let Response::Denied(denials) = context.call(&Request::PolicyDrops)? else {
        return Err(CliError::Unexpected);
    };
    Ok(denials)
}

/// Formats one row per denied connection.
fn drops(denials: &[DeniedConnection]) -> String {
    if denials.is_empty() {
        return "no connections denied since the routers started\n".to_owned();
    }
    let mut table = Table::new(["TIME (UTC)", "FROM", "TO", "PORT", "POLICY", "DIRECTION"]);
    for denial in denials.iter().cloned() {
        // An RFC 3339 time without its year and fraction: `MM-DD hh:mm:ss`.
        let time = denial.time.get(5..19).unwrap_or(&denial.time);
        table.row([
            time.replace('T', " "),
            denial.from,
            denial.to,
            denial.port,
            denial.policy,
            denial.direction,
        ]);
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
        table.row([
            policy.name.clone(),
            policy.selects.clone(),
            selected(policy),
            rules(&policy.ingress),
            rules(&policy.egress),
        ]);
    }
    table.render(&[])
}

/// Formats the containers that a policy selects, such as `db 3×web`.
fn selected(policy: &PolicyView) -> String {
    let mut counts: BTreeMap<&String, usize> = BTreeMap::new();
    for name in policy.here.iter().chain(&policy.elsewhere) {
        *counts.entry(name).or_default() += 1;
    }
    if counts.is_empty() {
        return "-".to_owned();
    }
    let names = counts.into_iter().map(|(name, count)| match count {
        1 => name.clone(),
        _ => format!("{count}×{name}"),
    });
    Vec::from_iter(names).join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removal_takes_only_what_it_names() {
        let policies = ["default/db", "shop/db", "shop2/db"]
            .map(|id| (id.to_owned(), None))
            .into();
        let applied = Applied {
            policies,
            are_lost: false,
        };
        let remove = |name: &str, namespace| applied.remove(&[name.to_owned()], namespace);
        assert!(remove("db", None).unwrap().keys().eq(["default/db"]));
        assert!(remove("db", Some("shop")).unwrap().keys().eq(["shop/db"]));
        assert!(remove("shop/db", Some("shop2")).is_err());
        assert!(
            ["", "/db", "shop/"]
                .iter()
                .all(|name| remove(name, None).is_err())
        );
        assert!(applied.remove_all(Some("shop")).keys().eq(["shop/db"]));
        assert_eq!(applied.remove_all(None).len(), 3);
    }

    #[test]
    fn lost_or_unreadable_policies_are_not_exported() {
        assert!(
            Applied {
                policies: BTreeMap::new(),
                are_lost: true
            }
            .into_complete()
            .is_err()
        );
        let policies = [("shop/db".to_owned(), None)].into();
        assert!(
            Applied {
                policies,
                are_lost: false
            }
            .into_complete()
            .is_err()
        );
    }

    #[test]
    fn each_policy_is_a_row_with_all_its_rules() {
        assert!(text(&[]).starts_with("no policies"));
        let view = PolicyView {
            name: "web".into(),
            selects: "containers name=web".into(),
            here: vec!["web".into()],
            elsewhere: vec!["web".into()],
            ingress: Some(vec![
                "containers name=front: TCP 80".into(),
                "10.0.0.0/8".into(),
            ]),
            egress: None,
        };
        let shown = text(&[
            view.clone(),
            PolicyView {
                ingress: Some(Vec::new()),
                here: Vec::new(),
                ..view
            },
        ]);
        assert!(
            shown.contains("name=front: TCP")
                && shown.contains("10.0.0.0/8")
                && shown.contains("deny all")
                && shown.contains("2×web"),
            "{shown}"
        );
    }
}
