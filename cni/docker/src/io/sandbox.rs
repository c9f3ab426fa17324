//! The only writer into the network namespaces of containers: it brings one into the desired state
//! that `sandbox.rs` hands out. A small pool of workers calls it, and so does `Join`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::thread;

use anyhow::{Context as _, Result, ensure};
use futures_util::future::select_all;
use tokio::task::{JoinSet, spawn_blocking};
use weft_nftables::Session;

use super::further;
use super::netlink::Netlink;
use super::netns::{Netns, interfaces};
use super::resolver::{Resolvers, Running};
use super::routing::{self, RuleChanges};
use super::store::{Store, lock};
use crate::link::Placement;
use crate::routing::Observed;
use crate::sandbox::{Desired, Outcome, Part, Scope};

/// How many sandboxes are converged or closed at once. The kernel takes milliseconds to remove a
/// table, mostly waiting.
const WORKERS: usize = 16;

/// The owner of all sandboxes.
pub(crate) struct Owner {
    pub(super) store: Arc<Store>,
    pub(super) resolvers: Resolvers,
    /// By the key of the sandbox, except for those that are being converged.
    open: Mutex<BTreeMap<PathBuf, Open>>,
}

/// What the plugin holds in a namespace. It keeps that alive, so it ends with the last endpoint.
struct Open {
    netns: Arc<Netns>,
    netlink: Netlink,
    /// The addresses as of the last look.
    found: Observed,
    stub: Option<Running>,
    /// The task that follows the container's routing rules, if it has Weft's.
    watcher: JoinSet<()>,
}

impl Owner {
    pub(super) fn new(store: Arc<Store>, resolvers: Resolvers) -> Self {
        Self {
            store,
            resolvers,
            open: Mutex::default(),
        }
    }

    /// Keeps all sandboxes in their desired state. Returns only if a worker has panicked.
    pub(crate) async fn run(self: &Arc<Self>) -> Result<()> {
        let workers = (0..WORKERS).map(|_| {
            let owner = Arc::clone(self);
            spawn_blocking(move || {
                loop {
                    owner.converge(&owner.store.take_next());
                }
            })
        });
        let (ended, ..): (Result<(), _>, _, _) = select_all(workers).await;
        ended.context("cannot keep the containers' namespaces")
    }

    /// Converges one sandbox at once. Fails if the container must not go on as it is.
    pub(super) fn converge_now(&self, key: &Path) -> Result<(), String> {
        let mut failures = match self.store.take(key) {
            Some(desired) => self.converge(&desired),
            None => BTreeMap::new(),
        };
        failures.remove(&Part::Replies);
        failures.into_values().next().map_or(Ok(()), Err)
    }

    /// Ends all stubs, because the plugin stops.
    pub(crate) fn stop(&self) {
        let open = Mutex::new(std::mem::take(&mut *lock(&self.open)));
        let next = || lock(&open).pop_first();
        let close = || {
            let stubs = std::iter::from_fn(next).filter_map(|(_, open)| open.stub);
            stubs.for_each(Running::suspend);
        };
        thread::scope(|scope| (0..WORKERS).for_each(|_| drop(scope.spawn(close))));
    }

    /// Converges a sandbox that the store has handed out, and gives it back.
    fn converge(&self, desired: &Desired) -> BTreeMap<Part, String> {
        let mut open = lock(&self.open).remove(&desired.key);
        let outcome = self.look(&mut open, desired).unwrap_or_else(|error| {
            let failure = |part| (part, format!("{error:#}"));
            let dns = desired.resolver.is_enabled.then_some(Part::Dns);
            Outcome {
                failures: dns
                    .into_iter()
                    .chain([Part::Routing])
                    .map(failure)
                    .collect(),
                ..Outcome::default()
            }
        });
        if let Some(open) = open.filter(|_| desired.routing.links().next().is_some()) {
            lock(&self.open).insert(desired.key.clone(), open);
        }
        let failures = outcome.failures.clone();
        if !failures.is_empty() {
            tracing::debug!(key = %desired.key.display(), ?failures, "cannot set up a container");
        }
        self.store
            .edit(|sandboxes, now| sandboxes.handle_outcome(desired, outcome, now));
        failures
    }

