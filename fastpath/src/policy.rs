//! Enforces network policies for the containers of this host, with nftables.
//!
//! This module compiles the policies that `weft-policy` has resolved into two parts of the
//! ruleset, which exist only while there is something to enforce. That in the `inet` table
//! dispatches each packet to the chains of its client and its server (see `chains`). That in the
//! `bridge` table drops frames that the other cannot evaluate (see `frames`). A third part closes
//! the port of every container that has no permit (see `permits` and `gateway`).
//!
//! The [`Compiler`] builds the rules, and changes only set elements for a further container.
//!
//! A container is *isolated* if a network policy selects it. It gets its *permit* once its
//! policies, if any, are in place. Docker's private networks use the same tables (see `networks`).
//!
//! **Every connection is re-evaluated** after each change, even if it is established. So a new
//! policy terminates the connections that it forbids, without a conntrack flush. A reply gets the
//! same verdict as a packet from the client: may this client connect to this server? The two map
//! lookups cost the same with one policy or a thousand.
//!
//! **The host.** The table sees packets between containers only because the bridge passes them to
//! netfilter ([`Flag::Netfilter`](crate::link::Flag::Netfilter)). `host` has the rules for traffic
//! with the host itself.
//!
//! **Services.** The `forward` hook runs after DNAT and before SNAT, in both directions, so it sees
//! the addresses of the two containers and not that of a service. IPVS is different: it receives
//! the client's packet locally and resends it through the `output` hook, with the client's source
//! address. The chain `output` evaluates those packets.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use weft_nftables::field::{Field, TH_DPORT, TH_SPORT};
use weft_nftables::{Element, Elements, IpVersion, Rule, Table};
use weft_policy::Direction;

use crate::names::BridgeName;
use crate::pipeline::{self, Stage};
use crate::ruleset;
pub use compiler::Compiler;
use elements::Placed;
pub use facts::{Fact, Member, PrivatePort};
pub use marks::Marks;
pub(crate) use packets::{isolated_addresses, private_addresses};
pub use permits::{Grant, Permits};
pub(crate) use rules::Rules;

mod aliases;
mod chains;
mod compiler;
mod conditions;
pub(crate) mod denied;
mod elements;
mod facts;
mod frames;
pub(crate) mod gateway;
mod hairpin;
mod host;
mod icmp;
pub(crate) mod io;
mod marks;
mod midstream;
mod networks;
mod outdated;
mod packets;
pub(crate) mod permits;
mod rules;
pub(crate) mod secondary;
mod selectors;

/// The name prefix of the policies that admit the hosts which forward a VIP's clients. It cannot
/// collide with a user's policy, whose name has no spaces.
pub const VIP_EXEMPTION: &str = "published port ";

const EVALUATE: &str = "evaluate";
/// The set of the Weft bridge, and of every other on which an isolated container has a port.
const BRIDGES: &str = "bridges";

/// The desired policy enforcement, from a [`Compiler`]. The default enforces nothing.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Enforcement {
    /// The `inet` table.
    packets: Option<Arc<Rules>>,
    /// The `bridge` table.
    frames: Option<Arc<Rules>>,
    /// The host veths of the isolated containers.
    isolated: Elements,
    /// The permits; `None` if containers need none.
    permits: Option<Arc<Permits>>,
    /// Whether the tables of the router's previous run stay in the kernel.
    is_inherited: bool,
    /// Whether its `bridge` table does.
    keeps_frames: bool,
    /// Whether a policy or a private network anywhere relies on this host's rules.
    is_protected: bool,
}

/// A container that a policy selects.
struct Isolated<'a> {
    /// The container's host veth, or `None` for a container on another host.
    port: Option<&'a str>,
    member: &'a Member,
    /// Whether it is isolated in each direction. Otherwise all connections are allowed.
    ingress: bool,
    egress: bool,
}

impl Isolated<'_> {
    /// Returns the container's host veths on all bridges.
    fn ports(&self) -> impl Iterator<Item = &str> {
        self.member
            .other_ports
            .iter()
            .map(|port| port.host_veth.as_str())
            .chain(self.port)
    }
}

impl Enforcement {
    /// Whether `other` differs at most in the elements of its two tables, so that writing the
    /// [`policy_parts`](crate::policy_parts) is enough. The sets of senders and of private
    /// ports must be equal too, because the latch and the permits depend on them.
    pub fn differs_only_in_elements(&self, other: &Self) -> bool {
        let rest = |all: &Self| Self {
            packets: None,
            frames: None,
            ..all.clone()
        };
        self.has_skeleton_of(other)
            && self.frame_set(frames::SENDERS) == other.frame_set(frames::SENDERS)
            && self.frame_set(networks::PRIVATE) == other.frame_set(networks::PRIVATE)
            && rest(self) == rest(other)
    }

