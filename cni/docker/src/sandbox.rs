//! The one store of what each container's network namespace, its *sandbox*, should have.
//!
//! ```text
//! CreateEndpoint, Join, Leave ──┐
//! Docker's descriptions ────────┼─► Sandboxes ──► poll_due ──► converge (io/sandbox.rs)
//! members and DNS restrictions ─┘       ▲                          │
//!                                       └───── handle_outcome ◄────┘
//! ```
//!
//! A sandbox must be ready when its container starts, but Docker describes a container only
//! afterwards. So Docker's requests come first: a description is older than the last of them, and
//! neither removes an endpoint that has just joined, nor returns one that has left.

mod schedule;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use weft_api::DockerMembers;

use crate::dns::{Resolver, forms, reverse_address};
use crate::link::{Endpoint, Link, Placement};
use crate::routing::{self, Connections, Port, changed_members};
use schedule::Schedule;
pub(crate) use schedule::{Outcome, Part, Scope};

/// How long an endpoint that has left is remembered, which outlasts any scan.
const REMEMBERED_FOR: Duration = Duration::from_secs(600);

/// An endpoint between `CreateEndpoint` and `Join`.
#[derive(Clone, Debug)]
pub(crate) struct Created {
    pub(crate) link: Link,
    /// Whether its container has been given DNS servers. Docker does not say for an internal
    /// network.
    pub(crate) has_dns_servers: bool,
}

/// What `Join` says.
#[derive(Clone, Debug)]
pub(crate) struct Joined {
    /// Where the namespace may be found. The first path is the sandbox's key.
    pub(crate) paths: Vec<PathBuf>,
    pub(crate) endpoint: Endpoint,
    pub(crate) ports: BTreeSet<Port>,
    /// Whether the router has a DNS server.
    pub(crate) has_dns: bool,
    pub(crate) has_dns_servers: bool,
}

/// What Docker's API says of a running container.
#[derive(Clone, Debug, Default)]
pub(crate) struct Described {
    pub(crate) key: PathBuf,
    pub(crate) connections: Connections,
    /// Whether the router has a DNS server.
    pub(crate) has_dns: bool,
    pub(crate) has_dns_servers: bool,
    pub(crate) details: Details,
}

/// What only a description says.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Details {
    /// The id of the container's first attachment, by which the router knows it.
    pub(crate) id: String,
    /// The namespace of the container's process, whose ID may pass to another.
    pub(crate) process: PathBuf,
    /// Whether all its networks are internal.
    pub(crate) is_internal: bool,
    pub(crate) link_aliases: BTreeSet<String>,
    /// The names that Docker's resolver has for each of its endpoints, in lower case.
    pub(crate) names: BTreeMap<String, BTreeSet<String>>,
}

/// The desired state of a sandbox.
#[derive(Clone, Debug)]
pub(crate) struct Desired {
    pub(crate) key: PathBuf,
    /// The paths that can lead to no other namespace.
    pub(crate) paths: Vec<PathBuf>,
    /// See [`Details::process`]; `None` until Docker has described the container.
    pub(crate) process: Option<PathBuf>,
    /// It has no endpoints once the container has left Weft.
    pub(crate) routing: routing::Desired,
    pub(crate) resolver: Resolver,
    pub(crate) scope: Scope,
}

/// What is known of one container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Known {
    paths: Vec<PathBuf>,
    connections: Connections,
    has_dns: bool,
    has_dns_servers: bool,
    details: Option<Details>,
}

#[derive(Debug)]
struct Sandbox {
    known: Known,
    /// The endpoints that have joined, and that no description has had yet.
    undescribed: BTreeSet<String>,
    schedule: Schedule,
}

/// The sandboxes of this host. Endpoints are given by their short IDs.
#[derive(Debug, Default)]
pub(crate) struct Sandboxes {
    by_key: BTreeMap<PathBuf, Sandbox>,
    created: BTreeMap<String, Created>,
    /// The endpoints that have left, and when.
    left: BTreeMap<String, Instant>,
    members: Option<Arc<DockerMembers>>,
    /// The ids of the attachments whose queries a policy restricts; `None` until the router says.
    restricted: Option<BTreeSet<String>>,
}

