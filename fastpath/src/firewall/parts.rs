//! The list of all parts of the ruleset.
//!
//! To add one, add an entry to [`Ruleset::parts`]. The part is then written before a container that
//! needs it is attached, restored when another program changes it, shown by `weft doctor --plan`,
//! and removed by `weft reset`. Only the `netdev` tables are not listed: they refer to interfaces
//! by ifindex, so they are written after those have been created.

use std::sync::Arc;

use weft_nftables::{Family, Table, TableChange};

use super::boundary::Filter;
use super::conntrack_limits::ConntrackLimits;
use super::host_rules::{HostRules, gateway};
use super::invalid;
use super::latch::{self, Latch};
use super::leaks::LeakFilter;
use crate::names::BridgeName;
use crate::pipeline::{self, OwnTable, Stage};
use crate::policy::{Enforcement, Grant, Rules};
use crate::problem::Component;
use crate::subnets::forwarding;
use crate::subnets::routing::HostRouting;
use crate::subnets::rules::SubnetRules;
use crate::vip::{DesiredVips, egress, guard, ingress, return_path};
use crate::{marking, ruleset};

/// The desired rules of one bridge.
#[derive(Clone, Copy)]
pub struct Ruleset<'a> {
    /// The bridge.
    pub bridge: &'a BridgeName,
    /// The source filter.
    pub filter: Option<&'a Filter>,
    /// NAT, VIPs, subnets, and the rules for ports.
    pub rules: &'a HostRules,
    /// Policies, private networks and permits.
    pub enforcement: &'a Enforcement,
    /// The marks for the tc filters.
    pub latch: Option<&'a Latch>,
}

/// What a part may depend on besides the desired state.
#[derive(Clone, Copy)]
pub(super) struct Observed<'a> {
    /// The part's whole table, as the kernel has it.
    pub(super) found: Option<&'a Table>,
    /// The policies that `found` is known to have.
    pub(super) written: Option<&'a Rules>,
    pub(super) host: &'a HostRouting,
    pub(super) conntrack_limits: Option<ConntrackLimits>,
    /// Finds out whether another program performs DNAT.
    pub(super) others_translate: &'a dyn Fn() -> bool,
}

type Builder<'a> = Box<dyn Fn(Observed<'_>) -> Option<Table> + Send + 'a>;

/// The chains and sets of one feature in one table.
pub struct Part<'a> {
    /// The component that depends on it.
    pub component: Component,
    /// Any of its stages.
    pub(super) stage: Stage,
    /// Builds it. `None` if the host does not need it.
    build: Builder<'a>,
    /// The policies, if it has them. They are by far the largest part, so only the sets that have
    /// changed since their last write are compared.
    pub(super) policies: Option<&'a Arc<Rules>>,
}

/// Returns the changes that give a table those of the `parts` that belong in it. Their marks count
/// only if the table then has its latch.
pub(super) fn plan(table: OwnTable, parts: &[Part<'_>], on: Observed<'_>) -> Vec<TableChange> {
    let own = parts.iter().filter(|part| part.stage.table == table);
    let mut built = Vec::new();
    let mut has_latch = latch::is_in(on.found);
    let mut patch = Table::default();
    for part in own {
        if let Some((policies, written)) = part.policies.zip(on.written)
            && let Some(changed) = policies.patch(written, on.found)
        {
            patch = ruleset::layer(part.stage, changed);
            continue;
        }
        let rules = (part.build)(on);
        if part.component == Component::Latch {
            has_latch = rules.is_some();
        }
        built.push((part.stage, rules));
    }
    if !has_latch {
        let present = built.iter_mut().filter_map(|(_, rules)| rules.as_mut());
        present.for_each(marking::close);
    }
    ruleset::plan(table, built, patch, on.found)
}

impl<'a> Ruleset<'a> {
    /// Lists all parts, including those that must be absent. If the kernel rejects them together,
    /// they are written one by one in this order.
    pub fn parts(self, grant: Grant) -> Vec<Part<'a>> {
        let Self {
            bridge,
            filter,
            rules,
            enforcement,
            latch,
        } = self;
        let mut all = vec![
            part(Component::SourceFilter, pipeline::FILTER_INPUT, move |_| {
                filter.map(Filter::table)
            }),
            leak_part(&rules.leaks),
        ];
        all.extend(policy_parts(enforcement));
        all.extend(permit_parts(bridge, enforcement, grant));
        all.extend(routing_parts(bridge, rules));
        all.extend(self.nat_parts());
        all.extend(vip_parts(bridge, &rules.vips));
        all.extend(self.port_parts());

        let inherits = enforcement.inherits_a_table();
        let stages = [pipeline::LATCH_BRIDGE, pipeline::LATCH_ARRIVAL];
        all.extend(stages.map(|stage| {
            part(Component::Latch, stage, move |on| {
                latch?.part(stage.table, bridge, inherits, on.found)
            })
        }));
        all
    }

    fn nat_parts(self) -> [Part<'a>; 3] {
        let Self {
            bridge,
            filter,
            rules,
            ..
        } = self;
        let has_nat = rules.masquerade.is_some()
            || rules.nat.publishes()
            || !rules.vips.translated().is_empty();
        [
            part(Component::Translation, pipeline::MASQUERADE, move |on| {
                rules.masquerade_part(bridge, on.host.ephemeral_ports)
            }),
            part(Component::Translation, pipeline::INVALID, move |_| {
                invalid::table(rules, filter, bridge)
            }),
            // This enables conntrack for all traffic, which a host without NAT should be spared.
            part(Component::HostPorts, pipeline::RESERVED_IN, move |on| {
                let table = rules.nat.table()?;
                (has_nat || (on.others_translate)()).then_some(table)
            }),
        ]
    }

    fn port_parts(self) -> [Part<'a>; 5] {
        let Self {
            bridge,
            filter,
            rules,
            ..
        } = self;
        let permits = self.enforcement.permits();
        let needs_permits = permits.is_some_and(|permits| permits.gateway.is_some());
        [
            part(Component::PortRules, pipeline::PORTS_IN, move |on| {
                rules.ports_part(bridge, ruleset::is_called(on.found, pipeline::PORTS_IN))
            }),
            part(
                Component::PortRules,
                pipeline::SECONDARY_FRAMES,
                move |_| rules.secondary_part(Family::Bridge, filter),
            ),
            part(
                Component::PortRules,
                pipeline::SECONDARY_PACKETS,
                move |_| rules.secondary_part(Family::Inet, filter),
            ),
            part(Component::PortRules, pipeline::UNKNOWN_PORTS, move |_| {
                let checks = &rules.gateway_checks;
                (needs_permits || !checks.is_empty())
                    .then(|| gateway::table(checks, &rules.gateway_bridge, needs_permits))
            }),
            part(
                Component::ConntrackLimits,
                pipeline::CONNTRACK_LIMITS,
                move |on| Some(on.conntrack_limits?.table(bridge, rules)),
            ),
        ]
    }
}

