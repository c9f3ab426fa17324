//! Access to the operating system: the Docker, plugin and router sockets, and container interfaces.

pub(crate) mod docker;
mod further;
mod gateway;
pub(crate) mod heartbeat;
pub(crate) mod host;
mod interface;
pub(crate) mod members;
mod netlink;
mod netns;
pub(crate) mod reconcile;
mod resolver;
mod routing;
mod sandbox;
pub(crate) mod server;
mod store;
#[expect(unsafe_code, reason = "a resource limit")]
pub(crate) mod sys;
