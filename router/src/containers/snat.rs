//! The host's *SNAT address*: a second address on the bridge, which is the source of containers
//! that a VIP forwards to other hosts (`vip/desired.rs`). Only a VIP's candidates have one.

use std::net::Ipv4Addr;
use std::time::Instant;

use weft_ipam::IpamError;

use super::Containers;
use super::leases::RETIRED_FOR;
use crate::peers::addresses::Addresses;

/// The allocation id of the address. The allocator saves it, like any lease.
pub(super) const SNAT_ID: &str = "/snat";

/// The SNAT address, or the search for one.
#[derive(Debug)]
pub(crate) struct SnatAddress {
    address: Option<Ipv4Addr>,
    /// Whether the last attempt has found the range full.
    is_range_full: bool,
    /// The end of the pause after that attempt, which has queried all routers.
    pub(super) retry_at: Option<Instant>,
}

impl SnatAddress {
    /// Takes the address from the saved leases.
    pub(super) fn restore(addresses: &Addresses) -> Self {
        let allocator = addresses.allocator.as_ref();
        Self {
            address: allocator.and_then(|allocator| allocator.lookup(SNAT_ID).next()),
            is_range_full: false,
            retry_at: None,
        }
    }

    pub(crate) fn address(&self) -> Option<Ipv4Addr> {
        self.address
    }
}

impl Containers {
    /// Allocates the SNAT address in the network of the bridge address, and returns whether it has
    /// changed. Only policies depend on it, so without them a full range keeps what becomes free.
    pub(crate) fn take_snat_address(
        &mut self,
        has_policies: bool,
        addresses: &mut Addresses,
        now: Instant,
    ) -> bool {
        let range = self.settings.range;
        let mut networks = self.host.exposed.iter().map(|net| net.trunc());
        let Some(network) = networks.find(|net| range.is_some_and(|all| all.contains(net))) else {
            return false;
        };
        if let Some(address) = self.snat.address {
            return !network.contains(&address) && self.release_snat_address(addresses, now);
        }
        if self.snat.retry_at.is_some() || (self.snat.is_range_full && !has_policies) {
            return false;
        }
        let Ok(allocator) = addresses.allocator() else {
            return false;
        };

        let result = allocator.allocate(SNAT_ID, Some(network), now);
        self.snat.is_range_full = matches!(result, Err(IpamError::Exhausted(_)));
        self.snat.retry_at = self.snat.is_range_full.then_some(now + RETIRED_FOR);
        self.snat.address = result.ok();
        self.changes.any |= self.snat.address.is_some();
        self.snat.address.is_some()
    }

    /// Releases the SNAT address, and returns whether there was one.
    pub(crate) fn release_snat_address(&mut self, addresses: &mut Addresses, now: Instant) -> bool {
        self.snat.is_range_full = false;
        if self.snat.address.take().is_none() {
            return false;
        }
        addresses.release(SNAT_ID, None, now);
        self.changes.any = true;
        true
    }
}
