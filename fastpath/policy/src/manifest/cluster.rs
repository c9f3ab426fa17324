//! Validates the `spec` of a `ClusterNetworkPolicy`.
//!
//! See <https://network-policy-api.sigs.k8s.io/reference/spec/>.

use std::collections::BTreeSet;

use ipnet::IpNet;
use serde_json::Value;

use super::CLUSTER_KIND;
use super::field::{Field, Invalid};
use super::spec::{check_namespaces, check_selector, network, number, without_nulls};
use crate::container::HOST_LABEL;
use crate::label;

/// The versions of the API, which have the same fields. An export has the first.
pub(super) const API_VERSIONS: [&str; 2] = [
    "policy.networking.k8s.io/v1alpha2",
    "policy.networking.k8s.io/v1beta1",
];
const PRIORITY_LIMIT: u64 = 1000;
/// The most rules of a direction, peers or protocols of a rule, and networks of a peer.
const ITEM_LIMIT: usize = 25;
/// The most characters in the name of a rule.
const NAME_LIMIT: usize = 100;
const SUBJECTS: [&str; 2] = ["namespaces", "pods"];

/// Whether an object is a `ClusterNetworkPolicy`, or one with a mistake in its type.
pub(super) fn is_meant(version: &str, kind: &str) -> bool {
    let group = version.split_once('/').map_or("", |(group, _)| group);
    if group == "policy.networking.k8s.io" && !kind.ends_with("AdminNetworkPolicy") {
        return true;
    }
    // Antrea has a kind of the same name.
    (!group.contains('.') || group.contains("k8s")) && kind.eq_ignore_ascii_case(CLUSTER_KIND)
}

/// Validates a spec, and returns it without `null` values.
pub(super) fn read(spec: &Field<'_>) -> Result<Value, Invalid> {
    spec.has_only(&["tier", "priority", "subject", "ingress", "egress"])?;
    let tier = spec.get("tier");
    tier.ensure(
        ["Admin", "Baseline"].contains(&tier.text()?),
        "must be Admin or Baseline",
    )?;
    let priority = spec.get("priority");
    priority.ensure(
        priority.value.as_u64().is_some_and(|n| n <= PRIORITY_LIMIT),
        format!("must be a number from 0 to {PRIORITY_LIMIT}"),
    )?;
    check_peer(&spec.get("subject"), &SUBJECTS)?;

    let destinations = ["namespaces", "pods", "nodes", "networks", "domainNames"];
    let ingress = items(&spec.get("ingress"))?;
    let egress = items(&spec.get("egress"))?;
    spec.ensure(
        !ingress.is_empty() || !egress.is_empty(),
        "needs at least one rule in ingress or egress",
    )?;
    for rule in ingress {
        check_rule(&rule, "from", &SUBJECTS)?;
    }
    for rule in egress {
        check_rule(&rule, "to", &destinations)?;
    }
    Ok(without_nulls("spec", spec.value))
}

/// Checks a rule whose peers are in the field `end`, and may be of these `kinds`.
fn check_rule(rule: &Field<'_>, end: &str, kinds: &[&str]) -> Result<(), Invalid> {
    rule.has_only(&["name", "action", end, "protocols"])?;
    let name = rule.get("name");
    name.ensure(
        name.text()?.chars().count() <= NAME_LIMIT,
        format!("must have at most {NAME_LIMIT} characters"),
    )?;
    let action = rule.get("action");
    action.ensure(
        ["Accept", "Deny", "Pass"].contains(&action.text()?),
        "must be Accept, Deny or Pass",
    )?;
    let peers = some_items(&rule.get(end))?;
    for peer in &peers {
        check_peer(peer, kinds)?;
    }
    let is_pods = |peer: &Field<'_>| SUBJECTS.iter().any(|kind| peer.get(kind).is_set());
    let has_only_pods = peers.iter().all(is_pods);
    let protocols = rule.get("protocols");
    if protocols.is_set() {
        for entry in some_items(&protocols)? {
            check_ports(&entry, has_only_pods)?;
        }
    }
    Ok(())
}

