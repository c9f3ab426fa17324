//! Tracks the launch targets that have not answered. Ring bootstrap waits for them.
//!
//! Ring bootstrap is the first division of the address range, which founds a cluster. A silent
//! target may belong to a cluster that exists already, and two clusters cannot be merged.

use std::collections::BTreeSet;

use weft_gossip::{
    ConnectionError, ConnectionState, ConnectionView, Mesh, Record, Target, TransportKind,
};

/// The dial targets through which this router joins the cluster.
#[derive(Debug)]
pub(crate) struct Joining {
    /// The setting `peers`.
    pub(crate) configured: Vec<Target>,
    /// The targets from `weft peer add`, which are saved.
    pub(crate) added: BTreeSet<Target>,
}

impl Joining {
    /// Returns the dial targets that ring bootstrap still waits for. Every gateway target must
    /// answer, because each may belong to a separate cluster. Of the targets in this site, only one
    /// has to answer.
    pub(crate) fn awaited_targets(&self, mesh: &Mesh) -> Vec<String> {
        let targets = mesh
            .connections()
            .filter(|view| view.target && view.state != ConnectionState::Failed);
        let silent =
            targets.filter(|view| view.peer.is_none_or(|peer| mesh.record(peer).is_none()));
        let silent = silent.filter_map(|view| view.address.parse().ok());
        let silent =
            silent.filter(|target| !mesh.records().any(|record| is_at(mesh, record, target)));
        let (mut awaited, near): (Vec<Target>, Vec<Target>) =
            silent.partition(|target| target.transport() == TransportKind::Quic);
        let mut given = self.expected_targets(mesh);
        given.retain(|target| target.transport() == TransportKind::Tcp);
        // Wait for the targets in this site if none has answered. Skip this if no peer is known,
        // because bootstrap then lacks a quorum anyway.
        if mesh.records().next().is_some() && given.iter().all(|target| near.contains(target)) {
            awaited.extend(given);
        }
        awaited.iter().map(ToString::to_string).collect()
    }

    /// Returns the configured targets that are still being dialled. Excludes this router's own
    /// address, which appears when all hosts share one peer list.
    pub(crate) fn expected_targets(&self, mesh: &Mesh) -> Vec<Target> {
        // A target in the state `Failed` has turned out to be this router.
        let own = mesh
            .connections()
            .filter(|view| view.target && view.state == ConnectionState::Failed);
        let own: BTreeSet<String> = own.map(|view| view.address).collect();
        let vacant = mesh.vacant_targets();
        let targets: BTreeSet<Target> = mesh
            .targets()
            .into_iter()
            .filter(|target| !vacant.contains(target))
            .collect();
        let given = self.configured.iter();
        given
            .filter(|given| targets.contains(given) && !own.contains(&given.to_string()))
            .cloned()
            .collect()
    }
}

/// Returns a message that names a dial target that has never answered, or `reason` if all targets
/// have answered.
pub(crate) fn waiting_reason(mesh: &Mesh, reason: String) -> String {
    let mut silent = mesh.connections().filter(is_unanswered);
    let first = silent.next();
    let others = silent.count();
    match (first, others) {
        (None, _) => reason,
        (Some(one), 0) if one.error == Some(ConnectionError::Secret) => {
            format!("waiting for {}, which has a different secret", one.address)
        }
        (Some(one), 0) => format!("waiting for {}, which has not answered", one.address),
        (Some(one), 1) => format!(
            "waiting for {} and 1 other, which have not answered",
            one.address
        ),
        (Some(one), more) => {
            format!(
                "waiting for {} and {more} others, which have not answered",
                one.address
            )
        }
    }
}

/// Names a dial target that has never answered, or else a peer that is unreachable.
pub(crate) fn first_silent(mesh: &Mesh) -> Option<String> {
    let target = mesh
        .connections()
        .find(is_unanswered)
        .map(|view| view.address);
    target.or_else(|| {
        mesh.records()
            .find(|record| !mesh.reaches(record.name))
            .map(|record| record.nickname.clone())
    })
}

/// Whether `target` points to the peer in `record`, judging by the peer's advertised and session IP
/// addresses.
pub(super) fn is_at(mesh: &Mesh, record: &Record, target: &Target) -> bool {
    let mut known = record
        .contacts()
        .into_iter()
        .chain(mesh.session_address(record.name));
    target
        .address()
        .is_some_and(|target| known.any(|known| known.ip() == target.ip()))
}

/// Whether a connection is to a dial target that has not answered since startup and is not this
/// router itself.
pub(super) fn is_unanswered(view: &ConnectionView) -> bool {
    view.target && view.peer.is_none() && view.state != ConnectionState::Failed
}
