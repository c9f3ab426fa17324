//! Remembers the cloned machines that this router has refused.
//!
//! A refused clone keeps dialling, because it cannot tell whether it is the copy. Without this
//! memory, it would take over the identity as soon as the original restarts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use crate::peer::{BootId, PeerName};

/// How long an identity stays reserved for the original after its last session has ended. A longer
/// time covers slower restarts, but delays a copy that is meant to replace the original.
const RESTART_GRACE: Duration = Duration::from_secs(10);
/// The maximum number of boot IDs remembered for one identity.
const BOOT_LIMIT: usize = 256;

/// The refused boot IDs of each identity.
#[derive(Default)]
pub(super) struct Clones(BTreeMap<PeerName, Refused>);

#[derive(Default)]
struct Refused {
    boots: BTreeSet<BootId>,
    /// `None` while the original has a session.
    until: Option<Instant>,
}

impl Clones {
    /// Records a machine that used the identity `name` while its owner answered pings.
    pub(super) fn insert(&mut self, name: PeerName, boot: BootId) {
        let refused = self.0.entry(name).or_default();
        if refused.boots.len() == BOOT_LIMIT {
            // Boot IDs are random, so this evicts an arbitrary one.
            refused.boots.pop_first();
        }
        refused.boots.insert(boot);
    }

    /// Forgets the clones of the identities whose original has not returned in time.
    pub(super) fn expire(&mut self, now: Instant) {
        self.0
            .retain(|_, refused| refused.until.is_none_or(|until| now < until));
    }

    pub(super) fn contains(&self, name: PeerName, boot: BootId) -> bool {
        self.0
            .get(&name)
            .is_some_and(|refused| refused.boots.contains(&boot))
    }

    pub(super) fn session_opened(&mut self, name: PeerName) {
        if let Some(refused) = self.0.get_mut(&name) {
            refused.until = None;
        }
    }

    pub(super) fn last_session_ended(&mut self, name: PeerName, now: Instant) {
        if let Some(refused) = self.0.get_mut(&name) {
            refused.until = Some(now + RESTART_GRACE);
        }
    }
}
