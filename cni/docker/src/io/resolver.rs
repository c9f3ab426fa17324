//! Keeps a stub resolver in the network namespace of each container. `dns.rs` says what it does.
//!
//! All of them run on one thread, so that no scan delays a lookup. A stub's sockets keep its
//! namespace alive, so it must end when its container has.

mod router;
mod stub;
mod tables;

use std::collections::BTreeMap;
use std::fs::File;
use std::future::pending;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;

use anyhow::{Context as _, Result};
use nix::sched::{CloneFlags, setns};
use tokio::runtime::{Builder, Handle};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::docker::Docker;
use crate::dns::Resolver;
use router::Router;
use stub::{Listeners, Stub};
use tables::{Redirection, Tables};

/// The network namespace of the thread that opens it.
const OWN_NETNS: &str = "/proc/thread-self/ns/net";
/// How many threads end stubs. The kernel takes milliseconds for each, mostly waiting.
const CLOSERS: usize = 16;

/// The stub resolvers of this host.
pub(crate) struct Resolvers {
    runtime: Handle,
    router: Arc<Router>,
    /// The plugin's own network namespace.
    home: Arc<File>,
    /// By the inode of the namespace. Each has a lock of its own, so that no start waits for
    /// another container's tables.
    stubs: Mutex<BTreeMap<u64, Arc<Mutex<Option<Running>>>>>,
}

/// A stub that serves a container.
struct Running {
    resolver: watch::Sender<Arc<Resolver>>,
    netns: Arc<File>,
    redirection: Redirection,
    task: JoinHandle<()>,
}

impl std::fmt::Debug for Resolvers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Resolvers").finish_non_exhaustive()
    }
}

impl Resolvers {
    /// Starts the thread. `socket` is the router's API socket.
    pub(crate) fn spawn(socket: &Path, docker: Docker) -> Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let resolvers = Self {
            runtime: runtime.handle().clone(),
            router: Arc::new(Router::new(socket, docker)),
            home: Arc::new(File::open(OWN_NETNS)?),
            stubs: Mutex::default(),
        };
        thread::Builder::new()
            .name("resolver".to_owned())
            .spawn(move || runtime.block_on(pending::<()>()))?;
        Ok(resolvers)
    }

    /// Notes whether the router has answered a heartbeat.
    pub(super) fn set_router_up(&self, is_up: bool) {
        self.router.set_up(is_up);
    }

    /// Sets up DNS in the namespace of this thread.
    pub(super) fn apply(&self, desired: &Resolver) -> Result<()> {
        let netns = File::open(OWN_NETNS)?;
        let slot = Arc::clone(
            lock(&self.stubs)
                .entry(netns.metadata()?.ino())
                .or_default(),
        );
        let mut running = lock(&slot);

        let tables = Tables::open();
        let mut resolver = desired.clone();
        resolver.has_servers = tables.remember_servers(desired.has_servers)?;
        match &*running {
            // A container that is being connected has said nothing of its other networks.
            Some(stub) if desired.is_restricted.is_none() => stub.resolver.send_modify(|known| {
                Arc::make_mut(known)
                    .addresses
                    .extend(desired.addresses.clone());
            }),
            Some(stub) if desired.is_enabled => {
                stub.resolver.send_replace(Arc::new(resolver.clone()));
            }
            Some(_) => running.take().into_iter().for_each(Running::end),
            None if desired.is_enabled => {
                *running = Some(self.start(netns, resolver.clone())?);
                tables.release_queries()?;
            }
            None => {}
        }
        match resolver.is_restricted {
            Some(is_restricted) => tables.confine(is_restricted && !resolver.has_servers),
            None => Ok(()),
        }
    }

    fn start(&self, netns: File, resolver: Resolver) -> Result<Running> {
        let listeners = Listeners::bind().context("cannot listen for DNS queries")?;
        let redirection = Redirection::create(listeners.addresses()?)?;
        let netns = Arc::new(netns);
        let (resolver, latest) = watch::channel(Arc::new(resolver));
        let stub = Stub {
            resolver: latest,
            router: Arc::clone(&self.router),
            turn: tokio::sync::Mutex::default(),
            netns: Arc::clone(&netns),
            home: Arc::clone(&self.home),
            mark: redirection.mark,
            idle: Mutex::default(),
        };
        Ok(Running {
            resolver,
            netns,
            redirection,
            task: self.runtime.spawn(stub.serve(listeners)),
        })
    }

    /// Ends the stubs that have no endpoint left which `is_connected`.
    pub(crate) fn retain(&self, is_connected: impl Fn(&str) -> bool) {
        self.end_unless(is_connected, Running::end);
    }

    /// Ends all stubs, because the plugin stops.
    pub(crate) fn stop(&self) {
        self.end_unless(|_| false, Running::suspend);
    }

    fn end_unless(&self, is_connected: impl Fn(&str) -> bool, end: fn(Running)) {
        let mut ended = Vec::new();
        lock(&self.stubs).retain(|_, slot| {
            // A slot that another thread has is being set up.
            let Some(running) = Arc::get_mut(slot) else {
                return true;
            };
            let running = running.get_mut().unwrap_or_else(PoisonError::into_inner);
            ended.extend(running.take_if(|stub| {
                let resolver = stub.resolver.borrow();
                !resolver.addresses.keys().any(|one| is_connected(one))
            }));
            running.is_some()
        });

        let threads = ended.len().min(CLOSERS);
        let ended = Mutex::new(ended);
        let next = || lock(&ended).pop();
        thread::scope(|scope| {
            for _ in 0..threads {
                scope.spawn(|| std::iter::from_fn(next).for_each(end));
            }
        });
    }
}

/// Opens Docker's resolver again in the namespace of this thread, whose container has left its last
/// Weft network.
pub(super) fn release() -> Result<()> {
    Tables::open().confine(false)
}

impl Running {
    /// Ends it, but first lets the container's queries wait for the plugin's next run.
    fn suspend(self) {
        let entered = setns(&*self.netns, CloneFlags::CLONE_NEWNET);
        let held = entered.map_err(Into::into);
        if let Err(error) = held.and_then(|()| Tables::open().hold_queries()) {
            let error = format!("{error:#}");
            tracing::debug!(error, "cannot hold a container's queries");
        }
        self.end();
    }

    /// Gives the container Docker's resolver back. Moves this thread into its namespace.
    fn end(self) {
        let entered = setns(&*self.netns, CloneFlags::CLONE_NEWNET);
        let removed = entered.map_err(Into::into);
        if let Err(error) = removed.and_then(|()| self.redirection.remove()) {
            let error = format!("{error:#}");
            tracing::warn!(error, "cannot give a container Docker's resolver back");
        }
        self.task.abort();
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
