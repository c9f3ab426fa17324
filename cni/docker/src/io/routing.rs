//! Observes the routing and the NAT in containers, applies the difference to their desired state,
//! and follows the inputs of that state.

use std::cmp::Reverse;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures_util::TryStreamExt as _;
use futures_util::future::join;
use ipnet::IpNet;
use nix::ifaddrs::getifaddrs;
use nix::net::if_::{InterfaceFlags, if_nametoindex};
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteScope,
};
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};
use rtnetlink::{Handle, RouteMessageBuilder, RuleMessageBuilder};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};
use weft_api::{Request, Response};
use weft_nftables::{Connection, Conntrack, Family, Flow, Table, TableId};

use super::heartbeat::Findings;
use super::host::Host;
use super::interface::netlink;
use super::sandbox::Netns;
use crate::driver::{is_transient, registration};
use crate::routing::{Desired, Observed, Plan, Route, Rule, Tracker};
use crate::sandboxes::Link;

const WHAT: &str = "translation of replies";
const MAIN: u32 = RouteHeader::RT_TABLE_MAIN as u32;
/// The pause after a call for the members has failed: while the router is down, and otherwise.
const RETRY_INTERVAL: [Duration; 2] = [Duration::from_millis(200), Duration::from_secs(1)];
/// When a failure is logged. A container that has just stopped causes an earlier one.
const WARN_AFTER: std::ops::Range<Duration> = Duration::from_secs(3)..Duration::from_secs(4);

/// The [`Tracker`] that all threads share.
#[derive(Debug, Default)]
pub(crate) struct SharedTracker {
    tracker: Mutex<Tracker>,
    changed: Condvar,
    /// Notified when the router has restarted.
    pub(super) restarted: Notify,
}

impl SharedTracker {
    fn lock(&self) -> MutexGuard<'_, Tracker> {
        self.tracker.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reads or changes the tracker. `work` also gets the time.
    pub(super) fn with<T>(&self, work: impl FnOnce(&mut Tracker, std::time::Instant) -> T) -> T {
        let result = work(&mut self.lock(), Instant::now().into_std());
        self.changed.notify_one();
        result
    }

    /// Keeps the namespaces in their desired state. It blocks, and never returns.
    fn keep_converging(&self) {
        loop {
            let (desired, age) = self.next_due();
            let result = converge(&desired);
            if let Err(error) = &result
                && WARN_AFTER.contains(&age)
            {
                let (key, error) = (desired.paths[0].display(), format!("{error:#}"));
                tracing::warn!(%key, error, "cannot set up a container's routing; retrying");
            }
            if !result.unwrap_or_default() {
                self.with(|tracker, now| tracker.handle_unfinished(&desired, now));
            }
        }
    }

    fn next_due(&self) -> (Desired, Duration) {
        let mut tracker = self.lock();
        loop {
            let now = Instant::now().into_std();
            if let Some(due) = tracker.poll_due(now) {
                return due;
            }
            let deadline = tracker.poll_timeout();
            let pause = deadline.map_or(Duration::MAX, |at| at.saturating_duration_since(now));
            let woken = self.changed.wait_timeout(tracker, pause);
            (tracker, _) = woken.unwrap_or_else(PoisonError::into_inner);
        }
    }
}

/// Keeps the routing of all containers as it should be. Returns only if its thread has panicked.
pub(crate) async fn keep_routing(host: &Host, findings: watch::Receiver<Findings>) -> Result<()> {
    let own = host.clone();
    let converging = tokio::task::spawn_blocking(move || own.tracker.keep_converging());
    tokio::select! {
        ended = converging => ended.context("cannot keep the routing of containers"),
        _ = join(follow_scans(host, findings), follow_members(host)) => Ok(()),
    }
}

async fn follow_scans(host: &Host, mut findings: watch::Receiver<Findings>) {
    while findings.changed().await.is_ok() {
        let sandboxes = findings.borrow_and_update().sandboxes.clone();
        let all = sandboxes.into_iter();
        let all = all.map(|one| (one.paths.into(), one.connections)).collect();
        host.tracker
            .with(|tracker, now| tracker.handle_scan(all, now));
    }
}

async fn follow_members(host: &Host) {
    let mut run = None;
    loop {
        let known = host.tracker.lock().members_version();
        // `Join` asks too, and may have been the first to hear of a new run.
        let known = known.filter(|_| run.is_some());
        let members = match host.call(Request::DockerMembers { known }).await {
            Ok(Response::DockerMembers(members)) => members,
            failed => {
                tracing::debug!(?failed, "cannot follow the members of networks");
                let is_down = failed.is_err_and(|error| is_transient(&error));
                sleep(RETRY_INTERVAL[usize::from(!is_down)]).await;
                continue;
            }
        };
        let has_restarted = run
            .replace(members.run)
            .is_some_and(|old| old != members.run);
        host.tracker
            .with(|tracker, now| tracker.handle_members(members, now));
        if has_restarted {
            tracing::info!("the router has restarted; registering all containers again");
            register_undescribed(host).await;
            host.tracker.restarted.notify_one();
        }
    }
}