fn items<'a>(list: &Field<'a>) -> Result<Vec<Field<'a>>, Invalid> {
    let items = list.items()?;
    let count = items.len();
    list.ensure(
        count <= ITEM_LIMIT,
        format!(
            "has {count} entries, and may have {ITEM_LIMIT}; move the rest to another rule or policy"
        ),
    )?;
    Ok(items)
}

fn some_items<'a>(list: &Field<'a>) -> Result<Vec<Field<'a>>, Invalid> {
    let items = items(list)?;
    list.ensure(!items.is_empty(), "needs at least one entry")?;
    Ok(items)
}

/// Returns the only field of a map, which must be among the `known` ones.
fn one_of<'a>(map: &Field<'a>, known: &[&str]) -> Result<(&'a str, Field<'a>), Invalid> {
    map.has_only(known)?;
    let mut set = map.entries()?;
    set.retain(|(_, field)| field.is_set());
    let [only] = <[_; 1]>::try_from(set).map_err(|_| {
        let known = known.join(", ");
        map.invalid(format!(
            "needs exactly one of {known}; an empty selector is written {{}}"
        ))
    })?;
    Ok(only)
}

fn check_peer(peer: &Field<'_>, kinds: &[&str]) -> Result<(), Invalid> {
    match one_of(peer, kinds)? {
        ("namespaces", selector) => check_namespaces(&selector),
        ("pods", pods) => {
            pods.has_only(&["namespaceSelector", "podSelector"])?;
            check_namespaces(&pods.get("namespaceSelector"))?;
            let selector = pods.get("podSelector");
            selector.ensure(selector.is_set(), "is required; write {} for all")?;
            check_selector(&selector).map(drop)
        }
        ("nodes", selector) => {
            let keys = check_selector(&selector)?;
            selector.ensure(
                keys.iter().all(|key| *key == HOST_LABEL),
                format!("a host has only the label {HOST_LABEL}, which is its nickname"),
            )
        }
        ("networks", list) => check_networks(&list),
        (_, names) => Err(names.invalid("is not enforced; use networks")),
    }
}

fn check_networks(list: &Field<'_>) -> Result<(), Invalid> {
    let mut seen = BTreeSet::new();
    for field in some_items(list)? {
        let given = network(&field)?;
        let (whole, address) = (given.trunc(), IpNet::from(given.addr()));
        field.ensure(
            given == whole,
            format!(
                "{given} has host bits; write {address} for that address, or {whole} for its whole \
                 network"
            ),
        )?;
        field.ensure(
            seen.insert(given),
            format!("{given} is listed twice; remove one"),
        )?;
    }
    Ok(())
}

/// Checks an entry of `protocols`. Only pods have named ports.
fn check_ports(entry: &Field<'_>, has_only_pods: bool) -> Result<(), Invalid> {
    let (kind, ports) = one_of(entry, &["tcp", "udp", "sctp", "destinationNamedPort"])?;
    if kind == "destinationNamedPort" {
        ports.ensure(
            has_only_pods,
            "cannot be in a rule with nodes or networks, which have no named ports; give a number",
        )?;
        return ports.ensure(
            label::is_port_name(ports.text()?),
            "must be a name of at most 15 lowercase letters, digits and '-'",
        );
    }
    ports.has_only(&["destinationPort"])?;
    match one_of(&ports.get("destinationPort"), &["number", "range"])? {
        ("number", port) => number(&port, 1).map(drop),
        (_, range) => {
            range.has_only(&["start", "end"])?;
            let start = number(&range.get("start"), 1)?;
            let end = range.get("end");
            end.ensure(
                number(&end, 1)? > start,
                format!("must be above the start; for one port, write number: {start}"),
            )
        }
    }
}
