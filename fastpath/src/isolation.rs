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
//! `isolation/chains` writes the rules of the policies, and `isolation/packets` leads each packet to those of its two ends.
//!
//! The first table sees packets between containers only because the bridge passes them to the host's firewall
//! ([`Flag::Netfilter`](crate::link::Flag::Netfilter)). What the host itself sends to its containers, or they to it, passes
//! neither table, so a node always reaches its own pods.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weft_nftables::{Family, Place, Table, TableChange};
use weft_policy::{Direction, Policies};

use crate::names::BridgeName;
use crate::other_interfaces::BridgePort;

mod chains;
mod doubt;
mod frames;
mod icmp;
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
    /// Its positions in `Policies::endpoints`: one for Kubernetes, and one for `weft policy apply`. `None` while its policies are
    /// not known; it then has no connection.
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
    /// The chains that judge connections to it and from it. In a direction without one, all are allowed.
    chains: BTreeMap<Direction, String>,
}

impl<'a> Isolated<'a> {
    fn new(port: Option<&'a str>, member: &'a Member) -> Self {
        Self { port, member, chains: BTreeMap::new() }
    }

    fn is_judged(&self, direction: Direction) -> bool {
        self.chains.contains_key(&direction)
    }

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
        let mut isolated: Vec<_> = members.iter().map(|(port, one)| Isolated::new(Some(port), one)).collect();
        chains.assign(&mut isolated, Direction::Ingress);
        chains.assign(&mut isolated, Direction::Egress);
        let mut elsewhere: Vec<_> = backends.iter().map(|one| Isolated::new(None, one)).collect();
        chains.assign(&mut elsewhere, Direction::Ingress);
        isolated.append(&mut elsewhere);
        isolated.retain(|one| !one.chains.is_empty());
        if isolated.is_empty() {
            return Self::default();
        }
        let packets = packets::table(bridge, &isolated, chains.table, version);
        Self {
            tables: Some([packets, frames::table(bridge, &isolated)]),
            isolated: isolated.iter().filter_map(|one| one.port).map(str::to_owned).collect(),
            policies: policies.policies.len(),
            bridge: bridge.clone(),
            version: version::Version::new(version),
            as_found: false,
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
                version::judge_alike(packets, other_packets) && frames == other_frames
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

    /// The changes to the table that judges packets; empty when it is as wanted. Any change brings a new version, so that all
    /// connections are judged again.
    pub(crate) fn plan_packets(&self, found: Option<&Table>) -> Vec<TableChange> {
        let Some([wanted, _]) = &self.tables else { return self.plan(None, found, PACKETS) };
        if found.is_some_and(|found| {
            self.version.is_in(found, &self.bridge) && version::judge_alike(found, wanted)
        }) {
            return Vec::new();
        }
        let wanted = packets::with_version(wanted.clone(), &self.bridge, self.version.advance());
        self.plan(Some(&wanted), found, PACKETS)
    }

    /// The changes to the table that judges frames; empty when it is as wanted.
    pub(crate) fn plan_frames(&self, found: Option<&Table>) -> Vec<TableChange> {
        self.plan(self.tables.as_ref().map(|[_, frames]| frames), found, FRAMES)
    }

    fn plan(&self, wanted: Option<&Table>, found: Option<&Table>, what: &'static str) -> Vec<TableChange> {
        if self.as_found {
            return Vec::new();
        }
        let summary = format!("{} policies isolate {} containers here", self.policies, self.count());
        Table::plan_parts(wanted.map(|table| (table, summary.as_str())), found, what)
    }
}

/// Where the table that judges packets is. All our other tables have names that begin with `weft-`, so this name is free.
pub(crate) fn packets_place(bridge: &BridgeName) -> Place {
    Place { family: Family::Inet, name: format!("weftpolicy-{bridge}"), what: PACKETS }
}

/// Where the table that judges frames is.
pub(crate) fn frames_place(bridge: &BridgeName) -> Place {
    Place { family: Family::Bridge, what: FRAMES, ..packets_place(bridge) }
}

#[cfg(test)]
mod tests;
