//! Writes Weft's nftables tables, in an order that never opens a container before its policies are
//! in effect.
//!
//! A *permit* opens a container's bridge port. Once the cluster has had a policy, the kernel drops
//! all traffic of a port without one (`policy/permits.rs`).

use std::collections::BTreeMap;

use weft_fastpath::{
    Component, Error, Fastpath, Filter, Grant, Problems, Stage, Teardown, check_bridge_netfilter,
    permits_tables, policy_tables, vip_tables,
};

use crate::reconcile::{DesiredKernel, KernelStatus};

/// Updates the tables where they differ from the desired state. Permits are revoked, but not
/// granted.
pub(super) fn write(fastpath: &mut Fastpath, desired: &DesiredKernel, problems: &mut Problems) {
    let firewall = &mut fastpath.firewall;
    let enforcement = &desired.local.enforcement;

    // Revoke first, so that a port is closed before it loses its policies.
    let mut revocation_errors = Vec::new();
    for table in permits_tables(&desired.local.links.bridge, enforcement, Grant::Nothing) {
        if let Err(error) = firewall.converge(&table) {
            revocation_errors.push(error);
        }
    }
    // Each component that is written gets a list, because an empty one clears its old problems.
    let mut errors = BTreeMap::from([(Component::Policies, revocation_errors)]);

    let filter = desired.filter();
    let tables = desired.tables(&filter, firewall.conntrack_limits());
    if enforcement.has_tables() {
        // The loop below writes the other tables, and these too if the transaction fails.
        if let Err(error) = firewall.change_together(&tables) {
            tracing::debug!(
                %error,
                "cannot change policies and NAT in one transaction; changing policies first"
            );
        }
    }
    for table in tables.iter().filter(|table| table.stage != Stage::Permits) {
        // A VIP must not forward to a new backend whose policies the kernel has rejected.
        let lacks_policies = enforcement.has_tables() && !errors[&Component::Policies].is_empty();
        if lacks_policies && table.component == Component::VipRules {
            continue;
        }
        let error = firewall.converge(table).err();
        errors.entry(table.component).or_default().extend(error);
    }

    let unprotected = firewall.protect(enforcement).err();
    errors
        .entry(Component::PortRules)
        .or_default()
        .extend(unprotected);
    if !enforcement.is_empty() {
        errors
            .entry(Component::Policies)
            .or_default()
            .extend(check_bridge_netfilter().err());
    }
    // Another version may have enforced policies in a table of its own, so that stays until ours
    // are in effect.
    if errors[&Component::Policies].is_empty() {
        let mut done = Teardown::default();
        firewall.remove_unknown_tables(&mut done);
        for table in done.removed {
            tracing::info!(%table, "removed a table of another version of Weft");
        }
        errors.insert(Component::UnknownTables, done.errors);
    }
    for (part, errors) in errors {
        problems.set(part, errors);
    }
}

/// Updates only the tables that have the addresses of remote containers.
pub(super) fn write_address_sets(
    fastpath: &mut Fastpath,
    desired: &DesiredKernel,
) -> Result<(), Error> {
    let tables = policy_tables(&desired.local.links.bridge, &desired.local.enforcement);
    tables
        .iter()
        .try_for_each(|table| fastpath.firewall.converge(table).map(drop))
}

/// Updates the backends and egress clients of VIPs, in one transaction with their policies.
pub(super) fn write_backends(
    fastpath: &mut Fastpath,
    desired: &DesiredKernel,
) -> Result<(), Error> {
    let host = &desired.local;
    let mut tables = Vec::from(policy_tables(&host.links.bridge, &host.enforcement));
    tables.extend(vip_tables(&host.links.bridge, &host.rules.vips));
    fastpath.firewall.change_together(&tables)?;
    // The first backend that is reached over sleeve creates a table that is valid only while the
    // router runs. `protect` makes the kernel delete it when the process exits.
    fastpath.firewall.protect(&host.enforcement)
}

/// Writes the source filter. If the kernel permits it only without the rules for VXLAN, removes
/// VXLAN from `desired` and returns the reason. Any other failure is left for the reconciler to
/// report and retry.
pub(crate) fn disable_unguarded_vxlan(
    fastpath: &mut Fastpath,
    desired: &mut DesiredKernel,
) -> Option<&'static str> {
    let error = write_filter(fastpath, desired, &desired.filter()).err()?;
    if error.errno() != Some(libc::EPERM) {
        return None;
    }
    let without_vxlan = Filter {
        vxlan_port: None,
        ..desired.filter()
    };
    write_filter(fastpath, desired, &without_vxlan).ok()?;
    desired.vni = None;
    Some(
        "its source filter needs nftables payload writes, which this kernel forbids in a user \
         namespace",
    )
}

fn write_filter(
    fastpath: &mut Fastpath,
    desired: &DesiredKernel,
    filter: &Filter,
) -> Result<(), Error> {
    for table in desired.tables(filter, None) {
        if table.component == Component::SourceFilter {
            fastpath.firewall.converge(&table)?;
        }
    }
    Ok(())
}

/// Opens the ports whose rules are in effect, and records which applied policies the kernel
/// enforces.
pub(super) fn grant_permits(
    fastpath: &mut Fastpath,
    desired: &DesiredKernel,
    status: &mut KernelStatus,
) {
    let host = &desired.local;
    let problems = &mut status.problems;
    if host.enforcement.permits().is_some() {
        // The rules see no packets between containers until the bridge has been set up for them.
        let of_bridge = problems
            .of(Component::Bridge)
            .filter(|_| host.links.netfilter);
        let mut problem = problems.of(Component::Policies).or(of_bridge).cloned();
        let grant = if problem.is_none() {
            Grant::All
        } else {
            Grant::Unrestricted
        };

        let mut write = |table| match fastpath.firewall.converge(&table) {
            Ok(changes) => changes,
            Err(error) => {
                problem.get_or_insert_with(|| error.into());
                Vec::new()
            }
        };
        let [address_table, port_table] =
            permits_tables(&host.links.bridge, &host.enforcement, grant);
        let addresses = write(address_table);
        let ports = write(port_table);

        // The ARP requests of a closed container were dropped. Spare it the wait for its retry.
        if !ports.is_empty() {
            fastpath.answer_dropped_arp(&ports, |address| desired.mac_of(address));
        }
        Fastpath::announce_gateway(&addresses, &host.rules);
        problems.set(Component::Policies, problem);
    }
    status.policy_hash = host
        .policy_hash
        .filter(|_| problems.of(Component::Policies).is_none());
}
