//! Reads and changes the routes, the rules and the NAT for servers in a container.

use std::fs;
use std::io;
use std::time::Duration;

use anyhow::{Context as _, Result};
use ipnet::IpNet;
use nix::libc::{ENOBUFS, NETLINK_ROUTE, RTNLGRP_IPV4_RULE, RTNLGRP_IPV6_RULE};
use rtnetlink::packet_core::{NLM_F_CREATE, NLM_F_REPLACE};
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::RouteNetlinkMessage::{
    DelRoute, DelRule, GetRoute, GetRule, NewRoute, NewRule,
};
use rtnetlink::packet_route::route::{RouteFlags, RouteMessage, RouteProtocol};
use rtnetlink::packet_route::rule::RuleMessage;
use rtnetlink::sys::{AsyncSocket as _, AsyncSocketExt as _, Socket, TokioSocket};
use tokio::time::sleep;
use weft_nftables::{Conntrack, Family, Flow, Session, Table, TableId};
use weft_routing::{MAIN_TABLE, Route, RouteKind, RoutingRule};

use super::netlink::{Netlink, unless_done};
use super::netns::Interface;
use crate::routing::{Desired, Observed, Step};

const WHAT: &str = "translation of replies";
/// The shortest time between two reports of changed rules, which bounds what a container can cost.
const RULES_PAUSE: Duration = Duration::from_millis(20);

/// Reads the routing of the namespace that has these interfaces.
pub(super) fn observe(interfaces: &[Interface], netlink: &mut Netlink) -> Result<Observed> {
    let mut found = Observed::default();
    for interface in interfaces.iter().filter(|interface| interface.is_up) {
        let addresses = interface.addresses.iter();
        let addresses = addresses.map(|address| (*address, interface.ifindex));
        found.addresses.extend(addresses);
    }

    let has_ipv6 = found.addresses.keys().any(|address| address.is_ipv6());
    let ipv6 = has_ipv6.then_some(AddressFamily::Inet6);
    for family in [AddressFamily::Inet].into_iter().chain(ipv6) {
        let mut routes = routes(family, netlink).context("cannot list the routes")?;
        routes.retain(|route| route.kind == RouteKind::Unicast);
        found.routes.extend(routes);
        let rules = rules(family, netlink).context("cannot list the routing rules")?;
        found.rules.extend(rules);
    }
    // The routes are ordered by their metric.
    let mut main = found
        .routes
        .iter()
        .filter(|route| route.table == MAIN_TABLE);
    let default = main.find(|route| route.destination == IpNet::default());
    found.default_route = default.and_then(|route| route.ifindex);
    Ok(found)
}

fn routes(family: AddressFamily, netlink: &mut Netlink) -> io::Result<Vec<Route>> {
    let mut request = RouteMessage::default();
    request.header.address_family = family;
    let rows = netlink.dump(GetRoute(request))?.into_iter();
    let routes = rows.filter_map(|row| {
        let NewRoute(message) = row else { return None };
        // The kernel lists a cached path MTU like a route.
        let is_cached = message.header.flags.contains(RouteFlags::Cloned);
        Route::decode(&message).filter(|_| !is_cached)
    });
    Ok(routes.collect())
}

fn rules(family: AddressFamily, netlink: &mut Netlink) -> io::Result<Vec<RoutingRule>> {
    let mut request = RuleMessage::default();
    request.header.family = family;
    let rows = netlink.dump(GetRule(request))?.into_iter();
    let rules = rows.filter_map(|row| {
        let NewRule(message) = row else { return None };
        // For a family that it lacks, the kernel dumps the rules of all others.
        (message.header.family == family).then(|| RoutingRule::decode(&message))
    });
    Ok(rules.collect())
}

/// Returns the destinations of the IPv4 routes in the main table of this thread's namespace.
pub(super) fn main_destinations() -> Result<Vec<IpNet>> {
    let routes = routes(AddressFamily::Inet, &mut Netlink::open()?)?.into_iter();
    let main = routes.filter(|route| route.table == MAIN_TABLE && route.ifindex.is_some());
    Ok(main.map(|route| route.destination).collect())
}

