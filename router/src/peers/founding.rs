//! Founds a cluster on request. Without a request, only the election in [`weft_ipam`] founds one.

use std::time::Instant;

use weft_api::Response;
use weft_gossip::ClusterId;

use super::network::joining;
use super::{FOUND_ADVICE, Peers};
use crate::api::Failure;

impl Peers {
    /// Handles `weft found`. Unless `force` is set, it waits for every peer, because a silent one may still know the
    /// cluster, or run containers whose addresses this router would allocate again.
    pub(crate) fn found_on_request(&mut self, force: bool, now: Instant) -> Result<Response, Failure> {
        if let Some(silent) = joining::first_silent(&self.network.mesh).filter(|_| !force) {
            return Err(Failure::NotYet(format!(
                "{silent} does not answer, and may still know the cluster: start its router, or use --force if that \
                 host is gone for good"
            )));
        }
        if self.network.is_catching_up() {
            return Err(Failure::NotYet("the router has not synced with its peers yet".to_owned()));
        }
        let was_member = self.network.mesh.cluster_id().is_some();
        let (id, taken) = self.found(now);
        Ok(Response::Done(vec![match (was_member, taken) {
            (false, _) => format!("founded the cluster {id}"),
            (true, 0) => format!("nothing to do: the cluster {id} exists"),
            (true, _) => format!("this host now owns the {taken} addresses that had no owner"),
        }]))
    }

    /// Checks that this router may found a cluster without `weft found`. One that has lost its state only joins.
    pub(crate) fn check_may_found(&self) -> Result<(), Failure> {
        if !self.network.mesh.startup().stage.may_vote() {
            return Err(Failure::NotYet(format!("this host has lost its state: {FOUND_ADVICE}")));
        }
        Ok(())
    }

    /// Founds a cluster on this router alone, unless it belongs to one, and takes every address that has no owner.
    /// Returns the ID of the cluster and the number of these addresses.
    pub(crate) fn found(&mut self, now: Instant) -> (ClusterId, u64) {
        let id = self.network.mesh.found_cluster(now);
        (id, self.addresses.found(id, &self.network, now))
    }
}
