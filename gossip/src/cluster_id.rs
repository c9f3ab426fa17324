//! The identifier of a cluster.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::record_entries::RecordEntry;

/// Identifies a cluster: 128 random bits, chosen when the cluster is founded and written as 32 hex
/// digits.
///
/// The ID is not a secret. It keeps two clusters apart even if they have the same secret and
/// address range.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClusterId(pub(crate) [u8; 16]);

impl ClusterId {
    /// Creates an ID from random bytes.
    pub const fn from_bytes(bytes: [u8; 16]) -> Self {
        Self(bytes)
    }
}

/// Every member of a cluster publishes the ID in its record.
impl RecordEntry for ClusterId {
    const KIND: u16 = 0xff10;
    type Id = ();
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

/// The error for a string that is not a valid cluster ID.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("expected the 32 hex digits of a cluster ID")]
pub struct ClusterIdError;

impl FromStr for ClusterId {
    type Err = ClusterIdError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut bytes = [0; 16];
        hex::decode_to_slice(text, &mut bytes).map_err(|_| ClusterIdError)?;
        Ok(Self(bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_is_read_from_exactly_32_hex_digits() {
        let id = ClusterId::from_bytes([0x0a; 16]);
        assert_eq!(id.to_string(), "0a".repeat(16));
        assert_eq!(id.to_string().parse(), Ok(id));
        for text in [
            String::new(),
            "0a".repeat(15),
            "0a".repeat(17),
            "0z".repeat(16),
        ] {
            assert_eq!(text.parse::<ClusterId>(), Err(ClusterIdError), "{text}");
        }
    }
}
