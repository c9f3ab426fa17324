//! The implementation of [`System`] for the host on which the plugin runs.

use std::{path::PathBuf, thread, time::Duration};

use weft_api::{
    ApiError, Client, CniAdd, Namespace, NetnsError, PendingOperation, Request, pending_directory,
};

use super::{delegate, inspect, pending};
use crate::{
    call::{Environment, NetConf, Verb},
    error::Error,
    response::Response,
    result::CniResult,
    system::{InterfaceState, System},
};

/// Total time allowed for all router requests of one verb. It is bounded because runtimes time out
/// plugin calls.
pub(crate) const ROUTER_TIMEOUT: Duration = Duration::from_secs(9);

/// Retry interval while the router is not running.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// How many times ADD polls for the socket of a router that is starting. Waiting is faster than
/// failing, because the kubelet retries a failed ADD only after ten seconds or more.
const START_RETRIES: u32 = 60;

/// The host this plugin runs on.
pub(crate) struct ThisHost {
    router: Client,
    socket: PathBuf,
    /// The value of `CNI_PATH`.
    path: Option<String>,
    /// The configuration as it was read from stdin.
    input: Vec<u8>,
}

impl ThisHost {
    /// Creates a client for the configured router. `input` is passed on to delegated plugins.
    pub(crate) fn new(conf: &NetConf, environment: &Environment, input: Vec<u8>) -> Self {
        Self {
            path: environment.path.clone(),
            input,
            ..Self::at(conf.socket(), ROUTER_TIMEOUT)
        }
    }

    /// Creates a client whose requests to the router at `socket` may take `timeout` in all.
    pub(crate) fn at(socket: &str, timeout: Duration) -> Self {
        Self {
            router: Client::new(socket).within(timeout),
            socket: socket.into(),
            path: None,
            input: Vec::new(),
        }
    }

    /// Waits a short while for a router that is starting.
    fn wait_for_start(&mut self) {
        // ADD uses the router's second socket, which accepts file descriptors.
        let socket = weft_api::attach_socket(&self.socket);
        for _ in 0..START_RETRIES {
            if socket.exists() {
                break;
            }
            let has_time = self.wait_for_router();
            if !has_time {
                break;
            }
        }
    }
}

impl System for ThisHost {
    type Namespace = Namespace;

    fn send(&mut self, request: &Request) -> Result<Response, ApiError> {
        self.router.call_as(request)
    }

    fn wait_for_router(&mut self) -> bool {
        #[expect(
            clippy::disallowed_methods,
            reason = "a socket that does not exist yet causes no event"
        )]
        thread::sleep(RETRY_INTERVAL);
        self.router.has_time()
    }

    fn open(&mut self, path: &str) -> Result<Namespace, Error> {
        let namespace = Namespace::open(path).map_err(netns_error)?;
        namespace.refuse_own().map_err(netns_error)?;
        Ok(namespace)
    }

    fn send_add(&mut self, add: CniAdd, namespace: Namespace) -> Result<Response, Error> {
        let descriptors = namespace.into_descriptors().map_err(netns_error)?;
        self.wait_for_start();
        let request = Request::CniAdd(Box::new(add));
        Ok(self.router.call_with_as(&request, &descriptors)?)
    }

    fn delegate(&mut self, plugin: &str, verb: Verb) -> Result<Option<CniResult>, Error> {
        delegate::run(plugin, self.path.as_deref(), verb, &self.input)
    }

    fn store_pending(&mut self, operation: &PendingOperation) -> Result<(), Error> {
        let failed = |error| {
            Error::try_again(format!(
                "cannot store a pending deletion next to {}: {error}",
                self.socket.display()
            ))
        };
        pending::store(&pending_directory(&self.socket), operation).map_err(failed)
    }

    fn replay_pending(&mut self, operation: &PendingOperation) -> Result<(), Error> {
        let directory = pending_directory(&self.socket);
        Ok(pending::replay(&directory, operation, &self.router)?)
    }

    fn host_has(&mut self, interface: &str) -> Result<bool, Error> {
        inspect::exists(interface)
            .map_err(|error| Error::rejected(format!("cannot look up {interface}: {error}")))
    }

    fn inspect(
        &mut self,
        namespace: Namespace,
        ifname: &str,
    ) -> Result<Option<InterfaceState>, Error> {
        let shown = namespace.path().display().to_string();
        inspect::enter(&namespace, ifname).map_err(|error| {
            Error::rejected(format!(
                "cannot inspect the network namespace {shown}: {error}"
            ))
        })
    }
}

/// Converts a namespace error to a CNI error that names `CNI_NETNS`, the variable that supplied the
/// path.
fn netns_error(error: NetnsError) -> Error {
    Error::environment(format!("CNI_NETNS: {error}"))
}
