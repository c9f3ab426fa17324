//! The binary encoding of set keys and elements.

use std::net::SocketAddr;

use crate::decode::address;
use crate::encode::{INTERFACE, payload_base, userdata};
use crate::field::{ETHER_DADDR, Field, IP_DADDR, NDP_MAC, NDP_TARGET};
use crate::ip_version::{IpVersion, octets};
use crate::table::{Element, Key};
use crate::uapi::*;
use crate::wire::until_zero;

/// The keys that `decode` recognises by datatype and length, so no two may share both. DNAT maps
/// are left to `NatMap::decode`, which also needs the type of their values.
pub(crate) const KNOWN: [Key; 22] = [
    Key::Ipv4,
    Key::Ipv6,
    Key::Interface,
    Key::Port,
    Key::Protocol,
    Key::Mark,
    Key::Mac,
    Key::Ipv4Pair,
    Key::Ipv6Pair,
    Key::InterfaceMac,
    Key::InterfaceIpv4,
    Key::InterfaceIpv6,
    Key::Ipv4Mac,
    Key::InterfaceMacIpv4,
    Key::InterfaceMark,
    Key::Connection(IpVersion::V4),
    Key::Connection(IpVersion::V6),
    Key::AddressMark(IpVersion::V4),
    Key::AddressMark(IpVersion::V6),
    Key::NdpTarget,
    Key::InterfaceNdpTarget,
    Key::InterfaceNdpMac,
];

/// How the keys of a set, or the values of a map, are declared. The kernel needs only the length,
/// and stores the rest for `nft`.
#[derive(Clone, Copy)]
pub(crate) struct Layout {
    pub(crate) datatype: u32,
    /// In bytes.
    pub(crate) length: u32,
    pub(crate) byte_order: u32,
}

impl Layout {
    pub(crate) const PROTOCOL: Self = Self::new(TYPE_PROTOCOL, 1, BYTEORDER_BIG);
    pub(crate) const PORT: Self = Self::new(TYPE_PORT, 2, BYTEORDER_BIG);
    const IPV4: Self = Self::new(TYPE_IPV4, 4, BYTEORDER_BIG);
    const IPV6: Self = Self::new(TYPE_IPV6, 16, BYTEORDER_BIG);
    const MAC: Self = Self::new(TYPE_ETHER, 6, BYTEORDER_BIG);
    const INTERFACE: Self = Self::new(TYPE_INTERFACE, 16, BYTEORDER_HOST);
    const MARK: Self = Self::new(TYPE_MARK, 4, BYTEORDER_HOST);

    const fn new(datatype: u32, length: u32, byte_order: u32) -> Self {
        Self {
            datatype,
            length,
            byte_order,
        }
    }

    /// A field for which `nft` has no name (see [`type_of`]).
    fn integer(length: u32) -> Self {
        Self::new(TYPE_INTEGER, length, BYTEORDER_BIG)
    }

    pub(crate) fn address(version: IpVersion) -> Self {
        match version {
            IpVersion::V4 => Self::IPV4,
            IpVersion::V6 => Self::IPV6,
        }
    }

    /// Returns the concatenation `self . next`, whose fields are padded to multiples of 4 bytes.
    pub(crate) fn and(self, next: Self) -> Self {
        Self {
            datatype: self.datatype << TYPE_BITS | next.datatype,
            length: self.length.next_multiple_of(4) + next.length.next_multiple_of(4),
            byte_order: BYTEORDER_INVALID,
        }
    }
}

