//! Interprets an nftables table on a packet as the kernel would, so that many rulesets can be
//! checked quickly.

#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "what policies do not use is not understood here"
)]

use std::net::IpAddr;

use weft_nftables::{Bound, CtKey, Element, Expression, Header, Meta, Table};

/// A packet between two containers, on a bridge called `weft`.
#[derive(Clone, Copy, Debug)]
pub struct Packet {
    /// The source address.
    pub source: IpAddr,
    /// The destination address.
    pub destination: IpAddr,
    /// The IP protocol number.
    pub protocol: u8,
    /// Source and destination port.
    pub ports: [u16; 2],
    /// The conntrack state bits.
    pub state: u32,
    /// Whether the packet is in the reply direction.
    pub answers: bool,
    /// The conntrack labels.
    pub labels: [u8; 16],
    /// The conntrack mark.
    pub mark: [u8; 4],
    /// The TCP flags.
    pub flags: u8,
}

/// What happens to a packet.
enum Verdict {
    Goes,
    Dropped,
    Returned,
}

/// Whether a table lets a packet pass its chain `forward`.
pub fn passes(table: &Table, packet: &mut Packet) -> bool {
    !matches!(chain(table, "forward", packet, 0), Verdict::Dropped)
}

fn chain(table: &Table, name: &str, packet: &mut Packet, depth: usize) -> Verdict {
    assert!(depth < 16, "the kernel allows no more jumps");
    'rules: for rule in &table
        .chains
        .get(name)
        .unwrap_or_else(|| panic!("no chain {name}"))
        .rules
    {
        let mut taken = [0; 64];
        for part in rule.expressions.iter() {
            let holds = match part {
                Expression::Accept => return Verdict::Goes,
                Expression::Drop => return Verdict::Dropped,
                Expression::Return => return Verdict::Returned,
                Expression::Goto(next) => return chain(table, next, packet, depth),
                Expression::Jump(next) => match chain(table, next, packet, depth + 1) {
                    Verdict::Returned => true,
                    end => return end,
                },
                Expression::VerdictMap(map) => match element(table, map, &taken) {
                    Some(Element::Chain(_, next)) => match chain(table, &next, packet, depth + 1) {
                        Verdict::Returned => continue 'rules,
                        end => return end,
                    },
                    _ => false,
                },
                Expression::In(set) => element(table, set, &taken).is_some(),
                Expression::NotIn(set) => element(table, set, &taken).is_none(),
                Expression::Is(value) => taken[..value.len()] == value[..],
                Expression::IsNot(value) => taken[..value.len()] != value[..],
                Expression::AtLeast(value) => taken[..value.len()] >= value[..],
                Expression::AtMost(value) => taken[..value.len()] <= value[..],
                Expression::Masked(mask) => {
                    taken
                        .iter_mut()
                        .zip(mask)
                        .for_each(|(byte, mask)| *byte &= mask);
                    true
                }
                Expression::SetCt(CtKey::Labels) => {
                    packet
                        .labels
                        .iter_mut()
                        .zip(taken)
                        .for_each(|(label, byte)| *label |= byte);
                    true
                }
                Expression::SetCt(CtKey::Mark) => {
                    packet.mark.copy_from_slice(&taken[..4]);
                    true
                }
                Expression::Counter | Expression::UpdateSet(_) => true,
                // These only count a packet that is about to be dropped.
                Expression::SetMeta(_) | Expression::ConcatMark(_) | Expression::CountIn(_) => true,
                Expression::OverRate(..) => false,
                Expression::Value(value) => take(&mut taken, 0, value),
                Expression::Meta(field) => take(&mut taken, 0, &meta(*field, packet)),
                Expression::Ct(field) => take(&mut taken, 0, &tracked(*field, packet)),
                Expression::Payload {
                    header,
                    offset,
                    length,
                } => take(&mut taken, 0, &payload(*header, *offset, *length, packet)),
                Expression::ConcatPayload {
                    at,
                    header,
                    offset,
                    length,
                } => take(
                    &mut taken,
                    *at as usize,
                    &payload(*header, *offset, *length, packet),
                ),
                other => panic!("policies do not use {other:?}"),
            };
            if !holds {
                continue 'rules;
            }
        }
    }
    // The policy of the chain "forward" is to accept.
    Verdict::Returned
}

