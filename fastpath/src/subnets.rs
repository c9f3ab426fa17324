//! Subnet routes: all that this host sends or forwards to a routed subnet goes through an
//! announcer.
//!
//! An *announcer* is a host that offers to forward between the overlay and an external subnet. The
//! devices in that subnet are called *machines*.
//!
//! ```text
//!  `SubnetRoutes` ──┬──► the target of each prefix ──┬──► `io::guard`   routes, for every sender
//!  `HostRouting` ───┘                                └──► `rules`       nftables marks
//! ```
//!
//! The routes keep packets off the default route. A mark only chooses another announcer, or opts
//! out, so a lost table or conntrack entry causes no plaintext. `forwarding` keeps the host from
//! routing anything else.

pub(crate) mod forwarding;
pub(crate) mod io;
mod overlaps;
pub(crate) mod overtaking;
pub(crate) mod routing;
pub(crate) mod rules;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use weft_nftables::Flow;

use crate::MacAddr;
use crate::names::{BridgeName, GATEWAY_BRIDGE, stable_hash};
use crate::nat::{HostPort, Protocol};
use crate::pipeline::{ANNOUNCER_LABELS, route_marks_of};
use routing::HostRouting;

/// The low bits of a packet mark number its next hop: `HERE` for this host's own subnets, `NOWHERE`
/// for those without an announcer, and lower numbers for announcers. All stay below 0x4000 and
/// 0x8000, the mark bits of kube-proxy.
const HERE: u16 = 0x3fff;
const NOWHERE: u16 = 0x3ffe;

/// The desired subnet routes of this host. The default has none.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SubnetRoutes {
    /// The next hop of each known subnet.
    pub routes: BTreeMap<IpNet, NextHop>,
    /// The subnets that this host announces.
    pub own: BTreeMap<IpNet, OwnSubnet>,
    /// The bridge addresses of the other hosts that packets may be sent to, at most one of each IP
    /// version.
    pub announcers: BTreeMap<MacAddr, Vec<IpAddr>>,
    /// The networks of the containers.
    pub ranges: Vec<IpNet>,
    /// The addresses in this site that a subnet of another site covers. They are treated as
    /// on-link.
    pub neighbours: BTreeSet<IpAddr>,
    /// The subnets that other sites announce.
    pub in_other_sites: BTreeSet<IpNet>,
    /// The subnets that the network of this site serves by itself. They are treated as on-link.
    pub served: BTreeSet<IpNet>,
    /// The servers that the router needs in order to start, apart from its own ports on other
    /// hosts. This host reaches them without the overlay.
    pub bypass: Vec<HostPort>,
    /// The addresses of Weft hosts in this host's subnets. These accept no container's address from
    /// a NIC, so containers are always masqueraded towards them.
    pub peers: BTreeSet<IpAddr>,
    /// The bridges of other programs on which our containers have ports.
    pub other_bridges: BTreeSet<String>,
    /// The bridges on which one of our containers escapes its policies, and could pose as a guest.
    pub unenforced_bridges: BTreeSet<String>,
    /// Maps each source address that our containers use on those bridges to their Weft address.
    pub clients: BTreeMap<IpAddr, IpAddr>,
    /// Whether containers may reach only these subnets through this host, because it gives them no
    /// external access.
    pub is_confined: bool,
    /// Whether connections from the overlay to this host's subnets are masqueraded.
    pub masquerades: bool,
    /// Whether every host announces the same subnets, so that the owner of any egress VIP can
    /// deliver to them.
    pub is_uniform: bool,
}

/// Where the packets for a subnet go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NextHop {
    /// This host delivers them.
    Here,
    /// To the announcer with this bridge MAC address, which is a key of
    /// [`SubnetRoutes::announcers`].
    Announcer(MacAddr),
    /// They are dropped.
    Nowhere,
}

/// A subnet that this host announces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OwnSubnet {
    /// Whether an admin stands behind the announcement. If not, the machines reach no container.
    pub is_approved: bool,
    /// Whether the cluster follows the announcement. If not, the machines reach no other routed
    /// subnet.
    pub is_admitted: bool,
    /// Whether the host has had a route for it, which shows that the default route leads elsewhere.
    pub had_route: bool,
}

