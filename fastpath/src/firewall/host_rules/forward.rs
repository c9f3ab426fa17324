//! The rules that let container traffic through a FORWARD chain that drops by default.
//!
//! Docker sets the policy of that chain to DROP, and some firewalls end it with a REJECT. Three
//! kinds of container traffic traverse it: bridged frames when `br_netfilter` is on (in and out by
//! the bridge), outbound packets (in by the bridge), and their replies (out by the bridge). The
//! rules are:
//!
//! ```text
//! # the first two
//! -i <bridge> -j ACCEPT
//! # the replies, and published ports
//! -o <bridge> -m conntrack --ctstate RELATED,ESTABLISHED,DNAT -j ACCEPT
//! ```
//!
//! A host also has `-s <subnet> -o <bridge>` for each subnet that it announces, because those
//! machines open connections. Whether its guests may do so is left to the host's own rules.
//!
//! Our rules go after those of other programs, but before an unconditional drop, so existing
//! restrictions stay in effect: kube-proxy rejects connections to services without endpoints in
//! this chain, and some policy engines keep all their rules in it. When another program appends
//! rules later, ours are moved behind them.
//!
//! No rules are added if the chain is missing, or is empty with policy ACCEPT. Our rules are
//! recognised by a tag in their comment. The IPv6 chains get the same rules if containers have IPv6
//! addresses.
//!
//! The INPUT chain gets a rule for UDP and one for TCP, so that containers reach the DNS server:
//!
//! ```text
//! -d 169.254.32.53 -i <bridge> -p udp --dport 53 -j ACCEPT
//! ```
//!
//! These are inserted first, because ufw logs and rejects in chains of its own. They are never
//! moved, so a rule that is inserted before them later has its effect.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;
use weft_nftables::protocol::{TCP, UDP};
use weft_nftables::{Expression, Rule, status};
use weft_policy::DNS_ADDRESS;

use super::HostRules;
use crate::names::BridgeName;

/// The netfilter backend and IP version of a FORWARD chain, or of the INPUT chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ForwardBackend {
    /// nftables: `iptables-nft`, or `nft` itself, in the table `ip filter`.
    Nftables,
    /// The older tables of `iptables-legacy`.
    Legacy,
    /// nftables for IPv6: `ip6tables-nft`, or `nft` itself, in the table `ip6 filter`.
    Nftables6,
    /// The tables of `ip6tables-legacy`.
    Legacy6,
    /// The INPUT chain of [`Self::Nftables`].
    NftablesInput,
    /// The INPUT chain of [`Self::Legacy`].
    LegacyInput,
}

impl ForwardBackend {
    /// All backends.
    pub const ALL: [Self; 6] = [
        Self::Nftables,
        Self::Legacy,
        Self::Nftables6,
        Self::Legacy6,
        Self::NftablesInput,
        Self::LegacyInput,
    ];

    /// Returns the name of the chain.
    pub fn chain(self) -> &'static str {
        if self.is_input() { "INPUT" } else { "FORWARD" }
    }

    pub(crate) fn is_input(self) -> bool {
        matches!(self, Self::NftablesInput | Self::LegacyInput)
    }
}

impl fmt::Display for ForwardBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Nftables | Self::NftablesInput => "nftables",
            Self::Legacy | Self::LegacyInput => "iptables-legacy",
            Self::Nftables6 => "nftables for IPv6",
            Self::Legacy6 => "ip6tables-legacy",
        })
    }
}

/// One of the accept rules that Weft adds to a chain of iptables.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Accept {
    /// Accepts packets that arrive from the bridge.
    FromBridge,
    /// Accepts packets to the bridge that belong to an established, related or DNATed connection.
    Replies,
    /// Accepts the packets from an announced subnet to the bridge.
    FromSubnet(IpNet),
    /// Accepts the queries from the bridge to the DNS server, over this IP protocol.
    Dns(u8),
}

impl fmt::Display for Accept {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::FromBridge => "traffic from the bridge",
            Self::Replies => "replies to the bridge",
            Self::FromSubnet(subnet) => return write!(f, "traffic from {subnet} to the bridge"),
            Self::Dns(TCP) => "DNS queries over TCP",
            Self::Dns(_) => "DNS queries over UDP",
        })
    }
}

/// How an existing rule is identified.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Locator {
    /// By its nftables handle.
    Handle(u64),
    /// By its full iptables rule specification.
    Words(Vec<String>),
}