/// Returns the layout of a key; `None` for [`Key::Other`].
pub(crate) fn layout(key: Key) -> Option<Layout> {
    Some(match key {
        Key::Ipv4 => Layout::IPV4,
        Key::Ipv6 => Layout::IPV6,
        Key::Interface => Layout::INTERFACE,
        Key::Port => Layout::PORT,
        Key::Protocol => Layout::PROTOCOL,
        Key::Mark => Layout::MARK,
        Key::Mac => Layout::MAC,
        // `nft` cannot name these fields in an egress hook, where this key is looked up.
        Key::Ipv4Mac => Layout::integer(4).and(Layout::integer(6)),
        Key::Ipv4Pair => Layout::IPV4.and(Layout::IPV4),
        Key::Ipv6Pair => Layout::IPV6.and(Layout::IPV6),
        Key::InterfaceMac => Layout::INTERFACE.and(Layout::MAC),
        Key::InterfaceIpv4 => Layout::INTERFACE.and(Layout::IPV4),
        Key::InterfaceMacIpv4 => Layout::INTERFACE.and(Layout::MAC).and(Layout::IPV4),
        Key::InterfaceIpv6 => Layout::INTERFACE.and(Layout::IPV6),
        Key::NdpTarget => Layout::integer(16),
        Key::InterfaceNdpTarget => Layout::INTERFACE.and(Layout::integer(16)),
        Key::InterfaceNdpMac => Layout::INTERFACE.and(Layout::integer(6)),
        Key::InterfaceMark => Layout::INTERFACE.and(Layout::MARK),
        Key::AddressMark(version) => Layout::address(version).and(Layout::MARK),
        Key::Connection(version) => {
            let address = Layout::address(version);
            let ports = Layout::PROTOCOL.and(Layout::PORT).and(Layout::PORT);
            ports.and(address).and(address)
        }
        Key::Nat(map) => map.key(),
        Key::Other => return None,
    })
}

/// Returns the userdata that declares a key by its fields (`typeof`), or nothing if its datatype
/// suffices. To `nft`, a field without a name is an integer, and that datatype has no length.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "all other fields have names"
)]
pub(crate) fn type_of(key: Key) -> Vec<u8> {
    // The attributes of each level are numbered from zero.
    let list = |values: &[Vec<u8>]| -> Vec<u8> {
        (0..)
            .zip(values)
            .flat_map(|(kind, value)| userdata(kind, value))
            .collect()
    };
    let number = |number: u32| number.to_ne_bytes().to_vec();
    let expression = |kind, attributes: &[Vec<u8>]| list(&[number(kind), list(attributes)]);
    let unnamed = |field: Field| {
        let (header, offset, length) = field.position();
        // No protocol and no name. `nft` counts the headers from one.
        expression(
            EXPR_PAYLOAD,
            &[0, 0, payload_base(header) + 1, 8 * offset, 8 * length].map(number),
        )
    };
    let iifname = || expression(EXPR_META, &[number(NFT_META_IIFNAME)]);
    let both = |first, second| {
        userdata(
            NFTNL_UDATA_SET_KEY_TYPEOF,
            &expression(EXPR_CONCAT, &[first, second]),
        )
    };
    match key {
        Key::NdpTarget => userdata(NFTNL_UDATA_SET_KEY_TYPEOF, &unnamed(NDP_TARGET)),
        Key::InterfaceNdpTarget => both(iifname(), unnamed(NDP_TARGET)),
        Key::InterfaceNdpMac => both(iifname(), unnamed(NDP_MAC)),
        Key::Ipv4Mac => [
            both(unnamed(IP_DADDR), unnamed(ETHER_DADDR)),
            userdata(NFTNL_UDATA_SET_DATABYTEORDER, &number(BYTEORDER_BIG)),
            userdata(NFTNL_UDATA_SET_DATA_TYPEOF, &unnamed(ETHER_DADDR)),
        ]
        .concat(),
        _ => Vec::new(),
    }
}

/// An interface name, zero-padded to `IFNAMSIZ`.
fn interface(name: &str) -> Vec<u8> {
    let mut bytes = name.as_bytes().to_vec();
    bytes.resize(INTERFACE, 0);
    bytes
}

