//! The cluster ID, the incarnation and the dial targets, which a router keeps across restarts.

use weft_gossip::{ClusterId, PeerName, Target};

/// The launch parameters that a router saves across restarts.
#[derive(Clone, Debug, Default)]
pub struct Launch {
    /// The cluster that this router belongs to; `None` until it has founded or joined one.
    pub cluster_id: Option<ClusterId>,
    /// The number of times this router has started. Each new value is saved before it is gossiped.
    pub incarnation: u64,
    /// The targets from `weft peer add`. The configured peers are not saved.
    pub targets: Vec<String>,
    /// The targets whose peer has left the cluster. They are dialled, but their silence is no
    /// problem.
    pub vacant_targets: Vec<String>,
    /// The router addresses from the join token. They are dialled until there is a session with any
    /// peer.
    pub hints: Vec<Target>,
    /// The addresses at which peers have answered.
    pub known_addresses: Vec<(PeerName, Target)>,
}
