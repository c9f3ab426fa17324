//! Deletes conntrack entries that a change to containers, published ports, VIPs or subnet routes
//! has made stale.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use weft_nftables::{Conntrack, Flow, TableChange};

use super::legacy;
use crate::error::Error;
use crate::firewall::host_rules::HostRules;
use crate::nat::{Nat, Stale};
use crate::subnets::Bypassing;
use crate::subnets::routing::HostRouting;
use crate::vip::DesiredVips;

const ENTRY_COUNT: &str = "/proc/sys/net/netfilter/nf_conntrack_count";

/// Deletes stale conntrack entries.
pub struct ConntrackCleaner {
    /// `None` on a kernel without netfilter, which has no conntrack table.
    kernel: Option<Arc<Conntrack>>,
    /// The NAT state at the last cleanup.
    settled: Nat,
    /// The VIP state at the last cleanup, or `None` before the first one. The first cleanup keeps
    /// the conntrack entries that the router's previous run left for VIPs.
    settled_vips: Option<DesiredVips>,
    /// Whether the nftables table for published ports has had additions since the last cleanup.
    rewritten: bool,
    /// Whether network policies have enabled conntrack since the last cleanup.
    began_tracking: bool,
    /// The subnet routes at the last cleanup.
    settled_routes: Bypassing,
    /// Whether their table was missing since then.
    lacked_subnet_rules: bool,
}

impl ConntrackCleaner {
    pub(super) fn open() -> Self {
        Self {
            kernel: Conntrack::open().ok().map(Arc::new),
            settled: Nat::default(),
            settled_vips: None,
            rewritten: false,
            began_tracking: false,
            settled_routes: Bypassing::default(),
            lacked_subnet_rules: false,
        }
    }

    /// Whether any table other than `own_table` can perform DNAT. Returns true if that cannot be
    /// determined.
    pub(super) fn others_translate(&self, own_table: &str) -> bool {
        [legacy::IPV4, legacy::IPV6]
            .iter()
            .flat_map(legacy::Tables::loaded)
            .any(|name| name == "nat")
            || self
                .kernel
                .as_ref()
                .is_some_and(|kernel| kernel.others_translate(own_table).unwrap_or(true))
    }

    /// Records changes to the nftables table for published ports, so that the next cleanup takes
    /// them into account.
    pub(super) fn table_changed(&mut self, changes: &[TableChange]) {
        self.rewritten |= changes.iter().any(|change| {
            !matches!(
                change,
                TableChange::Remove { .. } | TableChange::Delete { .. }
            )
        });
    }

    /// Records that network policies have enabled conntrack, so that the next cleanup deletes all
    /// conntrack entries of containers. Tracking starts just before the policy rules take effect,
    /// and an entry created in that window may have client and server swapped.
    pub(super) fn policies_began_tracking(&mut self) {
        self.began_tracking = true;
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
        let HostRules {
            nat, vips, subnets, ..
        } = rules;
        let mut stale = Stale::between(&self.settled, nat, std::mem::take(&mut self.rewritten));
        if std::mem::take(&mut self.began_tracking) {
            stale.get_or_insert_default().add_all_containers(nat);
        }
        if self.settled != *nat {
            self.settled = nat.clone();
        }
        let mut vip_change = None;
        if self
            .settled_vips
            .as_ref()
            .is_none_or(|before| vips.may_invalidate(before))
        {
            vip_change = self
                .settled_vips
                .replace(vips.clone())
                .map(|before| (before, vips.clone()));
            stale = stale.or(vip_change.as_ref().map(|_| Stale::default()));
        }
        let routes = Bypassing::new(subnets, routing);
        let lacked_rules =
            std::mem::take(&mut self.lacked_subnet_rules) && !subnets.routes.is_empty();
        let mut route_change = None;
        if lacked_rules || routes != self.settled_routes {
            self.settled_routes = routes.clone();
            route_change = Some(subnets.clone());
            stale.get_or_insert_default();
        }
        let (Some(stale), Some(kernel)) = (stale.filter(|_| has_entries()), self.kernel.clone())
        else {
            return Ok(());
        };
        let failed = |error: io::Error| {
            Error::kernel(
                "stale conntrack entries (module nf_conntrack_netlink)",
                "delete",
                &error,
            )
        };
        let host = if lacked_rules || stale.needs_host_addresses() {
            host_addresses().map_err(failed)?
        } else {
            BTreeSet::new()
        };
        let is_stale = move |flow: &Flow| {
            stale.contains(flow, &host)
                || vip_change.as_ref().is_some_and(|(before, now)| now.invalidates(before, flow))
                || route_change.as_ref().is_some_and(|subnets| routes.predates_route(flow, subnets))
                // Without its entry, a reply of this host would count as a connection of its own.
                || lacked_rules && routes.predates_table(flow) && !host.contains(&flow.server.ip())
        };
        let deleting = tokio::task::spawn_blocking(move || kernel.delete(is_stale));
        let count = deleting
            .await
            .map_err(|error| failed(error.into()))?
            .map_err(failed)?;
        tracing::debug!(count, "deleted stale conntrack entries");
        Ok(())
    }
}

/// Whether the conntrack table has any entries. This check avoids dumping the table, which takes
/// milliseconds even when it is empty.
pub(super) fn has_entries() -> bool {
    std::fs::read_to_string(ENTRY_COUNT).is_ok_and(|count| count.trim() != "0")
}

fn host_addresses() -> io::Result<BTreeSet<IpAddr>> {
    let mut found = BTreeSet::new();
    for address in nix::ifaddrs::getifaddrs()?.filter_map(|interface| interface.address) {
        found.extend(address.as_sockaddr_in().map(|ipv4| IpAddr::from(ipv4.ip())));
        found.extend(
            address
                .as_sockaddr_in6()
                .map(|ipv6| IpAddr::from(ipv6.ip())),
        );
    }
    Ok(found)
}
