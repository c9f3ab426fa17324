//! The calls and timers that make a router depart: `weft peer remove`, Kubernetes, `--remove-after`
//! and `weft reset`.
//!
//! Each ends in a tombstone that names an heir. A router writes its own tombstone when it is reset.
//! Any other needs a majority (see `removals`), or an admin that locks a member out or uses
//! `--force`.
//!
//! The heir is the router that takes over the departed one's addresses. An *admin* has the cluster
//! secret, and a *member* only its own authorized key. A removed router can come back, unless it is
//! a member that an admin has *locked out*.

use std::collections::BTreeSet;
use std::time::Instant;

use weft_api::{ApiError, RemovedPeer, Response};
use weft_gossip::PeerName;
use weft_ipam::Allocator;

use super::network::naming;
use super::{Electorate, Peers};
use crate::api::{Call, Failure};

/// The options of [`Request::PeerRemove`](weft_api::Request::PeerRemove), and when the call began.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Removal {
    /// Whether to remove the peer even if it may still be running.
    pub(crate) force: bool,
    /// Whether a member stays authorized, instead of being locked out.
    pub(crate) may_return: bool,
    pub(crate) since: Instant,
}

impl Peers {
    /// Removes the peers whose `--remove-after` has expired. `changed` holds the peers updated
    /// since the last call.
    pub(crate) fn remove_overdue(&mut self, changed: &BTreeSet<PeerName>, now: Instant) {
        for peer in self.removals.update(changed, &mut self.network.mesh, now) {
            self.remove_by_vote(peer, now);
        }
    }

    /// Handles `weft peer remove`. Refuses to remove a peer that may still be running and
    /// allocating addresses.
    pub(crate) fn remove(
        &mut self,
        name: &str,
        removal: Removal,
        now: Instant,
    ) -> Result<Response, Failure> {
        if self.network.is_catching_up() && self.electorate().reachable > 1 {
            return Err(Failure::NotYet(
                "the router has not synced with the cluster yet".to_owned(),
            ));
        }
        let mesh = &self.network.mesh;
        let members = self.members();
        // The ring has no nicknames, so an owner without a record goes by its peer name.
        let owners = self
            .addresses
            .owners()
            .map(|owner| (owner, owner.to_string()));
        let without_record = Vec::from_iter(owners.chain(members.iter().cloned()));
        let peer = naming::resolve_departed(mesh, name, &without_record, removal.force)?;

        self.check_removable(peer, name, removal, now)?;
        self.remove_checked(peer, name, members, removal, now)
    }

    /// Refuses the removal of this router, or of one that may still be running.
    fn check_removable(
        &mut self,
        peer: PeerName,
        name: &str,
        removal: Removal,
        now: Instant,
    ) -> Result<(), Failure> {
        let Removal {
            force,
            may_return,
            since,
        } = removal;
        let refuse = |text: String| Err(ApiError::failed(text).into());
        let mesh = &self.network.mesh;
        if peer == self.settings.me {
            return refuse(format!(
                "{name} is this peer; to leave the cluster, run `weft reset`"
            ));
        }
        if mesh.reaches(peer) && !mesh.can_sign() {
            return refuse(format!(
                "{name} is reachable, and this host is not an admin: {}",
                self.network.admin_advice(now)
            ));
        }
        if mesh.reaches(peer) && !force {
            return refuse(format!(
                "{name} is reachable: stop it first, or use --force"
            ));
        }
        if mesh.reaches(peer) && mesh.is_admin(peer) && !mesh.psk().is_open() && !may_return {
            return Err(self.refuse_running_admin(peer, since, now));
        }

        let site = mesh.record(peer).map(|record| record.site.as_str());
        if let Some(site) = site
            && !force
            && self.network.unreachable_sites().contains_key(site)
        {
            return refuse(format!(
                "the whole site {site} is unreachable, so {name} may still be running and its \
                 addresses could be allocated twice: use --force only if that host is gone for good"
            ));
        }
        Ok(())
    }

