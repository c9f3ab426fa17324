//! Responses for `weft ping` and `weft capture`: peer reachability, and the location of each
//! address.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::Datapath;

/// A peer's reply to a ping sent over the datapath.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pong {
    /// The nickname of the peer.
    pub nickname: String,
    /// The datapath to the peer.
    pub datapath: Datapath,
    /// The nicknames of the relays on the path, in order.
    pub path: Vec<String>,
    /// The RTT in microseconds.
    pub rtt_us: u64,
}

/// A MAC address on the overlay, and the peer that hosts it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    /// The MAC address.
    pub mac: String,
    /// The IP addresses known to belong to this MAC address.
    pub addresses: Vec<IpAddr>,
    /// The name of the peer that hosts the MAC address; for a local container, this router's name.
    pub peer: String,
    /// The nickname of the hosting peer.
    pub nickname: String,
    /// The names of the container, [the best first](crate::best_name_first).
    #[serde(default)]
    pub names: Vec<String>,
    /// Why the container is out of rotation in DNS and for VIPs; `None` if it serves.
    #[serde(default)]
    pub out_of_rotation: Option<OutOfRotation>,
    /// The network of the addresses, if that is private.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub private_network: Option<String>,
}

/// Why a container gets no new clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum OutOfRotation {
    /// Its health check has not passed yet.
    Starting,
    /// Its health check fails.
    Unhealthy,
    /// It is paused.
    Paused,
    /// It is being stopped.
    Stopping,
    /// Its router gives it no traffic, for example because its address is a duplicate.
    Closed,
    /// Its host is unreachable.
    Unreachable,
    /// A reason of a later version.
    #[serde(other)]
    Unknown,
}

impl std::fmt::Display for OutOfRotation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // To serde, a formatter is a serializer that writes the variant's name in JSON.
        self.serialize(f)
    }
}
