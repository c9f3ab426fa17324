//! The settings, errors, status and saved state of the allocator.
//!
//! The *ring* maps each address to the router that owns it (`ring.rs`). *Ring bootstrap* is the
//! election that creates it (`election.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use serde::Serialize;
use weft_gossip::{ClusterId, PeerName};

use super::{consensus::Vote, ring::Segment};

/// The settings of the allocator.
#[derive(Clone, Debug)]
pub struct AllocatorConfig {
    /// The range of all container addresses.
    pub range: Ipv4Net,
    /// The number of routers, including this one, of which a majority founds a cluster. `None`
    /// counts this router and its configured peers, or all known routers if there are more.
    pub voters: Option<usize>,
}

/// Why an allocator call failed. A failed call leases no address.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum IpamError {
    /// There is no ring yet; retry the call.
    #[error("no addresses yet: {0}")]
    NotReady(Obstacle),
    /// The call is waiting for the event that the text describes. Retry the call. The message says
    /// "timed out" because it is meant for a caller that has stopped retrying.
    #[error("timed out waiting for {0}")]
    Waiting(String),
    /// All addresses of this subnet are in use.
    #[error("no free address left in {0}")]
    Exhausted(Ipv4Net),
    /// The requested address is already leased to another container ID on this host.
    #[error("{0} is in use by {1} on this host")]
    InUseHere(Ipv4Addr, String),
    /// The call cannot succeed; the text says why.
    #[error("{0}")]
    Refused(String),
}

/// Why a router has no ring. Routers are given by their nicknames.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Obstacle {
    /// A cluster exists or has existed, so this router founds none.
    #[error("no reachable peer has the address ring of this host's cluster")]
    NoRing,
    /// This peer does not vote, because it belongs to a cluster whose ring it lacks.
    #[error("no reachable peer has the address ring of the cluster of {0}")]
    PeerHasNoRing(String),
    /// This peer has the ring, but is unreachable or has not been synced with.
    #[error("waiting to join the existing ring of {0}")]
    AwaitsRing(String),
    /// A router has not reached its configured targets, which may belong to a cluster.
    #[error("{nickname} is waiting for {}", targets.join(" and "))]
    AwaitsTargets {
        /// The router, which may be this one.
        router: PeerName,
        /// Its nickname.
        nickname: String,
        /// The targets that have not answered.
        targets: Vec<String>,
    },
    /// Too few voters are reachable. Both numbers include this router.
    #[error(
        "{reachable} of {voters} expected peers are reachable, but ring bootstrap needs {}",
        voters / 2 + 1
    )]
    NoQuorum {
        /// The number of reachable voters.
        reachable: usize,
        /// The number of all voters.
        voters: usize,
    },
    /// The election is under way.
    #[error("the ring bootstrap has not reached consensus yet")]
    Undecided,
}

/// Why all or part of a [`Snapshot`] was discarded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RestoreError {
    /// This other router has saved the snapshot. Nothing is restored.
    #[error("the saved IPAM state belongs to peer {0}")]
    OtherPeer(PeerName),
    /// The ring is for another range. The leases are restored.
    #[error(
        "the saved ring is for the range {saved}, not {configured}; addresses in use were kept"
    )]
    OtherRange {
        /// The range in the snapshot.
        saved: Ipv4Net,
        /// The range of this run.
        configured: Ipv4Net,
    },
    /// The ring is invalid. The leases are restored.
    #[error("the saved IPAM ring is damaged")]
    Damaged,
}

/// Whether addresses can be allocated.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum IpamState {
    /// There is no ring, and none can be bootstrapped.
    Waiting(Obstacle),
    /// The ring exists, or can be bootstrapped as soon as an address is requested.
    Ready,
}

/// Address counts, as one router sees them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct IpamStatus {
    /// The number of addresses that this router owns.
    pub owned: u64,
    /// The number of addresses of the range that are in use on this host.
    pub used: u64,
    /// The number of addresses that each router owns.
    pub owners: BTreeMap<PeerName, u64>,
    /// The number of free addresses on this router and all reachable peers. The peers' counts are
    /// approximate.
    pub free: u64,
    /// The number of addresses that the ring gives to no router, or to one that has no record.
    pub unowned: u64,
}

/// The allocator state that must survive a crash. `weft report` shows it as JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Snapshot {
    /// The router that saved the snapshot.
    pub me: PeerName,
    /// The address range that was configured when the snapshot was saved.
    pub range: Ipv4Net,
    /// The cluster that the ring belongs to; `None` before ring bootstrap.
    pub cluster: Option<ClusterId>,
    /// Whether the router had a ring for another range, and has none for `range` yet.
    pub range_changed: bool,
    /// The ring segments, which give the owner of each address.
    pub ring: Vec<Segment>,
    /// This router's declaration: the segments that it owns, and the new owners of those that it
    /// has granted.
    pub declaration: Vec<Segment>,
    /// The addresses in use on this host, with their IDs.
    pub leases: Vec<(Ipv4Addr, String)>,
    /// The addresses that removed hosts used, which are allocated last.
    pub abandoned: Vec<Ipv4Addr>,
    /// This router's vote in the ring bootstrap.
    pub vote: Vote,
    /// The other routers known to vote in the ring bootstrap.
    pub voters: BTreeSet<PeerName>,
}
