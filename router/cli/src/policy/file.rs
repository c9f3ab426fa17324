//! Reads and writes the files of `weft policy apply` and `weft apply`.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use serde_json::{Value, value::RawValue};
use serde_saphyr::Error;
use weft_gossip::ClusterEntries;
use weft_policy::{Kind, Manifest};
use weft_program::file::{read_argument, remark};
use weft_router::entries::configuration::Line;
use weft_router::policy::entries::AppliedPolicy;

use super::document::{Document, TOO_LARGE};
use crate::apply::document as cluster;

/// The maximum size of a file, in bytes. It takes the export of a cluster that is full of policies.
pub(super) const SIZE_LIMIT: usize = 32 << 20;
/// The limits on a YAML file. The parser's defaults are too low for the manifest of a large
/// application. A cluster that is full of policies has about a million nodes.
const DOCUMENT_LIMIT: usize = 100_000;
const NODE_LIMIT: usize = 1_200_000;

/// The files of a directory that are read, as with `kubectl apply`.
const EXTENSIONS: [&str; 3] = ["json", "yaml", "yml"];

const NO_POLICY: &str =
    "contains no NetworkPolicy of networking.k8s.io/v1; `weft policy remove` deletes policies";

const NO_CONFIGURATION: &str =
    "contains no Cluster of weft.dev/v1 and no NetworkPolicy; `weft export` prints an example";

/// The command for which files are read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Command {
    /// It skips `Cluster` documents and subdirectories.
    #[default]
    PolicyApply,
    /// It reads both, because `--prune` would delete what they have.
    Apply,
}

/// What the files contain.
#[derive(Debug, Default)]
pub(crate) struct Input {
    command: Command,
    /// The file that is being read, as errors show it.
    file: String,
    /// The lines of the `Cluster` documents, each with its file.
    pub(crate) lines: Vec<(String, Line)>,
    /// Whether there is such a document.
    pub(crate) has_cluster: bool,
    /// The cluster entries with their IDs, in the order of the files.
    pub(crate) policies: Vec<(String, AppliedPolicy)>,
    /// The starts of the IDs that `--prune` deletes.
    pub(super) scopes: BTreeSet<String>,
    /// Messages about the files and the objects that are not applied.
    pub(crate) notes: Vec<String>,
    /// The total size of the policies, in bytes.
    size: usize,
    manifest: Manifest,
}

impl Input {
    fn add(
        &mut self,
        number: usize,
        Document { root, items }: &Document,
        namespace: Option<&str>,
    ) -> anyhow::Result<()> {
        if self.add_cluster(root)? {
            return Ok(());
        }
        self.manifest.add_document(number, root, namespace)?;
        self.encode()?;
        for (item_number, item) in (1..).zip(items) {
            let item: (usize, &Value) = (item_number, &serde_json::from_str(item)?);
            // Skipping such an item would let `--prune` delete the policy.
            let kind = |object: &Value, end: &str| {
                object["kind"]
                    .as_str()
                    .is_some_and(|kind| kind.ends_with(end))
            };
            anyhow::ensure!(
                kind(root, "List") || !kind(item.1, "NetworkPolicy"),
                "document {number}: kind: must be List, because its items are policies"
            );
            if !self.add_cluster(item.1)? {
                self.manifest.add_item((number, root), item, namespace)?;
                self.encode()?;
            }
        }
        Ok(())
    }

    /// Adds the lines of an object if it is a `Cluster` document, and returns whether it is.
    fn add_cluster(&mut self, object: &Value) -> anyhow::Result<bool> {
        if self.command != Command::Apply || !cluster::is_meant(object) {
            return Ok(false);
        }
        let lines = cluster::read(object)?.into_iter();
        self.lines
            .extend(lines.map(|line| (self.file.clone(), line)));
        self.has_cluster = true;
        Ok(true)
    }