    /// Removes a peer by the strongest means that applies: a lock-out, `--force` or a vote.
    fn remove_checked(
        &mut self,
        peer: PeerName,
        name: &str,
        members: Vec<(PeerName, String)>,
        removal: Removal,
        now: Instant,
    ) -> Result<Response, Failure> {
        let mesh = &self.network.mesh;
        let listed = members
            .into_iter()
            .find(|(member, _)| *member == peer)
            .map(|(_, nickname)| nickname);
        let nickname = mesh
            .record(peer)
            .map(|record| record.nickname.clone())
            .or(listed);
        let is_known =
            mesh.record(peer).is_some() || mesh.suspended().any(|record| record.name == peer);

        // An admin has the secret, so only a member can be locked out.
        let member = nickname.filter(|_| !mesh.is_admin(peer));
        let how_to_lock_out = match member {
            Some(_) if removal.may_return => {
                format!("it can come back; `weft peer remove {peer}` on an admin locks it out")
            }
            Some(nickname) if mesh.can_sign() => return self.lock_out(peer, &nickname, now),
            Some(_) => format!(
                "it can come back; to lock it out, {}",
                self.network.admin_advice(now)
            ),
            None => self.network.why_an_admin_returns(),
        };

        let removed = Response::Removed {
            peer: RemovedPeer {
                name: peer.to_string(),
                nickname: self.network.nickname(peer),
                locked_out: false,
            },
            messages: vec![self.removal_line(peer), how_to_lock_out],
        };

        // The other routers accept a tombstone that a member writes only if they have lost the peer
        // too. So on a member, `--force` skips the vote only for a peer without a record.
        if removal.force && (mesh.can_sign() || !is_known) {
            self.evict(peer, now);
            return Ok(removed);
        }

        self.removals.request(peer, &mut self.network.mesh, now);
        if self.remove_by_vote(peer, now) {
            Ok(removed)
        } else {
            Err(self.no_majority(name, now))
        }
    }

    /// Refuses to remove a reachable admin, which has the secret and would rejoin within a second.
    /// A session can outlive its host, so the call is retried (`NotYet`) until the peer has
    /// answered or its session has closed.
    fn refuse_running_admin(&mut self, peer: PeerName, since: Instant, now: Instant) -> Failure {
        let network = &mut self.network;
        let text = format!(
            "{} was not removed, because it runs and {}; or run `weft uninstall` there",
            network.nickname(peer),
            network.why_an_admin_returns()
        );
        if network.mesh.last_heard(peer) > Some(since) {
            return ApiError::failed(text).into();
        }
        network.mesh.verify(peer, now);
        Failure::NotYet(text)
    }

    /// Returns the hosts that can be locked out even without a record: the suspended ones (no
    /// longer admitted, but still owning addresses), and all that have joined with a member's
    /// token.
    fn members(&self) -> Vec<(PeerName, String)> {
        let mesh = &self.network.mesh;
        let (of_admins, of_members): (Vec<_>, Vec<_>) = mesh
            .tokens()
            .into_iter()
            .partition(|token| token.terms.is_admin);
        let admins: BTreeSet<_> = of_admins
            .iter()
            .flat_map(|token| &token.hosts)
            .map(|(peer, _)| peer)
            .collect();
        let joined = of_members
            .into_iter()
            .flat_map(|token| token.hosts)
            .filter(|(peer, _)| !admins.contains(peer));
        joined
            .chain(
                mesh.suspended()
                    .map(|record| (record.name, record.nickname.clone())),
            )
            .collect()
    }

    fn lock_out(
        &mut self,
        peer: PeerName,
        nickname: &str,
        now: Instant,
    ) -> Result<Response, Failure> {
        let network = &mut self.network;
        let tokens = network
            .mesh
            .lock_out(peer, now)
            .map_err(|error| network.admin_failure(error, now))?;
        tracing::info!(%peer, nickname, "peer locked out");
        self.addresses.inherit(peer, now);
        let mut lines = vec![format!(
            "removed {} ({peer}), and locked it out",
            nickname.escape_debug()
        )];
        for view in network.mesh.tokens() {
            let id = view.terms.id;
            if !tokens.contains(&id) {
                continue;
            }
            if !view.is_closed && !view.is_expired {
                lines.push(format!(
                    "its token still admits hosts; after a theft, run `weft token revoke {id}`"
                ));
            }
            if view.terms.is_admin {
                lines.push(
                    "its token contains the secret, which only `weft secret rotate` takes back"
                        .to_owned(),
                );
            }
        }
        if let Some(admin) = network.mesh.admins_with_newer_key().next() {
            lines.push(format!(
                "{} has a newer secret, for which this does not count: repeat the command there",
                admin.nickname
            ));
        }

        let peer = RemovedPeer {
            name: peer.to_string(),
            nickname: nickname.to_owned(),
            locked_out: true,
        };
        Ok(Response::Removed {
            peer,
            messages: lines,
        })
    }

