//! The cipher suites, and their negotiation in the handshake.
//!
//! AES-256-GCM costs a quarter of ChaCha20-Poly1305, but only if both CPUs accelerate AES. The
//! initiator offers the suites that it accepts, and the responder picks the fastest one that it
//! accepts too.
//!
//! Both suites come from `ring`. With the `chacha20poly1305` crate, a frame would cost 19 to 45 %
//! more instructions.

use std::fmt;

/// The AEAD that encrypts a session's datagrams. The discriminant is its number on the wire.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize)]
#[repr(u8)]
pub enum Suite {
    /// ChaCha20-Poly1305 (RFC 8439).
    #[serde(rename = "chacha20-poly1305")]
    ChaCha = 1,
    /// AES-256-GCM.
    #[serde(rename = "aes-256-gcm")]
    Aes = 2,
}

impl Suite {
    /// All suites, fastest first.
    const ALL: [Self; 2] = [Self::Aes, Self::ChaCha];

    /// Returns the suite with this wire number, if it is known.
    pub fn from_number(number: u8) -> Option<Self> {
        match number {
            1 => Some(Self::ChaCha),
            2 => Some(Self::Aes),
            _ => None,
        }
    }
}

impl fmt::Display for Suite {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::ChaCha => "chacha20-poly1305",
            Self::Aes => "aes-256-gcm",
        })
    }
}

/// The suites that one end accepts, as a set of bits (bit *n* is suite number *n*).
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Suites(u8);

impl Suites {
    /// Returns the default suites: ChaCha20-Poly1305, and AES-256-GCM if the CPU accelerates AES.
    pub fn accepted(hardware_aes: bool) -> Self {
        let aes = if hardware_aes {
            1 << Suite::Aes as u8
        } else {
            0
        };
        Self(1 << Suite::ChaCha as u8 | aes)
    }

    /// Returns the set that contains only `suite`.
    pub fn only(suite: Suite) -> Self {
        Self(1 << suite as u8)
    }

    /// Decodes a set from the wire. It may contain suites that this router does not know.
    pub fn from_bits(bits: u8) -> Self {
        Self(bits)
    }

    /// Encodes the set for the wire.
    pub fn bits(self) -> u8 {
        self.0
    }

    /// Whether the suite is in the set.
    pub fn contains(self, suite: Suite) -> bool {
        self.0 & (1 << suite as u8) != 0
    }

    /// Returns the fastest suite that both ends accept.
    pub fn common(self, other: Self) -> Option<Suite> {
        Suite::ALL
            .into_iter()
            .find(|suite| self.contains(*suite) && other.contains(*suite))
    }
}

impl fmt::Display for Suites {
    /// Lists the known suites, fastest first.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut known = Suite::ALL.into_iter().filter(|suite| self.contains(*suite));
        let Some(first) = known.next() else {
            return f.write_str("an unknown cipher");
        };
        write!(f, "{first}")?;
        known.try_for_each(|suite| write!(f, " or {suite}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cheapest_common_suite_is_chosen() {
        let (with, without) = (Suites::accepted(true), Suites::accepted(false));
        assert_eq!(with.common(with), Some(Suite::Aes));
        assert_eq!(with.common(without), Some(Suite::ChaCha));
        assert_eq!(without.common(with), Some(Suite::ChaCha));
        assert_eq!(with.common(Suites::from_bits(1 << 5)), None);
    }

    #[test]
    fn a_pinned_suite_is_the_only_one_negotiated() {
        let [aes, chacha] = Suite::ALL.map(Suites::only);
        assert_eq!(aes.common(Suites::accepted(true)), Some(Suite::Aes));
        assert_eq!(chacha.common(Suites::accepted(true)), Some(Suite::ChaCha));
        assert_eq!(aes.common(Suites::accepted(false)), None);
        assert_eq!(aes.common(chacha), None);
    }

    #[test]
    fn a_set_is_displayed_as_its_known_suites() {
        assert_eq!(
            Suites::accepted(true).to_string(),
            "aes-256-gcm or chacha20-poly1305"
        );
        assert_eq!(Suites::only(Suite::Aes).to_string(), "aes-256-gcm");
        assert_eq!(Suites::from_bits(1 << 5).to_string(), "an unknown cipher");
    }
}
