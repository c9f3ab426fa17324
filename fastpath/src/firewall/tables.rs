//! The list of our nftables tables.
//!
//! To add a table, add one entry to [`tables`]. The table is then written before a container that
//! needs it is attached, restored when another program changes it, shown by `weft doctor --plan`,
//! and removed by `weft reset`. Only the `netdev` tables are not listed: they refer to interfaces
//! by ifindex, so they are written after those have been created.
//!
//! Every table is named by [`table_name`](crate::names::table_name). After a rollback, a router
//! recognises the tables of the later version by that pattern, and removes them.

use weft_nftables::{Family, Table, TableChange, TableId};

use super::boundary::{self, Filter};
use super::conntrack_limits::{self, ConntrackLimits};
use super::host_rules::{self, HostRules};
use super::invalid;
use super::latch::{self, Latch};
use super::leaks::{self, LeakFilter};
use crate::names::BridgeName;
use crate::nat;
use crate::policy::{self, Enforcement, Grant, gateway, permits, secondary};
use crate::problem::Component;
use crate::subnets::routing::HostRouting;
use crate::subnets::rules::SubnetRules;
use crate::subnets::{self, forwarding};
use crate::vip::ingress::IngressTable;
use crate::vip::{DesiredVips, egress};

/// A function that takes the table found in the kernel, if any, and returns the changes that
/// produce the desired table.
type Planner<'a> = Box<dyn Fn(Option<&Table>, &HostRouting) -> Vec<TableChange> + Send + 'a>;

/// When the reconciler writes a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// In a transaction of its own.
    Alone,
    /// In one transaction with the other policy and NAT tables, so that NAT never leads to a
    /// container whose policies are not in effect.
    Together,
    /// Before and after all other changes (see [`Grant`]).
    Permits,
}

/// One of Weft's tables, with its desired state.
pub struct OwnTable<'a> {
    /// The component that depends on the table.
    pub component: Component,
    /// The table's family and name.
    pub id: TableId,
    /// When the table is written.
    pub stage: Stage,
    pub(crate) plan: Planner<'a>,
    /// If true, the table is installed only while some other table performs DNAT. Installing it
    /// enables conntrack for all traffic, an overhead that hosts without NAT should avoid.
    pub(crate) only_beside_nat: bool,
}

/// Lists all tables of a bridge in the order in which they are written, including those that must
/// be absent.
pub fn tables<'a>(
    bridge: &'a BridgeName,
    filter: Option<&'a Filter>,
    rules: &'a HostRules,
    enforcement: &'a Enforcement,
    conntrack_limits: Option<ConntrackLimits>,
) -> Vec<OwnTable<'a>> {
    let mut all = vec![
        table(
            Component::SourceFilter,
            boundary::table_id(bridge),
            move |found| boundary::plan_table(filter, found),
        ),
        leak_table(bridge, &rules.leaks),
    ];
    all.extend(policy_tables(bridge, enforcement));
    all.extend(routing_tables(bridge, rules));
    all.extend(tables_of_host_rules(
        bridge,
        filter,
        rules,
        conntrack_limits,
    ));
    let needs_permits = enforcement
        .permits()
        .is_some_and(|permits| permits.gateway.is_some());
    all.push(table(
        Component::PortRules,
        host_rules::gateway::table_id(bridge),
        move |found| {
            host_rules::gateway::plan(
                &rules.gateway_checks,
                &rules.gateway_bridge,
                needs_permits,
                found,
            )
        },
    ));
    all.extend(permits_tables(bridge, enforcement, Grant::All));
    // The inherited tables may be gone, and only the next full write brings them back.
    let needs_latch =
        filter.is_some() && rules.local_ports.is_some() && !enforcement.inherits_a_table();
    all.extend(latch::FAMILIES.map(|family| {
        let plan = move |found: Option<&Table>| {
            if found.is_some() || !needs_latch {
                return Vec::new();
            }
            Latch::plan_closed(family, bridge)
        };
        table(Component::Latch, latch::table_id(family, bridge), plan)
    }));
    all
}

/// Whether a table is correct only while the router runs, so that the kernel should delete it when
/// the router exits.
pub(super) fn ends_with_router(id: &TableId, bridge: &BridgeName) -> bool {
    [
        IngressTable::WithRouter.table_id(bridge),
        host_rules::gateway::table_id(bridge),
    ]
    .contains(id)
}

/// Returns the table of the leak filter.
pub fn leak_table<'a>(bridge: &BridgeName, filter: &'a LeakFilter) -> OwnTable<'a> {
    table_for_host(
        Component::LeakFilter,
        leaks::table_id(bridge),
        |found, host| filter.plan(&host.vrfs, found),
    )
}

/// Returns the tables that evaluate packets and frames. No other policy table has the addresses of
/// remote containers.
pub fn policy_tables<'a>(bridge: &BridgeName, enforcement: &'a Enforcement) -> [OwnTable<'a>; 2] {
    [
        table(
            Component::Policies,
            policy::packets_table_id(bridge),
            |found| enforcement.plan_packets(found),
        ),
        table(
            Component::Policies,
            policy::frames_table_id(bridge),
            |found| enforcement.plan_frames(found),
        ),
    ]
}

