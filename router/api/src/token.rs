//! The text encoding of keys and tokens that users copy: a type prefix, hex digits and a checksum.
//!
//! ```text
//!  weft-secret-4f1c…92d07a33e1b5
//!  └─ type ──┘ └ bytes ┘└ sum ─┘
//! ```
//! The prefix and the checksum detect a token that is truncated, mistyped, of the wrong type, or a
//! made-up password.

use blake2::{Blake2s256, Digest as _};

/// The length of the checksum, in bytes.
const CHECKSUM: usize = 4;
/// What `jq`, a shell's variable or a word processor leaves around a token.
const QUOTES: [char; 7] = ['"', '\'', '`', '“', '”', '‘', '’'];

/// Why a text is not a valid token. The message never contains the text, which may be a secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct TokenError(String);

/// The type of a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Token {
    /// The cluster secret.
    Secret,
    /// The public key of the cluster secret, which a member has in its place.
    Member,
    /// What a new host needs to join a cluster.
    Join,
}

impl Token {
    const fn prefix(self) -> &'static str {
        match self {
            Self::Secret => "weft-secret-",
            Self::Member => "weft-member-",
            Self::Join => "weft-join-",
        }
    }

    /// Returns two strings for error messages: the name of this token type, and the command that
    /// generates such a token.
    const fn described(self) -> (&'static str, &'static str) {
        match self {
            Self::Secret => ("secret", "weft secret generate"),
            Self::Member => ("member key", "weft join"),
            Self::Join => ("join token", "weft token"),
        }
    }

    /// Encodes `bytes` as a token of this type.
    pub fn write(self, bytes: &[u8]) -> String {
        format!(
            "{}{}{}",
            self.prefix(),
            hex::encode(bytes),
            hex::encode(self.checksum(bytes))
        )
    }

    /// Whether `text` has this type's prefix. It may still be invalid.
    pub fn is_named(self, text: &str) -> bool {
        text.contains(self.prefix())
    }

    /// Returns `text` without the digits of the secrets, member keys and join tokens in it.
    pub fn redact(text: &str) -> String {
        let mut text = text.to_owned();
        for token in [Self::Secret, Self::Member, Self::Join] {
            text = token.redact_own(&text);
        }
        text
    }

    /// Returns `text` without the digits of the tokens of this type.
    fn redact_own(self, text: &str) -> String {
        let mut parts = text.split(self.prefix());
        let mut redacted = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let rest = part.trim_start_matches(|c: char| c.is_ascii_hexdigit());
            // Fewer hex digits than a checksum has are no token, but the start of a word, as `bac`
            // in the file name `weft-secret-backup`.
            if part.len() - rest.len() < 2 * CHECKSUM {
                redacted.extend([self.prefix(), part]);
            } else {
                redacted.extend([self.prefix(), "…", rest]);
            }
        }
        redacted
    }

    /// Decodes a token of this type, which may be in quotes.
    ///
    /// # Errors
    /// Fails if the prefix or the checksum is wrong. The message never contains `text`.
    pub fn read(self, text: &str) -> Result<Vec<u8>, TokenError> {
        let (what, command) = self.described();
        let prefix = self.prefix();
        let Some(digits) = text.trim_matches(QUOTES).strip_prefix(prefix) else {
            return Err(TokenError(if self.is_named(text) {
                format!("there is other text before the {what}; remove everything before {prefix}")
            } else {
                format!("not a {what}: it must begin with {prefix}, as `{command}` prints it")
            }));
        };
        if let Ok(decoded) = hex::decode(digits)
            && let Some((bytes, checksum)) = decoded.split_last_chunk::<CHECKSUM>()
            && *checksum == self.checksum(bytes)
        {
            return Ok(bytes.to_vec());
        }
        Err(TokenError(format!(
            "the {what} is mistyped or truncated; copy all of it again, and nothing else"
        )))
    }

    /// Decodes a token that contains a 32-byte key.
    ///
    /// # Errors
    /// Fails like [`Token::read`], and if the length is wrong.
    pub fn read_key(self, text: &str) -> Result<[u8; 32], TokenError> {
        let length = |_| TokenError(format!("the {} has the wrong length", self.described().0));
        self.read(text)?.try_into().map_err(length)
    }

    fn checksum(self, bytes: &[u8]) -> [u8; CHECKSUM] {
        let hash = Blake2s256::new()
            .chain_update(self.prefix())
            .chain_update(bytes);
        let [a, b, c, d, ..]: [u8; 32] = hash.finalize().into();
        [a, b, c, d]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: [Token; 3] = [Token::Secret, Token::Member, Token::Join];

    #[test]
    fn every_token_is_redacted_and_no_path() {
        for token in ALL {
            let text = format!(
                "invalid '{}' in /etc/weft-secret-backup",
                token.write(&[7; 32])
            );
            let hidden = format!("invalid '{}…' in /etc/weft-secret-backup", token.prefix());
            assert_eq!(Token::redact(&text), hidden);
        }
    }

    #[test]
    fn a_token_reads_back_as_itself_and_as_nothing_else() {
        for token in ALL {
            let text = token.write(&[7; 32]);
            assert_eq!(token.read_key(&text), Ok([7; 32]));
            for other in ALL.into_iter().filter(|other| *other != token) {
                let error = other.read(&text).unwrap_err().to_string();
                assert!(
                    error.contains(other.described().1),
                    "{text} as {other:?}: {error}"
                );
            }
        }
    }

    #[test]
    fn every_wrong_or_missing_character_is_noticed_and_never_repeated() {
        let text = Token::Secret.write(&[7; 32]);
        for at in Token::Secret.prefix().len()..text.len() {
            let mut wrong = text.clone().into_bytes();
            wrong[at] = if wrong[at] == b'0' { b'1' } else { b'0' };
            let wrong = String::from_utf8(wrong).unwrap();
            for flawed in [wrong.as_str(), &text[..at]] {
                let error = Token::Secret.read(flawed).unwrap_err().to_string();
                assert!(
                    error.contains("copy all of it") && !error.contains("07"),
                    "{flawed}: {error}"
                );
            }
        }
        assert!(Token::Secret.read(&"0".repeat(64)).is_err());
    }
}