/// Repeats the registrations of `Join`. The router may have lost them, and Docker describes no
/// container while it starts.
async fn register_undescribed(host: &Host) {
    let containers = host.tracker.lock().undescribed();
    for endpoints in containers {
        for endpoint in &endpoints {
            if !host.tracker.lock().is_undescribed(endpoint) {
                continue;
            }
            if let Err(error) = host.call(registration(endpoint, &endpoints)).await {
                tracing::debug!(%error, "cannot register a starting container again");
            }
        }
    }
}

/// Brings a namespace into its desired state. Returns whether nothing is left to wait for.
fn converge(desired: &Desired) -> Result<bool> {
    let Some(netns) = Netns::open(&desired.paths) else {
        return Ok(false);
    };
    netns.within(|| {
        let mut found = Observed::default();
        netlink(async |handle| {
            found = observe(&handle).await?;
            apply(&handle, &desired.plan(&found)).await?;
            super::published::converge(&handle, desired, &found).await
        })?;
        if !desired.applies_to(&found) {
            return Ok(false);
        }
        let mut connection = Connection::open(TableId {
            family: Family::Ipv4,
            name: "weftreplies".to_owned(),
            what: WHAT,
        });
        let table = desired.replies(&found);
        let changes =
            connection.converge(|known| Table::plan(table.as_ref(), known, WHAT, "for servers"))?;
        if !changes.is_empty() {
            // A steady sender would keep the entry of a datagram that has come before the table.
            let is_early = |flow: &Flow| desired.is_untranslated(flow, &found);
            if let Err(error) = Conntrack::open().and_then(|entries| entries.delete(is_early)) {
                tracing::debug!(%error, "cannot delete the conntrack entries of published ports");
            }
        }
        Ok(desired.is_ready(&found))
    })
}

/// Lets Docker add `link` to the namespace of this thread, beside other interfaces in its subnet.
pub(super) fn vacate_main_table(link: &Link) -> Result<()> {
    super::further::ignore_foreign_arp()?;
    netlink(async |handle| {
        let found = observe(&handle).await?;
        apply(&handle, &found.plan_vacating(MAIN, link)).await
    })
}

/// Returns the destinations of the IPv4 routes in the main table of this thread's namespace.
pub(super) fn main_destinations() -> Result<Vec<IpNet>> {
    let mut routes: Vec<RouteMessage> = Vec::new();
    netlink(async |handle| {
        let dump = handle.route().dump().match_family(AddressFamily::Inet);
        routes = dump.execute().try_collect().await?;
        Ok(())
    })?;
    let any = Ipv4Addr::UNSPECIFIED.into();
    let routes = routes.iter().filter_map(|one| decode_route(one, any));
    let main = routes.filter(|route| route.table == MAIN);
    Ok(main.map(|route| route.destination).collect())
}

async fn observe(handle: &Handle) -> Result<Observed> {
    let mut found = Observed::default();
    for interface in getifaddrs()?.filter(|one| one.flags.contains(InterfaceFlags::IFF_UP)) {
        let address = interface.address.and_then(|address| {
            let ipv4 = address.as_sockaddr_in().map(|one| IpAddr::V4(one.ip()));
            ipv4.or_else(|| Some(address.as_sockaddr_in6()?.ip().into()))
        });
        if let Some(address) = address
            && let Ok(ifindex) = if_nametoindex(interface.interface_name.as_str())
        {
            found.addresses.insert(address, ifindex);
        }
    }

    let mut default_routes = Vec::new();
    let mut families = vec![(AddressFamily::Inet, IpAddr::V4(Ipv4Addr::UNSPECIFIED))];
    if found.addresses.keys().any(IpAddr::is_ipv6) {
        families.push((AddressFamily::Inet6, Ipv6Addr::UNSPECIFIED.into()));
    }
    for (family, any) in families {
        let dump = handle.route().dump().match_family(family);
        let routes: Vec<RouteMessage> = dump.execute().try_collect().await?;
        for message in &routes {
            let Some(route) = decode_route(message, any) else {
                continue;
            };
            let mut attributes = message.attributes.iter();
            if route.destination == IpNet::default() && route.table == MAIN {
                default_routes.push((route.metric, route.ifindex));
            } else if !attributes.any(|one| matches!(one, RouteAttribute::Gateway(_))) {
                found.routing.routes.insert(route);
            }
        }
        let dump = handle.rule().dump().match_family(family);
        let rules: Vec<RuleMessage> = dump.execute().try_collect().await?;
        let rules = rules.iter().filter_map(|one| decode_rule(one, any));
        found.routing.rules.extend(rules);
    }
    found.default_route = default_routes.iter().min().map(|(_, ifindex)| *ifindex);
    Ok(found)
}