/// Loads bytes into the registers. Always true, because a load never ends a rule.
fn take(taken: &mut [u8; 64], at: usize, value: &[u8]) -> bool {
    taken[at..at + value.len()].copy_from_slice(value);
    true
}

fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(four) => four.octets().to_vec(),
        IpAddr::V6(six) => six.octets().to_vec(),
    }
}

fn meta(field: Meta, packet: &Packet) -> Vec<u8> {
    match field {
        Meta::InterfaceIn | Meta::InterfaceOut => [b"weft".as_slice(), &[0; 12]].concat(),
        Meta::Family => vec![if packet.source.is_ipv4() { 2 } else { 10 }],
        Meta::Protocol => vec![packet.protocol],
        Meta::GroupIn
        | Meta::GroupOut
        | Meta::Mark
        | Meta::Priority
        | Meta::User
        | Meta::Length
        | Meta::PacketType
        | Meta::EtherType
        | Meta::IndexIn
        | Meta::KindIn
        | Meta::KindOut
        | Meta::LinkType => {
            panic!("policies do not use {field:?}")
        }
    }
}

fn tracked(field: CtKey, packet: &Packet) -> Vec<u8> {
    match field {
        CtKey::State => packet.state.to_ne_bytes().to_vec(),
        CtKey::Direction => vec![u8::from(packet.answers)],
        CtKey::Mark => packet.mark.to_vec(),
        CtKey::Labels => packet.labels.to_vec(),
        // A pod's packets to itself cross the bridge only through a service (`IPS_DST_NAT`).
        CtKey::Status => (u32::from(packet.source == packet.destination) << 5)
            .to_ne_bytes()
            .to_vec(),
    }
}

fn payload(header: Header, offset: u32, length: u32, packet: &Packet) -> Vec<u8> {
    let [source, destination] = packet.ports.map(|port| port.to_be_bytes().to_vec());
    match (header, offset, length) {
        (Header::Network, 12, 4) | (Header::Network, 8, 16) => octets(packet.source),
        (Header::Network, 16, 4) | (Header::Network, 24, 16) => octets(packet.destination),
        // The next header, the hop limit and the scope of the destination in IPv6.
        (Header::Network, 6, 1) => vec![packet.protocol],
        (Header::Network, 7, 1) => vec![64],
        (Header::Network, 24, 2) => octets(packet.destination)[..2].to_vec(),
        (Header::Transport, 0, 2) => source,
        (Header::Transport, 2, 2) => destination,
        (Header::Transport, 13, 1) => vec![packet.flags],
        other => panic!("policies do not look at {other:?}"),
    }
}

/// Looks up the register contents in a set or map.
fn element(table: &Table, set: &str, taken: &[u8; 64]) -> Option<Element> {
    let set = table
        .sets
        .get(set)
        .unwrap_or_else(|| panic!("no set {set}"));
    let begins = |address: &IpAddr| taken.starts_with(&octets(*address));
    let is = |element: &Element| match element {
        Element::Address(address) | Element::Chain(address, _) => begins(address),
        Element::Interface(name) => taken.starts_with(&[name.as_bytes(), &[0]].concat()),
        Element::Protocol(number) => taken[0] == *number,
        Element::Mark(number) => taken.starts_with(&number.to_ne_bytes()),
        Element::Ipv4Pair(one, other) => {
            taken.starts_with(&[one.octets(), other.octets()].concat())
        }
        Element::Ipv6Pair(one, other) => {
            taken.starts_with(&[one.octets(), other.octets()].concat())
        }
        Element::Bound(..) | Element::PortBound(..) => false,
        other => panic!("policies do not use {other:?}"),
    };
    // In an interval set, the last bound at or below the key decides whether the key is inside.
    let below = |element: &Element| match element {
        Element::Bound(address, _) => *octets(*address) <= taken[..octets(*address).len()],
        Element::PortBound(port, _) => port.to_be_bytes()[..] <= taken[..2],
        _ => false,
    };
    let bound = set.elements.iter().filter(below).last().filter(|bound| {
        matches!(
            bound,
            Element::Bound(_, Bound::Begin) | Element::PortBound(_, Bound::Begin)
        )
    });
    set.elements.iter().find(is).or(bound)
}
