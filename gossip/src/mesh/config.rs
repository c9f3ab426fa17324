//! The configuration and the counters of a mesh.

use std::net::SocketAddr;
use std::time::Duration;

use crate::cluster_entries::EntryBatch;
use crate::cluster_id::ClusterId;
use crate::identity::Identity;
use crate::keyring::Keyring;
use crate::membership::SavedMembership;
use crate::peer::{BootId, Incarnation, PeerName};
use crate::target::Target;

/// The startup configuration of a mesh.
#[derive(Debug, Clone)]
pub struct MeshConfig {
    /// The router's keys, from which its name is derived.
    pub identity: Identity,
    /// The router's start counter. The caller persists it and increments it at each start.
    pub incarnation: Incarnation,
    /// The boot ID, which the caller chooses at random for each start.
    pub boot: BootId,
    /// The human-readable name; truncated to 256 bytes.
    pub nickname: String,
    /// The router's site; truncated to 256 bytes.
    pub site: String,
    /// The UDP port for QUIC connections from other sites; `None` if the router is not a gateway.
    pub gateway: Option<u16>,
    /// The cluster that this router belongs to; with `None`, it joins the cluster of the first
    /// member that it meets.
    pub cluster_id: Option<ClusterId>,
    /// The cluster's keys.
    pub keyring: Keyring,
    /// The time since the Unix epoch, at the `now` that is passed to `Mesh::new`.
    pub unix_time: Duration,
    /// The addresses to advertise. If empty, the router advertises its sessions' local IP addresses
    /// with `listen_port`.
    pub addresses: Vec<SocketAddr>,
    /// The TCP port this router listens on.
    pub listen_port: u16,
    /// Whether to dial peers learned by gossip, in addition to `targets`.
    pub discovery: bool,
    /// The targets to dial at startup.
    pub targets: Vec<Target>,
    /// The output of [`Mesh::known_addresses`](crate::Mesh::known_addresses) from the previous run.
    pub known_addresses: Vec<(PeerName, Target)>,
    /// The cluster entries saved by the previous run.
    pub cluster_entries: EntryBatch,
    /// The decisions and tickets saved by the previous run.
    pub membership: SavedMembership,
    /// The output of [`Mesh::directory`](crate::Mesh::directory) from the previous run; may be
    /// empty or corrupt.
    pub directory: Vec<u8>,
}

impl MeshConfig {
    /// Creates the configuration of a router's first start: no saved state, no targets, and the
    /// site `default`. `unix_time` is the time since the Unix epoch.
    ///
    /// A caller that uses `identity` again must set `incarnation` and `boot` at each start.
    pub fn new(
        identity: Identity,
        keyring: Keyring,
        listen_port: u16,
        unix_time: Duration,
    ) -> Self {
        Self {
            nickname: identity.name().to_string(),
            identity,
            incarnation: Incarnation(1),
            boot: BootId(1),
            site: "default".to_owned(),
            gateway: None,
            cluster_id: None,
            keyring,
            unix_time,
            addresses: Vec::new(),
            listen_port,
            discovery: true,
            targets: Vec::new(),
            known_addresses: Vec::new(),
            cluster_entries: EntryBatch::default(),
            membership: SavedMembership::default(),
            directory: Vec::new(),
        }
    }
}

/// Event counters since startup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Serialize)]
pub struct Counters {
    /// Sessions established.
    pub sessions: u64,
    /// Sessions that ended.
    pub sessions_lost: u64,
    /// Sessions closed because the peer timed out.
    pub sessions_silent: u64,
    /// Inbound connections rejected or evicted by the accept limiter.
    pub half_open_refused: u64,
    /// Handshakes that failed because the cluster secrets differ or a message was corrupt.
    pub secret_mismatches: u64,
    /// Handshakes that failed for any other reason, including timeouts.
    pub handshakes_failed: u64,
    /// Dials that reached this router itself.
    pub ourselves: u64,
    /// Detections of a cloned machine that uses the identity of a running router.
    pub clones: u64,
    /// Messages received, excluding pings and pongs.
    pub messages: u64,
    /// Received messages that carried a record delta, including those to be relayed.
    pub changes: u64,
    /// Messages skipped because their kind is unknown or their body is malformed.
    pub unreadable: u64,
    /// Records and cluster entries refused for a bad signature, missing authorization or an
    /// exceeded limit.
    pub records_refused: u64,
    /// The number of times that this router raised its incarnation because peers remembered an
    /// equal or higher one.
    pub incarnation_raised: u64,
    /// Updates not sent to a slow peer. Anti-entropy delivers them once its send queue has drained.
    pub slow_peer_drops: u64,
    /// Relayed messages dropped for an invalid path or a missing session with the next hop.
    pub unroutable: u64,
    /// Outgoing messages dropped for exceeding the size limit.
    pub oversized: u64,
}
