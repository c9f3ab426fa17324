//! The driver's [`System`] on a real host: calls to the local router, with retries, and to Docker.

use std::hash::{BuildHasher as _, RandomState};
use std::ops::DerefMut;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use tokio::sync::Notify;
use weft_api::{ApiError, Client, DockerAttach, Request, Response, StoppedContainer};

use super::docker::Docker;
use super::netns::{self, Netns, interfaces};
use super::resolver::Resolvers;
use super::sandbox::Owner;
use super::store::Store;
use super::{further, interface};
use crate::driver::{System, is_transient};
use crate::networks::Network;
use crate::pool::PoolUse;
use crate::sandbox::Sandboxes;

/// Interval between retries of a request to the router.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The API clients of the local router and of Docker.
#[derive(Clone)]
pub(crate) struct Host {
    client: Client,
    docker: Docker,
    /// The ID of Docker's process, while one of its requests is handled.
    caller: Option<i32>,
    pools: Arc<Mutex<PoolUse>>,
    pub(crate) owner: Arc<Owner>,
    /// Notified when the router has restarted.
    pub(super) restarted: Arc<Notify>,
}

impl Host {
    pub(crate) fn new(socket: PathBuf, docker: Docker) -> anyhow::Result<Self> {
        let store = Arc::<Store>::default();
        let resolvers = Resolvers::spawn(&socket, docker.clone(), Arc::clone(&store))?;
        Ok(Self {
            owner: Arc::new(Owner::new(store, resolvers)),
            client: Client::new(socket),
            docker,
            caller: None,
            pools: Arc::default(),
            restarted: Arc::default(),
        })
    }

    pub(super) fn store(&self) -> &Store {
        &self.owner.store
    }

    pub(super) fn called_by(self, caller: Option<i32>) -> Self {
        Self { caller, ..self }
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
        let all = Netns::open(&self.paths(key))?.within(interfaces).ok()?;
        let of_docker = all.iter().filter(|interface| !further::is_ours(interface));
        let mut addresses = of_docker.flat_map(|interface| &interface.addresses);
        Some(addresses.any(|own| address.contains(own)))
    }

    fn provide_gateway_bridge(&self) {
        if let Err(error) = super::gateway::provide(&self.docker) {
            let error = format!("{error:#}");
            tracing::warn!(error, "cannot create docker_gwbridge");
        }
    }

    fn paths(&self, key: &str) -> Vec<PathBuf> {
        netns::paths(key, self.caller)
    }

    fn sandboxes<T>(&self, work: impl FnOnce(&mut Sandboxes, Instant) -> T) -> T {
        self.store().edit(work)
    }

    fn converge(&self, key: &str) -> Result<(), String> {
        self.owner.converge_now(Path::new(key))
    }

    fn random(&self) -> u64 {
        RandomState::new().hash_one(0)
    }

    fn pools(&self) -> impl DerefMut<Target = PoolUse> {
        self.pools.lock().unwrap_or_else(PoisonError::into_inner)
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