impl Known {
    fn routing(&self, members: Option<&Arc<DockerMembers>>) -> routing::Desired {
        routing::Desired {
            connections: self.connections.clone(),
            members: members.cloned().unwrap_or_default(),
        }
    }

    fn is_restricted(&self, restricted: Option<&BTreeSet<String>>) -> Option<bool> {
        let details = self.details.as_ref()?;
        Some(details.is_internal || restricted?.contains(&details.id))
    }

    fn resolver(&self, restricted: Option<&BTreeSet<String>>) -> Resolver {
        let endpoints = self.connections.endpoints.iter();
        let subnets = endpoints
            .clone()
            .filter_map(|endpoint| endpoint.link.ipv4());
        let networks = endpoints.map(|endpoint| endpoint.network.name.clone());
        let details = self.details.as_ref();
        Resolver {
            is_enabled: self.has_dns,
            subnets: subnets.collect(),
            networks: networks.collect(),
            has_servers: self.has_dns_servers,
            link_aliases: details
                .map(|own| own.link_aliases.clone())
                .unwrap_or_default(),
            is_restricted: self.is_restricted(restricted),
        }
    }
}

impl Sandbox {
    /// Changes what is known, and makes the sandbox due if that differs.
    fn edit(&mut self, now: Instant, change: impl FnOnce(&mut Known)) {
        let before = self.known.clone();
        change(&mut self.known);
        self.known.connections.endpoints.sort_by_key(Endpoint::rank);
        if self.known != before {
            self.schedule.handle_changed(now);
        }
    }

    fn endpoints(&self) -> &[Endpoint] {
        &self.known.connections.endpoints
    }

    fn retain(&mut self, now: Instant, is_kept: impl Fn(&str) -> bool) {
        self.undescribed.retain(|id| is_kept(id));
        let is_kept = |endpoint: &Endpoint| is_kept(endpoint.id());
        if !self.endpoints().iter().all(is_kept) {
            self.edit(now, |known| known.connections.endpoints.retain(is_kept));
        }
    }
}

/// The inputs.
impl Sandboxes {
    fn entry(&mut self, key: &Path, now: Instant) -> &mut Sandbox {
        let new = || Sandbox {
            known: Known {
                paths: vec![key.to_owned()],
                ..Known::default()
            },
            undescribed: BTreeSet::new(),
            schedule: Schedule::new(now),
        };
        self.by_key.entry(key.to_owned()).or_insert_with(new)
    }

    pub(crate) fn handle_created(&mut self, created: Created) {
        self.created.insert(created.link.endpoint.clone(), created);
    }

    pub(crate) fn handle_join(&mut self, joined: Joined, now: Instant) {
        let id = joined.endpoint.id().to_owned();
        self.created.remove(&id);
        self.left.remove(&id);
        let sandbox = self.entry(&joined.paths[0], now);
        sandbox.edit(now, |known| {
            let connections = &mut known.connections;
            connections.endpoints.retain(|other| other.id() != id);
            connections.endpoints.push(joined.endpoint);
            connections.ports.extend(joined.ports);
            known.paths = joined.paths;
            known.has_dns = joined.has_dns;
            known.has_dns_servers |= joined.has_dns_servers;
        });
        sandbox.undescribed.insert(id);
    }

    pub(crate) fn handle_leave(&mut self, id: &str, now: Instant) {
        self.created.remove(id);
        self.left.insert(id.to_owned(), now);
        for sandbox in self.by_key.values_mut() {
            sandbox.retain(now, |other| other != id);
        }
    }

    pub(crate) fn handle_described(&mut self, described: Described, now: Instant) {
        let mut connections = described.connections;
        connections.endpoints.retain(|endpoint| {
            !self.left.contains_key(endpoint.id()) && !self.created.contains_key(endpoint.id())
        });
        if connections.endpoints.is_empty() && !self.by_key.contains_key(&described.key) {
            return;
        }

        let sandbox = self.entry(&described.key, now);
        for endpoint in &mut connections.endpoints {
            sandbox.undescribed.remove(endpoint.id());
            let mut known = sandbox.endpoints().iter();
            if let Some(known) = known.find(|known| known.id() == endpoint.id()) {
                endpoint.placement = known.placement;
            }
        }
        let newer = sandbox.endpoints().iter();
        let newer = newer.filter(|endpoint| sandbox.undescribed.contains(endpoint.id()));
        connections.endpoints.extend(newer.cloned());
        sandbox.edit(now, |known| {
            known.connections = connections;
            known.has_dns = described.has_dns;
            known.has_dns_servers |= described.has_dns_servers;
            known.details = Some(described.details);
        });
    }

