//! The driver's [`System`] on a real host: calls to the local router, with retries, and to Docker.

use std::hash::{BuildHasher as _, RandomState};
use std::ops::DerefMut;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use weft_api::{ApiError, Client, DockerAttach, Request, Response, StoppedContainer};

use super::docker::Docker;
use super::interface;
use super::resolver::Resolvers;
use super::routing::{self, SharedTracker};
use super::sandbox::{self, Netns};
use crate::driver::{System, is_transient};
use crate::networks::Network;
use crate::pool::PoolUse;
use crate::routing::Tracker;
use crate::sandboxes::{Link, Sandboxes, Setup};

/// Interval between retries of a request to the router.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The API clients of the local router and of Docker.
#[derive(Clone, Debug)]
pub(crate) struct Host {
    client: Client,
    docker: Docker,
    /// The ID of Docker's process, while one of its requests is handled.
    caller: Option<i32>,
    sandboxes: Arc<Mutex<Sandboxes>>,
    pools: Arc<Mutex<PoolUse>>,
    pub(crate) resolvers: Arc<Resolvers>,
    pub(super) tracker: Arc<SharedTracker>,
}

impl Host {
    pub(crate) fn new(socket: PathBuf, docker: Docker) -> anyhow::Result<Self> {
        Ok(Self {
            resolvers: Arc::new(Resolvers::spawn(&socket, docker.clone())?),
            client: Client::new(socket),
            docker,
            caller: None,
            sandboxes: Arc::default(),
            pools: Arc::default(),
            tracker: Arc::default(),
        })
    }

    pub(super) fn called_by(self, caller: Option<i32>) -> Self {
        Self { caller, ..self }
    }

    /// Sets up the sandbox of a starting container, as soon as its namespace appears.
    fn set_up_later(&self, key: &str) {
        let setup = || self.sandboxes().setup(key);
        let is_wanted = || setup().is_some();
        let netns = Netns::wait(&sandbox::paths(key, self.caller), is_wanted);
        if let Some((netns, setup)) = netns.zip(setup())
            && let Err(error) = netns.apply(&setup, &self.resolvers)
        {
            let error = format!("{error:#}");
            tracing::warn!(key, error, "cannot set up a starting container; retrying");
        }
        self.track(|tracker, now| tracker.handle_changed(key, now));
    }

    /// Sends a request without blocking the thread.
    pub(crate) async fn call(&self, request: Request) -> Result<Response, ApiError> {
        let client = self.client.clone();
        let called = tokio::task::spawn_blocking(move || client.call(&request)).await;
        called.unwrap_or_else(|error| {
            Err(ApiError::failed(format!(
                "the request to the router was aborted: {error}"
            )))
        })
    }

    /// Retries a call while the router is down or reports a transient error, until `timeout` has
    /// passed.
    fn retry<T>(
        &self,
        timeout: Duration,
        call: impl Fn(&Client) -> Result<T, ApiError>,
    ) -> Result<T, ApiError> {
        let client = self.client.clone().within(timeout);
        let mut cause = None;
        loop {
            let error = match call(&client) {
                Err(error) if is_transient(&error) => error,
                result => return result,
            };
            if !client.has_time() {
                // The deadline has cut this attempt short, so its error may be a mere timeout.
                // Prefer that of the previous attempt.
                return Err(cause.unwrap_or(error));
            }
            cause = Some(error);
            #[expect(
                clippy::disallowed_methods,
                reason = "a socket that does not exist yet causes no event"
            )]
            thread::sleep(RETRY_INTERVAL);
        }
    }
}

impl System for Host {
    fn send(&self, request: &Request, timeout: Duration) -> Result<Response, ApiError> {
        self.retry(timeout, |client| client.call(request))
    }

    fn connect(
        &self,
        attach: &DockerAttach,
        name: &str,
        timeout: Duration,
    ) -> Result<Vec<IpNet>, ApiError> {
        self.retry(timeout, |client| interface::connect(client, attach, name))
    }

    fn starting(&self, stopped: Vec<StoppedContainer>) -> Vec<StoppedContainer> {
        // The driver runs on a blocking thread, so this does not stall the runtime.
        tokio::runtime::Handle::current().block_on(self.docker.starting(stopped))
    }

    fn network(&self, id: &str) -> Option<Network> {
        if !self.docker.is_serving() {
            return None;
        }
        let described = tokio::runtime::Handle::current().block_on(self.docker.network(id));
        described.ok().flatten()
    }

    fn has_subnet_of(&self, key: &str, address: IpNet) -> Option<bool> {
        let netns = Netns::open(&sandbox::paths(key, self.caller))?;
        netns.has_subnet_of(address).ok()
    }

    fn provide_gateway_bridge(&self) {
        if let Err(error) = super::gateway::provide(&self.docker) {
            let error = format!("{error:#}");
            tracing::warn!(error, "cannot create docker_gwbridge");
        }
    }

    fn make_room(&self, key: &str, link: &Link) -> Result<(), String> {
        let netns = Netns::open(&self.paths(key));
        let netns = netns.ok_or("the container's network namespace is gone")?;
        let vacated = netns.within(|| routing::vacate_main_table(link));
        vacated.map_err(|error| format!("{error:#}"))
    }

    fn paths(&self, key: &str) -> Vec<PathBuf> {
        sandbox::paths(key, self.caller)
    }

    fn track<T>(&self, work: impl FnOnce(&mut Tracker, Instant) -> T) -> T {
        self.tracker.with(work)
    }

    fn set_up(&self, key: &str, setup: &Setup) -> Result<(), String> {
        let netns = Netns::open(&sandbox::paths(key, self.caller));
        let netns = netns.ok_or("the container's network namespace is gone")?;
        netns
            .apply(setup, &self.resolvers)
            .map_err(|error| format!("{error:#}"))
    }

    fn set_up_later(&self, key: &str) -> Result<(), String> {
        let host = self.clone();
        let key = key.to_owned();
        let builder = thread::Builder::new().name("sandbox".to_owned());
        let started = builder.spawn(move || host.set_up_later(&key));
        started
            .map(drop)
            .map_err(|error| format!("cannot start a thread: {error}"))
    }

    fn random(&self) -> u64 {
        RandomState::new().hash_one(0)
    }

    fn pools(&self) -> impl DerefMut<Target = PoolUse> {
        self.pools.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn sandboxes(&self) -> impl DerefMut<Target = Sandboxes> {
        self.sandboxes
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_deadline_does_not_hide_what_the_router_has_said() {
        let host = Host::new(PathBuf::new(), Docker::new(PathBuf::new())).unwrap();
        let errors = std::cell::Cell::new(0);
        let result = host.retry::<()>(Duration::from_secs(1), |client| {
            let is_answered = errors.replace(errors.get() + 1) == 0 || client.has_time();
            Err(ApiError::not_now(if is_answered {
                "host2 is unreachable"
            } else {
                "timed out"
            }))
        });
        assert_eq!(result.unwrap_err().message, "host2 is unreachable");
    }
}
