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
//!   icmp ct state related goto error-4                errors about connections (and the same for IPv6)
//!   ct state new tcp flags & (syn|ack) != syn ct label set 127
//!   ct state new meta l4proto @young sport 0-32767 dport 32768-65535 ct label set 127
//!   ct label 127 goto doubt                           the rules of both chains below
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
//! ```
//!
//! **Every connection is judged** again after each change, also an established one. So a new policy ends the connections that it
//! forbids, and nothing else has to be told. An answer is judged by the question that it answers: may its receiver have this
//! connection to its sender? The two look-ups cost the same with one policy and with a thousand.
//!
//! **What was allowed** gets the version as its mark, and its other packets pass with the first rule. Each change and each repair has a
//! version of its own, so the old marks say nothing after it. Marks that others give to connections stay.
//!
//! **A change can come while a packet is judged.** The kernel then goes on with the rules of before, but finds the elements of now. So the
//! packet can be allowed by a mixture of both. The mark that it gets is the old one, which is worth nothing any more, and the last rule
//! has it judged again.
//!
//! **Services.** This hook comes after destinations were translated and before sources are, in both directions. So a packet shows
//! the containers that talk to each other, and not the address of a service. IPVS takes another way: the host receives what a client
//! sends to a service, and sends it on as if it were its own, but with the client's address. The chain `output` judges that.
//!
//! **Connections in doubt.** If the kernel has not seen a connection begin, it takes the sender of the next packet for the client.
//! Ports prove nothing, because a client chooses its own. So such a connection gets a label, and must be allowed whichever end
//! has begun it. Only a container that policies allow to be reached at a port below 32768 is believed to be the server. UDP
//! shows no beginning: there, what looks like an answer is in doubt, and only in the first seconds of the table (`@young`).
//!
//! **ICMP errors** pass if they come from the other end of their connection or through this host, or say that a packet was too big,
//! which any router on the way may do. Others are judged like a ping.

use std::collections::{BTreeMap, BTreeSet};

use weft_nftables::words::Hook;
use weft_nftables::{Base, Chain, Element, Expression, Header, Key, Meta, Rule, Set, Table, Tracked, state};

use super::chains::{Chains, End, Ip, PacketDirection, full_name};
use super::conditions::port;
use super::{Isolated, refused};
use crate::names::BridgeName;

/// `NF_INET_FORWARD` and `NF_IP_PRI_FILTER`.
const FORWARD: u32 = 2;
const PRIORITY: i32 = 0;
/// `IPPROTO_ICMP`, `IPPROTO_TCP`, `IPPROTO_UDP` and `IPPROTO_ICMPV6`.
const ICMP: u8 = 1;
const TCP: u8 = 6;
const UDP: u8 = 17;
const ICMPV6: u8 = 58;
/// The flags "SYN" and "ACK" in the fourteenth byte of a TCP header.
const SYN: u8 = 2;
const ACK: u8 = 16;
/// For how many pairs of addresses ICMP errors are recognised in one second.
const ERRORS: u32 = Set::GROWING;
/// The first port that clients use (`net.ipv4.ip_local_port_range`).
const CLIENT_PORTS: u16 = 32_768;
/// How many seconds connections are looked for that are older than the table.
const YOUNG: u64 = 10;
/// The label of connections of which nobody knows who has begun them.
const IN_DOUBT: [u8; 16] = [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x80];
const FORWARD_CHAIN: &str = "forward";
const JUDGE: &str = "judge";
const DOUBT: &str = "doubt";
const BRIDGES: &str = "bridges";
const CURRENT: &str = "current";
/// Our marks have these first four bits, by which they are told from those of others.
const OUR_MARKS: u32 = 0x7000_0000;
const OUR_MARKS_MASK: u32 = 0xf000_0000;

