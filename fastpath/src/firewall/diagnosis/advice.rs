//! Builds the commands that allow a blocked flow, in the syntax of the firewall that owns the
//! chain.
//!
//! The accept rule goes into the *base* chain, the one attached to the netfilter hook, even if the
//! drop is in a chain that it jumps to.

use std::collections::BTreeSet;

use weft_nftables::Family;
use weft_nftables::trace::{BaseChain, Dropped, Hook};
use weft_problem::Command;

use super::{Flow, Purpose, protocol};
use crate::names::{BridgeName, GROUP};

/// The match conditions of the suggested accept rule, which allow no more traffic than the flow
/// needs. The commands for ufw and firewalld are broader: they omit the conntrack conditions, and
/// firewalld's trusts the whole bridge.
struct AcceptRule<'a> {
    /// The bridge to match, or `None` for traffic between routers.
    bridge: Option<&'a BridgeName>,
    /// Whether to match the input interface; otherwise the output interface.
    inward: bool,
    /// Whether to match only established and related connections.
    only_replies: bool,
    /// Whether to match only connections that were DNATed.
    only_translated: bool,
    /// The protocol and the destination port.
    port: Option<(&'static str, u16)>,
}

/// Describes the chain that dropped a packet, for use in a problem report.
pub(super) fn chain(Dropped { base, chain, .. }: &Dropped) -> String {
    chain_of(base, chain)
}

/// Names a chain in the table of a base chain.
pub(super) fn chain_of(base: &BaseChain, chain: &str) -> String {
    match iptables_binary(base) {
        Some(binary) => format!("chain {chain} in table {} of {binary}", base.table),
        None => format!("chain {chain} in table {} {}", base.family, base.table),
    }
}

/// Returns the commands that allow `flow` through the base chain that dropped it; none if `nft`
/// cannot name the chain.
pub(super) fn commands(
    bridge: &BridgeName,
    flow: &Flow,
    Dropped { base, visited, .. }: &Dropped,
) -> Vec<Command> {
    let rule = AcceptRule::new(bridge, flow, base);
    // A ufw or firewalld command helps only if the packet reaches the chains that the tool manages.
    let is_of_ufw =
        |chain: &String| chain.starts_with("ufw-user-") || chain.starts_with("ufw6-user-");
    let is_of_firewalld =
        |chain: &String| chain.ends_with("_ZONES") || chain.ends_with("_POLICIES");
    if visited.iter().any(is_of_ufw) {
        return vec![rule.ufw(base.hook)];
    }
    if visited.iter().any(is_of_firewalld) {
        if rule.inward {
            return rule.firewalld(visited);
        }
        if flow.purpose == Purpose::Subnets {
            return firewalld_policy(bridge);
        }
    }
    match iptables_binary(base) {
        Some(binary) => vec![rule.iptables(&binary, base)],
        None => Vec::from_iter(rule.nft(base)),
    }
}

/// Returns the commands that let firewalld forward to the bridge. Only a reload loads a policy.
fn firewalld_policy(bridge: &BridgeName) -> Vec<Command> {
    // Weft's package installs this zone and this policy for the default bridge, and firewalld
    // refuses to create them twice.
    let create = |kind, name: &str| {
        format!(
            "firewall-cmd --permanent --info-{kind}={name} || firewall-cmd --permanent \
             --new-{kind}={name}"
        )
    };
    let policy = format!("to-{bridge}");
    let scripts = [create("zone", bridge.as_str()), create("policy", &policy)];
    let options = [
        format!("--permanent --zone={bridge} --set-target=ACCEPT"),
        format!("--permanent --zone={bridge} --change-interface={bridge}"),
        format!("--permanent --policy={policy} --add-ingress-zone=ANY"),
        format!("--permanent --policy={policy} --add-egress-zone={bridge}"),
        format!("--permanent --policy={policy} --set-target=ACCEPT"),
        "--reload".to_owned(),
        format!("--zone={bridge} --change-interface={bridge}"),
    ];
    let scripts = scripts
        .iter()
        .map(|script| Command::local(["sh", "-c", script]));
    let calls = options
        .iter()
        .map(|options| Command::local(["firewall-cmd"].into_iter().chain(options.split(' '))));
    scripts.chain(calls).collect()
}

/// Returns the name of the iptables binary that manages a chain, if any. Advice for an iptables
/// chain must not use `nft`, because `nft` can add rules that iptables cannot parse.
fn iptables_binary(base: &BaseChain) -> Option<String> {
    let binary = match base.family {
        Family::Ipv4 => "iptables",
        Family::Ipv6 => "ip6tables",
        Family::Inet | Family::Bridge | Family::Device | Family::Arp => return None,
    };
    let is_built_in = ["filter", "mangle", "raw", "security"].contains(&base.table.as_str())
        && ["PREROUTING", "INPUT", "FORWARD", "OUTPUT", "POSTROUTING"]
            .contains(&base.name.as_str());
    is_built_in.then(|| format!("{binary}-{}", if base.legacy { "legacy" } else { "nft" }))
}

