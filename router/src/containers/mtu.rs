//! The one MTU of the cluster. An Ethernet segment drops a frame that is larger than its receiver
//! expects.
//!
//! Every record names the MTU of its router's containers, and how firm that value is:
//!
//! - *Proposed*: the router has only measured its underlay. It follows any firmer value, or the
//!   smallest proposal.
//! - *Agreed*: the router has founded the cluster, or has seen an agreed value. It follows a pinned
//!   value, or the smallest agreed one.
//! - *Pinned*: the router has containers, or `--mtu`. It follows no other value.
//!
//! So the founders agree on the smallest of their values, and later hosts inherit it. Where it
//! exceeds a path's MTU, sleeve fragments. Only an administrator can reconcile two pinned values,
//! so they are a problem.
//!
//! A running container keeps the MTU that it was attached with. So after `--mtu` is lowered, the
//! bridge keeps the larger value until the last such container has gone.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use weft_api::{Code, Problem};
use weft_fastpath::ContainerPort;
use weft_gossip::schema::{Schema, Unreadable};
use weft_gossip::{PeerName, RecordEntry, Stage};
use weft_schema::{Kind, record as wire};

use super::Containers;
use super::attachments::{Attachment, LinkKey};
use crate::config::{Mtu, Settings};
use crate::peers::network::Network;

/// The most hosts that a problem names.
const NAMED: usize = 3;

/// The MTU of a router's containers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ContainerMtu {
    /// The MTU in bytes.
    pub bytes: u32,
    /// Whether the value is that of a cluster.
    pub is_agreed: bool,
    /// Whether the router cannot change it.
    pub is_pinned: bool,
}

impl RecordEntry for ContainerMtu {
    const KIND: u16 = Kind::ContainerMtu as u16;
    type Id = ();
}

impl Schema for ContainerMtu {
    type Wire = wire::ContainerMtu;

    fn to_wire(&self) -> Self::Wire {
        Self::Wire {
            bytes: self.bytes,
            is_agreed: self.is_agreed,
            is_pinned: self.is_pinned,
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        let mtu = Self {
            bytes: wire.bytes,
            is_agreed: wire.is_agreed,
            is_pinned: wire.is_pinned,
        };
        if !Mtu::VALID.contains(&mtu.bytes) {
            return Err(Unreadable);
        }
        Ok(mtu)
    }
}

/// This router's MTU, and those of its peers.
pub(super) struct ClusterMtu {
    own: ContainerMtu,
    peers: BTreeMap<PeerName, ContainerMtu>,
    /// Whether `follow_mtu` has run. Its first call reads all records, not only the changed ones.
    is_published: bool,
    /// The containers that were attached with a larger MTU than `own`, and that MTU.
    larger: BTreeMap<LinkKey, u32>,
}

impl ClusterMtu {
    /// Starts with the configured MTU, else the `saved` one, else the measured one.
    pub(super) fn new(settings: &Settings, saved: Option<u32>) -> Self {
        let kernel = &settings.kernel;
        let saved =
            saved.filter(|saved| !kernel.is_mtu_configured && *saved >= settings.smallest_mtu());
        let own = ContainerMtu {
            bytes: saved.unwrap_or(kernel.mtu),
            is_agreed: false,
            is_pinned: false,
        };
        Self {
            own,
            peers: BTreeMap::new(),
            is_published: false,
            larger: BTreeMap::new(),
        }
    }

    /// Notes that a container has gone, or has been given the present MTU. Returns whether it had a
    /// larger one.
    pub(super) fn forget(&mut self, key: &LinkKey) -> bool {
        self.larger.remove(key).is_some()
    }

    /// Reads a peer's record. Returns whether its entry has changed.
    fn read(&mut self, peer: PeerName, network: &Network) -> bool {
        let record = network
            .mesh
            .record(peer)
            .filter(|_| !network.is_other_cluster(peer));
        let Some(entry) = record.and_then(|record| record.entries.get(&()).readable()) else {
            return self.peers.remove(&peer).is_some();
        };
        self.peers.insert(peer, entry) != Some(entry)
    }

