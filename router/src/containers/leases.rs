//! The leases that this router lists in its record: every address in use on this host, with its
//! age.
//!
//! ```text
//!  attachments, bridge addresses, allocations ──► leases ──► our record ──► every arbiter
//!                        ▲                                                        │
//!                        └──── disconnect, reconnect, replace ◄──── verdicts ◄────┘
//! ```
//!
//! Each router's arbiter (`router/ipam/src/arbiter.rs`) compares the leases of an address, and the
//! oldest wins. The loser *yields*: a container is disconnected, and a bridge address is replaced.
//! An *external* lease belongs to neither: it comes from `weft ipam` or from `weft-ipam`.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use weft_ipam::arbiter::{Lease, LeaseList, Lessee, Timestamp};

use super::Containers;
use super::host::EXPOSE_ID;
use super::snat::SNAT_ID;
use crate::peers::Peers;
use crate::peers::addresses::Addresses;

/// The maximum total size, in bytes, of the IDs of external leases in the record. Thousands of
/// typical IDs fit. Further leases are listed without their ID.
const ID_BUDGET: usize = 256 << 10;

/// How long a bridge address must have lost before it is given up, which cannot be undone. When a
/// partition heals, the winner's record may be stale for a gossip round.
const CONFIRMED_AFTER: Duration = Duration::from_secs(2);

/// How long to wait instead if the winner's record still claims a part of the ring that has passed
/// to another router. Anti-entropy then has several rounds to refresh that record.
const CONFIRMED_AFTER_IF_OUTDATED: Duration = Duration::from_secs(30);

/// How long a bridge address stays listed after it was given up, so that the winner learns of the
/// duplicate too. It is also the pause between attempts to replace it while the range is full.
pub(super) const RETIRED_FOR: Duration = Duration::from_secs(10);

/// Converts the monotonic time to the Unix time, with which leases are dated.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WallClock {
    pub(crate) unix_time: Duration,
    pub(crate) read_at: Instant,
}

impl WallClock {
    pub(super) fn at(self, now: Instant) -> Timestamp {
        let time = self.unix_time + now.saturating_duration_since(self.read_at);
        Timestamp(u64::try_from(time.as_millis()).unwrap_or(u64::MAX))
    }
}

impl Containers {
    /// Lists the addresses in use in our record, and acts on the arbiter's verdicts.
    /// `has_allocated` tells whether the allocator's leases may have changed.
    pub(crate) fn update_leases(&mut self, has_allocated: bool, peers: &mut Peers, now: Instant) {
        self.snat.retry_at.take_if(|at| *at <= now);
        let retired_count = self.retired.len();
        self.retired.retain(|_, (_, until)| now < *until);
        let has_expired = self.retired.len() != retired_count;
        if has_allocated || has_expired || self.changes.any {
            self.list_leases(peers, now);
        }

        let has_verdicts = self.follow_verdicts(peers, now);
        let has_new_address = self.replace_bridge_address(&mut peers.addresses, now);
        if has_verdicts || has_new_address {
            self.changes.any = true;
            self.list_leases(peers, now);
        }

        self.duplicates.update(&peers.network, self.settings.me);
        peers.addresses.follow_leases(&mut peers.network, now);
    }

