//! Commands from the control plane to the data plane.

use crate::{keys::SessionKeys, packet::Destination, path::Path, rate::Rate, route::Source};
use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
};
use weft_gossip::{PeerName, Psk};
use weft_mac::MacAddr;

/// A command for the data plane. Commands have no return value; results arrive as
/// [`super::Event`]s.
#[derive(Debug, Clone)]
pub enum Command {
    /// Sets the underlay address of a peer. The address is used for datagrams sent to the peer or
    /// relayed through it.
    ///
    /// If an authenticated datagram from the peer arrives from another address, the data plane uses
    /// that address until this command sets a different one.
    Address {
        /// The peer.
        peer: PeerName,
        /// The peer's IP address and sleeve port; `None` removes the address.
        address: Option<SocketAddr>,
    },
    /// Sets the addresses of a peer that its gossip session does not use. A datagram from one of
    /// them does not change the peer's address (`route::PeerAddresses` says why).
    UnusedAddresses {
        /// The peer.
        peer: PeerName,
        /// Replaces the previous list.
        addresses: Vec<IpAddr>,
    },
    /// Sends a handshake message produced by [`crate::handshake::Handshakes`].
    Handshake {
        /// The destination.
        to: Destination,
        /// The message.
        bytes: Vec<u8>,
    },
    /// Installs the session keys from a handshake that [`crate::handshake::Handshakes`] has
    /// completed.
    Install {
        /// The peer.
        peer: PeerName,
        /// The keys of both directions.
        keys: SessionKeys,
    },
    /// Removes the session with a peer: its keys, paths and counters, and the state set by
    /// [`Command::Endpoints`].
    EndSession {
        /// The peer.
        peer: PeerName,
    },
    /// Sets the paths to measure, in addition to the one in use. A session without keys then
    /// requests a handshake.
    Measure {
        /// The peer.
        peer: PeerName,
        /// The paths; replaces the previous set.
        paths: Vec<Path>,
        /// Whether the peer is in another site.
        other_site: bool,
    },
    /// Pins the local address or port from which datagrams to a peer are sent.
    Source {
        /// The peer.
        peer: PeerName,
        /// The source; `None` lets the kernel choose.
        source: Option<Source>,
    },
    /// Selects the path for frames to a peer. With `None`, frames to the peer are dropped and
    /// counted. Use `None` for a peer on fastpath, so that capture can be turned off when no peer
    /// uses sleeve.
    Use {
        /// The peer.
        peer: PeerName,
        /// The path.
        path: Option<Path>,
    },
    /// Replaces the MAC addresses that are reachable through a peer.
    Endpoints {
        /// The peer.
        peer: PeerName,
        /// The MAC addresses.
        macs: BTreeSet<MacAddr>,
        /// Whether the peer gets a copy of broadcast, multicast and unknown unicast frames.
        flooded: bool,
    },
    /// Limits the multicast that is flooded to a peer, until its session ends. Link-local groups
    /// always pass.
    Groups {
        /// The peer.
        peer: PeerName,
        /// The groups that the peer wants; `None` for all.
        groups: Option<BTreeSet<IpAddr>>,
    },
    /// Starts or stops dropping the frames from and to a peer. Its heartbeats still pass, and so
    /// does what this router relays for it.
    Hold {
        /// The peer.
        peer: PeerName,
        /// Whether its frames are dropped. That outlasts its session.
        is_held: bool,
    },
    /// Immediately sends a heartbeat on the path in use, and reports its ack with
    /// [`super::Event::Pong`].
    Ping {
        /// The peer.
        peer: PeerName,
    },
    /// Replaces the cluster secrets with which handshake messages are checked. Sessions keep their
    /// keys.
    Secrets {
        /// This router's public Noise key.
        noise_key: [u8; 32],
        /// The pre-shared keys.
        psk: Psk,
    },
    /// Sets the rate of the link to other sites, to which frames and relayed datagrams are paced.
    UplinkRate(Rate),
    /// Sets the rate at which a gateway can receive from other sites. What is sent to it is paced
    /// to that rate. If the gateway is this router, it divides the rate among its senders.
    DownlinkRate {
        /// The gateway.
        peer: PeerName,
        /// The rate; `None` if it is unknown.
        rate: Option<Rate>,
    },
    /// Requests [`super::Event::Counters`].
    Counters,
}
