//! Size-limited bincode encoding and decoding. No other module uses bincode directly.
//!
//! With bincode's defaults, a six-byte message can cause an allocation of gigabytes, and trailing
//! bytes are ignored. This module rejects both cases. The format is bincode's standard one (little
//! endian, varints). A golden test detects format changes when bincode is upgraded.

use blake2::{Blake2s256, Digest as _};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// Why decoding failed.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    /// The bytes are not a valid encoding of the type, or declare a size above the limit.
    #[error("malformed encoding: {0}")]
    Malformed(String),
    /// There are bytes left after the value.
    #[error("{0} trailing bytes after the value")]
    Trailing(usize),
}

/// Encodes a value. This cannot fail for plain data types such as those of this crate.
pub fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    bincode::serde::encode_to_vec(value, bincode::config::standard())
        .expect("encoding plain data into memory cannot fail")
}

/// Decodes a value that spans all of `bytes`, using at most `LIMIT` bytes of memory.
///
/// # Errors
/// [`DecodeError`] if the encoding is invalid, exceeds the limit or is followed by more bytes.
pub fn decode<T: DeserializeOwned, const LIMIT: usize>(bytes: &[u8]) -> Result<T, DecodeError> {
    let config = bincode::config::standard().with_limit::<LIMIT>();
    let (value, used) = bincode::serde::decode_from_slice(bytes, config)
        .map_err(|error| DecodeError::Malformed(error.to_string()))?;
    if used == bytes.len() {
        Ok(value)
    } else {
        Err(DecodeError::Trailing(bytes.len() - used))
    }
}

/// Returns the first 128 bits of the BLAKE2s hash.
pub(crate) fn hash(bytes: &[u8]) -> u128 {
    let digest: [u8; 32] = Blake2s256::digest(bytes).into();
    u128::from_le_bytes(*digest.first_chunk().expect("a digest has 32 bytes"))
}

/// Opaque bytes that are copied as a block instead of element by element.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct Blob(#[serde(with = "serde_bytes")] pub Vec<u8>);

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_bytes_of_a_value_never_change() {
        let value = (
            7u8,
            300u64,
            "abc".to_owned(),
            vec![1u32, 70_000],
            Some(Blob(vec![9, 8])),
        );
        let golden = [
            7, 251, 44, 1, 3, b'a', b'b', b'c', 2, 1, 252, 0x70, 0x11, 0x01, 0x00, 1, 2, 9, 8,
        ];
        assert_eq!(encode(&value), golden);
    }

    #[test]
    fn a_huge_length_prefix_is_rejected_without_allocating() {
        let mut hostile = vec![253];
        hostile.extend_from_slice(&(1u64 << 40).to_le_bytes());
        assert!(decode::<Vec<u64>, 65_536>(&hostile).is_err());
        assert!(decode::<Blob, 65_536>(&hostile).is_err());
        assert!(decode::<String, 65_536>(&hostile).is_err());
    }

    #[test]
    fn trailing_bytes_are_an_error() {
        assert!(matches!(
            decode::<u8, 16>(&[1, 2]),
            Err(DecodeError::Trailing(1))
        ));
    }

    proptest! {
        #[test]
        fn any_bytes_decode_or_fail_but_never_panic(
            bytes in proptest::collection::vec(any::<u8>(), 0..200),
        ) {
            let _ = decode::<Vec<(u64, String, Option<Blob>)>, 4096>(&bytes);
        }

        #[test]
        fn a_value_reads_back_as_itself(value in any::<(u64, Vec<u16>, Option<String>)>()) {
            prop_assert_eq!(
                decode::<(u64, Vec<u16>, Option<String>), 65_536>(&encode(&value)).unwrap(),
                value
            );
        }
    }
}
