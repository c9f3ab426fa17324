//! Access to the operating system: the API server, the router's process and socket, and the state
//! files.

pub(crate) mod admin_policies;
pub(crate) mod api_server;
pub(crate) mod cluster;
mod cluster_policies;
pub(crate) mod error_log;
pub(crate) mod files;
mod handover;
pub(crate) mod launcher;
pub(crate) mod list_watch;
pub(crate) mod other_network;
pub(crate) mod pod_directory;
mod pod_object;
pub(crate) mod policies;
pub(crate) mod probe;
pub(crate) mod range;
pub(crate) mod room;
pub(crate) mod router;
mod scheduled_pod;
pub(crate) mod services;
pub(crate) mod supervisor;
pub(crate) mod watch_cache;
