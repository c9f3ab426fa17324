//! Keeps the programs on the busy interfaces, except where a hit would skip something.
//!
//! | If | then |
//! |---|---|
//! | a port or a NIC has another program's ingress filter, as for a shaper | nothing hits there |
//! | the VXLAN device has such a filter, an egress filter or a qdisc | no hit skips that device |
//! | the bridge is promiscuous, as during `weft capture` | nothing hits at all |

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Seek as _};
use std::os::fd::BorrowedFd;

use aya::programs::tc::SchedClassifierLink;
use netlink_packet_route::tc::TcHandle;

use super::netlink::{Link, Netlink};
use super::programs::{Program, Programs};
use crate::Bridge;
use crate::busy::{Activity, packet_counters};
use crate::entry::{Counters, Request};
use crate::packet::PADDING;

/// The most containers' ports, and the most NICs, that have the programs. Each makes the router's
/// exit some 25 ms longer.
const PORTS: usize = 16;
const NICS: usize = 4;
/// Of this many busy interfaces that are no ports, the NICs are picked.
const CANDIDATES: usize = 32;

/// The names of the busy interfaces.
#[derive(Debug, Default, PartialEq, Eq)]
struct Busy {
    ports: Vec<String>,
    uplinks: Vec<String>,
    others: Vec<String>,
}

/// Where the programs belong, and what they must know about those interfaces.
#[derive(Debug, Default, PartialEq, Eq)]
struct Plan {
    programs: BTreeSet<(u32, Program)>,
    bridge: u32,
    uplinks: [u32; 3],
    vxlan: u32,
    is_paused: bool,
}

pub(super) struct Hooks {
    bridge: Bridge,
    netlink: Netlink,
    /// `/proc/net/dev`.
    counters: File,
    activity: Activity,
    busy: Busy,
    /// Whether the plan may be out of date.
    is_due: bool,
    plan: Plan,
    links: BTreeMap<(u32, Program), SchedClassifierLink>,
}

impl Hooks {
    pub(super) fn new(bridge: Bridge) -> io::Result<Self> {
        Ok(Self {
            bridge,
            netlink: Netlink::open()?,
            counters: File::open("/proc/thread-self/net/dev")?,
            activity: Activity::default(),
            busy: Busy::default(),
            is_due: false,
            plan: Plan::default(),
            links: BTreeMap::new(),
        })
    }

    /// Reads the packet counters of all interfaces.
    pub(super) fn count_packets(&mut self, cache: &Counters) {
        let rewound = self.counters.rewind();
        let Ok(text) = rewound.and_then(|()| io::read_to_string(&self.counters)) else {
            return;
        };
        let bridge = &self.bridge;
        let past_vxlan = cache.sent.frames + cache.received.frames;
        let counters = packet_counters(&text).map(|(name, packets)| {
            let hidden = if name == bridge.vxlan { past_vxlan } else { 0 };
            (name, packets + hidden)
        });
        self.activity.observe(counters);

        let is_port = |name: &str| name.starts_with(&bridge.port_prefix);
        let is_uplink = |name: &str| uplinks(bridge).contains(&name);
        let is_other = |name: &str| !is_port(name) && !is_uplink(name) && name != bridge.name;
        let mut busy = Busy {
            ports: self.activity.busiest(PORTS, &self.busy.ports, is_port),
            ..Busy::default()
        };
        if !busy.ports.is_empty() {
            busy.uplinks = self.activity.busiest(usize::MAX, &[], is_uplink);
        }
        if busy.uplinks.contains(&bridge.vxlan) {
            let chosen = &self.busy.others;
            busy.others = self.activity.busiest(CANDIDATES, chosen, is_other);
        }
        self.is_due |= busy != self.busy;
        self.busy = busy;
    }