    fn look(&self, open: &mut Option<Open>, desired: &Desired) -> Result<Outcome> {
        if let (Some(open), Scope::Members(members)) = (&mut *open, &desired.scope) {
            let steps = desired.routing.plan_members(members, &open.found);
            routing::apply(&steps, &mut open.netlink)?;
            return Ok(Outcome::default());
        }
        if desired.routing.links().next().is_some() {
            reopen(open, desired)?;
        }
        let Some(open) = open else {
            return Ok(Outcome {
                is_urgent: true,
                ..Outcome::default()
            });
        };

        let netns = Arc::clone(&open.netns);
        let mut outcome = Outcome::default();
        let mut note = |part, result: Result<()>| {
            if let Err(error) = result {
                outcome.failures.insert(part, format!("{error:#}"));
            }
        };
        let endpoints = &desired.routing.connections.endpoints;
        netns.within(|| {
            // The resolver goes first, because the container may be about to start.
            let session = Session::open();
            let dns = &desired.resolver;
            let served = self
                .resolvers
                .converge(&mut open.stub, &netns, dns, &session);
            note(Part::Dns, served);
            let routed = self.route(open, desired);
            if routed.is_ok() {
                let translated =
                    routing::translate_replies(&desired.routing, &open.found, &session);
                note(Part::Replies, translated);
            }
            note(Part::Routing, routed);
            Ok(())
        })?;

        let found = &open.found;
        let present = endpoints
            .iter()
            .filter(|own| found.ifindex(&own.link).is_some());
        outcome.present = present.map(|own| own.id().to_owned()).collect();
        outcome.is_ready = desired.routing.is_ready(found);
        let mut awaited = desired.routing.awaited(found);
        outcome.is_urgent = awaited.any(|link| endpoints.len() > 1 || link.has_derived_mac());
        Ok(outcome)
    }

    /// Converges the interfaces, routes and rules. This thread is in the container's namespace.
    fn route(&self, open: &mut Open, desired: &Desired) -> Result<()> {
        let routing = &desired.routing;
        let endpoints = routing.connections.endpoints.iter();
        let further = endpoints.filter(|endpoint| endpoint.placement == Placement::Plugin);
        let absent = further.filter(|endpoint| open.found.ifindex(&endpoint.link).is_none());
        for endpoint in absent {
            let moved = || further::move_in(&endpoint.link, &open.netns);
            self.resolvers.home().within(moved)?;
        }
        let mut all = interfaces()?;
        let mut has_changed = false;
        for link in routing.links() {
            further::replace_mac(link, &all, &mut open.netlink)?;
            has_changed |= further::configure(link, &all, &mut open.netlink)?;
        }
        if has_changed {
            all = interfaces()?;
        }

        let found = routing::observe(&all, &mut open.netlink)?;
        if routing.has_several(&found) {
            further::ignore_foreign_arp()?;
            self.watch_rules(open, &desired.key)?;
        }
        for (address, _) in routing.published().filter(|(own, _)| own.is_ipv4()) {
            let mut holders = all.iter().filter(|own| own.addresses.contains(&address));
            holders.try_for_each(routing::loosen_rp_filter)?;
        }
        let steps = routing.plan(&found);
        open.found = Observed {
            addresses: found.addresses,
            default_route: found.default_route,
            ..Observed::default()
        };
        routing::apply(&steps, &mut open.netlink)
    }

    /// Makes the sandbox due whenever its routing rules change.
    fn watch_rules(&self, open: &mut Open, key: &Path) -> Result<()> {
        if open.watcher.try_join_next().is_none() && !open.watcher.is_empty() {
            return Ok(());
        }
        let changes = RuleChanges::open()?;
        let store = Arc::clone(&self.store);
        let key = key.to_owned();
        let changed = move || store.edit(|sandboxes, now| sandboxes.handle_outdated(&key, now));
        // The rules have been read before the subscription.
        changed();
        let follow = async move {
            if let Err(error) = changes.follow(changed).await {
                tracing::debug!(%error, "cannot follow a container's routing rules");
            }
        };
        open.watcher.spawn_on(follow, self.resolvers.runtime());
        Ok(())
    }
}

/// Opens the namespace unless that is done. It stays closed while a starting container has none.
fn reopen(open: &mut Option<Open>, desired: &Desired) -> Result<()> {
    let netns = match (Netns::open(&desired.paths), &*open, &desired.process) {
        (Some(netns), Some(open), _) if netns.is(&open.netns) => return Ok(()),
        (Some(netns), ..) => netns,
        (None, None, Some(process)) => open_by_process(process, desired)?,
        (None, ..) => return Ok(()),
    };
    *open = Some(Open {
        netlink: netns.within(|| Ok(Netlink::open()?))?,
        netns: Arc::new(netns),
        found: Observed::default(),
        stub: None,
        watcher: JoinSet::new(),
    });
    Ok(())
}

/// Opens the namespace of a container's process, whose ID may have passed to another.
fn open_by_process(process: &Path, desired: &Desired) -> Result<Netns> {
    let netns = Netns::open(&[process.to_owned()]).with_context(|| {
        format!(
            "cannot open its network namespace {}",
            desired.key.display()
        )
    })?;
    let all = netns.within(interfaces)?;
    let mut own = desired.routing.links().flat_map(|link| &link.addresses);
    ensure!(
        own.any(|own| all
            .iter()
            .any(|found| found.addresses.contains(&own.addr()))),
        "its network namespace has none of its addresses"
    );
    Ok(netns)
}
