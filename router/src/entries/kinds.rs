//! Reads an entry of any kind, and reports the entries that this version of Weft cannot read.

use std::collections::BTreeSet;

use weft_api::{Code, Problem};
use weft_gossip::schema::Unreadable;
use weft_gossip::{ClusterEntry, RawEntry, Record, RecordEntry};
use weft_ipam::arbiter::Lease;
use weft_ipam::published::{AllocatorSummary, Denial, Query};
use weft_ipam::ring::Segment;
use weft_schema::Kind;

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

/// Decodes an entry, and returns its value as this version would encode it; `None` for an unknown
/// kind.
#[must_use]
pub fn reencode(entry: RawEntry<'_>) -> Option<Result<Vec<u8>, Unreadable>> {
    let Ok(kind) = Kind::try_from(i32::from(entry.kind)) else {
        return entry.reencode_mesh_kind();
    };
    Some(match kind {
        Kind::Offer => entry.reencode::<Offer>(),
        Kind::Endpoint => entry.reencode::<Endpoint>(),
        Kind::MulticastGroups => entry.reencode::<MulticastGroups>(),
        Kind::MachineName => entry.reencode::<MachineName>(),
        Kind::Container => entry.reencode::<Container>(),
        Kind::Listing => entry.reencode::<Discoverable>(),
        Kind::LinkQuality => entry.reencode::<LinkQuality>(),
        Kind::LinkRates => entry.reencode::<LinkRates>(),
        Kind::RelayedPeer => entry.reencode::<RelayedPeer>(),
        Kind::AllocatorSummary => entry.reencode::<AllocatorSummary>(),
        Kind::Segment => entry.reencode::<Segment>(),
        Kind::Query => entry.reencode::<Query>(),
        Kind::Denial => entry.reencode::<Denial>(),
        Kind::RemoveAfter => entry.reencode::<RemoveAfter>(),
        Kind::RemovalVote => entry.reencode::<RemovalVote>(),
        Kind::AppliedPolicy => entry.reencode::<AppliedPolicy>(),
        Kind::Published => entry.reencode::<Published>(),
        Kind::PublishedPorts => entry.reencode::<PublishedPorts>(),
        Kind::Forwarder => entry.reencode::<Forwarder>(),
        Kind::PortInquiry => entry.reencode::<PortInquiry>(),
        Kind::HostEgress => entry.reencode::<HostEgress>(),
        Kind::HostNetworks => entry.reencode::<HostNetworks>(),
        Kind::HostEgressUsers => entry.reencode::<HostEgressUsers>(),
        Kind::Egress => entry.reencode::<Egress>(),
        Kind::Candidate => entry.reencode::<Candidate>(),
        Kind::Inquiry => entry.reencode::<Inquiry>(),
        Kind::EgressUsers => entry.reencode::<EgressUsers>(),
        Kind::Denied => entry.reencode::<Denied>(),
        Kind::Reservation => entry.reencode::<Reservation>(),
        Kind::HostPorts => entry.reencode::<HostPorts>(),
        Kind::PolicyState => entry.reencode::<PolicyState>(),
        Kind::VxlanSource => entry.reencode::<VxlanSource>(),
        Kind::Lease => entry.reencode::<Lease>(),
        Kind::HostProblems => entry.reencode::<HostProblems>(),
        Kind::Software => entry.reencode::<Software>(),
        Kind::Registration => entry.reencode::<Registered>(),
        Kind::ContainerMtu => entry.reencode::<ContainerMtu>(),
        Kind::RoutedSubnet => entry.reencode::<RoutedSubnet>(),
        Kind::RouteApproval => entry.reencode::<RouteApproval>(),
        Kind::RouteWithdrawal => entry.reencode::<RouteWithdrawal>(),
    })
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
