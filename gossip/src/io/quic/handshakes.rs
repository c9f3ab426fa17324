//! Limits inbound QUIC handshakes. Each costs CPU time and about 20 KB before the client is
//! authenticated.

use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Maximum concurrent handshakes, in total and per source.
pub(super) const LIMIT: usize = 256;
const SOURCE_LIMIT: usize = 32;
/// With this many handshakes in progress, new clients must validate their address with a Retry (RFC
/// 9000, section 8.1.2), at the cost of one RTT. The value is below the per-source limit, so
/// spoofed packets cannot lock a peer out.
const BUSY: usize = 16;

/// The sources of all inbound handshakes in progress.
#[derive(Default, Clone)]
pub(super) struct Handshakes(Arc<Mutex<Vec<IpAddr>>>);

/// How to respond to an incoming connection.
pub(super) enum Decision {
    /// Start the handshake, and hold the permit until it ends.
    Begin(Permit),
    /// Send a Retry to validate the address.
    Retry,
    /// Drop the packet without a response, so that a flood gets no replies. A legitimate peer will
    /// retransmit.
    Ignore,
}

/// A slot for one inbound handshake. Dropping the permit frees the slot.
pub(super) struct Permit {
    handshakes: Handshakes,
    source: IpAddr,
}

impl Handshakes {
    /// Decides how to respond to a client. `is_validated` means that its source address is
    /// validated.
    pub(super) fn decide(&self, source: IpAddr, is_validated: bool) -> Decision {
        let mut sources = self.sources();
        if !is_validated && sources.len() >= BUSY {
            return Decision::Retry;
        }
        let same = sources.iter().filter(|other| **other == source).count();
        if sources.len() >= LIMIT || same >= SOURCE_LIMIT {
            return Decision::Ignore;
        }
        sources.push(source);
        Decision::Begin(Permit {
            handshakes: self.clone(),
            source,
        })
    }

    fn sources(&self) -> MutexGuard<'_, Vec<IpAddr>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut sources = self.handshakes.sources();
        if let Some(at) = sources.iter().position(|source| *source == self.source) {
            sources.swap_remove(at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Attempts a thousand handshakes from one address, and returns the permits granted.
    fn flood(handshakes: &Handshakes, host: u8, is_validated: bool) -> Vec<Permit> {
        let begun = |decision| {
            if let Decision::Begin(handshake) = decision {
                Some(handshake)
            } else {
                None
            }
        };
        (0..1_000)
            .filter_map(|_| begun(handshakes.decide([10, 0, 0, host].into(), is_validated)))
            .collect()
    }

    #[test]
    fn a_source_has_a_limit_and_dropped_permits_free_its_slots() {
        let handshakes = Handshakes::default();
        let first = flood(&handshakes, 1, true);
        assert_eq!(first.len(), SOURCE_LIMIT);
        assert_eq!(flood(&handshakes, 2, true).len(), SOURCE_LIMIT);
        drop(first);
        assert_eq!(flood(&handshakes, 1, true).len(), SOURCE_LIMIT);
    }

    #[test]
    fn spoofing_the_address_of_a_peer_does_not_lock_it_out() {
        let handshakes = Handshakes::default();
        let forged = flood(&handshakes, 1, false);
        assert_eq!(forged.len(), BUSY);
        assert!(matches!(
            handshakes.decide([10, 0, 0, 1].into(), false),
            Decision::Retry
        ));
        assert!(matches!(
            handshakes.decide([10, 0, 0, 1].into(), true),
            Decision::Begin(_)
        ));
    }

    #[test]
    fn concurrent_handshakes_have_a_total_limit() {
        let handshakes = Handshakes::default();
        let all: Vec<_> = (0..=255)
            .map(|host| flood(&handshakes, host, true))
            .collect();
        assert_eq!(all.iter().map(Vec::len).sum::<usize>(), LIMIT);
    }
}
