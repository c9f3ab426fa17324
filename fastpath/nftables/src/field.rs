//! The fields that a [rule](crate::RuleBuilder) can match or set, under the names that `nft`
//! prints.

use crate::ip_version::IpVersion;
use crate::table::Header::{Link, Network, Transport};
use crate::table::{CtDirection, CtKey, Expression, Header, Meta};

/// A field of a packet, of its metadata or of its conntrack entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Field(Source);

/// Where the kernel finds a field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Source {
    Payload {
        header: Header,
        offset: u32,
        length: u32,
    },
    Meta(Meta),
    Ct(CtKey),
    CtSaddr(CtDirection, IpVersion),
    CtOriginalDaddr(IpVersion),
    SaddrType,
    DaddrType,
}

/// The name of the input interface.
pub const IIFNAME: Field = meta(Meta::InterfaceIn);
/// The name of the output interface.
pub const OIFNAME: Field = meta(Meta::InterfaceOut);
/// The EtherType behind a VLAN tag, if there is one.
pub const META_PROTOCOL: Field = meta(Meta::EtherType);
/// The IP protocol number, behind any IPv6 extension headers.
pub const META_L4PROTO: Field = meta(Meta::Protocol);
/// The packet mark.
pub const META_MARK: Field = meta(Meta::Mark);
/// The packet's class for traffic control.
pub const META_PRIORITY: Field = meta(Meta::Priority);
/// The user ID of the sending socket.
pub const META_SKUID: Field = meta(Meta::User);
/// The length in bytes, from the network header on.
pub const META_LENGTH: Field = meta(Meta::Length);
/// The link group of the input interface.
pub const IIFGROUP: Field = meta(Meta::GroupIn);
/// The link group of the output interface.
pub const OIFGROUP: Field = meta(Meta::GroupOut);
pub(crate) const IIF: Field = meta(Meta::IndexIn);
pub(crate) const IIFKIND: Field = meta(Meta::KindIn);
pub(crate) const OIFKIND: Field = meta(Meta::KindOut);
pub(crate) const IIFTYPE: Field = meta(Meta::LinkType);
pub(crate) const META_NFPROTO: Field = meta(Meta::Family);
pub(crate) const META_PKTTYPE: Field = meta(Meta::PacketType);

/// The connection mark.
pub const CT_MARK: Field = Field(Source::Ct(CtKey::Mark));
pub(crate) const CT_STATE: Field = Field(Source::Ct(CtKey::State));
pub(crate) const CT_STATUS: Field = Field(Source::Ct(CtKey::Status));
pub(crate) const CT_DIRECTION: Field = Field(Source::Ct(CtKey::Direction));
pub(crate) const CT_LABEL: Field = Field(Source::Ct(CtKey::Labels));

pub(crate) const FIB_SADDR_TYPE: Field = Field(Source::SaddrType);
pub(crate) const FIB_DADDR_TYPE: Field = Field(Source::DaddrType);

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

/// The flags and the fragment offset.
pub const IP_FRAG_OFF: Field = payload(Network, 6, 2);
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

const fn meta(key: Meta) -> Field {
    Field(Source::Meta(key))
}

const fn payload(header: Header, offset: u32, length: u32) -> Field {
    Field(Source::Payload {
        header,
        offset,
        length,
    })
}

impl Field {
    /// `ct original ip saddr` is the client before SNAT, and `ct reply ip saddr` is the server
    /// after DNAT.
    pub fn ct_saddr(direction: CtDirection, version: IpVersion) -> Self {
        Self(Source::CtSaddr(direction, version))
    }

    /// `ct original ip daddr`: the address to which the client has sent, before DNAT.
    pub fn ct_original_daddr(version: IpVersion) -> Self {
        Self(Source::CtOriginalDaddr(version))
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

    /// Returns the header of a field, and its offset and length in bytes.
    pub(crate) fn position(self) -> (Header, u32, u32) {
        let Source::Payload {
            header,
            offset,
            length,
        } = self.0
        else {
            unreachable!("{self:?} is not a field of a header")
        };
        (header, offset, length)
    }

    pub(crate) fn is_in_header(self) -> bool {
        matches!(self.0, Source::Payload { .. })
    }

    /// Returns the expression that loads the field into the register.
    pub(crate) fn load(self) -> Expression {
        match self.0 {
            Source::Payload {
                header,
                offset,
                length,
            } => Expression::Payload {
                header,
                offset,
                length,
            },
            Source::Meta(key) => Expression::Meta(key),
            Source::Ct(key) => Expression::Ct(key),
            Source::CtSaddr(direction, version) => Expression::CtSource {
                reply: direction == CtDirection::Reply,
                ipv6: version == IpVersion::V6,
            },
            Source::CtOriginalDaddr(version) => Expression::CtOriginalDestination {
                ipv6: version == IpVersion::V6,
            },
            Source::SaddrType => Expression::SourceType,
            Source::DaddrType => Expression::DestinationType,
        }
    }

    /// Returns the expression that loads the field `at` bytes into a concatenated key.
    pub(crate) fn load_at(self, at: u32) -> Expression {
        if at == 0 {
            return self.load();
        }
        if self == META_MARK {
            return Expression::ConcatMark(at);
        }
        let (header, offset, length) = self.position();
        Expression::ConcatPayload {
            at,
            header,
            offset,
            length,
        }
    }

    /// Returns the expression that overwrites the field with the register.
    pub(crate) fn store(self) -> Expression {
        match self {
            Self(Source::Meta(key)) => Expression::SetMeta(key),
            IP_TTL => Expression::SetTtl,
            Self(Source::Ct(key)) => Expression::SetCt(key),
            _ => {
                let (header, offset, length) = self.position();
                Expression::Write {
                    header,
                    offset,
                    length,
                }
            }
        }
    }

    /// Returns how many bytes the field takes in a concatenated key.
    pub(crate) fn width(self) -> u32 {
        match self.0 {
            Source::Payload { length, .. } => length.next_multiple_of(4),
            Source::Meta(Meta::InterfaceIn | Meta::InterfaceOut) | Source::Ct(CtKey::Labels) => 16,
            Source::CtSaddr(_, version) | Source::CtOriginalDaddr(version) => version.length(),
            Source::Meta(_) | Source::Ct(_) | Source::SaddrType | Source::DaddrType => 4,
        }
    }
}

/// A single field is a key too.
impl AsRef<[Self]> for Field {
    fn as_ref(&self) -> &[Self] {
        std::slice::from_ref(self)
    }
}