    /// Adds the files of a directory to `files`. `visited` has the directories that were read,
    /// which symbolic links may lead to again.
    fn list(
        &mut self,
        directory: &Path,
        files: &mut BTreeSet<PathBuf>,
        visited: &mut BTreeSet<PathBuf>,
    ) -> anyhow::Result<()> {
        let unreadable = || format!("cannot read {}", directory.display());
        if !visited.insert(fs::canonicalize(directory).with_context(unreadable)?) {
            return Ok(());
        }
        for entry in fs::read_dir(directory).with_context(unreadable)? {
            let entry = entry.with_context(unreadable)?;
            // Editors, macOS and Kubernetes keep files of their own under hidden names.
            if entry.file_name().as_encoded_bytes().starts_with(b".") {
                continue;
            }
            let entry = entry.path();
            let extension = entry.extension().unwrap_or_default().to_ascii_lowercase();
            if entry.is_dir() && self.command == Command::Apply {
                self.list(&entry, files, visited)?;
            } else if entry.is_dir() {
                let note = format!("skipped the subdirectory {}", entry.display());
                self.notes.push(note);
            } else if EXTENSIONS.iter().any(|known| extension == *known) {
                files.insert(entry);
            } else {
                let note = format!("skipped {}: not .yaml, .yml or .json", entry.display());
                self.notes.push(note);
            }
        }
        Ok(())
    }

    /// Turns the manifest's new policies into entries, which take far less memory.
    fn encode(&mut self) -> anyhow::Result<()> {
        for policy in self.manifest.policies.drain(..) {
            let id = AppliedPolicy::id(&policy);
            let entry = AppliedPolicy::from(&policy);
            self.size += id.len() + entry.0.len();
            anyhow::ensure!(
                self.size <= ClusterEntries::SIZE_LIMIT,
                "with {id}, the policies exceed the {} MiB that a cluster holds; merge or remove \
                 some",
                ClusterEntries::SIZE_LIMIT >> 20
            );
            self.scopes.insert(match policy.kind {
                Kind::NetworkPolicy => AppliedPolicy::id_of(&policy.namespace, ""),
                Kind::ClusterNetworkPolicy => AppliedPolicy::CLUSTER_PREFIX.to_owned(),
            });
            self.policies.push((id, entry));
        }
        Ok(())
    }
}

/// Reads the policies of files and directories; `-` is stdin. Those without a namespace get
/// `namespace`. `prunes` says that the policies which are not found will be deleted.
pub(super) fn read(
    paths: &[PathBuf],
    namespace: Option<&str>,
    prunes: bool,
) -> anyhow::Result<Input> {
    read_for(Command::PolicyApply, paths, namespace, prunes)
}

/// Like [`read`], for `weft apply`.
pub(crate) fn read_configuration(paths: &[PathBuf], prunes: bool) -> anyhow::Result<Input> {
    read_for(Command::Apply, paths, None, prunes)
}

fn read_for(
    command: Command,
    paths: &[PathBuf],
    namespace: Option<&str>,
    prunes: bool,
) -> anyhow::Result<Input> {
    let nothing = match command {
        Command::PolicyApply => NO_POLICY,
        Command::Apply => NO_CONFIGURATION,
    };
    let mut input = Input {
        command,
        ..Input::default()
    };
    let mut files = BTreeSet::new();
    let mut visited = BTreeSet::new();
    for path in paths {
        if path == Path::new("-") || !path.is_dir() {
            files.insert(path.clone());
        } else {
            input.list(path, &mut files, &mut visited)?;
        }
    }
    input.notes.sort();

    let mut has_empty_export = false;
    for file in &files {
        let text = read_argument(file, SIZE_LIMIT)
            .with_context(|| format!("cannot read {}", shown(file)))?;
        let name = || shown(file) + remark(&text);
        input.file = shown(file);
        let mut is_empty = true;
        let add = |number, document: Document| {
            is_empty &= document.root.is_null();
            has_empty_export |= document.root == Manifest::export(&[]) && document.items.is_empty();
            input.add(number, &document, namespace)
        };
        for_each_document(&text, add).with_context(name)?;
        // A failed command produces nothing, and `--prune` would delete its policies. Without
        // it, a file in a directory may have only comments.
        if is_empty && (prunes || paths.contains(file) || text.trim().is_empty()) {
            anyhow::bail!("{}: {nothing}", shown(file));
        }
    }
    input.notes.extend(input.manifest.notes());
    // The output of `weft policy export` for a cluster without policies is no mistake.
    if input.policies.is_empty() && !input.has_cluster && !has_empty_export {
        let all: Vec<String> = paths.iter().map(|path| shown(path)).collect();
        anyhow::bail!("{}: {nothing}", all.join(", "));
    }
    Ok(input)
}

fn shown(file: &Path) -> String {
    if file == Path::new("-") {
        "stdin".to_owned()
    } else {
        file.display().to_string()
    }
}

pub(crate) fn to_yaml(document: &impl serde::Serialize) -> anyhow::Result<String> {
    serde_saphyr::to_string(document).context("cannot encode the output as YAML")
}

