//! The fields of a packet, under the names that `nft` prints.
//!
//! ```
//! use weft_nftables::builder::{accept, within};
//! use weft_nftables::ether_type::IPV4;
//! use weft_nftables::field::{ETHER_TYPE, IP_DADDR, OIFNAME, concat};
//!
//! // ether type ip oifname . ip daddr @own accept
//! accept("to its address", [ETHER_TYPE.is(IPV4), concat([OIFNAME, IP_DADDR], within("own"))].concat());
//! ```
//!
//! **Match the protocol first.** The kernel stores only offsets, and `nft` finds a field's name
//! from the earlier matches of the same rule. Without them it prints an integer such as
//! `@nh,128,32`, and cannot load a rule that looks this up among addresses.

use std::net::{Ipv4Addr, Ipv6Addr};

use crate::builder::within;
use crate::table::Header::{Link, Network, Transport};
use crate::table::{Expression, Header, Meta};

/// An expression that loads a field.
pub type Field = Expression;

/// The name of the input interface.
pub const IIFNAME: Field = Expression::Meta(Meta::InterfaceIn);
/// The name of the output interface.
pub const OIFNAME: Field = Expression::Meta(Meta::InterfaceOut);
/// The EtherType behind a VLAN tag, if there is one.
pub const META_PROTOCOL: Field = Expression::Meta(Meta::EtherType);
/// The IP protocol number, behind any IPv6 extension headers.
pub const META_L4PROTO: Field = Expression::Meta(Meta::Protocol);
/// The packet mark.
pub const META_MARK: Field = Expression::Meta(Meta::Mark);

/// The destination MAC address.
pub const ETHER_DADDR: Field = payload(Link, 0, 6);
/// The source MAC address.
pub const ETHER_SADDR: Field = payload(Link, 6, 6);
/// The EtherType. A frame with a VLAN tag has that of the tag.
pub const ETHER_TYPE: Field = payload(Link, 12, 2);

/// The types and lengths of the addresses in an ARP packet: `htype`, `ptype`, `hlen` and `plen`
/// (RFC 826).
pub const ARP_FORMAT: Field = payload(Network, 0, 6);
/// Request or reply.
pub const ARP_OPERATION: Field = payload(Network, 6, 2);
/// The MAC address of the sender.
pub const ARP_SADDR_ETHER: Field = payload(Network, 8, 6);
/// The IPv4 address of the sender.
pub const ARP_SADDR_IP: Field = payload(Network, 14, 4);
/// The IPv4 address of the target.
pub const ARP_DADDR_IP: Field = payload(Network, 24, 4);

/// The time to live.
pub const IP_TTL: Field = payload(Network, 8, 1);
/// The IPv4 source address.
pub const IP_SADDR: Field = payload(Network, 12, 4);
/// The IPv4 destination address.
pub const IP_DADDR: Field = payload(Network, 16, 4);

/// The length of the IPv6 payload, in bytes.
pub const IP6_LENGTH: Field = payload(Network, 4, 2);
/// The protocol of the next header, which may be an extension header.
pub const IP6_NEXTHDR: Field = payload(Network, 6, 1);
/// The hop limit.
pub const IP6_HOPLIMIT: Field = payload(Network, 7, 1);
/// The IPv6 source address.
pub const IP6_SADDR: Field = payload(Network, 8, 16);
/// The IPv6 destination address.
pub const IP6_DADDR: Field = payload(Network, 24, 16);

/// The source port of TCP, UDP or SCTP.
pub const TH_SPORT: Field = payload(Transport, 0, 2);
/// The destination port of TCP, UDP or SCTP.
pub const TH_DPORT: Field = payload(Transport, 2, 2);
/// The flags of TCP.
pub const TCP_FLAGS: Field = payload(Transport, 13, 1);
/// The type of an ICMP, ICMPv6 or IGMP message.
pub const ICMP_TYPE: Field = payload(Transport, 0, 1);
/// The code of an ICMP or ICMPv6 message.
pub const ICMP_CODE: Field = payload(Transport, 1, 1);

// `nft` 1.0.6 has no names for the remaining fields.

/// The target of a neighbour advertisement (RFC 4861). Later versions of `nft` give it another type
/// than its sets have if the rule matches ICMPv6, so look it up in a rule that does not.
pub const NDP_TARGET: Field = payload(Transport, 8, 16);
/// The link-layer address in the first option of a neighbour solicitation or advertisement.
pub const NDP_MAC: Field = payload(Transport, 26, 6);
/// The type of the first record of an MLDv2 report (RFC 3810).
pub const MLD_RECORD_TYPE: Field = payload(Transport, 8, 1);
/// The group of that record.
pub const MLD_RECORD_GROUP: Field = payload(Transport, 12, 16);
/// The flags and reserved bytes that follow the UDP header (RFC 7348).
pub const VXLAN_FLAGS: Field = payload(Transport, 8, 4);
/// The first byte after an ARP packet that is padded to the minimum size of an Ethernet frame.
pub const ARP_EXCESS: Field = payload(Network, 46, 1);
/// The destination MAC address, followed by the source.
pub const ETHER_ADDRESSES: Field = payload(Link, 0, 12);

