//! The output of `-o json`. Every key of a golden document must still be printed, with the same
//! type.
//!
//! In a golden document, `null` stands for a value of any type, and `{}` or `[]` for one with any
//! content.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weft_tests::{Machine, deadline, scenario};

use crate::guide::page::shell;

const SOON: Duration = Duration::from_secs(30);
/// The commands that print no JSON.
const WITHOUT_JSON: [&str; 2] = ["capture", "completions"];
/// The document that `connectivity.rs` checks, because it needs a Kubernetes cluster.
const CONNECTIVITY_TEST: &str = "connectivity-test";

/// Prepares the shell of each step. `first` prints the first document of a command that keeps
/// running.
const PRELUDE: &str = r#"programs=$PWD; cd /root
weft() { "$programs/weft" -o json "$@"; }
text() { "$programs/weft" "$@"; }
first() { exec 3< <(exec "$programs/weft" -o json "$@"); sed '/}$/q' <&3; kill $!; }
"#;
const POLICY: &str = r#"{"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
  "metadata": {"name": "db"},
  "spec": {"podSelector": {}, "policyTypes": ["Ingress", "Egress"],
    "ingress": [{"ports": [{"port": 80}]}], "egress": [{"ports": [{"port": 80}]}]}}"#;

/// The host, the name of the golden document, and the command. The name is that of the command, and
/// a variant of the command follows a dot.
const STEPS: &[(usize, &str, &str)] = &[
    (0, "version", "weft version"),
    (0, "secret-generate", "weft secret generate"),
    (0, "launch", "weft launch --check --secret-file none"),
    (0, "doctor.no-router", "weft doctor"),
    (0, "init", "weft init"),
    (0, "token", "weft token"),
    (1, "join", "weft join -"),
    (0, "token-list", "weft token list"),
    (
        0,
        "token-revoke",
        "weft token revoke $(weft token | jq -r .id)",
    ),
    (
        0,
        "peer-authorize",
        "weft peer authorize --key-file /etc/weft/secret",
    ),
    (0, "found", "weft found"),
    (0, "prime", "weft prime"),
    (0, "ipam-allocate", "weft ipam allocate --id one"),
    (0, "ipam-lookup", "weft ipam lookup --id one"),
    (0, "ipam-release", "weft ipam release --id one"),
    (0, "ipam-claim", "weft ipam claim --id two 10.32.0.77"),
    (0, "hide", "weft hide"),
    (0, "expose", "weft expose"),
    (0, "attach", "ip netns add web; weft attach web"),
    (
        1,
        "attach",
        "ip netns add db; weft attach --address 10.32.0.78/12 db",
    ),
    (0, "peer-add", "weft peer add 192.0.2.2"),
    (0, "ping", "weft ping -c 1 host2"),
    (0, "publish", "weft publish 192.0.2.50:80 web:80"),
    (0, "publish.list", "weft publish"),
    (0, "egress", "weft egress web 192.0.2.51"),
    (0, "egress.list", "weft egress"),
    (0, "name", "weft name nas 192.0.2.60"),
    (0, "name.list", "weft name"),
    (0, "status", "weft status"),
    (0, "status.connections", "weft status connections"),
    (0, "status.peers", "weft status peers"),
    (0, "status.ipam", "weft status ipam"),
    (0, "status.targets", "weft status targets"),
    (0, "status.attachments", "weft status attachments"),
    (0, "status.names", "weft status names"),
    (0, "peer-list", "weft peer list"),
    (0, "doctor", "weft doctor"),
    (0, "doctor.plan", "weft doctor --plan"),
    (0, "report", "weft report"),
    (0, "events", "first events"),
    (0, "map", "first map --no-open"),
    (0, "policy-apply", "weft policy apply policy.json"),
    (0, "policy-export", "weft policy export"),
    (0, "export", "weft export"),
    (
        0,
        "apply",
        "text export | sed s/192.0.2.60/192.0.2.61/ | weft apply --dry-run -",
    ),
    (0, "policy-show", "weft policy show"),
    (0, "policy-test", "weft policy test web db 81"),
    (
        0,
        "policy-drops",
        "ip netns exec web bash -c 'echo > /dev/udp/10.32.0.78/81'; weft policy drops",
    ),
    (0, "entries", "weft entries"),
    (0, "entries-keep", "weft entries keep policy/default/db"),
    (0, "entries-renew", "weft entries renew"),
    (0, "policy-remove", "weft policy remove db"),
    (
        0,
        "cni-install",
        "weft cni install --bin-dir bin --conf-dir conf",
    ),
    (
        0,
        "cni-uninstall",
        "weft cni uninstall --bin-dir bin --conf-dir conf",
    ),
    (0, "detach", "weft detach web"),
    (
        0,
        "route",
        "text init --routed-subnets 198.51.100.0/24 >&2; weft route",
    ),
    (0, "peer-forget", "weft peer forget 192.0.2.2"),
    (0, "peer-remove", "weft peer remove --force host2"),
    (1, "uninstall", "weft uninstall --force"),
    (0, "secret-rotate", "weft secret rotate"),
    (0, "secret-retire", "weft secret retire"),
    (0, "reset", "weft reset --force"),
];

