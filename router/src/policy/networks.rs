//! Follows who is on which Docker network, for the rule in [`Networks`].
//!
//! Every container's record names its networks, so there is nothing to store or to agree on. While
//! no network of the cluster is private, no container is tracked.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use weft_api::{Code, Problem, Registration};
use weft_gossip::PeerName;
use weft_policy::{Membership, Networks};

use super::{Exemptions, Workloads};
use crate::containers::index::{Difference, Listed, NameIndex};
use crate::containers::snapshot::LocalContainer;
use crate::peers::network::Network;

/// The network of a container that was private when the router lost its state. No network of Docker
/// has a space in its name.
const LOST: &str = "of a lost state";
/// The most networks that are reported, and the most hosts that a message names.
const NAMED: usize = 10;

/// An address, and what it belongs to now.
type Placement = (IpAddr, Option<Arc<Membership>>);

/// The inputs of the rule that the router's other state does not keep.
#[derive(Debug, Default)]
pub(super) struct NetworkTracker {
    /// The addresses of each host on its bridge.
    bridges: BTreeMap<PeerName, BTreeSet<IpAddr>>,
    changed_peers: BTreeSet<PeerName>,
    /// The remote containers that have come, gone or changed.
    moved: Vec<Arc<Listed>>,
    /// Whether a remote container has had a network. From then on, those without one count too,
    /// because they may hold its address.
    has_seen_network: bool,
    /// The addresses that the previous run's rules kept private.
    formerly_private: BTreeSet<IpAddr>,
    /// The routed subnets.
    pub(super) subnets: BTreeSet<IpNet>,
}

impl NetworkTracker {
    pub(super) fn new(formerly_private: BTreeSet<IpAddr>) -> Self {
        Self {
            formerly_private,
            ..Self::default()
        }
    }

    /// Returns a tracker with the same inputs that has read all records afresh.
    pub(super) fn rebuilt(&self, network: &Network) -> Self {
        let others = network.mesh.records().map(|record| record.name);
        let mut tracker = Self {
            changed_peers: others.chain([network.mesh.name()]).collect(),
            subnets: self.subnets.clone(),
            ..Self::new(self.formerly_private.clone())
        };
        tracker.follow_hosts(network);
        tracker
    }

    pub(super) fn peers_changed(&mut self, changed: &BTreeSet<PeerName>) {
        self.changed_peers.extend(changed);
    }

    pub(super) fn remote_containers_changed(&mut self, difference: &Difference) {
        let all = difference.removed.iter().chain(&difference.added);
        self.has_seen_network |= all.clone().any(|one| one.named.network().is_some());
        if self.has_seen_network {
            self.moved.extend(all.cloned());
        }
    }

    /// Reads the addresses of the hosts that have changed. Returns whether any differ.
    pub(super) fn follow_hosts(&mut self, network: &Network) -> bool {
        let mut has_changed = false;
        for peer in std::mem::take(&mut self.changed_peers) {
            let bridge = network.bridge(peer);
            let bridge = bridge.filter(|_| !network.is_other_cluster(peer));
            let before = self.bridges.remove(&peer);
            self.bridges.extend(bridge.map(|one| (peer, one.addresses)));
            has_changed |= before.as_ref() != self.bridges.get(&peer);
        }
        has_changed
    }

    /// Returns the addresses of the remote containers that have changed since the last call.
    pub(super) fn take_moves(
        &mut self,
        names: &NameIndex,
    ) -> BTreeMap<IpAddr, Option<Arc<Membership>>> {
        let moved = std::mem::take(&mut self.moved);
        let mut moves = BTreeMap::new();
        // An address may have passed to another container that has listed it all along.
        let rivals = moved.iter().flat_map(|one| {
            let addresses = one.named.addresses.iter();
            let all = addresses.flat_map(|address| names.all_at(*address));
            all.filter(|other| other.mac != one.mac)
        });
        let all = moved.iter().map(Arc::as_ref).chain(rivals);
        for (address, member) in all.flat_map(|one| placements(one, names)) {
            // A link-local address may have passed from one of these containers to another.
            let known: &mut Option<_> = moves.entry(address).or_default();
            *known = known.take().or(member);
        }
        moves
    }