    /// Whether both have their rules from the same [`Compiler::new`].
    pub fn has_skeleton_of(&self, other: &Self) -> bool {
        let stages = [pipeline::POLICY_FORWARD, pipeline::POLICY_FRAMES];
        stages
            .into_iter()
            .all(|stage| match (self.rules(stage), other.rules(stage)) {
                (Some(one), Some(other)) => one.has_skeleton_of(other),
                (one, other) => one.is_none() && other.is_none(),
            })
    }

    /// Whether both would write the same rules, sets and permits.
    pub fn has_same_tables(&self, other: &Self) -> bool {
        self.packets == other.packets
            && self.frames == other.frames
            && self.permits == other.permits
    }

    /// Closes every container port that `permits` does not list.
    #[must_use]
    pub fn with_permits(self, permits: Option<Arc<Permits>>) -> Self {
        Self { permits, ..self }
    }

    /// Takes the permits and the protection of `other`.
    #[must_use]
    pub fn with_permits_of(self, other: &Self) -> Self {
        self.with_permits(other.permits.clone())
            .with_protection(other.is_protected)
    }

    /// Sets whether the [latch](crate::Latch) must cover the containers' ports.
    #[must_use]
    pub fn with_protection(self, is_protected: bool) -> Self {
        Self {
            is_protected,
            ..self
        }
    }

    pub(crate) fn is_protected(&self) -> bool {
        self.is_protected
    }

    /// Returns the ports, on any bridge, of the containers whose egress is isolated.
    pub(crate) fn senders(&self) -> BTreeSet<String> {
        let ports = self.frame_set(frames::SENDERS).into_iter();
        let ports = ports.flat_map(Elements::iter);
        ports.map(|port| port.to_string()).collect()
    }

    /// Returns a desired state that keeps the tables of the router's previous run. New containers
    /// get no permit.
    pub fn inherited() -> Self {
        Self {
            is_inherited: true,
            is_protected: true,
            ..Self::default()
        }
    }

    /// Keeps the `bridge` table of the router's previous run, which knows the private networks of
    /// other hosts.
    #[must_use]
    pub fn with_inherited_frames(self) -> Self {
        Self {
            keeps_frames: true,
            is_protected: true,
            ..self
        }
    }

    /// Whether any table of the previous run stays, so that this run cannot restore it.
    pub(crate) fn inherits_a_table(&self) -> bool {
        self.is_inherited || self.keeps_frames
    }

    /// Whether this is the state that [`Self::inherited`] returns.
    pub fn is_inherited(&self) -> bool {
        self.is_inherited
    }

    /// Returns the permits; `None` if containers need none.
    pub fn permits(&self) -> Option<&Arc<Permits>> {
        self.permits.as_ref()
    }

    /// Whether the host has any policy table.
    pub fn has_tables(&self) -> bool {
        !self.is_empty() || self.permits.is_some()
    }

    /// Returns the `inet` table to write, with a fresh conntrack mark for cached verdicts. `None`
    /// if there is nothing to enforce.
    pub fn packets_to_write(&self) -> Option<Table> {
        Some(self.packets.as_ref()?.whole(None))
    }

    /// Whether no rule evaluates packets. Ports without a permit may still be closed.
    pub fn is_empty(&self) -> bool {
        self.packets.is_none() && !self.is_inherited
    }

    /// Whether policies isolate the container with this host veth. If so, attaching it requires the
    /// policy tables.
    pub fn isolates(&self, host_veth: &str) -> bool {
        self.isolated
            .contains(&Element::Interface(host_veth.into()))
    }

    /// How many containers of this host are isolated.
    pub fn count(&self) -> usize {
        self.isolated.iter().count()
    }

    /// Returns the rules in the table of a stage.
    pub(crate) fn rules(&self, stage: Stage) -> Option<&Arc<Rules>> {
        if stage.table == pipeline::PACKETS {
            self.packets.as_ref()
        } else {
            self.frames.as_ref()
        }
    }

    /// Returns the part with the permits of ports, as far as `grant` allows.
    pub(crate) fn permits_part(
        &self,
        bridge: &BridgeName,
        grant: Grant,
        found: Option<&Table>,
    ) -> Option<Table> {
        let wanted = self.permits.as_ref()?;
        let found = ruleset::part(found, pipeline::PERMITS_IN);
        let needs_rules = |port: &str| self.restricts(port);
        let part = permits::table(wanted, needs_rules, grant, bridge, found.as_ref());
        Some(part)
    }