/// Returns the path of every value in a document, alone and with its type. All items of an array
/// have the same path.
fn shape(path: &str, value: &Value) -> BTreeSet<String> {
    let (kind, mut paths) = match value {
        Value::Null => return BTreeSet::from([path.to_owned()]),
        Value::Bool(_) => ("boolean", BTreeSet::new()),
        Value::Number(_) => ("number", BTreeSet::new()),
        Value::String(_) => ("string", BTreeSet::new()),
        Value::Array(items) => (
            "array",
            items
                .iter()
                .flat_map(|item| shape(&format!("{path}[]"), item))
                .collect(),
        ),
        Value::Object(fields) => (
            "object",
            fields
                .iter()
                .flat_map(|(key, value)| shape(&format!("{path}.{key}"), value))
                .collect(),
        ),
    };
    paths.extend([path.to_owned(), format!("{path}: {kind}")]);
    paths
}

/// Returns the keys and types of the golden document that the printed one lacks.
fn lacking(golden: &Value, printed: &Value) -> Vec<String> {
    shape("", golden)
        .difference(&shape("", printed))
        .cloned()
        .collect()
}

/// Checks a document against the golden ones with this name.
pub(crate) fn check(name: &str, printed: &Value) -> Result<()> {
    for (_, golden) in super::files("json")?
        .iter()
        .filter(|(file, _)| *file == format!("{name}.json"))
    {
        let lacking = lacking(&serde_json::from_str(golden)?, printed);
        ensure!(lacking.is_empty(), "{name} lacks {lacking:?}: {printed:#}");
    }
    Ok(())
}

#[test]
fn a_key_may_be_added_but_neither_removed_nor_renamed_nor_given_another_type() {
    let golden = json!({"peers": [{"name": "a", "via": null}]});
    let passes = |printed| lacking(&golden, &printed).is_empty();
    assert!(passes(
        json!({"peers": [{"name": "b", "via": "c", "new": 1}], "new": []})
    ));
    assert!(!passes(json!({"peers": [{"name": "b"}]})));
    assert!(!passes(json!({"peers": [{"id": "b", "via": null}]})));
    assert!(!passes(json!({"peers": [{"name": 1, "via": null}]})));
    assert!(!passes(json!({"peers": []})));
}

#[test]
fn every_command_has_a_golden_document_and_every_document_a_step() -> Result<()> {
    let files = super::files("json")?;
    let documents: BTreeSet<_> = files
        .iter()
        .filter_map(|(file, _)| file.strip_suffix(".json"))
        .collect();
    let steps: BTreeSet<_> = STEPS
        .iter()
        .map(|(_, name, _)| *name)
        .chain([CONNECTIVITY_TEST])
        .collect();
    let unpaired: Vec<_> = documents.symmetric_difference(&steps).collect();
    ensure!(
        unpaired.is_empty(),
        "these need both a step and a file in tests/golden/*/json: {unpaired:?}"
    );

    let reference = include_str!("../../../../docs/reference/commands.md");
    let commands: Vec<_> = reference
        .lines()
        .filter_map(|line| line.strip_prefix("## weft "))
        .collect();
    ensure!(
        commands.contains(&"peer add"),
        "the reference has another format"
    );
    for command in commands
        .iter()
        .filter(|command| !WITHOUT_JSON.contains(command))
    {
        let is_group = commands
            .iter()
            .any(|other| other.starts_with(&format!("{command} ")));
        ensure!(
            is_group || documents.contains(&*command.replace(' ', "-")),
            "`weft {command}` has no golden document"
        );
    }
    Ok(())
}

#[test]
fn every_command_still_prints_its_golden_document() -> Result<()> {
    scenario(|fabric| {
        let hosts = Machine::several(fabric, 2)?;
        for host in &hosts {
            shell(host, &format!("echo '{POLICY}' > /root/policy.json"))?;
        }
        let mut token = String::new();
        for (host, name, command) in STEPS {
            // A step is repeated until the cluster has got far enough to fill its document.
            let mut last = Ok(Value::Null);
            let waited = deadline::until_true(name, SOON, || {
                let outcome = hosts[*host].run(&format!("{PRELUDE}{command}"), &token)?;
                last = serde_json::from_str(&outcome.stdout)
                    .with_context(|| format!("`{command}`: {outcome:?}"));
                Ok(last
                    .as_ref()
                    .is_ok_and(|printed| check(name, printed).is_ok()))
            });
            let printed = last?;
            check(name, &printed)?;
            waited?;
            token = printed["token"].as_str().unwrap_or_default().to_owned();
        }
        Ok(())
    })
}
