//! The mesh obeys the operator: whom he has not admitted gets no session, and who was expelled is forgotten.
//!
//! The operator is not needed when a host dies for good: the other routers can remove it. Each of them believes a removal only if
//! it has lost the peer itself, and still reaches more than half of the cluster. So a single router cannot remove a peer that the
//! others reach, and neither can the smaller part of a divided cluster.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::Mesh;
use crate::codec;
use crate::directory::{Entry, Merge};
use crate::members::{MEMBERS, Members, Statement};
use crate::peer::PeerName;

/// Where there is an operator, a peer counts as lost when it was silent for this long: a restart takes less.
const LOST_AFTER: Duration = Duration::from_secs(30);

impl Mesh {
    /// Whether this router agrees that a peer is removed, if neither the peer itself nor the operator says so. Without an operator
    /// it always does, because everybody who knows the secret is trusted.
    pub(super) fn may_be_removed(&self, peer: PeerName, now: Instant) -> bool {
        let in_majority = || {
            let others = self.records().map(|record| self.reaches(record.name));
            let (reached, lost): (Vec<_>, Vec<_>) = others.partition(|reached| *reached);
            1 + reached.len() > lost.len()
        };
        !self.has_operator() || self.silent_for(peer, now) >= LOST_AFTER && in_majority()
    }

    /// Whether to believe an entry of the directory, as far as its signatures do not answer that.
    pub(super) fn believes(&self, entry: &Entry, now: Instant) -> bool {
        let name = entry.name();
        let by_another = matches!(entry, Entry::Removed(_)) && entry.origin() != name;
        // Removing a peer that is unknown here does no harm: if it is alive, it returns at once.
        !by_another || self.directory.record(name).is_none() || self.may_be_removed(name, now)
    }

    /// Takes what an operator has signed about a router, and tells everybody.
    ///
    /// # Errors
    /// Why it has no effect, as a text for people.
    pub fn take_statement(&mut self, statement: Statement, now: Instant) -> Result<(), String> {
        let merged = self.directory.members.merge(statement);
        if merged == Merge::Newer {
            self.publish_delta(MEMBERS, codec::encode(&vec![statement]), now);
            self.members_changed(now);
        }
        self.settle(now);
        if merged == Merge::Refused || !self.directory.members.obeys(&statement) {
            return Err(
                "the statement was altered, or signed by another operator than that of this cluster".into()
            );
        }
        let objection = self.directory.members.objection(statement.key()).filter(|_| statement.admits());
        objection.map_or(Ok(()), Err)
    }

    /// Whether an operator decides who belongs to the cluster.
    pub fn has_operator(&self) -> bool {
        self.directory.members.has_operator()
    }

    /// The routers that the operator has expelled, and those that have left or were removed.
    pub fn departed(&self) -> BTreeSet<PeerName> {
        let mut departed = self.directory.members.expelled();
        departed.extend(self.directory.removed());
        departed
    }

    /// Statements arrived on their channel, or with an introduction.
    pub(super) fn take_statements(&mut self, statements: Vec<Statement>, now: Instant) {
        let mut changed = false;
        for statement in statements {
            match self.directory.members.merge(statement) {
                Merge::Newer => changed = true,
                Merge::Known => {}
                Merge::Refused => {
                    self.counters.records_refused += 1;
                    break; // each signature costs time, and who sends a forged one sends more
                }
            }
        }
        if changed {
            self.members_changed(now);
        }
    }

    pub(super) fn take_members(&mut self, bytes: &[u8], now: Instant) {
        match Members::decode(bytes) {
            Some(statements) => self.take_statements(statements, now),
            None => self.counters.unreadable += 1,
        }
    }

    /// Brings everything into agreement with the statements that are known.
    pub(super) fn members_changed(&mut self, now: Instant) {
        let admission = self.directory.members.admission(self.credentials.identity.signing_key());
        if self.credentials.introduction.admission != admission {
            Arc::make_mut(&mut self.credentials).introduction.admission = admission;
        }
        for peer in self.directory.strangers() {
            if peer != self.me {
                let places = self.places(peer);
                self.directory.forget(peer);
                self.sessions_changed(peer);
                self.forget_peer(peer, &places, now);
            }
        }
        if self.channels.keep(MEMBERS, self.directory.members.encode()) {
            self.announce_repair();
        }
    }
}
