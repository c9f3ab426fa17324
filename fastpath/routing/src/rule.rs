//! A routing rule, and its `RTM_NEWRULE` message.

use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;
use netlink_packet_route::AddressFamily;
use netlink_packet_route::route::RouteProtocol;
use netlink_packet_route::rule::{
    RuleAction, RuleAttribute, RuleFlags, RuleMessage, RulePortRange,
};

use crate::{MAIN_TABLE, family};

/// The link group of an interface that has been put into none.
const DEFAULT_GROUP: u32 = 0;

/// A routing rule.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RoutingRule {
    /// What it does with a packet that it selects.
    pub action: Action,
    /// The kernel tries the rules in this order, and equal ones as they were added.
    pub priority: u32,
    /// Whether it is for IPv4, and not for IPv6.
    pub is_ipv4: bool,
    /// The table that it names. A rule of Weft does so even if it looks up none or the main one,
    /// to show whose it is.
    pub table: u32,
    /// The selector `from`.
    pub from: Option<IpNet>,
    /// The selector `to`.
    pub to: Option<IpNet>,
    /// The selector `iif`.
    pub interface: Option<String>,
    /// The selector `fwmark`.
    pub mark: Option<u32>,
    /// The bits of the mark that are compared.
    pub mask: Option<u32>,
    /// The selector `ipproto`.
    pub protocol: Option<u8>,
    /// The selector `sport`, or the start of its range.
    pub source_port: Option<u16>,
    /// The end of that range, if it has several ports.
    pub last_source_port: Option<u16>,
    /// The selector `dport`.
    pub destination_port: Option<u16>,
    /// The selector `l3mdev`.
    pub is_for_vrfs: bool,
    /// Whether it selects the packets that its selectors do not match. This is only read.
    pub is_inverted: bool,
    /// Whether it lacks the protocol `kernel`, which the rules of Weft and of the kernel have.
    pub is_foreign: bool,
}

/// What a rule does. Rules are added in this order, so a lookup never lacks its exceptions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Action {
    /// Nothing, or something that Weft never writes.
    #[default]
    Nop,
    /// Goes on with the rule of this priority.
    Goto(u32),
    /// Takes a route of the main table if its prefix is longer than this.
    MainIfLonger(u32),
    /// Takes a route of the main table if its interface is in a link group, as Weft's are.
    MainIfGrouped,
    /// Takes a route of the rule's table.
    Lookup,
}

impl RoutingRule {
    /// Whether it is the rule that the kernel adds with the first VRF.
    pub fn looks_up_vrfs(&self) -> bool {
        self.is_for_vrfs && self.action == Action::Lookup
    }

    /// Whether it looks a table up for ordinary packets to one of these networks, as the rule of a
    /// VPN does. A rule that names such a network, or a part of it, is meant for that network.
    pub fn is_catch_all(&self, mut networks: impl Iterator<Item = IpNet>) -> bool {
        // wg-quick selects with `not fwmark`, and other VPNs with `fwmark 0/<mask>`.
        let is_for_some = self.from.is_some()
            || self.interface.as_deref().is_some_and(|name| name != "lo")
            || self.mark.is_some_and(|mark| mark != 0)
            || self.protocol.is_some()
            || self.is_for_vrfs;
        let is_wider = |to: IpNet| networks.any(|network| to.contains(&network) && to != network);
        !matches!(self.action, Action::Nop | Action::Goto(_))
            && (self.is_inverted || (!is_for_some && self.to.is_none_or(is_wider)))
    }

    /// Reads a rule.
    pub fn decode(message: &RuleMessage) -> Self {
        let header = &message.header;
        let network = |address: &IpAddr, length| IpNet::new(*address, length).ok();
        let mut rule = Self {
            is_ipv4: header.family == AddressFamily::Inet,
            is_inverted: header.flags.contains(RuleFlags::Invert),
            is_foreign: true,
            ..Self::default()
        };
        if header.action == RuleAction::ToTable {
            rule.action = Action::Lookup;
        }
        let mut group = None;
        for attribute in &message.attributes {
            match attribute {
                RuleAttribute::Goto(target) => rule.action = Action::Goto(*target),
                // The kernel reports -1 for a rule that suppresses nothing.
                RuleAttribute::SuppressPrefixLen(u32::MAX) => {}
                RuleAttribute::SuppressPrefixLen(length) if rule.action == Action::Lookup => {
                    rule.action = Action::MainIfLonger(*length);
                }
                RuleAttribute::SuppressIfGroup(number) => group = Some(*number),
                RuleAttribute::Table(table) => rule.table = *table,
                RuleAttribute::Protocol(RouteProtocol::Kernel) => rule.is_foreign = false,
                RuleAttribute::Priority(priority) => rule.priority = *priority,
                RuleAttribute::Source(address) => rule.from = network(address, header.src_len),
                RuleAttribute::Destination(address) => rule.to = network(address, header.dst_len),
                RuleAttribute::IifName(name) => rule.interface = Some(name.clone()),
                RuleAttribute::L3MDev => rule.is_for_vrfs = true,
                RuleAttribute::FwMark(mark) => rule.mark = Some(*mark),
                RuleAttribute::FwMask(mask) => rule.mask = Some(*mask),
                RuleAttribute::IpProtocol(protocol) => rule.protocol = (*protocol).try_into().ok(),
                RuleAttribute::SourcePortRange(ports) => {
                    rule.source_port = Some(ports.start);
                    rule.last_source_port = Some(ports.end).filter(|last| *last != ports.start);
                }
                RuleAttribute::DestinationPortRange(ports) => {
                    rule.destination_port = Some(ports.start)
                }
                _ => {}
            }
        }
        if let Some(group) = group.filter(|_| !rule.is_foreign) {
            rule.table = group;
            if group == DEFAULT_GROUP {
                rule.action = Action::MainIfGrouped;
            }
        }
        rule
    }