const fn payload(header: Header, offset: u32, length: u32) -> Field {
    Expression::Payload {
        header,
        offset,
        length,
    }
}

/// A constant that a field can hold.
pub trait Value {
    /// Returns the constant in network byte order.
    fn into_bytes(self) -> Vec<u8>;
}

impl Value for u8 {
    fn into_bytes(self) -> Vec<u8> {
        vec![self]
    }
}

impl Value for u16 {
    fn into_bytes(self) -> Vec<u8> {
        self.to_be_bytes().into()
    }
}

impl<const N: usize> Value for [u8; N] {
    fn into_bytes(self) -> Vec<u8> {
        self.into()
    }
}

impl Value for Ipv4Addr {
    fn into_bytes(self) -> Vec<u8> {
        self.octets().into()
    }
}

impl Value for Ipv6Addr {
    fn into_bytes(self) -> Vec<u8> {
        self.octets().into()
    }
}

/// An interface name. Its trailing NUL keeps longer names from matching.
impl Value for &str {
    fn into_bytes(self) -> Vec<u8> {
        [self.as_bytes(), &[0]].concat()
    }
}

impl Field {
    /// Matches if the field has this value.
    pub fn is(self, value: impl Value) -> Vec<Self> {
        vec![self, Self::Is(value.into_bytes())]
    }

    /// Matches if the field has another value.
    pub fn is_not(self, value: impl Value) -> Vec<Self> {
        vec![self, Self::IsNot(value.into_bytes())]
    }

    /// Matches if the bits that `mask` selects have this value.
    pub fn has_bits<V: Value>(self, mask: V, value: V) -> Vec<Self> {
        vec![
            self,
            Self::Masked(mask.into_bytes()),
            Self::Is(value.into_bytes()),
        ]
    }

    /// Matches if the field is in the named set.
    pub fn within(self, set: &str) -> Vec<Self> {
        vec![self, within(set)]
    }

    /// Matches if the field is not in the named set.
    pub fn not_within(self, set: &str) -> Vec<Self> {
        vec![self, Self::NotIn(set.to_owned())]
    }

    /// Matches if a header field begins with these bytes.
    pub fn starts_with(self, prefix: &[u8]) -> Vec<Self> {
        vec![
            self.first(u32::try_from(prefix.len()).unwrap_or(u32::MAX)),
            Self::Is(prefix.to_vec()),
        ]
    }

    /// Returns the first bytes of a header field.
    #[must_use]
    pub fn first(self, bytes: u32) -> Self {
        let (header, offset, length) = self.position();
        payload(header, offset, bytes.min(length))
    }

    /// Returns the last bytes of a header field.
    #[must_use]
    pub fn last(self, bytes: u32) -> Self {
        let (header, offset, length) = self.position();
        payload(header, offset + length - bytes, bytes)
    }

    /// Overwrites a header field with a constant. Only [`IP_TTL`] has its checksum updated.
    pub fn set(self, value: impl Value) -> Vec<Self> {
        vec![Self::Value(value.into_bytes()), self.store()]
    }

    /// Overwrites a header field with what the rule has just loaded.
    #[must_use]
    pub fn store(self) -> Self {
        let (header, offset, length) = self.position();
        if self == IP_TTL {
            Self::SetTtl
        } else {
            Self::Write {
                header,
                offset,
                length,
            }
        }
    }

    /// Returns the header of a field, and its offset and length in bytes.
    pub(crate) fn position(&self) -> (Header, u32, u32) {
        let Self::Payload {
            header,
            offset,
            length,
        } = *self
        else {
            unreachable!("{self:?} is not a field of a header")
        };
        (header, offset, length)
    }

    /// Returns how many bytes the field takes in a concatenation.
    fn width(&self) -> u32 {
        if matches!(self, Self::Meta(Meta::InterfaceIn | Meta::InterfaceOut)) {
            16
        } else if matches!(self, Self::Meta(_)) {
            4
        } else {
            self.position().2.next_multiple_of(4)
        }
    }
}

/// Concatenates fields (`a . b`) into the key of `operation`, which looks up or updates a set. All
/// but the first must be header fields or [`META_MARK`].
pub fn concat(fields: impl IntoIterator<Item = Field>, operation: Expression) -> Vec<Expression> {
    let mut expressions = Vec::new();
    let mut at = 0;
    for field in fields {
        let width = field.width();
        expressions.push(if at == 0 {
            field
        } else if field == META_MARK {
            Expression::ConcatMark(at)
        } else {
            let (header, offset, length) = field.position();
            Expression::ConcatPayload {
                at,
                header,
                offset,
                length,
            }
        });
        at += width;
    }
    expressions.push(operation);
    expressions
}
