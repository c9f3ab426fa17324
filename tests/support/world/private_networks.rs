//! Docker's networks in the simulated cluster, and the invariant that they stay apart.
//!
//! The model: a connection passes if the client is on the server's network, and all networks that
//! are not private count as one. A container runs from the moment at which its router has accepted
//! its network. The checks run a packet through the nftables rules in each host's kernel:
//!
//! - After every step, a host denies what the model denies to its private servers, and to its
//!   clients that have only private networks. A cut-off host cannot know that an address has passed
//!   to another container, so a remote container that reuses one is left out.
//! - After the last fault, the verdicts of both hosts together become exactly those of the model.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt as _;
use rand::seq::SliceRandom as _;
use weft_api::{ContainerLabels, Registration, Request};
use weft_fastpath::Enforcement;
use weft_nftables::{Element, Table};

use super::World;
use super::container::{id, number};
use super::events::HostId;
use super::kernel::Kernel;
use super::policies::{NAMING_PAUSE, Policies, first_packet};
use super::workload::Operation;
use crate::policies::firewall::passes;

const SHARED: &str = "weft";
const NETWORKS: [&str; 4] = [SHARED, "front", "back", "blog"];

/// What Docker has done, and what each host was last seen with.
#[derive(Debug, Default)]
pub(super) struct NetworkLog {
    members: BTreeMap<usize, Member>,
    /// The hosts whose rules were checked against the present members, each with those rules.
    checked: BTreeMap<HostId, Arc<Enforcement>>,
}

/// A container that has been attached.
#[derive(Debug)]
struct Member {
    address: Ipv4Addr,
    /// Whether another container had the address before.
    reuses_address: bool,
    /// The address is on the first. The container's addresses on the others are not simulated.
    networks: Vec<&'static str>,
    has_started: bool,
}

impl Member {
    fn is_private(&self) -> bool {
        self.networks[0] != SHARED
    }

    fn is_confined(&self) -> bool {
        !self.networks.contains(&SHARED)
    }

    fn may_reach(&self, server: &Self) -> bool {
        self.networks.contains(&server.networks[0])
    }

    fn registration(&self) -> Registration {
        let several = self.networks.iter().filter(|_| self.networks.len() > 1);
        Registration {
            network: Some(self.networks[0].to_owned()),
            is_private: self.is_private(),
            networks: several.map(|name| (*name).to_owned()).collect(),
            also_shared: self.is_private() && !self.is_confined(),
            ..Registration::default()
        }
    }
}

impl NetworkLog {
    /// Notes that the router has accepted the networks of a container, which Docker then starts.
    pub(super) fn registered(&mut self, container: usize) {
        if let Some(member) = self.members.get_mut(&container) {
            member.has_started = true;
            self.checked.clear();
        }
    }
}

impl Kernel {
    /// Whether a policy table has rules, besides the one with the permits.
    pub(super) fn has_rules(&self) -> bool {
        let without = Enforcement::default().with_permits(self.enforcement.permits().cloned());
        !self.enforcement.has_same_tables(&without)
    }

    /// Returns the IPv4 addresses that the rules keep on private networks.
    pub(super) fn private_addresses(&self) -> BTreeSet<IpAddr> {
        let table = self.enforcement.packets_to_write().unwrap_or_default();
        let map = table.sets.get("network-ingress-4-to");
        let elements = map.into_iter().flat_map(|map| map.elements.iter());
        let address = |element| {
            let Element::Chain(address, _) = element else {
                return None;
            };
            Some(address)
        };
        elements.filter_map(address).collect()
    }
}

impl World {
    /// Draws the networks of a container that has just got its address.
    pub(super) fn join_network(&mut self, container: usize, address: Ipv4Addr) {
        if self.policies.mode != Policies::Networks {
            return;
        }
        let is_docker = self.policies.is_docker(container);
        let mut networks = NETWORKS;
        let mut count = 1;
        if is_docker {
            networks.shuffle(&mut self.rng);
            count = self.rng.random_range(1..=2);
        }
        let log = &mut self.private_networks;
        let member = Member {
            address,
            reuses_address: log.members.values().any(|one| one.address == address),
            networks: networks[..count].to_vec(),
            has_started: !is_docker,
        };
        self.note(format!("c{container} is {member:?}"));
        self.private_networks.members.insert(container, member);
        self.private_networks.checked.clear();
    }