/// Decodes a route that has one interface. `any` is the unspecified address of its IP version.
fn decode_route(message: &RouteMessage, any: IpAddr) -> Option<Route> {
    let mut table = u32::from(message.header.table);
    let mut destination = any;
    let mut metric = 0;
    let mut ifindex = None;
    for attribute in &message.attributes {
        if let RouteAttribute::Table(number) = attribute {
            table = *number;
        } else if let RouteAttribute::Priority(number) = attribute {
            metric = *number;
        } else if let RouteAttribute::Oif(number) = attribute {
            ifindex = Some(*number);
        } else if let RouteAttribute::Destination(RouteAddress::Inet(address)) = attribute {
            destination = IpAddr::V4(*address);
        } else if let RouteAttribute::Destination(RouteAddress::Inet6(address)) = attribute {
            destination = IpAddr::V6(*address);
        }
    }
    Some(Route {
        table,
        destination: IpNet::new(destination, message.header.destination_prefix_length).ok()?,
        metric,
        ifindex: ifindex?,
    })
}

fn decode_rule(message: &RuleMessage, any: IpAddr) -> Option<Rule> {
    let mut table = u32::from(message.header.table);
    let mut source = any;
    let mut priority = 0;
    for attribute in &message.attributes {
        if let RuleAttribute::Table(number) = attribute {
            table = *number;
        } else if let RuleAttribute::Priority(number) = attribute {
            priority = *number;
        } else if let RuleAttribute::Source(address) = attribute {
            source = *address;
        }
    }
    Some(Rule {
        priority,
        source: IpNet::new(source, message.header.src_len).ok()?,
        table,
    })
}

fn encode_route(route: &Route) -> RouteMessageBuilder<IpAddr> {
    RouteMessageBuilder::<IpAddr>::new_static()
        .destination_prefix(route.destination.addr(), route.destination.prefix_len())
        .output_interface(route.ifindex)
        .scope(RouteScope::Link)
        .priority(route.metric)
        .table_id(route.table)
}

fn encode_rule(rule: &Rule) -> RuleMessage {
    let mut message = RuleMessageBuilder::<IpAddr>::new()
        .action(RuleAction::ToTable)
        .priority(rule.priority)
        .table_id(rule.table)
        .build();
    message.header.family = match rule.source {
        IpNet::V4(_) => AddressFamily::Inet,
        IpNet::V6(_) => AddressFamily::Inet6,
    };
    message.header.src_len = rule.source.prefix_len();
    if message.header.src_len > 0 {
        let source = RuleAttribute::Source(rule.source.addr());
        message.attributes.push(source);
    }
    message
}

/// Applies a plan, in an order that leaves no connection without its route.
async fn apply(handle: &Handle, Plan { add, remove }: &Plan) -> Result<()> {
    // A member's route must not divert the connections that another address has with it.
    for rule in &add.rules {
        let added = handle.rule().add(encode_rule(rule)).execute().await;
        unless_done(added).with_context(|| format!("cannot add {rule:?}"))?;
    }
    let mut routes = Vec::from_iter(&add.routes);
    routes.sort_by_key(|route| Reverse(route.table));
    for route in routes {
        let replaced = handle.route().replace(encode_route(route).build());
        let replaced = replaced.execute().await;
        replaced.with_context(|| format!("cannot add {route:?}"))?;
    }
    for route in &remove.routes {
        let message = encode_route(route).protocol(RouteProtocol::Unspec).build();
        let removed = handle.route().del(message).execute().await;
        unless_done(removed).with_context(|| format!("cannot remove {route:?}"))?;
    }
    for rule in &remove.rules {
        let removed = handle.rule().del(encode_rule(rule)).execute().await;
        unless_done(removed).with_context(|| format!("cannot remove {rule:?}"))?;
    }
    Ok(())
}

/// Ignores that the object to add exists, or that the one to remove does not.
pub(super) fn unless_done(result: Result<(), rtnetlink::Error>) -> Result<()> {
    let is_done = |error: std::io::Error| {
        matches!(error.kind(), ErrorKind::AlreadyExists | ErrorKind::NotFound)
            || error.raw_os_error() == Some(nix::libc::ESRCH)
    };
    match result {
        Err(rtnetlink::Error::NetlinkError(error)) if is_done(error.to_io()) => Ok(()),
        result => Ok(result?),
    }
}
