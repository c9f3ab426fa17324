//! Network policies in the kernel: which connections the containers of this host may have.
//!
//! `weft-policy` knows what the policies say. Here that becomes two nftables tables of our own, which exist only while a policy
//! selects a container of this host:
//!
//! ```text
//! table inet   weftpolicy-<bridge>   judges connections from, to and between containers (see `isolation/packets`)
//! table bridge weftpolicy-<bridge>   drops what the first one cannot judge (see `isolation/frames`)
//! ```
//!
//! The first one sees packets between containers only because the bridge passes them to the host's firewall
//! ([`Flag::Netfilter`](crate::link::Flag::Netfilter)). What the host itself sends to its containers, or they to it, passes
//! neither table, so a node always reaches its own pods.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weft_nftables::{Family, Place, Table, TableChange};
use weft_policy::{Direction, Policies};

use crate::names::BridgeName;
use crate::other_interfaces::BridgePort;

mod chains;
mod conditions;
mod frames;
mod packets;
pub(crate) mod refused;
mod version;

const PACKETS: &str = "network policies";
const FRAMES: &str = "network policies for broadcasts";

/// A container of this host, as policies see it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// All its addresses, also those on other bridges.
    pub addresses: BTreeSet<IpAddr>,
    /// Its ports on other bridges of this host.
    pub other_ports: Vec<BridgePort>,
    /// The positions of its endpoints: one for each source of policies. `None`: there may be policies about it that nobody has
    /// told yet, and until then it may have no connection.
    pub endpoints: Option<Vec<u32>>,
}

/// What the kernel must enforce. The default is nothing.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Isolation {
    tables: Option<[Table; 2]>,
    /// The host ends of the containers that are not free.
    isolated: BTreeSet<String>,
    /// How many policies there are.
    policies: usize,
    bridge: BridgeName,
    version: version::Version,
    /// Whether the tables that the kernel has stay as they are.
    as_found: bool,
}

/// A container of this host, and what judges its connections.
struct Isolated<'a> {
    /// Its host end; `None` for a container of another host.
    port: Option<&'a str>,
    member: &'a Member,
    /// The chains that judge connections to it and from it; `None`: all are allowed.
    ingress: Option<String>,
    egress: Option<String>,
}

impl Isolated<'_> {
    /// Its host ends on all bridges.
    fn ports(&self) -> impl Iterator<Item = String> {
        self.member.other_ports.iter().map(|port| port.host_end.clone()).chain(self.port.map(str::to_owned))
    }
}

impl Isolation {
    /// Makes the tables for the containers of this host, which are given by their host ends. The kernel remembers with which version it
    /// has allowed a connection, and judges it again when the version is another one. So each change needs its own.
    ///
    /// `backends` are containers of other hosts to which this one leads the clients of a published address. Their own hosts cannot tell
    /// these clients apart, so they are judged here.
    pub fn new(
        bridge: &BridgeName,
        policies: &Policies,
        members: &BTreeMap<String, Member>,
        backends: &[Member],
        version: u64,
    ) -> Self {
        let mut chains = chains::Chains::new(policies);
        let all: Vec<&Member> = members.values().collect();
        let [ingress, egress] = Direction::ALL.map(|direction| chains.of(&all, direction));
        let mut isolated = Vec::new();
        for ((port, member), (ingress, egress)) in members.iter().zip(ingress.into_iter().zip(egress)) {
            isolated.push(Isolated { port: Some(port), member, ingress, egress });
        }
        let ingress = chains.of(&backends.iter().collect::<Vec<_>>(), Direction::Ingress);
        for (member, ingress) in backends.iter().zip(ingress) {
            isolated.push(Isolated { port: None, member, ingress, egress: None });
        }
        isolated.retain(|one| one.ingress.is_some() || one.egress.is_some());
        if isolated.is_empty() {
            return Self::default();
        }
        Self {
            isolated: isolated.iter().filter_map(|one| one.port).map(str::to_owned).collect(),
            policies: policies.policies.len(),
            bridge: bridge.clone(),
            version: version::Version::new(version),
            as_found: false,
            tables: Some([
                packets::table(bridge, &isolated, chains, version),
                frames::table(bridge, &isolated),
            ]),
        }
    }

    /// Leaves the tables in the kernel as they are. This is for a router that does not know its policies.
    pub fn as_found() -> Self {
        Self { as_found: true, ..Self::default() }
    }

    /// The table that judges packets, and the one that judges frames; `None` if there is nothing to enforce.
    pub fn tables(&self) -> Option<&[Table; 2]> {
        self.tables.as_ref()
    }

    /// Whether both allow the same connections, whatever their versions.
    pub fn judges_like(&self, other: &Self) -> bool {
        match (&self.tables, &other.tables) {
            (Some([packets, frames]), Some([other_packets, other_frames])) => {
                packets::judge_alike(packets, other_packets) && frames == other_frames
            }
            _ => self.is_empty() && other.is_empty(),
        }
    }

    /// Whether there is nothing to enforce.
    pub fn is_empty(&self) -> bool {
        self.tables.is_none() && !self.as_found
    }

    /// Whether the container with this host end must not be connected without these tables.
    pub fn isolates(&self, host_end: &str) -> bool {
        self.isolated.contains(host_end)
    }

    /// How many containers of this host are isolated.
    pub fn count(&self) -> usize {
        self.isolated.len()
    }

    /// The changes to one of the existing tables; empty when it is as wanted. Any change to the table for packets brings a new
    /// version, so that all connections are judged again.
    pub(crate) fn plan(&self, which: Which, found: Option<&Table>) -> Vec<TableChange> {
        let Self { tables, isolated, policies, bridge, version, as_found } = self;
        let summary = format!("{policies} policies isolate {} containers here", isolated.len());
        let plan = |wanted: Option<&Table>| {
            Table::plan_parts(wanted.map(|table| (table, summary.as_str())), found, which.place_name())
        };
        match (tables, which) {
            (None, _) if *as_found => Vec::new(),
            (None, _) => plan(None),
            (Some([_, frames]), Which::Frames) => plan(Some(frames)),
            (Some([wanted, _]), Which::Packets) => {
                if found.is_some_and(|found| {
                    packets::has_version(found, bridge, version.latest())
                        && packets::judge_alike(found, wanted)
                }) {
                    return Vec::new();
                }
                plan(Some(&packets::with_version(wanted.clone(), bridge, version.advance())))
            }
        }
    }
}

/// One of the two tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Which {
    Packets,
    Frames,
}

impl Which {
    fn place_name(self) -> &'static str {
        match self {
            Self::Packets => PACKETS,
            Self::Frames => FRAMES,
        }
    }

    /// Returns the family and the name of the table. All our other tables have names that begin with `weft-`, so this name is free.
    pub(crate) fn place(self, bridge: &BridgeName) -> Place {
        let family = match self {
            Self::Packets => Family::Inet,
            Self::Frames => Family::Bridge,
        };
        Place { family, name: format!("weftpolicy-{bridge}"), what: self.place_name() }
    }
}

#[cfg(test)]
mod tests;
