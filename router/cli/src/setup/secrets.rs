//! Decides whether the keys of a token or a flag replace those of the host.
//!
//! ```text
//!  old ──► new, old ──► new        the secret file during a rotation
//! ```
//! A host only moves to the right, so an old token never brings a retired secret back.
//!
//! A key is either a secret (on an admin) or only its public half (on a member), so keys are
//! compared by their public halves.

use weft_gossip::{ClusterKey, Keyring};

/// How offered keys relate to those of the host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Offer {
    /// The same or a later step of a rotation.
    Current,
    /// An earlier step of a rotation.
    Earlier,
    /// They have no key in common, so only the peers know which is the later one.
    Unrelated,
}

/// Returns the keys that a host has after an offer. It never gives up the secret of a key that
/// stays.
pub(super) fn merge(own: Keyring, offered: Keyring) -> (Keyring, Offer) {
    let is_known = |key: ClusterKey| {
        own.keys()
            .any(|other| other.public_key() == key.public_key())
    };
    let (chosen, offer) = if offered.current.public_key() == own.current.public_key() {
        // The offer may end a rotation, but not bring back a key that the host has dropped.
        let adds_no_key = offered.previous.is_none_or(is_known);
        (if adds_no_key { offered } else { own }, Offer::Current)
    } else if is_known(offered.current) {
        (own, Offer::Earlier)
    } else if offered.previous.is_some_and(is_known) {
        // A rotation starts from one of the host's keys.
        (offered, Offer::Current)
    } else {
        (offered, Offer::Unrelated)
    };
    (with_secrets(with_secrets(chosen, own), offered), offer)
}

/// Replaces each public key of `keyring` with its secret, if `source` has that.
pub(super) fn with_secrets(keyring: Keyring, source: Keyring) -> Keyring {
    let best = |key: ClusterKey| {
        source
            .keys()
            .find(|other| is_secret(*other) && other.public_key() == key.public_key())
            .unwrap_or(key)
    };
    Keyring {
        current: best(keyring.current),
        previous: keyring.previous.map(best),
    }
}

pub(super) fn is_secret(key: ClusterKey) -> bool {
    matches!(key, ClusterKey::Secret(_))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A capital letter is a secret, and its small letter the public key.
    fn keyring(letters: &str) -> Keyring {
        let mut keys = letters.bytes().map(|letter| {
            let secret = ClusterKey::Secret([letter.to_ascii_uppercase(); 32]);
            if letter.is_ascii_uppercase() {
                secret
            } else {
                ClusterKey::Public(secret.public_key())
            }
        });
        Keyring {
            current: keys.next().unwrap(),
            previous: keys.next(),
        }
    }

    #[test]
    fn a_host_follows_two_rotations_and_never_goes_back() {
        let steps = ["a", "ba", "b", "cb", "c"].map(keyring);
        for (at, own) in steps.iter().enumerate() {
            for next in steps.iter().skip(at).take(2) {
                assert_eq!(merge(*own, *next), (*next, Offer::Current));
            }
            for earlier in &steps[..at] {
                let (merged, offer) = merge(*own, *earlier);
                assert!(merged == *own || offer == Offer::Unrelated, "step {at}");
            }
        }
    }

    #[test]
    fn a_secret_promotes_a_member_and_no_token_demotes_an_admin() {
        for (own, offered, merged) in [
            ("a", "A", "A"),
            ("A", "a", "A"),
            ("A", "ba", "bA"),
            ("ba", "B", "B"),
            ("ba", "ca", "ca"),
        ] {
            assert_eq!(
                merge(keyring(own), keyring(offered)),
                (keyring(merged), Offer::Current),
                "{own} and {offered}"
            );
        }
    }
}
