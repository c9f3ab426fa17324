//! Writes Weft's nftables tables, in an order that never opens a container before its policies are
//! in effect.
//!
//! A *permit* opens a container's bridge port. Once the cluster has had a policy, the kernel drops
//! all traffic of a port without one (`policy/permits.rs`).

use weft_fastpath::{
    Component, Error, Fastpath, Grant, Latch, Problems, Teardown, check_bridge_netfilter,
    permit_parts, policy_parts, vip_parts,
};

use crate::reconcile::{DesiredKernel, KernelStatus};

/// Updates the tables where they differ from the desired state. Permits are revoked, but not
/// granted.
pub(super) fn write(
    fastpath: &mut Fastpath,
    desired: &DesiredKernel,
    latch: &Latch,
    problems: &mut Problems,
) {
    let firewall = &mut fastpath.firewall;
    let enforcement = &desired.local.enforcement;
    let mut errors = firewall.write(desired.ruleset(&desired.filter(), latch));
    let of_policies = errors.entry(Component::Policies).or_default();
    if !enforcement.is_empty() {
        of_policies.extend(check_bridge_netfilter().err());
    }
    // Another version's tables stay until what they forbid is forbidden by ours.
    let restricting = [
        Component::SourceFilter,
        Component::PortRules,
        Component::Policies,
    ];
    let is_written = |component: &Component| errors.get(component).is_none_or(Vec::is_empty);
    if restricting.iter().all(is_written) {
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

/// Updates only the parts that have the addresses which policies name.
pub(super) fn write_address_sets(
    fastpath: &mut Fastpath,
    desired: &DesiredKernel,
) -> Result<(), Error> {
    let parts = policy_parts(&desired.local.enforcement);
    fastpath.firewall.converge(&parts).map(drop)
}

/// Updates the backends and egress clients of VIPs, in one transaction with their policies.
pub(super) fn write_backends(
    fastpath: &mut Fastpath,
    desired: &DesiredKernel,
) -> Result<(), Error> {
    let host = &desired.local;
    let mut parts = policy_parts(&host.enforcement);
    parts.extend(vip_parts(&host.links.bridge, &host.rules.vips));
    fastpath.firewall.converge(&parts).map(drop)
}

/// Removes VXLAN from `desired` if the kernel forbids the rules that guard it, and returns the
/// reason.
pub(crate) fn disable_unguarded_vxlan(
    fastpath: &Fastpath,
    desired: &mut DesiredKernel,
) -> Option<&'static str> {
    desired
        .vni
        .take_if(|_| fastpath.firewall.forbids_payload_writes())?;
    Some(
        "its source filter needs nftables payload writes, which this kernel forbids in a user \
         namespace",
    )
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

        let parts = permit_parts(&host.links.bridge, &host.enforcement, grant);
        match fastpath.firewall.converge(&parts) {
            Ok(changes) if changes.is_empty() => {}
            // The ARP requests of a closed container were dropped. Spare it the wait for its retry.
            Ok(changes) => {
                fastpath.answer_dropped_arp(&changes, |address| desired.mac_of(address));
                Fastpath::announce_gateway(&changes, &host.rules);
            }
            Err(error) => _ = problem.get_or_insert_with(|| error.into()),
        }
        problems.set(Component::Policies, problem);
    }
    status.policy_hash = host
        .policy_hash
        .filter(|_| problems.of(Component::Policies).is_none());
}
