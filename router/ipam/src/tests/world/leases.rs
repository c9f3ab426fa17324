//! The router's part in the arbitration of leases: it lists its own, reads its peers', and acts on
//! the verdicts.

use std::net::Ipv4Addr;
use std::rc::Rc;
use std::time::Duration;

use super::{Command, Host, World, name};
use crate::Allocator;
use crate::arbiter::{Lease, LeaseList, Lessee, Presence, Timestamp};

impl World {
    /// Makes many calls at once, which the router handles in one pass. Returns their request
    /// numbers.
    pub(in crate::tests) fn allocate_many(&mut self, at: usize, count: usize) -> Vec<u64> {
        let (requests, deadline) = (
            Vec::from_iter((self.order + 1..).take(count)),
            self.now + Duration::from_secs(10),
        );
        self.order += count as u64;
        let call = |request: &u64| {
            (
                *request,
                Command::Allocate {
                    id: format!("c{request}"),
                    within: None,
                },
                deadline,
            )
        };
        self.hosts[at].waiting.extend(requests.iter().map(call));
        self.step(at);
        requests
    }

    /// Lists the allocator's leases in the host's record. Returns whether they have changed.
    pub(super) fn list_leases(&mut self, at: usize) -> bool {
        let Host {
            allocator,
            directory,
            arbiter,
            ..
        } = &mut self.hosts[at];
        let own = directory.get_mut(&at).unwrap();
        let leased = || {
            allocator
                .iter()
                .flat_map(Allocator::leases)
                .map(|(_, address)| address)
        };
        if leased().eq(own.leases.keys().copied()) {
            return false;
        }
        let new = Lease {
            since: Timestamp(self.order),
            lessee: Lessee::Container,
            has_yielded: false,
        };
        let lease = |address| (address, own.leases.get(&address).unwrap_or(&new).clone());
        own.leases = Rc::new(leased().map(lease).collect());
        arbiter.set(name(at), Presence::Reachable, LeaseList::clone(&own.leases));
        true
    }

    /// Passes the leases in the record of host `about` to the arbiter of host `at`.
    pub(super) fn read_leases(&mut self, at: usize, about: usize) {
        let Host {
            allocator: Some(allocator),
            directory,
            arbiter,
            reached,
            ..
        } = &mut self.hosts[at]
        else {
            return;
        };
        let Some(entry) = directory.get(&about).filter(|_| about != at) else {
            return;
        };
        if entry.published.is_err() {
            allocator.abandon(&Vec::from_iter(arbiter.listed_by(name(about))), self.now);
        }
        let theirs = entry
            .published
            .as_ref()
            .ok()
            .and_then(|entries| entries.summary.cluster);
        let is_split = theirs
            .zip(allocator.cluster())
            .is_some_and(|(theirs, ours)| theirs != ours);
        let leases = if is_split {
            LeaseList::new()
        } else {
            LeaseList::clone(&entry.leases)
        };
        arbiter.set(name(about), Presence::of(reached.contains(&about)), leases);
        self.follow_leases(at);
    }

    /// Passes the verdicts to the allocator. A container that loses its address is reported and
    /// ends.
    pub(super) fn follow_leases(&mut self, at: usize) {
        let Host {
            allocator: Some(allocator),
            arbiter,
            acknowledged,
            conflicts,
            ..
        } = &mut self.hosts[at]
        else {
            return;
        };
        let changed = arbiter.take_changed();
        allocator.follow_leases(arbiter, changed, self.now);
        let has_lost = |address: &Ipv4Addr| arbiter.winner(*address) != Some(name(at));
        let lost = arbiter.contested().filter(has_lost);
        let lost = lost.filter_map(|lost| allocator.leases().find(|(_, address)| *address == lost));
        for (id, address) in lost
            .map(|(id, address)| (id.to_owned(), address))
            .collect::<Vec<_>>()
        {
            allocator.release(&id, Some(address), self.now);
            acknowledged.remove(&(id.clone(), address));
            conflicts.push((id, address));
        }
    }
}