    /// Returns when [`Self::update_leases`] next has work to do.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let confirmations = self.losing.values().map(|wait| wait.end);
        self.retired
            .values()
            .map(|(_, until)| *until)
            .chain(confirmations)
            .chain(self.retry_replacement_at)
            .chain(self.snat.retry_at)
            .min()
    }

    /// Returns `now` on the clock that dates leases.
    pub(crate) fn unix_time(&self, now: Instant) -> Timestamp {
        self.clock.at(now)
    }

    /// Returns the time at which an address was leased, which is `now` unless it is listed already.
    pub(super) fn leased_at(&self, address: Ipv4Addr, now: Instant) -> Timestamp {
        self.host
            .listed
            .get(&address)
            .map_or(self.clock.at(now), |lease| lease.since)
    }

    /// Returns a lease for every address that is in use on this host.
    fn current_leases(&self, addresses: &Addresses, now: Instant) -> LeaseList {
        // The allocator knows only IDs. The bridge and the attachments overwrite its entries, so
        // the rest are external.
        let mut in_use = BTreeMap::new();
        for (id, address) in addresses.leases() {
            let lessee = match id {
                EXPOSE_ID | SNAT_ID => Lessee::Bridge,
                _ => Lessee::External(Some(id.to_owned())),
            };
            in_use.insert(address, (lessee, None));
        }
        for net in &self.host.exposed {
            in_use.insert(net.addr(), (Lessee::Bridge, None));
        }
        for attachment in self.iter() {
            for net in &attachment.addresses {
                in_use.insert(net.addr(), (Lessee::Container, Some(attachment.since)));
            }
        }

        let mut leases = LeaseList::new();
        let mut id_bytes = 0;
        for (address, (mut lessee, since)) in in_use {
            if let Lessee::External(id) = &mut lessee {
                id_bytes += id.as_ref().map_or(0, String::len);
                if id_bytes > ID_BUDGET {
                    *id = None;
                }
            }
            let listed = self.host.listed.get(&address);
            let lease = Lease {
                since: since.unwrap_or_else(|| self.leased_at(address, now)),
                lessee,
                has_yielded: listed.is_some_and(|lease| lease.has_yielded),
            };
            leases.insert(address, lease);
        }
        leases
    }

    /// Updates the leases in our record, and the conflicts of each attachment.
    fn list_leases(&mut self, peers: &mut Peers, now: Instant) {
        self.host.listed = self.current_leases(&peers.addresses, now);
        let listed = &self.host.listed;
        self.unconfirmed
            .retain(|address| listed.contains_key(address));
        for attachment in self.attachments.values_mut() {
            let addresses = attachment.addresses.iter().map(ipnet::Ipv4Net::addr);
            let has_yielded =
                |address: &Ipv4Addr| listed.get(address).is_some_and(|lease| lease.has_yielded);
            let conflicts = Vec::from_iter(addresses.filter(has_yielded));
            if attachment.conflicts != conflicts {
                Arc::make_mut(attachment).conflicts = conflicts;
            }
        }

        let retired = self
            .retired
            .iter()
            .map(|(address, (lease, _))| (*address, lease.clone()));
        peers
            .network
            .set_leases(retired.chain(listed.clone()).collect(), now);
    }

    /// Marks the leases that have lost, and those that have no rival any more. Returns whether any
    /// has changed.
    fn follow_verdicts(&mut self, peers: &mut Peers, now: Instant) -> bool {
        let network = &peers.network;
        let mut has_changed = false;
        let was_losing = std::mem::take(&mut self.losing);
        // An address stays contested while a lease of it has yielded, even if the rival is gone.
        for address in network.arbiter().contested() {
            let Some(lease) = self.host.listed.get_mut(&address) else {
                continue;
            };
            let winner = network.arbiter().winner(address);
            let has_lost = winner != Some(self.settings.me);
            if lease.has_yielded == has_lost {
                continue;
            }
            // Right after a start, the winner's record may simply be missing.
            if !has_lost && network.is_catching_up() {
                continue;
            }

            // A container can be connected again, but a bridge address is given up for good.
            let is_final = lease.lessee == Lessee::Bridge && has_lost;
            let is_outdated =
                winner.is_some_and(|winner| peers.addresses.has_outdated_claim(winner, address));
            let since = was_losing.get(&address).map_or(now, |wait| wait.start);
            let delay = if is_outdated {
                CONFIRMED_AFTER_IF_OUTDATED
            } else {
                CONFIRMED_AFTER
            };
            let confirmed_at = since + delay;
            if is_final && now < confirmed_at {
                self.losing.insert(address, since..confirmed_at);
                continue;
            }

            lease.has_yielded = has_lost;
            has_changed = true;
            if is_final {
                self.retired
                    .insert(address, (lease.clone(), now + RETIRED_FOR));
                self.give_up_bridge_address(address, &mut peers.addresses, now);
            }
        }
        has_changed
    }

    /// Removes an address from the bridge. [`Self::replace_bridge_address`] then allocates another
    /// one.
    fn give_up_bridge_address(
        &mut self,
        address: Ipv4Addr,
        addresses: &mut Addresses,
        now: Instant,
    ) {
        if self.snat.address() == Some(address) {
            self.release_snat_address(addresses, now);
            return;
        }
        let subnet = self
            .host
            .exposed
            .iter()
            .find(|net| net.addr() == address)
            .copied();
        for attachment in self.attachments.values_mut() {
            if !attachment.has_gateway {
                continue;
            }
            let Some(first) = attachment.addresses.first() else {
                continue;
            };
            // The gateway is not stored, so this repeats the choice of `AttachRequest::link`.
            if self.host.address_in(*first).or(self.host.gateway()) == Some(address) {
                let attachment = Arc::make_mut(attachment);
                attachment.has_gateway = false;
                attachment.has_lost_gateway = true;
            }
        }

        self.host.exposed.retain(|net| net.addr() != address);
        let is_in_range = self
            .settings
            .range
            .is_some_and(|range| range.contains(&address));
        if is_in_range {
            self.host.to_replace.extend(subnet);
        }
        addresses.release(EXPOSE_ID, Some(address), now);
    }

    /// Allocates a bridge address in the subnet of one that was given up. Returns whether it has
    /// succeeded. If no address is free here, the allocator requests some, and a later call tries
    /// again.
    fn replace_bridge_address(&mut self, addresses: &mut Addresses, now: Instant) -> bool {
        // This comes before any return, because a deadline in the past would wake the router
        // forever.
        self.retry_replacement_at.take_if(|at| *at <= now);
        let Some(lost) = self.host.to_replace.last().copied() else {
            return false;
        };
        if self.retry_replacement_at.is_some() {
            return false;
        }
        // This fails if IPAM is off, or if this router is a clone of another.
        let Ok(allocator) = addresses.allocator() else {
            return false;
        };

        let subnet = lost.trunc();
        let is_in_range = self
            .settings
            .range
            .is_some_and(|range| range.contains(&subnet));
        let within = is_in_range.then_some(subnet);
        let address = match allocator.allocate(EXPOSE_ID, within, now) {
            Ok(address) => address,
            Err(error) => {
                // Each attempt in a full range queries all routers that own addresses, so back off.
                let is_full = matches!(error, weft_ipam::IpamError::Exhausted(_));
                self.retry_replacement_at = is_full.then_some(now + RETIRED_FOR);
                return false;
            }
        };

        tracing::warn!(lost = %lost.addr(), %address, "the bridge has a new address");
        self.host.to_replace.pop();
        // If the bridge has another address in the subnet, `allocate` has returned that one.
        if !self.host.has(address.into()) {
            self.host
                .exposed
                .extend(ipnet::Ipv4Net::new(address, lost.prefix_len()));
        }
        let stranded = self
            .connected()
            .filter(|one| one.has_lost_gateway && one.lacks_default_route());
        self.changes.need_route = stranded.map(|one| one.key.clone()).collect();
        true
    }

    /// Corrects the state with the last record of a run that the state file does not know, because
    /// the file was lost or is older. The kernel already accounts for containers, but it knows
    /// neither external leases nor the age of a bridge address.
    pub(crate) fn recover_leases(
        &mut self,
        former: &LeaseList,
        addresses: &mut Addresses,
        now: Instant,
    ) {
        // End the saved leases that the later run no longer had.
        for address in std::mem::take(&mut self.unconfirmed) {
            let Some(lease) = self.host.listed.get(&address) else {
                continue;
            };
            let is_ended = former
                .get(&address)
                .is_none_or(|later| later.since > lease.since);
            match lease.lessee {
                Lessee::Bridge if is_ended => self.give_up_bridge_address(address, addresses, now),
                Lessee::External(_) if is_ended => {
                    let id = addresses
                        .leases()
                        .find(|(_, held)| *held == address)
                        .map(|(id, _)| id.to_owned());
                    if let Some(id) = id {
                        addresses.release(&id, Some(address), now);
                    }
                }
                Lessee::Bridge | Lessee::External(_) | Lessee::Container => continue,
            }
            self.host.listed.remove(&address);
        }

        // Take the external leases that the state lacks, and the ages of the bridge addresses.
        for (address, lease) in former {
            match (&lease.lessee, self.host.listed.contains_key(address)) {
                (Lessee::External(id), false) => {
                    let id = id.clone().unwrap_or_else(|| format!("recovered-{address}"));
                    tracing::warn!(
                        id,
                        %address,
                        "recovered a lease that is missing from the saved state"
                    );
                    addresses.adopt(&id, *address, now);
                }
                (Lessee::Bridge, _) if self.host.has((*address).into()) => {}
                _ => continue,
            }
            self.host.listed.insert(
                *address,
                Lease {
                    has_yielded: false,
                    ..lease.clone()
                },
            );
        }
        self.changes.any = true;
    }
}