    /// Removes each peer in `names` that a majority has lost, and succeeds if there was at least
    /// one. On the first attempt (`is_first`), also starts a liveness check of each peer, because a
    /// very recent failure may not have been detected yet.
    pub(crate) fn remove_if_lost(
        &mut self,
        names: &[String],
        is_first: bool,
        now: Instant,
    ) -> Result<Response, Failure> {
        let gone: Result<Vec<PeerName>, _> = names.iter().map(|name| name.parse()).collect();
        let mut lines = Vec::new();
        for peer in gone.map_err(|error| ApiError::usage(error.to_string()))? {
            let mesh = &self.network.mesh;
            let is_known = mesh
                .records()
                .chain(mesh.suspended())
                .map(|record| record.name)
                .chain(self.addresses.owners())
                .any(|known| known == peer);
            if !is_known {
                continue;
            }
            if is_first {
                self.network.mesh.verify(peer, now);
            }
            let line = self.removal_line(peer);
            self.removals.request(peer, &mut self.network.mesh, now);
            if self.remove_by_vote(peer, now) {
                lines.push(line);
            }
        }
        if lines.is_empty() {
            Err(self.no_majority(&names.join(", "), now))
        } else {
            Ok(Response::Done(lines))
        }
    }

    /// Describes the removal of a peer. Call it first, because the removal deletes the record with
    /// the nickname.
    fn removal_line(&self, peer: PeerName) -> String {
        format!("removed {} ({peer})", self.network.nickname(peer))
    }

    fn electorate(&self) -> Electorate {
        Electorate::new(&self.network.mesh, self.addresses.allocator.as_ref())
    }

    /// Removes a peer if a majority has voted for this router's proposal. Returns whether it did.
    fn remove_by_vote(&mut self, peer: PeerName, now: Instant) -> bool {
        let mesh = &self.network.mesh;
        if !self.removals.has_majority(peer, mesh, self.electorate()) {
            return false;
        }
        self.evict(peer, now)
    }

    /// Explains why a vote has not removed a peer.
    fn no_majority(&self, name: &str, now: Instant) -> Failure {
        let electorate @ Electorate { size, reachable } = self.electorate();
        // `Mesh::may_be_removed` enforces these 30 s.
        let (duration, alternative) = if self.network.mesh.can_sign() {
            ("", "use --force on one host only".to_owned())
        } else {
            (" for 30 s", self.network.admin_advice(now))
        };
        let reason = if electorate.is_majority_reachable() {
            format!("a majority of the {size} routers must have lost it{duration}")
        } else {
            format!(
                "this router reaches only {reachable} of {size} routers, itself included, which is \
                 no majority"
            )
        };
        Failure::NotYet(format!(
            "{name} was not removed: {reason}. If the host is gone for good, {alternative}"
        ))
    }

    /// Writes a peer's tombstone and claims its addresses. Returns false if the mesh has refused.
    fn evict(&mut self, peer: PeerName, now: Instant) -> bool {
        self.network.mesh.remove(peer, now);
        let is_removed = self.network.mesh.record(peer).is_none();
        if is_removed {
            self.addresses.inherit(peer, now);
        }
        is_removed
    }

    /// Checks that a peer will receive this router's tombstone, unless the router has no addresses
    /// to pass on. A session can outlive its path, so the peer must have been heard since the call
    /// began.
    pub(crate) fn check_can_leave(&mut self, call: &Call, now: Instant) -> Result<(), Failure> {
        let records = self.network.mesh.records().map(|record| record.name);
        let others: Vec<PeerName> = records
            .filter(|peer| !self.network.is_other_cluster(*peer))
            .collect();
        let is_owner = self
            .addresses
            .owners()
            .any(|owner| owner == self.settings.me);
        let mesh = &mut self.network.mesh;
        // A clone has nothing to pass on: its addresses belong to the original.
        if !is_owner
            || others.is_empty()
            || mesh.is_refused_as_clone()
            || others
                .iter()
                .any(|peer| mesh.last_heard(*peer) >= Some(call.since))
        {
            return Ok(());
        }

        // The call is retried, and only its first attempt starts the liveness checks.
        if call.since == now {
            for peer in &others {
                mesh.verify(*peer, now);
            }
        }
        Err(Failure::NotYet(
            "no peer answers, so none can inherit this host's addresses".to_owned(),
        ))
    }

    /// Gossips this router's own tombstone and closes all connections.
    pub(crate) fn leave(&mut self, now: Instant) {
        let heir = self.addresses.allocator.as_ref().and_then(Allocator::heir);
        self.network.mesh.leave(heir, now);
    }
}
