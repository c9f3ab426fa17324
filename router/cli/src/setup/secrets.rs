//! Decides whether the secrets of a token or a flag replace those of the host.
//!
//! ```text
//!  old ──► new, old ──► new        the secret file during a rotation
//! ```
//! A host only moves to the right, so an old token never brings a retired secret back.

use super::NONE;

/// How offered secrets relate to those of the host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Offer {
    Same,
    /// A later step of a rotation.
    Later,
    /// An earlier step of a rotation.
    Earlier,
    /// They have no secret in common, so the lists do not show which is the later one.
    Unrelated,
}

/// Compares the contents of two secret files.
pub(super) fn compare(own: &str, offered: &str) -> Offer {
    let own: Vec<&str> = own.split_whitespace().collect();
    let offered: Vec<&str> = offered.split_whitespace().collect();
    let is_known = |secret: &&str| own.contains(secret);
    let (Some(in_use), Some(first)) = (own.first(), offered.first()) else { return Offer::Unrelated };
    if own == offered {
        Offer::Same
    } else if first == in_use {
        if offered.iter().all(is_known) { Offer::Later } else { Offer::Earlier }
    } else if is_known(first) {
        Offer::Earlier
    } else if offered.contains(in_use) {
        Offer::Later
    } else if offered.iter().any(is_known) {
        Offer::Earlier
    } else {
        Offer::Unrelated
    }
}

/// Whether these secrets admit routers that have none.
pub(super) fn is_open(secrets: &str) -> bool {
    secrets.split_whitespace().any(|secret| secret == NONE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_follows_two_rotations_and_never_goes_back() {
        let steps = ["a", "b a", "b", "c b", "c"];
        for (at, own) in steps.iter().enumerate() {
            assert_eq!(compare(own, &format!("{own}\n")), Offer::Same);
            if let Some(next) = steps.get(at + 1) {
                assert_eq!(compare(own, next), Offer::Later, "{own} to {next}");
            }
            for earlier in &steps[..at] {
                let offer = compare(own, earlier);
                assert!(matches!(offer, Offer::Earlier | Offer::Unrelated), "{own} to {earlier}");
            }
        }
        assert_eq!(compare("b a", "c b"), Offer::Later);
        assert_eq!(compare("a", "b"), Offer::Unrelated);
    }

    #[test]
    fn a_token_from_before_encryption_does_not_open_the_host_again() {
        assert_eq!(compare("none", "a none"), Offer::Later);
        assert_eq!(compare("a", "a none"), Offer::Earlier);
        assert_eq!(compare("a none", "none"), Offer::Earlier);
    }
}
