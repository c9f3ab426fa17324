//! Formats rules for `weft policy show`.

use crate::model::{Action, Peers, Policies, Ports, Rule};

/// Describes a rule of these policies in one line: its action, peers and ports.
pub fn describe(policies: &Policies, rule: &Rule) -> String {
    let action = match rule.action {
        Action::Accept => "",
        Action::Deny => "deny ",
        Action::Pass => "pass ",
    };
    let peers = match &rule.peers {
        Some(peers) => describe_peers(policies, peers),
        None => "any".to_owned(),
    };
    let Some(ports) = &rule.ports else {
        return format!("{action}{peers}");
    };
    let ports = list(ports.iter().map(describe_ports).collect(), "no port");
    format!("{action}{peers}: {ports}")
}

fn describe_peers(policies: &Policies, peers: &Peers) -> String {
    let groups = peers
        .groups
        .iter()
        .filter_map(|group| Some(policies.groups.get(*group)?.name.clone()));
    let blocks = peers.blocks.iter().map(ToString::to_string);
    list(groups.chain(blocks).collect(), "none")
}

fn describe_ports(ports: &Ports) -> String {
    let protocol = ports.protocol;
    match (ports.first, ports.last) {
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
