//! Per-session and per-path statistics.

use super::{
    path::{Path, PathState},
    suite::Suite,
};
use std::net::SocketAddr;

/// The statistics of one session since it was created.
#[derive(Debug, Clone, PartialEq, Eq, Default, serde::Serialize)]
pub struct SessionCounters {
    /// The negotiated cipher suite; `None` while there are no keys.
    pub suite: Option<Suite>,
    /// The path that carries frames.
    pub used: Option<Path>,
    /// All measured paths.
    pub paths: Vec<PathCounters>,
    /// The number of lanes (UDP source ports) from which the peer can be reached, including the
    /// main port.
    pub lanes: usize,
    /// The number of completed handshakes.
    pub handshakes: u64,
    /// Datagrams sent that carried frames.
    pub sent_datagrams: u64,
    /// UDP payload bytes of the datagrams counted in `sent_datagrams`.
    pub sent_bytes: u64,
    /// Frames sent, whole or fragmented.
    pub sent_frames: u64,
    /// Authenticated datagrams received.
    pub received_datagrams: u64,
    /// UDP payload bytes of the datagrams counted in `received_datagrams`.
    pub received_bytes: u64,
    /// Frames whose reassembly failed because a fragment was lost.
    pub frames_lost: u64,
}

/// The state and statistics of one path.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub struct PathCounters {
    /// The path.
    pub path: Path,
    /// The liveness state and measurements of the path.
    #[serde(flatten)]
    pub state: PathState,
    /// The address of the path's first hop, if known.
    pub to: Option<SocketAddr>,
    /// How often a missed heartbeat made the path suspect.
    pub misses: u64,
    /// How often the path MTU was found to have decreased.
    pub shrunk: u64,
}
