//! Checks the host prerequisites, fixes those that Weft may change, and reports the rest as
//! problems.

mod affecting;
mod close_wait;
#[expect(clippy::wildcard_enum_match_arm, reason = "newer kernels send more")]
mod inspector;
mod named;
mod neighbours;
mod trial;
mod trusted;
mod underlay;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use netlink_packet_route::AddressFamily;
use netlink_packet_route::address::AddressScope;
use netlink_packet_route::route::{RouteAttribute, RouteType};
use tokio::time::Instant;
use weft_problem::Problem;

use super::capacity::{self, NeighbourTable};
use super::routes::Overlap;
use super::settings::{LOOSE, MARK_IS_VALID, Nics, Setting, needed};
use super::{Needs, guards, routes as check};
use crate::error::Error;
use crate::firewall::leaks::LeakFilter;
use crate::io::netlink::{Kernel, all};
use crate::io::{routes, settings, sys};
use crate::link::io::{apply, observe};
use crate::names::BridgeName;
use crate::pipeline::{leak_routes_of, route_marks_of, vpn_routes_of};
use crate::routing::io::{RouteSet, rules};
use crate::routing::{Owner, RoutingRule};
use crate::subnets::forwarding::Forwarding;
use crate::subnets::overtaking::Overtaking;
use crate::subnets::routing::HostRouting;
use crate::tracked::Tracked;
use affecting::affecting;

pub use inspector::Inspector;

/// Checks and maintains the host prerequisites of one bridge.
pub struct Prerequisites {
    bridge: BridgeName,
    pub(crate) kernel: Kernel,
    /// The host's NICs, as of the last dump of addresses and routes.
    nics: Nics,
    /// The routes and rules of `guards`.
    ranges: RouteSet,
    leaks: RouteSet,
    past_vpns: RouteSet,
    /// Whether `ranges` has been compared with the kernel since it last changed.
    has_compared_ranges: bool,
    /// For each range, the tables of VPNs that overlap it, and where the first one's rule is.
    vpns: BTreeMap<IpNet, (BTreeSet<u32>, Overtaking)>,
    /// The interfaces that `underlay` has left out, each with the reason that it has logged.
    skipped: BTreeMap<String, &'static str>,
    neighbours: NeighbourTable,
    neighbours6: NeighbourTable,
}

impl Prerequisites {
    pub(crate) fn new(bridge: BridgeName, kernel: Kernel) -> Self {
        Self {
            ranges: RouteSet::new(&bridge, Owner::Metrics(route_marks_of(&bridge))),
            leaks: RouteSet::new(&bridge, Owner::TableAfterMain(leak_routes_of(&bridge))),
            past_vpns: RouteSet::new(&bridge, Owner::Table(vpn_routes_of(&bridge))),
            has_compared_ranges: false,
            vpns: BTreeMap::new(),
            bridge,
            kernel,
            nics: Nics::default(),
            skipped: BTreeMap::new(),
            neighbours: NeighbourTable::default(),
            neighbours6: NeighbourTable::default(),
        }
    }

    /// Returns each route of another program that overlaps a container range. This check is
    /// read-only.
    ///
    /// # Errors
    /// Fails if the netlink request fails or times out.
    pub async fn overlapping_routes(&self, needs: &Needs) -> Result<Vec<Overlap>, Error> {
        let routes = affecting(&self.kernel, needs).await?;
        Ok(check::overlapping(needs, &routes))
    }

    /// Writes the routes that keep packets for containers off the default route. Once the subnets
    /// `have_guard`, it removes the routes of the boot and of former ranges.
    ///
    /// # Errors
    /// Fails if a netlink request times out, or the kernel rejects a route.
    pub async fn guard_ranges(&mut self, needs: &Needs, have_guard: bool) -> Result<(), Error> {
        let unreachable = |range: &IpNet| guards::unreachable(&self.bridge, *range);
        let mut routes = Vec::from_iter(needs.ranges.iter().map(unreachable));
        if self.ranges.bridge_index(&self.kernel).is_some() {
            routes.extend(guards::halves(needs));
        }
        // A comparison has the kernel walk all routes, of which a host may have a million.
        let desired = Tracked::from_iter(routes.clone());
        self.has_compared_ranges &= self.ranges.desires(&desired);
        if self.has_compared_ranges || !have_guard {
            return self.ranges.add_routes(&self.kernel, desired).await;
        }
        self.ranges.converge(&self.kernel, routes).await?;
        self.has_compared_ranges = true;
        Ok(())
    }

