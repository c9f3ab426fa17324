//! Formats rules for `weft policy show`.

use crate::model::{Action, Peers, Policies, Ports, Rule};

/// Describes a rule of these policies in one line: its action, peers and ports.
pub fn describe(policies: &Policies, rule: &Rule) -> String {
    let action = match rule.action {
        Action::Accept => "",
        Action::Deny => "deny ",
        Action::Pass => "pass ",
    };
    let peers = rule
        .peers
        .as_ref()
        .map_or_else(|| "any".to_owned(), |peers| others(policies, peers));
    let ports = rule
        .ports
        .as_ref()
        .map(|ports| list(ports.iter().map(port).collect(), "no port"));
    format!(
        "{action}{peers}{}",
        ports.map(|ports| format!(": {ports}")).unwrap_or_default()
    )
}

fn others(policies: &Policies, peers: &Peers) -> String {
    let groups = peers
        .groups
        .iter()
        .filter_map(|group| Some(policies.groups.get(*group)?.name.clone()));
    let blocks = peers.blocks.iter().map(ToString::to_string);
    list(groups.chain(blocks).collect(), "none")
}

fn port(ports: &Ports) -> String {
    let Ports {
        protocol,
        first,
        last,
        ..
    } = ports;
    match (*first, *last) {
        (0, u16::MAX) => protocol.to_string(),
        (first, last) if first == last => format!("{protocol} {first}"),
        (first, last) => format!("{protocol} {first}-{last}"),
    }
}

fn list(words: Vec<String>, none: &str) -> String {
    if words.is_empty() {
        none.to_owned()
    } else {
        words.join(", ")
    }
}
