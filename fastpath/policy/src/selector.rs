//! Label selectors, as Kubernetes defines them.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Deserializer};

use crate::object::Labels;

/// Which labels a pod or a namespace must have. An empty selector selects all.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct Selector {
    #[serde(deserialize_with = "or_nothing")]
    match_labels: BTreeMap<String, String>,
    #[serde(deserialize_with = "or_nothing")]
    match_expressions: Vec<Requirement>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
struct Requirement {
    key: String,
    operator: Operator,
    #[serde(default, deserialize_with = "or_nothing")]
    values: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
enum Operator {
    In,
    NotIn,
    Exists,
    DoesNotExist,
}

/// Reads a field that may be there without a value.
pub(crate) fn or_nothing<'de, D: Deserializer<'de>, T: Default + Deserialize<'de>>(
    from: D,
) -> Result<T, D::Error> {
    Ok(Option::deserialize(from)?.unwrap_or_default())
}

impl Selector {
    /// How many comparisons [`Self::selects`] makes at most; never zero.
    pub(crate) fn comparisons(&self) -> usize {
        let expressions: usize = self.match_expressions.iter().map(|one| 1 + one.values.len()).sum();
        (self.match_labels.len() + expressions).max(1)
    }

    /// Whether it selects something with these labels.
    pub(crate) fn selects(&self, labels: &Labels) -> bool {
        let is =
            |(key, value): (&String, &String)| labels.get(key).is_some_and(|values| values.contains(value));
        self.match_labels.iter().all(is) && self.match_expressions.iter().all(|one| one.is_met(labels))
    }
}

impl Requirement {
    fn is_met(&self, labels: &Labels) -> bool {
        let found = labels.get(&self.key);
        let listed = || found.is_some_and(|found| self.values.iter().any(|value| found.contains(value)));
        match self.operator {
            Operator::In => listed(),
            Operator::NotIn => !listed(),
            Operator::Exists => found.is_some(),
            Operator::DoesNotExist => found.is_none(),
        }
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let labels = self.match_labels.iter().map(|(key, value)| format!("{key}={value}"));
        let words: Vec<String> =
            labels.chain(self.match_expressions.iter().map(ToString::to_string)).collect();
        if words.is_empty() { f.write_str("all") } else { f.write_str(&words.join(" and ")) }
    }
}

impl fmt::Display for Requirement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { key, operator, values } = self;
        let values = values.join(", ");
        match operator {
            Operator::In => write!(f, "{key} in ({values})"),
            Operator::NotIn => write!(f, "{key} not in ({values})"),
            Operator::Exists => write!(f, "with {key}"),
            Operator::DoesNotExist => write!(f, "without {key}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::object::labels;

    #[test]
    fn each_operator_selects_as_kubernetes_does() {
        let web = labels([("app", "web"), ("tier", "front")]);
        for (selector, selects) in [
            (json!({}), true),
            (json!({"matchLabels": null}), true),
            (json!({"matchLabels": {"app": "web"}}), true),
            (json!({"matchLabels": {"app": "web", "tier": "back"}}), false),
            (json!({"matchExpressions": [{"key": "app", "operator": "In", "values": ["db", "web"]}]}), true),
            (json!({"matchExpressions": [{"key": "app", "operator": "NotIn", "values": ["db"]}]}), true),
            (json!({"matchExpressions": [{"key": "none", "operator": "NotIn", "values": ["db"]}]}), true),
            (json!({"matchExpressions": [{"key": "none", "operator": "In", "values": ["db"]}]}), false),
            (json!({"matchExpressions": [{"key": "app", "operator": "Exists"}]}), true),
            (json!({"matchExpressions": [{"key": "app", "operator": "DoesNotExist"}]}), false),
        ] {
            let read: Selector = serde_json::from_value(selector.clone()).unwrap();
            assert_eq!(read.selects(&web), selects, "{selector}");
        }
        assert!(serde_json::from_value::<Selector>(json!({"matchNothing": {}})).is_err());
    }

    #[test]
    fn a_container_with_two_names_is_selected_by_either() {
        let named = labels([("name", "web"), ("name", "web-1")]);
        for name in ["web", "web-1"] {
            let selector: Selector = serde_json::from_value(json!({"matchLabels": {"name": name}})).unwrap();
            assert!(selector.selects(&named));
        }
        let others = json!({"matchExpressions": [{"key": "name", "operator": "NotIn", "values": ["web"]}]});
        assert!(!serde_json::from_value::<Selector>(others).unwrap().selects(&named));
    }
}
