//! Enforces network policies for the containers of this host, with nftables.
//!
//! This module compiles the policies that `weft-policy` has resolved into two parts of the
//! ruleset, which exist only while there is something to enforce. That in the `inet` table
//! dispatches each packet to the chains of its client and its server (see `chains`). That in the
//! `bridge` table drops frames that the other cannot evaluate (see `frames`). A third part closes
//! the port of every container that has no permit (see `permits` and `gateway`).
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

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use weft_nftables::field::{Field, TH_DPORT, TH_SPORT};
use weft_nftables::{Chain, Element, IpVersion, Name, Rule, RuleBuilder, Set, Table, state};
use weft_policy::{Direction, Policies};

use crate::drops::with_counters;
use crate::names::BridgeName;
use crate::{pipeline, ruleset};
pub use marks::Marks;
use networks::Layout;
pub use networks::{HostNetworks, PrivatePort};
pub use permits::{Grant, Permits};
use secondary::BridgePort;

mod aliases;
mod backends;
mod chains;
mod conditions;
pub(crate) mod denied;
mod frames;
pub(crate) mod gateway;
mod hairpin;
mod host;
mod icmp;
pub(crate) mod io;
mod marks;
mod midstream;
mod networks;
pub(crate) mod permits;
pub(crate) mod secondary;

/// The name prefix of the policies that admit the hosts which forward a VIP's clients. It cannot
/// collide with a user's policy, whose name has no spaces.
pub const VIP_EXEMPTION: &str = "published port ";

const EVALUATE: &str = "evaluate";
const BRIDGES: &str = "bridges";

/// A container whose policies this host enforces.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// All addresses of the container, including its addresses on other bridges.
    pub addresses: BTreeSet<IpAddr>,
    /// The container's ports on other bridges of this host.
    pub other_ports: Vec<BridgePort>,
    /// The container's indices in `Policies::endpoints`, one per policy source (Kubernetes or
    /// `weft policy apply`).
    pub endpoints: Vec<u32>,
}

/// The desired policy enforcement. The default enforces nothing.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Enforcement {
    /// The `inet` table.
    packets: Option<Table>,
    /// The `bridge` table.
    frames: Option<Table>,
    /// The endpoints that each selector's address set stands for, so that `move_address` can update
    /// the sets without compiling the policies again.
    members: Arc<conditions::SetMembers>,
    /// The host veths of the isolated containers.
    isolated: BTreeSet<String>,
    /// The ports, on any bridge, of those whose egress is isolated.
    senders: BTreeSet<String>,
    /// The host veths that need the rules: the isolated ones, and the ones on private networks.
    restricted: BTreeSet<String>,
    /// The sets of the private networks.
    layout: Arc<Layout>,
    bridge: BridgeName,
    marks: Marks,
    /// The permits; `None` if containers need none.
    permits: Option<Permits>,
    /// Whether the tables of the router's previous run stay in the kernel.
    is_inherited: bool,
    /// Whether its `bridge` table does.
    keeps_frames: bool,
    /// Whether a policy or a private network anywhere relies on this host's rules.
    is_protected: bool,
}

/// A container and its policy chains.
struct Isolated<'a> {
    /// The container's host veth, or `None` for a container on another host.
    port: Option<&'a str>,
    member: &'a Member,
    /// The names of the container's ingress and egress chains. A direction without a chain allows
    /// all connections.
    chains: BTreeMap<Direction, Name>,
}

impl<'a> Isolated<'a> {
    fn new(port: Option<&'a str>, member: &'a Member) -> Self {
        Self {
            port,
            member,
            chains: BTreeMap::new(),
        }
    }