    /// Ends the described endpoints that a scan of all containers has not found. Docker sends no
    /// `Leave` for those that end with a crash of its own.
    pub(crate) fn handle_scanned(&mut self, found: &BTreeSet<String>, now: Instant) {
        let is_recent = |at: &mut Instant| now.saturating_duration_since(*at) < REMEMBERED_FOR;
        self.left.retain(|_, at| is_recent(at));
        for sandbox in self.by_key.values_mut() {
            let undescribed = sandbox.undescribed.clone();
            sandbox.retain(now, |id| found.contains(id) || undescribed.contains(id));
        }
    }

    pub(crate) fn handle_members(&mut self, new: DockerMembers, now: Instant) {
        let old = self.members.clone().unwrap_or_default();
        // `Join` asks for the members too, and its answer may be the older one.
        if old.run == new.run && new.version.wrapping_sub(old.version).cast_signed() < 0 {
            return;
        }
        let changed = changed_members(&old, &new);
        let new = Arc::new(new);
        let is_for_all = old.is_complete != new.is_complete || old.published != new.published;
        for sandbox in self.by_key.values_mut() {
            if sandbox.endpoints().len() < 2 && !is_for_all {
                continue;
            }
            let [old, new] = [&old, &new].map(|members| sandbox.known.routing(Some(members)));
            let is_complete = [&old, &new].map(|routing| routing.members.is_complete);
            if is_complete == [false, true] || !old.published().eq(new.published()) {
                sandbox.schedule.handle_outdated(now);
            }
            let has_moved = |member: &&_| old.position_of(**member) != new.position_of(**member);
            let moved = changed.iter().filter(has_moved).copied();
            sandbox.schedule.handle_members(moved, now);
        }
        self.members = Some(new);
    }

    pub(crate) fn handle_restricted(&mut self, restricted: BTreeSet<String>, now: Instant) {
        if self.restricted.as_ref() == Some(&restricted) {
            return;
        }
        for Sandbox {
            known, schedule, ..
        } in self.by_key.values_mut()
        {
            let before = known.is_restricted(self.restricted.as_ref());
            if known.is_restricted(Some(&restricted)) != before {
                schedule.handle_outdated(now);
            }
        }
        self.restricted = Some(restricted);
    }

    /// Makes all of a sandbox due, as after a change of its routing rules.
    pub(crate) fn handle_outdated(&mut self, key: &Path, now: Instant) {
        if let Some(sandbox) = self.by_key.get_mut(key) {
            sandbox.schedule.handle_outdated(now);
        }
    }

    /// Takes the result of converging what [`Self::poll_due`] or [`Self::take`] has returned.
    pub(crate) fn handle_outcome(&mut self, desired: &Desired, outcome: Outcome, now: Instant) {
        let Some(sandbox) = self.by_key.get_mut(&desired.key) else {
            return;
        };
        let was_empty = desired.routing.connections.endpoints.is_empty();
        if was_empty && sandbox.endpoints().is_empty() {
            self.by_key.remove(&desired.key);
            return;
        }
        // An endpoint that has joined again meanwhile is awaited anew.
        if !sandbox.schedule.has_changed() {
            for endpoint in &mut sandbox.known.connections.endpoints {
                let has_arrived = outcome.present.contains(endpoint.id());
                if endpoint.placement == Placement::Awaited && has_arrived {
                    endpoint.placement = Placement::Docker;
                }
            }
        }
        sandbox
            .schedule
            .handle_outcome(&desired.scope, outcome, now);
    }
}

