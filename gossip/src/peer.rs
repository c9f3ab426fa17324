//! The identifiers of a router: peer name, incarnation and boot ID.
//!
//! The name is the hash of a persisted key, so it survives restarts. The incarnation counts
//! restarts. The boot ID is random for each start, and distinguishes two runs even if the
//! incarnation was lost or the disk was cloned.

use std::fmt;
use std::str::FromStr;

use blake2::{Blake2s256, Digest};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The name of a router: the first 8 bytes of BLAKE2s-256 of its signing key, written as 16 hex
/// digits.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PeerName(u64);

impl PeerName {
    /// Derives the name from a public signing key.
    pub fn of_key(public: &[u8; 32]) -> Self {
        let digest = Blake2s256::digest(public);
        let mut head = [0; 8];
        head.copy_from_slice(&digest[..8]);
        Self(u64::from_be_bytes(head))
    }

    /// Creates a name from its numeric value, for tests and for stored state.
    pub const fn from_u64(number: u64) -> Self {
        Self(number)
    }

    /// The numeric value of the name.
    pub const fn as_u64(self) -> u64 {
        self.0
    }
}

impl fmt::Display for PeerName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Debug for PeerName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

/// The error for a string that is not a valid peer name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid peer name {0:?}: expected 16 hex digits")]
pub struct PeerNameError(String);

impl FromStr for PeerName {
    type Err = PeerNameError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        // `from_str_radix` alone would accept fewer digits, and a leading `+`.
        let is_hex = text.len() == 16 && text.bytes().all(|b| b.is_ascii_hexdigit());
        match u64::from_str_radix(text, 16) {
            Ok(number) if is_hex => Ok(Self(number)),
            _ => Err(PeerNameError(text.chars().take(64).collect())),
        }
    }
}

impl Serialize for PeerName {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            serializer.collect_str(self)
        } else {
            // Always 8 bytes. A varint would usually take 9.
            self.0.to_be_bytes().serialize(serializer)
        }
    }
}

impl<'de> Deserialize<'de> for PeerName {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            let text = <std::borrow::Cow<'de, str>>::deserialize(deserializer)?;
            text.parse().map_err(serde::de::Error::custom)
        } else {
            <[u8; 8]>::deserialize(deserializer).map(|bytes| Self(u64::from_be_bytes(bytes)))
        }
    }
}

/// Counts the starts of a router: the higher incarnation is the current one.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub struct Incarnation(pub u64);

impl fmt::Display for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A random number chosen at each start. Two boot IDs under one name indicate a restart or a cloned
/// machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct BootId(pub u64);

impl fmt::Display for BootId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_reads_back_from_its_sixteen_digits() {
        let name = PeerName::from_u64(0x008c_1f0a_3be2_7d99);
        assert_eq!(name.to_string(), "008c1f0a3be27d99");
        assert_eq!(name.to_string().parse(), Ok(name));
    }

    #[test]
    fn what_is_not_sixteen_hex_digits_is_no_name() {
        for text in [
            "",
            "8c1f",
            "+08c1f0a3be27d99",
            "008c1f0a3be27d990",
            "zz8c1f0a3be27d99",
        ] {
            assert!(text.parse::<PeerName>().is_err(), "{text}");
        }
    }

    #[test]
    fn a_name_travels_as_eight_bytes() {
        let name = PeerName::from_u64(u64::MAX - 1);
        let bytes = crate::codec::encode(&name);
        assert_eq!(bytes.len(), 8);
        assert_eq!(crate::codec::decode::<PeerName, 64>(&bytes).unwrap(), name);
    }
}
