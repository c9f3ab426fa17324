//! The start-up state machine. It answers two questions for IPAM, network policies and the cluster
//! entries.
//!
//! *Is the cluster new, and does this router have its entries?* That is the [`Stage`], which is
//! saved with the entries. A router that has had the entries never loses that status, however stale
//! they are.
//!
//! ```text
//!                                     a cluster ID, or lost state
//!  no entries                  New ───────────────────────────────► Joining
//!                               │ every known router is new,           │ a peer's entries,
//!                               ▼ or a peer's entries                  ▼ or `weft found`
//!  entries in force        Provisional ─────────────────────────────► Member
//!                                     an election, `weft found`,
//!                                     or a member's entries
//! ```
//!
//! *Has this router caught up since it started?* That is the [`CatchUp`], which begins again in
//! every run.
//!
//! ```text
//!  Waiting ─── 2 s ───► Isolated ─── an anti-entropy exchange ───► Done
//!     └───────────────── an anti-entropy exchange ──────────────────┘
//! ```
//!
//! `Waiting` is the only state that ends by a timer. `New` and `Joining` last until a peer answers
//! or an administrator runs `weft found`, and the router's status says so.

use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::record_entries::RecordEntry;
use crate::schema::{Schema, Unreadable, messages as wire};

/// How long a starting router waits for its peers before it goes on with its saved state. A longer
/// wait allows for slower peers, but delays every start of a host that is cut off.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// How far a router has started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Startup {
    /// What the router knows about its cluster.
    pub stage: Stage,
    /// Whether it has heard from its peers in this run.
    pub catch_up: CatchUp,
}

/// What a router knows about its cluster. It is also an entry of the router's record. It is part of
/// `EntryBatch` too, whose encoding can never change, so no variant may be added.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    /// The router has no trace of a cluster, and has yet to ask its peers.
    #[default]
    New,
    /// The router has found no founded cluster, so its own entries are in force.
    Provisional,
    /// A cluster exists or has existed, and the router lacks its entries.
    Joining,
    /// The router has the entries of its cluster. They may be stale.
    Member,
}

impl RecordEntry for Stage {
    const KIND: u16 = 0xff05;
    type Id = ();
}

impl Schema for Stage {
    type Wire = wire::Stage;

    fn to_wire(&self) -> Self::Wire {
        let stage = match self {
            Self::New => 1,
            Self::Provisional => 2,
            Self::Joining => 3,
            Self::Member => 4,
        };
        Self::Wire { stage }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        match wire.stage {
            1 => Ok(Self::New),
            2 => Ok(Self::Provisional),
            3 => Ok(Self::Joining),
            4 => Ok(Self::Member),
            _ => Err(Unreadable),
        }
    }
}

/// What moves a router to another [`Stage`].
#[derive(Clone, Copy, Debug)]
pub(crate) enum Evidence {
    /// The router has learned a cluster ID.
    ClusterId,
    /// The router is alone, or it has caught up and every known router is new.
    NoCluster,
    /// All entries of a peer have arrived. `is_founded` says that the peer is a member of a cluster
    /// with an ID.
    PeerEntries { is_founded: bool },
    /// The router has founded the cluster.
    Founded,
}

impl Stage {
    /// Whether the router's cluster entries are in force. Otherwise the cluster may have entries
    /// that it lacks.
    pub fn has_entries(self) -> bool {
        matches!(self, Self::Provisional | Self::Member)
    }

    /// Whether a router without a cluster ID may take part in the election that founds a cluster.
    pub fn may_vote(self) -> bool {
        matches!(self, Self::New | Self::Provisional)
    }

    pub(crate) fn after(self, evidence: Evidence) -> Self {
        match (self, evidence) {
            (_, Evidence::Founded | Evidence::PeerEntries { is_founded: true }) => Self::Member,
            (Self::New, Evidence::ClusterId) => Self::Joining,
            (Self::New, Evidence::NoCluster | Evidence::PeerEntries { .. }) => Self::Provisional,
            (Self::Joining, Evidence::PeerEntries { .. }) => Self::Member,
            (Self::Provisional | Self::Joining | Self::Member, _) => self,
        }
    }
}