    /// Returns the part with the permits on Docker's gateway bridge, as far as `grant` allows.
    pub(crate) fn gateway_part(&self, grant: Grant, found: Option<&Table>) -> Option<Table> {
        let wanted = self.permits.as_ref()?.gateway.as_ref()?;
        let found = ruleset::part(found, pipeline::GATEWAY_PERMITS_IN);
        let needs_rules = |port: &str| self.restricts(port);
        Some(gateway::part(wanted, needs_rules, grant, found.as_ref()))
    }

    /// Whether a host veth needs the rules: it is isolated, or on a private network.
    fn restricts(&self, host_veth: &str) -> bool {
        let port = Element::Interface(host_veth.into());
        let private = self.frame_set(networks::PRIVATE);
        self.isolated.contains(&port) || private.is_some_and(|all| all.contains(&port))
    }

    fn frame_set(&self, name: &str) -> Option<&Elements> {
        Some(&self.frames.as_ref()?.sets.get(name)?.elements)
    }
}

/// The verdict maps that lead from a container's address to its chains.
#[derive(Clone, Copy)]
struct Lookups {
    has_networks: bool,
}

impl Lookups {
    /// Returns the rules that jump to the chain of a container's networks, and then to that of its
    /// policies. Egress uses the client's address, and ingress the server's.
    fn rules(self, direction: Direction, sender: End) -> Vec<Rule> {
        let networks = self.has_networks.then(|| networks::map(direction));
        let mut rules = Vec::new();
        for name in networks.as_deref().into_iter().chain([direction.as_str()]) {
            rules.extend(IpVersion::ALL.map(|ip| {
                let kind = PacketKind { ip, sender };
                Rule::new(name)
                    .nfproto(ip)
                    .vmap(kind.address(End::own(direction)), &kind.name(name))
            }));
        }
        rules
    }
}

/// The IP version of a packet, and whether the client or the server sent it. These determine the
/// offsets of the client and server addresses, so each combination has its own chains and maps.
#[derive(Clone, Copy, Debug)]
struct PacketKind {
    ip: IpVersion,
    sender: End,
}

impl PacketKind {
    const ALL: [Self; 4] = [
        Self {
            ip: IpVersion::V4,
            sender: End::Client,
        },
        Self {
            ip: IpVersion::V4,
            sender: End::Server,
        },
        Self {
            ip: IpVersion::V6,
            sender: End::Client,
        },
        Self {
            ip: IpVersion::V6,
            sender: End::Server,
        },
    ];

    /// Returns the name of a chain or map for this kind of packet, such as `ingress-4-to`.
    fn name(self, stem: &str) -> String {
        format!("{}-{}", self.ip.name(stem), self.sender.word())
    }

    /// Adds the elements by which a verdict map jumps from these addresses to a chain. Both names
    /// lack the suffix for the kind of packet.
    fn place_jumps(map: &str, chain: &str, addresses: &BTreeSet<IpAddr>, placed: &mut Placed) {
        for &address in addresses {
            for sender in End::ALL {
                let ip = IpVersion::of(address);
                let kind = Self { ip, sender };
                let jump = Element::Chain(address, kind.name(chain).into());
                placed.packets(kind.name(map), jump);
            }
        }
    }

    /// Returns the field with the client's or the server's address in a packet of this kind.
    fn address(self, end: End) -> Field {
        if end == self.sender {
            self.ip.source()
        } else {
            self.ip.destination()
        }
    }
}

/// One end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    Client,
    Server,
}

impl End {
    const ALL: [Self; 2] = [Self::Client, Self::Server];

    /// Returns the end of a connection that a policy applies to: the server for ingress, the client
    /// for egress.
    fn own(direction: Direction) -> Self {
        if direction == Direction::Ingress {
            Self::Server
        } else {
            Self::Client
        }
    }

    /// Returns the end of a connection that a rule's peers are matched against: the client for
    /// ingress (`from`), the server for egress (`to`).
    fn peer(direction: Direction) -> Self {
        if direction == Direction::Ingress {
            Self::Client
        } else {
            Self::Server
        }
    }

    /// Returns the chain name suffix: `to` for packets from the client, and `back` for packets from
    /// the server.
    fn word(self) -> &'static str {
        if self == Self::Client { "to" } else { "back" }
    }

    /// Returns the name of the chain that evaluates packets sent by this end: `ends-to` or
    /// `ends-back`.
    fn chain(self) -> String {
        format!("ends-{}", self.word())
    }

    /// Returns the field with this end's port in a packet sent by `sender`.
    fn port(self, sender: Self) -> Field {
        if self == sender { TH_SPORT } else { TH_DPORT }
    }
}

#[cfg(test)]
mod tests;
