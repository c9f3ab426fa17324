//! Collects what Docker's requests, its API and the router say of each container, and decides when
//! its namespace is compared with the result.
//!
//! Docker adds an interface after `Join` has returned, and does not report that. So a namespace is
//! looked at again, after growing pauses, until it has everything.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use weft_api::DockerMembers;

use super::{Connections, Desired, Endpoint, Port};

/// The shortest pause between two looks, for a container with several networks and with one. Only
/// the former needs anything for its own first packet.
const SHORTEST_PAUSE: [Duration; 2] = [Duration::from_millis(2), Duration::from_millis(25)];
/// The longest pause, after which a route that the container has lost is back.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);

/// The containers of this host, by the path of their sandbox.
#[derive(Debug, Default)]
pub(crate) struct Tracker {
    containers: BTreeMap<PathBuf, Tracked>,
    /// The endpoints that have joined, and that no scan has described yet.
    undescribed: BTreeSet<String>,
    /// The endpoints that have left, and that a scan may still describe.
    left: BTreeSet<String>,
    members: Option<DockerMembers>,
}

#[derive(Debug)]
struct Tracked {
    desired: Desired,
    changed_at: Instant,
    due_at: Instant,
}

impl Tracker {
    /// Returns the endpoints of a sandbox, in Docker's order.
    pub(crate) fn endpoints(&self, key: &str) -> Vec<Endpoint> {
        self.connections(Path::new(key)).endpoints
    }

    /// Returns the endpoints of each container of which only `Join` has told the router.
    pub(crate) fn undescribed(&self) -> Vec<Vec<Endpoint>> {
        let all = self.containers.values();
        all.map(|one| one.desired.connections.endpoints.clone())
            .filter(|all| !all.is_empty() && all.iter().all(|one| self.is_undescribed(one)))
            .collect()
    }

    pub(crate) fn is_undescribed(&self, endpoint: &Endpoint) -> bool {
        self.undescribed.contains(&endpoint.link.endpoint)
    }

    fn connections(&self, key: &Path) -> Connections {
        let tracked = self.containers.get(key);
        tracked.map_or_else(Connections::default, |one| one.desired.connections.clone())
    }

    /// Adds an endpoint to the sandbox with these `paths`, of which the first is its key.
    pub(crate) fn handle_join(
        &mut self,
        paths: Vec<PathBuf>,
        endpoint: Endpoint,
        ports: BTreeSet<Port>,
        now: Instant,
    ) {
        let id = endpoint.link.endpoint.clone();
        let mut connections = self.connections(&paths[0]);
        connections.endpoints.retain(|one| one.link.endpoint != id);
        connections.endpoints.push(endpoint);
        connections.ports.extend(ports);
        self.left.remove(&id);
        self.undescribed.insert(id);
        self.set(paths, connections, now);
    }

    pub(crate) fn handle_leave(&mut self, id: &str, now: Instant) {
        self.undescribed.remove(id);
        self.left.insert(id.to_owned());
        self.retain_endpoints(|one| one.link.endpoint != id, now);
    }

    /// Takes Docker's description of all running containers.
    pub(crate) fn handle_scan(&mut self, all: Vec<(Vec<PathBuf>, Connections)>, now: Instant) {
        let endpoints = all.iter().flat_map(|(_, one)| &one.endpoints);
        let listed = BTreeSet::from_iter(endpoints.map(|one| one.link.endpoint.clone()));
        self.left.retain(|id| listed.contains(id));
        self.undescribed.retain(|id| !listed.contains(id));

        for (paths, mut connections) in all {
            let known = self.connections(&paths[0]).endpoints.into_iter();
            let endpoints = &mut connections.endpoints;
            endpoints.retain(|one| !self.left.contains(&one.link.endpoint));
            endpoints.extend(known.filter(|one| self.is_undescribed(one)));
            self.set(paths, connections, now);
        }
        let current = &listed | &self.undescribed;
        self.retain_endpoints(|one| current.contains(&one.link.endpoint), now);
    }

    /// Returns the version of the members that the containers follow.
    pub(crate) fn members_version(&self) -> Option<u64> {
        self.members.as_ref().map(|members| members.version)
    }

    pub(crate) fn handle_members(&mut self, members: DockerMembers, now: Instant) {
        self.members = Some(members);
        let all = self.containers.values().map(|one| &one.desired);
        for desired in Vec::from_iter(all.cloned()) {
            self.set(desired.paths, desired.connections, now);
        }
    }

    /// Notes that the namespace of a sandbox has appeared, or has changed.
    pub(crate) fn handle_changed(&mut self, key: &str, now: Instant) {
        if let Some(tracked) = self.containers.get_mut(Path::new(key)) {
            tracked.changed_at = now;
            tracked.due_at = now;
        }
    }

    fn retain_endpoints(&mut self, is_kept: impl Fn(&Endpoint) -> bool, now: Instant) {
        let all = self.containers.values().map(|one| &one.desired);
        let affected = all.filter(|one| !one.connections.endpoints.iter().all(&is_kept));
        for mut desired in Vec::from_iter(affected.cloned()) {
            desired.connections.endpoints.retain(&is_kept);
            self.set(desired.paths, desired.connections, now);
        }
    }

    fn set(&mut self, mut paths: Vec<PathBuf>, connections: Connections, now: Instant) {
        // Without an address to recognize the container by, only its key is certain to lead to it.
        if connections.endpoints.is_empty() {
            paths.truncate(1);
        }
        let key = paths[0].clone();
        let desired = Desired::new(paths, connections, self.members.as_ref());
        let known = self.containers.get(&key);
        if known.is_none_or(|known| known.desired != desired) {
            let tracked = Tracked {
                desired,
                changed_at: now,
                due_at: now,
            };
            self.containers.insert(key, tracked);
        }
    }

    /// Returns a container that is due, and the time since its last change. The one that has
    /// changed last goes first, because it may be about to start.
    pub(crate) fn poll_due(&mut self, now: Instant) -> Option<(Desired, Duration)> {
        let due = self.containers.iter_mut();
        let due = due.filter(|(_, one)| one.due_at <= now);
        let (key, tracked) = due.max_by_key(|(_, one)| one.changed_at)?;
        let age = now.saturating_duration_since(tracked.changed_at);
        let desired = tracked.desired.clone();
        tracked.due_at = now + RESYNC_INTERVAL;
        if desired.connections.endpoints.is_empty() {
            let key = key.clone();
            self.containers.remove(&key);
        }
        Some((desired, age))
    }

    /// Notes that the namespace of a container from [`Self::poll_due`] needs another look.
    pub(crate) fn handle_unfinished(&mut self, desired: &Desired, now: Instant) {
        if let Some(tracked) = self.containers.get_mut(&desired.paths[0]) {
            let shortest = SHORTEST_PAUSE[usize::from(desired.links().count() < 2)];
            let age = now.saturating_duration_since(tracked.changed_at);
            tracked.due_at = tracked.due_at.min(now + shortest.max(age / 4));
        }
    }

    /// Returns when the next container is due.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.containers.values().map(|one| one.due_at).min()
    }
}
