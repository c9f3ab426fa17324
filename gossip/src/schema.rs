//! Formats that can grow: values are converted to Protocol Buffers messages, which have numbered
//! fields.
//!
//! A *working type*, one that the code computes with, is never encoded directly, so it can be
//! refactored without changing a format. It implements [`Schema`], which converts it to and from a
//! message. A reader skips unknown fields. It finds a value [`Unreadable`] if an enum or a `oneof`
//! has a case that it does not know.
//!
//! | Rust | on the wire |
//! |---|---|
//! | IP address | 4 or 16 bytes |
//! | subnet | the address, then the prefix length in 1 byte |
//! | socket address | the address, then the port in 2 bytes, big endian |
//! | [`Duration`] | milliseconds |
//! | [`PeerName`] | `fixed64` |

pub mod messages;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use ipnet::{IpNet, Ipv4Net};
pub use prost::Message;

use crate::cluster_id::ClusterId;
use crate::peer::PeerName;

/// The error for a value that a later version of Weft has written, or that is malformed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this version of Weft cannot read the value")]
pub struct Unreadable;

/// The result of reading an entry. The caller chooses what an unreadable one means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Read<T> {
    /// There is no entry, or a tombstone.
    Absent,
    /// The entry has this value.
    Present(T),
    /// There is an entry, but this version of Weft cannot read it.
    Unreadable,
}

impl<T> Read<T> {
    /// Returns the value. This is for callers to which an unreadable entry is as harmless as an
    /// absent one.
    pub fn readable(self) -> Option<T> {
        match self {
            Self::Present(value) => Some(value),
            Self::Absent | Self::Unreadable => None,
        }
    }

    /// Returns the value, or `None` if the entry is absent.
    ///
    /// # Errors
    /// The entry is unreadable.
    pub fn into_result(self) -> Result<Option<T>, Unreadable> {
        match self {
            Self::Absent => Ok(None),
            Self::Present(value) => Ok(Some(value)),
            Self::Unreadable => Err(Unreadable),
        }
    }
}

/// A working type that has a representation on the wire and on disk.
pub trait Schema: Sized {
    /// The message, or the type of a field.
    type Wire;

    /// Converts the value for encoding.
    fn to_wire(&self) -> Self::Wire;

    /// Converts a decoded value.
    ///
    /// # Errors
    /// A case of an enum is unknown, a required field is missing, or a field is out of range.
    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable>;
}

/// Encodes a value.
pub fn encode<T: Schema<Wire: Message>>(value: &T) -> Vec<u8> {
    value.to_wire().encode_to_vec()
}

/// Decodes a value of at most `limit` bytes. Memory is allocated only for bytes that are present,
/// never for a length that they declare.
///
/// # Errors
/// The bytes exceed the limit, are not a message, or are refused by [`Schema::from_wire`].
pub fn decode<T: Schema<Wire: Message + Default>>(
    bytes: &[u8],
    limit: usize,
) -> Result<T, Unreadable> {
    if bytes.len() > limit {
        return Err(Unreadable);
    }
    T::from_wire(T::Wire::decode(bytes).map_err(|_| Unreadable)?)
}

/// Converts a field that must be present.
///
/// # Errors
/// The field is missing or unreadable.
pub fn required<T: Schema>(field: Option<T::Wire>) -> Result<T, Unreadable> {
    T::from_wire(field.ok_or(Unreadable)?)
}

/// Puts a message into the bincode envelope as a string of bytes, for `#[serde(with)]`.
pub(crate) mod enveloped {
    use serde::de::Error as _;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::{Message, Schema};
    use crate::codec::Blob;

    /// The maximum size of the message, in bytes.
    const LIMIT: usize = 64 << 10;

    pub(crate) fn serialize<T: Schema<Wire: Message>, S: Serializer>(
        value: &T,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        Blob(super::encode(value)).serialize(to)
    }

