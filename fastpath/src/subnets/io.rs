//! Reads the host's routing, and writes the policy routes to the hosts that announce subnets.
//!
//! There are two kinds of routing table: one per announcer, selected by packet mark, and the
//! *guard*, which keeps unmarked packets for remote subnets off the default route (see `guard`).

pub(crate) mod forwarding;
mod guard;
#[expect(clippy::wildcard_enum_match_arm, reason = "newer kernels send more")]
mod observe;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use tokio::time::Instant;
use weft_problem::{Code, Command, Problem, Remedy};

use super::routing::HostRouting;
use super::{NOWHERE, SubnetRoutes, Target, longest_match, mark};
use crate::error::Error;
use crate::io::netlink::Kernel;
use crate::io::routes::device_towards;
use crate::names::BridgeName;
use crate::nat::Reserved;
use crate::pipeline::{RULE_MARKED, route_marks_of};
use crate::routing::io::RouteSet;
use crate::routing::{self, Owner, marked};
use guard::Guard;
use observe::Interface;

/// The most diverted subnets that are reported.
const REPORT_LIMIT: usize = 10;

/// Manages the routes to the announcers of subnets. The nftables rules are written by the firewall.
pub struct RouteKeeper {
    bridge: BridgeName,
    pub(crate) kernel: Kernel,
    announcers: RouteSet,
    guard: Guard,
    /// The interfaces and the subnets at the last dump of the routes; `None` if the next call must
    /// dump them.
    dumped_for: Option<(BTreeMap<String, Interface>, BTreeSet<IpNet>)>,
}

impl RouteKeeper {
    pub(crate) fn new(bridge: BridgeName, kernel: Kernel) -> Self {
        Self {
            guard: Guard::new(&bridge),
            announcers: RouteSet::new(&bridge, Owner::Marks(route_marks_of(&bridge))),
            bridge,
            kernel,
            dumped_for: None,
        }
    }

    /// Notes that a route or a routing rule has changed.
    pub fn routes_changed(&mut self) {
        self.dumped_for = None;
    }

    /// Brings `host` up to date. A host may have a million routes, so they are dumped only after a
    /// change.
    ///
    /// # Errors
    /// Fails if a netlink request fails or times out. `host` then keeps its routes.
    pub async fn observe(
        &mut self,
        subnets: &SubnetRoutes,
        host: &mut Arc<HostRouting>,
    ) -> Result<(), Error> {
        Arc::make_mut(host).has_subnets = subnets.prefixes().next().is_some();
        // The kernel sends no notification for routes that go with their interface, or that lose
        // the carrier.
        let interfaces = observe::interfaces(&self.kernel).await?;
        let bridges = interfaces
            .iter()
            .filter_map(|(name, nic)| Some((name.clone(), nic.bridge_mac?)));
        Arc::make_mut(host).bridges = bridges.collect();
        Arc::make_mut(host).guests = if host.has_subnets && !host.bridges.is_empty() {
            observe::guests(&self.kernel, &interfaces).await?
        } else {
            BTreeMap::new()
        };
        let inputs = Some((interfaces, subnets.prefixes().collect()));
        if self.dumped_for != inputs {
            self.dumped_for = None;
            self.guard.read_rules(&self.kernel).await?;
            let mut messages = Vec::new();
            if host.has_subnets {
                messages = observe::dump(subnets)?;
            }
            Arc::make_mut(host).routes = observe::foreign_routes(&self.kernel, &messages).await?;
            Arc::make_mut(host).blackholes = observe::blackholes(&messages);
            self.dumped_for = inputs;
        }
        Arc::make_mut(host).vrfs = if self.guard.has_vrfs() {
            observe::vrfs(&self.kernel).await?
        } else {
            BTreeSet::new()
        };
        Ok(())
    }

    /// Writes the routes and rules for every sender. Remote subnets that a VPN's rules take get a
    /// rule ahead of those.
    ///
    /// # Errors
    /// Returns the first change that the kernel rejected.
    pub async fn keep_guard(
        &mut self,
        subnets: &SubnetRoutes,
        ports: &Reserved,
        host: &HostRouting,
    ) -> Result<(), Error> {
        self.guard.read_rules(&self.kernel).await?;
        let now = Instant::now().into_std();
        let can_overtake = self.guard.follow_vpns(subnets, now);
        let (kernel, bridge) = (&self.kernel, &self.bridge);
        self.guard
            .converge(kernel, bridge, subnets, ports, host)
            .await?;
        if !can_overtake {
            return Ok(());
        }
        // A subnet that leads nowhere was closed on purpose.
        let mut taken = self.misrouted(subnets, host).await?;
        taken.retain(|_, device| device.is_some());
        if self.guard.overtake(taken.into_keys()) {
            self.guard
                .converge(kernel, bridge, subnets, ports, host)
                .await?;
        }
        Ok(())
    }

