//! Access to the operating system: the API server, the router's socket and the state files.

pub(crate) mod api_server;
pub(crate) mod cluster;
pub(crate) mod error_log;
pub(crate) mod files;
mod pod_object;
pub(crate) mod policies;
pub(crate) mod range;
pub(crate) mod router;
pub(crate) mod services;
pub(crate) mod watch_cache;
