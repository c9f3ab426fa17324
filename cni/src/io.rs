//! Access to the operating system: environment, standard streams, namespaces, pending deletions and
//! delegated plugins.

mod delegate;
pub(crate) mod environment;
pub(crate) mod fault;
pub(crate) mod host;
mod inspect;
pub(crate) mod loopback;
mod pending;
pub(crate) mod stdio;