    /// Reports the remote subnets that an earlier routing rule of another program takes elsewhere.
    ///
    /// # Errors
    /// Fails if a netlink request times out.
    pub async fn diverted(
        &self,
        subnets: &SubnetRoutes,
        host: &HostRouting,
    ) -> Result<Vec<Problem>, Error> {
        let misrouted = self.misrouted(subnets, host).await?;
        let reported = misrouted.iter().take(REPORT_LIMIT);
        Ok(reported
            .map(|(subnet, device)| diverted(*subnet, device.as_deref()))
            .collect())
    }

    /// Returns the remote subnets that do not lead to the bridge, each with its interface.
    async fn misrouted(
        &self,
        subnets: &SubnetRoutes,
        host: &HostRouting,
    ) -> Result<BTreeMap<IpNet, Option<String>>, Error> {
        let targets = subnets.targets(host);
        let is_remote = |address: &IpAddr| {
            longest_match(&targets, (*address).into()).is_some_and(Target::is_remote)
        };
        let mut misrouted = BTreeMap::new();
        for subnet in subnets.routes.keys() {
            // One end of the subnet may be on a link of this host.
            let mut ends = subnet.hosts().take(1).chain(subnet.hosts().next_back());
            let Some(address) = ends.find(is_remote) else {
                continue;
            };
            let device = device_towards(&self.kernel, address).await?;
            if device
                .as_deref()
                .is_none_or(|device| device != self.bridge.as_str() && device != "lo")
            {
                misrouted.insert(*subnet, device);
            }
        }
        Ok(misrouted)
    }

    /// Writes the route and the rule of each announcer, and removes the obsolete ones.
    ///
    /// # Errors
    /// Returns the first change that the kernel rejected.
    pub async fn converge(&mut self, subnets: &SubnetRoutes) -> Result<(), Error> {
        let mut desired = Vec::new();
        let nowhere = mark(&self.bridge, NOWHERE);
        let versions = subnets.routes.keys().map(|subnet| subnet.addr().is_ipv4());
        for is_ipv4 in BTreeSet::from_iter(versions) {
            desired.extend(marked(nowhere, is_ipv4, routing::Target::BlackHole));
        }
        for (mac, number) in subnets.numbered() {
            for &address in subnets.announcers.get(&mac).into_iter().flatten() {
                let via = routing::Target::Via(address);
                desired.extend(marked(mark(&self.bridge, number), address.is_ipv4(), via));
            }
        }
        self.announcers.converge(&self.kernel, desired).await
    }

    /// Describes the routes and routing rules that the router would change.
    ///
    /// # Errors
    /// Fails if a netlink request fails or times out.
    pub async fn plan(&self) -> Result<Vec<String>, Error> {
        let mut lines = self.announcers.plan(&self.kernel).await?;
        lines.extend(self.guard.set.plan(&self.kernel).await?);
        Ok(lines)
    }

    /// Ends the forwarding that Weft has enabled, and then removes all routes and routing rules.
    pub(crate) async fn teardown(&mut self) -> Result<(), Error> {
        for nic in forwarding::tagged() {
            nic.close(&self.kernel).await?;
        }
        self.announcers.converge(&self.kernel, []).await?;
        self.guard.set.converge(&self.kernel, []).await
    }
}

fn diverted(subnet: IpNet, device: Option<&str>) -> Problem {
    let family = if subnet.addr().is_ipv4() { "-4" } else { "-6" };
    // Without a priority, a new rule precedes all others.
    let add = format!("ip {family} rule add to {subnet} goto {RULE_MARKED}");
    let route = device.map_or_else(|| "nowhere".to_owned(), |device| format!("to {device}"));
    Problem::error(
        Code::RouteDiverted,
        subnet,
        format!(
            "another program's routing rule sends packets for {subnet} {route}, not into the \
             overlay"
        ),
        Remedy::new(
            "exclude the subnet in that program, or put a routing rule before its rule, now and \
             whenever it starts",
        )
        .with(Command::local(add.split(' '))),
    )
}
