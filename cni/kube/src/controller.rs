//! Reconciles the local router with the cluster's Node objects.
//!
//! The controller is level-triggered: every call of [`Controller::decide`] compares actual and
//! desired state. So events that were missed while the API server or the router was down do not
//! matter.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use weft_api::{IpamState, Status};

use crate::cluster::Affiliation;
use crate::node::{Network, Node, Nodes, Settings};

/// Resync interval while the router matches the Node objects. A node change triggers a reconcile
/// pass sooner.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// Resync interval while work is outstanding.
const BUSY_INTERVAL: Duration = Duration::from_secs(1);
/// Staggers the removal of lost peers: each router waits this long per live router whose name sorts
/// before its own. Concurrent removals are still safe, because the routers agree on one owner for
/// each address.
const RANK_DELAY: Duration = Duration::from_secs(5);
/// How long a node may lack a router before it takes no more pods. A restart or a hand-over is
/// quicker.
const OUTAGE_LIMIT: Duration = Duration::from_secs(5);

/// A side effect for the caller to apply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Write the config file for the router's next start.
    SaveSettings(String),
    /// Persist the names of the peers that run or ran on nodes of this cluster.
    SaveMembers(BTreeSet<String>),
    /// Stop the router, so that it starts again with the saved settings.
    RestartRouter,
    /// Replace the addresses that the router dials.
    SetTargets(Vec<String>),
    /// Annotate our Node object with the peer name and, unless `network` is unknown, set its
    /// condition.
    PatchNode {
        /// The name of the peer.
        peer: String,
        /// The state of the router.
        network: Network,
    },
    /// Ask the router to give the node a bridge address, which it lacks after a reset.
    PrepareForPods,
    /// Ask the router to remove the named peers. It removes only those that a majority of routers
    /// cannot reach.
    RemoveLost(BTreeSet<String>),
    /// Remove the named peer without a majority, because too many nodes were deleted to leave one.
    RemoveByForce(String),
}

/// Keeps one router in sync with the Node objects.
#[derive(Debug)]
pub struct Controller {
    /// The name of our Node object.
    name: String,
    settings: Settings,
    /// The contents of the router's saved config file.
    file: String,
    /// The peers that run or ran on nodes of this cluster and have not been removed. The controller
    /// never removes a peer that is not in this set.
    members: BTreeSet<String>,
    /// Whether saving `members` failed and must be retried.
    unsaved: bool,
    /// The router's incarnation and the targets last sent to it. A restart changes the incarnation,
    /// so the targets are then sent again.
    sent_targets: Option<(u64, Vec<String>)>,
    /// The site and gateway role for which the router was last restarted. Prevents a restart loop
    /// if the router was launched without the saved settings.
    restarted_for: Option<(String, bool)>,
    /// When a member without a Node object was first seen unreachable ("lost"), or when its removal
    /// was last tried.
    lost_since: Option<Instant>,
    /// Since when no router has run on this node.
    down_since: Option<Instant>,
    /// Whether work is outstanding, so that the next pass comes after [`BUSY_INTERVAL`].
    busy: bool,
    /// Whether this pod is about to end before its successor starts. The node then takes no pods,
    /// which could use up the successor's room.
    pub gives_way: bool,
}

impl Controller {
    /// Creates the controller for the node `name` from the saved config `file` and `members`.
    pub fn new(name: String, settings: Settings, file: String, members: BTreeSet<String>) -> Self {
        Self {
            name,
            settings,
            file,
            members,
            unsaved: false,
            sent_targets: None,
            restarted_for: None,
            lost_since: None,
            down_since: None,
            busy: true,
            gives_way: false,
        }
    }

    /// The time until the next reconcile pass, unless a node changes first.
    pub fn interval(&self) -> Duration {
        if self.busy {
            BUSY_INTERVAL
        } else {
            IDLE_INTERVAL
        }
    }

