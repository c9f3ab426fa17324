//! Writes the policy routes to the hosts that announce subnets.

use super::{SubnetRoutes, mark};
use crate::error::Error;
use crate::io::netlink::Kernel;
use crate::names::{BridgeName, route_marks_of};
use crate::vip::VipOwner;
use crate::vip::io::routes;

/// Manages the routes to the announcers of subnets. The nftables rules are written by the firewall.
pub struct RouteKeeper {
    bridge: BridgeName,
    pub(crate) kernel: Kernel,
    /// Whether the kernel is known to have no such route of this bridge.
    is_clean: bool,
}

impl RouteKeeper {
    pub(crate) fn new(bridge: BridgeName, kernel: Kernel) -> Self {
        Self { bridge, kernel, is_clean: false }
    }

    /// Writes the route and the rule of each announcer, and removes the obsolete ones.
    ///
    /// # Errors
    /// Returns the first change that the kernel rejected.
    pub async fn converge(&mut self, subnets: &SubnetRoutes) -> Result<(), Error> {
        if self.is_clean && subnets.announcers.is_empty() {
            return Ok(());
        }
        self.is_clean = false;
        let mut wanted = Vec::new();
        for (mac, number) in subnets.numbered() {
            let addresses = subnets.announcers.get(&mac).into_iter().flatten();
            wanted.extend(
                addresses.map(|address| (mark(&self.bridge, number), *address, VipOwner::At(*address))),
            );
        }
        routes::converge(&self.kernel, &self.bridge, route_marks_of(&self.bridge), &wanted).await?;
        self.is_clean = wanted.is_empty();
        Ok(())
    }
}
