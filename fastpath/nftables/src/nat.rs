//! DNAT maps and the `nat` expression. The layout of a map element, in bytes (field + padding):
//!
//! ```text
//! key    protocol 1 + 3 | port 2 + 2 | address 4 or 16 (only in some maps)
//! value  address 4 or 16 | port 2 + 2
//! ```

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use crate::decode::address;
use crate::encode::register;
use crate::ip_version::{IpVersion, octets};
use crate::keys::Layout;
use crate::table::{Element, Expression, Key, Set};
use crate::uapi::*;
use crate::wire::{Attributes, attribute, number};

/// One element of a [`NatMap`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Translation {
    /// The IP protocol number.
    pub protocol: u8,
    /// The destination port of the packet.
    pub port: u16,
    /// The destination address of the packet; `None` for every address.
    pub address: Option<IpAddr>,
    /// The new destination.
    pub to: SocketAddr,
}

/// The type of a DNAT map, which maps a packet's original destination to a new one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NatMap {
    /// The IP version of all addresses in the map.
    pub version: IpVersion,
    /// Whether the destination address is a part of the key.
    pub by_address: bool,
}

impl NatMap {
    /// All map types, the more specific ones first.
    pub const ALL: [Self; 4] = [
        Self {
            version: IpVersion::V4,
            by_address: true,
        },
        Self {
            version: IpVersion::V6,
            by_address: true,
        },
        Self {
            version: IpVersion::V4,
            by_address: false,
        },
        Self {
            version: IpVersion::V6,
            by_address: false,
        },
    ];

    /// Builds a DNAT map of this type. Translations that belong in a map of another type are
    /// skipped.
    pub fn with(self, translations: impl Iterator<Item = Translation>) -> Set {
        let fitting = translations.filter(|one| {
            IpVersion::of(one.to.ip()) == self.version && one.address.is_some() == self.by_address
        });
        Set {
            flags: NFT_SET_MAP,
            ..Set::new(Key::Nat(self), fitting.map(Element::Translation).collect())
        }
    }

    /// The layout of the keys.
    pub(crate) fn key(self) -> Layout {
        let port = Layout::PROTOCOL.and(Layout::PORT);
        if self.by_address {
            port.and(Layout::address(self.version))
        } else {
            port
        }
    }

    /// The layout of the values.
    pub(crate) fn value(self) -> Layout {
        Layout::address(self.version).and(Layout::PORT)
    }

    /// Decodes the map type from a set definition. `None` if the set is not a DNAT map.
    pub(crate) fn decode(message: &[u8]) -> Option<Self> {
        let key = number(message, NFTA_SET_KEY_TYPE)?;
        let value = number(message, NFTA_SET_DATA_TYPE)?;
        Self::ALL
            .into_iter()
            .find(|map| map.key().datatype == key && map.value().datatype == value)
    }
}

impl Translation {
    pub(crate) fn key(&self) -> Vec<u8> {
        let address = self.address.map(octets).unwrap_or_default();
        [
            &[self.protocol, 0, 0, 0][..],
            &self.port.to_be_bytes(),
            &[0; 2],
            &address,
        ]
        .concat()
    }

    pub(crate) fn value(&self) -> Vec<u8> {
        [
            &octets(self.to.ip())[..],
            &self.to.port().to_be_bytes(),
            &[0; 2],
        ]
        .concat()
    }

    pub(crate) fn decode(element: &[u8], key: &[u8]) -> Option<Self> {
        let value = attribute(attribute(element, NFTA_SET_ELEM_DATA)?, NFTA_DATA_VALUE)?;
        let (to, &[high, low, _, _]) = value.split_last_chunk()?;
        let to = SocketAddr::new(address(to)?, u16::from_be_bytes([high, low]));
        let (&[protocol, _, _, _, high, low, _, _], rest) = key.split_first_chunk()?;
        Some(Self {
            protocol,
            port: u16::from_be_bytes([high, low]),
            address: address(rest),
            to,
        })
    }
}

impl fmt::Display for Translation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "port {} of protocol {}", self.port, self.protocol)?;
        if let Some(address) = self.address {
            write!(f, " at {address}")?;
        }
        write!(f, " to {}", self.to)
    }
}

/// Encodes a `nat` expression; `kind` is SNAT or DNAT. `port` is the register that holds the new
/// port, if any.
pub(crate) fn encode(data: &mut Attributes<'_>, kind: u32, version: IpVersion, port: Option<u32>) {
    data.number(NFTA_NAT_TYPE, kind);
    data.number(NFTA_NAT_FAMILY, version.family().into());
    data.number(NFTA_NAT_REG_ADDR_MIN, NFT_REG_1);
    if let Some(register) = port {
        data.number(NFTA_NAT_REG_PROTO_MIN, register);
    }
}

/// Decodes a `nat` expression.
pub(crate) fn decode(data: &[u8]) -> Option<Expression> {
    let family = number(data, NFTA_NAT_FAMILY)?;
    let version = IpVersion::ALL
        .into_iter()
        .find(|version| u32::from(version.family()) == family)?;
    if number(data, NFTA_NAT_REG_ADDR_MIN)? != NFT_REG_1 {
        return None;
    }
    let port_register = number(data, NFTA_NAT_REG_PROTO_MIN);
    let flags = number(data, NFTA_NAT_FLAGS).unwrap_or(0);
    let is_random = flags & NF_NAT_RANGE_PROTO_RANDOM_FULLY != 0;
    match (number(data, NFTA_NAT_TYPE)?, port_register) {
        (NFT_NAT_SNAT, None) if is_random => Some(Expression::SnatRandom(version)),
        (NFT_NAT_SNAT, None) => Some(Expression::Snat(version)),
        (NFT_NAT_SNAT, Some(NFT_REG_3)) => Some(Expression::SnatToPort(version)),
        (NFT_NAT_DNAT, None) => Some(Expression::Dnat {
            version,
            with_port: false,
        }),
        (NFT_NAT_DNAT, Some(NFT_REG_3)) => Some(Expression::DnatToPort(version)),
        (NFT_NAT_DNAT, Some(port)) if port == register(version.length()) => {
            Some(Expression::Dnat {
                version,
                with_port: true,
            })
        }
        _ => None,
    }
}
