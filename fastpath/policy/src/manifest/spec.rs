//! Validates the `spec` of a `NetworkPolicy` by the rules of the Kubernetes API, including its
//! strict field validation.
//!
//! See <https://kubernetes.io/docs/reference/kubernetes-api/policy-resources/network-policy-v1/>.

use ipnet::IpNet;
use serde_json::{Map, Value};

use super::field::{Field, Invalid};
use crate::container::NAMESPACE_LABEL;
use crate::label;
use crate::model::Protocol;

/// Validates a spec, and returns it without `null` values.
pub(super) fn read(spec: &Field<'_>) -> Result<Value, Invalid> {
    spec.has_only(&["podSelector", "policyTypes", "ingress", "egress"])?;
    check_selector(&spec.get("podSelector"))?;
    let types = spec.get("policyTypes");
    for (at, kind) in types.items()?.iter().enumerate() {
        kind.ensure(
            ["Ingress", "Egress"].contains(&kind.text()?),
            "must be Ingress or Egress",
        )?;
        types.ensure(at < 2, "must have at most two entries")?;
    }
    for (direction, peers) in [("ingress", "from"), ("egress", "to")] {
        for rule in spec.get(direction).items()? {
            rule.has_only(&[peers, "ports"])?;
            rule.get(peers).items()?.iter().try_for_each(check_peer)?;
            rule.get("ports").items()?.iter().try_for_each(check_port)?;
        }
    }
    Ok(without_nulls("spec", spec.value))
}

/// Resolves `null` as Kubernetes does: a field is absent, and an element of a list or of
/// `matchLabels` is empty. `within` is the name of the field that holds `value`.
pub(super) fn without_nulls(within: &str, value: &Value) -> Value {
    match value {
        Value::Null if matches!(within, "values" | "matchLabels") => Value::from(""),
        Value::Null => Value::Object(Map::new()),
        Value::Array(items) => items
            .iter()
            .map(|item| without_nulls(within, item))
            .collect(),
        Value::Object(labels) if within == "matchLabels" => labels
            .iter()
            .map(|(key, value)| (key, without_nulls(within, value)))
            .collect(),
        Value::Object(fields) => {
            let set = fields.iter().filter(|(_, value)| !value.is_null());
            set.map(|(key, value)| (key, without_nulls(key, value)))
                .collect()
        }
        Value::Bool(_) | Value::Number(_) | Value::String(_) => value.clone(),
    }
}

/// Checks a map of labels, and returns its keys.
pub(super) fn check_labels<'a>(labels: &Field<'a>) -> Result<Vec<&'a str>, Invalid> {
    let mut keys = Vec::new();
    for (key, value) in labels.entries()? {
        labels.accept(label::check_key(key))?;
        value.accept(label::check_value(value.text()?))?;
        keys.push(key);
    }
    Ok(keys)
}

/// Checks a label selector, and returns the keys that it tests.
pub(super) fn check_selector<'a>(selector: &Field<'a>) -> Result<Vec<&'a str>, Invalid> {
    selector.has_only(&["matchLabels", "matchExpressions"])?;
    let mut keys = check_labels(&selector.get("matchLabels"))?;
    for expression in selector.get("matchExpressions").items()? {
        expression.has_only(&["key", "operator", "values"])?;
        let [key, operator, values] =
            ["key", "operator", "values"].map(|name| expression.get(name));
        key.accept(label::check_key(key.text()?))?;
        let listed = values.items()?;
        match operator.text()? {
            "In" | "NotIn" => {
                values.ensure(!listed.is_empty(), "In and NotIn need at least one value")?
            }
            "Exists" | "DoesNotExist" => {
                values.ensure(listed.is_empty(), "Exists and DoesNotExist take no values")?
            }
            _ => return Err(operator.invalid("must be In, NotIn, Exists or DoesNotExist")),
        }
        for value in &listed {
            value.accept(label::check_value(value.text()?))?;
        }
        keys.push(key.text()?);
    }
    Ok(keys)
}

fn check_peer(peer: &Field<'_>) -> Result<(), Invalid> {
    let names = ["podSelector", "namespaceSelector", "ipBlock"];
    peer.has_only(&names)?;
    let [pods, namespaces, block] = names.map(|name| peer.get(name));
    if block.is_set() {
        let is_alone = !pods.is_set() && !namespaces.is_set();
        peer.ensure(
            is_alone,
            "an ipBlock cannot be combined with a selector; make it a peer of its own",
        )?;
        return check_block(&block);
    }
    peer.ensure(
        pods.is_set() || namespaces.is_set(),
        "needs a podSelector, a namespaceSelector or an ipBlock; an empty selector is written {}",
    )?;
    check_selector(&pods)?;
    check_namespaces(&namespaces)
}

/// Checks a selector of namespaces. Kubernetes accepts any key there. But outside Kubernetes a
/// namespace has only its name label, so the selector would match none of them, or all.
pub(super) fn check_namespaces(namespaces: &Field<'_>) -> Result<(), Invalid> {
    let keys = check_selector(namespaces)?;
    match keys.into_iter().find(|key| *key != NAMESPACE_LABEL) {
        Some(key) => Err(namespaces.invalid(format!(
            "a namespace cannot have the label {key}; select namespaces by name instead, with the \
             label {NAMESPACE_LABEL}"
        ))),
        None => Ok(()),
    }
}

pub(super) fn network(field: &Field<'_>) -> Result<IpNet, Invalid> {
    let parsed = field.text()?.parse();
    parsed
        .map_err(|_| field.invalid("must be a network with a prefix length, such as 192.0.2.0/24"))
}

/// Reads a port number that is at least `least`.
pub(super) fn number(field: &Field<'_>, least: u64) -> Result<u64, Invalid> {
    let number = field
        .value
        .as_u64()
        .filter(|number| (least..=u16::MAX.into()).contains(number));
    number.ok_or_else(|| field.invalid(format!("must be a number from {least} to {}", u16::MAX)))
}

fn check_block(block: &Field<'_>) -> Result<(), Invalid> {
    block.has_only(&["cidr", "except"])?;
    let cidr = network(&block.get("cidr"))?;
    for field in block.get("except").items()? {
        let except = network(&field)?;
        let is_inside = cidr.contains(&except) && except.prefix_len() > cidr.prefix_len();
        field.ensure(
            is_inside,
            format!("must be a smaller network inside {cidr}"),
        )?;
    }
    Ok(())
}

fn check_port(entry: &Field<'_>) -> Result<(), Invalid> {
    let names = ["protocol", "port", "endPort"];
    entry.has_only(&names)?;
    let [protocol, port, end] = names.map(|name| entry.get(name));
    let is_known = Protocol::ALL
        .iter()
        .any(|known| protocol.value == known.as_str());
    protocol.ensure(is_known || !protocol.is_set(), "must be TCP, UDP or SCTP")?;
    if let Some(name) = port.value.as_str() {
        port.ensure(
            label::is_port_name(name),
            "must be a number without quotes, or a name of at most 15 lowercase letters, digits \
             and '-'",
        )?;
    }
    if !port.is_set() || port.value.is_string() {
        return end.ensure(!end.is_set(), "needs a numeric port beside it");
    }
    let first = number(&port, 1)?;
    if end.is_set() {
        number(&end, first)?;
    }
    Ok(())
}