    /// Sends each router what it lacks about its Docker containers, as `weft-docker` does.
    pub(super) fn describe_containers(&mut self) {
        for host in 0..self.hosts.len() {
            let router = self.hosts[host].router.as_ref();
            let state = router.map(|router| router.node.state());
            for attachment in state.into_iter().flat_map(|state| state.attachments) {
                let id = attachment.key.id.clone();
                let container = number(&id);
                let member = self.private_networks.members.get(&container);
                let Some(member) = member.filter(|_| self.policies.is_docker(container)) else {
                    continue;
                };
                let registration = member.registration();
                let request = if !member.has_started || attachment.registration != registration {
                    Request::Register { id, registration }
                } else if attachment.names.is_empty() {
                    Request::SetNames {
                        id,
                        names: super::vips::names(container),
                        labels: ContainerLabels::new(),
                        image_labels: [].into(),
                    }
                } else {
                    continue;
                };
                self.run_operation(Operation::SendRequest(host, request));
            }
        }
        let pause = Duration::from_millis(self.rng.random_range(NAMING_PAUSE));
        self.network.after(pause, Self::describe_containers);
    }

    /// Checks that no host lets a connection cross from one network into another.
    pub(super) fn check_networks(&mut self) {
        if self.policies.mode != Policies::Networks {
            return;
        }
        for host in 0..self.hosts.len() {
            let rules = &self.hosts[host].kernel.enforcement;
            let last = self
                .private_networks
                .checked
                .insert(host, Arc::clone(rules));
            if last.is_none_or(|last| !Arc::ptr_eq(&last, rules)) {
                self.check(self.leak(host).map_or(Ok(()), Err));
            }
        }
    }

    fn leak(&self, host: HostId) -> Option<String> {
        let kernel = &self.hosts[host].kernel;
        let table = kernel.enforcement.packets_to_write();
        let is_local = |container: usize| self.containers[container].host == host;
        let is_known = |(container, member): End<'_>| is_local(container) || !member.reuses_address;
        let mut denied = self.pairs().filter(|&(client, server)| {
            let is_judged_here = (is_local(client.0) && client.1.is_confined())
                || (is_local(server.0) && server.1.is_private());
            is_judged_here && is_known(client) && is_known(server) && !client.1.may_reach(server.1)
        });
        let (client, server) = denied.find(|&(client, server)| {
            let mut ends = [client.0, server.0].into_iter();
            !ends.any(|end| is_local(end) && kernel.is_closed(end))
                && lets_pass(table.as_ref(), client.1, server.1)
        })?;
        Some(format!(
            "host{host} lets {} reach {}, which is on another network",
            id(client.0),
            id(server.0)
        ))
    }

    /// Describes a connection to a container of this host whose verdict is not that of the model.
    pub(super) fn unsettled_networks(&self, host: HostId) -> Option<String> {
        if self.policies.mode != Policies::Networks {
            return None;
        }
        let members = self.private_networks.members.iter();
        let mut alive = members.filter(|(container, _)| self.containers[**container].talks());
        if let Some((container, _)) = alive.find(|(_, member)| !member.has_started) {
            return Some(format!("c{container} has not started"));
        }

        let kernels = self.hosts.iter().map(|host| &host.kernel);
        let tables = Vec::from_iter(kernels.map(|kernel| kernel.enforcement.packets_to_write()));
        let host_of = |end: End<'_>| self.containers[end.0].host;
        let mut pairs = self.pairs().filter(|(_, server)| host_of(*server) == host);
        let (client, server) = pairs.find(|&(client, server)| {
            let lets_pass = |host: HostId| lets_pass(tables[host].as_ref(), client.1, server.1);
            (lets_pass(host_of(client)) && lets_pass(host)) != client.1.may_reach(server.1)
        })?;
        Some(format!("{client:?} gets the wrong verdict to {server:?}"))
    }

    /// Returns each client with each server, of the containers that run.
    fn pairs(&self) -> impl Iterator<Item = (End<'_>, End<'_>)> {
        let members = self.private_networks.members.iter();
        let running = members
            .map(|(container, member)| (*container, member))
            .filter(|(container, member)| {
                member.has_started && self.containers[*container].talks()
            });
        running.clone().flat_map(move |client| {
            let servers = running.clone().filter(move |server| server.0 != client.0);
            servers.map(move |server| (client, server))
        })
    }
}

/// An end of a connection, with the number of its container.
type End<'a> = (usize, &'a Member);

fn lets_pass(table: Option<&Table>, client: &Member, server: &Member) -> bool {
    let mut packet = first_packet(client.address.into(), server.address.into());
    table.is_none_or(|table| passes(table, &mut packet))
}
