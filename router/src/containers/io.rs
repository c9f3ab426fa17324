//! Attach requests that arrive by socket or by file, the resolver files of named network
//! namespaces, and IGMP and MLD.

pub mod attach;
pub(crate) mod detached;
pub mod resolver;
pub(crate) mod snooper;
mod spool;
