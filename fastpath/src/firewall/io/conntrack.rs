//! Deletes conntrack entries that a change to containers, published ports, VIPs or subnet routes
//! has made stale.

mod sweeper;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use nix::ifaddrs::getifaddrs;
use weft_nftables::{Conntrack, Flow};

use super::diagnosis::ip_of;
use super::legacy;
use crate::error::Error;
use crate::firewall::host_rules::HostRules;
use crate::nat::{Nat, Stale};
use crate::subnets::Bypassing;
use crate::subnets::routing::HostRouting;
use crate::vip::DesiredVips;
use crate::vip::stale::StaleFlows;
use sweeper::Sweeper;

/// With more entries, a dump takes so long that no stop of a container waits for it.
const LARGE_TABLE: u32 = 2000;
const ENTRY_COUNT: &str = "/proc/sys/net/netfilter/nf_conntrack_count";

/// Deletes stale conntrack entries.
pub struct ConntrackCleaner {
    /// `None` on a kernel without netfilter, which has no conntrack table.
    kernel: Option<Arc<Conntrack>>,
    /// `None` until a container stops while the table is large.
    sweeper: Option<Sweeper>,
    /// The NAT state at the last cleanup.
    settled: Nat,
    /// The VIP state at the last cleanup, or `None` before the first one.
    settled_vips: Option<DesiredVips>,
    /// Whether the rules of VIPs were missing since the last cleanup.
    lacked_vip_rules: bool,
    /// Whether the rules for published ports have changed since the last cleanup.
    rewritten: bool,
    /// Whether network policies have enabled conntrack since the last cleanup.
    began_tracking: bool,
    /// The subnet routes at the last cleanup.
    settled_routes: Bypassing,
    /// Whether the table of `subnets::rules` was created since the last cleanup. Flows that began
    /// while it was missing lack their conntrack label or their masquerade.
    lacked_subnet_rules: bool,
}

impl ConntrackCleaner {
    pub(super) fn open() -> Self {
        Self {
            kernel: Conntrack::open().ok().map(Arc::new),
            sweeper: None,
            settled: Nat::default(),
            settled_vips: None,
            lacked_vip_rules: false,
            rewritten: false,
            began_tracking: false,
            settled_routes: Bypassing::default(),
            lacked_subnet_rules: false,
        }
    }

    /// Whether any table other than `own_table` can perform DNAT. Returns true if that cannot be
    /// determined.
    pub(super) fn others_translate(&self, own_table: &str) -> bool {
        let mut legacy_tables = [legacy::IPV4, legacy::IPV6]
            .iter()
            .flat_map(legacy::Tables::loaded);
        if legacy_tables.any(|name| name == "nat") {
            return true;
        }
        self.kernel
            .as_ref()
            .is_some_and(|kernel| kernel.others_translate(own_table).unwrap_or(true))
    }

    /// Records a change to the rules for published ports. NAT rules see only the first packet of a
    /// flow, so an older conntrack entry would keep bypassing a new rule.
    pub(super) fn host_ports_changed(&mut self) {
        self.rewritten = true;
    }

    /// Records that network policies have enabled conntrack, so that the next cleanup deletes all
    /// conntrack entries of containers. Tracking starts just before the policy rules take effect,
    /// and an entry created in that window may have client and server swapped.
    pub(super) fn policies_began_tracking(&mut self) {
        self.began_tracking = true;
    }

    pub(super) fn vip_rules_created(&mut self) {
        self.lacked_vip_rules = true;
    }

    pub(super) fn subnet_rules_created(&mut self) {
        self.lacked_subnet_rules = true;
    }

