//! Tells the programs about the interfaces, and keeps them on the NICs that VXLAN uses. No hit may
//! skip what another program has put on an interface:
//!
//! | If | then |
//! |---|---|
//! | a port has another program's filter, as for a shaper | no flow from or to it is admitted |
//! | a NIC has such an ingress filter | the VXLAN device receives from it |
//! | the VXLAN device has a qdisc, or is captured | it sends all frames itself |
//! | the bridge is promiscuous, as during `weft capture` | nothing hits at all |

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::BorrowedFd;

use aya::programs::tc::SchedClassifierLink;
use netlink_packet_route::tc::TcHandle;

use super::netlink::{Link, Netlink};
use super::programs::{Pause, Program, Programs};
use crate::Bridge;
use crate::entry::Request;
use crate::packet::PADDING;

/// The most NICs that have the programs. Each makes the router's exit some 50 ms longer.
const NICS: usize = 4;
/// After this many ticks, the routes to the peers are looked up again.
const ROUTE_TICKS: u32 = 10;

/// What the programs must know about the interfaces, and which NICs have them.
#[derive(Debug, Default, PartialEq, Eq)]
struct Plan {
    bridge: u32,
    is_captured: bool,
    uplinks: [u32; 3],
    vxlan: Link,
    programs: BTreeSet<(u32, Program)>,
}

pub(super) struct Hooks {
    pub(super) programs: Programs,
    bridge: Bridge,
    netlink: Netlink,
    peers: BTreeSet<Ipv4Addr>,
    /// The indexes of the interfaces that lead to them; `None` if those must be looked up.
    routes: Option<BTreeSet<u32>>,
    ticks: u32,
    /// Whether the plan may be out of date.
    is_due: bool,
    plan: Plan,
    may_skip_vxlan: bool,
    links: BTreeMap<(u32, Program), SchedClassifierLink>,
    /// For some ports, whether they have had only Weft's filters since the last change.
    unfiltered: BTreeMap<u32, bool>,
}

impl Hooks {
    pub(super) fn new(bridge: Bridge, programs: Programs) -> io::Result<Self> {
        programs.change(|settings| settings.own_marks = bridge.marks);
        Ok(Self {
            programs,
            bridge,
            netlink: Netlink::open()?,
            peers: BTreeSet::new(),
            routes: None,
            ticks: 0,
            is_due: true,
            plan: Plan::default(),
            may_skip_vxlan: false,
            links: BTreeMap::new(),
            unfiltered: BTreeMap::new(),
        })
    }

    /// Takes the hosts to which the VXLAN device sends. Call it every second.
    pub(super) fn tick(&mut self, peers: &BTreeSet<Ipv4Addr>) {
        self.ticks += 1;
        if *peers != self.peers || (self.ticks >= ROUTE_TICKS && !peers.is_empty()) {
            self.ticks = 0;
            self.peers.clone_from(peers);
            self.routes = None;
            self.is_due = true;
        }
    }

    /// Returns the descriptors that are readable while there is a request or a new change.
    pub(super) fn events(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        let changes = (!self.is_due).then(|| self.netlink.changes());
        [self.programs.requests()].into_iter().chain(changes)
    }

    /// Whether [`Self::converge`] has something to look at.
    pub(super) fn is_due(&mut self) -> bool {
        if self.netlink.has_changed() {
            self.is_due = true;
            self.unfiltered.clear();
        }
        self.is_due
    }

