//! The API server, its unix socket, and the connection-limiting listener that all of the router's
//! servers use.

pub mod limit;
pub mod server;
pub mod socket;
