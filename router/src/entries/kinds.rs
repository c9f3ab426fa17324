//! Lists the kinds of entries, and reports the entries that this version of Weft cannot read.

use std::collections::BTreeSet;
use std::marker::PhantomData;
use std::sync::LazyLock;

use weft_api::{Code, Problem};
use weft_gossip::schema::Unreadable;
use weft_gossip::{ClusterEntry, RawEntry, Record, RecordEntry};
use weft_ipam::arbiter::Lease;
use weft_ipam::published::{AllocatorSummary, Denial, Query};
use weft_ipam::ring::Segment;
use weft_schema::Kind;

use super::cluster_kind::{AnyKind, ClusterKind};
use crate::containers::entries::{Container, Registered, Reservation};
use crate::containers::listings::Discoverable;
use crate::containers::machine_names::MachineName;
use crate::containers::mtu::ContainerMtu;
use crate::peers::datapath::Offer;
use crate::peers::entries::{
    Endpoint, HostProblems, LinkQuality, LinkRates, MulticastGroups, RelayedPeer, RemovalVote,
    RemoveAfter, Software, VxlanSource,
};
use crate::peers::network::Network;
use crate::policy::entries::{AppliedPolicy, Denied, PolicyState};
use crate::policy::host_ports::HostPorts;
use crate::routes::entries::{RouteApproval, RouteWithdrawal, RoutedSubnet};
use crate::vip::election::Candidate;
use crate::vip::entries::{
    Egress, EgressUsers, Forwarder, HostEgress, HostEgressUsers, HostNetworks, Inquiry,
    PortInquiry, Published, PublishedPorts,
};

/// The most peers and the most cluster entries that `weft status` reports as unreadable.
const REPORT_LIMIT: usize = 10;

/// What this version knows of one kind of entry.
struct Known {
    reencode: fn(RawEntry<'_>) -> Result<Vec<u8>, Unreadable>,
    /// `None` for a kind of record entry.
    cluster: Option<&'static dyn AnyKind>,
}

fn record<K: RecordEntry>() -> Known {
    Known {
        reencode: |entry| entry.reencode::<K>(),
        cluster: None,
    }
}

fn cluster<K: ClusterKind>() -> Known {
    Known {
        cluster: Some(&PhantomData::<K>),
        ..record::<K>()
    }
}

/// The list of all kinds.
fn known(number: u16) -> Option<Known> {
    Some(match Kind::try_from(i32::from(number)).ok()? {
        Kind::Offer => record::<Offer>(),
        Kind::Endpoint => record::<Endpoint>(),
        Kind::MulticastGroups => record::<MulticastGroups>(),
        Kind::MachineName => cluster::<MachineName>(),
        Kind::Container => record::<Container>(),
        Kind::Listing => record::<Discoverable>(),
        Kind::LinkQuality => record::<LinkQuality>(),
        Kind::LinkRates => record::<LinkRates>(),
        Kind::RelayedPeer => record::<RelayedPeer>(),
        Kind::AllocatorSummary => record::<AllocatorSummary>(),
        Kind::Segment => record::<Segment>(),
        Kind::Query => record::<Query>(),
        Kind::Denial => record::<Denial>(),
        Kind::RemoveAfter => record::<RemoveAfter>(),
        Kind::RemovalVote => record::<RemovalVote>(),
        Kind::AppliedPolicy => cluster::<AppliedPolicy>(),
        Kind::Published => cluster::<Published>(),
        Kind::PublishedPorts => cluster::<PublishedPorts>(),
        Kind::Forwarder => record::<Forwarder>(),
        Kind::PortInquiry => record::<PortInquiry>(),
        Kind::HostEgress => cluster::<HostEgress>(),
        Kind::HostNetworks => record::<HostNetworks>(),
        Kind::HostEgressUsers => record::<HostEgressUsers>(),
        Kind::Egress => cluster::<Egress>(),
        Kind::Candidate => record::<Candidate>(),
        Kind::Inquiry => record::<Inquiry>(),
        Kind::EgressUsers => record::<EgressUsers>(),
        Kind::Denied => record::<Denied>(),
        Kind::Reservation => cluster::<Reservation>(),
        Kind::HostPorts => record::<HostPorts>(),
        Kind::PolicyState => record::<PolicyState>(),
        Kind::VxlanSource => record::<VxlanSource>(),
        Kind::Lease => record::<Lease>(),
        Kind::HostProblems => record::<HostProblems>(),
        Kind::Software => record::<Software>(),
        Kind::Registration => record::<Registered>(),
        Kind::ContainerMtu => record::<ContainerMtu>(),
        Kind::RoutedSubnet => record::<RoutedSubnet>(),
        Kind::RouteApproval => cluster::<RouteApproval>(),
        Kind::RouteWithdrawal => cluster::<RouteWithdrawal>(),
    })
}

/// Returns the kind of cluster entry with this number.
pub(super) fn cluster_kind(number: u16) -> Option<&'static dyn AnyKind> {
    known(number)?.cluster
}

