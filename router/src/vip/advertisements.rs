//! The VIP entries in all routers' records, and the owner of each VIP according to them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weft_fastpath::MacAddr;
use weft_gossip::{Mesh, PeerName};

use super::election::Candidate;
use super::entries::{EgressUsers, Inquiry};
use crate::peers::network::Network;

/// The maximum number of concurrent inquiries per router. Each makes all hosts in a subnet send broadcasts.
const INQUIRY_LIMIT: usize = 16;

/// The VIP entries in one router's record.
#[derive(Debug, PartialEq, Eq)]
struct Advertisement {
    candidates: BTreeMap<IpAddr, Candidate>,
    inquiries: Vec<IpAddr>,
    egress_users: BTreeMap<IpAddr, BTreeSet<IpAddr>>,
    is_ours: bool,
    is_reachable: bool,
    /// Whether the router is in this site. In another site, the same subnet may be a different LAN.
    is_same_site: bool,
}

/// The VIP entries of every router that has any, including this one.
#[derive(Debug, Default)]
pub(super) struct Advertisements(BTreeMap<PeerName, Advertisement>);

impl Advertisements {
    /// Rereads the VIP entries in the record of `peer`. Returns whether they have changed.
    pub(super) fn read(&mut self, peer: PeerName, mesh: &Mesh) -> bool {
        let (own, is_ours) = (mesh.own_record(), peer == mesh.name());
        let advert = if is_ours { Some(own) } else { mesh.record(peer) }.map(|record| Advertisement {
            candidates: record.entries.readable().collect(),
            inquiries: record
                .entries
                .readable()
                .map(|(address, Inquiry)| address)
                .take(INQUIRY_LIMIT)
                .collect(),
            egress_users: record
                .entries
                .readable()
                .map(|(address, EgressUsers(users))| (address, users))
                .collect(),
            is_ours,
            is_reachable: is_ours || mesh.reaches(peer),
            is_same_site: record.site == own.site,
        });
        let advert = advert.filter(|advert| {
            advert.candidates.len() + advert.inquiries.len() + advert.egress_users.len() > 0
        });
        let is_change = self.0.remove(&peer) != advert;
        self.0.extend(advert.map(|advert| (peer, advert)));
        is_change
    }

    /// The addresses for which other reachable routers have requested a conflict probe.
    pub(super) fn inquiries(&self) -> impl Iterator<Item = IpAddr> {
        let others = self.0.values().filter(|advert| advert.is_reachable && !advert.is_ours);
        others.flat_map(|advert| &advert.inquiries).copied()
    }

    fn about(&self, address: IpAddr) -> impl Iterator<Item = (PeerName, &Advertisement, &Candidate)> + Clone {
        self.0
            .iter()
            .filter_map(move |(peer, advert)| Some((*peer, advert, advert.candidates.get(&address)?)))
    }

    /// All candidates for a VIP, whether their routers are reachable or not.
    pub(super) fn candidates(&self, address: IpAddr) -> impl Iterator<Item = (PeerName, &Candidate)> + Clone {
        self.about(address).map(|(peer, _, candidate)| (peer, candidate))
    }

    /// The candidates whose routers are reachable.
    pub(super) fn reachable(&self, address: IpAddr) -> impl Iterator<Item = (PeerName, &Candidate)> + Clone {
        self.about(address)
            .filter(|(_, advert, _)| advert.is_reachable)
            .map(|(peer, _, candidate)| (peer, candidate))
    }

    /// The other reachable candidates in this site, which take part in this host's election.
    pub(super) fn voters(&self, address: IpAddr) -> Vec<(PeerName, &Candidate)> {
        let others = self
            .about(address)
            .filter(|(_, advert, _)| advert.is_reachable && advert.is_same_site && !advert.is_ours);
        others.map(|(peer, _, candidate)| (peer, candidate)).collect()
    }

    /// The other hosts whose containers use an egress VIP, with the addresses of these containers.
    pub(super) fn egress_users(
        &self,
        address: IpAddr,
    ) -> impl Iterator<Item = (PeerName, &BTreeSet<IpAddr>)> {
        let others = self.0.iter().filter(|(_, advert)| !advert.is_ours);
        others.filter_map(move |(peer, advert)| Some((*peer, advert.egress_users.get(&address)?)))
    }

    /// Returns the peer that owns a VIP. The owner's router may be stopped while its kernel still holds the address.
    pub(super) fn owner(&self, address: IpAddr, network: &Network) -> Option<PeerName> {
        let witnesses = self.reachable(address).filter(|(_, candidate)| candidate.is_eligible());
        let is_there = |peer: PeerName, mac: MacAddr| match witnesses.clone().next() {
            Some(_) => witnesses.clone().any(|(_, witness)| witness.heard() == Some(mac)),
            None => network.is_reached_by_kernel(peer),
        };
        let owners = self.about(address).filter(|(peer, advert, candidate)| {
            candidate.term().is_some() && (advert.is_reachable || is_there(*peer, candidate.mac))
        });
        let best = owners.max_by_key(|(_, advert, candidate)| {
            (advert.is_same_site, advert.is_reachable, candidate.term(), candidate.mac)
        });
        best.map(|(peer, ..)| peer)
    }

    /// Returns the MAC address of a device that answers for an address without being its elected owner.
    pub(super) fn foreign_owner(&self, address: IpAddr) -> Option<MacAddr> {
        let is_owner =
            |mac| self.candidates(address).any(|(_, other)| other.mac == mac && other.term().is_some());
        self.reachable(address).filter_map(|(_, candidate)| candidate.heard()).find(|mac| !is_owner(*mac))
    }
}