/// The classification of an existing rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RuleKind {
    /// A rule tagged with this bridge's name. Holds the accept rule that it matches, or `None` if
    /// it matches none.
    Ours(Option<Accept>),
    /// A rule tagged with the name of another Weft bridge.
    OtherBridge,
    /// Another program's unconditional drop or reject.
    DropsEverything,
    /// Any other rule of another program.
    Foreign,
}

/// An existing FORWARD chain.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ForwardChain {
    /// Whether the chain's policy is DROP.
    pub drops: bool,
    /// The rules in order.
    pub rules: Vec<(Locator, RuleKind)>,
}

/// One change to a FORWARD chain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ForwardChange {
    /// Inserts a rule.
    Insert {
        /// The backend of the chain.
        backend: ForwardBackend,
        /// The rule.
        accept: Accept,
        /// The existing rule in front of which the new rule is inserted. With `None`, the new rule
        /// is appended.
        before: Option<Locator>,
    },
    /// Removes a rule with our tag.
    Remove {
        /// The backend of the chain.
        backend: ForwardBackend,
        /// The rule.
        at: Locator,
    },
}

impl fmt::Display for ForwardChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let backend = self.backend();
        write!(f, "{} chain of {backend}: ", backend.chain())?;
        match self {
            Self::Insert { accept, .. } => write!(f, "accept {accept}"),
            Self::Remove { .. } => f.write_str("remove a Weft rule"),
        }
    }
}

impl ForwardChange {
    /// Returns the backend of the chain that this change applies to.
    pub fn backend(&self) -> ForwardBackend {
        match self {
            Self::Insert { backend, .. } | Self::Remove { backend, .. } => *backend,
        }
    }
}

impl Accept {
    /// The rules of every host.
    pub(super) const USUAL: [Self; 2] = [Self::FromBridge, Self::Replies];

    /// The rules of the INPUT chain.
    pub(crate) const DNS: [Self; 2] = [Self::Dns(UDP), Self::Dns(TCP)];

    /// Returns the usual rules, and one for each of these subnets.
    pub(crate) fn with_subnets(
        subnets: impl IntoIterator<Item = IpNet>,
    ) -> impl Iterator<Item = Self> {
        Self::USUAL
            .into_iter()
            .chain(subnets.into_iter().map(Self::FromSubnet))
    }

    /// Returns the subnet of a rule that has the form of [`Self::FromSubnet`].
    pub(crate) fn subnet_of(rule: &Rule) -> Option<IpNet> {
        let [_, Expression::Masked(mask), Expression::Is(network), ..] = &*rule.expressions else {
            return None;
        };
        let address = |bytes: &[u8]| {
            let four = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
            four.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from))
                .ok()
        };
        IpNet::with_netmask(address(network)?, address(mask)?).ok()
    }

    /// Returns the rule for nftables. Unless the chain [`is_native`](Self::is_native),
    /// `iptables-nft` can parse it too.
    pub(crate) fn rule(self, bridge: &BridgeName, is_native: bool) -> Rule {
        let name = bridge.as_str();
        let rule = Rule::new(tag(bridge));
        let rule = match self {
            Self::FromBridge => rule.iifname(name),
            Self::Replies if is_native => rule.oifname(name).ct_status(KNOWN_STATUS),
            Self::Replies => rule.oifname(name).xt_established_or_dnat(),
            Self::FromSubnet(subnet) => rule.ip_saddr(subnet).oifname(name),
            Self::Dns(protocol) => {
                let rule = rule.iifname(name).ip_daddr(DNS_ADDRESS);
                rule.l4proto(protocol).dport(DNS_PORT)
            }
        };
        rule.counter().accept()
    }

    /// Whether the chain is managed with `nft` rather than iptables. The evidence is a `ct` match
    /// in another program's rule, which iptables never writes. Our rule must then use `ct` too: the
    /// host may lack iptables, without which `nft` cannot save an xtables match.
    pub(crate) fn is_native(rules: &[(u64, Rule)]) -> bool {
        let foreign = rules
            .iter()
            .filter(|(_, rule)| !rule.comment.starts_with(TAG));
        foreign
            .flat_map(|(_, rule)| rule.expressions.iter())
            .any(|part| matches!(part, Expression::Ct(_)))
    }

    /// Returns the rule as `iptables -S` prints it.
    pub(crate) fn words(self, bridge: &BridgeName) -> Vec<String> {
        let tag = tag(bridge);
        let text;
        let words = match self {
            Self::Dns(protocol) => {
                let name = if protocol == TCP { "tcp" } else { "udp" };
                text = format!(
                    "-d {DNS_ADDRESS}/32 -i {bridge} -p {name} -m {name} --dport {DNS_PORT}"
                );
                text.split(' ').collect()
            }
            Self::FromBridge => vec!["-i", bridge.as_str()],
            Self::FromSubnet(subnet) => {
                text = subnet.to_string();
                vec!["-s", &text, "-o", bridge.as_str()]
            }
            Self::Replies => {
                vec![
                    "-o",
                    bridge.as_str(),
                    "-m",
                    "conntrack",
                    "--ctstate",
                    "RELATED,ESTABLISHED,DNAT",
                ]
            }
        };
        let end = ["-m", "comment", "--comment", &tag, "-j", "ACCEPT"];
        words.into_iter().chain(end).map(str::to_owned).collect()
    }
}

