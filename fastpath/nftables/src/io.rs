//! The netlink sockets: the only place where this crate talks to the kernel.

pub(crate) mod revisions;
pub(crate) mod socket;
