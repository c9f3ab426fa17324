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
//! 678:  fwmark <announcer> lookup <its table>                        see `vip::io::routes`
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

use std::net::IpAddr;

use ipnet::IpNet;
use netlink_packet_route::AddressFamily;
use netlink_packet_route::route::{RouteHeader, RouteProtocol};
use netlink_packet_route::rule::{
    RuleAction, RuleAttribute, RuleFlags, RuleMessage, RulePortRange,
};

use crate::names::BridgeName;
use crate::nat::{HostPort, Reserved};
use crate::pipeline::{
    BRIDGE_BITS, MARK_UNDERLAY, RULE_BYPASS, RULE_END, RULE_FROM_CONTAINERS, RULE_GUARD,
    RULE_MARKED, RULE_REVERSE_PATH, RULE_VRF, route_marks_of,
};
use crate::subnets::overtaking::{Kind, Overtaking};
use crate::subnets::routing::HostRouting;
use crate::subnets::{SubnetRoutes, longest_match};
use crate::vip::io::routes::family;

/// A routing rule. Rules sort in the order in which they are added.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RoutingRule {
    action: Action,
    priority: u32,
    is_ipv4: bool,
    from: Option<IpNet>,
    to: Option<IpNet>,
    interface: Option<String>,
    mark: Option<u32>,
    mask: Option<u32>,
    protocol: Option<u8>,
    source_port: Option<u16>,
    destination_port: Option<u16>,
    is_for_vrfs: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Action {
    #[default]
    Nop,
    Goto(u32),
    /// Takes a route of the main table if its prefix is longer than this.
    MainIfLonger(u32),
    Lookup,
}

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

