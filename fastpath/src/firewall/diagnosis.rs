//! Finds the chains of other programs that drop Weft's traffic, and suggests a command that allows
//! it.
//!
//! In netfilter an accept in one table cannot override a drop in another, so Weft cannot fix this
//! with its own rules. `flows` builds a sample flow for each kind of required traffic,
//! `weft-nftables` traces its packets through the host's chains, and `advice` builds the command
//! for the firewall that owns the dropping chain. Rules for individual containers or container
//! ports are assumed to be intentional and are not reported.

mod advice;
mod flows;
mod volatile;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

use ipnet::IpNet;
use weft_nftables::trace::{Dropped, Hook, Packet, Transport};
use weft_problem::{Code, Command, Problem, Remedy, Severity};

use crate::names::BridgeName;
pub(crate) use flows::{Flow, HostView, Route, flows};
pub use volatile::VolatileRules;
pub(crate) use volatile::volatile_rules;

/// The traffic that the host's firewalls must allow.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct NeededTraffic {
    /// The bridge.
    pub bridge: BridgeName,
    /// The command that gives the host an address on the bridge; `None` without a range to take it
    /// from.
    pub expose: Option<Command>,
    /// The container networks, one for each IP version.
    pub networks: Vec<IpNet>,
    /// The host's own addresses on the bridge.
    pub addresses: BTreeSet<IpNet>,
    /// The address of the DNS server for containers.
    pub name_server: Option<IpAddr>,
    /// Whether our bridge passes bridged packets to netfilter regardless of the host's
    /// `bridge-nf-call-*` sysctls.
    pub netfilter: bool,
    /// Whether a container publishes a port for other hosts.
    pub published: bool,
    /// Whether containers reach only routed subnets through this host.
    pub is_confined: bool,
    /// The subnets that the host announces.
    pub subnets: Vec<IpNet>,
    /// The TCP port of the mesh, and the address of one peer that uses it.
    pub mesh: Option<(u16, IpAddr)>,
    /// The UDP port of sleeve, and the address of one peer that uses it.
    pub sleeve: Option<(u16, IpAddr)>,
    /// The UDP port of VXLAN, and the address of one peer that uses it.
    pub vxlan: Option<(u16, IpAddr)>,
}

/// The kind of traffic that a flow represents.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Purpose {
    Containers,
    Dns,
    Host,
    External,
    Published,
    Subnets,
    Routers,
}

impl Purpose {
    fn words(self) -> &'static str {
        match self {
            Self::Containers => "between containers",
            Self::Dns => "between containers and the DNS server",
            Self::Host => "between this host and containers",
            Self::External => "between containers and external networks",
            Self::Published => "to published ports",
            Self::Subnets => "from routed subnets",
            Self::Routers => "between routers",
        }
    }
}

fn protocol(transport: Transport) -> &'static str {
    match transport {
        Transport::Tcp => "tcp",
        Transport::Udp => "udp",
    }
}

/// Returns a problem for each chain that drops any of `flows`. `trace` returns where a packet is
/// dropped.
pub(crate) fn diagnose(
    needs: &NeededTraffic,
    flows: &[Flow],
    mut trace: impl FnMut(&Packet, &[Hook]) -> io::Result<Vec<Dropped>>,
) -> io::Result<Vec<Problem>> {
    let mut found: BTreeMap<String, Blocked> = BTreeMap::new();
    for flow in flows {
        for dropped in trace(&flow.packet, flow.hooks())? {
            let routable = Packet {
                has_route_back: true,
                ..flow.packet.clone()
            };
            let with_route = trace(&routable, flow.hooks())?;
            // If the packet passes once a return route exists, a reverse path check has dropped it.
            // `weft expose` gives the host a route to the containers.
            let lacks_route = with_route.iter().all(|still| still.base != dropped.base);
            let commands = match &needs.expose {
                Some(expose) if lacks_route => vec![expose.clone()],
                _ => advice::commands(&needs.bridge, flow, &dropped),
            };
            let blocked = found.entry(advice::chain(&dropped)).or_default();
            blocked.purposes.insert(flow.purpose);
            for command in commands {
                if !blocked.commands.contains(&command) {
                    blocked.commands.push(command);
                }
            }
        }
    }
    Ok(found
        .into_iter()
        .map(|(chain, blocked)| blocked.problem(&chain))
        .collect())
}

/// What one chain drops, and the commands that let it pass.
#[derive(Default)]
struct Blocked {
    purposes: BTreeSet<Purpose>,
    commands: Vec<Command>,
}

impl Blocked {
    fn problem(self, chain: &str) -> Problem {
        let Self { purposes, commands } = self;
        let words: Vec<&str> = purposes.iter().map(|purpose| purpose.words()).collect();
        let message = format!("{chain} drops packets {}", words.join(", and "));
        let text =
            "unless you block them on purpose, allow them, also in that firewall's saved rules"
                .to_owned();
        // Three kinds of blocked traffic are only warnings. Traffic between routers has fallback
        // paths, and total failure is reported separately. Published ports and subnets may have
        // been blocked on purpose.
        let is_minor = purposes.iter().all(|purpose| {
            matches!(
                purpose,
                Purpose::Routers | Purpose::Published | Purpose::Subnets
            )
        });
        let remedy = Remedy { text, commands };
        let mut problem = Problem::error(Code::FirewallDrops, chain, message, remedy);
        if is_minor {
            problem.severity = Severity::Warning;
        }
        problem
    }
}
