//! One pass of the reconciler: the steps that write the changed parts of the kernel, in order.

use std::net::IpAddr;

use weft_api::{Problem, Severity};
use weft_fastpath::{
    Component, EntryChanges, Error, Fastpath, Fdb, Latch, Observed, Problems, Underlay, UplinkPort,
    leak_part,
};

use super::{entries, latch, routing, tables};
use crate::reconcile::{Changed, DesiredKernel, KernelStatus};

/// Applies the whole desired state before the reconciler starts. `found` has the FDB and neighbour
/// entries that the previous run left.
///
/// # Errors
/// Fails if the entries cannot be read again. Every other failure is a problem in the status.
pub async fn apply_first(
    fastpath: &mut Fastpath,
    desired: &DesiredKernel,
    mut found: Fdb,
) -> Result<KernelStatus, Error> {
    let mut status = KernelStatus {
        trusted_interfaces: desired.local.rules.vxlan_interfaces.clone(),
        ..KernelStatus::default()
    };
    let changed = Changed {
        entries: false,
        ..Changed::everything()
    };
    let is_found_outdated = apply(fastpath, desired, &changed, &mut status).await;
    if is_found_outdated {
        found = fastpath.entries.dump().await?.finish().await?;
    }
    entries::compare_entries(fastpath, desired, found, &mut status.problems).await;
    Ok(status)
}

/// Applies the desired state to the changed parts of the kernel, and updates their status. A part
/// that fails does not stop the others. The order is fixed:
///
/// 1. Container links are removed or taken down, while their anti-spoofing rules and policies are
///    still in place.
/// 2. VIPs move, because clients are waiting. Their rules were written earlier.
/// 3. Our nftables tables: the source filter before the VXLAN device, and a container's rules
///    before its link.
/// 4. Interfaces, addresses and FDB entries.
/// 5. New permits, once the rules are written and the bridge passes packets to them. Then the
///    latch's tc filters.
/// 6. Native routing, which needs the interfaces.
/// 7. Host prerequisites: other firewalls, addresses, routes and sysctls.
///
/// Returns whether the FDB and neighbour entries may still differ, which takes a dump to find out.
pub(super) async fn apply(
    fastpath: &mut Fastpath,
    desired: &DesiredKernel,
    changed: &Changed,
    status: &mut KernelStatus,
) -> bool {
    disconnect_ports(fastpath, changed, &mut status.problems).await;
    // With `changed.links`, the VIPs are written below, after the link sync (`write_links`).
    if changed.vips && !changed.links {
        write_vips(fastpath, desired, status).await;
    }

    let latch = latch::desired(desired);
    let lacks_filters =
        latch::remove_filters(fastpath, desired, &latch, changed, &mut status.problems).await;
    let wrote_tables = write_tables(fastpath, desired, &latch, changed, status).await;
    // Without its source filter, the VXLAN device would accept frames from any sender.
    let is_unguarded =
        wrote_tables && status.has_vxlan && status.problems.of(Component::SourceFilter).is_some();
    if wrote_tables || changed.backends {
        delete_stale_flows(fastpath, desired).await;
    }

    let mut lacks_entries = false;
    // Skip the incremental FDB update while the VXLAN device is missing: all FDB entries are
    // written when the device is created.
    let changes = desired.entry_changes(changed);
    if changes != EntryChanges::default() && status.problems.of(Component::Fastpath).is_none() {
        lacks_entries = fastpath.entries.write(&changes).await.is_err();
    }
    // A link sync also removes the VXLAN device if its source filter is missing, and recreates the
    // device if FDB entries could not be written.
    let mut entries_may_differ = changed.entries;
    let mut observed = None;
    if changed.links || is_unguarded || lacks_entries {
        let was_changed;
        (was_changed, observed) = write_links(fastpath, desired, status).await;
        if was_changed {
            fastpath.native.uplinks_changed();
            entries_may_differ = true;
        }
        if lacks_entries {
            // Unlike the first attempt, this one waits until the uplinks are forwarding.
            entries_may_differ |= fastpath.write_entries(&changes).await.is_err();
        }
        write_vips(fastpath, desired, status).await;
    }

    if wrote_tables {
        tables::grant_permits(fastpath, desired, status);
        if status.check(Component::Policies).is_ok() {
            status.vips = desired.local.rules.vips.translated();
        }
    }

    if lacks_filters {
        latch::add_filters(fastpath, desired, &latch, &mut status.problems).await;
    }
    routing::keep_guard(fastpath, desired, changed, &mut status.problems).await;
    correct_arp_caches(fastpath, desired, changed).await;
    discover_interfaces(fastpath, desired, changed, observed, status).await;
    write_native(fastpath, desired, changed, status).await;
    maintain_prerequisites(fastpath, desired, changed, &mut status.problems).await;
    if changed.inner_mtus {
        check_inner_mtus(fastpath, desired, &mut status.problems).await;
    }
    entries_may_differ
}

