//! Handlers for the calls that read, write and renew cluster entries.
//!
//! Cluster entries are the signed, last-writer-wins map of cluster-wide configuration. The API
//! carries them in hexadecimal. A *tombstone* is the entry that a deletion leaves.

use std::collections::BTreeMap;

use weft_api::{ApiError, EntryState, ListedEntry, Response, parse_full_name};
use weft_gossip::{AdminError, ClusterEntries, ClusterEntry, EntryError};

use super::calls::{Attempt, Calls, Success, reject};
use crate::api::{Failure, done};
use crate::containers::machine_names::MachineName;
use crate::entries::{self, author, conflict, unreachable_peer};
use crate::peers::network::joining;
use crate::policy::entries::AppliedPolicy;
use crate::reconcile::Pending;
use crate::routes::entries::{RouteApproval, RouteWithdrawal};
use crate::vip::VipController;
use crate::vip::entries::{Egress, HostEgress, Published};
use crate::vip::ports::Ports;

impl Calls<'_> {
    /// Validates a change of cluster entries as a whole, and gossips the entries that differ.
    pub(super) fn set_cluster_entries(&mut self, texts: &[String]) -> Attempt {
        let entries = decode(texts)?;
        // This comes first, because parsed policies take many times their size.
        if !ClusterEntries::could_hold(&entries) {
            return reject(format!(
                "{}: apply fewer or smaller policies",
                EntryError::Full
            ));
        }
        self.check_is_admin()?;
        self.wait_for_sync()?;
        let bind = |entry| self.local.vips.bind(entry, &self.peers.network);
        let mut entries = Vec::from_iter(entries.into_iter().map(bind));

        let mut policies = BTreeMap::new();
        let mut published = BTreeMap::new();
        let mut lines = Vec::new();
        for entry in &entries {
            if let Some((id, policy)) = entry.read::<AppliedPolicy>() {
                policies.insert(id, policy.into_result().map_err(|_| unreadable())?);
            } else if let Some((name, machine)) = entry.read::<MachineName>() {
                if let Some(machine) = machine.into_result().map_err(|_| unreadable())? {
                    machine.check(&name, &self.local.names)?;
                }
            } else if let Some((ports, to)) = Ports::read(entry) {
                published.insert(ports, to.map_err(|_| unreadable())?);
            } else if let Some(((name, _), egress)) = entry.read::<Egress>() {
                if let Some(Egress(address)) = egress.into_result().map_err(|_| unreadable())? {
                    lines.extend(self.check_name(&name)?);
                    let network = &self.peers.network;
                    let vips = &mut self.local.vips;
                    vips.check_address(address, self.call.since, network, self.now)?;
                }
            } else if let Some((name, egress)) = entry.read::<HostEgress>() {
                if let Some(HostEgress(host)) = egress.into_result().map_err(|_| unreadable())? {
                    lines.extend(self.check_name(&name)?);
                    let found = VipController::find_host(&host, &self.peers.network);
                    found.map_err(ApiError::failed)?;
                }
            } else if entry.id::<RouteApproval>().is_none()
                && entry.id::<RouteWithdrawal>().is_none()
            {
                // Route entries have no value to validate. Any other kind is unknown.
                return Err(unreadable().into());
            }
        }
        lines.extend(self.check_published(&published)?);
        self.check_cluster_policies(&policies)?;
        let applied = self.local.policies.applied();
        lines.extend(applied.check(&policies, &self.local.workloads())?);

        let mesh = &mut self.peers.network.mesh;
        // Skip writes that change nothing, unless this router may lack entries: a tombstone could
        // then delete one that only its peers hold.
        let has_entries = self.local.policies.known_hash().is_some();
        if has_entries {
            entries.retain(|entry| mesh.cluster_entries().is_changed_by(entry));
        }
        let changed = !entries.is_empty();
        if changed {
            mesh.set_cluster_entries(entries, self.now)
                .map_err(refused)?;
        }

        let response = Response::Written {
            changed,
            messages: lines,
        };
        if policies.is_empty() {
            return Ok(Success::applied(response));
        }
        Ok(Success::Applied(Pending::Policies(response)))
    }

    /// Fails if one of these entries, which were submitted to this router, has lost against a
    /// concurrent write.
    pub(super) fn verify_cluster_entries(&self, texts: &[String]) -> Attempt {
        let mesh = &self.peers.network.mesh;
        let submitted = decode(texts)?;
        let winners = submitted
            .iter()
            .filter_map(|one| mesh.cluster_entries().winner_against(one, mesh.name()));
        let conflicts: Vec<String> = winners.filter_map(conflict).collect();
        if conflicts.is_empty() {
            return Ok(Success::Now(done()));
        }
        let conflicts = conflicts.join("; ");
        reject(format!(
            "{conflicts}; to overwrite it, run the command again"
        ))
    }

    /// Refuses a new `ClusterNetworkPolicy` in a cluster that Kubernetes manages.
    fn check_cluster_policies(
        &self,
        change: &BTreeMap<String, Option<AppliedPolicy>>,
    ) -> Result<(), Failure> {
        let mut new = change.iter().filter(|(_, policy)| policy.is_some());
        if !new.any(|(id, _)| id.starts_with(AppliedPolicy::CLUSTER_PREFIX)) {
            return Ok(());
        }
        if self.local.policies.has_kubernetes() {
            let text = "this cluster gets its policies from Kubernetes; apply a \
                        ClusterNetworkPolicy with kubectl";
            return Err(ApiError::failed(text).into());
        }
        Ok(())
    }

    /// Validates the ports that a change publishes, and returns hints. `None` removes ports.
    fn check_published(
        &mut self,
        change: &BTreeMap<Ports, Option<Published>>,
    ) -> Result<Vec<String>, Failure> {
        let mut lines = Vec::new();
        for (ports, to) in change {
            let Some(to) = to else { continue };
            lines.extend(self.check_name(&to.name)?);
            let network = &self.peers.network;
            let vips = &mut self.local.vips;
            vips.check_ports(ports, change, self.call.since, network, self.now)?;
        }
        Ok(lines)
    }

    /// Validates the name of the containers that an entry is for, and returns hints.
    fn check_name(&self, name: &str) -> Result<Vec<String>, Failure> {
        if parse_full_name(name).as_deref() != Some(name) {
            return Err(
                ApiError::usage(format!("'{name:.80}' is not a valid container name")).into(),
            );
        }

        let mut lines = Vec::new();
        if !self.local.names.has(name) {
            lines.push(format!("no container is called {name} yet"));
            if let Some(full) = self.local.names.in_a_namespace(name) {
                lines.push(format!("to name a container in a namespace, write {full}"));
            }
        }
        Ok(lines)
    }

    pub(super) fn list_cluster_entries(&self) -> Attempt {
        self.wait_for_sync()?;
        let mesh = &self.peers.network.mesh;
        let listed = |entry: &ClusterEntry| ListedEntry {
            entry: hex::encode(entry.encode()),
            author: author(entry),
            awaits_signature: !mesh.cluster_entries().is_trusted(entry),
        };
        let entries = mesh
            .cluster_entries()
            .in_force()
            .filter(|entry| !entry.is_tombstone())
            .map(listed)
            .collect();
        let cluster_id = mesh.cluster_id().map(|id| id.to_string());
        Ok(Success::Now(Response::ClusterEntries(EntryState {
            cluster_id,
            entries,
        })))
    }

    /// Signs the cluster entries again, which discards tombstones and the entries named in
    /// `without`. It also voids writes that this router has not seen, so it waits for every peer
    /// unless `force` is set.
    pub(super) fn renew_cluster_entries(&mut self, without: &[String], force: bool) -> Attempt {
        self.check_is_admin()?;
        if !force && let Some(silent) = self.silent_peer() {
            return Err(Failure::NotYet(format!(
                "{silent} does not answer, and changes made there would be lost: start its router, \
                 remove the peer, or use --force"
            )));
        }
        let mesh = &mut self.peers.network.mesh;
        mesh.renew_cluster_entries(|entry| !without.contains(&entries::name(entry)), self.now)
            .map_err(refused)?;
        tracing::info!("renewed the cluster entries");
        Ok(Success::applied(done()))
    }

    /// Names a peer or a target whose cluster entries this router may lack.
    fn silent_peer(&self) -> Option<String> {
        let network = &self.peers.network;
        if let Some(nickname) = unreachable_peer(network) {
            return Some(nickname.to_owned());
        }
        if network.mesh.startup().stage.has_entries() {
            return None;
        }
        joining::first_silent(&network.mesh)
    }

    /// Ends the conflict about one entry, by writing it again as it is in force. The write could
    /// outrank a change that this router has not seen, so it waits for every peer. Without a
    /// conflict, it writes nothing.
    pub(super) fn keep_cluster_entry(&mut self, name: &str) -> Attempt {
        self.check_is_admin()?;
        self.wait_for_sync()?;
        let network = &mut self.peers.network;
        let replica = network.mesh.cluster_entries();
        let Some(entry) = replica
            .in_force()
            .find(|entry| entries::name(entry) == name)
            .cloned()
        else {
            return reject(format!(
                "no cluster entry is called {name}; `weft entries` lists them"
            ));
        };
        if conflict(&entry).is_none() {
            return Ok(Success::Now(Response::Done(vec![format!(
                "nothing to do: {name} has no conflict"
            )])));
        }
        if let Some(silent) = unreachable_peer(network) {
            return Err(Failure::NotYet(format!(
                "{silent} does not answer, and may have a later change: start its router, or \
                 remove the peer"
            )));
        }
        network
            .mesh
            .set_cluster_entry(entry, self.now)
            .map_err(refused)?;
        Ok(Success::applied(Response::Done(vec![format!(
            "kept {name} as it is in force"
        )])))
    }

    fn check_is_admin(&self) -> Result<(), Failure> {
        let network = &self.peers.network;
        if network.mesh.can_sign() {
            Ok(())
        } else {
            Err(network.admin_failure(AdminError::NotAdmin, self.now))
        }
    }

    /// Defers the call while the router catches up after its start. It does not block: the call is
    /// retried.
    fn wait_for_sync(&self) -> Result<(), Failure> {
        if self.peers.network.is_catching_up() {
            return Err(Failure::not_synced());
        }
        Ok(())
    }
}

fn decode(texts: &[String]) -> Result<Vec<ClusterEntry>, ApiError> {
    let decode = |text: &String| {
        let bytes = hex::decode(text).map_err(|_| unreadable())?;
        ClusterEntry::decode(&bytes).ok_or_else(unreadable)
    };
    texts.iter().map(decode).collect()
}

fn unreadable() -> ApiError {
    ApiError::usage("this cluster entry was created by another version of Weft")
}

fn refused(error: EntryError) -> Failure {
    let advice = match error {
        EntryError::NotAdmin | EntryError::Malformed => "",
        EntryError::Full => ": `weft entries renew` frees the room of deleted ones",
        EntryError::VersionsExhausted => {
            ": treat the secret as stolen, and run `weft secret rotate`"
        }
        EntryError::Rotating => ": finish that as `weft status` says, then try again",
    };
    ApiError::failed(format!("{error}{advice}")).into()
}