/// The table for these containers, with the chains that judge them.
pub(super) fn table(
    bridge: &BridgeName,
    isolated: &[Isolated<'_>],
    judges: Chains<'_>,
    version: u64,
) -> Table {
    let Chains { mut chains, mut conditions, .. } = judges;
    let mut add = |name: &str, rules| chains.insert(name.to_owned(), Chain { base: None, rules });
    add(JUDGE, judge());
    let mut doubt = Vec::new();
    for way in PacketDirection::ALL {
        add(&ends(way), [look_up(End::Client, way), look_up(End::Server, way)].concat());
        let servers = Ip::ALL.map(|ip| {
            let guarded = isolated.iter().filter(|one| one.ingress.is_some() && one.egress.is_some());
            is_server(
                ip,
                way,
                conditions.addresses("both-ways", ip, guarded.flat_map(|one| &one.member.addresses)),
            )
        });
        let as_client = format!("{DOUBT}-{}", way.word());
        add(&as_client, [servers, look_up(End::Client, way)].concat());
        doubt.extend(look_up(End::Server, way));
        doubt.push(rule("egress", vec![Expression::Jump(as_client)]));
    }
    add(DOUBT, doubt);
    let mut sets = conditions.sets;
    let others = isolated.iter().flat_map(|one| &one.member.other_ports).map(|port| port.bridge.clone());
    let bridges = others.chain([bridge.to_string()]).map(Element::Interface).collect();
    sets.insert(BRIDGES.to_owned(), Set::new(Key::Interface, bridges));
    for ip in Ip::ALL {
        add(&errors_name(ip), errors(ip));
        sets.insert(errors_name(ip), Set::dynamic(ip.pair(), 1, ERRORS));
        for way in PacketDirection::ALL {
            for (end, name) in [(End::Client, "egress"), (End::Server, "ingress")] {
                sets.insert(full_name(name, ip, way), map(isolated, end, ip, way));
            }
        }
        sets.insert(ip.itself_set(), itself(isolated, ip));
    }
    chains.insert("output".to_owned(), Hook::Output.filter(PRIORITY, passed_on()));
    let young =
        Set { elements: BTreeSet::from([Element::Protocol(UDP)]), ..Set::dynamic(Key::Protocol, YOUNG, 1) };
    sets.insert("young".to_owned(), young);
    let mut table = Table { flags: 0, chains, sets };
    refused::add_to(&mut table);
    with_version(table, bridge, version)
}

/// Adds or replaces the parts of the table that depend on the version.
pub(super) fn with_version(table: Table, bridge: &BridgeName, version: u64) -> Table {
    let Table { mut chains, mut sets, .. } = table;
    let base =
        Base { kind: "filter".to_owned(), hook: FORWARD, device: None, priority: PRIORITY, accepts: true };
    let mark = OUR_MARKS | u32::try_from(version & u64::from(!OUR_MARKS_MASK)).expect("28 bits");
    sets.insert(CURRENT.to_owned(), Set::new(Key::Mark, BTreeSet::from([Element::Mark(mark)])));
    let rules = marking(bridge, mark);
    chains.insert(FORWARD_CHAIN.to_owned(), Chain { base: Some(base), rules });
    Table { flags: 0, chains, sets }
}

/// Whether a table marks connections with this version.
pub(super) fn has_version(table: &Table, bridge: &BridgeName, version: u64) -> bool {
    let wanted = with_version(Table::default(), bridge, version);
    table.chains.get(FORWARD_CHAIN) == wanted.chains.get(FORWARD_CHAIN)
        && table.sets.get(CURRENT) == wanted.sets.get(CURRENT)
}

/// Whether both tables judge connections in the same way, whatever their versions.
pub(super) fn judge_alike(one: &Table, other: &Table) -> bool {
    fn chains(table: &Table) -> impl Iterator<Item = impl PartialEq> {
        table.chains.iter().filter(|(name, _)| *name != FORWARD_CHAIN)
    }
    fn sets(table: &Table) -> impl Iterator<Item = impl PartialEq> {
        let sets = table.sets.iter().filter(|(name, _)| *name != CURRENT);
        sets.map(|(name, set)| (name, set.kind(), (!set.is_dynamic()).then_some(&set.elements)))
    }
    one.flags == other.flags && chains(one).eq(chains(other)) && sets(one).eq(sets(other))
}

/// The rules of the chain `forward`. Only connections between containers get a mark: others may be routed by it.
fn marking(bridge: &BridgeName, mark: u32) -> Vec<Rule> {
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

/// The rules of the chain `output`. Answers need none, because IPVS lets them pass the chain `forward`.
fn passed_on() -> Vec<Rule> {
    let to_server = vec![
        Expression::Tracked(Tracked::Direction),
        Expression::Is(vec![0]),
        Expression::Jump(ends(PacketDirection::To)),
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

/// From each address of a container to its chain.
fn map(isolated: &[Isolated<'_>], end: End, ip: Ip, way: PacketDirection) -> Set {
    let chains = isolated.iter().filter_map(|one| {
        let chain = if end == End::Client { &one.egress } else { &one.ingress };
        Some((one, full_name(chain.as_ref()?, ip, way)))
    });
    let elements = chains.flat_map(|(one, chain)| {
        let addresses = one.member.addresses.iter().filter(|address| ip.is_of(address));
        addresses.map(move |address| (*address, chain.clone()))
    });
    // A map has one chain for an address, also if two containers should have the same.
    let elements: BTreeMap<_, _> = elements.collect();
    Set::chains(
        ip.key(),
        elements.into_iter().map(|(address, chain)| Element::Chain(address, chain)).collect(),
    )
}

/// The addresses of isolated containers, each as a pair with itself.
fn itself(isolated: &[Isolated<'_>], ip: Ip) -> Set {
    let addresses = isolated.iter().flat_map(|one| &one.member.addresses);
    let pair = |address: &std::net::IpAddr| match (ip, address) {
        (Ip::V4, std::net::IpAddr::V4(four)) => Some(Element::Ipv4Pair(*four, *four)),
        (Ip::V6, std::net::IpAddr::V6(six)) => Some(Element::Ipv6Pair(*six, *six)),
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

/// The rules of the chain `judge`, which find out what kind of packet this is.
fn judge() -> Vec<Rule> {
    let accept = || vec![Expression::Accept];
    let goto = |chain: &str| vec![Expression::Goto(chain.to_owned())];
    let error = |protocol, ip| {
        rule(
            "about a connection",
            [is_protocol(protocol), is_state(state::RELATED), goto(&errors_name(ip))].concat(),
        )
    };
    let label = || vec![Expression::Value(IN_DOUBT.to_vec()), Expression::Track(Tracked::Labels)];
    let no_beginning = vec![field(13, 1), Expression::Masked(vec![SYN | ACK]), Expression::IsNot(vec![SYN])];
    let young = vec![Expression::Meta(Meta::Protocol), Expression::In("young".to_owned())];
    let labelled = vec![
        Expression::Tracked(Tracked::Labels),
        Expression::Masked(IN_DOUBT.to_vec()),
        Expression::IsNot(vec![0; 16]),
    ];
    let answer = vec![Expression::Tracked(Tracked::Direction), Expression::Is(vec![1])];
    vec![
        rule("another network", [interfaces(&Expression::NotIn(BRIDGES.to_owned())), accept()].concat()),
        rule("about a neighbour", [is_protocol(ICMPV6), is_state(state::UNTRACKED), accept()].concat()),
        error(ICMP, Ip::V4),
        error(ICMPV6, Ip::V6),
        rule("an older connection", [is_state(state::NEW), is_protocol(TCP), no_beginning, label()].concat()),
        rule(
            "an older flow",
            [is_state(state::NEW), young, ports_are_reversed(PacketDirection::To), label()].concat(),
        ),
        rule("either end may have begun", [labelled, goto(DOUBT)].concat()),
        rule("an answer", [answer, goto(&ends(PacketDirection::Back))].concat()),
        rule("to the server", goto(&ends(PacketDirection::To))),
    ]
}

/// Holds if the supposed client has the port of a server, and the supposed server that of a client.
fn ports_are_reversed(way: PacketDirection) -> Vec<Expression> {
    let [below, first] = [CLIENT_PORTS - 1, CLIENT_PORTS].map(|port| port.to_be_bytes().to_vec());
    vec![
        port(End::Client, way),
        Expression::AtMost(below),
        port(End::Server, way),
        Expression::AtLeast(first),
    ]
}

/// Does not judge a container as a client if it looks like the server, and policies judge it as one (it is in the set).
fn is_server(ip: Ip, way: PacketDirection, set: String) -> Rule {
    let guarded = vec![ip.address(End::Client, way), Expression::In(set), Expression::Return];
    rule("it is the server", [is_family(ip), ports_are_reversed(way), guarded].concat())
}

/// The name of the chain for ICMP errors, and of its set.
fn errors_name(ip: Ip) -> String {
    format!("error-{}", ip.number())
}

/// The rules for ICMP errors. The kernel cannot compare two addresses, so one is put into a set, and the other is looked up.
/// No error returns from here, because its connection would then be marked as allowed.
fn errors(ip: Ip) -> Vec<Rule> {
    // The type and the code of "too big" (RFC 792, RFC 4443).
    let too_big = if ip == Ip::V4 { vec![3, 4] } else { vec![2, 0] };
    let sender = vec![
        ip.address(End::Client, PacketDirection::To),
        ip.with_destination(),
        Expression::In(errors_name(ip)),
        Expression::Accept,
    ];
    let other_end = |reply: bool| {
        let direction = vec![Expression::Tracked(Tracked::Direction), Expression::Is(vec![u8::from(reply)])];
        let source = Expression::TrackedSource { reply, ipv6: ip == Ip::V6 };
        let remember = vec![source, ip.with_destination(), Expression::Remember(errors_name(ip))];
        rule("the other end", [direction, is_family(ip), remember].concat())
    };
    vec![
        rule(
            "through this host",
            vec![
                Expression::Meta(Meta::InterfaceIn),
                Expression::NotIn(BRIDGES.to_owned()),
                Expression::Accept,
            ],
        ),
        rule("too big", vec![field(0, 2), Expression::Is(too_big), Expression::Accept]),
        other_end(false),
        other_end(true),
        rule("from the other end", [is_family(ip), sender].concat()),
        rule("from somebody else", vec![Expression::Jump(ends(PacketDirection::To))]),
        rule("allowed", vec![Expression::Accept]),
    ]
}

/// The name of the chain that judges both ends of a connection.
fn ends(way: PacketDirection) -> String {
    format!("ends-{}", way.word())
}

/// Finds the chain for one end of a connection.
fn look_up(end: End, way: PacketDirection) -> [Rule; 2] {
    let name = if end == End::Client { "egress" } else { "ingress" };
    Ip::ALL.map(|ip| {
        let chain = vec![ip.address(end, way), Expression::ChainOf(full_name(name, ip, way))];
        rule(name, [is_family(ip), chain].concat())
    })
}

fn field(offset: u32, length: u32) -> Expression {
    Expression::Payload { header: Header::Transport, offset, length }
}

/// Compares with `NFPROTO_IPV4` or `NFPROTO_IPV6`.
pub(super) fn is_family(ip: Ip) -> Vec<Expression> {
    vec![Expression::Meta(Meta::Family), Expression::Is(vec![if ip == Ip::V4 { 2 } else { 10 }])]
}

fn is_protocol(protocol: u8) -> Vec<Expression> {
    vec![Expression::Meta(Meta::Protocol), Expression::Is(vec![protocol])]
}

/// Holds for packets in one of these states.
fn is_state(states: u32) -> Vec<Expression> {
    let mask = Expression::Masked(states.to_ne_bytes().to_vec());
    vec![Expression::Tracked(Tracked::State), mask, Expression::IsNot(vec![0; 4])]
}

fn rule(comment: &str, expressions: Vec<Expression>) -> Rule {
    Rule { expressions, comment: comment.to_owned() }
}