/// Returns the tables that have the backends and the egress clients of VIPs.
pub fn vip_tables<'a>(bridge: &'a BridgeName, vips: &'a DesiredVips) -> [OwnTable<'a>; 3] {
    let ingress = |kind: IngressTable| {
        table(Component::VipRules, kind.table_id(bridge), move |found| {
            kind.plan(vips, bridge, found)
        })
    };
    [
        ingress(IngressTable::Persistent),
        ingress(IngressTable::WithRouter),
        table(Component::VipRules, egress::table_id(bridge), |found| {
            egress::plan(vips, bridge, found)
        }),
    ]
}

/// Returns the tables of permits, with those that `grant` allows: by address on Docker's gateway
/// bridge, and by port.
pub fn permits_tables<'a>(
    bridge: &'a BridgeName,
    enforcement: &'a Enforcement,
    grant: Grant,
) -> [OwnTable<'a>; 2] {
    let addresses = move |found: Option<&Table>| enforcement.plan_gateway(grant, found);
    let ports = move |found: Option<&Table>| enforcement.plan_permits(bridge, grant, found);
    let tables = [
        table(Component::Policies, gateway::table_id(bridge), addresses),
        table(Component::Policies, permits::table_id(bridge), ports),
    ];
    tables.map(|table| OwnTable {
        stage: Stage::Permits,
        ..table
    })
}

/// Returns the tables that depend on the [`HostRouting`]: the forwarding filter, and the subnet
/// routes.
pub fn routing_tables<'a>(bridge: &'a BridgeName, rules: &'a HostRules) -> [OwnTable<'a>; 2] {
    let HostRules {
        subnets, vips, nat, ..
    } = rules;
    let filter: Planner<'a> = Box::new(|found, host| {
        forwarding::plan(subnets, rules.has_kube_proxy, host, bridge, found)
    });
    let routes: Planner<'a> = Box::new(|found, host| {
        SubnetRules {
            subnets,
            vips,
            ports: &nat.reserved,
            host,
            bridge,
        }
        .plan(found)
    });
    [
        (forwarding::table_id(bridge), filter),
        (subnets::rules::table_id(bridge), routes),
    ]
    .map(|(id, plan)| OwnTable {
        component: Component::SubnetRules,
        id,
        stage: Stage::Alone,
        plan,
        only_beside_nat: false,
    })
}

/// Lists the tables that are derived from the [`HostRules`]: NAT, VIPs, port rules and conntrack
/// limits.
fn tables_of_host_rules<'a>(
    bridge: &'a BridgeName,
    filter: Option<&'a Filter>,
    rules: &'a HostRules,
    conntrack_limits: Option<ConntrackLimits>,
) -> Vec<OwnTable<'a>> {
    let others = move |family| {
        let plan = move |found: Option<&Table>| rules.plan_secondary(family, filter, found);
        table(
            Component::PortRules,
            secondary::table_id(family, bridge),
            plan,
        )
    };
    let [persistent, with_router, egress] = vip_tables(bridge, &rules.vips);
    vec![
        table_for_host(
            Component::Translation,
            host_rules::masquerade_table_id(bridge),
            |found, host| rules.plan_masquerade(bridge, host.ephemeral_ports, found),
        ),
        table_for_host(
            Component::Translation,
            host_rules::masquerade6_table_id(bridge),
            |found, host| rules.plan_masquerade6(bridge, host.ephemeral_ports, found),
        ),
        table(
            Component::Translation,
            invalid::table_id(bridge),
            move |found| invalid::plan(rules, filter, bridge, found),
        ),
        OwnTable {
            only_beside_nat: rules.masquerade.is_none() && !rules.nat.publishes(),
            ..table(Component::HostPorts, nat::table_id(bridge), |found| {
                rules.nat.plan(found)
            })
        },
        persistent,
        with_router,
        egress,
        table(
            Component::PortRules,
            host_rules::ports_table_id(bridge),
            |found| rules.plan_ports(bridge, found),
        ),
        others(Family::Bridge),
        others(Family::Inet),
        table(
            Component::ConntrackLimits,
            conntrack_limits::table_id(bridge),
            move |found| {
                conntrack_limits::plan(conntrack_limits, bridge, &rules.other_addresses, found)
            },
        ),
    ]
}

fn table<'a>(
    component: Component,
    id: TableId,
    plan: impl Fn(Option<&Table>) -> Vec<TableChange> + Send + 'a,
) -> OwnTable<'a> {
    table_for_host(component, id, move |found, _| plan(found))
}

fn table_for_host<'a>(
    component: Component,
    id: TableId,
    plan: impl Fn(Option<&Table>, &HostRouting) -> Vec<TableChange> + Send + 'a,
) -> OwnTable<'a> {
    let is_policy_or_nat = matches!(
        component,
        Component::Policies | Component::Translation | Component::HostPorts | Component::VipRules
    );
    let stage = if is_policy_or_nat {
        Stage::Together
    } else {
        Stage::Alone
    };
    OwnTable {
        component,
        id,
        stage,
        plan: Box::new(plan),
        only_beside_nat: false,
    }
}
