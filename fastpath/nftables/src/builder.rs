//! Helpers that build common chains, rules and expressions.

use std::net::IpAddr;

use ipnet::IpNet;

use crate::field::{
    Field, ICMP_TYPE, IP_DADDR, IP_SADDR, IP_TTL, IP6_DADDR, IP6_HOPLIMIT, IP6_SADDR, META_L4PROTO,
    TH_DPORT,
};
use crate::table::{Base, Chain, CtKey, Expression, Key, Meta, Rule};
use crate::uapi::{NFPROTO_IPV4, NFPROTO_IPV6};

/// A netfilter hook (`enum nf_inet_hooks`). The IP and bridge families use the same numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Hook {
    /// Incoming packets, before routing.
    Prerouting = 0,
    /// Packets for this host.
    Input = 1,
    /// Packets that this host forwards.
    Forward = 2,
    /// Packets that this host sends.
    Output = 3,
    /// Outgoing packets, after routing.
    Postrouting = 4,
}

impl Hook {
    /// All hooks, indexed by hook number.
    pub(crate) const ALL: [Self; 5] = [
        Self::Prerouting,
        Self::Input,
        Self::Forward,
        Self::Output,
        Self::Postrouting,
    ];

    /// Returns a filter chain on this hook, with policy `accept`. Lower priorities run first.
    pub fn filter(self, priority: i32, rules: Vec<Rule>) -> Chain {
        self.chain("filter", priority, rules)
    }

    /// Returns a NAT chain on this hook. It sees only the first packet of each connection.
    pub fn nat(self, priority: i32, rules: Vec<Rule>) -> Chain {
        self.chain("nat", priority, rules)
    }

    /// Returns a chain of the type `filter`, `nat` or `route` on this hook, with policy `accept`.
    pub fn chain(self, kind: &str, priority: i32, rules: Vec<Rule>) -> Chain {
        let base = Base {
            kind: kind.to_owned(),
            hook: self as u32,
            device: None,
            priority,
            accepts: true,
        };
        Chain {
            base: Some(base),
            rules,
        }
    }
}

/// Matches packets that have one of these conntrack [states](crate::state).
pub fn is_state(states: u32) -> Vec<Expression> {
    let mask = Expression::Masked(states.to_ne_bytes().to_vec());
    vec![
        Expression::Ct(CtKey::State),
        mask,
        Expression::IsNot(vec![0; 4]),
    ]
}

/// Matches the packets that the client of a connection sends.
pub fn is_original() -> Vec<Expression> {
    vec![Expression::Ct(CtKey::Direction), is(&[0])]
}

/// Matches the packets that its server sends.
pub fn is_reply() -> Vec<Expression> {
    vec![Expression::Ct(CtKey::Direction), is(&[1])]
}

/// Matches packets whose source is in `network`, in a table of both IP versions.
pub fn from(network: IpNet) -> Vec<Expression> {
    let version = IpVersion::of(network.addr());
    [version.only(), inside(version.source(), network)].concat()
}

/// Matches packets whose destination is in `network`, in a table of both IP versions.
pub fn to(network: IpNet) -> Vec<Expression> {
    let version = IpVersion::of(network.addr());
    [version.only(), inside(version.destination(), network)].concat()
}

/// A version of the Internet Protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum IpVersion {
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

impl IpVersion {
    /// Both versions.
    pub const ALL: [Self; 2] = [Self::V4, Self::V6];

    /// Returns the version of an address.
    pub fn of(address: IpAddr) -> Self {
        if address.is_ipv4() {
            Self::V4
        } else {
            Self::V6
        }
    }

    /// Matches packets of this version. Needed only in tables that see both versions.
    pub fn only(self) -> Vec<Expression> {
        vec![Expression::Meta(Meta::Family), is(&[self.family()])]
    }

    /// Restricts a rule to packets of this version.
    pub fn restrict(self, rule: Rule) -> Rule {
        Rule {
            expressions: [&self.only(), &*rule.expressions].concat().into(),
            ..rule
        }
    }

    /// Loads the source address.
    pub fn source(self) -> Field {
        if self == Self::V4 {
            IP_SADDR
        } else {
            IP6_SADDR
        }
    }

    /// Loads the destination address.
    pub fn destination(self) -> Field {
        if self == Self::V4 {
            IP_DADDR
        } else {
            IP6_DADDR
        }
    }

    /// Loads the TTL or the hop limit.
    pub fn ttl(self) -> Field {
        if self == Self::V4 {
            IP_TTL
        } else {
            IP6_HOPLIMIT
        }
    }

    /// Loads the destination address after an address that is already loaded, forming a
    /// concatenated set key.
    pub fn with_destination(self) -> Expression {
        let (header, offset, length) = self.destination().position();
        Expression::ConcatPayload {
            at: length,
            header,
            offset,
            length,
        }
    }