    /// Whether a container was on a private network, whose name was lost: with the state, or in a
    /// crash before it was saved.
    pub(super) fn has_lost_network(&self, container: &LocalContainer) -> bool {
        let attachment = &container.attachment;
        (attachment.is_docker() || attachment.is_adopted())
            && attachment.registration.network.is_none()
            && !container.addresses.is_disjoint(&self.formerly_private)
    }

    /// Returns the networks of the containers on other hosts. There are none unless one is private,
    /// or a local container `is_private`.
    pub(super) fn collect(
        &self,
        is_private: bool,
        workloads: &Workloads<'_>,
        exemptions: &Exemptions,
    ) -> Networks {
        let mut all = Networks {
            ranges: workloads.ranges.clone(),
            ..Networks::default()
        };
        let mut remote = workloads.names.elsewhere();
        if !is_private && !remote.any(|one| one.named.registration.private_network().is_some()) {
            return all;
        }

        all.subnets.clone_from(&self.subnets);
        let Networks { members, hosts, .. } = &mut all;
        let forwarding = exemptions.trusted.iter().map(|one| &one.hosts);
        hosts.extend(self.bridges.values().chain(forwarding).flatten());
        for container in workloads.names.elsewhere() {
            let placed = placements(container, workloads.names);
            members.extend(placed.filter_map(|(address, member)| Some((address, member?))));
        }
        all
    }

    /// Returns the networks of a local container.
    pub(super) fn membership(&self, container: &LocalContainer) -> Option<Arc<Membership>> {
        if !self.has_lost_network(container) {
            return membership(&container.attachment.registration);
        }
        // It stays in the rules, where the next run finds it again.
        Some(Arc::new(Membership {
            network: LOST.to_owned(),
            is_private: true,
            networks: [LOST.to_owned()].into(),
            is_confined: true,
            is_internal: false,
        }))
    }
}

/// Returns the networks of an attachment; `None` if its runtime has named none.
fn membership(registration: &Registration) -> Option<Arc<Membership>> {
    let network = registration.network.as_ref()?;
    let networks = registration.networks.iter().chain([network]);
    Some(Arc::new(Membership {
        network: network.clone(),
        is_private: registration.is_private,
        networks: networks.cloned().collect(),
        is_confined: !registration.is_on_shared(),
        is_internal: registration.is_internal,
    }))
}

/// Returns the addresses of a container that may be gone, each with the networks of its holder.
fn placements(container: &Listed, names: &NameIndex) -> impl Iterator<Item = Placement> {
    let addresses = &container.named.addresses;
    let holders = addresses.iter().map(|own| (*own, names.at(*own)));
    let link_local = (!addresses.is_empty()).then(|| {
        let mut current = holders.clone().filter_map(|(_, holder)| holder);
        let holder = current.find(|one| one.mac == container.mac);
        (IpAddr::from(container.mac.link_local()), holder)
    });
    holders.chain(link_local).map(|(address, holder)| {
        let member = holder.and_then(|holder| membership(&holder.named.registration));
        (address, member)
    })
}

/// Reports the networks that are private on some hosts only.
pub(crate) fn problems(names: &NameIndex, network: &Network) -> Vec<Problem> {
    let mut private = BTreeMap::<&str, BTreeSet<PeerName>>::new();
    let mut shared = private.clone();
    for Listed { named, .. } in names.all() {
        let hosts = if named.registration.is_private {
            &mut private
        } else {
            &mut shared
        };
        if let Some(name) = named.network() {
            hosts.entry(name).or_default().insert(named.peer);
        }
    }

    let list = |peers: &BTreeSet<PeerName>| {
        let nicknames = peers.iter().take(NAMED).map(|peer| network.nickname(*peer));
        Vec::from_iter(nicknames.collect::<BTreeSet<_>>()).join(", ")
    };
    let mut problems = Vec::new();
    for (name, closed) in private {
        if let Some(open) = shared.get(name) {
            problems.push(conflict(name, &list(&closed), &list(open)));
        }
    }
    problems.truncate(NAMED);
    problems
}

fn conflict(name: &str, private: &str, shared: &str) -> Problem {
    let message = format!(
        "the network {name} is private on {private}, but shared on {shared}, where its containers \
         are open to other networks"
    );
    let remedy = "create it in the same way on all hosts: it is shared if its subnet is the whole \
                  range, and on Podman without `--opt isolate`";
    Problem::warning(Code::NetworkConflict, name, message, remedy)
}
