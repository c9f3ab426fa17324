//! The VIP entries in all routers' records, and the owner of each VIP according to them.
//!
//! A *vote* is a router's election state for one VIP (`election.rs`). An *inquiry* asks the hosts
//! in a subnet to probe whether an address is free to become a VIP.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weft_fastpath::MacAddr;
use weft_gossip::{Mesh, PeerName};

use super::election::{Candidate, Rank};
use super::entries::{EgressUsers, Inquiry};
use super::{Outdated, replace_entry};
use crate::peers::network::Network;

/// The maximum number of concurrent inquiries per router. Each makes all hosts in a subnet send
/// broadcasts.
const INQUIRY_LIMIT: usize = 256;

/// One router's entry about one VIP.
#[derive(Debug, PartialEq, Eq)]
struct Vote {
    candidate: Candidate,
    rank: Rank,
    is_ours: bool,
    is_reachable: bool,
    /// Whether the router is in this site. In another site, the same subnet may be a different LAN.
    is_same_site: bool,
}

/// The VIP entries of all routers.
#[derive(Debug, Default)]
pub(super) struct Advertisements {
    /// The votes by VIP, including this router's.
    votes: BTreeMap<IpAddr, BTreeMap<PeerName, Vote>>,
    /// The VIPs on which each router votes.
    voted: BTreeMap<PeerName, Vec<IpAddr>>,
    /// The inquiries of the other reachable routers.
    inquiries: BTreeMap<PeerName, Vec<IpAddr>>,
    /// The addresses of the other routers' containers, by their egress VIP.
    egress_users: BTreeMap<PeerName, BTreeMap<IpAddr, BTreeSet<IpAddr>>>,
}

impl Advertisements {
    /// Rereads the VIP entries in the record of `peer`, and marks what depends on those that have
    /// changed.
    pub(super) fn read(&mut self, peer: PeerName, mesh: &Mesh, outdated: &mut Outdated) {
        self.read_votes(peer, mesh, outdated);

        let mut inquiries = Vec::new();
        let mut users = BTreeMap::new();
        if let Some(record) = mesh.record(peer) {
            if mesh.reaches(peer) {
                for (address, Inquiry) in record.entries.readable().take(INQUIRY_LIMIT) {
                    inquiries.push(address);
                }
            }
            for (vip, EgressUsers(addresses)) in record.entries.readable() {
                users.insert(vip, addresses);
            }
        }

        let inquiries = (!inquiries.is_empty()).then_some(inquiries);
        outdated.everything |= replace_entry(&mut self.inquiries, peer, inquiries);
        let users = (!users.is_empty()).then_some(users);
        outdated.plan |= replace_entry(&mut self.egress_users, peer, users);
    }

    fn read_votes(&mut self, peer: PeerName, mesh: &Mesh, outdated: &mut Outdated) {
        let is_ours = peer == mesh.name();
        let is_reachable = is_ours || mesh.reaches(peer);
        let is_same_site = mesh
            .record(peer)
            .is_none_or(|record| record.site == mesh.own_record().site);

        let entries = mesh
            .record_entries(peer)
            .into_iter()
            .flat_map(|entries| entries.readable::<Candidate>());
        let mut candidates: BTreeMap<_, _> = entries
            .map(|(address, candidate)| (address, Some(candidate)))
            .collect();
        let before = self.voted.remove(&peer);
        if !candidates.is_empty() {
            self.voted
                .insert(peer, candidates.keys().copied().collect());
        }
        // A vote that is no longer in the record becomes `None`, so that it is removed below.
        for address in before.into_iter().flatten() {
            candidates.entry(address).or_default();
        }

        for (address, candidate) in candidates {
            let votes = self.votes.entry(address).or_default();
            let known = votes.get(&peer);
            let vote = candidate.map(|candidate| {
                // A rank costs a hash, so it is reused while its inputs stay the same.
                let inputs = |candidate: &Candidate| (candidate.mac, candidate.has_container);
                let rank = match known {
                    Some(known) if inputs(&known.candidate) == inputs(&candidate) => known.rank,
                    _ => Rank::of(address, &candidate),
                };
                Vote {
                    candidate,
                    rank,
                    is_ours,
                    is_reachable,
                    is_same_site,
                }
            });
            let trusted = |vote: Option<&Vote>| vote?.candidate.trusted_address();
            outdated.plan |= trusted(known) != trusted(vote.as_ref());
            outdated.plan |= known.is_some() != vote.is_some();
            let has_changed = replace_entry(votes, peer, vote);
            // This router's own vote is the result of an election, not an input.
            if has_changed && !is_ours {
                outdated.elections.insert(address);
            }
            if votes.is_empty() {
                self.votes.remove(&address);
            }
        }
    }

