//! Egress through a host that stands in for a VIP (`fixed.rs`).
//!
//! Each router lists its containers that leave through that host, and says whose replies it can
//! route back there. Where that host also forwards a port to one of those, it keeps the clients'
//! addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Instant;

use ipnet::IpNet;
use weft_fastpath::vip::{DesiredVips, Egress, IpVersion, LINK_LOCAL, Source, VipOwner};
use weft_fastpath::{MacAddr, SecondaryInterfaces};
use weft_gossip::Mesh;

use super::desired::other_ports;
use super::entries::HostEgressUsers;
use super::fixed::EgressHost;
use super::{PlanContext, VipController};
use crate::containers::Containers;

impl VipController {
    /// Sets the subnets that any host announces.
    pub(crate) fn set_routed_subnets(&mut self, subnets: BTreeSet<IpNet>) {
        self.outdated.plan |= self.routed_subnets != subnets;
        self.routed_subnets = subnets;
    }

    /// Tells each egress host which local containers leave through it.
    pub(super) fn publish_host_egress_users(
        &self,
        containers: &Containers,
        others: &SecondaryInterfaces,
        mesh: &mut Mesh,
        now: Instant,
    ) {
        let mut entries = BTreeMap::new();
        for (nickname, users) in self.users_by_nickname(containers) {
            // A reply to one of this host's own addresses would end here.
            let own = others.host_addresses.iter().map(|own| own.addr().into());
            let mut entry = HostEgressUsers {
                networks: own.chain(bridge_networks(others)).collect(),
                ..HostEgressUsers::default()
            };
            for user in users {
                let addresses = containers.all_addresses(user);
                let returns =
                    |address: &&IpAddr| self.sees_client(IpVersion::of(**address), user, others);
                entry.returning.extend(addresses.iter().filter(returns));
                entry.addresses.extend(addresses);
            }
            entries.insert(nickname.to_owned(), entry);
        }
        mesh.set_all(entries, now);
    }

    /// Adds the egress of the local containers that leave through another host. Those that leave
    /// through this one need no rule.
    pub(super) fn add_egress_hosts(&self, desired: &mut DesiredVips, context: &PlanContext<'_>) {
        for EgressHost { name, owner, users } in
            self.egress_hosts(context.containers, context.network)
        {
            if owner == Some(self.settings.me) {
                continue;
            }
            // The bridge passes nothing from one uplink to another, so the containers could not
            // reach that host's published ports through the overlay.
            let of_owner = owner.and_then(|peer| self.fixed.get(peer));
            let public = of_owner.into_iter().flat_map(|one| &one.public);
            let links = context.others.host_addresses.iter().map(IpNet::trunc);
            let direct: BTreeSet<IpNet> = links
                .chain(public.copied().map(IpNet::from))
                .chain([LINK_LOCAL])
                .collect();

            for range in self.egress_ranges(context) {
                let ip = IpVersion::of(range.addr());
                let next_hop = owner.and_then(|peer| self.hosts.bridge_address(peer, ip));
                let egress = Egress {
                    range,
                    clients: self.local_clients(ip, &users, context),
                    owner: next_hop.map_or(VipOwner::None, VipOwner::At),
                    owner_mac: owner.map(|peer| MacAddr::from_peer(peer.as_u64())),
                    direct: direct.clone(),
                };
                let source = Source::Host(ip, name.clone());
                desired.egress.insert(source, egress);
            }
        }
    }

    /// Adds what this host does as the egress of other hosts' containers.
    pub(super) fn add_own_egress(&self, desired: &mut DesiredVips, context: &PlanContext<'_>) {
        if !self.is_egress_host(context.network) {
            return;
        }
        let nickname = &self.settings.nickname;
        for range in self.egress_ranges(context) {
            let users = self.fixed.users.values().flat_map(|one| &one.addresses);
            let in_range = users.filter(|user| range.contains(*user));
            let egress = Egress {
                range,
                clients: in_range.map(|user| (*user, *user)).collect(),
                owner: VipOwner::Here,
                owner_mac: None,
                direct: BTreeSet::new(),
            };
            let source = Source::Host(IpVersion::of(range.addr()), nickname.clone());
            if source.version() == IpVersion::V6 {
                desired.forwarding6.extend(self.nics_with_ipv6());
            }
            desired.egress.insert(source, egress);
        }

        desired.opaque = &self.routed_subnets | &bridge_networks(context.others);
        let names = self.config.ingress.values().map(|to| to.name.as_str());
        for name in BTreeSet::from_iter(names) {
            // A replica that gets no new clients may still have connections.
            for (peer, replica) in context.names.called_elsewhere(name) {
                let Some(users) = self.fixed.users.get(&peer) else {
                    continue;
                };
                let addresses = replica.named.addresses.iter();
                let returning = addresses.filter(|address| users.returning.contains(*address));
                desired.transparent.extend(returning);
                desired.opaque.extend(&users.networks);
            }
        }
    }
}

/// Returns the networks of the other bridges on which this host's containers have ports.
fn bridge_networks(others: &SecondaryInterfaces) -> BTreeSet<IpNet> {
    let veths = others.containers.keys();
    let ports = veths.flat_map(|veth| other_ports(others, Some(veth.clone())));
    let addresses = Vec::from_iter(ports.flat_map(|port| &port.addresses));
    let networks = others.host_addresses.iter().map(IpNet::trunc);
    networks
        .filter(|network| addresses.iter().any(|address| network.contains(*address)))
        .collect()
}
