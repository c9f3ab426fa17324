//! Reads and writes policy files.

use std::path::Path;

use anyhow::Context as _;
use serde_json::Value;
use weft_policy::Manifest;

use crate::{cluster_entry, error::CliError};

/// The limits on a YAML file. The parser's defaults are too low for the manifest of a large
/// application.
const DOCUMENT_LIMIT: usize = 100_000;
const NODE_LIMIT: usize = 5_000_000;

/// Reads the policies of a file; `-` is stdin. Those without a namespace get `namespace`.
pub(super) fn read(file: &Path, namespace: Option<&str>) -> Result<Manifest, CliError> {
    let shown = if file == Path::new("-") {
        "stdin".to_owned()
    } else {
        file.display().to_string()
    };
    Ok(parse(&cluster_entry::read_text(file)?, namespace).context(shown)?)
}

pub(super) fn to_yaml(document: &Value) -> anyhow::Result<String> {
    serde_saphyr::to_string(document).context("cannot encode the policies")
}

fn parse(text: &str, namespace: Option<&str>) -> anyhow::Result<Manifest> {
    let documents = documents(text)?;
    let manifest = Manifest::read(&documents, namespace)?;
    // Input without policies is an error, because a failed command in a pipe produces just that.
    // The exception is the exact output of `weft policy export` for a cluster that has none.
    anyhow::ensure!(
        !manifest.policies.is_empty() || documents == [Manifest::export(&[])],
        "contains no NetworkPolicy of networking.k8s.io/v1; `weft policy remove` deletes policies"
    );
    Ok(manifest)
}

/// Splits a file into its documents. Several JSON objects in a row, as `jq` prints them, are not
/// valid YAML.
fn documents(text: &str) -> anyhow::Result<Vec<Value>> {
    let json = serde_json::Deserializer::from_str(text);
    if let Ok(documents) = json.into_iter().collect() {
        return Ok(documents);
    }
    let options = serde_saphyr::options! {
        budget: serde_saphyr::budget! {
            max_documents: DOCUMENT_LIMIT,
            max_nodes: NODE_LIMIT,
            max_events: 2 * NODE_LIMIT,
        },
        with_snippet: false,
    };
    serde_saphyr::from_multiple_with_options(text, options).with_context(|| {
        if text.contains("{{") {
            "not valid YAML; if this is a template, render it first"
        } else {
            "not valid YAML"
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const YAML: &str = "apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: web
  creationTimestamp: 2024-05-01T10:00:00Z
spec:
  podSelector:
  ingress:
";
    const JSON: &str = concat!(
        r#"{"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "#,
        r#""metadata": {"name": "db"}}"#
    );

    #[test]
    fn a_file_is_yaml_or_json_with_any_number_of_objects() {
        let other = "{apiVersion: v1, kind: ConfigMap, data: {9000: a, on: b}}\n---\n";
        for text in [
            format!("---\n# nothing\n---\n{YAML}---\n{JSON}\n---\n"),
            format!("{}\n{JSON}", JSON.replace("db", "web")),
            format!("{}{YAML}---\n{JSON}", other.repeat(1100)),
        ] {
            let names: Vec<String> = parse(&text, None)
                .unwrap()
                .policies
                .into_iter()
                .map(|one| one.name)
                .collect();
            assert_eq!(names, ["web", "db"]);
        }
    }

    #[test]
    fn an_export_is_read_back_unchanged() {
        let policy = |word: &str| weft_policy::Object {
            kind: weft_policy::Kind::NetworkPolicy,
            namespace: word.replace('.', ""),
            name: word.replace('_', ""),
            spec: serde_json::json!({
                "podSelector": {"matchLabels": {word: word, "empty": ""}},
                "ingress": [{}, {
                    "from": [{"ipBlock": {"cidr": "::/0"}}, {"podSelector": {}}],
                    "ports": [{"port": 80}],
                }],
                "egress": [],
            }),
        };
        let words = "web yes n off true null 1 007 1.10 1e3 0x1f 0o7 0b1 1_000 nan inf 2024-05-01";
        let mut policies: Vec<_> = words.split(' ').map(policy).collect();
        policies.extend(parse(JSON, None).unwrap().policies);
        for policies in [policies, Vec::new()] {
            let yaml = to_yaml(&Manifest::export(&policies)).unwrap();
            assert_eq!(parse(&yaml, None).unwrap().policies, policies, "{yaml}");
        }
    }

    #[test]
    fn a_file_without_valid_policies_is_rejected_with_the_reason() {
        for (text, expected) in [
            (String::new(), "contains no NetworkPolicy"),
            (
                "{apiVersion: v1, kind: Pod}".to_owned(),
                "contains no NetworkPolicy",
            ),
            (
                format!("{{{{- if .Values.on }}}}\n{YAML}"),
                "render it first",
            ),
            (format!("{YAML}  ingress: []"), "not valid YAML"),
            (
                YAML.replace("podSelector:", "podSelector: {matchLabels: {a: yes}}"),
                "in quotes",
            ),
        ] {
            let error = format!("{:#}", parse(&text, None).unwrap_err());
            assert!(error.contains(expected), "{error}");
        }
    }
}
