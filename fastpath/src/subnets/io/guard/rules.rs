//! The routing rules around the guard's table.
//!
//! That table sends packets for remote subnets into the overlay. The routers' own traffic, the
//! *mesh*, must skip it, because it carries the overlay. An *announcer* is a host that offers to
//! forward between the overlay and an external subnet.
//!
//! ```text
//! 675:  l3mdev goto 681                                              only with a VRF
//! 676:  from <range> goto 678                                        only on an announcer
//! 677:  to <own subnet> fwmark <announcer> iif <bridge> goto 680     only on an announcer
//! 678:  fwmark <announcer> lookup <its table>                        see `routing::marked`
//! 679:  fwmark <underlay> goto 681
//! 679:  iif lo ipproto udp sport 6783 goto 681                       and the other mesh ports
//! 679:  to <narrower route> lookup main suppress_prefixlength <its length - 1>
//! 680:  lookup <guard>
//! 681:  nop
//! ```
//!
//! `goto` lets the host's own rules apply to the mesh, which `lookup main` would skip. Every rule
//! also names the guard's table, by which a router recognises the rules of its bridge.
//!
//! `overtaking` shows the further rules that get a subnet past those of a VPN.

use ipnet::IpNet;

use crate::names::BridgeName;
use crate::nat::{HostPort, Reserved};
use crate::pipeline::{
    BRIDGE_BITS, MARK_UNDERLAY, RULE_BYPASS, RULE_END, RULE_FROM_CONTAINERS, RULE_GUARD,
    RULE_MARKED, RULE_REVERSE_PATH, RULE_VRF, route_marks_of,
};
use crate::routing::{Action, LOCAL_TABLE, RoutingRule};
use crate::subnets::overtaking::{Kind, Overtaking};
use crate::subnets::routing::HostRouting;
use crate::subnets::{SubnetRoutes, longest_match};

/// Returns the rules of one IP version.
pub(super) fn wanted(
    is_ipv4: bool,
    subnets: &SubnetRoutes,
    ports: &Reserved,
    bridge: &BridgeName,
) -> Vec<RoutingRule> {
    let rule = |priority, action| RoutingRule {
        action,
        priority,
        is_ipv4,
        ..RoutingRule::default()
    };
    let bypass = || rule(RULE_BYPASS, Action::Goto(RULE_END));
    // In a routing rule, `iif lo` matches the packets that this host itself sends.
    let own = |port: &HostPort| RoutingRule {
        interface: Some("lo".to_owned()),
        protocol: Some(port.protocol as u8),
        ..bypass()
    };

    let mut rules = vec![
        rule(RULE_GUARD, Action::Lookup),
        rule(RULE_END, Action::Nop),
        RoutingRule {
            mark: Some(MARK_UNDERLAY),
            mask: Some(u32::MAX),
            ..bypass()
        },
    ];
    for port in &ports.mesh {
        rules.push(RoutingRule {
            source_port: Some(port.port),
            ..own(port)
        });
        rules.push(RoutingRule {
            destination_port: Some(port.port),
            ..own(port)
        });
    }
    for server in &subnets.bypass {
        let to = server.address.map(IpNet::from);
        rules.push(RoutingRule {
            to,
            destination_port: Some(server.port),
            ..own(server)
        });
    }
    // `rp_filter` needs the ports of the servers' replies. The kernel reads them only if a rule
    // without `iif lo` asks for a protocol: see `fib_rule_requires_fldissect`.
    if is_ipv4 && let Some(server) = subnets.bypass.first() {
        rules.push(RoutingRule {
            protocol: Some(server.protocol as u8),
            ..rule(RULE_BYPASS, Action::Nop)
        });
    }
    // With `src_valid_mark`, `rp_filter` looks a machine's address up with its packet's mark, and
    // would find the announcer. Only containers really send to a subnet of this host with such a
    // mark.
    if is_ipv4 && subnets.admitted().next().is_some() {
        let skip = || rule(RULE_FROM_CONTAINERS, Action::Goto(RULE_MARKED));
        rules.extend(subnets.ranges.iter().map(|range| RoutingRule {
            from: Some(*range),
            ..skip()
        }));
        rules.extend(subnets.admitted().map(|subnet| RoutingRule {
            to: Some(subnet),
            interface: Some(bridge.to_string()),
            mark: Some(route_marks_of(bridge)),
            mask: Some(BRIDGE_BITS),
            ..rule(RULE_REVERSE_PATH, Action::Goto(RULE_GUARD))
        }));
    }
    rules.retain(|rule| {
        rule.from
            .or(rule.to)
            .is_none_or(|network| network.addr().is_ipv4() == is_ipv4)
    });
    // The kernel refuses the highest port in a rule.
    rules.retain(|rule| rule.source_port.or(rule.destination_port) != Some(u16::MAX));
    rules
}

