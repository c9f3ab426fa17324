//! What a mesh is made from, and what it counts.

use std::net::SocketAddr;

use crate::identity::{Identity, Psk};
use crate::peer::{BootId, Incarnation};
use crate::statements::Statement;
use crate::target::Target;

/// What a router tells its mesh at the start.
#[derive(Debug, Clone)]
pub struct MeshConfig {
    /// The router's keys, from which its name follows.
    pub identity: Identity,
    /// Raised at each start, and kept on disk.
    pub incarnation: Incarnation,
    /// Drawn anew at each start.
    pub boot: BootId,
    /// The name that people read; cut at 256 bytes.
    pub nickname: String,
    /// The site this router is in; cut at 256 bytes.
    pub site: String,
    /// The UDP port where it takes QUIC connections from other sites; none: it is no gateway.
    pub gateway: Option<u16>,
    /// The key of the cluster.
    pub psk: Psk,
    /// The public signing key of the operator, who decides which routers belong to the cluster. None: all that know its key.
    pub operator: Option<[u8; 32]>,
    /// Where the mesh port answers. If empty: the local addresses of the sessions, with `listen_port`.
    pub addresses: Vec<SocketAddr>,
    /// The TCP port this router listens on.
    pub listen_port: u16,
    /// Whether peers are dialled that are known only from their records.
    pub discovery: bool,
    /// What to dial from the start.
    pub targets: Vec<Target>,
    /// The statements that the last run knew.
    pub statements: Vec<Statement>,
    /// What [`Mesh::directory`](crate::Mesh::directory) returned before the restart; may be empty or damaged.
    pub directory: Vec<u8>,
}

/// What happened so far, each as a number since the start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Serialize)]
pub struct Counters {
    /// Sessions established.
    pub sessions: u64,
    /// Sessions that ended.
    pub sessions_lost: u64,
    /// Sessions closed because the other side did not answer.
    pub sessions_silent: u64,
    /// Connections refused or closed before their handshake ended, because there were too many.
    pub half_open_refused: u64,
    /// Handshakes that failed because the cluster secrets differ or a message was corrupt.
    pub secret_mismatches: u64,
    /// Handshakes that failed in any other way, timeouts included.
    pub handshakes_failed: u64,
    /// Connections to ourselves.
    pub ourselves: u64,
    /// Times that another machine was found to use the identity of a live router.
    pub clones: u64,
    /// Messages received, without pings and their answers.
    pub messages: u64,
    /// Those among them that carried a change which somebody had just published, for us or to be passed on.
    pub changes: u64,
    /// Messages skipped because their kind or body cannot be read.
    pub unreadable: u64,
    /// Records and other signed messages refused: a bad signature, a part beyond its limit, or no room.
    pub records_refused: u64,
    /// Times our incarnation was raised above one that others remembered.
    pub incarnation_raised: u64,
    /// Updates not sent to a peer that does not read fast enough; it is repaired when it catches up.
    pub slow_peer_drops: u64,
    /// Messages that could not be passed on to the next peer of their path.
    pub unroutable: u64,
    /// Messages of ours that were too long to be sent.
    pub oversized: u64,
}
