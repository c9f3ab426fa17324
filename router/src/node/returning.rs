//! Holds back the frames from and to a peer that this router has been apart from, until the kernel
//! has what that peer knows.
//!
//! While this router was stopped or cut off, a policy may have been replaced, or an address may
//! have passed to another container. Sleeve is back sooner than gossip, and the kernel would judge
//! the first frames by the old rules.
//!
//! ```text
//!            frames or gossip           gossip has             the kernel has
//!            reach the peer             its entries            applied them
//!  Away ────────────────────► Syncing ─────────────► Applying ───────────────► (released)
//!                                └────────────── 2 s ───┴────────────────────────┘
//! ```
//!
//! A peer is `Away` at first, and whenever neither frames nor gossip reach it. Without applied
//! policies or private networks, no peer is held. Fastpath does not pass the router, so it cannot
//! be held. Nor is a peer held at a start in a very large cluster, where every wait would time out.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use weft_gossip::PeerName;
use weft_sleeve::dataplane::Command;

use crate::peers::entries::Endpoint;
use crate::peers::network::Network;
use crate::policy::PolicyEngine;
use crate::policy::entries::PolicyState;
use crate::reconcile::UpdateTracker;

/// The longest time for which a peer that is back stays held. A router then enforces the last
/// policies that it had, as it does while it is cut off.
const HOLD_LIMIT: Duration = Duration::from_secs(2);
/// An estimate of the most containers that a starting router can catch up on within that limit.
const MAX_CONTAINERS: usize = 50_000;
/// How long such a start may take. A peer that returns later meets a router that can catch up.
const LARGE_START: Duration = Duration::from_secs(20);

/// A held peer that is back.
#[derive(Debug)]
struct Return {
    deadline: Instant,
    /// The number of anti-entropy exchanges that had completed while the peer was away.
    exchanges: u64,
    /// The kernel update that has the peer's entries; `None` until gossip has delivered them.
    generation: Option<u64>,
}

/// The peers whose frames sleeve drops.
#[derive(Debug, Default)]
pub(super) struct HeldPeers {
    /// All peers that have a record.
    known: BTreeSet<PeerName>,
    away: BTreeSet<PeerName>,
    returning: BTreeMap<PeerName, Return>,
    /// The number of anti-entropy exchanges at the last [`Self::advance`].
    exchanges: u64,
    /// Whether there are rules that the peers could outdate.
    is_needed: bool,
    /// When [`LARGE_START`] ends, if the saved records have more than [`MAX_CONTAINERS`].
    large_start: Option<Instant>,
    commands: Vec<Command>,
}

impl HeldPeers {
    /// Holds the peers that the previous run has saved.
    pub(super) fn new(network: &Network, policies: &PolicyEngine, now: Instant) -> Self {
        let records = network.mesh.records();
        let containers = records.flat_map(|record| record.entries.encoded::<Endpoint>());
        let mut held = Self {
            large_start: (containers.count() > MAX_CONTAINERS).then(|| now + LARGE_START),
            ..Self::default()
        };
        let saved = network.mesh.records().map(|record| record.name).collect();
        held.peers_changed(&saved, network, policies, now);
        held
    }

    /// Follows the peers whose record, reachability or datapath has `changed`.
    pub(super) fn peers_changed(
        &mut self,
        changed: &BTreeSet<PeerName>,
        network: &Network,
        policies: &PolicyEngine,
        now: Instant,
    ) {
        self.large_start
            .take_if(|end| *end <= now || network.mesh.exchanges() > 0);
        let is_needed = policies.depends_on_peers() && self.large_start.is_none();
        if self.is_needed != is_needed {
            self.is_needed = is_needed;
            let peers = self.away.iter().chain(self.returning.keys());
            self.commands
                .extend(peers.map(|peer| hold(*peer, is_needed)));
            self.returning.clear();
        }

        for &peer in changed {
            let was_held = self.is_held(peer);
            if network.mesh.record(peer).is_none() {
                self.known.remove(&peer);
                self.away.remove(&peer);
                self.returning.remove(&peer);
            } else {
                self.follow(peer, network.is_lost(peer), now);
            }
            if was_held != self.is_held(peer) {
                self.commands.push(hold(peer, !was_held));
            }
        }
    }

    fn follow(&mut self, peer: PeerName, is_lost: bool, now: Instant) {
        let is_new = self.known.insert(peer);
        if is_lost {
            self.away.insert(peer);
            self.returning.remove(&peer);
            return;
        }
        let was_away = self.away.remove(&peer);
        if self.is_needed && (is_new || was_away) {
            let back = Return {
                deadline: now + HOLD_LIMIT,
                exchanges: self.exchanges,
                generation: None,
            };
            self.returning.insert(peer, back);
        }
    }

    fn is_held(&self, peer: PeerName) -> bool {
        self.is_needed && (self.away.contains(&peer) || self.returning.contains_key(&peer))
    }

    /// Releases the peers whose wait is over. The reconciler must have been sent every change.
    pub(super) fn advance(
        &mut self,
        network: &Network,
        policies: &PolicyEngine,
        updates: &UpdateTracker,
        now: Instant,
    ) {
        let mesh = &network.mesh;
        self.exchanges = mesh.exchanges();
        // An exchange may have been with a third router that was cut off too, so the peer's record
        // must also show the same policies.
        let has_entries_of = |peer: PeerName, back: &Return| {
            let theirs = mesh
                .record_entries(peer)
                .and_then(|entries| entries.get::<PolicyState>(&()).readable()?.known);
            mesh.exchanges() > back.exchanges
                && mesh.reaches(peer)
                && !policies.may_inherit()
                && theirs.is_none_or(|hash| policies.known_hash() == Some(hash))
        };
        let applied = updates.status().map(|status| status.applied);

        let released = self.returning.extract_if(.., |peer, back| {
            if back.generation.is_none() && has_entries_of(*peer, back) {
                back.generation = Some(updates.next_generation() - 1);
            }
            now >= back.deadline || back.generation.is_some_and(|due| applied >= Some(due))
        });
        self.commands
            .extend(released.map(|(peer, _)| hold(peer, false)));
    }

    /// Returns the commands for the data plane.
    pub(super) fn take_commands(&mut self) -> Vec<Command> {
        std::mem::take(&mut self.commands)
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let deadlines = self.returning.values().map(|back| back.deadline);
        deadlines.chain(self.large_start).min()
    }
}

fn hold(peer: PeerName, is_held: bool) -> Command {
    Command::Hold { peer, is_held }
}