    /// Keeps packets for these prefixes off the default route, until a router calls
    /// [`Self::guard_ranges`].
    ///
    /// # Errors
    /// Fails if a netlink request times out, or the kernel rejects a route.
    pub async fn guard_until_launch(&mut self, prefixes: &BTreeSet<IpNet>) -> Result<(), Error> {
        let unreachable = |prefix: &IpNet| guards::unreachable(&self.bridge, *prefix);
        let routes = prefixes.iter().map(unreachable).collect();
        self.ranges.add_routes(&self.kernel, routes).await
    }

    /// Has routing refuse what the leak filter drops.
    ///
    /// # Errors
    /// Fails if a netlink request times out, or the kernel rejects a route or a rule.
    pub async fn guard_leaks(&mut self, filter: &LeakFilter) -> Result<(), Error> {
        let desired = guards::against_leaks(&self.bridge, filter);
        match self.leaks.converge(&self.kernel, desired).await {
            // A kernel without policy routing has only the leak filter.
            Err(error) if error.is(&[libc::EOPNOTSUPP]) => Ok(()),
            result => result,
        }
    }

    /// Gets the used parts of each range past the routing rule of a VPN that would take them. The
    /// tables of VPNs are read only if routes or rules `have_changed`.
    ///
    /// # Errors
    /// Fails if a netlink request times out, or the kernel rejects a route or a rule.
    pub async fn pass_vpns(&mut self, needs: &Needs, have_changed: bool) -> Result<(), Error> {
        let all = rules(&self.kernel).await?;
        let has_bridge = self.past_vpns.bridge_index(&self.kernel).is_some();
        let mut desired = Vec::new();
        for range in &needs.ranges {
            let (tables, overtaking) = self.vpns.entry(*range).or_default();
            if have_changed {
                *tables = vpn_tables(*range, &all)?;
            }
            let found = guards::find_vpn(*range, &all, tables);
            overtaking.follow(found, Instant::now().into_std());
            if let Some(vpn) = overtaking.gap().filter(|_| has_bridge) {
                desired.extend(guards::past_vpn(needs, *range, vpn, &all));
            }
        }
        self.past_vpns.converge(&self.kernel, desired).await
    }

    /// Describes the routes, routing rules and sysctls that the router would change.
    ///
    /// # Errors
    /// Fails if a netlink request fails or times out.
    pub async fn plan(&self, needs: &Needs) -> Result<Vec<String>, Error> {
        let mut lines = Vec::new();
        for set in [&self.ranges, &self.leaks, &self.past_vpns] {
            lines.extend(set.plan(&self.kernel).await?);
        }
        let found = affecting(&self.kernel, needs).await?;
        for address in check::missing(needs, &found) {
            lines.push(format!("add the route to {}", address.trunc()));
        }
        for setting in needed(needs, &self.nics) {
            if setting.is_managed && wrong_value(&setting).is_some() {
                let name = setting.name();
                lines.push(format!("set the sysctl {name} to {}", setting.good[0]));
            }
        }
        Ok(lines)
    }

    /// Removes the routes of all guards, and resets the sysctls that Weft has set.
    pub(crate) async fn teardown(&mut self) -> Result<(), Error> {
        self.past_vpns.converge(&self.kernel, []).await?;
        self.guard_leaks(&LeakFilter::default()).await?;
        close_wait::restore(&self.kernel).await?;
        for nic in settings::interfaces() {
            let path = format!("net/ipv4/conf/{nic}/src_valid_mark");
            if settings::read(&path) == Some(MARK_IS_VALID) {
                settings::write(&self.kernel, &path, 0).await?;
            }
            let path = format!("net/ipv4/conf/{nic}/rp_filter");
            if settings::read(&path) == Some(LOOSE) {
                settings::write(&self.kernel, &path, 1).await?;
            }
        }
        self.ranges.converge(&self.kernel, []).await
    }

