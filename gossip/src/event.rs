//! The inputs and outputs of the mesh state machine.

use std::net::{IpAddr, SocketAddr};

use crate::cluster_entries::EntryChange;
use crate::cluster_id::ClusterId;
use crate::error::ConnectionError;
use crate::peer::PeerName;
use crate::target::{Target, TransportKind};

/// Identifies a connection or a dial. The mesh assigns IDs and never reuses one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId(pub u64);

/// The I/O layer sends an [`Input::Writable`] event each time it has written this many bytes to a
/// connection. This is cheaper than one event per message.
pub const WRITE_REPORT_BYTES: usize = 32 << 10;

/// The properties of a newly opened connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Connected {
    /// The remote address.
    pub remote: SocketAddr,
    /// The local address, if the kernel reports it.
    pub local: Option<SocketAddr>,
    /// The channel binding: a secret exported from the QUIC connection's TLS keys (RFC 8446,
    /// section 7.5). The session handshake covers it, so a man in the middle cannot terminate TLS
    /// and forward the session. `None` over TCP.
    pub binding: Option<[u8; 32]>,
}

impl Connected {
    /// A TCP connection.
    pub fn tcp(remote: SocketAddr, local: Option<SocketAddr>) -> Self {
        Self {
            remote,
            local,
            binding: None,
        }
    }

    /// The local IP address, unless it is unknown or the wildcard, as it may be over QUIC.
    pub(crate) fn local_ip(&self) -> Option<IpAddr> {
        let ip = self.local?.ip().to_canonical();
        if ip.is_unspecified() { None } else { Some(ip) }
    }

    /// Returns whether this is TCP or QUIC.
    pub fn transport(&self) -> TransportKind {
        if self.binding.is_some() {
            TransportKind::Quic
        } else {
            TransportKind::Tcp
        }
    }
}

/// How a dial over QUIC begins. An unanswered handshake sends some 20 kB, over a link that may be
/// metered, and an unanswered probe about 120 bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DialMode {
    /// With the handshake, as over TCP.
    Handshake,
    /// With echo requests. The handshake follows once one is answered.
    Probe,
    /// Likewise, but only from the router's port.
    ProbeWithoutSparePort,
    /// As `Probe`, but with frequent requests, so that a line is used as soon as it returns.
    FastProbe,
}

/// An event from the I/O layer. Input for a connection that the mesh has closed is ignored.
#[derive(Debug, Clone)]
#[expect(missing_docs, reason = "each variant's doc comment covers its fields")]
pub enum Input {
    /// A dial succeeded.
    Dialed {
        connection: ConnectionId,
        connected: Connected,
    },
    /// A dial failed.
    DialFailed {
        connection: ConnectionId,
        error: ConnectionError,
    },
    /// Bytes arrived, in order.
    Received {
        connection: ConnectionId,
        bytes: Vec<u8>,
    },
    /// The remote end of a QUIC connection has a new address or port.
    Migrated {
        connection: ConnectionId,
        remote: SocketAddr,
    },
    /// The connection ended: the other side closed it, or there was an error.
    Closed {
        connection: ConnectionId,
        error: Option<String>,
    },
    /// Bytes were written, and `queued` bytes remain in the send queue. See [`WRITE_REPORT_BYTES`].
    Writable {
        connection: ConnectionId,
        queued: usize,
    },
}

/// A command for the I/O layer (`Dial`, `Send`, `Close`) or an event for the application (all
/// others).
#[derive(Debug, Clone)]
#[expect(missing_docs, reason = "each variant's doc comment covers its fields")]
pub enum Output {
    /// Resolve the target and connect to it. The I/O layer must reply with `Dialed` or `DialFailed`
    /// within 5 s.
    Dial {
        connection: ConnectionId,
        target: Target,
        mode: DialMode,
    },
    /// Append these bytes to the connection's stream.
    Send {
        connection: ConnectionId,
        bytes: Vec<u8>,
    },
    /// Flush the send queue with a short timeout, then close. Also cancels a dial. No response is
    /// needed.
    Close { connection: ConnectionId },
    /// A session with a peer is open and its record has arrived. Emitted again if it migrates or is
    /// replaced.
    Established {
        peer: PeerName,
        connected: Connected,
        outbound: bool,
    },
    /// The last session with a peer ended.
    Lost {
        peer: PeerName,
        reason: ConnectionError,
    },
    /// The cluster entries have changed, or the [`Stage`](crate::Stage) that is saved with them.
    ClusterEntriesChanged(Vec<EntryChange>),
    /// The caller must persist [`Mesh::saved_membership`](crate::Mesh::saved_membership).
    MembershipChanged,
    /// The trusted keys have changed, and with them the pre-shared keys and who is an admin. The
    /// caller persists the cluster entries.
    KeysChanged,
    /// The router has founded or joined a cluster. The caller persists the ID.
    Joined { cluster: ClusterId },
    /// There is a new or changed record of this peer.
    RecordChanged { peer: PeerName },
    /// The peer has left the mesh, was removed or is no longer admitted (suspended), and its record
    /// is dropped. Also reported for peers that this router never knew, which have no nickname.
    Removed {
        peer: PeerName,
        nickname: Option<String>,
    },
    /// The result of [`Mesh::reaches`](crate::Mesh::reaches) has changed for this peer.
    ReachabilityChanged { peer: PeerName },
    /// A connection was refused by either side. Reported at most once a minute per remote address.
    Refused {
        remote: SocketAddr,
        reason: ConnectionError,
    },
    /// A dial target is unreachable. Reported once per outage, and again if the reason changes.
    TargetUnreachable {
        target: Target,
        reason: ConnectionError,
    },
}
