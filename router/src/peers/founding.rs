//! Founds a cluster on request. Without a request, only the election in [`weft_ipam`] founds one.

use std::time::Instant;

use weft_api::{Founded, Installation, Response};
use weft_gossip::ClusterId;

use super::Peers;
use super::network::{Network, joining};
use crate::api::Failure;

impl Peers {
    /// Handles `weft found`. Unless `force` is set, it waits for every peer, because a silent one
    /// may still know the cluster, or run containers whose addresses this router would allocate
    /// again.
    pub(crate) fn found_on_request(
        &mut self,
        force: bool,
        now: Instant,
    ) -> Result<Response, Failure> {
        if let Some(silent) = joining::first_silent(&self.network.mesh)
            && !force
        {
            return Err(Failure::NotYet(format!(
                "{silent} does not answer, and may still know the cluster: start its router, or \
                 use --force if that host is gone for good"
            )));
        }
        if self.network.is_catching_up() {
            return Err(Failure::NotYet(
                "the router has not synced with its peers yet".to_owned(),
            ));
        }

        let was_member = self.network.mesh.cluster_id().is_some();
        let (id, taken) = self.found(now);
        let message = match (was_member, taken) {
            (false, _) => format!("founded the cluster {id}"),
            (true, 0) => format!("nothing to do: the cluster {id} exists"),
            (true, _) => format!("this host now owns the {taken} addresses that had no owner"),
        };
        Ok(Response::Founded(Founded {
            cluster_id: id.to_string(),
            role: self.network.role(self.settings.me),
            changed: !was_member || taken > 0,
            messages: vec![message],
        }))
    }

    /// Founds a cluster on this router alone, unless it belongs to one, and takes every address
    /// that has no owner. Returns the ID of the cluster and the number of these addresses.
    pub(crate) fn found(&mut self, now: Instant) -> (ClusterId, u64) {
        let id = self.network.mesh.found_cluster(now);
        (id, self.addresses.found(id, &self.network, now))
    }
}

impl Network {
    /// Returns the advice for a router that lacks state, such as the ring or the policies, which it
    /// can get only from another router of its cluster.
    ///
    /// The last resort, such as `weft found`, appears only in the text and never among a remedy's
    /// commands to run, because no router can rule out a member that it has not heard of. It is not
    /// even mentioned while a known peer or a dial target is silent.
    pub(crate) fn joining_advice(&self, last_resort: &str) -> String {
        match joining::first_silent(&self.mesh) {
            Some(silent) => {
                format!("connect this host to {silent}, or to another member of the cluster")
            }
            None => {
                let is_node = matches!(self.host().installation, Installation::DaemonSet { .. });
                let how = if is_node { "" } else { ", as `weft join` does" };
                format!(
                    "connect this host to a member of the cluster{how}; only if every host has \
                     lost its state, {last_resort}"
                )
            }
        }
    }

    /// Returns [`Self::joining_advice`] for a router that lacks the ring or the cluster entries.
    pub(crate) fn founding_advice(&self) -> String {
        self.joining_advice(&format!("run `{}`", self.host().weft(["found"])))
    }
}
