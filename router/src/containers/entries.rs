//! Record entries with the names, ids and labels of containers, and the cluster entry that reserves a static IP.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use weft_api::{ContainerLabels, Registration};
use weft_fastpath::MacAddr;
use weft_gossip::RecordEntry;
use weft_ipam::arbiter::Timestamp;
use weft_schema::Kind;

use super::attachments::Pod;

/// The DNS names of one container, including the group if it has one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerNames(pub BTreeSet<String>);

impl RecordEntry for ContainerNames {
    const KIND: u16 = Kind::ContainerNames as u16;
    type Id = MacAddr;
}

/// The aliases and the health of one container. A container without this entry has no aliases, and is ready.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Registered(pub Registration);

impl RecordEntry for Registered {
    const KIND: u16 = Kind::Registration as u16;
    type Id = MacAddr;
}

impl Registered {
    /// Returns the entry for a registration, unless that says nothing.
    pub(crate) fn of(registration: &Registration) -> Option<Self> {
        (*registration != Registration::default()).then(|| Self(registration.clone()))
    }
}

/// What policies select a container by, apart from its names. Kubernetes pods have no such entry.
#[derive(Debug)]
pub struct ContainerDetails {
    /// The id of the attachment.
    pub id: String,
    /// The container's labels.
    pub labels: ContainerLabels,
}

impl RecordEntry for ContainerDetails {
    const KIND: u16 = Kind::ContainerDetails as u16;
    type Id = MacAddr;
}

/// What a router needs, besides a container's names and labels, to know the container again after it has lost its
/// state. There is no such entry while the container's identity is unknown.
#[derive(Debug)]
pub struct Naming {
    /// When the names and labels were set. Of two versions, the later one counts.
    pub at: Timestamp,
    /// The container's addresses, in the order given.
    pub addresses: Vec<Ipv4Net>,
    /// Whether anti-spoofing is on.
    pub spoof_check: bool,
    /// The CNI options of a pod.
    pub pod: Option<Pod>,
}

impl RecordEntry for Naming {
    const KIND: u16 = Kind::Naming as u16;
    type Id = MacAddr;
}

/// Marks a container that cannot serve. It is in no DNS answer and is no backend, but policies still select it.
#[derive(Debug)]
pub struct NotServing;

impl RecordEntry for NotServing {
    const KIND: u16 = Kind::NotServing as u16;
    type Id = MacAddr;
}

/// Reserves an address for the next pod with the same name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reservation {
    /// See [`weft_api::PodAddresses::cluster`].
    pub cluster: String,
    /// See [`weft_api::FixedAddress::name`].
    pub name: String,
}

impl RecordEntry for Reservation {
    const KIND: u16 = Kind::Reservation as u16;
    /// Keyed by address because tombstones are kept until a renewal: addresses are bounded by the range, but pod names are not.
    type Id = Ipv4Addr;
}
