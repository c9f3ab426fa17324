//! Events from the data plane to the control plane.

use super::Counters;
use crate::{
    congestion::Congestion,
    packet::Destination,
    path::{LinkSample, Path, PathState},
};
use std::time::Duration;
use weft_gossip::PeerName;

/// An event for the control plane.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// A handshake message arrived and passed the `mac1` check. Pass it to
    /// [`crate::handshake::Handshakes::handle_message`].
    Handshake {
        /// The destination for a reply.
        reply_to: Destination,
        /// The message.
        bytes: Vec<u8>,
    },
    /// The session with a peer needs a handshake: it has no keys, rekeying is due, or the peer has
    /// stopped responding under the current keys. Repeated every few seconds until
    /// [`super::Command::Install`].
    KeysWanted {
        /// The peer.
        peer: PeerName,
    },
    /// The state, RTT, loss or MTU of a measured path changed.
    Path {
        /// The peer.
        peer: PeerName,
        /// The path from this router to the peer.
        path: Path,
        /// The new state of the path.
        state: PathState,
    },
    /// The link to a gateway of another site was measured: twice a second while it is busy.
    Link {
        /// The gateway.
        peer: PeerName,
        /// The measurement.
        sample: LinkSample,
    },
    /// The peer acknowledged the heartbeat sent for [`super::Command::Ping`].
    Pong {
        /// The peer.
        peer: PeerName,
        /// The RTT measured by the acknowledged heartbeat.
        round_trip: Duration,
    },
    /// This gateway sends more than its link to other sites carries. Repeated about every second.
    Congested(Congestion),
    /// The largest percentage of the last seconds that any worker has waited for a CPU. It is
    /// reported only while sleeve is busy (`io/dataplane/cpu_wait.rs`).
    CpuWait(u8),
    /// The reply to [`super::Command::Counters`].
    Counters(Box<Counters>),
}