/// Returns the rule that leaves the packets in a VRF to the host's own rules.
pub(super) fn for_vrfs(is_ipv4: bool) -> RoutingRule {
    RoutingRule {
        action: Action::Goto(RULE_END),
        priority: RULE_VRF,
        is_ipv4,
        is_for_vrfs: true,
        ..RoutingRule::default()
    }
}

/// Returns the rules that get subnets past those of a VPN. What skips the guard by one of the
/// `usual` rules still meets the VPN's.
pub(super) fn ahead_of_vpn(overtaking: &Overtaking, usual: &[RoutingRule]) -> Vec<RoutingRule> {
    let Some(gap) = overtaking.gap().filter(|_| !overtaking.subnets.is_empty()) else {
        return Vec::new();
    };
    let bypasses = usual
        .iter()
        .filter(|rule| rule.action == Action::Goto(RULE_END));
    let exceptions = bypasses.map(|rule| RoutingRule {
        action: Action::Goto(gap.first),
        priority: gap.exception_priority(),
        ..rule.clone()
    });
    let jumps = overtaking.subnets.iter().map(|subnet| RoutingRule {
        action: Action::Goto(gap.next),
        priority: gap.jump_priority(),
        is_ipv4: subnet.addr().is_ipv4(),
        to: Some(*subnet),
        ..RoutingRule::default()
    });
    exceptions.chain(jumps).collect()
}

/// Returns the priority and the kind of another program's rule, or of the kernel's rule for local
/// addresses; `None` for any other rule, and for one of the other IP version.
pub(super) fn classify(
    rule: &RoutingRule,
    is_ipv4: bool,
    subnets: &SubnetRoutes,
) -> Option<(u32, Kind)> {
    if rule.is_ipv4 != is_ipv4 {
        return None;
    }
    let kind = if rule.table == LOCAL_TABLE {
        Kind::Local
    } else if !rule.is_foreign {
        return None;
    } else if rule.is_catch_all(subnets.routes.keys().copied()) {
        Kind::CatchAll
    } else {
        Kind::Specific
    };
    Some((rule.priority, kind))
}

/// Returns the rules that let the host's narrower routes precede the guard. If such a route
/// vanishes, the lookup goes on to the guard. A `throw` would lead to the default route instead.
pub(super) fn for_narrower_routes(subnets: &SubnetRoutes, host: &HostRouting) -> Vec<RoutingRule> {
    let mut remote = subnets.targets(host);
    remote.retain(|_, target| target.is_remote());
    let mut rules = Vec::new();
    for route in subnets.narrower_routes(host) {
        if longest_match(&remote, route).is_none() {
            continue;
        }
        let holes: Vec<IpNet> = remote
            .keys()
            .copied()
            .filter(|subnet| route.contains(subnet))
            .collect();
        rules.extend(subtract(route, &holes).into_iter().map(|part| RoutingRule {
            action: Action::MainIfLonger(route.prefix_len().saturating_sub(1).into()),
            priority: RULE_BYPASS,
            is_ipv4: route.addr().is_ipv4(),
            to: Some(part),
            ..RoutingRule::default()
        }));
    }
    rules
}

/// Returns the prefixes that make up `network` without the `holes` in it.
fn subtract(network: IpNet, holes: &[IpNet]) -> Vec<IpNet> {
    if holes.contains(&network) {
        return Vec::new();
    }
    if !holes.iter().any(|hole| network.contains(hole)) {
        return vec![network];
    }
    let halves = network
        .subnets(network.prefix_len() + 1)
        .into_iter()
        .flatten();
    halves.flat_map(|half| subtract(half, holes)).collect()
}

/// Returns the subnet that one of the guard's rules gets past the rules of a VPN.
pub(super) fn overtaken_subnet(rule: &RoutingRule) -> Option<IpNet> {
    let is_jump = matches!(rule.action, Action::Goto(_)) && rule.interface.is_none();
    rule.to.filter(|_| is_jump)
}