impl<'a> AcceptRule<'a> {
    fn new(bridge: &'a BridgeName, Flow { purpose, packet }: &Flow, base: &BaseChain) -> Self {
        let inward = matches!(base.hook, Hook::Prerouting | Hook::Input | Hook::Forward);
        let all = Self {
            bridge: Some(bridge),
            inward,
            only_replies: false,
            only_translated: false,
            port: None,
        };
        let port = Some((protocol(packet.transport), packet.ports[1]));
        match (purpose, base.hook) {
            _ if base.family == Family::Bridge => all, // ARP has to pass too.
            (Purpose::Routers, _) => Self {
                bridge: None,
                port,
                ..all
            },
            (Purpose::Dns, Hook::Input) => Self { port, ..all },
            // The host opens this flow, so only the container's replies come in.
            (Purpose::Host, Hook::Input) => Self {
                only_replies: true,
                ..all
            },
            (Purpose::External, _) if packet.is_reply => Self {
                inward: false,
                only_replies: true,
                ..all
            },
            (Purpose::Published, _) => Self {
                inward: false,
                only_translated: true,
                ..all
            },
            (Purpose::Subnets, _) => Self {
                inward: false,
                ..all
            },
            _ => all,
        }
    }

    fn nft(&self, base: &BaseChain) -> Option<Command> {
        let BaseChain { table, name, .. } = base;
        let family = base.family;
        // Other programs have chosen these names, and `nft` would parse them as part of root's
        // command.
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./".contains(c);
        if !table.chars().chain(name.chars()).all(is_plain) {
            return None;
        }
        let side = if self.inward { "iif" } else { "oif" };
        let mut words = vec![format!("insert rule {family} {table} {name}")];
        match self.bridge {
            // In the bridge family the interface is a bridge port. Match on the port's link group,
            // because some kernels cannot match on the bridge's name.
            Some(_) if family == Family::Bridge => words.push(format!("{side}group {GROUP}")),
            Some(bridge) => words.push(format!("{side}name \"{bridge}\"")),
            None => {}
        }
        if self.only_replies {
            words.push("ct state established,related".to_owned());
        }
        if self.only_translated {
            words.push("ct status dnat".to_owned());
        }
        if let Some((protocol, port)) = self.port {
            words.push(format!("{protocol} dport {port}"));
        }
        words.push("accept".to_owned());
        Some(Command::local(["nft", &words.join(" ")]))
    }

    fn iptables(&self, binary: &str, BaseChain { table, name, .. }: &BaseChain) -> Command {
        let mut words = vec![binary.to_owned()];
        if table != "filter" {
            words.push(format!("-t {table}"));
        }
        words.push(format!("-I {name}"));
        if let Some(bridge) = self.bridge {
            let side = if self.inward { "-i" } else { "-o" };
            words.push(format!("{side} {bridge}"));
        }
        if self.only_replies {
            words.push("-m conntrack --ctstate RELATED,ESTABLISHED".to_owned());
        }
        if self.only_translated {
            words.push("-m conntrack --ctstate DNAT".to_owned());
        }
        if let Some((protocol, port)) = self.port {
            words.push(format!("-p {protocol} --dport {port}"));
        }
        Command::local(words.join(" ").split(' ').chain(["-j", "ACCEPT"]))
    }

    fn ufw(&self, hook: Hook) -> Command {
        let route = if hook == Hook::Forward { "route " } else { "" };
        let side = if self.inward { "in" } else { "out" };
        let mut words = vec![format!("ufw {route}prepend allow {side}")];
        words.extend(self.bridge.map(|bridge| format!("on {bridge}")));
        words.extend(self.port.map(|(_, port)| format!("to any port {port}")));
        Command::local(words.join(" ").split(' '))
    }

    fn firewalld(&self, visited: &BTreeSet<String>) -> Vec<Command> {
        let mut options = Vec::new();
        if let Some(bridge) = self.bridge {
            options.extend([
                "--zone=trusted".to_owned(),
                format!("--change-interface={bridge}"),
            ]);
        } else {
            // The packet's zone need not be the default one, so read it from the chain
            // `filter_IN_<zone>`. The zone's other chains add a suffix, so they sort later.
            let mut zones = visited
                .iter()
                .filter_map(|chain| chain.strip_prefix("filter_IN_"));
            if let Some(zone) = zones.find(|zone| !zone.starts_with("policy_")) {
                options.push(format!("--zone={zone}"));
            }
            if let Some((protocol, port)) = self.port {
                options.push(format!("--add-port={port}/{protocol}"));
            }
        }

        // One command changes the running firewall, and the other its saved configuration.
        let command = |start: &[&str]| {
            let options = options.iter().map(String::as_str);
            Command::local(start.iter().copied().chain(options))
        };
        vec![
            command(&["firewall-cmd"]),
            command(&["firewall-cmd", "--permanent"]),
        ]
    }
}