    /// Chooses this router's MTU, and then its firmness, so that a router which joins still follows
    /// the members.
    fn follow(&mut self, smallest: u32, has_founded: bool) {
        self.own.bytes = self.choose(smallest);
        self.own.is_agreed |= has_founded || self.peers.values().any(|one| one.is_agreed);
    }

    /// Returns the MTU that this router should have, which is not below `smallest`.
    fn choose(&self, smallest: u32) -> u32 {
        let own = self.own;
        if own.is_pinned {
            return own.bytes;
        }
        let peers = || self.peers.values().filter(|one| one.bytes >= smallest);
        let mut pinned = BTreeMap::<u32, usize>::new();
        for one in peers().filter(|one| one.is_pinned) {
            *pinned.entry(one.bytes).or_default() += 1;
        }
        // Among pinned values, a member keeps its own. Otherwise the commonest wins, then the
        // smallest.
        let is_ours = |bytes: u32| own.is_agreed && bytes == own.bytes;
        let commonest = pinned
            .into_iter()
            .max_by_key(|(bytes, hosts)| (is_ours(*bytes), *hosts, Reverse(*bytes)));
        if let Some((bytes, _)) = commonest {
            return bytes;
        }

        let firmest = peers()
            .chain([&own])
            .min_by_key(|one| (!one.is_agreed, one.bytes))
            .unwrap_or(&own);
        firmest.bytes
    }
}

impl Containers {
    /// Returns the MTU of a new container, in bytes.
    pub(crate) fn mtu(&self) -> u32 {
        self.mtu.own.bytes
    }

    /// Returns the MTU of the bridge and its uplinks, in bytes. No container has a larger one.
    pub(crate) fn bridge_mtu(&self) -> u32 {
        self.mtu.larger.values().copied().fold(self.mtu(), u32::max)
    }

    /// Returns the desired state of a container's bridge port.
    pub(super) fn port_of(&self, attachment: &Attachment) -> ContainerPort {
        let kept = self.mtu.larger.get(&attachment.key).copied();
        attachment.bridge_port(kept.unwrap_or(self.mtu()))
    }

    /// Notes the MTU that a container of an earlier run has.
    pub(crate) fn adopt_mtu(&mut self, key: LinkKey, bytes: u32) {
        if bytes > self.mtu() && self.attachments.contains_key(&key) {
            self.mtu.larger.insert(key, bytes);
        }
    }

    /// Follows the records of the `changed` peers, and publishes this router's MTU.
    pub(crate) fn follow_mtu(
        &mut self,
        changed: &BTreeSet<PeerName>,
        network: &mut Network,
        now: Instant,
    ) {
        let has_founded = network.mesh.has_founded();
        let is_pinned = self.settings.kernel.is_mtu_configured || !self.attachments.is_empty();
        let mtu = &mut self.mtu;
        let mut is_due = mtu.own.is_pinned != is_pinned || (has_founded && !mtu.own.is_agreed);
        if !mtu.is_published {
            mtu.is_published = true;
            for record in network.mesh.records() {
                mtu.read(record.name, network);
            }
            mtu.own.is_agreed = network.mesh.startup().stage == Stage::Member;
            is_due = true;
        }
        for peer in changed {
            is_due |= mtu.read(*peer, network);
        }
        if is_due {
            self.choose_mtu(is_pinned, network, now);
        }
        let of_bridge = u16::try_from(self.bridge_mtu()).unwrap_or(u16::MAX);
        network.forwarding.datapaths.set_mtu(of_bridge);
    }

    /// Chooses this router's MTU again, and publishes and saves it.
    fn choose_mtu(&mut self, is_pinned: bool, network: &mut Network, now: Instant) {
        let mtu = &mut self.mtu;
        let before = mtu.own;
        mtu.own.is_pinned = is_pinned;
        mtu.follow(self.settings.smallest_mtu(), network.mesh.has_founded());
        let bytes = mtu.own.bytes;
        if bytes != before.bytes {
            tracing::info!(
                from = before.bytes,
                to = bytes,
                "the router takes the MTU of its cluster"
            );
            self.changes.any = true;
        }
        network.mesh.set(&(), Some(&mtu.own), now);
        if mtu.own.is_agreed && !before.is_agreed {
            // A host that joins through this one must have the MTU before it gets addresses.
            network.mesh.expedite_record(now);
        }

        // A router can get containers before it is a member. A setting is not saved, or it would
        // outlast its removal.
        let is_in_use = mtu.own.is_agreed || !self.attachments.is_empty();
        if is_in_use && !self.settings.kernel.is_mtu_configured {
            self.edit_host(|host| host.mtu = Some(bytes));
        }
    }