    /// Records that an action failed, so that the next pass returns it again if it is still needed.
    pub fn failed(&mut self, action: &Action) {
        self.busy = true;
        match action {
            Action::SaveSettings(_) => self.file.clear(),
            Action::SaveMembers(_) => self.unsaved = true,
            Action::RestartRouter => self.restarted_for = None,
            Action::SetTargets(_) => self.sent_targets = None,
            // The next pass sees the same difference.
            Action::PatchNode { .. }
            | Action::PrepareForPods
            | Action::RemoveLost(_)
            | Action::RemoveByForce(_) => {}
        }
    }

    /// Handles a pass in which this pod has no router. After `OUTAGE_LIMIT`, sets
    /// `NetworkUnavailable` so that no pods are scheduled here, unless another Weft pod of the node
    /// has a router, as during a rollout.
    pub fn handle_no_router(
        &mut self,
        nodes: &Nodes,
        runs_elsewhere: bool,
        now: Instant,
    ) -> Option<Action> {
        if runs_elsewhere {
            self.down_since = None;
            return None;
        }
        let since = *self.down_since.get_or_insert(now);
        let here = nodes.get(&self.name)?;
        if here.network != Network::Available || now < since + OUTAGE_LIMIT {
            return None;
        }
        Some(Action::PatchNode {
            peer: here.peer.clone()?,
            network: Network::Down,
        })
    }

    /// Compares the cluster's nodes with the router's status, and returns the actions to apply in
    /// order.
    pub fn decide(
        &mut self,
        nodes: &Nodes,
        status: &Status,
        affiliation: Affiliation,
        now: Instant,
    ) -> Vec<Action> {
        self.down_since = None;
        if affiliation == Affiliation::Other {
            self.busy = true;
            // The peers of another cluster are not ours to manage. Only the node is marked.
            let Some(here) = nodes.get(&self.name) else {
                return Vec::new();
            };
            return Vec::from_iter(patch(here, status, affiliation, self.gives_way));
        }

        let mut actions = Vec::new();
        let gone = self.update_members(nodes, status, &mut actions);
        self.busy = !gone.is_empty() || !status.ready || affiliation == Affiliation::Unknown;
        // If our own Node object is gone, this node has left the cluster and must not make changes
        // to the cluster.
        let Some(here) = nodes.get(&self.name) else {
            return actions;
        };

        let file = self.settings.file(&self.name, here, nodes);
        if file != self.file {
            self.file.clone_from(&file);
            actions.push(Action::SaveSettings(file));
        }
        // The router reads its site and its gateway role only when it starts.
        let site = self.settings.site(here);
        let role_differs = site != status.peer.site || here.gateway != status.peer.gateway;
        let role = (site.to_owned(), here.gateway);
        if role_differs && self.restarted_for.as_ref() != Some(&role) {
            self.restarted_for = Some(role);
            self.busy = true;
            actions.push(Action::RestartRouter);
            return actions;
        }

        let targets = self.settings.targets(&self.name, here, nodes);
        let incarnation = status.peer.incarnation;
        let are_sent = self
            .sent_targets
            .as_ref()
            .is_some_and(|(sent_to, sent)| *sent_to == incarnation && *sent == targets);
        if !are_sent {
            actions.push(Action::SetTargets(targets.clone()));
            self.sent_targets = Some((incarnation, targets));
        }

        if let Some(patch) = patch(here, status, affiliation, self.gives_way) {
            self.busy = true;
            actions.push(patch);
        } else if affiliation == Affiliation::Ours {
            if status.ipam.state == IpamState::Ready && status.exposed.is_empty() {
                self.busy = true;
                actions.push(Action::PrepareForPods);
            }
            actions.extend(self.remove_gone(gone, nodes, status, now));
        }
        actions
    }

