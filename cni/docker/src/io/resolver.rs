//! Starts, updates and ends the stub resolver in a container's network namespace. `dns.rs` says
//! what it does.
//!
//! All stubs run on one thread, so that no scan delays a lookup.

mod router;
mod stub;
mod tables;

use std::path::Path;
use std::sync::{Arc, LazyLock, Mutex};
use std::thread;

use anyhow::{Context as _, Result};
use tokio::runtime::{Builder, Handle};
use tokio::sync::watch;
use tokio::task::JoinSet;
use weft_nftables::Session;

use super::docker::Docker;
use super::netns::Netns;
use super::store::Store;
use crate::dns::Resolver;
use router::Router;
use stub::{Listeners, Stub};
use tables::{Redirection, Tables};

/// What the stub resolvers of this host share.
pub(super) struct Resolvers {
    runtime: Handle,
    router: Arc<Router>,
    store: Arc<Store>,
    home: Arc<Netns>,
}

/// A stub that serves a container, until this is dropped.
pub(super) struct Running {
    resolver: watch::Sender<Arc<Resolver>>,
    netns: Arc<Netns>,
    redirection: Redirection,
    _task: JoinSet<()>,
}

impl Resolvers {
    /// Starts the thread. `socket` is the router's API socket.
    pub(super) fn spawn(socket: &Path, docker: Docker, store: Arc<Store>) -> Result<Self> {
        // No container's start should wait for this.
        LazyLock::force(&tables::MATCHES_SOCKETS);
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let router = Arc::new(Router::new(socket, docker));
        let resolvers = Self {
            runtime: runtime.handle().clone(),
            router: Arc::clone(&router),
            store,
            home: Arc::new(Netns::own()?),
        };
        thread::Builder::new()
            .name("resolver".to_owned())
            .spawn(move || runtime.block_on(router.follow_names()))?;
        Ok(resolvers)
    }

    /// Returns the runtime of the thread, which suits all tasks that never block.
    pub(super) fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// Returns the plugin's own network namespace.
    pub(super) fn home(&self) -> &Netns {
        &self.home
    }

    /// Notes whether the router has answered a heartbeat.
    pub(super) fn set_router_up(&self, is_up: bool) {
        self.router.set_up(is_up);
    }

    /// Converges the DNS of a container. This thread and `session` are in its namespace `netns`.
    pub(super) fn converge(
        &self,
        running: &mut Option<Running>,
        netns: &Arc<Netns>,
        desired: &Resolver,
        session: &Session,
    ) -> Result<()> {
        let tables = Tables(session);
        let is_on_weft = !desired.subnets.is_empty();
        let resolver = Resolver {
            has_servers: tables.remember_servers(desired.has_servers)?,
            ..desired.clone()
        };
        let is_confined = resolver
            .is_restricted
            .map(|is_restricted| is_on_weft && is_restricted && !resolver.has_servers);
        match running {
            Some(stub) if desired.is_enabled && is_on_weft => {
                stub.resolver.send_replace(Arc::new(resolver));
                stub.redirection.repair()?;
                tables.keep_hold()?;
            }
            None if desired.is_enabled && is_on_weft => {
                *running = Some(self.start(netns, resolver)?);
                tables.remove_hold()?;
                tables.keep_hold()?;
            }
            _ => {
                tables.remove_hold()?;
                running
                    .take()
                    .map_or(Ok(()), |stub| stub.redirection.remove())?;
            }
        }
        match is_confined {
            Some(is_confined) => tables.confine(is_confined),
            None if is_on_weft => Ok(()),
            None => tables.confine(false),
        }
    }

    fn start(&self, netns: &Arc<Netns>, resolver: Resolver) -> Result<Running> {
        let listeners = Listeners::bind().context("cannot listen for DNS queries")?;
        let redirection = Redirection::create(listeners.addresses()?)?;
        let (resolver, latest) = watch::channel(Arc::new(resolver));
        let stub = Stub {
            resolver: latest,
            router: Arc::clone(&self.router),
            store: Arc::clone(&self.store),
            memory: Mutex::default(),
            turn: tokio::sync::Mutex::default(),
            netns: Arc::clone(netns),
            home: Arc::clone(&self.home),
            mark: redirection.mark,
            idle: Mutex::default(),
        };
        let mut task = JoinSet::new();
        task.spawn_on(stub.serve(listeners), &self.runtime);
        Ok(Running {
            resolver,
            netns: Arc::clone(netns),
            redirection,
            _task: task,
        })
    }
}

impl Running {
    /// Ends it, but first lets the container's queries wait for the plugin's next run. Moves this
    /// thread into the container's namespace.
    pub(super) fn suspend(self) {
        let suspend = || {
            self.netns.enter()?;
            let held = Tables(&Session::open()).begin_hold();
            self.redirection.remove().and(held)
        };
        if let Err(error) = suspend() {
            let error = format!("{error:#}");
            tracing::warn!(error, "cannot give a container Docker's resolver back");
        }
    }
}
