//! What the host routes by itself. The reconciler reads this from the kernel before it writes any
//! rule.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;

use super::forwarding::Forwarding;
use super::{OwnSubnet, SubnetRoutes};
use crate::MacAddr;
use crate::nat::ephemeral::EphemeralPorts;

/// The routes and interfaces of the host that subnet routes and forwarding depend on.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HostRouting {
    /// Whether there are routed subnets.
    pub(crate) has_subnets: bool,
    /// The routes of other programs that overlap a routed subnet, with one element for each next
    /// hop.
    pub(crate) routes: BTreeSet<Route>,
    /// The destinations of such routes in the main table that discard packets.
    pub(crate) blackholes: BTreeSet<IpNet>,
    /// The MAC address of each bridge of another program on which the host has an address.
    pub(crate) bridges: BTreeMap<String, MacAddr>,
    /// The networks of those bridges that hold only *guests*: containers and virtual machines
    /// outside Weft. They are read only while there are routed subnets.
    pub(crate) guests: BTreeMap<String, BTreeSet<IpNet>>,
    /// The VRF devices and their ports.
    pub(crate) vrfs: BTreeSet<String>,
    /// The interfaces that forward only because Weft has enabled that.
    pub(crate) opened: BTreeSet<Forwarding>,
    /// The ports from which the host's own programs connect.
    pub(crate) ephemeral_ports: EphemeralPorts,
    /// The resolvers to which the host, and Docker for its containers, send DNS queries.
    pub(crate) resolvers: BTreeSet<IpAddr>,
}

/// A unicast route of the host.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Route {
    pub(crate) destination: IpNet,
    pub(crate) interface: String,
    /// Whether it is in the main table, and has no gateway.
    pub(crate) is_on_link: bool,
    /// Whether it is in the main table, and the kernel has not derived it from an address.
    pub(crate) is_static: bool,
    /// Whether it is a host route from DHCP by the next hop of a default route, as systemd-networkd
    /// adds for each DNS and NTP server.
    pub(crate) repeats_default: bool,
    pub(crate) has_carrier: bool,
}

impl Route {
    /// VPNs override the default route with two /1 routes.
    pub(super) fn is_default(&self) -> bool {
        self.destination.prefix_len() <= 1
    }
}

/// How a host reaches a subnet that it announces. The best is the least.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reach {
    /// By a route for the subnet, for a part of it, or for a network around it.
    Route,
    /// Only by the default route, which may or may not lead there.
    DefaultRoute,
    /// Not at all.
    CutOff,
}

impl HostRouting {
    /// Returns how the host reaches each subnet that it announces.
    pub fn reach(&self, subnets: &SubnetRoutes) -> BTreeMap<IpNet, Reach> {
        let reach = |(subnet, own): (&IpNet, &OwnSubnet)| {
            let working = self
                .routes_into(*subnet, *own)
                .into_iter()
                .filter(|route| route.has_carrier);
            let all = working.map(|route| {
                if route.is_default() {
                    Reach::DefaultRoute
                } else {
                    Reach::Route
                }
            });
            (*subnet, all.min().unwrap_or(Reach::CutOff))
        };
        subnets.own.iter().map(reach).collect()
    }

    /// Returns the working routes, except the default ones and those that repeat them.
    pub(super) fn specific(&self) -> impl Iterator<Item = &Route> {
        self.routes
            .iter()
            .filter(|route| route.has_carrier && !route.is_default() && !route.repeats_default)
    }

    pub(super) fn on_link(&self) -> impl Iterator<Item = IpNet> {
        self.specific()
            .filter(|route| route.is_on_link)
            .map(|route| route.destination)
    }

    pub(super) fn interfaces_into(&self, subnet: IpNet, own: OwnSubnet) -> BTreeSet<&str> {
        self.routes_into(subnet, own)
            .into_iter()
            .map(|route| route.interface.as_str())
            .collect()
    }

    /// Returns the routes within a subnet, and the longest around it. The default route counts only
    /// if there has never been another, because it usually leads to the internet.
    fn routes_into(&self, subnet: IpNet, own: OwnSubnet) -> Vec<&Route> {
        let around = || {
            self.routes
                .iter()
                .filter(|route| route.destination.contains(&subnet))
        };
        // Of nested networks, the one with the longest prefix sorts last.
        let longest = around()
            .filter(|route| !route.is_default())
            .map(|route| route.destination)
            .max();
        let leads_there = |route: &&Route| {
            subnet.contains(&route.destination) || Some(route.destination) == longest
        };
        let routes: Vec<_> = self.routes.iter().filter(leads_there).collect();
        if routes.is_empty() && !own.had_route {
            around().collect()
        } else {
            routes
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::subnets::NextHop;

    fn net(text: &str) -> IpNet {
        text.parse().unwrap()
    }

    fn host() -> HostRouting {
        let routes = [
            ("0.0.0.0/0", "wan"),
            ("10.0.0.0/8", "vpn"),
            ("10.1.1.0/24", "lan"),
            ("172.20.1.0/24", "dead"),
        ];
        let routes = routes.map(|(destination, interface)| Route {
            destination: net(destination),
            interface: interface.to_owned(),
            is_on_link: interface != "vpn",
            is_static: interface == "vpn",
            repeats_default: false,
            has_carrier: interface != "dead",
        });
        HostRouting {
            routes: routes.into(),
            ..HostRouting::default()
        }
    }

    #[test]
    fn the_default_route_leads_into_a_subnet_only_if_no_other_ever_did() {
        for (subnet, had_route, interfaces, reach) in [
            ("10.1.1.128/25", true, &["lan"][..], Reach::Route),
            ("10.1.0.0/16", true, &["lan", "vpn"], Reach::Route),
            ("172.20.0.0/16", false, &["dead"], Reach::CutOff),
            ("192.0.2.0/24", false, &["wan"], Reach::DefaultRoute),
            ("192.0.2.0/24", true, &[], Reach::CutOff),
        ] {
            let own = OwnSubnet {
                is_approved: true,
                is_admitted: true,
                had_route,
            };
            let subnets = SubnetRoutes {
                own: [(net(subnet), own)].into(),
                ..SubnetRoutes::default()
            };
            assert_eq!(
                Vec::from_iter(host().interfaces_into(net(subnet), own)),
                interfaces,
                "{subnet}"
            );
            assert_eq!(host().reach(&subnets)[&net(subnet)], reach, "{subnet}");
        }
    }

    #[test]
    fn a_working_link_beats_a_wider_and_a_narrower_announcement() {
        let routes = ["10.1.0.0/16", "10.1.1.7/32", "172.20.1.0/24"]
            .map(|subnet| (net(subnet), NextHop::Nowhere));
        let mut targets = SubnetRoutes {
            routes: routes.into(),
            ..SubnetRoutes::default()
        }
        .targets(&host());
        targets.retain(|_, target| target.is_on_link);
        assert_eq!(
            Vec::from_iter(targets.into_keys()),
            ["10.1.1.0/24", "10.1.1.7/32"].map(net)
        );
    }
}