/// Writes as little of our nftables tables as `changed` allows. Returns whether a full write was
/// attempted; its failures are in `status.problems`.
async fn write_tables(
    fastpath: &mut Fastpath,
    desired: &DesiredKernel,
    latch: &Latch,
    changed: &Changed,
    status: &mut KernelStatus,
) -> bool {
    let mut writes_all = changed.tables || changed.links || fastpath.firewall.is_due(latch);
    if changed.settings {
        // The per-container limits change when conntrack occupancy crosses a threshold.
        if fastpath.firewall.update_conntrack_limits() {
            fastpath.discovery.is_due = true;
            writes_all = true;
        }
        writes_all |= fastpath.firewall.update_saved_ruleset();
    }
    writes_all |= routing::observe(fastpath, desired, changed, status).await;
    // While the kernel rejects the policies, VIPs must get no new backends. Only the full write
    // checks that.
    writes_all |= changed.backends && status.problems.of(Component::Policies).is_some();
    if changed.leaks && !writes_all {
        let part = leak_part(&desired.local.rules.leaks);
        writes_all = fastpath.firewall.converge(&[part]).is_err();
    }

    if !writes_all {
        let partial = if changed.backends {
            tables::write_backends(fastpath, desired)
        } else if changed.address_sets {
            tables::write_address_sets(fastpath, desired)
        } else {
            Ok(())
        };
        // If a partial write fails, the full write reports the error.
        if partial.is_ok() {
            return false;
        }
    }
    tables::write(fastpath, desired, latch, &mut status.problems);
    true
}

/// Compares the MTU inside each container with the desired one.
async fn check_inner_mtus(fastpath: &Fastpath, desired: &DesiredKernel, problems: &mut Problems) {
    let found = match fastpath.inspector().inner_mtus().await {
        Ok(actual) => desired.local.mtu_problems(&actual),
        Err(error) => vec![Problem {
            severity: Severity::Warning,
            ..error.into()
        }],
    };
    problems.set(Component::InnerMtu, found);
}

/// Removes or takes down container links. `weft doctor` lists a link that cannot be removed as a
/// leftover.
async fn disconnect_ports(fastpath: &mut Fastpath, changed: &Changed, problems: &mut Problems) {
    let errors = fastpath.detach_all(&changed.gone).await;
    problems.set(Component::Removal, errors.into_values());
    for port in changed.down.difference(&changed.gone) {
        if let Err(error) = fastpath.set_port_up(&port.id, &port.ifname, false).await {
            tracing::warn!(%port, %error, "failed to take down a container's bridge port");
        }
    }
}

/// Corrects the ARP and NDP caches of the containers and of the host, where addresses may have
/// moved.
async fn correct_arp_caches(fastpath: &Fastpath, desired: &DesiredKernel, changed: &Changed) {
    for (address, mac) in &changed.neighbours {
        fastpath.announce_neighbour(&desired.local.links, *address, *mac);
    }
    let unpinned = desired.unpinned_macs(changed);
    if unpinned.is_empty() && !changed.neighbours.keys().any(IpAddr::is_ipv6) {
        return;
    }
    let is_stale = |address: IpAddr, mac| match address {
        // The bridge's proxy ARP would keep answering from the entry, which the kernel verifies
        // only when the host itself sends to it.
        IpAddr::V4(_) => unpinned.contains(&mac),
        // For half a minute, a published port would forward to the former MAC address.
        IpAddr::V6(_) => changed
            .neighbours
            .get(&address)
            .is_some_and(|new| *new != mac),
    };
    if let Err(error) = fastpath.entries.forget_resolved(is_stale).await {
        tracing::warn!(%error, "failed to remove old ARP entries; the next resync tries again");
    }
}

/// Deletes the conntrack entries that contradict the current NAT rules.
async fn delete_stale_flows(fastpath: &mut Fastpath, desired: &DesiredKernel) {
    let firewall = &mut fastpath.firewall;
    if let Err(error) = firewall
        .conntrack
        .delete_stale(&desired.local.rules, &firewall.routing)
        .await
    {
        tracing::warn!(%error, "failed to delete stale conntrack entries; connections may outlive \
                                their container");
    }
}

