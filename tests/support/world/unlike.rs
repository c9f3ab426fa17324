//! Hosts that differ in their MTU and in the subnets that they announce, and what must hold once
//! faults have ended.

use std::collections::BTreeSet;

use ipnet::IpNet;
use rand::RngExt as _;
use rand::rngs::StdRng;
use weft_fastpath::{MacAddr, NextHop};

use super::World;

/// The subnets that may be routed. The second lies within the first.
const ROUTABLE: [&str; 3] = ["172.20.0.0/16", "172.20.7.0/24", "192.0.2.0/24"];
/// The subnets that no router may follow.
const HOSTILE: [&str; 2] = ["0.0.0.0/0", "10.32.0.0/25"];

/// What sets a host apart. The default is nothing.
#[derive(Clone, Debug, Default)]
pub(super) struct Unlike {
    /// By how many bytes the MTU that it measures is smaller than its links allow.
    pub(super) mtu_deficit: usize,
    pub(super) subnets: Vec<IpNet>,
}

fn parse(subnet: &str) -> IpNet {
    subnet.parse().expect("this is a network")
}

impl Unlike {
    pub(super) fn draw(has_mtus: bool, has_subnets: bool, rng: &mut StdRng) -> Self {
        let subnets = ROUTABLE
            .into_iter()
            .chain(HOSTILE)
            .filter(|_| has_subnets && rng.random_ratio(1, 3));
        let subnets = subnets.map(parse).collect();
        let mtu_deficit = if has_mtus {
            [0, 20, 100][rng.random_range(0..3_usize)]
        } else {
            0
        };
        Self {
            mtu_deficit,
            subnets,
        }
    }
}

impl World {
    /// Checks that all bridges and containers have one MTU.
    pub(super) fn check_mtus(&self) -> Result<(), String> {
        let links = self
            .hosts
            .iter()
            .filter_map(|host| Some(&host.router.as_ref()?.desired.local.links));
        let mtus: Vec<u32> = links.map(|links| links.mtu).collect();
        if mtus.windows(2).any(|pair| pair[0] != pair[1]) {
            return Err(format!(
                "without any fault, the hosts have the MTUs {mtus:?}"
            ));
        }
        Ok(())
    }

    /// Checks that each host routes exactly the routable subnets, each through one of its nearest
    /// announcers. Nobody approves those of members.
    pub(super) fn check_routes(&self) -> Result<(), String> {
        for (at, host) in self.hosts.iter().enumerate() {
            let Some(router) = &host.router else { continue };
            let routes = &router.desired.local.rules.subnets.routes;
            let mut expected = BTreeSet::new();
            for subnet in ROUTABLE.map(parse) {
                let announcers = || {
                    let admins = self
                        .hosts
                        .iter()
                        .enumerate()
                        .filter(|(_, other)| !other.launch.features.is_member);
                    admins
                        .filter(|(_, other)| other.launch.features.unlike.subnets.contains(&subnet))
                };
                let distance = |other: usize| (other != at, self.sites.are_apart(at, other));
                let Some(least) = announcers().map(|(other, _)| distance(other)).min() else {
                    continue;
                };
                let nearest = announcers().filter(|(other, _)| distance(*other) == least);
                let mut hops = nearest.map(|(other, one)| {
                    if other == at {
                        NextHop::Here
                    } else {
                        NextHop::Announcer(MacAddr::from_peer(one.name.as_u64()))
                    }
                });
                if !hops.any(|hop| routes.get(&subnet) == Some(&hop)) {
                    return Err(format!(
                        "host{at} does not route {subnet} to a nearest announcer: {routes:?}"
                    ));
                }
                expected.insert(subnet);
            }
            if let Some(other) = routes.keys().find(|subnet| !expected.contains(subnet)) {
                return Err(format!("host{at} has a route to {other}"));
            }
        }
        Ok(())
    }
}