    fn is_enforced(&self, direction: Direction) -> bool {
        self.chains.contains_key(&direction)
    }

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
    /// Builds the tables for the containers of this host, which `members` lists by host veth.
    ///
    /// `backends` are the VIP backends on other hosts. This host enforces their ingress policies on
    /// the connections that it forwards to them, because SNAT hides the client address from the
    /// backend's host.
    pub fn new(
        bridge: &BridgeName,
        networks: &HostNetworks,
        policies: &Policies,
        members: &BTreeMap<String, Member>,
        backends: &[Member],
        marks: &Marks,
    ) -> Self {
        let mut chains = chains::Chains::new(policies);
        let mut isolated: Vec<_> = members
            .iter()
            .map(|(port, one)| Isolated::new(Some(port), one))
            .collect();
        chains.assign(&mut isolated, Direction::Ingress);
        chains.assign(&mut isolated, Direction::Egress);

        let mut elsewhere: Vec<_> = backends
            .iter()
            .map(|one| Isolated::new(None, one))
            .collect();
        // A remote backend's egress policies are enforced by its own host.
        chains.assign(&mut elsewhere, Direction::Ingress);
        isolated.append(&mut elsewhere);
        isolated.retain(|one| !one.chains.is_empty());
        let layout = Layout::new(networks);
        if isolated.is_empty() && !layout.has_frames() {
            return Self::default();
        }

        let (mut chains, set_members) = chains.finish();
        let lookups = Lookups {
            has_networks: layout.has_packets(),
        };
        if lookups.has_networks {
            layout.add_to_packets(&mut chains, networks);
        }
        let ranges = &networks.cluster.ranges;
        let mut packets = (lookups.has_networks || !isolated.is_empty())
            .then(|| packets_table(bridge, ranges, members, &isolated, lookups, chains));
        let mut frames = frames::table(bridge, &isolated, networks, &layout);
        layout.fill(&networks.cluster, packets.as_mut(), &mut frames);

        let senders = isolated.iter();
        let senders = senders.filter(|one| one.is_enforced(Direction::Egress));
        let senders = senders
            .flat_map(Isolated::ports)
            .map(String::from)
            .collect();
        let ports = isolated.iter().filter_map(|one| one.port);
        let isolated: BTreeSet<String> = ports.map(str::to_owned).collect();
        let private = networks.private.keys();
        Self {
            packets,
            frames: Some(frames),
            members: Arc::new(set_members),
            restricted: isolated.iter().chain(private).cloned().collect(),
            isolated,
            senders,
            layout: Arc::new(layout),
            bridge: bridge.clone(),
            marks: marks.clone(),
            ..Self::default()
        }
    }

    /// Updates the sets for the address of a remote container, which now belongs to these
    /// `endpoints` of the policies that [`Self::new`] got. Returns how many sets have changed. If
    /// none has, `Arc::make_mut` is not called, so the tables are not cloned.
    pub fn move_address(self: &mut Arc<Self>, address: IpAddr, endpoints: &[u32]) -> usize {
        let element = Element::Address(address);
        let mut changed = 0;
        for (name, members) in Arc::clone(&self.members).iter() {
            let belongs = endpoints.iter().any(|endpoint| members.contains(endpoint));
            let is_outdated = self.packets.as_ref().is_some_and(|packets| {
                let set = &packets.sets[name];
                set.key == IpVersion::of(address).key()
                    && set.elements.contains(&element) != belongs
            });
            if !is_outdated {
                continue;
            }
            if let Some(packets) = &mut Arc::make_mut(self).packets
                && let Some(set) = packets.sets.get_mut(name)
            {
                changed += 1;
                if belongs {
                    set.elements.insert(element.clone());
                } else {
                    set.elements.remove(&element);
                }
            }
        }
        changed
    }

    /// Whether both would write the same rules, sets and permits.
    pub fn has_same_tables(&self, other: &Self) -> bool {
        self.packets == other.packets
            && self.frames == other.frames
            && self.permits == other.permits
    }