/// Compares all interfaces and addresses with the desired state, and corrects the differences.
/// Returns whether the bridge or an uplink was changed or has recovered, so that it may lack
/// entries, and the interfaces if they are as desired.
async fn write_links(
    fastpath: &mut Fastpath,
    desired: &DesiredKernel,
    status: &mut KernelStatus,
) -> (bool, Option<Observed>) {
    let health = |status: &KernelStatus| {
        let parts = [
            Component::Bridge,
            Component::Fastpath,
            Component::VxlanModule,
        ];
        parts.map(|part| status.problems.of(part).is_none())
    };
    let before = health(status);
    let no_filter = status.problems.of(Component::SourceFilter).cloned();
    let mut result = fastpath
        .converge_links(&desired.interfaces(no_filter.is_none()))
        .await;
    let observed = result.as_mut().ok().and_then(|(_, last)| last.take());
    if let Ok((report, _)) = &result
        && desired.vni.is_some()
    {
        let no_device = report.no_vxlan.get(&Underlay::V4);
        status.has_vxlan = no_filter.is_none() && no_device.is_none();
        let lacks_module = no_device.is_some_and(|error| error.errno() == Some(libc::EOPNOTSUPP));
        status.problems.set(
            Component::VxlanModule,
            lacks_module.then(|| desired.vxlan_module_problem()),
        );
        let no_device = no_device.filter(|_| !lacks_module);
        let obstacle = no_filter.or_else(|| no_device.cloned().map(Problem::from));
        status.problems.set(
            Component::Fastpath,
            obstacle.map(|cause| desired.vxlan_problem(cause)),
        );
        if let Some(error) = report.no_vxlan.get(&Underlay::V6)
            && status.has_vxlan
        {
            tracing::warn!(%error, "VXLAN is unavailable for IPv6 peers");
        }
    }

    let bridge = fastpath.bridge();
    let has_entries = |link: &str| {
        link == bridge.as_str()
            || UplinkPort::ALL
                .iter()
                .any(|port| bridge.uplink(*port) == link)
    };
    let was_changed = result
        .iter()
        .flat_map(|(report, _)| &report.changes.links)
        .any(|change| has_entries(change.link()));
    status.problems.set(Component::Bridge, result.err());
    if let Ok(underlay) = fastpath.prerequisites.underlay().await {
        status.underlay = Some(underlay);
    }
    let trusted = fastpath
        .prerequisites
        .trusted_interfaces(&desired.trusted_subnets);
    if let Ok(interfaces) = trusted.await {
        status.trusted_interfaces = interfaces;
    }
    let ports = desired.local.links.ports.keys().collect();
    status.links = fastpath
        .confirmed_links(ports, observed.as_ref())
        .await
        .ok();
    (was_changed || health(status) != before, observed)
}

/// Writes the VIPs, and also the routes to the announcers of subnets.
async fn write_vips(fastpath: &mut Fastpath, desired: &DesiredKernel, status: &mut KernelStatus) {
    let result = fastpath.vips.converge(&desired.local.rules.vips).await;
    status.nics = match &result {
        Ok(nics) => nics.clone(),
        Err(_) => fastpath.vips.nics().await.ok(),
    };
    status.bound_ports = weft_fastpath::bound_ports(&desired.local.rules.vips.probes);
    status.problems.set(Component::VipAddresses, result.err());
    let result = fastpath
        .subnets
        .converge(&desired.local.rules.subnets)
        .await;
    status.problems.set(Component::SubnetRoutes, result.err());
}

/// Discovers the containers' non-Weft interfaces after a link change. Policies, conntrack limits
/// and VIPs need the addresses of those interfaces, which are assigned after the link appears, so
/// discovery is repeated at the next poll.
async fn discover_interfaces(
    fastpath: &mut Fastpath,
    desired: &DesiredKernel,
    changed: &Changed,
    observed: Option<Observed>,
    status: &mut KernelStatus,
) {
    let needs_addresses = needs_inner_addresses(fastpath, desired);
    let discovery = &mut fastpath.discovery;
    // Only a resync sets `changed.resolved`.
    if changed.resolved || changed.policies {
        discovery.forget_addresses();
    }
    // Each poll sets `changed.settings`.
    if changed.settings {
        discovery.watch_new_containers().await;
    }
    let is_repeat = !changed.links && changed.settings && discovery.is_due;
    if is_repeat {
        discovery.is_due = false;
    }
    if changed.links || is_repeat {
        match discovery.scan(needs_addresses, observed).await {
            Ok(found) => status.others = found,
            Err(error) => {
                tracing::warn!(%error, "failed to list the containers' non-Weft interfaces")
            }
        }
    }
    let is_outdated = changed.links || changed.policies || !discovery.has_looked_inside();
    discovery.is_due |= needs_addresses && is_outdated;
}

