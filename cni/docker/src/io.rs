//! Access to the operating system: the Docker, plugin and router sockets, and container interfaces.

pub(crate) mod docker;
pub(crate) mod host;
mod interface;
pub(crate) mod reconcile;
pub(crate) mod resolver;
pub(crate) mod server;