    /// Updates the set of member peers. Returns the members that no longer appear in any Node
    /// object's annotation: the node was deleted, or its router has a new name. Such a member is
    /// forgotten once the router no longer lists it.
    fn update_members(
        &mut self,
        nodes: &Nodes,
        status: &Status,
        actions: &mut Vec<Action>,
    ) -> BTreeSet<String> {
        let named: BTreeSet<String> = nodes
            .values()
            .filter_map(|node| node.peer.clone())
            .collect();
        let known: BTreeSet<&str> = status.peers.iter().map(|peer| peer.name.as_str()).collect();
        let gone: BTreeSet<String> = self
            .members
            .difference(&named)
            .filter(|peer| known.contains(peer.as_str()))
            .cloned()
            .collect();

        let members: BTreeSet<String> = named.union(&gone).cloned().collect();
        if self.unsaved || members != self.members {
            self.members = members;
            self.unsaved = false;
            actions.push(Action::SaveMembers(self.members.clone()));
        }
        gone
    }

    /// Requests the removal of peers whose Node object was deleted, after a delay that depends on
    /// this router's rank: the number of reachable members, other than `gone`, whose peer names
    /// sort before its own. While all `gone` peers are still reachable, only rank 0 sends the
    /// request. It does so on every pass, so that a peer is removed soon after it goes down.
    fn remove_gone(
        &mut self,
        gone: BTreeSet<String>,
        nodes: &Nodes,
        status: &Status,
        now: Instant,
    ) -> Option<Action> {
        let reachable: BTreeSet<&str> = status
            .peers
            .iter()
            .filter(|peer| peer.reachable)
            .map(|peer| peer.name.as_str())
            .collect();
        let me = status.peer.name.as_str();
        let node_peers = || nodes.values().filter_map(|node| node.peer.as_deref());
        let ahead = node_peers().filter(|peer| *peer < me && reachable.contains(peer));
        let rank = u32::try_from(ahead.count()).unwrap_or(u32::MAX);

        if gone.iter().all(|peer| reachable.contains(peer.as_str())) {
            self.lost_since = None;
            return (rank == 0 && !gone.is_empty()).then_some(Action::RemoveLost(gone));
        }
        let since = *self.lost_since.get_or_insert(now);
        if now < since + RANK_DELAY.saturating_mul(rank) {
            return None;
        }
        self.lost_since = Some(now);

        // After half of the nodes or more were deleted at once, no majority is left. If every
        // unreachable peer is such a node and every remaining node is reachable, there is no other
        // side of a partition to protect.
        let lost: Vec<_> = status.peers.iter().filter(|peer| !peer.reachable).collect();
        // `reachable` excludes this router, so this is also true when exactly half are lost.
        let lacks_majority = lost.len() > reachable.len();
        let all_lost_are_deleted = lost.iter().all(|peer| gone.contains(&peer.name));
        let all_nodes_answer = node_peers().all(|peer| peer == me || reachable.contains(peer));
        if lacks_majority && all_lost_are_deleted && all_nodes_answer {
            return Some(Action::RemoveByForce(lost.first()?.name.clone()));
        }
        Some(Action::RemoveLost(gone))
    }
}

/// Returns the change that makes our Node object describe the router.
///
/// A node that has joined (`Node::member`) keeps its condition while its router is not ready, and
/// also if it has lost its state while pods run. Otherwise another node could found a ring that
/// hands out the addresses of those pods.
fn patch(
    here: &Node,
    status: &Status,
    affiliation: Affiliation,
    gives_way: bool,
) -> Option<Action> {
    let is_same_peer = here.peer.as_ref() == Some(&status.peer.name);
    let stays_member = is_same_peer || !status.attachments.is_empty();
    let network = match (affiliation, here.network) {
        (Affiliation::Other, _) => Network::OtherCluster,
        (Affiliation::Ours, _) if status.ready && gives_way => Network::Down,
        (Affiliation::Ours, _) if status.ready => Network::Available,
        (_, Network::Available | Network::Down) if stays_member => here.network,
        (_, Network::Unknown) => Network::Unknown,
        (_, _) => Network::Joining,
    };
    if is_same_peer && network == here.network {
        return None;
    }
    let peer = status.peer.name.clone();
    Some(Action::PatchNode { peer, network })
}

#[cfg(test)]
mod tests;
