//! The other routers' allocators: the entries that each has published, and whether it is reachable.

use std::collections::BTreeMap;
use std::time::Instant;

use ipnet::Ipv4Net;
use weft_gossip::{ClusterId, PeerName};

use super::{published::AllocatorEntries, ring::Segment};

/// Another router that has an allocator.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Member {
    /// The router's human-readable name.
    pub nickname: String,
    /// Whether the router has the cluster secret, so that some changes of ownership are accepted
    /// from its record alone (`Ownership::is_credible`).
    pub is_admin: bool,
    /// Since when the router has been continuously reachable; `None` if it is unreachable.
    pub reachable_since: Option<Instant>,
    /// The IPAM entries in the router's record.
    pub entries: AllocatorEntries,
}

impl Member {
    pub(super) fn is_reachable(&self) -> bool {
        self.reachable_since.is_some()
    }

    /// Whether the router's record has exactly this assignment for all addresses of the segment.
    pub(super) fn publishes(&self, segment: &Segment) -> bool {
        let agrees = |theirs: &Segment| {
            theirs.assignment == segment.assignment && theirs.span.covers(segment.span)
        };
        self.segments().any(agrees)
    }

    /// The segments that the router publishes.
    pub(super) fn segments(&self) -> impl Iterator<Item = &Segment> {
        self.entries.segments.iter()
    }

    /// Whether the router has the ring of this cluster.
    pub(super) fn is_of(&self, cluster: ClusterId) -> bool {
        self.entries.summary.cluster == Some(cluster)
    }
}

/// The IPAM state of all other routers that run an allocator.
#[derive(Clone, Debug)]
pub(super) struct Members {
    range: Ipv4Net,
    all: BTreeMap<PeerName, Member>,
}

impl Members {
    pub(super) fn new(range: Ipv4Net) -> Self {
        Self {
            range,
            all: BTreeMap::new(),
        }
    }

    /// Replaces the state of a router. Returns whether it changed.
    pub(super) fn set(&mut self, name: PeerName, mut member: Option<Member>) -> bool {
        let before = self.all.remove(&name);
        // A router that stays reachable keeps the time at which it first was.
        if let Some(member) = &mut member
            && let Some(before) = &before
            && member.is_reachable()
            && before.is_reachable()
        {
            member.reachable_since = before.reachable_since;
        }

        let changed = before != member;
        if let Some(member) = member {
            self.all.insert(name, member);
        }
        changed
    }

    /// Looks up a member by name; `None` if it is unknown or is configured with a different address
    /// range.
    pub(super) fn get(&self, name: PeerName) -> Option<&Member> {
        self.all
            .get(&name)
            .filter(|member| member.entries.summary.range == self.range)
    }

    /// All members that are configured with the same address range as this router.
    pub(super) fn iter(&self) -> impl Iterator<Item = (PeerName, &Member)> + Clone {
        let ours = self
            .all
            .iter()
            .filter(|(_, member)| member.entries.summary.range == self.range);
        ours.map(|(name, member)| (*name, member))
    }

    pub(super) fn reachable(&self) -> impl Iterator<Item = (PeerName, &Member)> + Clone {
        self.iter().filter(|(_, member)| member.is_reachable())
    }

    /// The members of a cluster, reachable or not.
    pub(super) fn all_in(
        &self,
        cluster: ClusterId,
    ) -> impl Iterator<Item = (PeerName, &Member)> + Clone {
        self.iter().filter(move |(_, member)| member.is_of(cluster))
    }

    /// The reachable members of a cluster.
    pub(super) fn reachable_in(
        &self,
        cluster: ClusterId,
    ) -> impl Iterator<Item = (PeerName, &Member)> + Clone {
        self.reachable()
            .filter(move |(_, member)| member.is_of(cluster))
    }

    /// The members that are configured with a different address range than this router.
    pub(super) fn with_other_range(&self) -> impl Iterator<Item = (PeerName, &Member)> {
        let others = self
            .all
            .iter()
            .filter(|(_, member)| member.entries.summary.range != self.range);
        others.map(|(name, member)| (*name, member))
    }

    /// Whether a router is known to have another address range or another cluster, so that it does
    /// not use our ring. While a range is being widened, both ranges share the ring.
    pub(super) fn is_foreign(&self, name: PeerName, cluster: ClusterId) -> bool {
        // A router without a record may still use our ring, so an heir must wait for it.
        let Some(member) = self.all.get(&name) else {
            return false;
        };
        let summary = &member.entries.summary;
        if summary.cluster.is_none() {
            return summary.range != self.range;
        }
        let is_nested = summary.range.contains(&self.range) || self.range.contains(&summary.range);
        !is_nested || !member.is_of(cluster)
    }

    pub(super) fn nickname(&self, name: PeerName) -> Option<&str> {
        self.all.get(&name).map(|member| member.nickname.as_str())
    }
}
