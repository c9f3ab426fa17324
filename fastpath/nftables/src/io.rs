//! The netlink sockets: the only place where this crate talks to the kernel.

pub(crate) mod revisions;
pub(crate) mod socket;

use std::sync::RwLock;

/// Each deletion of conntrack entries shares this lock, and the replacement of one takes it alone.
pub(crate) static DELETING: RwLock<()> = RwLock::new(());
