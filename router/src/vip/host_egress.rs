//! Egress through a host that stands in for a VIP (`fixed.rs`).
//!
//! Each router lists its containers that leave through that host. An egress host of 0.3.0 also
//! reads there whose replies can return to it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Instant;

use ipnet::IpNet;
use weft_fastpath::SecondaryInterfaces;
use weft_fastpath::vip::{DesiredVips, Egress, IpVersion, LINK_LOCAL, Site, Source, VipOwner};
use weft_gossip::{Mesh, PeerName};

use super::clients::local_networks;
use super::entries::HostEgressUsers;
use super::fixed::EgressHost;
use super::{PlanContext, VipController};
use crate::containers::Containers;
use crate::peers::network::Network;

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
            let mut entry = HostEgressUsers {
                networks: local_networks(others),
                ..HostEgressUsers::default()
            };
            for user in users {
                let addresses = containers.all_addresses(user);
                let returns =
                    |address: &&IpAddr| self.can_answer(IpVersion::of(**address), user, others);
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
                    site: self.site_of(owner, context.network),
                    direct: direct.clone(),
                };
                let source = Source::Host(ip, name.clone());
                desired.egress.insert(source, egress);
            }
        }
    }

    /// Returns where an egress host is. One of 0.3.0 does not name its links, so it goes on getting
    /// all external traffic.
    fn site_of(&self, host: Option<PeerName>, network: &Network) -> Site {
        let Some(host) = host else {
            return Site::Unknown;
        };
        let networks = self.networks.get(&host);
        let elsewhere = networks.filter(|_| network.is_in_other_site(host));
        elsewhere.map_or(Site::Same, |networks| Site::Other(networks.links.clone()))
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
                site: Site::Same,
                direct: BTreeSet::new(),
            };
            let source = Source::Host(IpVersion::of(range.addr()), nickname.clone());
            if source.version() == IpVersion::V6 {
                desired.forwarding6.extend(self.nics_with_ipv6());
            }
            desired.egress.insert(source, egress);
        }
    }
}