    /// Returns the descriptor that is readable after a change of an interface, while that matters.
    pub(super) fn changes(&self) -> Option<BorrowedFd<'_>> {
        (!self.is_due && !self.busy.ports.is_empty()).then(|| self.netlink.changes())
    }

    /// Whether [`Self::converge`] has something to look at.
    pub(super) fn is_due(&mut self) -> bool {
        self.is_due |= !self.busy.ports.is_empty() && self.netlink.has_changed();
        self.is_due
    }

    /// Attaches and detaches programs. While the interfaces cannot be read, nothing hits.
    pub(super) fn converge(&mut self, programs: &mut Programs) {
        let plan = self.plan(programs.can_decapsulate());
        self.is_due = plan.is_err();
        let plan = plan.unwrap_or_else(|error| {
            tracing::debug!(%error, "failed to read the interfaces for the flow cache");
            Plan {
                programs: self.plan.programs.clone(),
                is_paused: true,
                ..self.plan
            }
        });
        if plan != self.plan {
            programs.change(|settings| {
                settings.uplinks = plan.uplinks;
                settings.vxlan = plan.vxlan;
                settings.paused = plan.is_paused.into();
            });
        }
        self.links.retain(|hook, _| plan.programs.contains(hook));
        for &(index, program) in &plan.programs {
            if self.links.contains_key(&(index, program)) {
                continue;
            }
            match programs.attach(program, index) {
                Ok(link) => _ = self.links.insert((index, program), link),
                Err(error) => tracing::debug!(%error, index, "failed to attach the flow cache"),
            }
        }
        self.plan = plan;
    }

    /// Whether a flow has the [source of a probe](Bridge::probe_prefix), as no container has.
    pub(super) fn is_like_a_probe(&self, request: &Request) -> bool {
        let header = request.after.ethernet.map(u32::to_ne_bytes);
        header.as_flattened()[PADDING + 6..].starts_with(&self.bridge.probe_prefix)
    }

    /// Whether the bridge knows that the destination of a flow is behind its port. If it floods the
    /// frames instead, the copy that counts may leave by a port without programs.
    pub(super) fn is_forwarded(&self, request: &Request) -> bool {
        let header = request.after.ethernet.map(u32::to_ne_bytes);
        let destination = &header.as_flattened()[PADDING..][..6];
        let port = self.netlink.port_of(self.plan.bridge, destination);
        port.is_ok_and(|port| port == Some(request.port))
    }

    fn plan(&self, can_decapsulate: bool) -> io::Result<Plan> {
        let mut plan = Plan::default();
        let Some(bridge) = self.netlink.link(&self.bridge.name)? else {
            return Ok(plan);
        };
        plan.bridge = bridge.index;
        plan.is_paused = bridge.is_promiscuous;

        let port = |name: &str| -> io::Result<Option<Link>> {
            let link = self.netlink.link(name)?;
            Ok(link.filter(|link| link.controller == Some(bridge.index)))
        };
        for name in &self.busy.ports {
            if let Some(link) = port(name)? {
                self.add_port(&mut plan, link.index)?;
            }
        }
        for (at, name) in uplinks(&self.bridge).into_iter().enumerate() {
            let Some(link) = port(name)? else { continue };
            plan.uplinks[at] = link.index;
            if self.busy.uplinks.iter().any(|busy| busy == name)
                && self.add_port(&mut plan, link.index)?
                && name == self.bridge.vxlan
                && !link.has_qdisc
                && self.is_unfiltered(link.index, TcHandle::MIN_EGRESS)?
            {
                plan.vxlan = link.index;
            }
        }
        if plan.vxlan != 0 {
            self.add_nics(&mut plan, can_decapsulate)?;
        }
        Ok(plan)
    }

    /// Returns whether packets can hit on this port.
    fn add_port(&self, plan: &mut Plan, index: u32) -> io::Result<bool> {
        plan.programs.insert((index, Program::PortOut));
        let can_hit = self.is_unfiltered(index, TcHandle::MIN_INGRESS)?;
        if can_hit {
            plan.programs.insert((index, Program::PortIn));
        }
        Ok(can_hit)
    }

    /// Adds the busy Ethernet interfaces that have an IPv4 address, because VXLAN may use those.
    fn add_nics(&self, plan: &mut Plan, can_decapsulate: bool) -> io::Result<()> {
        let addressed = self.netlink.interfaces_with_ipv4()?;
        let mut nics = Vec::new();
        for name in &self.busy.others {
            let link = self.netlink.link(name)?;
            nics.extend(link.filter(|link| link.is_ethernet && addressed.contains(&link.index)));
        }
        for Link { index, .. } in nics.into_iter().take(NICS) {
            plan.programs.insert((index, Program::NicOut));
            if can_decapsulate && self.is_unfiltered(index, TcHandle::MIN_INGRESS)? {
                plan.programs.insert((index, Program::NicIn));
            }
        }
        Ok(())
    }

    /// Whether a tc hook of an interface has no filters but Weft's own.
    fn is_unfiltered(&self, index: u32, hook: u16) -> io::Result<bool> {
        let priorities = self.netlink.filter_priorities(index, hook)?;
        let own = self.bridge.filter_priority;
        Ok(priorities.into_iter().all(|priority| priority == own))
    }
}

fn uplinks(bridge: &Bridge) -> [&str; 3] {
    let [second, third] = &bridge.other_uplinks;
    [&bridge.vxlan, second, third].map(String::as_str)
}
