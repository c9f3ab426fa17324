//! The record of one scripted host, with the entries that a real router publishes for itself and
//! its containers.

use std::collections::{BTreeMap, VecDeque};
use std::net::Ipv4Addr;

use serde::Serialize;
use weft_gossip::schema::{Message, Schema as _};
use weft_gossip::{
    ClusterId, DEFAULT_PORT, Keyring, RawEntry, RecordEntry as _, ScriptedHost, Stage, codec,
};
use weft_mac::MacAddr;
use weft_schema::{Kind, ipam, record as wire};
use weft_sleeve::suite::Suites;

use crate::workload::{Replica, group};

pub(crate) const HOST_LIMIT: u32 = 2000;
/// The underlay addresses of the scripted hosts.
pub(crate) const SUBNET: &str = "10.98.0.0/16";
const FIRST_HOST: Ipv4Addr = Ipv4Addr::new(10, 98, 0, 1);
/// The range of the containers. Each scripted host owns a block in its upper half.
pub(crate) const RANGE: &str = "10.32.0.0/12";
const PREFIX_LENGTH: u8 = 12;
const FIRST_BLOCK: Ipv4Addr = Ipv4Addr::new(10, 40, 0, 0);
const BLOCK: u32 = 256;
/// The time of all leases, in milliseconds since the Unix epoch.
const SINCE: u64 = 1_700_000_000_000;

pub(crate) fn underlay_address(host: u32) -> Ipv4Addr {
    Ipv4Addr::from(FIRST_HOST.to_bits() + host)
}

/// Returns the address of a container that runs on this host all the time.
pub(crate) fn first_container(host: u32) -> Ipv4Addr {
    Ipv4Addr::from(FIRST_BLOCK.to_bits() + host * BLOCK + 1)
}

pub(crate) struct HostRecord {
    pub(crate) gossip: ScriptedHost,
    pub(crate) address: Ipv4Addr,
    /// The unused container addresses, in the order of their allocation.
    pub(crate) free: VecDeque<Ipv4Addr>,
    /// Whether the host takes part in VIP elections. Until then its `votes` wait, by encoded VIP.
    pub(crate) is_voting: bool,
    votes: BTreeMap<Vec<u8>, wire::Candidate>,
}

impl HostRecord {
    pub(crate) fn new(number: u32, cluster: ClusterId, keyring: Keyring) -> Self {
        let address = underlay_address(number);
        let gossip = ScriptedHost::new(
            number.into(),
            (address, DEFAULT_PORT).into(),
            cluster,
            keyring,
        );
        let owner = gossip.record().name.as_u64();
        let first = FIRST_BLOCK.to_bits() + number * BLOCK;
        let free = (first + 1..first + BLOCK).map(Ipv4Addr::from).collect();
        let mut host = Self {
            gossip,
            address,
            free,
            is_voting: false,
            votes: BTreeMap::new(),
        };
        let offer = wire::Offer {
            sleeve: Some(DEFAULT_PORT.into()),
            suites: Suites::accepted(true).bits().into(),
            lowest_sleeve_version: (*weft_sleeve::VERSIONS.start()).into(),
            highest_sleeve_version: (*weft_sleeve::VERSIONS.end()).into(),
            ..Default::default()
        };
        host.set(Kind::Offer, &(), &offer);
        // The first host got all blocks from the real router, and has granted one to each later
        // host.
        let blocks = if number == 0 { HOST_LIMIT } else { 1 };
        let last = first + blocks * BLOCK - 1;
        let segment = ipam::Segment {
            first,
            last,
            owner,
            grant: 10 + number,
            ..Default::default()
        };
        host.set(Kind::Segment, &first, &segment);
        host.announce(host.bridge(), first.into(), ipam::Lessee::Bridge(()));
        host
    }

    pub(crate) fn bridge(&self) -> MacAddr {
        MacAddr::from_peer(self.gossip.record().name.as_u64())
    }