/// Returns the leak filter.
pub fn leak_part(filter: &LeakFilter) -> Part<'_> {
    part(Component::LeakFilter, pipeline::LEAKS, |on| {
        filter.table(&on.host.vrfs)
    })
}

/// Returns the parts that evaluate packets and frames, except for inherited ones. No other part of
/// the policies has the addresses of remote containers.
pub fn policy_parts(enforcement: &Enforcement) -> Vec<Part<'_>> {
    let [packets, frames] = [pipeline::POLICY_FORWARD, pipeline::POLICY_FRAMES].map(|stage| {
        let policies = enforcement.rules(stage);
        let build = move |on: Observed<'_>| Some(policies?.whole(on.found));
        Part {
            policies,
            ..part(Component::Policies, stage, build)
        }
    });
    let packets = (!enforcement.is_inherited()).then_some(packets);
    let frames = (!enforcement.inherits_a_table()).then_some(frames);
    packets.into_iter().chain(frames).collect()
}

/// Returns the permits that `grant` allows, unless they are inherited: by address on Docker's
/// gateway bridge, and by port.
pub fn permit_parts<'a>(
    bridge: &'a BridgeName,
    enforcement: &'a Enforcement,
    grant: Grant,
) -> Vec<Part<'a>> {
    if enforcement.is_inherited() {
        return Vec::new();
    }
    vec![
        part(
            Component::Policies,
            pipeline::GATEWAY_PERMITS_IN,
            move |on| enforcement.gateway_part(grant, on.found),
        ),
        part(Component::Policies, pipeline::PERMITS_IN, move |on| {
            enforcement.permits_part(bridge, grant, on.found)
        }),
    ]
}

/// Returns the parts that have the backends and the egress clients of VIPs.
pub fn vip_parts<'a>(bridge: &'a BridgeName, vips: &'a DesiredVips) -> Vec<Part<'a>> {
    let mut parts = vec![
        part(Component::VipRules, pipeline::VIPS_IN, |_| {
            (!vips.translated().is_empty()).then(|| ingress::persistent(vips, bridge))
        }),
        part(Component::VipRules, pipeline::SLEEVE_VIPS_IN, |_| {
            ingress::with_router(vips)
        }),
        part(Component::VipRules, pipeline::EGRESS_MARK, |on| {
            (!vips.egress.is_empty()).then(|| {
                let found = ruleset::part(on.found, pipeline::EGRESS_MARK);
                egress::table(vips, bridge, &on.host.resolvers, found.as_ref())
            })
        }),
        part(Component::VipRules, pipeline::EGRESS_GUARD, |_| {
            guard::idle(vips)
        }),
    ];
    if !vips.inherits_return_path() {
        parts.push(part(Component::VipRules, pipeline::RETURN_MARK, |_| {
            return_path::table(vips, bridge)
        }));
    }
    parts
}

/// Returns the guard for whichever egress rules the kernel has. It replaces that of [`vip_parts`]
/// when the parts are written one by one.
pub(super) fn guard_part<'a>(bridge: &'a BridgeName, vips: &'a DesiredVips) -> Part<'a> {
    part(Component::VipRules, pipeline::EGRESS_GUARD, |on| {
        let found = ruleset::part(on.found, pipeline::EGRESS_MARK);
        guard::table(vips, bridge, found.as_ref())
    })
}

/// Returns the parts that depend on the [`HostRouting`]: the forwarding filter, and the subnet
/// routes.
pub fn routing_parts<'a>(bridge: &'a BridgeName, rules: &'a HostRules) -> [Part<'a>; 2] {
    let subnets = &rules.subnets;
    [
        part(Component::SubnetRules, pipeline::NOT_A_ROUTER, move |on| {
            (!on.host.opened.is_empty())
                .then(|| forwarding::table(subnets, rules.has_kube_proxy, on.host, bridge))
        }),
        part(Component::SubnetRules, pipeline::ROUTE_MARK, move |on| {
            let rules = SubnetRules {
                subnets,
                vips: &rules.vips,
                ports: &rules.nat.reserved,
                host: on.host,
                bridge,
            };
            subnets.prefixes().next().map(|_| rules.table())
        }),
    ]
}

fn part<'a>(
    component: Component,
    stage: Stage,
    build: impl Fn(Observed<'_>) -> Option<Table> + Send + 'a,
) -> Part<'a> {
    Part {
        component,
        stage,
        build: Box::new(build),
        policies: None,
    }
}
