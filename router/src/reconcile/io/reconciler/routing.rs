//! The steps of the reconciler that depend on what the host routes by itself.

use std::sync::Arc;

use weft_fastpath::{Component, Fastpath, Needs, Problems, routing_parts};

use crate::reconcile::{Changed, DesiredKernel, KernelStatus};

/// Whether the host's routing, or what Weft needs of it, may have changed.
fn is_due(changed: &Changed) -> bool {
    changed.links || changed.routes || changed.subnets
}

/// Reads the host's routing. Returns whether it has changed, so that the tables must follow.
pub(super) async fn observe(
    fastpath: &mut Fastpath,
    desired: &DesiredKernel,
    changed: &Changed,
    status: &mut KernelStatus,
) -> bool {
    let has_other_settings = changed.settings && fastpath.firewall.update_host_settings();
    if !is_due(changed) {
        return has_other_settings;
    }
    if changed.routes {
        fastpath.subnets.routes_changed();
    }
    let subnets = &desired.local.rules.subnets;
    let routing = &mut fastpath.firewall.routing;
    let before = Arc::clone(routing);
    let result = fastpath.subnets.observe(subnets, routing).await;
    status.problems.set(Component::SubnetGuard, result.err());
    status.reach = routing.reach(subnets);
    status.on_link = subnets.on_link(routing);
    has_other_settings || *routing != before
}

/// Writes the *guard*: routes and routing rules that keep packets for remote subnets in the overlay
/// even if our nftables tables are flushed. Call it after the bridge is set up.
pub(super) async fn keep_guard(
    fastpath: &mut Fastpath,
    desired: &DesiredKernel,
    changed: &Changed,
    problems: &mut Problems,
) {
    // After a failure of `observe`, the host's routing is not known.
    if !is_due(changed) || problems.of(Component::SubnetGuard).is_some() {
        return;
    }
    let rules = &desired.local.rules;
    let routing = &fastpath.firewall.routing;
    let result = fastpath
        .subnets
        .keep_guard(&rules.subnets, &rules.nat.reserved, routing)
        .await;
    problems.set(Component::SubnetGuard, result.err());

    if problems.of(Component::SubnetGuard).is_none() {
        let diverted = fastpath.subnets.diverted(&rules.subnets, routing).await;
        let mut found = diverted.unwrap_or_else(|error| vec![error.into()]);
        found.extend(rules.subnets.overlaps(routing));
        problems.set(Component::OtherRoutingRules, found);
    }
}

/// Enables forwarding on the NICs, but only once the nftables rules that restrict it are written.
pub(super) async fn keep_forwarding(
    fastpath: &mut Fastpath,
    desired: &DesiredKernel,
    needs: &Needs,
    problems: &mut Problems,
) {
    let prerequisites = &mut fastpath.prerequisites;
    let firewall = &mut fastpath.firewall;
    let has_changed = prerequisites
        .plan_forwarding(needs, &mut firewall.routing)
        .await;
    if has_changed {
        let host = &desired.local;
        let result = firewall.converge(&routing_parts(&host.links.bridge, &host.rules));
        problems.set(Component::SubnetRules, result.err());
    }
    if problems.of(Component::SubnetRules).is_none() {
        prerequisites.enable_forwarding(&firewall.routing).await;
    }
}