    /// Attaches and detaches programs. While the interfaces cannot be read, nothing hits.
    pub(super) fn converge(&mut self) {
        let plan = self.plan();
        self.is_due = plan.is_err();
        let is_paused = plan.as_ref().map_or(true, |plan| plan.is_captured);
        self.programs.maps.pause(Pause::Interfaces, is_paused);
        let plan = match plan {
            Ok(plan) => plan,
            Err(error) => {
                tracing::debug!(%error, "failed to read the interfaces for the flow cache");
                return;
            }
        };

        let new = plan.programs.difference(&self.plan.programs);
        for &(index, program) in new {
            match self.programs.attach(program, index) {
                Ok(link) => _ = self.links.insert((index, program), link),
                Err(error) => tracing::debug!(%error, index, "failed to attach the flow cache"),
            }
        }
        // The device copies a frame for an unknown address to all peers. Each copy must be seen.
        let is_watched = |nic: &u32| self.links.contains_key(&(*nic, Program::NicOut));
        let mut routes = self.routes.iter().flatten().peekable();
        let may_skip_vxlan = routes.peek().is_some()
            && routes.all(is_watched)
            && !plan.vxlan.has_qdisc
            // The bridge makes each port promiscuous once.
            && plan.vxlan.promiscuity <= 1;

        if plan != self.plan || may_skip_vxlan != self.may_skip_vxlan {
            self.programs.change(|settings| {
                settings.uplinks = plan.uplinks;
                settings.vxlan = plan.vxlan.index;
                settings.may_skip_vxlan = may_skip_vxlan.into();
                settings.vxlan_port = plan.vxlan.port.into();
                settings.source_port_span = plan.vxlan.source_port_span.into();
            });
        }
        self.links.retain(|hook, _| plan.programs.contains(hook));
        self.plan = plan;
        self.may_skip_vxlan = may_skip_vxlan;
    }

    /// Whether the ports of a flow allow it to hit.
    ///
    /// The programs must see all packets of its connection, which another filter may take from
    /// them. And the bridge must know where its destination is: of a flooded frame, the copy that
    /// counts may leave by a port without programs.
    pub(super) fn can_serve(&mut self, request: &Request) -> bool {
        let header = request.after.ethernet.map(u32::to_ne_bytes);
        let destination = &header.as_flattened()[PADDING..][..6];
        let exit = self.netlink.port_of(self.plan.bridge, destination);
        exit.is_ok_and(|exit| exit == Some(request.ports[1]))
            && request.ports.iter().all(|port| self.is_unfiltered(*port))
    }

    fn is_unfiltered(&mut self, port: u32) -> bool {
        if let Some(known) = self.unfiltered.get(&port) {
            return *known;
        }
        let hooks = [TcHandle::MIN_INGRESS, TcHandle::MIN_EGRESS];
        let is_ours = |hook| self.has_only_our_filters(port, hook).unwrap_or(false);
        let is_unfiltered = hooks.into_iter().all(is_ours);
        self.unfiltered.insert(port, is_unfiltered);
        is_unfiltered
    }

    fn plan(&mut self) -> io::Result<Plan> {
        let mut plan = Plan::default();
        let Some(bridge) = self.netlink.link_named(&self.bridge.name)? else {
            return Ok(plan);
        };
        plan.bridge = bridge.index;
        plan.is_captured = bridge.promiscuity > 0;

        let [second, third] = &self.bridge.other_uplinks;
        for (at, name) in [&self.bridge.vxlan, second, third].into_iter().enumerate() {
            let link = self.netlink.link_named(name)?;
            let link = link.filter(|link| link.controller == Some(bridge.index));
            let link = link.unwrap_or_default();
            plan.uplinks[at] = link.index;
            if *name == self.bridge.vxlan {
                plan.vxlan = link;
            }
        }
        if plan.vxlan.index != 0 {
            plan.programs = self.plan_nics()?;
        }
        Ok(plan)
    }

    fn plan_nics(&mut self) -> io::Result<BTreeSet<(u32, Program)>> {
        let route = |peer: &Ipv4Addr| self.netlink.interface_to(*peer).ok();
        let routes = self.routes.take();
        let routes = routes.unwrap_or_else(|| self.peers.iter().filter_map(route).collect());
        let mut programs = BTreeSet::new();
        for &index in routes.iter().take(NICS) {
            if self.netlink.link(index)?.is_none_or(|nic| !nic.is_ethernet) {
                continue;
            }
            programs.insert((index, Program::NicOut));
            // A tcx program runs before all filters.
            if self.programs.can_decapsulate()
                && self.has_only_our_filters(index, TcHandle::MIN_INGRESS)?
            {
                programs.insert((index, Program::NicIn));
            }
        }
        self.routes = Some(routes);
        Ok(programs)
    }

    fn has_only_our_filters(&self, index: u32, hook: u16) -> io::Result<bool> {
        let priorities = self.netlink.filter_priorities(index, hook)?;
        let own = self.bridge.filter_priorities;
        Ok(priorities.iter().all(|priority| own.contains(priority)))
    }
}