/// What happens to the packets for one prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Target {
    hop: NextHop,
    /// Whether the host reaches the prefix without the overlay. `hop` then applies only to packets
    /// from interfaces for which the host does not otherwise forward (`@limited` in `rules`).
    is_on_link: bool,
}

impl Target {
    fn is_remote(self) -> bool {
        self.hop != NextHop::Here && !self.is_on_link
    }
}

impl SubnetRoutes {
    /// How many announcers can get the replies to their own connections. Each needs a conntrack
    /// label.
    pub const SYMMETRIC: u16 = ANNOUNCER_LABELS;

    /// Whether a route of the host to this destination matters to the subnet routes.
    pub fn is_affected_by(&self, destination: IpNet) -> bool {
        self.prefixes()
            .any(|subnet| subnet.contains(&destination) || destination.contains(&subnet))
    }

    /// Returns the subnets of this host whose machines may open connections to containers.
    pub fn approved(&self) -> impl Iterator<Item = IpNet> {
        self.own
            .iter()
            .filter(|(_, own)| own.is_approved)
            .map(|(subnet, _)| *subnet)
    }

    /// Returns the subnets of this host to which other hosts may send.
    pub fn admitted(&self) -> impl Iterator<Item = IpNet> {
        self.own
            .iter()
            .filter(|(_, own)| own.is_admitted)
            .map(|(subnet, _)| *subnet)
    }

    /// Returns the routed subnets to which this host's addresses can belong. One of another site
    /// covers them only by accident.
    pub fn of_this_site(&self) -> impl Iterator<Item = IpNet> {
        self.routes
            .keys()
            .copied()
            .filter(|subnet| !self.in_other_sites.contains(subnet) || self.own.contains_key(subnet))
    }

    /// Returns the subnets behind other hosts that this host reaches without the overlay.
    pub fn on_link(&self, host: &HostRouting) -> BTreeSet<IpNet> {
        let mut targets = self.targets(host);
        targets.retain(|prefix, target| target.is_on_link && self.routes.contains_key(prefix));
        targets.into_keys().collect()
    }

    pub(crate) fn prefixes(&self) -> impl Iterator<Item = IpNet> {
        self.routes.keys().chain(self.own.keys()).copied()
    }

    /// Numbers the announcers by a hash, so that a number is stable when others come and go.
    fn numbered(&self) -> BTreeMap<MacAddr, u16> {
        let mut taken = BTreeSet::new();
        let mut numbered = BTreeMap::new();
        for mac in self.announcers.keys() {
            // After a collision, all numbers that have a conntrack label are tried before the
            // others.
            let first = stable_hash(&mac.octets()) % Self::SYMMETRIC;
            let mut candidates = (first..Self::SYMMETRIC).chain(0..NOWHERE);
            if let Some(number) = candidates.find(|number| !taken.contains(number)) {
                taken.insert(number);
                numbered.insert(*mac, number);
            }
        }
        numbered
    }

    /// Returns the destinations of the host's static routes that lie within a subnet. At equal
    /// length the subnet wins.
    fn narrower_routes(&self, host: &HostRouting) -> BTreeSet<IpNet> {
        host.specific()
            .filter(|route| route.is_static)
            .map(|route| route.destination)
            .chain(host.blackholes.iter().copied())
            .filter(|prefix| !self.routes.contains_key(prefix))
            .filter(|prefix| {
                longest_match(&self.routes, *prefix).is_some_and(|hop| hop != NextHop::Here)
            })
            .collect()
    }

    /// Returns the target of each subnet, and of each network within one that the host routes by
    /// itself. The longest prefix wins.
    fn targets(&self, host: &HostRouting) -> BTreeMap<IpNet, Target> {
        let neighbours = self.neighbours.iter().copied().map(IpNet::from);
        let near = IpNet::aggregate(&host.on_link().chain(neighbours).collect());
        let narrower = self.narrower_routes(host);
        let target = |prefix: &IpNet| {
            let hop = longest_match(&self.routes, *prefix)?;
            // A narrower subnet of another site stays remote within one that this site serves.
            let is_near = self.served.contains(prefix)
                || narrower.contains(prefix)
                || near.iter().any(|network| network.contains(prefix));
            let is_on_link = hop != NextHop::Here && is_near;
            Some((*prefix, Target { hop, is_on_link }))
        };
        self.routes
            .keys()
            .chain(&near)
            .chain(&narrower)
            .filter_map(target)
            .collect()
    }

