//! The binary encoding of set keys and elements.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use crate::decode::address;
use crate::encode::{INTERFACE, payload_base, userdata};
use crate::field::{ETHER_DADDR, Field, IP_DADDR, NDP_MAC, NDP_TARGET};
use crate::ip_version::{IpVersion, octets};
use crate::table::{Element, Key};
use crate::uapi::*;
use crate::wire::until_zero;

/// The `nft` datatype, length in bytes and byte order of a key. `None` for [`Key::Other`].
pub(crate) fn key(key: Key) -> Option<(u32, u32, u32)> {
    Some(match key {
        Key::Ipv4 => (TYPE_IPV4, 4, BYTEORDER_BIG),
        Key::Ipv6 => (TYPE_IPV6, 16, BYTEORDER_BIG),
        Key::Interface => (TYPE_INTERFACE, 16, BYTEORDER_HOST),
        Key::Port => (TYPE_PORT, 2, BYTEORDER_BIG),
        Key::Protocol => (TYPE_PROTOCOL, 1, BYTEORDER_BIG),
        Key::Mark => (TYPE_MARK, 4, BYTEORDER_HOST),
        Key::Mac => (TYPE_ETHER, 6, BYTEORDER_BIG),
        Key::Ipv4Mac => (pair(TYPE_INTEGER, TYPE_INTEGER), 4 + 8, BYTEORDER_INVALID),
        Key::Ipv6Pair => (pair(TYPE_IPV6, TYPE_IPV6), 16 + 16, BYTEORDER_INVALID),
        Key::Ipv4Pair => (pair(TYPE_IPV4, TYPE_IPV4), 4 + 4, BYTEORDER_INVALID),
        Key::InterfaceMac => (pair(TYPE_INTERFACE, TYPE_ETHER), 16 + 8, BYTEORDER_INVALID),
        Key::InterfaceIpv4 => (pair(TYPE_INTERFACE, TYPE_IPV4), 16 + 4, BYTEORDER_INVALID),
        Key::InterfaceMacIpv4 => (
            pair(pair(TYPE_INTERFACE, TYPE_ETHER), TYPE_IPV4),
            16 + 8 + 4,
            BYTEORDER_INVALID,
        ),
        Key::InterfaceIpv6 => (pair(TYPE_INTERFACE, TYPE_IPV6), 16 + 16, BYTEORDER_INVALID),
        Key::NdpTarget => (TYPE_INTEGER, 16, BYTEORDER_BIG),
        Key::InterfaceNdpTarget => (
            pair(TYPE_INTERFACE, TYPE_INTEGER),
            16 + 16,
            BYTEORDER_INVALID,
        ),
        Key::InterfaceNdpMac => (
            pair(TYPE_INTERFACE, TYPE_INTEGER),
            16 + 8,
            BYTEORDER_INVALID,
        ),
        Key::InterfaceMark => (pair(TYPE_INTERFACE, TYPE_MARK), 16 + 4, BYTEORDER_INVALID),
        Key::AddressMark(IpVersion::V4) => (pair(TYPE_IPV4, TYPE_MARK), 4 + 4, BYTEORDER_INVALID),
        Key::AddressMark(IpVersion::V6) => (pair(TYPE_IPV6, TYPE_MARK), 16 + 4, BYTEORDER_INVALID),
        Key::Connection(version) => {
            let address = if version == IpVersion::V4 {
                TYPE_IPV4
            } else {
                TYPE_IPV6
            };
            let kind = [TYPE_PORT, TYPE_PORT, address, address]
                .into_iter()
                .fold(TYPE_PROTOCOL, pair);
            (kind, 12 + 2 * version.length(), BYTEORDER_INVALID)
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

/// Returns the `nft` datatype of a concatenated key with two fields. `first` may itself be a
/// concatenation.
pub(crate) fn pair(first: u32, second: u32) -> u32 {
    first << TYPE_BITS | second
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
        Element::Mark(number) => number.to_ne_bytes().to_vec(),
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
            let ([a, b], [c, d]) = (client.port().to_be_bytes(), server.port().to_be_bytes());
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
    let pair = || {
        bytes
            .split_at_checked(INTERFACE)
            .map(|(name, rest)| (until_zero(name), rest))
    };
    let marked = || {
        bytes
            .split_last_chunk()
            .map(|(first, mark)| (first, u32::from_ne_bytes(*mark)))
    };
    let known = match key {
        Key::Ipv4 | Key::Ipv6 | Key::NdpTarget => address(bytes).map(Element::Address),
        Key::Mark => bytes
            .try_into()
            .ok()
            .map(|number| Element::Mark(u32::from_ne_bytes(number))),
        Key::Mac => bytes.first_chunk().map(|mac| Element::Mac(*mac)),
        Key::Protocol => <[u8; 1]>::try_from(bytes)
            .ok()
            .map(|[number]| Element::Protocol(number)),
        Key::Ipv6Pair => bytes.split_at_checked(16).and_then(|(first, second)| {
            let octets = |bytes: &[u8]| Some(Ipv6Addr::from(<[u8; 16]>::try_from(bytes).ok()?));
            Some(Element::Ipv6Pair(octets(first)?, octets(second)?))
        }),
        Key::Port => bytes
            .try_into()
            .ok()
            .map(|port| Element::Port(u16::from_be_bytes(port))),
        Key::Interface => (bytes.len() == INTERFACE).then(|| Element::Interface(until_zero(bytes))),
        Key::Ipv4Pair => <[u8; 8]>::try_from(bytes)
            .ok()
            .map(|[a, b, c, d, e, f, g, h]| {
                Element::Ipv4Pair(Ipv4Addr::new(a, b, c, d), Ipv4Addr::new(e, f, g, h))
            }),
        Key::InterfaceMac | Key::InterfaceNdpMac => {
            pair().and_then(|(name, rest)| Some(Element::InterfaceMac(name, *rest.first_chunk()?)))
        }
        Key::InterfaceIpv4 | Key::InterfaceIpv6 | Key::InterfaceNdpTarget => {
            pair().and_then(|(name, rest)| Some(Element::InterfaceAddress(name, address(rest)?)))
        }
        Key::InterfaceMacIpv4 => pair().and_then(|(name, rest)| {
            let (mac, address) = (*rest.first_chunk()?, *rest.last_chunk::<4>()?);
            Some(Element::InterfaceMacIpv4(name, mac, address.into()))
        }),
        Key::InterfaceMark => {
            marked().map(|(name, mark)| Element::InterfaceMark(until_zero(name), mark))
        }
        Key::AddressMark(_) => {
            marked().and_then(|(first, mark)| Some(Element::AddressMark(address(first)?, mark)))
        }
        Key::Connection(_) => bytes.split_first_chunk().and_then(
            |(&[protocol, _, _, _, a, b, _, _, c, d, _, _], both)| {
                let (client, server) = both.split_at(both.len() / 2);
                let client = SocketAddr::new(address(client)?, u16::from_be_bytes([a, b]));
                Some(Element::Connection(
                    protocol,
                    client,
                    SocketAddr::new(address(server)?, u16::from_be_bytes([c, d])),
                ))
            },
        ),
        Key::Ipv4Mac | Key::Nat(_) | Key::Other => None,
    };
    known.unwrap_or_else(|| Element::Other(bytes.to_vec()))
}
