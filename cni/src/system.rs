//! The interface between the verbs and the system: the router, the pod's namespace, other plugins and notes.
//!
//! The plugin uses `io::host::ThisHost`; tests have their own implementation.

use std::net::IpAddr;

use weft_api::{ApiError, CniAdd, CniNote, Request, Response};

use crate::{call::Verb, error::Error, result::CniResult};

/// What a verb can do on this host.
pub(crate) trait System {
    /// An open network namespace.
    type Namespace;

    /// Sends a request to the router.
    fn ask(&mut self, request: &Request) -> Result<Response, ApiError>;

    /// Waits a moment for a router that does not run. Returns false when no time is left for the verb.
    fn wait_for_router(&mut self) -> bool;

    /// Opens the network namespace of a pod. The namespace of the host is refused.
    fn open(&mut self, netns: &str) -> Result<Self::Namespace, Error>;

    /// Asks the router to connect a namespace.
    fn send_add(&mut self, add: CniAdd, namespace: Self::Namespace) -> Result<Response, Error>;

    /// Runs another plugin with the same configuration and environment but another verb.
    fn delegate(&mut self, plugin: &str, verb: Verb) -> Result<Option<CniResult>, Error>;

    /// Stores a deletion for a router that does not run.
    fn store_note(&mut self, note: &CniNote) -> Result<(), Error>;

    /// Carries out a stored deletion, if there is one, before the same pod is created again.
    fn carry_out_note(&mut self, note: &CniNote) -> Result<(), Error>;

    /// The names of the interfaces on the host.
    fn host_interfaces(&mut self) -> Result<Vec<String>, Error>;

    /// An interface in a namespace; `None` if it does not exist.
    fn inside(&mut self, namespace: Self::Namespace, ifname: &str) -> Result<Option<Inside>, Error>;
}

/// An interface in a pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Inside {
    /// Whether it is administratively up.
    pub(crate) up: bool,
    /// Its MAC address.
    pub(crate) mac: String,
    /// Its addresses with their prefix lengths.
    pub(crate) addresses: Vec<String>,
    /// All routes: destination, prefix length and gateway (`0.0.0.0` or `::` if there is none).
    pub(crate) routes: Vec<(IpAddr, u8, IpAddr)>,
}
