//! How the allocator follows the leases that records list: it allocates none of those addresses,
//! and the ownership of each moves to the router that keeps it.
//!
//! Every router *lists* the addresses in use on its host in its gossip record. The *keeper* of an
//! address is the router whose lease wins (`arbiter.rs`). It may differ from the *owner*, to which
//! the ring assigns the address.

use std::net::Ipv4Addr;
use std::time::Instant;

use ipnet::Ipv4Net;
use weft_gossip::PeerName;

use super::{Allocator, LEASE_LIMIT};
use crate::IpamError;
use crate::arbiter::{Arbiter, Presence};
use crate::members::Member;
use crate::ownership::Ownership;
use crate::published::Goal;
use crate::queries::QUERY_LIMIT;

impl Allocator {
    /// Takes note of the arbiter's verdicts on the addresses in `changed`.
    ///
    /// A *cached* record was loaded from disk, and its router has not been heard since. An address
    /// that only such records list is *doubtful*: it has no keeper, and is allocated last. If this
    /// router owns it, its user has most likely released it since those records were saved.
    pub fn follow_leases(
        &mut self,
        arbiter: &Arbiter,
        changed: impl IntoIterator<Item = Ipv4Addr>,
        now: Instant,
    ) {
        let mut is_affected = false;
        for address in changed {
            if !self.config.range.contains(&address) {
                continue;
            }
            let claims = arbiter.claims(address);
            let is_listed = claims.clone().any(|claim| claim.peer != self.me);
            let is_doubtful = is_listed
                && claims
                    .clone()
                    .all(|claim| claim.presence == Presence::Cached);
            let keeper = arbiter
                .winner(address)
                .filter(|_| is_listed && !is_doubtful);
            is_affected |= self.pool.set_keeper(address.into(), keeper);
            is_affected |= self.pool.set_doubtful(address.into(), is_doubtful);
        }
        if is_affected {
            self.refresh_pool();
            self.due = now;
        }
    }

    /// Notes the addresses that a host used when it was removed. It may still be running, so they
    /// are allocated last.
    pub fn abandon(&mut self, addresses: &[Ipv4Addr], now: Instant) {
        if !addresses.is_empty() {
            for address in addresses {
                self.pool.abandon((*address).into());
            }
            self.refresh_pool();
            self.changes.may_save = true;
            self.due = now;
        }
    }

    /// Whether an unreachable router keeps or owns an address, so that a claim cannot succeed.
    pub fn is_out_of_reach(&self, address: Ipv4Addr) -> bool {
        let ring = self.ownership.as_ref().map(Ownership::ring);
        let owner = ring.and_then(|ring| ring.owner_of(address.into()));
        let keeper = self.pool.keeper(address.into());
        let mut routers = owner.into_iter().chain(keeper);
        routers.any(|router| {
            router != self.me && !self.members.get(router).is_some_and(Member::is_reachable)
        })
    }

    /// Chooses a free address of a subnet, or requests some from the other owners.
    pub(super) fn choose(&mut self, subnet: Ipv4Net, now: Instant) -> Result<u32, IpamError> {
        if let Some(address) = self.pool.next_free(subnet.into()) {
            return Ok(address);
        }
        let error = self.ask(Goal::Within(subnet), now);
        // Any free address that is left is doubtful or was used by a removed host, so it may be in
        // use. Take one only when no reachable owner has another to grant.
        if !self.queries.is_stalled(Goal::Within(subnet)) {
            return Err(error);
        }
        self.pool.last_resort(subnet.into()).ok_or(error)
    }

    /// Checks that this router owns an address and that no record lists it. Otherwise requests it
    /// from its owner.
    pub(super) fn obtain(&mut self, address: Ipv4Addr, now: Instant) -> Result<(), IpamError> {
        let number = address.into();
        match self.pool.keeper(number) {
            None if self.pool.can_give(number, self.me) => Ok(()),
            Some(keeper) if self.pool.owns(number) => Err(self.in_use(number, Some(keeper))),
            None | Some(_) => Err(self.ask(Goal::Exactly(number), now)),
        }
    }

    pub(super) fn in_use(&self, address: u32, user: Option<PeerName>) -> IpamError {
        let address = Ipv4Addr::from(address);
        let host = self.names(user.as_slice());
        IpamError::Refused(format!("{address} is in use by a container on {host}"))
    }

    pub(super) fn check_room(&self) -> Result<(), IpamError> {
        if self.pool.leases.count() < LEASE_LIMIT {
            return Ok(());
        }
        Err(IpamError::Refused(format!(
            "this host has {LEASE_LIMIT} leases, which is the limit: release some"
        )))
    }

    /// Claims the addresses that this router keeps from the routers that own them.
    pub(super) fn claim_unowned(&mut self, now: Instant) {
        let Some(ownership) = &self.ownership else {
            return;
        };
        // Leave room for the queries of new containers.
        for address in self.pool.unowned(self.me).take(QUERY_LIMIT / 2) {
            let goal = Goal::Exactly(address);
            self.queries
                .ask(goal, ownership, &self.members, &mut self.rng, now);
            self.queries.keep_open(goal, now);
        }
    }
}
