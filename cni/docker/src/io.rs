//! Access to the operating system: the Docker, plugin and router sockets, and container interfaces.

pub(crate) mod docker;
mod further;
pub(crate) mod heartbeat;
pub(crate) mod host;
mod interface;
pub(crate) mod reconcile;
mod resolver;
mod sandbox;
pub(crate) mod server;
#[expect(unsafe_code, reason = "a resource limit")]
pub(crate) mod sys;