/// Encodes the key of an element. Each field of a concatenation is padded to a multiple of 4 bytes.
pub(crate) fn bytes(element: &Element) -> Vec<u8> {
    match element {
        Element::Address(address) | Element::Chain(address, _) | Element::Bound(address, _) => {
            octets(*address)
        }
        Element::Protocol(number) => vec![*number],
        Element::Mark(number) | Element::MarkChain(number, _) => number.to_ne_bytes().to_vec(),
        Element::Mac(mac) => mac.to_vec(),
        Element::NextMac(address, mac, _) => [&address.octets()[..], &mac[..], &[0; 2]].concat(),
        Element::Ipv6Pair(first, second) => [first.octets(), second.octets()].concat(),
        Element::Ipv4Pair(first, second) => [first.octets(), second.octets()].concat(),
        Element::Port(port) | Element::PortBound(port, _) => port.to_be_bytes().to_vec(),
        Element::Interface(name) => interface(name),
        Element::InterfaceMac(name, mac) => [&interface(name)[..], &mac[..], &[0; 2]].concat(),
        Element::InterfaceMacIpv4(name, mac, address) => {
            [&interface(name)[..], &mac[..], &[0; 2], &address.octets()].concat()
        }
        Element::InterfaceAddress(name, address) => [interface(name), octets(*address)].concat(),
        Element::InterfaceMark(name, mark) => [interface(name), mark.to_ne_bytes().into()].concat(),
        Element::AddressMark(address, mark) => {
            [octets(*address), mark.to_ne_bytes().into()].concat()
        }
        Element::Connection(protocol, client, server) => {
            let [a, b] = client.port().to_be_bytes();
            let [c, d] = server.port().to_be_bytes();
            [
                vec![*protocol, 0, 0, 0, a, b, 0, 0, c, d, 0, 0],
                octets(client.ip()),
                octets(server.ip()),
            ]
            .concat()
        }
        Element::Translation(translation) => translation.key(),
        Element::Other(bytes) => bytes.clone(),
    }
}

/// Reads an element of a plain set.
pub(crate) fn element(bytes: &[u8], key: Key) -> Element {
    known_element(bytes, key).unwrap_or_else(|| Element::Other(bytes.to_vec()))
}

fn known_element(bytes: &[u8], key: Key) -> Option<Element> {
    Some(match key {
        Key::Ipv4 | Key::Ipv6 | Key::NdpTarget => Element::Address(address(bytes)?),
        Key::Mark => Element::Mark(u32::from_ne_bytes(exactly(bytes)?)),
        Key::Mac => Element::Mac(*bytes.first_chunk()?),
        Key::Protocol => Element::Protocol(u8::from_be_bytes(exactly(bytes)?)),
        Key::Port => Element::Port(u16::from_be_bytes(exactly(bytes)?)),
        Key::Interface => Element::Interface(until_zero(&exactly::<INTERFACE>(bytes)?).into()),
        Key::Ipv4Pair => {
            let (first, second) = bytes.split_first_chunk::<4>()?;
            Element::Ipv4Pair((*first).into(), exactly::<4>(second)?.into())
        }
        Key::Ipv6Pair => {
            let (first, second) = bytes.split_first_chunk::<16>()?;
            Element::Ipv6Pair((*first).into(), exactly::<16>(second)?.into())
        }
        Key::InterfaceMac | Key::InterfaceNdpMac => {
            let (name, rest) = bytes.split_at_checked(INTERFACE)?;
            Element::InterfaceMac(until_zero(name).into(), *rest.first_chunk()?)
        }
        Key::InterfaceIpv4 | Key::InterfaceIpv6 | Key::InterfaceNdpTarget => {
            let (name, rest) = bytes.split_at_checked(INTERFACE)?;
            Element::InterfaceAddress(until_zero(name).into(), address(rest)?)
        }
        Key::InterfaceMacIpv4 => {
            let (name, rest) = bytes.split_at_checked(INTERFACE)?;
            let address = *rest.last_chunk::<4>()?;
            Element::InterfaceMacIpv4(
                until_zero(name).into(),
                *rest.first_chunk()?,
                address.into(),
            )
        }
        Key::InterfaceMark => {
            let (name, mark) = bytes.split_last_chunk()?;
            Element::InterfaceMark(until_zero(name).into(), u32::from_ne_bytes(*mark))
        }
        Key::AddressMark(_) => {
            let (octets, mark) = bytes.split_last_chunk()?;
            Element::AddressMark(address(octets)?, u32::from_ne_bytes(*mark))
        }
        Key::Connection(_) => {
            let (start, addresses) = bytes.split_first_chunk()?;
            let [protocol, _, _, _, a, b, _, _, c, d, _, _] = *start;
            let (client, server) = addresses.split_at(addresses.len() / 2);
            let client = SocketAddr::new(address(client)?, u16::from_be_bytes([a, b]));
            let server = SocketAddr::new(address(server)?, u16::from_be_bytes([c, d]));
            Element::Connection(protocol, client, server)
        }
        Key::Ipv4Mac | Key::Nat(_) | Key::Other => return None,
    })
}

fn exactly<const N: usize>(bytes: &[u8]) -> Option<[u8; N]> {
    bytes.try_into().ok()
}
