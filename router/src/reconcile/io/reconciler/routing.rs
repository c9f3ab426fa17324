//! The steps of the reconciler that depend on what the host routes by itself.

use std::sync::Arc;

use weft_fastpath::{Component, Fastpath, Needs, Problems, routing_tables};

use crate::reconcile::{Changed, DesiredKernel, KernelStatus};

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
    if !is_due(changed) {
        return false;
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
    *routing != before
}

/// Writes the routes that keep packets in the overlay without nftables. They need the bridge.
pub(super) async fn keep_guard(
    fastpath: &mut Fastpath,
    desired: &DesiredKernel,
    changed: &Changed,
    problems: &mut Problems,
) {
    if is_due(changed) && problems.of(Component::SubnetGuard).is_none() {
        let rules = &desired.local.rules;
        let result = fastpath
            .subnets
            .keep_guard(
                &rules.subnets,
                &rules.nat.reserved,
                &fastpath.firewall.routing,
            )
            .await;
        problems.set(Component::SubnetGuard, result.err());
    }
    if is_due(changed) && problems.of(Component::SubnetGuard).is_none() {
        let found = fastpath
            .subnets
            .diverted(&desired.local.rules.subnets, &fastpath.firewall.routing)
            .await;
        problems.set(
            Component::OtherRoutingRules,
            found.unwrap_or_else(|error| vec![error.into()]),
        );
    }
}

/// Enables forwarding on the NICs, but only behind the rules that restrict it.
pub(super) async fn keep_forwarding(
    fastpath: &mut Fastpath,
    desired: &DesiredKernel,
    needs: &Needs,
    problems: &mut Problems,
) {
    let Fastpath {
        prerequisites,
        firewall,
        ..
    } = fastpath;
    if prerequisites
        .plan_forwarding(needs, &mut firewall.routing)
        .await
    {
        let tables = routing_tables(&desired.local.links.bridge, &desired.local.rules);
        let written = tables
            .iter()
            .try_for_each(|table| firewall.converge(table).map(drop));
        let result = written.and_then(|()| firewall.protect(&desired.local.enforcement));
        problems.set(Component::SubnetRules, result.err());
    }
    if problems.of(Component::SubnetRules).is_none() {
        prerequisites.enable_forwarding(&firewall.routing).await;
    }
}