    /// Reports the hosts that keep another MTU than this one, in one error per value.
    pub(crate) fn mtu_problems(&self, network: &Network) -> Vec<Problem> {
        let ours = self.mtu();
        let mut others = BTreeMap::<u32, Vec<PeerName>>::new();
        for (peer, entry) in &self.mtu.peers {
            if entry.is_pinned && entry.bytes != ours {
                others.entry(entry.bytes).or_default().push(*peer);
            }
        }
        let problems = others.into_iter().map(|(theirs, peers)| {
            let mut names =
                Vec::from_iter(peers.iter().take(NAMED).map(|peer| network.nickname(*peer)))
                    .join(", ");
            if peers.len() > NAMED {
                names = format!("{names} and {} more", peers.len() - NAMED);
            }
            let text = format!(
                "containers have the MTU {theirs} on {names}, but {ours} here: large \
                 packets are lost"
            );
            let remedy = format!(
                "set {} to {} on the hosts that have more, restart their routers, and attach their \
                 containers again",
                self.settings.host.setting("mtu"),
                ours.min(theirs)
            );
            Problem::error(Code::ContainerMtu, names, text, remedy)
        });
        problems.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn proposed(bytes: u32) -> ContainerMtu {
        ContainerMtu {
            bytes,
            is_agreed: false,
            is_pinned: false,
        }
    }

    fn agreed(bytes: u32) -> ContainerMtu {
        ContainerMtu {
            is_agreed: true,
            ..proposed(bytes)
        }
    }

    fn pinned(bytes: u32) -> ContainerMtu {
        ContainerMtu {
            is_pinned: true,
            ..agreed(bytes)
        }
    }

    fn follow(own: ContainerMtu, peers: &[ContainerMtu]) -> ContainerMtu {
        let peers = (1..)
            .map(PeerName::from_u64)
            .zip(peers.iter().copied())
            .collect();
        let mut mtu = ClusterMtu {
            own,
            peers,
            is_published: true,
            larger: BTreeMap::new(),
        };
        mtu.follow(1280, false);
        mtu.own
    }

    fn choose(own: ContainerMtu, peers: &[ContainerMtu]) -> u32 {
        follow(own, peers).bytes
    }

    #[test]
    fn the_mtu_passes_through_a_host_that_is_still_joining() {
        let far = proposed(1330);
        let near = follow(proposed(1410), &[far]);
        assert_eq!(near, proposed(1330));
        let near = follow(near, &[pinned(1430), far]);
        assert_eq!(follow(far, &[near]), agreed(1430));
    }

    #[test]
    fn founders_take_the_smallest_mtu_and_later_hosts_inherit_it() {
        assert_eq!(
            choose(proposed(8951), &[proposed(1450), proposed(1430)]),
            1430
        );
        assert_eq!(choose(proposed(1450), &[agreed(8951)]), 8951);
        assert_eq!(choose(agreed(8951), &[proposed(1450)]), 8951);
        assert_eq!(choose(agreed(8951), &[agreed(1450)]), 1450);
    }

    #[test]
    fn containers_keep_their_mtu_and_a_host_without_any_follows_them() {
        assert_eq!(choose(pinned(8951), &[pinned(1450)]), 8951);
        assert_eq!(choose(agreed(1430), &[pinned(1450)]), 1450);
        let mixed = [1400, 1450, 1450].map(pinned);
        assert_eq!(choose(proposed(1400), &mixed), 1450);
        assert_eq!(choose(agreed(1400), &mixed), 1400);
    }

    #[test]
    fn a_member_keeps_its_mtu_against_one_that_would_end_ipv6() {
        assert_eq!(choose(agreed(1450), &[pinned(576)]), 1450);
    }
}