    fn set(&mut self, kind: Kind, id: &impl Serialize, value: &impl Message) {
        self.gossip
            .set(kind as u16, codec::encode(id), Some(value.encode_to_vec()));
    }

    fn announce(&mut self, mac: MacAddr, address: Ipv4Addr, lessee: ipam::Lessee) {
        let addresses = vec![address.to_wire()];
        self.set(
            Kind::Endpoint,
            &mac,
            &wire::Endpoint {
                addresses,
                moves: 0,
                attached: true,
                is_pinned: true,
                is_exposed: false,
            },
        );
        self.set(
            Kind::Lease,
            &address,
            &ipam::Lease {
                since: SINCE,
                lessee: Some(lessee),
                has_yielded: false,
            },
        );
    }

    pub(crate) fn start(&mut self, replica: &Replica, is_pod: bool) -> Ipv4Addr {
        let address = self
            .free
            .pop_front()
            .expect("a block is larger than CONTAINERS may be");
        let mac = MacAddr::from_ip(address);
        self.announce(mac, address, ipam::Lessee::Container(()));
        let pod = is_pod.then(|| wire::Pod {
            network: "weft".into(),
            name: Some(wire::PodName {
                namespace: group(replica.app),
                name: replica.name.clone(),
            }),
            hairpin: true,
            ..Default::default()
        });
        let addresses = vec![[&address.octets()[..], &[PREFIX_LENGTH]].concat()];
        let naming = Some(wire::Naming {
            at: SINCE,
            addresses,
            spoof_check: true,
            pod,
        });
        let mut container = wire::Container {
            naming,
            ..Default::default()
        };
        if !is_pod {
            container.names = replica.names();
            container.id = Some(replica.id.clone());
            container.labels = replica.labels();
        }
        self.set(Kind::Container, &mac, &container);
        address
    }

    pub(crate) fn stop(&mut self, address: Ipv4Addr) {
        for kind in [Kind::Endpoint, Kind::Container] {
            self.gossip
                .set(kind as u16, codec::encode(&MacAddr::from_ip(address)), None);
        }
        self.gossip
            .set(Kind::Lease as u16, codec::encode(&address), None);
        self.free.push_back(address);
    }

    /// Agrees with an entry of the real router, if it is one on which all routers of a healthy
    /// cluster agree.
    pub(crate) fn follow(&mut self, RawEntry { kind, id, value }: RawEntry<'_>) {
        let same = [Kind::PolicyState, Kind::Software, Kind::ContainerMtu];
        if kind == Stage::KIND || same.iter().any(|same| *same as u16 == kind) {
            self.gossip.set(kind, id.to_vec(), Some(value.to_vec()));
        } else if kind == Kind::HostProblems as u16 {
            self.set(Kind::HostProblems, &(), &wire::HostProblems::default());
        } else if kind == Kind::AllocatorSummary as u16
            && let Ok(summary) = ipam::AllocatorSummary::decode(value)
        {
            // A scripted host cannot grant addresses, so it offers none.
            self.set(
                Kind::AllocatorSummary,
                &(),
                &ipam::AllocatorSummary { free: 0, ..summary },
            );
        } else if kind == Kind::Candidate as u16
            && let Ok(wire::Candidate { mac, mut state, .. }) = wire::Candidate::decode(value)
        {
            if let Some(wire::CandidateState::Owner(_)) = state {
                state = Some(wire::CandidateState::InUse(mac));
            }
            let vote = wire::Candidate {
                mac: self.bridge().octets().into(),
                state,
                ..Default::default()
            };
            self.votes.insert(id.to_vec(), vote);
        }
    }

    /// Signs the changed record. Returns whether anything has changed.
    pub(crate) fn publish(&mut self) -> bool {
        if self.is_voting {
            for (vip, vote) in std::mem::take(&mut self.votes) {
                self.gossip
                    .set(Kind::Candidate as u16, vip, Some(vote.encode_to_vec()));
            }
        }
        self.gossip.publish()
    }
}
