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
    /// The destination MAC address is link-local (pause frames, LACP, LLDP), and bridges do not
    /// forward such frames.
    LinkLocal,
    /// The frame requests an offload that Linux does not produce (`offload.rs`).
    BadOffload,
    /// No path to the destination peer is in use.
    NoPath,
    /// The session with the destination peer has no keys yet.
    NoKey,
    /// The queue of the link to other sites is full, and the frame belongs to the longest flow of
    /// the largest source.
    SiteLimit,
    /// The frame's flow has a standing queue and does not support ECN. This is how TCP finds its
    /// rate (`queue.rs`).
    Congestion,
    /// The worker's queue is full, and the frame belongs to the longest flow of the largest source.
    QueueFull,
    /// Writing the frame to the capture interface failed.
    InjectFailed,
    /// The frame is from or to a peer that has just returned, and may know newer policies.
    PolicyPending,
}