    /// Deletes the conntrack entries that have become stale since the last call. Call it after
    /// writing the nftables tables.
    ///
    /// # Errors
    /// Fails if the kernel rejects the request. The deletion is not retried, because the address
    /// may be reused by then.
    pub async fn delete_stale(
        &mut self,
        rules: &HostRules,
        routing: &HostRouting,
    ) -> Result<(), Error> {
        let subnets = &rules.subnets;
        let mut nat_change = self.settle_nat(&rules.nat);
        if let Some(stale) = &mut nat_change {
            self.sweep_later(stale, &rules.nat);
        }
        let nat_change = nat_change.filter(|stale| *stale != Stale::default());
        if let Some(sweeper) = &mut self.sweeper {
            sweeper
                .finish(|address| has_address(&rules.nat, address))
                .await;
        }
        let vip_change = self.settle_vips(rules);
        let routes = Bypassing::new(subnets, routing);
        let lacked_rules = self.lacked_subnet_rules && !subnets.routes.is_empty();
        self.lacked_subnet_rules = false;
        let mut route_change = None;
        if lacked_rules || routes != self.settled_routes {
            self.settled_routes = routes.clone();
            route_change = Some(subnets.clone());
        }

        let has_changed = nat_change.is_some() || vip_change.is_some() || route_change.is_some();
        if !has_changed || !has_entries() {
            return Ok(());
        }
        let Some(kernel) = self.kernel.clone() else {
            return Ok(());
        };

        let stale = nat_change.unwrap_or_default();
        let failed = |error: io::Error| {
            Error::kernel(
                "stale conntrack entries (module nf_conntrack_netlink)",
                "delete",
                &error,
            )
        };
        let host = if lacked_rules || vip_change.is_some() || stale.needs_host_addresses() {
            host_addresses().map_err(failed)?
        } else {
            BTreeSet::new()
        };
        let vips = rules.vips.closed.clone();
        let is_stale = move |flow: &Flow| {
            if stale.contains(flow, &host, &vips) {
                return true;
            }
            if let Some(stale) = &vip_change
                && stale.contains(flow, &host)
            {
                return true;
            }
            if let Some(subnets) = &route_change
                && routes.predates_route(flow, subnets)
            {
                return true;
            }
            // Flows to this host keep their entries. Otherwise conntrack would take the host's next
            // reply for the start of an outbound connection.
            lacked_rules && routes.predates_table(flow) && !host.contains(&flow.server.ip())
        };

        // Dumping the conntrack table of a busy host takes a long time.
        let deleting = tokio::task::spawn_blocking(move || kernel.delete(is_stale));
        let count = deleting
            .await
            .map_err(|error| failed(error.into()))?
            .map_err(failed)?;
        tracing::debug!(count, "deleted stale conntrack entries");
        Ok(())
    }

    /// Leaves the addresses of stopped containers to the sweeper, if the table is large.
    fn sweep_later(&mut self, stale: &mut Stale, nat: &Nat) {
        let Some(kernel) = self.kernel.as_ref().filter(|_| count() > LARGE_TABLE) else {
            return;
        };
        if self.sweeper.is_none() {
            self.sweeper = Sweeper::spawn(Arc::clone(kernel)).ok();
        }
        if let Some(sweeper) = &mut self.sweeper {
            sweeper.add(stale.take_ended(|address| !has_address(nat, address)));
        }
    }

    /// Records the NAT state, and returns which entries have become stale since the last one.
    fn settle_nat(&mut self, nat: &Nat) -> Option<Stale> {
        let mut stale = Stale::between(&self.settled, nat, self.rewritten);
        if self.began_tracking {
            stale.get_or_insert_default().add_all_containers(nat);
        }
        self.rewritten = false;
        self.began_tracking = false;
        if self.settled != *nat {
            self.settled = nat.clone();
        }
        stale
    }

    /// Records the VIP state. Returns a predicate if entries may have become stale.
    fn settle_vips(&mut self, rules: &HostRules) -> Option<StaleFlows> {
        let vips = &rules.vips;
        let lacked_rules = std::mem::take(&mut self.lacked_vip_rules);
        let is_due = match &self.settled_vips {
            Some(before) => lacked_rules || StaleFlows::is_due(before, vips),
            None => vips.has_ingress_or_egress(),
        };
        if !is_due {
            self.settled_vips.get_or_insert_with(|| vips.clone());
            return None;
        }
        // The previous run is taken to have had the same ports and egresses.
        let before = self.settled_vips.replace(vips.clone());
        let before = before.unwrap_or_else(|| DesiredVips {
            senders: BTreeMap::new(),
            ..vips.clone()
        });
        Some(StaleFlows {
            now: vips.clone(),
            before,
            subnets: rules.subnets.prefixes().collect(),
        })
    }
}

/// Whether the conntrack table has any entries. This check avoids dumping the table, which takes
/// milliseconds even when it is empty.
pub(super) fn has_entries() -> bool {
    count() > 0
}

fn count() -> u32 {
    let text = std::fs::read_to_string(ENTRY_COUNT).unwrap_or_default();
    text.trim().parse().unwrap_or_default()
}

fn has_address(nat: &Nat, address: &IpAddr) -> bool {
    let mut containers = nat.containers.values();
    containers.any(|container| container.addresses.contains(address))
}

fn host_addresses() -> io::Result<BTreeSet<IpAddr>> {
    Ok(getifaddrs()?.filter_map(|entry| ip_of(&entry)).collect())
}
