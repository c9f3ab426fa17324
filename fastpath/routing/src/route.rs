//! A route, and its `RTM_NEWROUTE` message.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use netlink_packet_route::AddressFamily;
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteMessage, RouteProtocol, RouteScope, RouteType,
};

use crate::family;

/// A route of either IP version. The kernel identifies it by its first three fields.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Route {
    /// The number of its table.
    pub table: u32,
    /// The prefix that it matches.
    pub destination: IpNet,
    /// Of two routes to one prefix, the lower metric wins.
    pub metric: u32,
    /// What it does with a packet.
    pub kind: RouteKind,
    /// Its interface; `None` also for a route with several next hops.
    pub ifindex: Option<u32>,
    /// Its next hop, which is written as `onlink`.
    pub gateway: Option<IpAddr>,
    /// The preferred source address.
    pub source: Option<IpAddr>,
    /// Whether it has the scope `link`. IPv6 routes have no scope.
    pub has_link_scope: bool,
}

/// The type of a route.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum RouteKind {
    /// It leads to an interface.
    #[default]
    Unicast,
    /// The lookup goes on with the next rule.
    Throw,
    /// It drops the packet.
    BlackHole,
    /// It rejects the packet.
    Unreachable,
    /// A type that Weft never writes.
    Other,
}

impl Route {
    /// Reads a route; `None` if it is not for IP.
    pub fn decode(message: &RouteMessage) -> Option<Self> {
        let header = &message.header;
        let ip = |address: &RouteAddress| match address {
            RouteAddress::Inet(address) => Some(IpAddr::V4(*address)),
            RouteAddress::Inet6(address) => Some(IpAddr::V6(*address)),
            _ => None,
        };
        // A default route has no destination attribute.
        let mut destination = match header.address_family {
            AddressFamily::Inet => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
            AddressFamily::Inet6 => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
            _ => return None,
        };
        let mut route = Self {
            table: header.table.into(),
            kind: match header.kind {
                RouteType::Unicast => RouteKind::Unicast,
                RouteType::Throw => RouteKind::Throw,
                RouteType::BlackHole => RouteKind::BlackHole,
                RouteType::Unreachable => RouteKind::Unreachable,
                _ => RouteKind::Other,
            },
            has_link_scope: header.scope == RouteScope::Link,
            ..Self::default()
        };
        for attribute in &message.attributes {
            match attribute {
                RouteAttribute::Table(table) => route.table = *table,
                RouteAttribute::Destination(address) => destination = ip(address)?,
                RouteAttribute::Priority(metric) => route.metric = *metric,
                RouteAttribute::Oif(ifindex) => route.ifindex = Some(*ifindex),
                RouteAttribute::Gateway(address) => route.gateway = ip(address),
                RouteAttribute::PrefSource(address) => route.source = ip(address),
                _ => {}
            }
        }
        route.destination = IpNet::new(destination, header.destination_prefix_length).ok()?;
        Some(route)
    }

    /// Returns the message that adds the route.
    pub fn encode(&self) -> RouteMessage {
        let mut message = self.encode_key();
        message.header.kind = match self.kind {
            RouteKind::Unicast => RouteType::Unicast,
            RouteKind::Throw => RouteType::Throw,
            RouteKind::BlackHole => RouteType::BlackHole,
            RouteKind::Unreachable | RouteKind::Other => RouteType::Unreachable,
        };
        message.header.scope = if self.has_link_scope {
            RouteScope::Link
        } else {
            RouteScope::Universe
        };
        if let Some(gateway) = self.gateway {
            message.header.flags = RouteFlags::OnLink;
            let gateway = RouteAttribute::Gateway(gateway.into());
            message.attributes.push(gateway);
        }
        let source = self.source.map(RouteAddress::from);
        let attributes = &mut message.attributes;
        attributes.extend(source.map(RouteAttribute::PrefSource));
        attributes.extend(self.ifindex.map(RouteAttribute::Oif));
        message
    }

    /// Returns the message that removes Weft's route with this table, destination and metric,
    /// wherever it leads.
    pub fn encode_key(&self) -> RouteMessage {
        let mut message = RouteMessage::default();
        message.header.address_family = family(self.destination.addr().is_ipv4());
        message.header.destination_prefix_length = self.destination.prefix_len();
        message.header.protocol = RouteProtocol::Kernel;
        message.header.scope = RouteScope::Nowhere;
        message.attributes = vec![
            RouteAttribute::Table(self.table),
            RouteAttribute::Destination(self.destination.network().into()),
            RouteAttribute::Priority(self.metric),
        ];
        message
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_route_is_read_as_it_was_written() {
        let on_link = Route {
            table: 1 << 24,
            destination: "10.32.0.0/12".parse().unwrap(),
            metric: 7,
            ifindex: Some(3),
            source: "10.32.0.9".parse().ok(),
            has_link_scope: true,
            ..Route::default()
        };
        let default = Route {
            destination: "::/0".parse().unwrap(),
            gateway: "fd00::1".parse().ok(),
            ..Route::default()
        };
        let throw = Route {
            kind: RouteKind::Throw,
            ..Route::default()
        };
        for route in [on_link, default, throw] {
            assert_eq!(Route::decode(&route.encode()), Some(route));
        }
    }
}