    /// Returns the key type of an address set.
    pub fn key(self) -> Key {
        if self == Self::V4 {
            Key::Ipv4
        } else {
            Key::Ipv6
        }
    }

    /// Returns the key type of a set of address pairs.
    pub fn pair(self) -> Key {
        if self == Self::V4 {
            Key::Ipv4Pair
        } else {
            Key::Ipv6Pair
        }
    }

    /// Returns the name of a chain or set for this version: `stem` followed by `-4` or `-6`.
    pub fn name(self, stem: &str) -> String {
        format!("{stem}-{}", if self == Self::V4 { 4 } else { 6 })
    }

    pub(crate) fn family(self) -> u8 {
        if self == Self::V4 {
            NFPROTO_IPV4
        } else {
            NFPROTO_IPV6
        }
    }

    /// The length of an address in bytes.
    pub(crate) fn length(self) -> u32 {
        if self == Self::V4 { 4 } else { 16 }
    }
}

/// Returns a rule with a comment.
pub fn rule(comment: &str, expressions: Vec<Expression>) -> Rule {
    Rule {
        expressions: expressions.into(),
        comment: comment.into(),
    }
}

/// Returns a rule that accepts packets that match all conditions.
pub fn accept(why: &str, conditions: Vec<Expression>) -> Rule {
    rule(why, [conditions, vec![Expression::Accept]].concat())
}

/// Returns a rule that counts and drops packets that match all conditions.
pub fn drop(why: &str, conditions: Vec<Expression>) -> Rule {
    rule(
        why,
        [conditions, vec![Expression::Counter, Expression::Drop]].concat(),
    )
}

/// Returns a rule that drops packets without counting them. It is for surplus packets that no
/// receiver misses.
pub fn suppress(why: &str, conditions: Vec<Expression>) -> Rule {
    rule(why, [conditions, vec![Expression::Drop]].concat())
}

/// Returns a `goto` verdict, which continues in `chain` without returning to the current chain.
pub fn goto(chain: &str) -> Expression {
    Expression::Goto(chain.to_owned())
}

/// Loads the TCP, UDP or SCTP destination port.
pub fn destination_port() -> Field {
    TH_DPORT
}

/// Matches packets with this IP protocol number.
pub fn is_protocol(number: u8) -> Vec<Expression> {
    META_L4PROTO.is(number)
}

/// Matches the ICMP, ICMPv6 or IGMP messages of one type.
pub fn is_message(protocol: u8, kind: u8) -> Vec<Expression> {
    [is_protocol(protocol), ICMP_TYPE.is(kind)].concat()
}

/// Matches packets from an Ethernet interface. Outside the bridge family, it must precede an
/// Ethernet field.
pub fn is_ethernet() -> Vec<Expression> {
    Expression::Meta(Meta::LinkType).is(libc::ARPHRD_ETHER.to_ne_bytes())
}

/// Matches packets of connections whose destination has been translated (`ct status dnat`).
pub fn is_dnat() -> Vec<Expression> {
    dnat_bit(Expression::IsNot(vec![0; 4]))
}

/// Matches the packets of a connection whose source is translated (`ct status snat`).
pub fn is_snat() -> Vec<Expression> {
    const IPS_SRC_NAT: u32 = 1 << 4;
    let bit = Expression::Masked(IPS_SRC_NAT.to_ne_bytes().into());
    vec![
        Expression::Ct(CtKey::Status),
        bit,
        Expression::IsNot(vec![0; 4]),
    ]
}

/// Matches the connections that [`is_dnat`] does not.
pub fn is_not_dnat() -> Vec<Expression> {
    dnat_bit(is(&[0; 4]))
}

fn dnat_bit(comparison: Expression) -> Vec<Expression> {
    const IPS_DST_NAT: u32 = 1 << 5;
    let bit = Expression::Masked(IPS_DST_NAT.to_ne_bytes().into());
    vec![Expression::Ct(CtKey::Status), bit, comparison]
}

/// Matches if the register equals these bytes.
pub fn is(bytes: &[u8]) -> Expression {
    Expression::Is(bytes.to_vec())
}

/// Matches if the register is in the named set.
pub fn within(set: &str) -> Expression {
    Expression::In(set.to_owned())
}

/// Loads an address and matches if it is in `network`.
pub fn inside(address: Expression, network: IpNet) -> Vec<Expression> {
    vec![
        address,
        Expression::Masked(octets(network.netmask())),
        Expression::Is(octets(network.network())),
    ]
}

/// Loads an address and matches if it is not in `network`.
pub fn outside(address: Expression, network: IpNet) -> Vec<Expression> {
    vec![
        address,
        Expression::Masked(octets(network.netmask())),
        Expression::IsNot(octets(network.network())),
    ]
}

/// Returns an address in network byte order.
pub fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(four) => four.octets().to_vec(),
        IpAddr::V6(six) => six.octets().to_vec(),
    }
}