/// The connection is related to another, was accepted before, or is DNATed.
const KNOWN_STATUS: u32 = status::EXPECTED | status::CONFIRMED | status::DNAT;

const DNS_PORT: u16 = 53;

/// The tag in the comment of our rules. The name of the bridge follows it.
const TAG: &str = "weft/";

fn tag(bridge: &BridgeName) -> String {
    format!("{TAG}{bridge}")
}

impl RuleKind {
    /// Classifies an existing rule by its comment. `accept` is the Weft accept rule that the
    /// existing rule matches, if any.
    pub(crate) fn new(
        bridge: &BridgeName,
        comment: &str,
        accept: Option<Accept>,
        drops_everything: bool,
    ) -> Self {
        if comment == tag(bridge) {
            Self::Ours(accept)
        } else if comment.starts_with(TAG) {
            Self::OtherBridge
        } else if drops_everything {
            Self::DropsEverything
        } else {
            Self::Foreign
        }
    }

    fn is_foreign(self) -> bool {
        matches!(self, Self::DropsEverything | Self::Foreign)
    }
}

impl ForwardChain {
    /// Whether the chain might drop packets: its policy is DROP, or it has rules of other programs.
    fn matters(&self) -> bool {
        self.drops || self.rules.iter().any(|(_, found)| found.is_foreign())
    }
}

/// Plans the changes to the existing FORWARD chains. The result is empty if they are already in the
/// desired state.
pub(crate) fn plan_forward(
    rules: &HostRules,
    found: &BTreeMap<ForwardBackend, ForwardChain>,
) -> Vec<ForwardChange> {
    let mut changes = Vec::new();
    for (&backend, chain) in found {
        let is_needed = rules.forwards(backend) && chain.matters();
        let mut missing: BTreeSet<Accept> = if is_needed && backend.is_input() {
            Accept::DNS.into()
        } else if is_needed {
            let is_ipv4 = matches!(backend, ForwardBackend::Nftables | ForwardBackend::Legacy);
            let subnets = rules.subnets.own.keys().map(IpNet::trunc);
            // iptables would not print a source of length 0, which no host may announce anyway.
            let fits =
                |subnet: &IpNet| subnet.addr().is_ipv4() == is_ipv4 && subnet.prefix_len() > 0;
            Accept::with_subnets(subnets.filter(fits)).collect()
        } else {
            BTreeSet::new()
        };
        let rules = &chain.rules;
        let end = rules
            .iter()
            .position(|(_, found)| *found == RuleKind::DropsEverything)
            .unwrap_or(rules.len());
        // Our rules belong after the last foreign rule, but before the first unconditional drop
        // (`end`).
        let begin = rules[..end]
            .iter()
            .rposition(|(_, found)| found.is_foreign())
            .map_or(0, |last| last + 1);
        let (begin, before) = if backend.is_input() {
            (0, rules.iter().find(|(_, found)| found.is_foreign()))
        } else {
            (begin, rules.get(end))
        };
        for (index, (at, found)) in rules.iter().enumerate() {
            let RuleKind::Ours(accept) = found else {
                continue;
            };
            // A rule stays if it is wanted, in the right place, and the first of its kind there.
            if let Some(accept) = accept
                && missing.contains(accept)
                && (begin..end).contains(&index)
            {
                missing.remove(accept);
            } else {
                changes.push(ForwardChange::Remove {
                    backend,
                    at: at.clone(),
                });
            }
        }
        let before = before.map(|(at, _)| at);
        let insert = |accept| ForwardChange::Insert {
            backend,
            accept,
            before: before.cloned(),
        };
        changes.extend(missing.into_iter().map(insert));
    }
    changes
}