    pub(crate) fn deserialize<'de, T, D>(from: D) -> Result<T, D::Error>
    where
        T: Schema<Wire: Message + Default>,
        D: Deserializer<'de>,
    {
        super::decode(&Blob::deserialize(from)?.0, LIMIT).map_err(D::Error::custom)
    }
}

/// Implements [`Schema`] for signed types, which travel as bytes in their frozen encoding: bincode
/// that can never gain a field, because every version must reproduce the signed bytes.
macro_rules! frozen {
    ($($type:ty),+) => {$(
        impl $crate::schema::Schema for $type {
            type Wire = Vec<u8>;

            fn to_wire(&self) -> Vec<u8> {
                $crate::codec::encode(self)
            }

            fn from_wire(wire: Vec<u8>) -> Result<Self, $crate::schema::Unreadable> {
                $crate::codec::decode::<Self, { $crate::wire::MESSAGE_LIMIT }>(&wire)
                    .map_err(|_| $crate::schema::Unreadable)
            }
        }
    )+};
}
pub(crate) use frozen;

impl<T: Schema> Schema for Option<T> {
    type Wire = Option<T::Wire>;

    fn to_wire(&self) -> Self::Wire {
        self.as_ref().map(T::to_wire)
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        wire.map(T::from_wire).transpose()
    }
}

impl<T: Schema> Schema for Arc<T> {
    type Wire = T::Wire;

    fn to_wire(&self) -> Self::Wire {
        T::to_wire(self)
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        T::from_wire(wire).map(Self::new)
    }
}

impl<T: Schema> Schema for Vec<T> {
    type Wire = Vec<T::Wire>;

    fn to_wire(&self) -> Self::Wire {
        self.iter().map(T::to_wire).collect()
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        wire.into_iter().map(T::from_wire).collect()
    }
}

impl<T: Schema + Ord> Schema for BTreeSet<T> {
    type Wire = Vec<T::Wire>;

    fn to_wire(&self) -> Self::Wire {
        self.iter().map(T::to_wire).collect()
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        wire.into_iter().map(T::from_wire).collect()
    }
}

impl<const N: usize> Schema for [u8; N] {
    type Wire = Vec<u8>;

    fn to_wire(&self) -> Vec<u8> {
        self.to_vec()
    }

    fn from_wire(wire: Vec<u8>) -> Result<Self, Unreadable> {
        wire.try_into().map_err(|_| Unreadable)
    }
}

impl Schema for u16 {
    type Wire = u32;

    fn to_wire(&self) -> u32 {
        u32::from(*self)
    }

    fn from_wire(wire: u32) -> Result<Self, Unreadable> {
        wire.try_into().map_err(|_| Unreadable)
    }
}

impl Schema for Duration {
    type Wire = u64;

    fn to_wire(&self) -> u64 {
        self.as_millis().try_into().unwrap_or(u64::MAX)
    }

    fn from_wire(wire: u64) -> Result<Self, Unreadable> {
        Ok(Self::from_millis(wire))
    }
}

impl Schema for PeerName {
    type Wire = u64;

    fn to_wire(&self) -> u64 {
        self.as_u64()
    }

    fn from_wire(wire: u64) -> Result<Self, Unreadable> {
        Ok(Self::from_u64(wire))
    }
}

impl Schema for ClusterId {
    type Wire = Vec<u8>;

    fn to_wire(&self) -> Vec<u8> {
        self.0.to_wire()
    }

    fn from_wire(wire: Vec<u8>) -> Result<Self, Unreadable> {
        Schema::from_wire(wire).map(Self::from_bytes)
    }
}

impl Schema for Ipv4Addr {
    type Wire = Vec<u8>;

    fn to_wire(&self) -> Vec<u8> {
        self.octets().to_wire()
    }

    fn from_wire(wire: Vec<u8>) -> Result<Self, Unreadable> {
        <[u8; 4]>::from_wire(wire).map(Self::from)
    }
}

impl Schema for IpAddr {
    type Wire = Vec<u8>;

