//! Reads the routes of a namespace, and adds the connected routes of the bridge.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::AsFd as _;

use ipnet::IpNet;
use libc::NETLINK_ROUTE;
use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE, NetlinkPayload, NlasIterator};
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteNextHopAttribute,
    RouteProtocol, RouteScope, RouteType, RouteVia,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use rtnetlink::RouteMessageBuilder;

use super::batch::Skim;
use super::netlink::{Kernel, all, ask, first};
use super::{batch, sys};
use crate::error::Error;
use crate::pipeline::MARK_UNDERLAY;

/// The metric that the kernel gives to connected IPv6 routes.
const IPV6_METRIC: u32 = 256;

/// Adds the connected route for `address`. The route is identical to one that the kernel creates,
/// so the kernel deletes it when the address is removed.
pub(crate) async fn add(kernel: &Kernel, device: &str, address: IpNet) -> Result<(), Error> {
    let object = format!("route to {}", address.trunc());
    let index = sys::index(kernel.socket()?, device)
        .map_err(|error| Error::kernel(&object, "add", &error))?;
    let mut route = match address {
        IpNet::V4(net) => RouteMessageBuilder::<Ipv4Addr>::new_static()
            .destination_prefix(net.network(), net.prefix_len())
            .pref_source(net.addr())
            .scope(RouteScope::Link)
            .build(),
        IpNet::V6(net) => RouteMessageBuilder::<Ipv6Addr>::new_static()
            .destination_prefix(net.network(), net.prefix_len())
            .priority(IPV6_METRIC)
            .build(),
    };
    route.header.protocol = RouteProtocol::Kernel;
    route.attributes.push(RouteAttribute::Oif(index));
    // Omit `NLM_F_REPLACE`, so that another program's route to the same network is not overwritten.
    let flags = NLM_F_CREATE | NLM_F_ACK;
    let request = kernel.send(RouteNetlinkMessage::NewRoute(route), flags);
    match ask(&object, "add", request).await {
        Err(error) if !error.is(&[libc::EEXIST]) => Err(error),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Returns the output interface for a destination, or `None` if it is unreachable.
pub(crate) async fn device_towards(
    kernel: &Kernel,
    address: IpAddr,
) -> Result<Option<String>, Error> {
    let route = look_up(kernel, address).await?;
    Ok(route.and_then(|route| device(kernel, &route)))
}

/// Returns the output interface for packets from `source`, which may be unspecified, or `None` if
/// there is no route. It does not block.
pub fn interface_towards(destination: IpAddr, source: IpAddr) -> Option<String> {
    let socket = netlink_sys::Socket::new(NETLINK_ROUTE).ok()?;
    let route = route_towards(&socket, destination, source, 0, RouteFlags::empty())?;
    sys::name(socket.as_fd(), interface(&route)?).ok()
}

/// Returns the source of the mesh's packets if they take a default route, as they may even to a
/// routed subnet. `source` may be unspecified. It does not block.
pub fn source_by_default_route(destination: IpAddr, mut source: IpAddr) -> Option<IpAddr> {
    let socket = netlink_sys::Socket::new(NETLINK_ROUTE).ok()?;
    let ask = |source, flags| route_towards(&socket, destination, source, MARK_UNDERLAY, flags);
    if source.is_unspecified() {
        let attributes = ask(source, RouteFlags::empty())?.attributes;
        source = attributes.iter().find_map(|attribute| match attribute {
            RouteAttribute::PrefSource(RouteAddress::Inet(own)) => Some(IpAddr::V4(*own)),
            RouteAttribute::PrefSource(RouteAddress::Inet6(own)) => Some(IpAddr::V6(*own)),
            _ => None,
        })?;
    }
    let route = ask(source, RouteFlags::FibMatch)?;
    (route.header.destination_prefix_length == 0).then_some(source)
}

/// Asks for a route without waiting, because the kernel answers within `send`.
fn route_towards(
    socket: &netlink_sys::Socket,
    destination: IpAddr,
    source: IpAddr,
    mark: u32,
    flags: RouteFlags,
) -> Option<RouteMessage> {
    let bits = IpNet::from(destination).prefix_len();
    let mut query = RouteMessageBuilder::<IpAddr>::new().destination_prefix(destination, bits);
    if !source.is_unspecified() {
        if source.is_ipv4() != destination.is_ipv4() {
            return None;
        }
        query = query.source_prefix(source, bits);
    }

    let mut query = query.build();
    query.header.flags = flags;
    query.attributes.push(RouteAttribute::Mark(mark));

    socket.set_nonblocking(true).ok()?;
    batch::send(socket, (RouteNetlinkMessage::GetRoute(query), 0), 1).ok()?;
    let (reply, _) = socket.recv_from_full().ok()?;
    let reply = batch::read(&reply).ok()?;
    let NetlinkPayload::InnerMessage(RouteNetlinkMessage::NewRoute(route)) = reply.payload else {
        return None;
    };
    Some(route)
}

/// Looks up the route for a destination, like `ip route get`.
pub(crate) async fn look_up(
    kernel: &Kernel,
    towards: IpAddr,
) -> Result<Option<RouteMessage>, Error> {
    let bits = if towards.is_ipv4() { 32 } else { 128 };
    let query = RouteMessageBuilder::<IpAddr>::new().destination_prefix(towards, bits);
    let lookup = kernel.handle.route().lookup(query.build());
    let lookup = lookup.expect("the query has only a full-length destination");
    let answer = || lookup.clone().execute();
    match all(&format!("route to {towards}"), "look up", answer).await {
        // Missing, unreachable, prohibited and blackhole routes each have an errno of their own.
        Err(Error::Kernel { errno: Some(_), .. }) => Ok(None),
        found => found.map(first),
    }
}

/// Returns the name of the interface of a route; `None` unless all its next hops share one.
pub(crate) fn device(kernel: &Kernel, route: &RouteMessage) -> Option<String> {
    let hops = next_hops(route);
    let (index, _) = *hops.first()?;
    if hops.iter().any(|(other, _)| *other != index) {
        return None;
    }
    sys::name(kernel.socket().ok()?, index).ok()
}

/// Returns all routes of one address family in a container, which has few.
pub(crate) async fn dump(
    inside: &Kernel,
    family: AddressFamily,
) -> Result<Vec<RouteMessage>, Error> {
    let request = || inside.handle.route().dump().match_family(family).execute();
    all("routes", "list", request).await
}

/// What a route is chosen by before it is parsed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RouteKey {
    pub(crate) destination: IpNet,
    pub(crate) table: u32,
}

impl RouteKey {
    /// Reads the payload of a route message; `None` for another family than IPv4 and IPv6, and
    /// for a cached path MTU or redirect, which the kernel lists right after its route.
    fn read(payload: &[u8]) -> Option<Self> {
        // `struct rtmsg`.
        let (&[family, length, _, _, table, _, _, _, flags @ ..], attributes) =
            payload.split_first_chunk::<12>()?;
        if u32::from_ne_bytes(flags) & libc::RTM_F_CLONED != 0 {
            return None;
        }
        // A default route has no destination attribute.
        let mut address = match i32::from(family) {
            libc::AF_INET => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
            libc::AF_INET6 => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
            _ => return None,
        };
        let mut table = u32::from(table);
        for attribute in NlasIterator::new(attributes).ok()? {
            let value = attribute.value();
            match (attribute.kind_bare(), address) {
                (libc::RTA_TABLE, _) => table = u32::from_ne_bytes(value.try_into().ok()?),
                (libc::RTA_DST, IpAddr::V4(_)) => address = <[u8; 4]>::try_from(value).ok()?.into(),
                (libc::RTA_DST, _) => address = <[u8; 16]>::try_from(value).ok()?.into(),
                _ => {}
            }
        }
        Some(Self {
            destination: IpNet::new(address, length).ok()?,
            table,
        })
    }
}

/// Returns the wanted IP routes in all tables of the calling thread's namespace.
///
/// A host that runs BGP may have a million routes, and the kernel cannot filter them by
/// destination. So the others are neither parsed nor kept, and no timeout applies.
pub(crate) fn dump_matching(
    is_wanted: impl Fn(RouteKey) -> bool,
) -> Result<Vec<RouteMessage>, Error> {
    skim(AddressFamily::Unspec, |route| {
        if is_wanted(route) {
            Skim::Parse
        } else {
            Skim::Skip
        }
    })
}

/// Returns the routes that overlap `prefixes`, which are all of one IP version.
///
/// For IPv4, the dump ends once the main table has passed them, which spares most of a BGP table.
/// It then lacks the tables for which [`follows_main`] is true.
pub(crate) fn overlapping(prefixes: &[IpNet]) -> Result<Vec<RouteMessage>, Error> {
    let Some(last) = prefixes.iter().map(IpNet::broadcast).max() else {
        return Ok(Vec::new());
    };
    let family = match last {
        IpAddr::V4(_) => AddressFamily::Inet,
        IpAddr::V6(_) => AddressFamily::Inet6,
    };
    let mut found = skim(family, |RouteKey { destination, table }| {
        let overlaps = |prefix: &IpNet| {
            prefix.contains(&destination.network()) || destination.contains(&prefix.network())
        };
        let is_main = table == u32::from(RouteHeader::RT_TABLE_MAIN);
        if prefixes.iter().any(overlaps) {
            Skim::Parse
        } else if is_main && last.is_ipv4() && destination.network() > last {
            Skim::Stop
        } else {
            Skim::Skip
        }
    })?;
    // For a family that it lacks, the kernel dumps the routes of all others.
    found.retain(|route| route.header.address_family == family);
    Ok(found)
}

/// Whether a dump has this IPv4 table after the main one. The kernel lists tables by the low byte
/// of their number, the newest first (`inet_dump_fib`), and the routes of each by address.
pub(crate) fn follows_main(table: u32) -> bool {
    table % 256 > u32::from(RouteHeader::RT_TABLE_MAIN)
}

fn skim(
    family: AddressFamily,
    choose: impl Fn(RouteKey) -> Skim,
) -> Result<Vec<RouteMessage>, Error> {
    let request = RouteNetlinkMessage::GetRoute(query(family));
    let choose = |payload: &[u8]| RouteKey::read(payload).map_or(Skim::Skip, &choose);
    let route = |row| match row {
        RouteNetlinkMessage::NewRoute(route) => Some(route),
        _ => None,
    };
    batch::skim(&request, choose, route).map_err(|error| Error::kernel("routes", "list", &error))
}

fn query(family: AddressFamily) -> RouteMessage {
    let mut query = RouteMessage::default();
    query.header.address_family = family;
    query
}

/// Whether a route is a unicast default route in the main table.
pub(crate) fn is_default(route: &RouteMessage) -> bool {
    route.header.destination_prefix_length == 0
        && route.header.kind == RouteType::Unicast
        && route.header.table == RouteHeader::RT_TABLE_MAIN
}

/// Returns the ifindex of a route's output interface.
pub(crate) fn interface(route: &RouteMessage) -> Option<u32> {
    let mut attributes = route.attributes.iter();
    attributes.find_map(|attribute| match attribute {
        RouteAttribute::Oif(index) => Some(*index),
        _ => None,
    })
}

/// The router of a next hop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Gateway<'a> {
    SameFamily(&'a RouteAddress),
    OtherFamily(&'a RouteVia),
}

/// Returns the ifindex and the gateway of each next hop of a route.
pub(crate) fn next_hops(route: &RouteMessage) -> Vec<(u32, Option<Gateway<'_>>)> {
    let mut hops = Vec::new();
    if let Some(index) = interface(route) {
        let gateway = route.attributes.iter().find_map(|one| match one {
            RouteAttribute::Gateway(address) => Some(Gateway::SameFamily(address)),
            RouteAttribute::Via(address) => Some(Gateway::OtherFamily(address)),
            _ => None,
        });
        hops.push((index, gateway));
    }
    for attribute in &route.attributes {
        if let RouteAttribute::MultiPath(paths) = attribute {
            for path in paths {
                let gateway = path.attributes.iter().find_map(|one| match one {
                    RouteNextHopAttribute::Gateway(address) => Some(Gateway::SameFamily(address)),
                    RouteNextHopAttribute::Via(address) => Some(Gateway::OtherFamily(address)),
                    _ => None,
                });
                hops.push((path.interface_index, gateway));
            }
        }
    }
    hops
}

/// Returns the destination prefix of an IP route, or `None` for routes in the `local` table.
pub(crate) fn destination(route: &RouteMessage) -> Option<IpNet> {
    if route.header.table == libc::RT_TABLE_LOCAL {
        return None;
    }
    let any = match route.header.address_family {
        AddressFamily::Inet => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        AddressFamily::Inet6 => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
        _ => return None,
    };
    let mut attributes = route.attributes.iter();
    let address = attributes.find_map(|attribute| match attribute {
        RouteAttribute::Destination(RouteAddress::Inet(address)) => Some(IpAddr::V4(*address)),
        RouteAttribute::Destination(RouteAddress::Inet6(address)) => Some(IpAddr::V6(*address)),
        _ => None,
    });
    // A default route has no destination attribute.
    let address = address.unwrap_or(any);
    IpNet::new(address, route.header.destination_prefix_length).ok()
}