pub(super) fn apply(steps: &[Step], netlink: &mut Netlink) -> Result<()> {
    for step in steps {
        let (request, flags) = match step {
            Step::AddRule(rule) => (NewRule(rule.encode()), NLM_F_CREATE),
            Step::AddRoute(route) => (NewRoute(route.encode()), NLM_F_CREATE | NLM_F_REPLACE),
            Step::RemoveRoute(route) => {
                let mut message = route.encode();
                message.header.protocol = RouteProtocol::Unspec;
                (DelRoute(message), 0)
            }
            Step::RemoveRule(rule) => (DelRule(rule.encode()), 0),
        };
        let result = netlink.change(request, flags);
        let is_removal = matches!(step, Step::RemoveRoute(_) | Step::RemoveRule(_));
        let result = if is_removal {
            unless_done(result)
        } else {
            result
        };
        result.with_context(|| format!("cannot {step}"))?;
    }
    Ok(())
}

/// Lets an interface in the namespace of this thread accept clients to which the default route
/// leads by another one. The kernel uses the larger of two values, of which 1 is strict and 2 is
/// loose.
pub(super) fn loosen_rp_filter(interface: &Interface) -> Result<()> {
    let path = |name| format!("/proc/sys/net/ipv4/conf/{name}/rp_filter");
    let [all, own] = ["all", &interface.name].map(path);
    if fs::read_to_string(all)?.max(fs::read_to_string(&own)?) == "1\n" {
        fs::write(own, "2").context("cannot set rp_filter")?;
    }
    Ok(())
}

/// Gives the namespace of this thread the table of `routing/replies.rs`.
pub(super) fn translate_replies(
    desired: &Desired,
    found: &Observed,
    session: &Session,
) -> Result<()> {
    let mut connection = session.connect(TableId {
        family: Family::Ipv4,
        name: "weftreplies".to_owned(),
        what: WHAT,
    });
    let table = desired.replies(found);
    let changes =
        connection.converge(|known| Table::plan(table.as_ref(), known, WHAT, "for servers"))?;
    if !changes.is_empty() && !desired.connections.ports.is_empty() {
        // A steady sender would keep the entry of a datagram that has come before the table.
        let is_early = |flow: &Flow| desired.is_untranslated(flow, found);
        if let Err(error) = Conntrack::open().and_then(|entries| entries.delete(is_early)) {
            tracing::debug!(%error, "cannot delete the conntrack entries of published ports");
        }
    }
    Ok(())
}

/// A subscription to the changes of a namespace's routing rules.
pub(super) struct RuleChanges(Socket);

impl RuleChanges {
    /// Subscribes in the namespace of this thread.
    pub(super) fn open() -> Result<Self> {
        let subscribe = || {
            let socket = Socket::new(NETLINK_ROUTE)?;
            socket.bind_auto()?;
            socket.add_membership(RTNLGRP_IPV4_RULE)?;
            socket.add_membership(RTNLGRP_IPV6_RULE)?;
            socket.set_nonblocking(true).map(|()| Self(socket))
        };
        subscribe().context("cannot watch the container's routing rules")
    }

    /// Calls `changed` after each change. Returns only if the socket fails.
    pub(super) async fn follow(self, changed: impl Fn()) -> io::Result<()> {
        let socket = TokioSocket::from_socket(self.0)?;
        loop {
            // `ENOBUFS` says that notifications have been lost.
            if let Err(error) = socket.recv(&mut [0]).await
                && error.raw_os_error() != Some(ENOBUFS)
            {
                return Err(error);
            }
            // The limit ends the loop under a flood.
            let waiting = std::iter::repeat_with(|| socket.socket_ref().recv(&mut [0], 0));
            waiting.take(1024).map_while(Result::ok).for_each(drop);
            changed();
            sleep(RULES_PAUSE).await;
        }
    }
}