/// Whether a router has heard from its peers since it started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CatchUp {
    /// The router has just started, and waits for its peers until the deadline.
    Waiting {
        /// When the router goes on without its peers.
        deadline: Instant,
    },
    /// No peer has answered, and the router runs on its saved state.
    #[default]
    Isolated,
    /// The router has completed an anti-entropy exchange, so it has the current records and cluster
    /// entries.
    Done,
}

impl CatchUp {
    /// Starts the wait for the peers.
    pub fn begin(now: Instant) -> Self {
        Self::Waiting {
            deadline: now + CATCH_UP_TIMEOUT,
        }
    }

    /// Whether the router still waits for its peers.
    pub fn is_waiting(self) -> bool {
        self.deadline().is_some()
    }

    /// When the wait ends at the latest; `None` if it has ended.
    pub fn deadline(self) -> Option<Instant> {
        match self {
            Self::Waiting { deadline } => Some(deadline),
            Self::Isolated | Self::Done => None,
        }
    }

    /// Returns the state at `now`. `has_exchanged` says whether an anti-entropy exchange has
    /// completed. A router that `needs_all_peers` does not trust a single peer to tell it
    /// everything, such as its own removal, so it waits until the deadline in any case.
    #[must_use]
    pub fn advance(self, has_exchanged: bool, needs_all_peers: bool, now: Instant) -> Self {
        let is_satisfied = has_exchanged && !needs_all_peers;
        match self {
            Self::Waiting { deadline } if now < deadline && !is_satisfied => self,
            Self::Waiting { .. } | Self::Isolated if !has_exchanged => Self::Isolated,
            Self::Waiting { .. } | Self::Isolated | Self::Done => Self::Done,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STAGES: [Stage; 4] = [
        Stage::New,
        Stage::Provisional,
        Stage::Joining,
        Stage::Member,
    ];
    const EVIDENCE: [Evidence; 5] = [
        Evidence::ClusterId,
        Evidence::NoCluster,
        Evidence::PeerEntries { is_founded: false },
        Evidence::PeerEntries { is_founded: true },
        Evidence::Founded,
    ];

    #[test]
    fn entries_stay_in_force_and_a_sign_of_a_cluster_is_never_forgotten() {
        for (stage, evidence) in STAGES
            .into_iter()
            .flat_map(|stage| EVIDENCE.map(|one| (stage, one)))
        {
            let next = stage.after(evidence);
            assert!(
                next.has_entries() || !stage.has_entries(),
                "{stage:?} after {evidence:?}"
            );
            assert!(
                stage.may_vote() || !next.may_vote(),
                "{stage:?} after {evidence:?}"
            );
        }
    }

    #[test]
    fn silence_does_not_end_the_wait_for_an_existing_cluster() {
        assert_eq!(Stage::Joining.after(Evidence::NoCluster), Stage::Joining);
    }

    #[test]
    fn the_wait_ends_with_an_exchange_or_at_the_deadline() {
        #[expect(clippy::disallowed_methods, reason = "virtual time starts somewhere")]
        let start = Instant::now();
        let waiting = CatchUp::begin(start);
        let end = start + CATCH_UP_TIMEOUT;
        assert_eq!(waiting.advance(false, false, start), waiting);
        assert_eq!(waiting.advance(true, false, start), CatchUp::Done);
        assert_eq!(waiting.advance(true, true, start), waiting);
        assert_eq!(waiting.advance(true, true, end), CatchUp::Done);
        assert_eq!(waiting.advance(false, false, end), CatchUp::Isolated);
        assert_eq!(CatchUp::Isolated.advance(true, true, end), CatchUp::Done);
    }
}
