//! The kinds of fact that routers tell each other. A new feature adds its kind here, calls `Mesh::set`, and reads `Mesh::facts`.
//!
//! The shape of a kind never changes, and its number is never used again.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};
use weft_fastpath::MacAddr;
use weft_gossip::{Fact, PeerName};

use crate::carrier::Offer;

impl Fact for Offer {
    const KIND: u16 = 1;
    type Id = ();
}

/// A container or another device behind a router.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Endpoint {
    /// Its IP addresses.
    pub addresses: BTreeSet<IpAddr>,
    /// Counts how often this MAC address moved between routers: the highest counter says where it is.
    pub moves: u32,
    /// Whether a container with this address is attached; otherwise the bridge learned it on a local port.
    pub attached: bool,
}

impl Fact for Endpoint {
    const KIND: u16 = 2;
    type Id = MacAddr;
}

/// The full names of one container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerNames(pub BTreeSet<String>);

impl Fact for ContainerNames {
    const KIND: u16 = 3;
    type Id = MacAddr;
}

/// How good the link from a gateway to a gateway of another site is. Small changes are not published.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LinkQuality {
    /// The round trip in milliseconds.
    pub round_trip: u16,
    /// Per cent of the round trips that are lost; 0 while that is too little to be measured quickly.
    pub loss: u16,
}

impl Fact for LinkQuality {
    const KIND: u16 = 4;
    type Id = PeerName;
}

/// The targets that a router was told to join and has not reached. Nobody divides the range of addresses meanwhile.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Awaited(pub Vec<String>);

impl Fact for Awaited {
    const KIND: u16 = 5;
    type Id = ();
}

/// The range in which the cluster of a router has given out addresses. Nobody who knows this divides that range again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeInUse(pub Ipv4Net);

impl Fact for RangeInUse {
    const KIND: u16 = 6;
    type Id = ();
}