    /// Returns the message that adds or removes the rule.
    pub fn encode(&self) -> RuleMessage {
        let mut message = RuleMessage::default();
        message.header.family = family(self.is_ipv4);
        message.header.src_len = self.from.map_or(0, |from| from.prefix_len());
        message.header.dst_len = self.to.map_or(0, |to| to.prefix_len());
        let only = |port| RulePortRange::new(port, port);
        let protocol = |number: u8| RuleAttribute::IpProtocol(number.into());
        let attributes = [
            Some(RuleAttribute::Priority(self.priority)),
            (!self.is_foreign).then_some(RuleAttribute::Protocol(RouteProtocol::Kernel)),
            self.from.map(|from| RuleAttribute::Source(from.addr())),
            self.to.map(|to| RuleAttribute::Destination(to.addr())),
            self.interface.clone().map(RuleAttribute::IifName),
            self.mark.map(RuleAttribute::FwMark),
            self.mask.map(RuleAttribute::FwMask),
            self.protocol.map(protocol),
            self.source_port
                .map(|first| RulePortRange::new(first, self.last_source_port.unwrap_or(first)))
                .map(RuleAttribute::SourcePortRange),
            self.destination_port
                .map(only)
                .map(RuleAttribute::DestinationPortRange),
        ];
        let mut attributes = Vec::from_iter(attributes.into_iter().flatten());

        // A rule that looks the main table up, or is for VRFs, cannot have its owner's table. It
        // has the number as a link group to suppress, in which there is no link.
        let as_group = RuleAttribute::SuppressIfGroup(self.table);
        let main = RuleAttribute::Table(MAIN_TABLE);
        match self.action {
            Action::MainIfLonger(length) => {
                attributes.extend([main, RuleAttribute::SuppressPrefixLen(length), as_group]);
            }
            Action::MainIfGrouped => {
                attributes.extend([main, RuleAttribute::SuppressIfGroup(DEFAULT_GROUP)]);
            }
            _ if self.is_for_vrfs => attributes.extend([RuleAttribute::L3MDev, as_group]),
            _ => attributes.push(RuleAttribute::Table(self.table)),
        }
        message.header.action = match self.action {
            Action::Nop => RuleAction::Nop,
            Action::Goto(target) => {
                attributes.push(RuleAttribute::Goto(target));
                RuleAction::Goto
            }
            Action::MainIfLonger(_) | Action::MainIfGrouped | Action::Lookup => RuleAction::ToTable,
        };
        message.attributes = attributes;
        message
    }
}

impl fmt::Display for RoutingRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let version = if self.is_ipv4 { 4 } else { 6 };
        write!(f, "IPv{version} routing rule {}:", self.priority)?;
        let selectors = [
            self.from.map(|from| format!("from {from}")),
            self.to.map(|to| format!("to {to}")),
            self.mark.map(|mark| format!("fwmark {mark:#x}")),
            self.interface.as_ref().map(|name| format!("iif {name}")),
            self.protocol.map(|number| format!("ipproto {number}")),
            self.source_port.map(|port| format!("sport {port}")),
            self.destination_port.map(|port| format!("dport {port}")),
            self.is_for_vrfs.then(|| "l3mdev".to_owned()),
        ];
        for selector in selectors.into_iter().flatten() {
            write!(f, " {selector}")?;
        }
        match self.action {
            Action::Nop => write!(f, " nop"),
            Action::Goto(priority) => write!(f, " goto {priority}"),
            Action::MainIfLonger(_) | Action::MainIfGrouped => write!(f, " lookup main"),
            Action::Lookup => write!(f, " lookup {}", self.table),
        }
    }
}