    fn to_wire(&self) -> Vec<u8> {
        match self {
            Self::V4(address) => address.octets().to_wire(),
            Self::V6(address) => address.octets().to_wire(),
        }
    }

    fn from_wire(wire: Vec<u8>) -> Result<Self, Unreadable> {
        match wire.len() {
            4 => <[u8; 4]>::from_wire(wire).map(Self::from),
            _ => <[u8; 16]>::from_wire(wire).map(Self::from),
        }
    }
}

impl Schema for IpNet {
    type Wire = Vec<u8>;

    fn to_wire(&self) -> Vec<u8> {
        let mut wire = self.addr().to_wire();
        wire.push(self.prefix_len());
        wire
    }

    fn from_wire(mut wire: Vec<u8>) -> Result<Self, Unreadable> {
        let length = wire.pop().ok_or(Unreadable)?;
        Self::new(IpAddr::from_wire(wire)?, length).map_err(|_| Unreadable)
    }
}

impl Schema for Ipv4Net {
    type Wire = Vec<u8>;

    fn to_wire(&self) -> Vec<u8> {
        IpNet::V4(*self).to_wire()
    }

    fn from_wire(wire: Vec<u8>) -> Result<Self, Unreadable> {
        match IpNet::from_wire(wire)? {
            IpNet::V4(subnet) => Ok(subnet),
            IpNet::V6(_) => Err(Unreadable),
        }
    }
}

impl Schema for SocketAddr {
    type Wire = Vec<u8>;

    fn to_wire(&self) -> Vec<u8> {
        let mut wire = self.ip().to_wire();
        wire.extend(self.port().to_be_bytes());
        wire
    }

    fn from_wire(wire: Vec<u8>) -> Result<Self, Unreadable> {
        let (address, port) = wire.split_last_chunk().ok_or(Unreadable)?;
        Ok(Self::new(
            IpAddr::from_wire(address.to_vec())?,
            u16::from_be_bytes(*port),
        ))
    }
}

/// Implements [`Schema`] for a unit struct. Its message has no fields yet, and can gain some like
/// any other.
#[macro_export]
macro_rules! empty_schema {
    ($name:ty) => {
        impl $crate::schema::Schema for $name {
            type Wire = ();

            fn to_wire(&self) {}

            fn from_wire((): ()) -> Result<Self, $crate::schema::Unreadable> {
                Ok(Self)
            }
        }
    };
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn reads_back<T: Schema + PartialEq>(value: &T) -> bool {
        T::from_wire(value.to_wire()).as_ref() == Ok(value)
    }

    #[test]
    fn a_value_above_the_limit_or_with_a_false_length_is_unreadable() {
        let bytes = encode(&[7u8; 32]);
        assert_eq!(decode(&bytes, bytes.len()), Ok([7u8; 32]));
        assert_eq!(decode::<[u8; 32]>(&bytes, bytes.len() - 1), Err(Unreadable));
        let terabyte = [0x0a, 0x80, 0x80, 0x80, 0x80, 0x80, 0x20];
        assert_eq!(decode::<[u8; 32]>(&terabyte, 64), Err(Unreadable));
    }

    proptest! {
        #[test]
        fn addresses_read_back(address: IpAddr, port: u16, length in 0..=32u8) {
            prop_assert!(reads_back(&address));
            prop_assert!(reads_back(&SocketAddr::new(address, port)));
            prop_assert!(reads_back(&IpNet::new(address, length).unwrap()));
        }

        #[test]
        fn any_bytes_are_an_address_or_unreadable(
            bytes in proptest::collection::vec(any::<u8>(), 0..24),
        ) {
            prop_assert_eq!(
                SocketAddr::from_wire(bytes.clone()).is_ok(),
                [6, 18].contains(&bytes.len())
            );
            prop_assert_eq!(
                Ipv4Net::from_wire(bytes.clone()).is_ok(),
                bytes.len() == 5 && bytes[4] <= 32
            );
        }
    }
}
