//! The `Cluster` document, which has all that `weft apply` sets besides the policies.

use std::collections::BTreeMap;

use anyhow::{bail, ensure};
use serde::Serialize;
use serde_json::Value;
use weft_router::entries::configuration::{Line, sections};

const API_VERSION: &str = "weft.dev/v1";
const KIND: &str = "Cluster";

/// A document to be written, with its type first.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Document {
    api_version: &'static str,
    kind: &'static str,
    #[serde(flatten)]
    sections: BTreeMap<&'static str, BTreeMap<String, Value>>,
}

pub(super) fn write(lines: impl Iterator<Item = Line>) -> Document {
    let mut sections = BTreeMap::<_, BTreeMap<_, _>>::new();
    for line in lines {
        let value = match &line.values[..] {
            [only] => Value::from(only.as_str()),
            several => several.into(),
        };
        let section = sections.entry(line.section).or_default();
        section.insert(line.key, value);
    }
    Document {
        api_version: API_VERSION,
        kind: KIND,
        sections,
    }
}

/// Whether an object is meant as a `Cluster` document, even if its type is misspelt. Other APIs
/// have a kind of that name too, but in a group with dots.
pub(crate) fn is_meant(object: &Value) -> bool {
    let version = object["apiVersion"].as_str().unwrap_or_default();
    let kind = object["kind"].as_str().unwrap_or_default();
    version.to_ascii_lowercase().contains("weft")
        || (kind.eq_ignore_ascii_case(KIND) && !version.contains('.'))
}

/// Returns where in its document a line is, for errors.
pub(crate) fn place(section: &str, key: &str) -> String {
    format!("{section}[{:?}]", format!("{key:.80}"))
}

/// Reads the lines of a document. A key has one value, or a list of them.
pub(crate) fn read(object: &Value) -> anyhow::Result<Vec<Line>> {
    for (field, expected) in [("apiVersion", API_VERSION), ("kind", KIND)] {
        ensure!(object[field] == expected, "{field}: must be {expected}");
    }
    let known = sections();
    let mut lines = Vec::new();
    for (field, content) in object.as_object().into_iter().flatten() {
        if field == "apiVersion" || field == "kind" {
            continue;
        }
        let Some(&section) = known.get(field.as_str()) else {
            let known = Vec::from_iter(known).join(", ");
            bail!("{field:.80}: unknown field; a Cluster has {known}");
        };
        ensure!(
            content.is_object() || content.is_null(),
            "{section}: must be a map, with a line `KEY: VALUE` for each entry"
        );
        for (key, value) in content.as_object().into_iter().flatten() {
            let values = match values(value) {
                Ok(values) => values,
                Err(reason) => bail!("{}: {reason}", place(section, key)),
            };
            lines.push(Line {
                section,
                key: key.trim().to_owned(),
                values,
            });
        }
    }
    Ok(lines)
}

fn values(value: &Value) -> Result<Vec<String>, &'static str> {
    const EMPTY: &str = "has no value; give it one, or delete the line";
    let items = value.as_array();
    let items = items.map_or(std::slice::from_ref(value), Vec::as_slice);
    if items.is_empty() {
        return Err(EMPTY);
    }
    let text = |item: &Value| match item {
        Value::String(text) => Ok(text.trim().to_owned()),
        Value::Null => Err(EMPTY),
        Value::Bool(_) | Value::Number(_) => Err("must be a string; put the value in quotes"),
        Value::Array(_) | Value::Object(_) => {
            Err("must be a string or a list of strings; write no space after a colon in a value")
        }
    };
    items.iter().map(text).collect()
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;
    use crate::policy::file::{read_configuration, to_yaml};
    use crate::tests::variants::{self, Change};

    const EXPORT: &str = include_str!("../../../../tests/golden/0.4/configuration/weft.yaml");

    fn lines_of(path: &Path) -> anyhow::Result<Vec<Line>> {
        let input = read_configuration(&[path.to_owned()], true)?;
        Ok(input.lines.into_iter().map(|(_, line)| line).collect())
    }

    fn parse(text: &str) -> anyhow::Result<Vec<Line>> {
        let directory = weft_testbed::Directory::new();
        fs::create_dir(directory.path().join("shop"))?;
        fs::write(directory.path().join("shop/weft.yaml"), text)?;
        lines_of(directory.path())
    }

    #[test]
    fn variants_of_a_file_give_its_lines_or_the_cause() {
        assert_eq!(parse(EXPORT).unwrap().len(), 9);
        let changes: [Change; 5] = [
            (|text| text.replace('"', "'"), None),
            (|text| text.replace("  ", "    "), None),
            (|text| text.replace("  ", "\u{a0} "), Some("no-break")),
            (|text| format!("---\n{text}---\n"), None),
            (|text| format!("# Zoë's\n{text}"), None),
        ];
        variants::check(EXPORT, &changes, |path| Ok(lines_of(path)?));
    }

    #[test]
    fn a_word_that_yaml_would_take_for_another_type_stays_text() {
        let words = "* *.a.b 007 0x1f 1.10 1:25 1e3 2024-05-01 12345678e1234567 [::1]:80 ::1 \
                     a: a#b no null on true ~";
        let line = |word: &str| Line {
            section: "names",
            key: word.to_owned(),
            values: vec![word.to_owned()],
        };
        let mut lines = Vec::from_iter(words.split_whitespace().map(line));
        lines.sort_by(|left, right| left.key.cmp(&right.key));
        let yaml = to_yaml(&write(lines.iter().cloned())).unwrap();
        assert_eq!(parse(&yaml).unwrap(), lines, "{yaml}");
    }

    #[test]
    fn a_bad_line_names_its_file_and_its_place() {
        let head = "apiVersion: weft.dev/v1\nkind: Cluster\n";
        for (text, expected) in [
            (format!("{head}name: {{}}"), "name: unknown field"),
            (format!("{head}names: [nas]"), "names: must be a map"),
            (
                format!("{head}names: {{nas: }}"),
                r#"names["nas"]: has no value"#,
            ),
            (
                format!("{head}egress: {{a: 42}}"),
                r#"egress["a"]: must be a string"#,
            ),
            (format!("{head}egress: {{a: b, a: c}}"), "duplicate"),
            (head.replace("v1", "v2"), "must be weft.dev/v1"),
            (head.replace("weft.dev/", ""), "must be weft.dev/v1"),
            (head.replace("Cluster", "Clusters"), "must be Cluster"),
            ("# nothing".to_owned(), "contains no"),
        ] {
            let error = format!("{:#}", parse(&text).unwrap_err());
            assert!(
                error.contains("weft.yaml: ") && error.contains(expected),
                "{error}"
            );
        }
    }
}