    /// Closes every container port that `permits` does not list.
    #[must_use]
    pub fn with_permits(self, permits: Option<Permits>) -> Self {
        Self { permits, ..self }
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

    pub(crate) fn senders(&self) -> &BTreeSet<String> {
        &self.senders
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
    pub fn permits(&self) -> Option<&Permits> {
        self.permits.as_ref()
    }

    /// Whether the host has any policy table.
    pub fn has_tables(&self) -> bool {
        !self.is_empty() || self.permits.is_some()
    }

    /// Returns the `inet` table to write, with a fresh conntrack mark for cached verdicts. `None`
    /// if there is nothing to enforce.
    pub fn packets_to_write(&self) -> Option<Table> {
        let packets = self.packets.as_ref()?;
        self.marks.renew();
        Some(self.marks.add_to(packets, &self.bridge))
    }

    /// Whether no rule evaluates packets. Ports without a permit may still be closed.
    pub fn is_empty(&self) -> bool {
        self.packets.is_none() && !self.is_inherited
    }

    /// Whether policies isolate the container with this host veth. If so, attaching it requires the
    /// policy tables.
    pub fn isolates(&self, host_veth: &str) -> bool {
        self.isolated.contains(host_veth)
    }

    /// How many containers of this host are isolated.
    pub fn count(&self) -> usize {
        self.isolated.len()
    }

    /// Returns the `inet` part. It keeps its conntrack mark only if the table in the kernel has it
    /// already.
    pub(crate) fn packets_part(&self, found: Option<&Table>) -> Option<Table> {
        let packets = self.packets.as_ref()?;
        // Fast path: if a static set differs, the part has changed and the full diff is not needed.
        let is_found = |(name, set): (&String, &Set)| {
            let known = found.and_then(|found| found.sets.get(name));
            known.is_some_and(|known| set.is_dynamic() || known.elements == set.elements)
        };
        if packets.sets.iter().all(is_found) {
            let part = self.marks.add_to(packets, &self.bridge);
            let parts = vec![(pipeline::POLICY_FORWARD, Some(part.clone()))];
            if ruleset::plan(pipeline::PACKETS, parts, found).is_empty() {
                return Some(part);
            }
        }
        self.packets_to_write()
    }

    /// Returns the `bridge` part.
    pub(crate) fn frames_part(&self) -> Option<Table> {
        self.frames.clone()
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
        Some(permits::table(
            wanted,
            &self.restricted,
            grant,
            bridge,
            found.as_ref(),
        ))
    }

    /// Returns the part with the permits on Docker's gateway bridge, as far as `grant` allows.
    pub(crate) fn gateway_part(&self, grant: Grant, found: Option<&Table>) -> Option<Table> {
        let wanted = self.permits.as_ref()?.gateway.as_ref()?;
        let found = ruleset::part(found, pipeline::GATEWAY_PERMITS_IN);
        Some(gateway::part(
            wanted,
            &self.restricted,
            grant,
            found.as_ref(),
        ))
    }
}

/// Builds the `inet` table by adding the stages, maps and sets to `table`, which holds the
/// per-container chains.
fn packets_table(
    bridge: &BridgeName,
    ranges: &[IpNet],
    members: &BTreeMap<String, Member>,
    isolated: &[Isolated<'_>],
    lookups: Lookups,
    mut table: Table,
) -> Table {
    let mut forward = vec![
        Rule::new("another network")
            .iifname_not_in(BRIDGES)
            .oifname_not_in(BRIDGES)
            .accept(),
    ];
    forward.extend(aliases::add_to(&mut table, members));
    forward.push(Rule::new("no cached verdict").jump(EVALUATE));
    pipeline::POLICY_FORWARD.add_to(&mut table, forward);
    table.add_set(BRIDGES, bridges(bridge, isolated));

    table.add_chain(EVALUATE, Chain::regular(evaluate()));
    for sender in End::ALL {
        let mut rules = lookups.rules(Direction::Egress, sender);
        rules.extend(lookups.rules(Direction::Ingress, sender));
        table.add_chain(sender.chain(), Chain::regular(rules));
    }
    for kind in PacketKind::ALL {
        for direction in Direction::ALL {
            table.add_set(
                kind.name(direction.as_str()),
                map(isolated, direction, kind),
            );
            denied::add_to(&mut table, direction, kind);
        }
    }
    for ip in IpVersion::ALL {
        table.add_set(ip.name("itself"), itself(isolated, ip));
    }
    hairpin::add_to(&mut table);
    icmp::add_to(&mut table, ranges, lookups);
    midstream::add_to(&mut table, lookups);

    let mut output = host::add_to(&mut table, isolated);
    if isolated.iter().any(|one| one.port.is_none()) {
        output.push(
            Rule::new("to a VIP's backend on another host")
                .ct_label(pipeline::FORWARDED)
                .with(is_from_client)
                .jump(&End::Client.chain()),
        );
    }
    output.extend(ipvs_rules());
    pipeline::POLICY_OUTPUT.add_to(&mut table, output);
    with_counters(table)
}

/// Returns the rules of the chain `evaluate`, which dispatch on the kind of packet.
fn evaluate() -> Vec<Rule> {
    let mut rules = hairpin::dispatch_rules();
    rules.extend(icmp::dispatch_rules());
    rules.extend(midstream::dispatch_rules());
    rules.push(Rule::new("reply").ct_reply().goto(&End::Server.chain()));
    rules.push(Rule::new("to the server").goto(&End::Client.chain()));
    rules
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

/// Builds the verdict map from container addresses to chains. If two containers share an address,
/// the last one wins.
fn map(isolated: &[Isolated<'_>], direction: Direction, kind: PacketKind) -> Set {
    let mut names = BTreeMap::<_, Name>::new();
    let mut chains = BTreeMap::new();
    for one in isolated {
        let Some(chain) = one.chains.get(&direction) else {
            continue;
        };
        let name = names.entry(chain);
        let name = name.or_insert_with(|| kind.name(chain).into());
        for address in &one.member.addresses {
            if IpVersion::of(*address) == kind.ip {
                chains.insert(*address, name.clone());
            }
        }
    }
    let elements = chains
        .into_iter()
        .map(|(address, chain)| Element::Chain(address, chain));
    Set::chains(kind.ip.key(), elements.collect())
}

/// Returns the keys of the `inet` table's ingress maps for policies.
pub(crate) fn isolated_addresses(table: &Table) -> impl Iterator<Item = IpAddr> {
    keys(table, Direction::Ingress.as_str().to_owned())
}

/// Returns the keys of its ingress maps for private networks.
pub(crate) fn private_addresses(table: &Table) -> impl Iterator<Item = IpAddr> {
    keys(table, networks::map(Direction::Ingress))
}

fn keys(table: &Table, map: String) -> impl Iterator<Item = IpAddr> {
    let names = PacketKind::ALL.into_iter().map(move |kind| kind.name(&map));
    let maps = names.filter_map(|name| table.sets.get(&name));
    let elements = maps.flat_map(|map| map.elements.iter());
    elements.filter_map(|element| {
        let Element::Chain(address, _) = element else {
            return None;
        };
        Some(address)
    })
}

/// Returns a set of bridge names: the Weft bridge, and every other bridge on which an isolated
/// container has a port.
fn bridges(ours: &BridgeName, isolated: &[Isolated<'_>]) -> Set {
    let others = isolated
        .iter()
        .flat_map(|one| &one.member.other_ports)
        .map(|port| port.bridge.as_str());
    Set::interfaces(others.chain([ours.as_str()]))
}

/// Builds a set with the pairs of addresses between which an isolated container reaches itself.
/// Through DNAT, it may leave by one bridge and return by another.
fn itself(isolated: &[Isolated<'_>], ip: IpVersion) -> Set {
    let mut pairs = Vec::new();
    for Isolated { member, .. } in isolated {
        let others: BTreeSet<IpAddr> = member
            .other_ports
            .iter()
            .flat_map(|port| &port.addresses)
            .copied()
            .collect();
        pairs.extend(member.addresses.iter().map(|address| (*address, *address)));
        for own in member.addresses.difference(&others) {
            for other in &others {
                pairs.extend([(*own, *other), (*other, *own)]);
            }
        }
    }
    let element = |pair| match (ip, pair) {
        (IpVersion::V4, (IpAddr::V4(from), IpAddr::V4(to))) => Some(Element::Ipv4Pair(from, to)),
        (IpVersion::V6, (IpAddr::V6(from), IpAddr::V6(to))) => Some(Element::Ipv6Pair(from, to)),
        _ => None,
    };
    Set::new(ip.pair(), pairs.into_iter().filter_map(element).collect())
}

/// Returns the `output` chain's rules for packets that IPVS forwards. Replies need no rules there,
/// because IPVS sends them through the `forward` hook.
fn ipvs_rules() -> Vec<Rule> {
    vec![
        Rule::new("from this host").fib_saddr_local().accept(),
        Rule::new("forwarded by IPVS")
            .with(is_from_client)
            .jump(&End::Client.chain()),
    ]
}

/// Matches the packets that the client of a connection sends, but no ICMP errors about it.
fn is_from_client(rule: RuleBuilder) -> RuleBuilder {
    rule.ct_state(state::NEW | state::ESTABLISHED).ct_original()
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
