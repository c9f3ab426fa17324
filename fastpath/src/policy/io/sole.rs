//! Follows containers whose Weft link is their only interface, without a scan of all containers.
//!
//! Such a *sole link* adds nothing to the result of a scan, so attaching or detaching it leaves the
//! last result valid. Whatever is not known to be that simple takes a scan.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use super::{InterfaceDiscovery, LOOPBACK, addresses};
use crate::link::io::observe::Seen;

/// How long a new container is watched for further interfaces, which its runtime may add without a
/// notification on the host.
const SETTLING: Duration = Duration::from_secs(1);

/// What the last scan has found, and the sole links that have come and gone since.
#[derive(Debug, Default)]
pub(super) struct SoleLinks {
    /// The nsid of each sole link, by its index.
    pub(super) links: BTreeMap<u32, i32>,
    /// Every namespace that has a veth on this host.
    pub(super) linked: BTreeSet<i32>,
    /// Whether the addresses inside all containers have been read.
    pub(super) has_looked_inside: bool,
    /// The indexes of those that this router has deleted.
    pub(super) deleted: BTreeSet<u32>,
    /// The new ones, each with the time until which it is watched.
    pub(super) settling: BTreeMap<u32, (Seen, Instant)>,
}

impl InterfaceDiscovery {
    /// Whether the result of the last scan still holds with this container link. The addresses in
    /// the container are read only if `inside` is true.
    pub(crate) async fn accounts_for(&mut self, link: Seen, inside: bool) -> bool {
        let Some(namespace) = link.namespace else {
            return false;
        };
        if let Some(known) = self.sole.links.get(&link.index) {
            return *known == namespace;
        }
        if self.sole.linked.contains(&namespace) || inside && !self.is_alone(link).await {
            return false;
        }
        self.namespaces.insert(namespace);
        self.sole.linked.insert(namespace);
        self.sole.links.insert(link.index, namespace);
        self.sole.has_looked_inside &= inside;
        if inside {
            let until = Instant::now() + SETTLING;
            self.sole.settling.insert(link.index, (link, until));
        }
        true
    }

    /// Notes that this router has deleted a container link.
    pub(crate) fn forget(&mut self, index: u32) {
        if let Some(namespace) = self.sole.links.remove(&index) {
            self.namespaces.remove(&namespace);
            self.sole.linked.remove(&namespace);
            self.sole.settling.remove(&index);
            self.sole.deleted.insert(index);
        }
    }

    /// Whether the result of the last scan still holds without this interface.
    pub(crate) fn has_forgotten(&self, index: u32) -> bool {
        self.sole.deleted.contains(&index)
    }

    /// Whether the last result covers the addresses inside all containers.
    pub fn has_looked_inside(&self) -> bool {
        self.sole.has_looked_inside
    }

    /// Looks into the new containers again, and makes a scan due if one has another interface.
    pub async fn watch_new_containers(&mut self) {
        let now = Instant::now();
        for (index, (link, until)) in std::mem::take(&mut self.sole.settling) {
            if !self.is_alone(link).await {
                self.is_due = true;
            } else if now < until {
                self.sole.settling.insert(index, (link, until));
            }
        }
    }

    /// Whether no interface in the container has an address, except loopback and this link's end.
    async fn is_alone(&self, link: Seen) -> bool {
        let is_expected = |index: &u32| *index == LOOPBACK || Some(*index) == link.below;
        let found = addresses(&self.kernel, link.namespace).await;
        found.is_ok_and(|found| found.keys().all(is_expected))
    }
}
