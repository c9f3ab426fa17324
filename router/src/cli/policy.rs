//! `weft policy`: says which containers may talk to each other, shows it, and tests it.

use std::{
    fs,
    io::{self, Read as _},
    path::Path,
};

use anyhow::Context as _;
use serde::Deserialize;
use serde_json::Value;
use weft_api::{PolicyView, Request, Response};
use weft_policy::{Kind, Object};

use super::{Context, args::PolicyCommand, error::CliError, table::Table};
use crate::exit_code::ExitCode;

pub(super) fn run(context: &mut Context<'_>, command: PolicyCommand) -> Result<ExitCode, CliError> {
    match command {
        PolicyCommand::Apply { file, .. } => {
            let policies = read(&file)?;
            let count = policies.len();
            let Response::Done(mut lines) = context.call(&Request::PolicyApply { policies })? else {
                return Err(CliError::Unexpected);
            };
            lines.insert(
                0,
                match count {
                    0 => "no policies are in force on this host".to_owned(),
                    1 => "1 policy is in force on this host".to_owned(),
                    more => format!("{more} policies are in force on this host"),
                },
            );
            context.show(Response::Done(lines))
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
            let Response::Judgement(judgement) = context.call(&Request::PolicyTest { from, to, port })?
            else {
                return Err(CliError::Unexpected);
            };
            match context.json {
                true => context.output.json(&judgement)?,
                false => context.output.text(&format!("{}\n", judgement.reason))?,
            }
            Ok(if judgement.allowed { ExitCode::Done } else { ExitCode::Failed })
        }
    }
}

/// A document of a policy file.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Document {
    api_version: String,
    kind: String,
    metadata: Metadata,
    spec: Value,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Metadata {
    name: String,
    #[serde(default, rename = "labels")]
    _labels: Value,
    #[serde(default, rename = "annotations")]
    _annotations: Value,
}

/// Reads the policies in a file.
fn read(file: &Path) -> Result<Vec<Object>, CliError> {
    let shown = file.display();
    let text = match file == Path::new("-") {
        true => {
            let mut text = String::new();
            io::stdin().read_to_string(&mut text).map(|_| text)
        }
        false => fs::read_to_string(file),
    };
    let objects = parse(&text.with_context(|| format!("cannot read {shown}"))?);
    Ok(objects.with_context(|| shown.to_string())?)
}

fn parse(text: &str) -> anyhow::Result<Vec<Object>> {
    let documents: Vec<Value> = serde_saphyr::from_multiple(text)?;
    let mut objects: Vec<Object> = Vec::new();
    for document in documents.into_iter().filter(|document| !document.is_null()) {
        let Document { api_version, kind, metadata, spec } = serde_json::from_value(document)?;
        let Metadata { name, .. } = metadata;
        anyhow::ensure!(
            (api_version.as_str(), kind.as_str()) == ("networking.k8s.io/v1", "NetworkPolicy"),
            "{name} is a {kind} of {api_version}; only a NetworkPolicy of networking.k8s.io/v1 can be applied"
        );
        anyhow::ensure!(objects.iter().all(|other| other.name != name), "two policies have the name {name}");
        if let Some(port) = named_port(&spec) {
            anyhow::bail!("{name}: give a number for the port '{port}'; ports have names only in Kubernetes");
        }
        objects.push(Object { kind: Kind::NetworkPolicy, namespace: String::new(), name, spec });
    }
    Ok(objects)
}

/// The first port in the rules of a policy that is a name and not a number.
fn named_port(spec: &Value) -> Option<&str> {
    let rules =
        ["ingress", "egress"].into_iter().filter_map(|direction| spec[direction].as_array()).flatten();
    let mut ports = rules.filter_map(|rule| rule["ports"].as_array()).flatten();
    ports.find_map(|port| port["port"].as_str())
}

/// One row for each policy.
fn text(policies: &[PolicyView]) -> String {
    if policies.is_empty() {
        return "no policies: all containers may talk to each other\n".to_owned();
    }
    let mut table = Table::new(["POLICY", "SELECTS", "HERE", "FROM", "TO"]);
    for policy in policies {
        let rules = |rules: &Option<Vec<String>>| match rules.as_deref() {
            None => "anybody".to_owned(),
            Some([]) => "nobody".to_owned(),
            Some(rules) => rules.join("; "),
        };
        let here = if policy.here.is_empty() { "-".to_owned() } else { policy.here.join(" ") };
        table.row([
            policy.name.clone(),
            policy.selects.clone(),
            here,
            rules(&policy.ingress),
            rules(&policy.egress),
        ]);
    }
    table.render(&[])
}

#[cfg(test)]
mod tests {
    use super::*;

    const POLICY: &str = "apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: web}
spec: {podSelector: {matchLabels: {name: web}}}
";

    #[test]
    fn a_file_has_any_number_of_policies() {
        assert_eq!(parse("").unwrap(), []);
        let two = format!("---\n{POLICY}---\n{}---\n", POLICY.replace("name: web}\n", "name: db}\n"));
        let names: Vec<String> = parse(&two).unwrap().into_iter().map(|object| object.name).collect();
        assert_eq!(names, ["web", "db"]);
    }

    #[test]
    fn what_is_no_policy_is_refused_by_name() {
        for (text, expected) in [
            (format!("{POLICY}---\n{POLICY}"), "two policies have the name web"),
            (POLICY.replace("NetworkPolicy", "Pod"), "web is a Pod"),
            (
                POLICY.replace("{name: web}\nspec", "{name: web, namespace: default}\nspec"),
                "unknown field `namespace`",
            ),
            (POLICY.replace("spec: {", "spec: {ingress: [{ports: [{port: http}]}], "), "port 'http'"),
            (
                POLICY.replace("spec: {", "spec: {egress: [{}, {ports: [{port: 1}, {port: '53'}]}], "),
                "port '53'",
            ),
            ("just a text".to_owned(), "invalid type"),
        ] {
            let error = format!("{:#}", parse(&text).unwrap_err());
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn each_policy_is_a_row_with_all_its_rules() {
        assert!(text(&[]).starts_with("no policies"));
        let view = PolicyView {
            name: "web".into(),
            selects: "containers name=web".into(),
            here: vec!["web".into()],
            ingress: Some(vec!["containers name=front: TCP 80".into(), "10.0.0.0/8".into()]),
            egress: None,
        };
        let shown = text(&[view.clone(), PolicyView { ingress: Some(Vec::new()), here: Vec::new(), ..view }]);
        assert!(
            shown.contains("TCP 80") && shown.contains("10.0.0.0/8") && shown.contains("nobody"),
            "{shown}"
        );
    }
}