    /// Restores the bridge's missing routes, and reports foreign routes and routing rules that
    /// conflict with them. This dumps all routes of the host, so call it only after a relevant
    /// route has changed ([`Needs::is_affected_by`]).
    ///
    /// # Errors
    /// Fails if a netlink request times out, or the kernel rejects a route.
    pub async fn keep_routes(&mut self, needs: &Needs) -> Result<Vec<Problem>, Error> {
        let found = affecting(&self.kernel, needs).await?;
        let defaults = found
            .iter()
            .filter(|route| route.is_default() && route.destination.addr().is_ipv4());
        self.nics.has_default_route = defaults.clone().next().is_some();
        let defaults = defaults.filter(|route| route.is_main);
        self.nics.outward = defaults.filter_map(|route| route.device.clone()).collect();

        for address in check::missing(needs, &found) {
            routes::add(&self.kernel, self.bridge.as_str(), address).await?;
            tracing::info!(network = %address.trunc(), "restored the route of the bridge");
        }

        let overlaps = check::overlapping(needs, &found);
        let samples = check::samples(needs, &overlaps);
        let warnings = overlaps.into_iter().filter(|one| !one.is_covering);
        let mut problems = Vec::from_iter(warnings.map(|one| one.problem));
        // A dump of routes does not show the effect of routing rules, but a lookup does.
        for sample @ (_, address) in samples {
            let device = routes::device_towards(&self.kernel, address).await?;
            let device = device.as_deref();
            // The route leads to `lo` if the sample is an address of this host.
            if device != Some(self.bridge.as_str())
                && device != Some("lo")
                && let Some(error) = check::misrouted(needs, &found, sample, device)
            {
                problems.retain(|problem| problem.subject != error.subject);
                problems.insert(0, error);
            }
        }
        problems.truncate(check::NAMED);
        Ok(problems)
    }

    /// Reports addresses that other programs have added to the bridge. Link-local IPv6 addresses
    /// are removed instead: they appear when a network manager touches the interface, and would
    /// expose the host's services to containers.
    ///
    /// # Errors
    /// Fails if a netlink request fails or times out.
    pub async fn keep_addresses(&mut self, needs: &Needs) -> Result<Vec<Problem>, Error> {
        let messages = all("addresses", "list", || {
            self.kernel.handle.address().dump().execute()
        })
        .await?;
        let mut problems = Vec::new();
        self.nics.addressed.clear();
        for message in &messages {
            let index = message.header.index;
            let Some(address) = observe::address_of(message) else {
                continue;
            };
            let Ok(name) = sys::name(self.kernel.socket()?, index) else {
                continue;
            };
            if name != self.bridge.as_str() && name != self.bridge.capture() {
                if address.addr().is_ipv4()
                    && message.header.scope == AddressScope::Universe
                    && name != "lo"
                {
                    self.nics.addressed.insert(name);
                }
            } else if observe::is_our_address(message) {
                continue;
            } else if is_link_local6(address) {
                apply::remove_address(&self.kernel, &name, index, address).await?;
                tracing::info!(%address, interface = name, "removed a link-local address");
            } else if name == self.bridge.as_str() {
                problems.push(needs.foreign_address(address));
            }
        }
        Ok(problems)
    }

    /// Updates `host.opened`: the interfaces on which IP forwarding is enabled only because Weft
    /// needs it. Returns whether they have changed. If so, write the ruleset before
    /// [`Self::enable_forwarding`]: its forwarding filter (`subnets/forwarding.rs`) keeps these
    /// interfaces from routing other traffic.
    pub async fn plan_forwarding(&mut self, needs: &Needs, host: &mut Arc<HostRouting>) -> bool {
        self.nics.is_router = settings::is_router(false);
        self.nics.is_router6 = settings::is_router(true);
        self.nics.filtered.clear();

        let forwarding = |name: &String, is_ipv6| Forwarding {
            interface: name.clone(),
            is_ipv6,
        };
        let mut wanted = BTreeSet::new();
        if needs.forwards {
            let nics = self.nics.addressed.union(&self.nics.outward);
            wanted.extend(nics.map(|name| forwarding(name, false)));
        }
        wanted.extend(needs.forwarding6.iter().map(|name| forwarding(name, true)));

        let mut opened = BTreeSet::new();
        for nic in wanted.union(&host.opened) {
            let is_router = if nic.is_ipv6 {
                self.nics.is_router6
            } else {
                self.nics.is_router
            };
            if !is_router {
                // Where Weft enables forwarding, it sets a bit in the interface's sysctl `tag`. An
                // interface that forwards without it was configured by the administrator.
                if nic.is_tagged() || (wanted.contains(nic) && nic.is_off()) {
                    opened.insert(nic.clone());
                }
            } else if host.opened.contains(nic) {
                // Forwarding has since been enabled host-wide, so Weft must stop filtering this
                // interface. On such a host, `close` removes only the tag.
                if let Err(error) = nic.close(&self.kernel).await {
                    tracing::debug!(%error, "failed to remove the tag of an interface");
                }
            }
        }
        let has_changed = opened != host.opened;
        Arc::make_mut(host).opened = opened;
        has_changed
    }

