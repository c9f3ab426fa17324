//! Docker's networks, and the rule by which a private one admits connections.
//!
//! A network is its name, in all of the cluster. A container has an address on each of its
//! networks. The rule has two halves, of which each end's own host enforces one:
//!
//! ```text
//! ingress   an address on a private network admits the containers that are on that network
//! egress    a container with only private networks reaches the addresses on these networks
//! ```
//!
//! The rule is about containers, and about the machines of routed subnets as clients. It restricts
//! neither the hosts, nor other addresses, nor a connection that DNAT has translated, as to a
//! published port. An address of the overlay that no known container has is on no network.
//!
//! A container whose networks are all internal is also kept from the addresses outside the
//! overlay. It has no route to them, but with `CAP_NET_RAW` it needs none.
//!
//! A connection must pass this rule and the policies, so a policy can only narrow a network.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;

use crate::blocks::{Block, LINK_LOCAL};
use crate::evaluate::DNS_ADDRESS;
use crate::model::Direction;

/// The network of an address, and those of its container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Membership {
    /// The network of the address.
    pub network: String,
    /// Whether that network is private.
    pub is_private: bool,
    /// All networks of the container.
    pub networks: BTreeSet<String>,
    /// Whether all of them are private.
    pub is_confined: bool,
    /// Whether all of them are internal.
    pub is_internal: bool,
}

/// Who is on which network.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Networks {
    /// The addresses of all containers that have a network.
    pub members: BTreeMap<IpAddr, Arc<Membership>>,
    /// The addresses that hosts have in the overlay.
    pub hosts: BTreeSet<IpAddr>,
    /// The subnets from which containers get their addresses.
    pub ranges: Vec<IpNet>,
    /// The routed subnets, whose machines are on no network.
    pub subnets: BTreeSet<IpNet>,
}

impl Networks {
    /// Whether any network is private.
    pub fn has_private(&self) -> bool {
        self.members.values().any(|member| member.is_private)
    }

    /// Returns the addresses that a container can have.
    pub fn overlay(&self) -> Vec<Block> {
        let block = |net: &IpNet| {
            let broadcast = net.addr().is_ipv4().then(|| net.broadcast().into());
            Block {
                net: *net,
                except: Vec::from_iter(broadcast),
            }
        };
        self.ranges.iter().chain([&LINK_LOCAL]).map(block).collect()
    }

    /// Returns the half of the rule that denies a connection, with the networks to which it keeps
    /// the server or the client, such as `network shop_back`; `None` if the connection passes.
    pub fn denial(&self, client: IpAddr, server: IpAddr) -> Option<(Direction, String)> {
        let from = self.members.get(&client);
        let to = self.members.get(&server);
        if let Some((from, to)) = from.zip(to)
            && from.networks.contains(&to.network)
        {
            return None;
        }
        let is_host = self.hosts.contains(&server) || server == DNS_ADDRESS;
        let is_outside = !is_host && !server.is_multicast();
        if let Some(from) = from.filter(|from| from.is_confined)
            && (self.is_container(server) || (from.is_internal && is_outside))
        {
            let names = from.networks.iter().map(|name| format!("network {name}"));
            return Some((Direction::Egress, Vec::from_iter(names).join(", ")));
        }
        let to = to
            .filter(|to| to.is_private && (self.is_container(client) || self.is_machine(client)))?;
        Some((Direction::Ingress, format!("network {}", to.network)))
    }

    fn is_machine(&self, address: IpAddr) -> bool {
        !self.hosts.contains(&address) && self.subnets.iter().any(|net| net.contains(&address))
    }

    fn is_container(&self, address: IpAddr) -> bool {
        !self.hosts.contains(&address) && self.overlay().iter().any(|block| block.contains(address))
    }
}