/// The outputs.
impl Sandboxes {
    /// Returns the desired state of a sandbox that is due. The one that has changed last goes
    /// first, because its container may be about to start.
    pub(crate) fn poll_due(&mut self, now: Instant) -> Option<Desired> {
        let all = self.by_key.iter();
        let due = all.filter(|(_, sandbox)| sandbox.schedule.due_at().is_some_and(|at| at <= now));
        let (key, _) = due.max_by_key(|(_, sandbox)| sandbox.schedule.changed_at())?;
        self.take(&key.clone(), now)
    }

    /// Returns when the next sandbox is due.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let all = self.by_key.values();
        all.filter_map(|sandbox| sandbox.schedule.due_at()).min()
    }

    /// Whether a sandbox has been handed out, and its outcome is outstanding.
    pub(crate) fn is_busy(&self, key: &Path) -> bool {
        let sandbox = self.by_key.get(key);
        sandbox.is_some_and(|sandbox| sandbox.schedule.due_at().is_none())
    }

    /// Hands out a sandbox that is not busy. Until its outcome, no other caller gets it.
    pub(crate) fn take(&mut self, key: &Path, now: Instant) -> Option<Desired> {
        let Sandbox {
            known, schedule, ..
        } = self.by_key.get_mut(key)?;
        Some(Desired {
            key: key.to_owned(),
            paths: known.paths.clone(),
            process: known
                .details
                .as_ref()
                .map(|details| details.process.clone()),
            routing: known.routing(self.members.as_ref()),
            resolver: known.resolver(self.restricted.as_ref()),
            scope: schedule.begin(now),
        })
    }

    /// Returns the failures that have lasted, each with the id of its container's first attachment.
    pub(crate) fn failures(&self) -> impl Iterator<Item = (&str, Part, &str)> {
        self.by_key.values().flat_map(|sandbox| {
            let described = sandbox.known.details.as_ref().map(|details| &details.id);
            let id = described.or_else(|| Some(&sandbox.endpoints().first()?.link.attachment));
            let failures = sandbox.schedule.lasting_failures();
            failures.filter_map(move |(part, error)| Some((id?.as_str(), part, error)))
        })
    }

    /// Whether Docker's resolver has a name itself, for a client on these networks.
    pub(crate) fn is_local(&self, name: &str, networks: &BTreeSet<String>) -> bool {
        let address = reverse_address(name);
        self.by_key.values().any(|sandbox| {
            let details = sandbox.known.details.as_ref();
            let endpoints = sandbox.endpoints().iter();
            let mut seen = endpoints.filter(|endpoint| networks.contains(&endpoint.network.name));
            seen.any(|endpoint| {
                let own = details.and_then(|details| details.names.get(endpoint.id()));
                let mut asked = forms(name, [&endpoint.network.name]);
                own.is_some_and(|own| asked.any(|name| own.contains(name)))
                    || endpoint
                        .link
                        .ipv4()
                        .is_some_and(|own| Some(own.addr()) == address)
            })
        })
    }

    pub(crate) fn created(&self, id: &str) -> Option<Created> {
        self.created.get(id).cloned()
    }

    /// Returns the endpoints of a sandbox, in Docker's order.
    pub(crate) fn endpoints(&self, key: &Path) -> &[Endpoint] {
        self.by_key.get(key).map_or(&[], Sandbox::endpoints)
    }

    /// Returns the endpoints of a sandbox of which only `Join` has told the router.
    pub(crate) fn undescribed(&self, key: &Path) -> impl Iterator<Item = &Endpoint> {
        self.by_key.get(key).into_iter().flat_map(|sandbox| {
            let endpoints = sandbox.endpoints().iter();
            endpoints.filter(|endpoint| sandbox.undescribed.contains(endpoint.id()))
        })
    }

    /// Returns the keys of the sandboxes that Docker has not described yet.
    pub(crate) fn starting(&self) -> Vec<PathBuf> {
        let all = self.by_key.iter();
        let starting = all.filter(|(_, sandbox)| sandbox.known.details.is_none());
        starting.map(|(key, _)| key.clone()).collect()
    }

    /// Returns the version of the members that the containers follow.
    pub(crate) fn members_version(&self) -> Option<u64> {
        self.members.as_ref().map(|members| members.version)
    }
}

#[cfg(test)]
mod tests;
