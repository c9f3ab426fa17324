//! Address management: which peer owns which addresses, and which container gets one. There is no central store and no
//! leader, and no address is ever given out twice.
//!
//! All peers keep the same [`ring`], which says who owns each address of the range. An owner gives its addresses to
//! containers on its own host, and gives blocks of them to peers that need some. Nobody else may do so, which is why both
//! sides of a partition can go on with the addresses that they own.
//!
//! | file | content |
//! |---|---|
//! | [`contract`] | the inputs, outputs and status of the allocator |
//! | [`allocator`] | the state machine |
//! | [`ring`] | the owner of every address, and how two versions of that are merged |
//! | [`cluster`] | what happens when two different rings meet |
//! | [`consensus`] | how the peers agree on the first division of the range |
//! | [`space`], `leases` | the free addresses of this peer, and those in use on this host |
//! | `requests` | commands that wait |
//! | [`wire`] | the messages between peers, and the saved state |
//! | [`address`] | spans of addresses |
//!
//! Everything is saved before others hear of it: `Output::Persist` comes before each message or reply that depends on it.

pub mod address;
pub mod allocator;
pub mod cluster;
pub mod consensus;
pub mod contract;
mod leases;
mod released;
mod requests;
pub mod ring;
pub mod space;
#[cfg(test)]
mod tests;
pub mod wire;

pub use allocator::Allocator;
pub use contract::{
    AllocatorConfig, Command, Holder, InitMode, IpamError, IpamState, IpamStatus, Output, PeerKnowledge,
    Reply, RequestId,
};
pub use wire::Snapshot;
