//! The reasons for dropping a frame. Each has its own counter.

/// Why a frame was dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum DropReason {
    /// The frame has no complete Ethernet header.
    Malformed,
    /// The frame exceeds the maximum frame size.
    Oversized,
    /// The source MAC address is multicast or zero.
    BadSource,
    /// The destination MAC address is link-local (pause frames, LACP, LLDP), and bridges do not forward such frames.
    LinkLocal,
    /// No path to the destination peer is in use.
    NoPath,
    /// The session with the destination peer has no keys yet.
    NoKey,
    /// The frame is a flooded copy for another site and exceeds the rate limit (`dataplane/flood_limit.rs`).
    SiteLimit,
    /// A receive queue is congested, and the source container is one of the top senders (`dataplane/heavy_hitters.rs`).
    HeavyHitter,
    /// Writing the frame to the capture interface failed.
    InjectFailed,
}
