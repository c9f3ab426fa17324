//! Keeps the public address of a router behind NAT up to date.
//!
//! A peer reports the address on any session that crosses the NAT. If all sessions take better
//! paths, a change would go unnoticed. So while a peer could use the address, the router makes a
//! *lookup*: it dials a connected peer at its public address, only for that report.

use std::time::{Duration, Instant};

use super::peers::Peer;
use super::{Dialer, Key};
use crate::addresses::Cost;

/// How often the need is checked, and the next address is tried.
const INTERVAL: Duration = Duration::from_secs(15);
/// The pause after an answer, which has cost a handshake.
const PAUSE: Duration = Duration::from_secs(4 * 60);

#[derive(Debug)]
pub(super) struct Lookup {
    pub(super) due: Instant,
    /// The address of the last lookup. They take turns, because some never answer.
    last: Option<Key>,
    /// Whether an answer at `last` is that of a lookup, and not of an ordinary dial.
    is_pending: bool,
}

impl Lookup {
    /// Handles a lost session, which may be the sign of a new address.
    pub(super) fn end_pause(&mut self, now: Instant) {
        self.due = self.due.min(now + INTERVAL);
        self.is_pending = false;
    }

    pub(super) fn answered(&mut self, key: &Key, now: Instant) {
        if self.is_pending && self.last.as_ref() == Some(key) {
            self.due = now + PAUSE;
        }
    }
}

impl Dialer {
    /// Begins anew after the host's addresses have changed. Behind NAT, each public address is
    /// then dialled once without waiting for a need (`next_dial`).
    pub(crate) fn set_behind_nat(&mut self, is_behind_nat: bool, now: Instant) {
        self.seeks_own_address = is_behind_nat;
        self.lookup = is_behind_nat.then_some(Lookup {
            due: now + INTERVAL,
            last: None,
            is_pending: false,
        });
        for candidate in self.candidates.values_mut() {
            candidate.was_dialled = false;
        }
    }

    /// Schedules a lookup, if one is due and needed.
    pub(super) fn plan_lookup(&mut self, now: Instant) {
        let Some(Lookup { mut last, .. }) = self.lookup.take_if(|lookup| lookup.due <= now) else {
            return;
        };
        let is_pending = self.needs_lookup();
        if is_pending {
            let keys = self
                .candidates
                .keys()
                .filter(|key| self.can_show_own_address(key));
            // Round-robin over distinct addresses, because peers behind one NAT may share one.
            let tried = last.as_ref().map(Key::target);
            let next = keys.min_by_key(|key| (Some(key.target()) <= tried, key.target()));
            last = next.cloned();
            if let Some(key) = &last {
                self.waiting.set(key.clone(), Some(now));
            }
        }
        self.lookup = Some(Lookup {
            due: now + INTERVAL,
            last,
            is_pending,
        });
    }

    fn needs_lookup(&self) -> bool {
        let mut sessions = self.peers.values().filter_map(Peer::session);
        let is_reported = sessions.any(|path| path.cost == Cost::NAT && !path.is_from_spare_port);
        !is_reported && self.peers.values().any(Peer::could_use_nat)
    }

    /// Whether a dial would cross the NAT, unlike the session that the candidate's peer has with
    /// this router's port.
    pub(super) fn can_show_own_address(&self, key: &Key) -> bool {
        let Some((candidate, session)) = self.candidates.get(key).zip(self.session(key)) else {
            return false;
        };
        let avoids_nat = session.cost < Cost::NAT && !self.is_in_use(key);
        let shows_port =
            session.is_from_spare_port && (self.is_in_use(key) || !session.outranks_discovered());
        let is_public = key.is_public() && candidate.ip(key).is_some_and(|ip| ip.is_ipv4());
        let is_free = candidate.attempt.is_none() && candidate.cost != Cost::Broken;
        is_public && is_free && session.cost != Cost::Unranked && (avoids_nat || shows_port)
    }
}