    /// Enables forwarding on the interfaces that the forwarding filter covers.
    /// [`Self::keep_settings`] reports a failure.
    pub async fn enable_forwarding(&mut self, host: &HostRouting) {
        for nic in &host.opened {
            let mut is_open = nic.is_tagged();
            if !is_open {
                is_open = nic.open(&self.kernel).await.is_ok();
            }
            if is_open {
                self.nics.filtered.insert(nic.clone());
            }
        }
    }

    /// Corrects the sysctls that the router manages. Reports other misconfigured sysctls, and
    /// kernel tables that are full. Call this periodically, because netlink does not report most of
    /// these changes. A call reads about a dozen small files, so it is cheap enough to run every
    /// second.
    pub async fn keep_settings(&mut self, needs: &Needs) -> Vec<Problem> {
        self.nics.strict.clear();
        if needs.has_routes {
            let nics = self.nics.addressed.difference(&needs.other_bridges);
            let strict = nics.filter(|nic| settings::has_strict_rp_filter(nic));
            self.nics.strict.extend(strict.cloned());
        }

        let bridges = needs.asymmetric.iter();
        let strict = bridges.filter(|bridge| settings::has_strict_rp_filter(bridge));
        self.nics.strict_bridges = strict.cloned().collect();

        let mut problems = Vec::new();
        for setting in needed(needs, &self.nics) {
            problems.extend(self.keep_setting(&setting).await);
        }

        // A pod cannot write this sysctl, but there kube-proxy does.
        if let Err(error) = close_wait::raise(&self.kernel).await {
            tracing::trace!(%error, "cannot prolong half-closed connections");
        }

        let now = Instant::now().into_std();
        if let Some(reading) = neighbours::read_table(AddressFamily::Inet) {
            problems.extend(self.neighbours.update("ipv4", reading, now));
        }
        if let Some(reading) = neighbours::read_table(AddressFamily::Inet6) {
            problems.extend(self.neighbours6.update("ipv6", reading, now));
        }
        if let Some((count, limit)) = settings::connections() {
            problems.extend(capacity::connections(count.into(), limit.into()));
        }
        problems
    }

    /// Corrects one sysctl if the router manages it. Returns a problem if its value stays wrong.
    async fn keep_setting(&self, setting: &Setting) -> Option<Problem> {
        let value = wrong_value(setting)?;
        if setting.is_managed {
            let to = setting.good[0];
            let written = settings::write(&self.kernel, &setting.path, to).await;
            if written.is_ok() {
                tracing::info!(
                    setting = setting.name(),
                    from = value,
                    to,
                    "changed a sysctl"
                );
                return None;
            }
        }
        Some(setting.problem(value))
    }
}

/// Returns the value of a sysctl if it is unacceptable. That of a missing interface has none.
fn wrong_value(setting: &Setting) -> Option<i32> {
    settings::read(&setting.path).filter(|value| !setting.good.contains(value))
}

/// Returns the tables of VPNs that have a route into a range.
fn vpn_tables(range: IpNet, all: &[RoutingRule]) -> Result<BTreeSet<u32>, Error> {
    let mut tables = BTreeSet::from_iter(guards::vpn_rules(range, all).map(|rule| rule.table));
    if tables.is_empty() {
        return Ok(tables);
    }
    let mut found = routes::dump_matching(|route| {
        tables.contains(&route.table) && check::overlap(range, route.destination)
    })?;
    // A table that discards packets is a decision of the administrator, which stays in force.
    found.retain(|route| route.header.kind == RouteType::Unicast);
    tables.retain(|table| {
        let table = RouteAttribute::Table(*table);
        found.iter().any(|route| route.attributes.contains(&table))
    });
    Ok(tables)
}

fn is_link_local6(address: IpNet) -> bool {
    matches!(address.addr(), IpAddr::V6(address) if address.is_unicast_link_local())
}