/// Returns all kinds of cluster entry.
pub(super) fn cluster_kinds() -> impl Iterator<Item = &'static dyn AnyKind> {
    static NUMBERS: LazyLock<Vec<u16>> = LazyLock::new(|| {
        Vec::from_iter((0..=u16::MAX).filter(|number| cluster_kind(*number).is_some()))
    });
    NUMBERS.iter().copied().filter_map(cluster_kind)
}

/// Decodes an entry, and returns its value as this version would encode it; `None` for an unknown
/// kind.
#[must_use]
pub fn reencode(entry: RawEntry<'_>) -> Option<Result<Vec<u8>, Unreadable>> {
    match known(entry.kind) {
        Some(kind) => Some((kind.reencode)(entry)),
        None => entry.reencode_mesh_kind(),
    }
}

/// Reports the records and cluster entries that this router cannot read.
pub(super) fn problems(network: &Network) -> impl Iterator<Item = Problem> {
    let records = network
        .mesh
        .records()
        .filter_map(|record| unreadable_record(network, record).or_else(|| skew(network, record)));
    records
        .take(REPORT_LIMIT)
        .chain(unreadable_cluster_entries(network))
}

/// Reports a peer of too distant a version, while it runs in this cluster.
fn skew(network: &Network, record: &Record) -> Option<Problem> {
    let is_peer = network.mesh.reaches(record.name) && !network.is_other_cluster(record.name);
    is_peer.then(|| Software::skew(record))?
}

/// Reports the cluster entries that this router cannot read.
pub(crate) fn unreadable_cluster_entries(network: &Network) -> impl Iterator<Item = Problem> {
    network
        .mesh
        .cluster_entries()
        .in_force()
        .filter_map(unreadable_cluster_entry)
        .take(REPORT_LIMIT)
}

/// Reports the entries of known kinds in a peer's record that do not decode. An entry of an unknown
/// kind is no problem: it describes its owner, and asks nothing of this router.
fn unreadable_record(network: &Network, record: &Record) -> Option<Problem> {
    let kinds = network.unreadable_kinds.get(&record.name)?.get_or_init(|| {
        let unreadable = record
            .entries
            .iter()
            .filter(|entry| reencode(*entry) == Some(Err(Unreadable)));
        unreadable.map(|entry| entry.kind).collect::<BTreeSet<_>>()
    });
    if kinds.is_empty() || network.is_other_cluster(record.name) {
        return None;
    }
    let names: Vec<String> = kinds.iter().copied().map(kind_name).collect();
    let text = format!(
        "{}: this router cannot read part of its record ({})",
        record.nickname,
        names.join(", ")
    );
    let advice = match Software::version_of(record) {
        Some(version) => format!(
            "upgrade this host to Weft {version}, or roll {} back",
            record.nickname
        ),
        None => format!(
            "run the same version of Weft here and on {}",
            record.nickname
        ),
    };
    Some(Problem::error(Code::EntryUnreadable, &record.nickname, text, advice).about([record.name]))
}

/// A cluster entry is configuration, so one of an unknown kind is a problem too. Unreadable
/// policies are skipped here, because the `policy` module reports them.
fn unreadable_cluster_entry(entry: &ClusterEntry) -> Option<Problem> {
    let raw = entry.raw().filter(|raw| raw.kind != AppliedPolicy::KIND)?;
    if matches!(reencode(raw), Some(Ok(_))) {
        return None;
    }
    let name = super::name(entry);
    let author = super::author(entry);
    let text = format!(
        "this router cannot read the cluster entry {name}, so it is not in force on this host"
    );
    let advice = format!("upgrade this host to the version of {author}, or remove the entry there");
    Some(Problem::error(Code::EntryUnreadable, name, text, advice))
}

fn kind_name(number: u16) -> String {
    Kind::try_from(i32::from(number))
        .map_or_else(|_| format!("kind {number}"), |kind| format!("{kind:?}"))
}

#[cfg(test)]
mod tests;
