//! The table that judges packets.
//!
//! ```text
//! map egress-4-to    { type ipv4_addr : verdict }     the address of each isolated container and the chain that judges what
//! map ingress-4-to   …                                it sends to servers, or what clients send to it
//! map egress-4-back  …                                the same for the answers of servers, and for answers to clients
//! map ingress-4-back …                                (and four more maps for IPv6)
//!
//! set current { type mark }                           one element: the version of these policies
//!
//! chain forward {
//!   type filter hook forward priority 0; policy accept;
//!   ct state new,established ct mark <version> accept                                 allowed before
//!   jump judge
//!   iifname <bridge> oifname <bridge> ct mark 0 ct mark set <version>
//!   iifname <bridge> oifname <bridge> ct mark & 0xf0000000 == 0x70000000 ct mark set <version>
//!   ct mark & 0xf0000000 == 0x70000000 ct mark != @current jump judge                 others came meanwhile
//! }
//! chain output {
//!   type filter hook output priority 0; policy accept;
//!   fib saddr type local accept
//!   ct state new,established ct direction original jump ends-to                       IPVS passes it on
//! }
//! chain judge {
//!   iifname != @bridges oifname != @bridges accept    ours, and others on which isolated containers are
//!   icmpv6 ct state untracked accept                  neighbour discovery
//!   icmp ct state related goto error-4                errors about connections (see `icmp`)
//!   ct label 127 goto doubt                           nobody knows who has begun it (see `doubt`)
//!   ct direction reply goto ends-back
//!   goto ends-to
//! }
//! chain ends-to {
//!   ip saddr vmap @egress-4-to
//!   ip daddr vmap @ingress-4-to
//! }
//! chain ends-back {
//!   ip daddr vmap @egress-4-back
//!   ip saddr vmap @ingress-4-back
//! }
//! chain refuse-4-to {                                 every rule that denies a connection continues here
//!   …                                                 notes who was refused (see `refused`)
//!   drop
//! }
//! ```
//!
//! **Every connection is judged** again after each change, also an established one. So a new policy ends the connections that it
//! forbids, and nothing else has to be told. A packet from the server is judged like one from the client: may this client
//! connect to this server? The two look-ups cost the same with one policy and with a thousand.
//!
//! **What was allowed** gets the version as its mark, and its other packets pass with the first rule. Each change and each repair has a
//! version of its own, so the old marks say nothing after it. Marks that others give to connections stay.
//!
//! **A change can come while a packet is judged.** The kernel then finishes this packet with the old rules, but looks into the new sets,
//! and this mixture may allow what neither would. The packet gets the old mark, which is not in `@current` any more, so the last rule
//! has it judged again.
//!
//! **Services.** This hook comes after destinations were translated and before sources are, in both directions. So a packet shows
//! the containers that talk to each other, and not the address of a service. IPVS takes another way: the host receives what a client
//! sends to a service, and sends it on as if it were its own, but with the client's address. The chain `output` judges that.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weft_nftables::words::{Hook, IpVersion, accept, goto, is, rule, take};
use weft_nftables::{Chain, Element, Expression, Header, Key, Meta, Rule, Set, Table, Tracked, state};
use weft_policy::Direction;

use super::{Isolated, doubt, icmp, refused};
use crate::names::BridgeName;

/// `NF_IP_PRI_FILTER`.
const PRIORITY: i32 = 0;
pub(super) const FORWARD: &str = "forward";
const JUDGE: &str = "judge";
pub(super) const BRIDGES: &str = "bridges";
pub(super) const CURRENT: &str = "current";
/// Our marks have these first four bits, by which they are told from those of others.
const OUR_MARKS: u32 = 0x7000_0000;
const OUR_MARKS_MASK: u32 = 0xf000_0000;

