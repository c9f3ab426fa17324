//! The I/O that the verbs need: the router, the pod's namespace, delegated plugins and pending
//! deletions. A pending deletion is one that the router has not confirmed, kept in a file for later
//! (`io/pending.rs`).
//!
//! The plugin uses `io::host::ThisHost`; tests have their own implementation.

use std::net::IpAddr;

use weft_api::{ApiError, CniAdd, PendingOperation, Request};

use crate::{call::Verb, error::Error, response::Response, result::CniResult};

/// The operations that a verb can perform on this host.
pub(crate) trait System {
    /// An open network namespace.
    type Namespace;

    /// Sends a request to the router.
    fn send(&mut self, request: &Request) -> Result<Response, ApiError>;

    /// Sleeps for one retry interval while the router is not running. Returns false once the
    /// timeout for router requests has expired.
    fn wait_for_router(&mut self) -> bool;

    /// Opens the network namespace of a pod. The host's own namespace is rejected.
    fn open(&mut self, netns: &str) -> Result<Self::Namespace, Error>;

    /// Asks the router to attach a namespace.
    fn send_add(&mut self, add: CniAdd, namespace: Self::Namespace) -> Result<Response, Error>;

    /// Runs a delegated plugin with this verb and the same configuration and environment.
    fn delegate(&mut self, plugin: &str, verb: Verb) -> Result<Option<CniResult>, Error>;

    /// Stores a pending deletion for the router to replay.
    fn store_pending(&mut self, operation: &PendingOperation) -> Result<(), Error>;

    /// Replays `operation` if it is stored as a pending deletion. Called before a pod is created
    /// again.
    fn replay_pending(&mut self, operation: &PendingOperation) -> Result<(), Error>;

    /// Whether the host has an interface of this name.
    fn host_has(&mut self, interface: &str) -> Result<bool, Error>;

    /// Reads the state of an interface in a namespace; `None` if it does not exist. The process
    /// stays in that namespace.
    fn inspect(
        &mut self,
        namespace: Self::Namespace,
        ifname: &str,
    ) -> Result<Option<InterfaceState>, Error>;
}

/// The state of an interface in a pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct InterfaceState {
    /// Whether the interface is administratively up.
    pub(crate) up: bool,
    /// The interface's MAC address.
    pub(crate) mac: String,
    /// The interface's IP addresses in CIDR notation.
    pub(crate) addresses: Vec<String>,
    /// All routes of the namespace.
    pub(crate) routes: Vec<KernelRoute>,
}

/// A route in a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KernelRoute {
    pub(crate) destination: IpAddr,
    pub(crate) prefix_len: u8,
    /// `0.0.0.0` or `::` for an on-link route.
    pub(crate) gateway: IpAddr,
}
