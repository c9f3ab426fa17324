//! Epochs, with which a cluster without a CA discards everything that a former member wrote.
//!
//! Whatever order decides between two versions, a member can write the highest one. So an epoch that was started with
//! a secret that the router accepts outranks all others, and retiring a secret puts the former member's epochs out of
//! the race. Routers must agree on that order, so no epoch starts during a key rotation.

use serde::{Deserialize, Serialize};

use super::FORGED;
use super::entry::hash;
use crate::codec;
use crate::identity::Psk;
use crate::peer::PeerName;

/// A generation of the cluster entries. The default is the one in which every cluster starts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Epoch {
    number: u64,
    /// Distinguishes epochs that two routers started at the same time.
    nonce: u64,
    /// A keyed hash of the fields above, which shows with which secret the epoch was started.
    tag: u128,
    /// The router that started the epoch.
    pub(super) author: Option<PeerName>,
}

impl Epoch {
    fn new(number: u64, nonce: u64, psk: &Psk) -> Self {
        Self { number, nonce, tag: tag(psk.keys().first(), number, nonce), author: None }
    }

    fn is_of(self, psk: &Psk) -> bool {
        psk.keys().iter().any(|key| self.tag == tag(Some(key), self.number, self.nonce))
    }

    pub(super) fn outranks(self, other: Self, psk: &Psk) -> bool {
        (self.is_of(psk), self) > (other.is_of(psk), other)
    }

    /// Returns an epoch that outranks this one; `None` if a holder of the current secret has used up the numbers.
    pub(super) fn next(self, nonce: u64, psk: &Psk) -> Option<Self> {
        // The numbers continue across secrets if they can, so that they still order the epochs after a later rotation.
        let restarts = self.number >= FORGED && !self.is_of(psk);
        Some(Self::new(if restarts { 1 } else { self.number.checked_add(1)? }, nonce, psk))
    }
}

fn tag(key: Option<&[u8; 32]>, number: u64, nonce: u64) -> u128 {
    hash(&codec::encode(&("weft epoch", key, number, nonce)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_epoch_of_an_old_secret_outranks_one_of_the_new_secret() {
        let (old, new) = (Psk::derive("old"), Psk::derive("new"));
        let last = Epoch::new(u64::MAX, u64::MAX, &old);
        assert_eq!(last.next(1, &old), None);
        for before in [Epoch::default(), Epoch::new(FORGED - 1, 0, &old), last] {
            let next = before.next(0, &new).unwrap();
            assert!(next.outranks(last, &new) && next.outranks(before, &new));
            assert!(next.next(0, &new).unwrap().outranks(next, &new));
        }
    }

    #[test]
    fn the_order_of_a_routers_secrets_does_not_change_the_order_of_epochs() {
        let [old, new] = ["old", "new"].map(Psk::derive);
        let first = Epoch::default().next(9, &old).unwrap();
        let second = first.next(1, &new).unwrap();
        assert!(second.outranks(first, &old.clone().accepting(new.clone())));
        assert!(second.outranks(first, &new.accepting(old)));
    }

    #[test]
    fn honest_epochs_keep_their_order_after_the_secret_is_rotated() {
        let first = Epoch::default().next(9, &Psk::derive("one")).unwrap();
        let second = first.next(1, &Psk::derive("two")).unwrap();
        assert!(second.outranks(first, &Psk::derive("three")));
    }
}
