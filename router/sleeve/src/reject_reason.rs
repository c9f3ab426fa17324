//! The reasons for rejecting a received datagram. Each has its own counter.

/// Why a received datagram was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum RejectReason {
    /// The datagram is too short to hold its header and authentication tag.
    Truncated,
    /// The datagram has an unknown version or kind, or an invalid relay path.
    UnknownKind,
    /// The datagram's key index is unknown or has expired.
    UnknownIndex,
    /// The datagram is a duplicate, or is older than the replay window.
    Replayed,
    /// Authentication failed: the datagram was encrypted with another key or modified in transit.
    Forged,
    /// The datagram is authentic, but its chunks cannot be parsed.
    Malformed,
    /// A fragment that conflicts with earlier fragments of its frame, or leaves too many gaps in
    /// it.
    BadFragment,
    /// A handshake message with a wrong length or `mac1`, or a cookie that matches no recent
    /// initiation.
    BadHandshake,
    /// A handshake message that arrived while the queue to the control plane was at least half
    /// full.
    HandshakeQueueFull,
    /// A relayed datagram whose header does not list this router as a relay or as the receiver.
    NotForUs,
    /// A relayed datagram whose source address is not that of the previous hop.
    WrongHop,
    /// A relayed datagram whose next hop has no known address.
    NextHopUnknown,
}
