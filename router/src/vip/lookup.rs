//! What any host does with the connections of a VIP, according to the records.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use weft_fastpath::nat::HostPort;
use weft_gossip::{PeerName, Record};

use super::VipController;
use super::election::Candidate;
use super::entries::{EgressUsers, Published};
use super::ports::Place;
use crate::containers::index::NameIndex;
use crate::peers::network::Network;

impl VipController {
    pub(crate) fn is_vip(&self, address: IpAddr) -> bool {
        self.config.has(address)
    }

    pub(crate) fn owner(&self, vip: IpAddr, network: &Network) -> Option<PeerName> {
        self.advertisements.owner(vip, network)
    }

    /// Whether a host could own a VIP, and so has its DNAT rules.
    pub(crate) fn is_candidate(&self, vip: IpAddr, host: PeerName) -> bool {
        self.advertisements
            .candidate(vip, host)
            .is_some_and(Candidate::is_eligible)
    }

    /// Returns where a port of a VIP is forwarded to; `None` if it is not published.
    pub(crate) fn published_at(&self, vip: IpAddr, port: HostPort) -> Option<Published> {
        self.find_published(port, |at, _| *at == Place::Vip(vip))
    }

    /// Returns where a port of the host with this record is forwarded to, if it is published.
    pub(crate) fn published_on(&self, record: &Record, port: HostPort) -> Option<Published> {
        self.find_published(port, |at, to| {
            let host = at.host(to.peer);
            host.is_some_and(|host| host.means(record.name, &record.nickname))
        })
    }

    fn find_published(
        &self,
        port: HostPort,
        is_there: impl Fn(&Place, &Published) -> bool,
    ) -> Option<Published> {
        let (ports, to) = self.config.published.iter().find(|(ports, to)| {
            ports.protocol == port.protocol
                && (ports.first..=ports.last).contains(&port.port)
                && is_there(&ports.at, to)
        })?;
        Some(Published {
            port: to.port + (port.port - ports.first),
            ..to.clone()
        })
    }

    /// Returns the backends in the DNAT rules of `host` for the clients of `vip`, each with its own
    /// host.
    pub(crate) fn backends_on(
        host: PeerName,
        vip: IpAddr,
        to: &Published,
        names: &NameIndex,
        network: &Network,
    ) -> Vec<(PeerName, SocketAddr)> {
        let site = |peer| {
            &network
                .mesh
                .record(peer)
                .unwrap_or(network.mesh.own_record())
                .site
        };

        // As in `desired.rs`, only the nearest backends are used.
        let mut by_rank: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (peer, container) in names.called(&to.name) {
            if !container.is_backend() || (to.is_local && peer != host) {
                continue;
            }
            let address = container
                .named
                .addresses
                .iter()
                .find(|own| own.is_ipv4() == vip.is_ipv4());
            let Some(address) = address else {
                continue;
            };
            let rank = (network.lacks_datapath(peer), site(peer) != site(host));
            by_rank
                .entry(rank)
                .or_default()
                .push((peer, SocketAddr::new(*address, to.port)));
        }
        by_rank.into_values().next().unwrap_or_default()
    }

    /// Returns the egress VIP of a container on the host with this record.
    pub(crate) fn egress_vip(&self, container: IpAddr, host: &Record) -> Option<IpAddr> {
        self.config.egress_addresses().find(|vip| {
            host.entries
                .get(vip)
                .readable()
                .is_some_and(|EgressUsers(users)| users.contains(&container))
        })
    }
}