pub(super) fn is_for_vrfs(rule: &RuleMessage) -> bool {
    rule.attributes.contains(&RuleAttribute::L3MDev)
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
    message: &RuleMessage,
    is_ipv4: bool,
    subnets: &SubnetRoutes,
) -> Option<(u32, Kind)> {
    let has = |attribute| message.attributes.contains(&attribute);
    let rule = RoutingRule::read(message);
    if rule.is_ipv4 != is_ipv4 {
        return None;
    }
    if has(RuleAttribute::Table(libc::RT_TABLE_LOCAL.into())) {
        return Some((rule.priority, Kind::Local));
    }
    if has(RuleAttribute::Protocol(RouteProtocol::Kernel)) {
        return None;
    }

    // wg-quick selects with `not fwmark`, and other VPNs with `fwmark 0/<mask>`.
    let is_inverted = message.header.flags.contains(RuleFlags::Invert);
    let is_for_some = rule.from.is_some()
        || rule.interface.as_deref().is_some_and(|name| name != "lo")
        || rule.mark.is_some_and(|mark| mark != 0)
        || rule.protocol.is_some()
        || rule.is_for_vrfs;
    // A rule that names a subnet, or a part of it, is meant for that subnet.
    let is_wider = |to: IpNet| {
        let mut routed = subnets.routes.keys();
        routed.any(|subnet| to.contains(subnet) && to != *subnet)
    };
    let is_catch_all = message.header.action == RuleAction::ToTable
        && (is_inverted || (!is_for_some && rule.to.is_none_or(is_wider)));
    let kind = if is_catch_all {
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

/// Whether a rule belongs to the guard with this table. One that looks the main table up, or is
/// for VRFs, has the number as a link group to suppress, in which there is no link.
pub(super) fn names_table(rule: &RuleMessage, table: u32) -> bool {
    rule.attributes.contains(&RuleAttribute::Table(table))
        || rule
            .attributes
            .contains(&RuleAttribute::SuppressIfGroup(table))
}

impl RoutingRule {
    /// Returns the subnet that this rule gets past the rules of a VPN.
    pub(super) fn overtaken_subnet(&self) -> Option<IpNet> {
        let is_jump = matches!(self.action, Action::Goto(_)) && self.interface.is_none();
        self.to.filter(|_| is_jump)
    }

    pub(super) fn read(message: &RuleMessage) -> Self {
        let header = &message.header;
        let network = |address: &IpAddr, length| IpNet::new(*address, length).ok();
        let mut rule = Self {
            is_ipv4: header.family == AddressFamily::Inet,
            ..Self::default()
        };
        if header.action == RuleAction::ToTable {
            rule.action = Action::Lookup;
        }
        for attribute in &message.attributes {
            match attribute {
                RuleAttribute::Goto(target) => rule.action = Action::Goto(*target),
                // The kernel reports -1 for a rule that suppresses nothing.
                RuleAttribute::SuppressPrefixLen(length) if *length != u32::MAX => {
                    rule.action = Action::MainIfLonger(*length);
                }
                RuleAttribute::Priority(priority) => rule.priority = *priority,
                RuleAttribute::Source(address) => rule.from = network(address, header.src_len),
                RuleAttribute::Destination(address) => rule.to = network(address, header.dst_len),
                RuleAttribute::IifName(name) => rule.interface = Some(name.clone()),
                RuleAttribute::L3MDev => rule.is_for_vrfs = true,
                RuleAttribute::FwMark(mark) => rule.mark = Some(*mark),
                RuleAttribute::FwMask(mask) => rule.mask = Some(*mask),
                RuleAttribute::IpProtocol(protocol) => rule.protocol = (*protocol).try_into().ok(),
                RuleAttribute::SourcePortRange(ports) => rule.source_port = Some(ports.start),
                RuleAttribute::DestinationPortRange(ports) => {
                    rule.destination_port = Some(ports.start)
                }
                _ => {}
            }
        }
        rule
    }

    pub(super) fn message(&self, table: u32) -> RuleMessage {
        let mut message = RuleMessage::default();
        let only = |port| RulePortRange::new(port, port);
        let (action, target) = match self.action {
            Action::Nop => (RuleAction::Nop, None),
            Action::Goto(target) => (RuleAction::Goto, Some(target)),
            Action::MainIfLonger(_) | Action::Lookup => (RuleAction::ToTable, None),
        };
        message.header.family = family(self.is_ipv4);
        message.header.action = action;
        message.header.src_len = self.from.map_or(0, |from| from.prefix_len());
        message.header.dst_len = self.to.map_or(0, |to| to.prefix_len());
        let attributes = [
            Some(RuleAttribute::Priority(self.priority)),
            // systemd-networkd deletes the rules of every other protocol.
            Some(RuleAttribute::Protocol(RouteProtocol::Kernel)),
            target.map(RuleAttribute::Goto),
            self.from.map(|from| RuleAttribute::Source(from.addr())),
            self.to.map(|to| RuleAttribute::Destination(to.addr())),
            self.interface.clone().map(RuleAttribute::IifName),
            self.mark.map(RuleAttribute::FwMark),
            self.mask.map(RuleAttribute::FwMask),
            self.protocol
                .map(|protocol| RuleAttribute::IpProtocol(protocol.into())),
            self.source_port
                .map(only)
                .map(RuleAttribute::SourcePortRange),
            self.destination_port
                .map(only)
                .map(RuleAttribute::DestinationPortRange),
        ];
        message.attributes = attributes.into_iter().flatten().collect();
        if let Action::MainIfLonger(length) = self.action {
            message.attributes.extend([
                RuleAttribute::Table(RouteHeader::RT_TABLE_MAIN.into()),
                RuleAttribute::SuppressPrefixLen(length),
                RuleAttribute::SuppressIfGroup(table),
            ]);
        } else if self.is_for_vrfs {
            // The kernel refuses a table in such a rule.
            message
                .attributes
                .extend([RuleAttribute::L3MDev, RuleAttribute::SuppressIfGroup(table)]);
        } else {
            message.attributes.push(RuleAttribute::Table(table));
        }
        message
    }
}
