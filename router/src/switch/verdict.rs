//! What may become of a frame: one value, and one counter for each reason to drop it.

use weft_gossip::PeerName;

/// What the switch decided about a captured frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// It is for a container behind this peer.
    Forward(PeerName),
    /// Every peer of the flood set gets a copy.
    Flood,
    /// It goes nowhere.
    Drop(DropReason),
}

/// Why a frame went nowhere.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum DropReason {
    /// It has no Ethernet header.
    Malformed,
    /// It is larger than anything that is carried.
    Oversized,
    /// Its source is a group address, or zero.
    BadSource,
    /// Spanning tree, pause frames and the like stay on their link.
    LinkLocal,
    /// No path to that peer is in use.
    NoPath,
    /// There is no session with that peer yet.
    NoKey,
    /// A copy of a broadcast for another site, beyond the limit (`switch/limit.rs`).
    SiteLimit,
    /// The router does not keep up, and this container sends most (`switch/busiest.rs`).
    BusiestSender,
    /// The capture interface did not take it.
    InjectFailed,
}
