//! Record entries with the names, ids and labels of containers, and the cluster entry that reserves
//! a static IP.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use weft_api::{ContainerLabels, Registration};
use weft_fastpath::MacAddr;
use weft_gossip::RecordEntry;
use weft_ipam::arbiter::Timestamp;
use weft_schema::Kind;

use super::attachments::Pod;

/// What DNS and policies know a container by. It is one entry, so that no router reads names
/// without their labels.
#[derive(Debug)]
pub struct Container {
    /// The DNS names, including the namespace if there is one.
    pub names: BTreeSet<String>,
    /// The id of the attachment; `None` for a Kubernetes pod.
    pub id: Option<String>,
    /// The labels. Those of a Kubernetes pod come from `weft-kube` instead.
    pub labels: ContainerLabels,
    /// The keys of the labels that come from the container's image.
    pub image_labels: BTreeSet<String>,
    /// `None` until Docker has sent the container's names, or until they are recovered after a loss
    /// of state.
    pub naming: Option<Naming>,
}

impl RecordEntry for Container {
    const KIND: u16 = Kind::Container as u16;
    type Id = MacAddr;
}

/// What changes while a container runs. A container without this entry has no aliases, and is ready
/// for clients.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Registered {
    /// The aliases and the health.
    pub registration: Registration,
    /// Whether the container is in no DNS answer and is no backend. Policies still select it.
    pub cannot_serve: bool,
}

impl RecordEntry for Registered {
    const KIND: u16 = Kind::Registration as u16;
    type Id = MacAddr;
}

impl Registered {
    /// Returns the entry, unless it would say nothing.
    pub(crate) fn of(registration: &Registration, cannot_serve: bool) -> Option<Self> {
        let entry = Self {
            registration: registration.clone(),
            cannot_serve,
        };
        (entry != Self::default()).then_some(entry)
    }
}

/// What a router needs, besides a container's names and labels, to know the container again after
/// it has lost its state.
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
    /// Keyed by address because tombstones are kept until `weft entries renew`: addresses are
    /// bounded by the range, but pod names are not.
    type Id = Ipv4Addr;
}
