//! The contract of the mesh on one screen: what the shell tells it, and what it wants done.

use std::net::SocketAddr;

use crate::peer::PeerName;
use crate::target::{Target, TransportKind};

/// Identifies a connection, or the attempt to make one. The mesh assigns it and never uses it again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId(pub u64);

/// The shell reports with `Writable` each time this many more bytes have left a connection: a report for each message
/// would double the work.
pub const UNREPORTED: usize = 32 << 10;

/// What the shell knows of a connection when it begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Connected {
    /// The address of the other side.
    pub remote: SocketAddr,
    /// Our own address, if the kernel tells it.
    pub local: Option<SocketAddr>,
    /// A secret that both ends of a QUIC connection derive from its TLS keys. The session inside belongs to this connection and to no
    /// other, so nobody can end the TLS connection on the way and pass the session on. None over TCP.
    pub binding: Option<[u8; 32]>,
}

impl Connected {
    /// A TCP connection.
    pub fn tcp(remote: SocketAddr, local: Option<SocketAddr>) -> Self {
        Self { remote, local, binding: None }
    }

    /// What carries it.
    pub fn transport(&self) -> TransportKind {
        if self.binding.is_some() { TransportKind::Quic } else { TransportKind::Tcp }
    }
}

/// What the shell tells the mesh. Input for a connection that the mesh has closed is ignored.
#[derive(Debug, Clone)]
#[expect(missing_docs, reason = "the sentence of each variant names its fields")]
pub enum Input {
    /// A dial succeeded.
    Dialed { connection: ConnectionId, connected: Connected },
    /// A dial failed.
    DialFailed { connection: ConnectionId, error: String },
    /// Bytes arrived, in order.
    Received { connection: ConnectionId, bytes: Vec<u8> },
    /// The connection ended: the other side closed it, or there was an error.
    Closed { connection: ConnectionId, error: Option<String> },
    /// Bytes have left; `queued` are still waiting in the shell. See [`UNREPORTED`].
    Writable { connection: ConnectionId, queued: usize },
}

/// What the mesh wants done (the first three: by the shell) or has to report (the rest: to the application).
#[derive(Debug, Clone)]
#[expect(missing_docs, reason = "the sentence of each variant names its fields")]
pub enum Output {
    /// Connect, resolving the name now, and answer with `Dialed` or `DialFailed` within 5 s.
    Dial { connection: ConnectionId, target: Target },
    /// Write these bytes after those before.
    Send { connection: ConnectionId, bytes: Vec<u8> },
    /// Write what is queued if that is quick, then close; also abandons a dial. No answer is needed.
    Close { connection: ConnectionId },
    /// A peer has a session, and its record is known. Said again when another session replaces the one named before.
    Established { peer: PeerName, connected: Connected, outbound: bool },
    /// The last session with a peer ended.
    Lost { peer: PeerName, reason: String },
    /// There are new statements about the cluster.
    StatementsChanged,
    /// For the first time since the start, this router has fetched all that one of its peers knows.
    CaughtUp,
    /// There is a new or changed record of this peer.
    RecordChanged { peer: PeerName },
    /// The peer was removed from the mesh, or left it: its record is gone, and so are the targets that led to it. Also said of
    /// peers that were never known here.
    Removed { peer: PeerName },
    /// [`Mesh::reaches`](crate::Mesh::reaches) has another answer for this peer than before.
    ReachabilityChanged { peer: PeerName },
    /// A connection was refused and somebody should know; at most once a minute for each source address.
    Refused { remote: SocketAddr, reason: String },
    /// Nobody can be reached at a target. Said once, and again if the reason changes or there was a session meanwhile.
    Unreached { target: Target, reason: String },
}