/// Splits a file into its documents. Several JSON objects in a row, as `jq` prints them, are not
/// valid YAML, but each one is. So JSON has the same limits, and no key twice either.
fn for_each_document(
    text: &str,
    mut handle: impl FnMut(usize, Document) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let json = serde_json::Deserializer::from_str(text).into_iter();
    let objects = json.map(|object| object.map(RawValue::get));
    let yaml = objects
        .take(DOCUMENT_LIMIT + 1)
        .collect::<Result<Vec<_>, _>>()
        .map(|objects| objects.join("\n---\n"));
    let options = serde_saphyr::options! {
        budget: serde_saphyr::budget! {
            max_documents: DOCUMENT_LIMIT,
            max_nodes: NODE_LIMIT,
            max_events: 2 * NODE_LIMIT,
            enforce_alias_anchor_ratio: false,
        },
        with_snippet: false,
    };
    let parsed = serde_saphyr::iter_from_str_with_options(yaml.as_deref().unwrap_or(text), options);
    for (number, document) in (1..).zip(parsed) {
        handle(number, document.map_err(|error| explain(&error, text))?)?;
    }
    Ok(())
}

fn explain(error: &Error, text: &str) -> anyhow::Error {
    let cause = if let Error::AliasError { error, .. } = error {
        error
    } else {
        error
    };
    let exceeds_budget = matches!(
        cause,
        Error::Budget { .. } | Error::AliasReplayLimitExceeded { .. }
    );
    let reason = if exceeds_budget || error.to_string().contains(TOO_LARGE) {
        "too large or too deeply nested; split it"
    } else if text.contains("{{") {
        "not valid YAML; if this is a template, render it first"
    } else {
        "not valid YAML"
    };
    // The error's sources repeat its text.
    anyhow::anyhow!("{reason}: {error}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::variants::{self, Change};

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

    /// Writes these files, and reads these paths.
    fn read_among(
        files: &[(&str, &str)],
        paths: &[&str],
        namespace: Option<&str>,
    ) -> anyhow::Result<Input> {
        let dir = weft_testbed::Directory::new();
        for (name, text) in files {
            let file = dir.path().join(name);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, text).unwrap();
        }
        let paths: Vec<_> = paths.iter().map(|path| dir.path().join(path)).collect();
        read(&paths, namespace, false)
    }

    fn objects(input: &Input) -> Vec<weft_policy::Object> {
        let entries = input.policies.iter();
        entries
            .map(|(_, entry)| serde_json::from_str(&entry.0).unwrap())
            .collect()
    }

    fn parse(text: &str, namespace: Option<&str>) -> anyhow::Result<Vec<weft_policy::Object>> {
        Ok(objects(&read_among(
            &[("file", text)],
            &["file"],
            namespace,
        )?))
    }

    fn documents(text: &str) -> anyhow::Result<Vec<Value>> {
        let mut all = Vec::new();
        for_each_document(text, |_, document| {
            all.push(document.root);
            Ok(())
        })?;
        Ok(all)
    }

    #[test]
    fn reading_stops_at_the_object_that_exceeds_a_limit() {
        let blocks = vec![r#"{"ipBlock": {"cidr": "10.0.0.0/8"}}"#; 45_000].join(",");
        let spec = format!(r#""spec": {{"ingress": [{{"from": [{blocks}]}}]}}"#);
        let huge = JSON.replacen('{', &format!("{{{spec}, "), 1);
        let error = format!(
            "{:#}",
            parse(&format!("{huge}\n---\n{{{{"), None).unwrap_err()
        );
        assert!(error.contains("too large"), "{error}");

        let first = read_among(&[("file", JSON)], &["file"], None).unwrap();
        let mut input = Input {
            size: ClusterEntries::SIZE_LIMIT - first.size,
            ..Input::default()
        };
        let list = format!(
            r#"{{"apiVersion": "v1", "items": [{JSON}, {}, 1], "kind": "List"}}"#,
            JSON.replace("db", "web")
        );
        let added = for_each_document(&list, |number, list| input.add(number, &list, None));
        let error = added.unwrap_err().to_string();
        assert!(
            error.starts_with("with default/web, the policies exceed"),
            "{error}"
        );
    }

    #[test]
    fn files_and_directories_add_up_unless_one_is_wrong() {
        let cache = JSON.replace("db", "cache");
        let files = [
            ("app/web.yml", YAML),
            ("app/db.JSON", JSON),
            ("app/pod.yaml", "{apiVersion: v1, kind: Pod}"),
            ("app/later.yaml", "# nothing yet"),
            ("app/README.md", "{{"),
            ("app/.#web.yaml", "{{"),
            ("app/old/web.yaml", YAML),
            ("cache", &cache),
            ("empty", ""),
            ("generated/db.yaml", "\n"),
        ];
        let input = read_among(&files, &["cache", "app", "app/web.yml"], None).unwrap();
        let names = objects(&input).into_iter().map(|one| one.name);
        assert_eq!(Vec::from_iter(names), ["db", "web", "cache"]);
        let [file, directory, pod] = &input.notes[..] else {
            panic!("{:?}", input.notes);
        };
        assert!(file.contains("app/README.md") && directory.ends_with("app/old"));
        assert_eq!(pod, "skipped 1 of kind Pod");

        for (paths, expected) in [
            (["app", "app/old"], "web.yml: NetworkPolicy web"),
            (["app", "empty"], "empty: contains no NetworkPolicy"),
            (["app", "generated"], "db.yaml: contains no NetworkPolicy"),
            (["app", "missing"], "cannot read"),
            (["app/pod.yaml", "app/pod.yaml"], "no NetworkPolicy"),
        ] {
            let error = format!("{:#}", read_among(&files, &paths, None).unwrap_err());
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn nothing_is_pruned_beside_a_file_without_a_document() {
        let dir = weft_testbed::Directory::new();
        fs::write(dir.path().join("web.yaml"), YAML).unwrap();
        for text in [
            "",
            "\u{feff}\r\n",
            "---\n",
            "# Source: db",
            "null",
            "{}",
            "[]",
        ] {
            fs::write(dir.path().join("db.yaml"), text).unwrap();
            let error = read(&[dir.path().to_owned()], None, true).unwrap_err();
            assert!(format!("{error:#}").contains("db.yaml"), "{error:#}");
        }
    }

    #[test]
    fn variants_of_a_policy_file_give_its_policies_or_the_cause() {
        let spec = "  podSelector:\n    matchLabels:\n      app: \"web\"\n";
        let yaml = YAML.replace("  podSelector:\n", spec);
        let json = format!("{:#}", documents(&yaml).unwrap()[0]);
        let of_yaml: [Change; 6] = [
            (|text| text.replace('"', "'"), None),
            (|text| text.replace("\"web\"", "“web”"), Some("“web”")),
            (|text| text.replace("  ", "    "), None),
            (|text| text.replace("  ", "\u{a0} "), Some("no-break")),
            (|text| format!("---\n{text}---\n"), None),
            (|text| format!("# Zoë's\n{text}"), None),
        ];
        let of_json: [Change; 4] = [
            (
                |text| text.replace("2024", "\\ud83d\\ude00\\/ \u{2028}#"),
                None,
            ),
            (|text| text.replace("  ", "\t"), None),
            (|text| text.replace(": ", ":"), None),
            (|text| text.replace('\n', ""), None),
        ];
        for (clean, changes) in [(yaml, &of_yaml[..]), (json, &of_json)] {
            variants::check(&clean, changes, |path| {
                Ok(objects(&read(&[path.to_owned()], None, true)?))
            });
        }
    }

    #[test]
    fn many_aliases_may_share_an_anchor_but_not_multiply() {
        let shared = format!("a: &a [1]\nb: [{}]", "*a,".repeat(500));
        assert_eq!(documents(&shared).unwrap()[0]["b"][499][0], 1);
        let level = |at: u8| format!("{at}: &{at} [{}]\n", format!("*{},", at - 1).repeat(9));
        let bomb = format!("0: &0 x\n{}", String::from_iter((1..12).map(level)));
        let error = format!("{:#}", documents(&bomb).unwrap_err());
        assert!(error.contains("too large"), "{error}");
    }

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
                .into_iter()
                .map(|one| one.name)
                .collect();
            assert_eq!(names, ["web", "db"]);
        }
    }

    #[test]
    fn an_export_is_read_back_unchanged() {
        let policy = |word: &str| weft_policy::Object {
            kind: Kind::NetworkPolicy,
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
        policies.extend(parse(JSON, None).unwrap());
        for policies in [policies, Vec::new()] {
            let yaml = to_yaml(&Manifest::export(&policies)).unwrap();
            assert_eq!(parse(&yaml, None).unwrap(), policies, "{yaml}");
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
            (JSON.replace("}}", r#", "name": "web"}}"#), "duplicate"),
            (
                format!(r#"{JSON}{{"apiVersion": "v1", "kind": "LIST", "items": [{JSON}]}}"#),
                "must be List",
            ),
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