    /// The addresses for which other reachable routers have requested a conflict probe.
    pub(super) fn inquiries(&self) -> impl Iterator<Item = IpAddr> {
        self.inquiries.values().flatten().copied()
    }

    fn about(&self, address: IpAddr) -> impl Iterator<Item = (PeerName, &Vote)> + Clone {
        self.votes
            .get(&address)
            .into_iter()
            .flatten()
            .map(|(peer, vote)| (*peer, vote))
    }

    /// What one router advertises about a VIP.
    pub(super) fn candidate(&self, address: IpAddr, peer: PeerName) -> Option<&Candidate> {
        Some(&self.votes.get(&address)?.get(&peer)?.candidate)
    }

    /// All candidates for a VIP, whether their routers are reachable or not.
    pub(super) fn candidates(
        &self,
        address: IpAddr,
    ) -> impl Iterator<Item = (PeerName, &Candidate)> + Clone {
        self.about(address)
            .map(|(peer, vote)| (peer, &vote.candidate))
    }

    /// The candidates whose routers are reachable.
    pub(super) fn reachable(
        &self,
        address: IpAddr,
    ) -> impl Iterator<Item = (PeerName, &Candidate)> + Clone {
        self.about(address)
            .filter(|(_, vote)| vote.is_reachable)
            .map(|(peer, vote)| (peer, &vote.candidate))
    }

    /// The other reachable candidates in this site, which take part in this host's election.
    pub(super) fn voters(
        &self,
        address: IpAddr,
    ) -> impl Iterator<Item = (PeerName, &Candidate, Rank)> {
        let others = self
            .about(address)
            .filter(|(_, vote)| vote.is_reachable && vote.is_same_site && !vote.is_ours);
        others.map(|(peer, vote)| (peer, &vote.candidate, vote.rank))
    }

    /// The other hosts whose containers use an egress VIP, with the addresses of these containers.
    pub(super) fn egress_users(
        &self,
        address: IpAddr,
    ) -> impl Iterator<Item = (PeerName, &BTreeSet<IpAddr>)> {
        self.egress_users
            .iter()
            .filter_map(move |(peer, users)| Some((*peer, users.get(&address)?)))
    }

    /// Returns the peer that owns a VIP. The owner's router may be stopped while its kernel still
    /// holds the address.
    pub(super) fn owner(&self, address: IpAddr, network: &Network) -> Option<PeerName> {
        let witnesses = self
            .reachable(address)
            .filter(|(_, candidate)| candidate.is_eligible());
        // An owner whose router is unreachable counts while it answers the probes of a candidate.
        // Without such witnesses, it counts while its kernel answers this host.
        let still_answers = |peer: PeerName, mac: MacAddr| match witnesses.clone().next() {
            Some(_) => witnesses
                .clone()
                .any(|(_, witness)| witness.heard() == Some(mac)),
            None => network.is_reached_by_kernel(peer),
        };
        let owners = self.about(address).filter(|(peer, vote)| {
            vote.candidate.term().is_some()
                && (vote.is_reachable || still_answers(*peer, vote.candidate.mac))
        });
        // Several hosts may claim the VIP, as after a partition. Among equally near ones, the term
        // and the MAC address decide, as they do in `Elector::handle_rival`.
        let best = owners.max_by_key(|(_, vote)| {
            (
                vote.is_same_site,
                vote.is_reachable,
                vote.candidate.term(),
                vote.candidate.mac,
            )
        });
        best.map(|(peer, ..)| peer)
    }

    /// Returns the MAC address of a device that answers for an address without being its elected
    /// owner.
    pub(super) fn foreign_owner(&self, address: IpAddr) -> Option<MacAddr> {
        let owners = self
            .candidates(address)
            .filter(|(_, candidate)| candidate.term().is_some());
        let owners: BTreeSet<MacAddr> = owners.map(|(_, owner)| owner.mac).collect();
        self.reachable(address)
            .filter_map(|(_, candidate)| candidate.heard())
            .find(|mac| !owners.contains(mac))
    }
}
