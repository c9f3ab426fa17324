//! Handlers for the calls that read, write and renew cluster entries.
//!
//! Cluster entries are the signed, last-writer-wins map of cluster-wide configuration. The API
//! carries them in hexadecimal. A *tombstone* is the entry that a deletion leaves.

use std::collections::BTreeMap;

use weft_api::{ApiError, EntryState, ListedEntry, Response};
use weft_gossip::{AdminError, ClusterEntries, ClusterEntry, EntryError, RecordEntry as _};

use super::calls::{Attempt, Calls, Success, reject};
use crate::api::{Failure, done};
use crate::entries::check::{Check, Objection};
use crate::entries::{self, author, conflict, unreachable_peer};
use crate::peers::network::joining;
use crate::policy::entries::AppliedPolicy;
use crate::reconcile::Pending;

impl Calls<'_> {
    /// Validates a change of cluster entries as a whole, and gossips the entries that differ.
    pub(super) fn set_cluster_entries(&mut self, texts: &[String]) -> Attempt {
        let mut entries = decode_change(texts)?;
        self.check_is_admin()?;
        let lines = self
            .validate(&mut entries)
            .map_err(|objection| objection.failure)?;
        let has_policies = entries
            .iter()
            .any(|entry| entry.kind() == AppliedPolicy::KIND);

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
        if !has_policies {
            return Ok(Success::applied(response));
        }
        Ok(Success::Applied(Pending::Policies(response)))
    }

    /// Validates a change of cluster entries without making it.
    pub(super) fn check_cluster_entries(&mut self, texts: &[String]) -> Attempt {
        let (refusal, messages) = match self.validate(&mut decode_change(texts)?) {
            Ok(hints) => (None, hints),
            Err(Objection {
                entry: Some(name),
                failure: Failure::Refused(error),
            }) => (Some((name, error.message)), Vec::new()),
            Err(objection) => return Err(objection.failure),
        };
        Ok(Success::Now(Response::Checked { refusal, messages }))
    }

    /// Binds the entries of a change to the hosts that they name, and validates them. Returns hints
    /// for the user.
    fn validate(&mut self, entries: &mut Vec<ClusterEntry>) -> Result<Vec<String>, Objection> {
        self.wait_for_sync()?;
        let network = &self.peers.network;
        let local = &mut *self.local;
        let bind = |entry| local.vips.bind(entry, network);
        *entries = Vec::from_iter(entries.drain(..).map(bind));
        let check = Check::new(
            &local.names,
            network,
            &mut local.vips,
            self.call.since,
            self.now,
        );
        let mut hints = check.run(entries)?;

        let policies = entries
            .iter()
            .filter_map(ClusterEntry::read::<AppliedPolicy>);
        let policies = BTreeMap::from_iter(policies.map(|(id, policy)| (id, policy.readable())));
        self.check_cluster_policies(&policies)?;
        let applied = self.local.policies.applied();
        hints.extend(applied.check(&policies, &self.local.workloads())?);
        Ok(hints)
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

/// Decodes a change, unless it is larger than all that a cluster holds. That is checked before
/// anything else, because parsed policies take many times their size.
fn decode_change(texts: &[String]) -> Result<Vec<ClusterEntry>, ApiError> {
    let entries = decode(texts)?;
    if !ClusterEntries::could_hold(&entries) {
        let text = format!("{}: apply fewer or smaller policies", EntryError::Full);
        return Err(ApiError::failed(text));
    }
    Ok(entries)
}

fn decode(texts: &[String]) -> Result<Vec<ClusterEntry>, ApiError> {
    let decode = |text: &String| {
        let bytes = hex::decode(text).map_err(|_| unreadable())?;
        ClusterEntry::decode(&bytes).ok_or_else(unreadable)
    };
    texts.iter().map(decode).collect()
}

fn unreadable() -> ApiError {
    ApiError::usage("this cluster entry is too large, or comes from another version of Weft")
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