/// Whether anything depends on the addresses of the containers' non-Weft interfaces.
fn needs_inner_addresses(fastpath: &Fastpath, desired: &DesiredKernel) -> bool {
    desired.local.enforcement.has_tables()
        || desired.local.rules.vips.has_ingress_or_egress()
        || !desired.local.rules.subnets.routes.is_empty()
        || fastpath.firewall.conntrack_limits().is_some()
}

/// Asks for a comparison of all interfaces, unless the changed ones are container links that have
/// just been attached or detached. That comparison costs in proportion to the host.
pub(super) async fn check_interfaces(
    fastpath: &mut Fastpath,
    desired: &DesiredKernel,
    changed: &mut Changed,
) {
    let inside = needs_inner_addresses(fastpath, desired);
    for index in std::mem::take(&mut changed.interfaces) {
        if changed.links {
            return;
        }
        let expected = fastpath.is_as_expected(index, &desired.local.links, inside);
        changed.links = !expected.await.unwrap_or(false);
    }
}

/// Writes or removes the native routing rules. Native routing requires VXLAN for the packets that
/// it does not carry.
async fn write_native(
    fastpath: &mut Fastpath,
    desired: &DesiredKernel,
    changed: &Changed,
    status: &mut KernelStatus,
) {
    if !changed.native() {
        return;
    }

    if status.has_vxlan
        && !changed.entries
        && let Some([before, after]) = desired.native_change(changed)
    {
        // Try to write only the changed peers. The full comparison below is the fallback.
        if let Some(nic) = fastpath.native.update(&before, &after).await {
            status.nic = Some(nic);
            return;
        }
    }

    match desired.native() {
        Some(native) if status.has_vxlan => {
            let nic = fastpath.native.converge(&native).await;
            status.nic = nic.clone().ok();
            status.problems.set(Component::Native, nic.err());
        }
        Some(_) => {}
        None => {
            if let Err(error) = fastpath.native.remove() {
                tracing::warn!(%error, "failed to remove the native routing rules; natively routed \
                                        packets are still accepted");
            }
        }
    }
}

/// Maintains the host prerequisites that Weft does not own: other firewalls, addresses, routes and
/// sysctls.
async fn maintain_prerequisites(
    fastpath: &mut Fastpath,
    desired: &DesiredKernel,
    changed: &Changed,
    problems: &mut Problems,
) {
    if changed.other_firewalls {
        let report = fastpath
            .firewall
            .forward
            .converge(&desired.local.rules)
            .await;
        problems.set(Component::OtherFirewalls, report.unmet);
    }

    let prerequisites = &mut fastpath.prerequisites;
    let needs = desired.needs();
    let or_error =
        |found: Result<Vec<Problem>, Error>| found.unwrap_or_else(|error| vec![error.into()]);
    if changed.links {
        let found = prerequisites.keep_addresses(&needs).await;
        problems.set(Component::OtherAddresses, or_error(found));
    }
    // The kernel sends no notification for IPv4 routes that are removed with their interface.
    if changed.routes || changed.links || changed.subnets {
        let have_guard = problems.of(Component::SubnetGuard).is_none();
        let result = prerequisites.guard_ranges(&needs, have_guard).await;
        problems.set(Component::RangeGuard, result.err());
    }
    // For the same reason, the guards and a route problem are checked again after a link change.
    let may_be_outdated = changed.links || changed.leaks;
    if changed.routes || may_be_outdated {
        let leaks = prerequisites.guard_leaks(&desired.local.rules.leaks).await;
        let vpns = prerequisites.pass_vpns(&needs, changed.routes).await;
        problems.set(Component::LeakRoutes, leaks.and(vpns).err());
    }
    if changed.routes || (may_be_outdated && problems.of(Component::Routes).is_some()) {
        let found = prerequisites.keep_routes(&needs).await;
        problems.set(Component::Routes, or_error(found));
    }
    if changed.settings || changed.links {
        routing::keep_forwarding(fastpath, desired, &needs, problems).await;
        let warnings = fastpath.firewall.warnings();
        let found = fastpath.prerequisites.keep_settings(&needs).await;
        problems.set(Component::Settings, found.into_iter().chain(warnings));
    }
}
