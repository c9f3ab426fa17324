//! IP address management (IPAM) without a central store or a leader.
//!
//! # Guarantee
//!
//! A router allocates only addresses that it owns and that no record it knows lists, so crashes and
//! partitions alone never cause a duplicate. A duplicate needs a host that was removed while it
//! ran, or one whose state was lost, rolled back or cloned. As soon as the two hosts hear each
//! other, the older lease keeps the address, the younger is disconnected, and both hosts report it.
//!
//! A removed host that starts again counts as one that ran. So does a removed host that has granted
//! addresses to a router of which no other has heard. `tests/model.rs` checks the guarantee.
//!
//! # Design
//!
//! The [`ring`] divides the address range among the routers. A router allocates only addresses that
//! it owns, and only an owner grants addresses to another router, so both sides of a partition can
//! keep allocating.
//!
//! [`Allocator`] is a sans-IO state machine that sends no messages. The caller saves its
//! [`Snapshot`], then publishes its entries in the router's gossip record, and passes in the
//! entries of the other routers.
//!
//! | file | content |
//! |---|---|
//! | `allocator` | the API, and the order in which the modules below run |
//! | [`published`], `members` | the record entries of this allocator, and those of its peers |
//! | `election`, `consensus` | ring bootstrap, which founds a cluster |
//! | `ownership`, [`ring`] | the owner of every address, computed from the records |
//! | [`arbiter`] | the leases that the records list, and which of two keeps an address |
//! | `queries`, `sharing` | grants from one owner to another, on request and proactively |
//! | `heirs` | who inherits the addresses of a router that has left or was removed |
//! | `pool`, [`space`] | the free addresses of this router |
//! | `leases`, `released` | the addresses in use on this host, and those recently released |
//!
//! # Example
//!
//! A single router bootstraps the ring and allocates an address, in virtual time.
//!
//! ```
//! use std::time::Instant;
//!
//! use weft_gossip::PeerName;
//! use weft_ipam::{Allocator, AllocatorConfig, IpamError};
//!
//! let range = "10.32.0.0/24".parse()?;
//! let config = AllocatorConfig { range, voters: Some(1) };
//! let mut now = Instant::now();
//! let mut allocator = Allocator::new(config, PeerName::from_u64(1), "host1".into(), 0, now);
//!
//! let address = loop {
//!     match allocator.allocate("web", None, now) {
//!         Err(IpamError::NotReady(_) | IpamError::Waiting(_)) => {
//!             now = now.max(allocator.poll_timeout());
//!             allocator.advance(now);
//!         }
//!         result => break result?,
//!     }
//! };
//! assert!(range.contains(&address));
//! assert_eq!(allocator.allocate("web", None, now)?, address, "allocation is idempotent");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

pub mod address;
mod allocator;
pub mod arbiter;
mod consensus;
mod contract;
mod election;
mod heirs;
mod leases;
mod members;
mod ownership;
mod pool;
pub mod published;
mod queries;
mod released;
pub mod ring;
mod schema;
mod sharing;
pub mod space;
#[cfg(test)]
mod tests;

pub use allocator::Allocator;
pub use contract::{
    AllocatorConfig, IpamError, IpamState, IpamStatus, Obstacle, RestoreError, Snapshot,
};
pub use members::Member;
pub use pool::static_block;
pub use published::AllocatorEntries;