    /// Returns the bridges whose guests may reach remote subnets, with their networks. A new port
    /// of Docker's gateway bridge is one of our containers, and a default route leads to strangers.
    fn guests<'a>(&self, host: &'a HostRouting) -> BTreeMap<&'a String, &'a BTreeSet<IpNet>> {
        let mut guests = BTreeMap::from_iter(&host.guests);
        guests
            .retain(|name, _| *name != GATEWAY_BRIDGE && !self.unenforced_bridges.contains(*name));
        for route in host.routes.iter().filter(|route| route.is_default()) {
            guests.remove(&route.interface);
        }
        guests
    }

    /// Returns each subnet of this host with each interface that leads into it.
    pub(crate) fn own_links<'a>(
        &'a self,
        host: &'a HostRouting,
    ) -> impl Iterator<Item = (IpNet, &'a str)> {
        self.own.iter().flat_map(|(subnet, own)| {
            host.interfaces_into(*subnet, *own)
                .into_iter()
                .map(|interface| (*subnet, interface))
        })
    }
}

/// A predicate for the conntrack entries that would keep a flow, or its replies, outside the
/// overlay.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Bypassing {
    /// Whether each prefix is behind another host.
    is_remote: BTreeMap<IpNet, bool>,
    ranges: Vec<IpNet>,
    masqueraded: Vec<IpNet>,
    guests: Vec<IpNet>,
}

impl Bypassing {
    pub(crate) fn new(subnets: &SubnetRoutes, host: &HostRouting) -> Self {
        let targets = subnets.targets(host).into_iter();
        Self {
            is_remote: targets
                .map(|(prefix, target)| (prefix, target.is_remote()))
                .collect(),
            ranges: subnets.ranges.clone(),
            guests: subnets
                .guests(host)
                .into_values()
                .flatten()
                .copied()
                .collect(),
            masqueraded: if subnets.masquerades {
                subnets.own.keys().copied().collect()
            } else {
                Vec::new()
            },
        }
    }

    fn is_remote(&self, address: IpAddr) -> bool {
        longest_match(&self.is_remote, address.into()) == Some(true)
    }

    /// Whether a flow that now takes a route still has its source for the default route.
    pub(crate) fn predates_route(&self, flow: &Flow, subnets: &SubnetRoutes) -> bool {
        let client = flow.client.ip();
        let takes_routes = subnets.clients.contains_key(&client)
            || covers(self.ranges.iter().chain(subnets.own.keys()), client);
        let is_masqueraded = flow.source != client && !covers(&self.ranges, flow.source);
        let is_stale = if takes_routes {
            is_masqueraded
        } else {
            covers(&self.guests, client) && !covers(&self.ranges, flow.source)
        };
        is_stale && self.is_remote(flow.server.ip())
    }

    /// Whether a flow may have arrived while the table was missing, and so lacks its label or its
    /// masquerade. TCP recovers by itself.
    pub(crate) fn predates_table(&self, flow: &Flow) -> bool {
        let client = flow.client.ip();
        let is_untranslated = flow.source == client && flow.server == flow.destination;
        let is_routed = self.is_remote(client)
            || covers(&self.ranges, client) && covers(&self.masqueraded, flow.server.ip());
        flow.protocol != Protocol::Tcp as u8 && is_untranslated && is_routed
    }
}

fn covers<'a>(networks: impl IntoIterator<Item = &'a IpNet>, address: IpAddr) -> bool {
    networks
        .into_iter()
        .any(|network| network.contains(&address))
}

fn longest_match<T: Copy>(table: &BTreeMap<IpNet, T>, prefix: IpNet) -> Option<T> {
    std::iter::successors(Some(prefix), IpNet::supernet)
        .find_map(|wider| table.get(&wider).copied())
}

/// Returns the packet mark for the number of an announcer, [`HERE`] or [`NOWHERE`].
fn mark(bridge: &BridgeName, number: u16) -> u32 {
    route_marks_of(bridge) | u32::from(number)
}