/// Completes a table that has the chains of these containers.
pub(super) fn table(bridge: &BridgeName, isolated: &[Isolated<'_>], mut table: Table, version: u64) -> Table {
    table.sets.insert(BRIDGES.to_owned(), bridges(bridge, isolated));
    add_chain(&mut table, JUDGE, judge());
    for way in PacketDirection::ALL {
        let rules = [look_up(Direction::Egress, way), look_up(Direction::Ingress, way)].concat();
        add_chain(&mut table, &way.chain(), rules);
    }
    for kind in PacketKind::ALL {
        for direction in Direction::ALL {
            table.sets.insert(kind.name(direction.as_str()), map(isolated, direction, kind));
        }
        let mut rules = refused::note(&mut table, kind);
        rules.push(rule("refused", vec![Expression::Drop]));
        add_chain(&mut table, &kind.name("refuse"), rules);
    }
    for ip in IpVersion::ALL {
        table.sets.insert(ip.name("itself"), itself(isolated, ip));
    }
    icmp::add_to(&mut table);
    doubt::add_to(&mut table, isolated);
    table.chains.insert("output".to_owned(), Hook::Output.filter(PRIORITY, passed_on()));
    with_version(table, bridge, version)
}

/// Adds or replaces the parts of the table that depend on the version.
pub(super) fn with_version(mut table: Table, bridge: &BridgeName, version: u64) -> Table {
    let mark = OUR_MARKS | u32::try_from(version & u64::from(!OUR_MARKS_MASK)).expect("28 bits");
    table.sets.insert(CURRENT.to_owned(), Set::new(Key::Mark, BTreeSet::from([Element::Mark(mark)])));
    table.chains.insert(FORWARD.to_owned(), Hook::Forward.filter(PRIORITY, forward(bridge, mark)));
    table
}

/// The rules of the chain `forward`. Only connections between containers get a mark: others may be routed by it.
fn forward(bridge: &BridgeName, mark: u32) -> Vec<Rule> {
    let bytes = |number: u32| number.to_ne_bytes().to_vec();
    let has = |mark: u32| vec![Expression::Tracked(Tracked::Mark), Expression::Is(bytes(mark))];
    let has_ours = || {
        let first = Expression::Masked(bytes(OUR_MARKS_MASK));
        vec![Expression::Tracked(Tracked::Mark), first, Expression::Is(bytes(OUR_MARKS))]
    };
    let is_old = vec![Expression::Tracked(Tracked::Mark), Expression::NotIn(CURRENT.to_owned())];
    let judge = || vec![Expression::Jump(JUDGE.to_owned())];
    let between = interfaces(&Expression::Is(padded(bridge)));
    let write = vec![Expression::Value(bytes(mark)), Expression::Track(Tracked::Mark)];
    let allowed = |before| rule("allowed", [between.clone(), before, write.clone()].concat());
    let known = [is_state(state::NEW | state::ESTABLISHED), has(mark), vec![Expression::Accept]];
    vec![
        rule("allowed before", known.concat()),
        rule("not known yet", judge()),
        allowed(has(0)),
        allowed(has_ours()),
        rule("others came meanwhile", [has_ours(), is_old, judge()].concat()),
    ]
}

/// The rules of the chain `judge`, which find out what kind of packet this is.
fn judge() -> Vec<Rule> {
    let elsewhere = accept("another network", interfaces(&Expression::NotIn(BRIDGES.to_owned())));
    let [to, back] = PacketDirection::ALL.map(|way| goto(&way.chain()));
    let answer = rule("an answer", vec![Expression::Tracked(Tracked::Direction), is(&[1]), back]);
    [vec![elsewhere], icmp::sort_out(), doubt::sort_out(), vec![answer, rule("to the server", vec![to])]]
        .concat()
}

/// The rules that find the chain of the client (egress) or of the server (ingress) by its address.
pub(super) fn look_up(direction: Direction, way: PacketDirection) -> [Rule; 2] {
    IpVersion::ALL.map(|ip| {
        let (kind, name) = (PacketKind { ip, way }, direction.as_str());
        ip.restrict(rule(name, vec![kind.address(End::own(direction)), Expression::ChainOf(kind.name(name))]))
    })
}

/// From each address of a container to its chain. An address has one chain, also if two containers should have the same.
fn map(isolated: &[Isolated<'_>], direction: Direction, kind: PacketKind) -> Set {
    let mut chains = BTreeMap::new();
    for one in isolated {
        let Some(chain) = one.chains.get(&direction) else { continue };
        for address in one.member.addresses.iter().filter(|address| IpVersion::of(**address) == kind.ip) {
            chains.insert(*address, kind.name(chain));
        }
    }
    Set::chains(kind.ip.key(), chains.into_iter().map(|(address, to)| Element::Chain(address, to)).collect())
}

/// Our bridge, and the others on which isolated containers are.
fn bridges(ours: &BridgeName, isolated: &[Isolated<'_>]) -> Set {
    let others = isolated.iter().flat_map(|one| &one.member.other_ports).map(|port| port.bridge.clone());
    Set::new(Key::Interface, others.chain([ours.to_string()]).map(Element::Interface).collect())
}

/// The addresses of isolated containers, each as a pair with itself.
fn itself(isolated: &[Isolated<'_>], ip: IpVersion) -> Set {
    let addresses = isolated.iter().flat_map(|one| &one.member.addresses);
    let pair = |address: &IpAddr| match (ip, address) {
        (IpVersion::V4, IpAddr::V4(four)) => Some(Element::Ipv4Pair(*four, *four)),
        (IpVersion::V6, IpAddr::V6(six)) => Some(Element::Ipv6Pair(*six, *six)),
        _ => None,
    };
    Set::new(ip.pair(), addresses.filter_map(pair).collect())
}

/// The name of the bridge as the kernel compares it.
fn padded(bridge: &BridgeName) -> Vec<u8> {
    let mut name = bridge.as_str().as_bytes().to_vec();
    name.resize(16, 0);
    name
}

/// The rules of the chain `output`. Answers need none, because IPVS lets them pass the chain `forward`.
fn passed_on() -> Vec<Rule> {
    let to_server = vec![
        Expression::Tracked(Tracked::Direction),
        Expression::Is(vec![0]),
        Expression::Jump(PacketDirection::To.chain()),
    ];
    vec![
        rule("from this host", vec![Expression::SourceKind, Expression::this_host(), Expression::Accept]),
        rule("passed on by IPVS", [is_state(state::NEW | state::ESTABLISHED), to_server].concat()),
    ]
}

/// Holds when both interfaces, by which a packet comes and goes, meet a condition.
fn interfaces(condition: &Expression) -> Vec<Expression> {
    let both = [Meta::InterfaceIn, Meta::InterfaceOut];
    both.map(|interface| [Expression::Meta(interface), condition.clone()]).concat()
}

/// Holds for packets in one of these states.
pub(super) fn is_state(states: u32) -> Vec<Expression> {
    let mask = Expression::Masked(states.to_ne_bytes().to_vec());
    vec![Expression::Tracked(Tracked::State), mask, Expression::IsNot(vec![0; 4])]
}

/// Adds a chain that packets enter only from other chains.
pub(super) fn add_chain(table: &mut Table, name: &str, rules: Vec<Rule>) {
    table.chains.insert(name.to_owned(), Chain { base: None, rules });
}

/// A kind of packet. Each has the two ends of its connection at other places, so each has chains and maps of its own.
#[derive(Clone, Copy, Debug)]
pub(super) struct PacketKind {
    pub(super) ip: IpVersion,
    pub(super) way: PacketDirection,
}

impl PacketKind {
    pub(super) const ALL: [Self; 4] = [
        Self { ip: IpVersion::V4, way: PacketDirection::To },
        Self { ip: IpVersion::V4, way: PacketDirection::Back },
        Self { ip: IpVersion::V6, way: PacketDirection::To },
        Self { ip: IpVersion::V6, way: PacketDirection::Back },
    ];

    /// The name of a chain or a map for this kind, such as `ingress-4-to`.
    pub(super) fn name(self, stem: &str) -> String {
        format!("{}-{}", self.ip.name(stem), self.way.word())
    }

    /// Takes the address of one end.
    pub(super) fn address(self, end: End) -> Expression {
        if end == self.way.sender() { self.ip.source() } else { self.ip.destination() }
    }
}

/// Which way a packet goes on its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PacketDirection {
    /// To the server.
    To,
    /// Back to the client.
    Back,
}

impl PacketDirection {
    pub(super) const ALL: [Self; 2] = [Self::To, Self::Back];

    pub(super) fn word(self) -> &'static str {
        if self == Self::To { "to" } else { "back" }
    }

    /// The name of the chain that judges both ends of the connection.
    pub(super) fn chain(self) -> String {
        format!("ends-{}", self.word())
    }

    fn sender(self) -> End {
        if self == Self::To { End::Client } else { End::Server }
    }

    /// Takes the port of one end.
    pub(super) fn port(self, end: End) -> Expression {
        take(Header::Transport, if end == self.sender() { 0 } else { 2 }, 2)
    }
}

/// One end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    Client,
    Server,
}

impl End {
    /// The end that a policy selects, for its rules of this direction.
    pub(super) fn own(direction: Direction) -> Self {
        if direction == Direction::Ingress { Self::Server } else { Self::Client }
    }

    /// The end that these rules name.
    pub(super) fn peer(direction: Direction) -> Self {
        if direction == Direction::Ingress { Self::Client } else { Self::Server }
    }
}
