//! The peer directory: the latest record of each peer, or its removal (a tombstone).
//!
//! The owner of a record signs a digest of the whole record. On a change it sends only a delta,
//! with the signature of the result. A receiver that cannot reproduce that result requests the
//! whole record.
//!
//! A removal is kept so that a stale record cannot resurrect the peer. It contains the last
//! fingerprint that the removed peer signed, so it cannot apply to a future incarnation. The peer
//! can rejoin by raising its incarnation. A removal also names the peer's heir, the router that
//! takes over its IPAM addresses. Of two removals of one incarnation, the one whose heir has the
//! lower peer name wins, so that all routers agree.
//!
//! When there are too many removals, the oldest are evicted; sequence numbers make all routers
//! evict the same ones. After an eviction, a host returning from a long outage may resurrect the
//! record, which must then be removed again.

use std::collections::{BTreeMap, BTreeSet};

use blake2::{Blake2s256, Digest as _};
use serde::{Deserialize, Serialize};

use crate::codec;
use crate::identity::{Identity, Scheme};
use crate::keyring::{PublicKey, ROTATION_KEYS};
use crate::peer::{BootId, Incarnation, PeerName};
use crate::record::{NAME_LIMIT, Record, Signature};
use crate::wire::Update;

/// Maximum number of peers in the directory, including removed peers (tombstones).
pub(crate) const PEER_LIMIT: usize = 32_768;
/// Maximum number of removals (tombstones) in the directory.
const REMOVAL_LIMIT: usize = PEER_LIMIT / 2;
/// Maximum total size of all records, in bytes.
const SIZE_LIMIT: usize = 128 << 20;
/// Maximum encoded size of one record, in bytes: about 30,000 small record entries.
const RECORD_LIMIT: usize = 1 << 20;
/// Upper bound for incarnations and versions, so that they cannot overflow. Honest routers stay far
/// below it.
const COUNTER_LIMIT: u64 = 1 << 62;
/// Estimated size of a signed record without its entries, in bytes.
const RECORD_OVERHEAD: usize = 300;
/// Maximum size of the entries of one record, in bytes.
pub(crate) const ENTRIES_LIMIT: usize = RECORD_LIMIT - RECORD_OVERHEAD;
/// Estimated size of a removal, in bytes.
const REMOVAL_SIZE: usize = 400;

/// The version of a peer's directory entry. Stamps are compared by incarnation first. Within an
/// incarnation, a removal supersedes any record, and a higher record version supersedes a lower
/// one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Stamp {
    pub(crate) incarnation: Incarnation,
    pub(crate) removed: bool,
    pub(crate) version: u64,
}

impl Stamp {
    pub(crate) fn of_record(incarnation: Incarnation, version: u64) -> Self {
        Self {
            incarnation,
            removed: false,
            version,
        }
    }
}

/// What the owner of a record signs: its incarnation, its version and the digest of its content.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Fingerprint {
    incarnation: Incarnation,
    version: u64,
    digest: [u8; 32],
}

impl Fingerprint {
    fn new(record: &Record) -> Self {
        let digest = Blake2s256::digest(codec::encode(record)).into();
        Self {
            incarnation: record.incarnation,
            version: record.version,
            digest,
        }
    }

    /// The signed bytes, with a label for domain separation.
    fn bytes(&self) -> Vec<u8> {
        codec::encode(&("weft record", self))
    }
}

/// A record with its owner's signature.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Signed {
    pub(crate) record: Record,
    pub(crate) signature: Signature,
}

impl Signed {
    pub(crate) fn new(record: Record, identity: &Identity) -> Self {
        let signature = Signature::new(identity, &Fingerprint::new(&record).bytes());
        Self { record, signature }
    }

    fn size(&self) -> usize {
        RECORD_OVERHEAD + self.record.entries.size()
    }

    /// Verifies the owner's signature and checks the limits of all fields.
    fn is_valid(&self, scheme: Scheme) -> bool {
        let record = &self.record;
        record.name == PeerName::of_key(&record.signing_key)
            && record.nickname.len() <= NAME_LIMIT
            && record.site.len() <= NAME_LIMIT
            && record.incarnation.0 < COUNTER_LIMIT
            && record.version < COUNTER_LIMIT
            && self.signature.verifies(
                scheme,
                &record.signing_key,
                &Fingerprint::new(record).bytes(),
            )
    }
}

/// A tombstone: the peer is no longer part of the mesh.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Removal {
    signing_key: [u8; 32],
    /// The last known fingerprint that the removed peer signed.
    fingerprint: Fingerprint,
    signature: Signature,
    /// The router that inherits what the removed peer owned. A peer that leaves without an heir
    /// names itself.
    pub(crate) heir: PeerName,
    /// The public key of the router that removed the peer, and its signature.
    pub(crate) remover: [u8; 32],
    remover_signature: Signature,
    /// The signatures of the CA keys, if an admin has removed the peer.
    approvals: Vec<(PublicKey, Signature)>,
    /// Orders the removals for eviction, and is not signed. The removing router chooses a number
    /// above all that it has seen.
    number: u64,
}

impl Removal {
    pub(crate) fn new(removed: &Signed, remover: &Identity, heir: PeerName, number: u64) -> Self {
        let signing_key = removed.record.signing_key;
        let fingerprint = Fingerprint::new(&removed.record);
        let remover_signature =
            Signature::new(remover, &Self::bytes(&signing_key, &fingerprint, heir));
        Self {
            signing_key,
            fingerprint,
            signature: removed.signature,
            heir,
            remover: *remover.signing_key(),
            remover_signature,
            approvals: Vec::new(),
            number,
        }
    }

    /// Adds the signatures of an admin's secrets.
    pub(crate) fn approved_by(self, secrets: &[Identity]) -> Self {
        let bytes = Self::bytes(&self.signing_key, &self.fingerprint, self.heir);
        let approvals = secrets
            .iter()
            .map(|ca| (*ca.signing_key(), Signature::new(ca, &bytes)))
            .collect();
        Self { approvals, ..self }
    }

    pub(crate) fn approvers(&self) -> impl Iterator<Item = &PublicKey> {
        self.approvals.iter().map(|(ca, _)| ca)
    }

    /// The bytes that the remover and the approving CA keys sign.
    fn bytes(signing_key: &[u8; 32], fingerprint: &Fingerprint, heir: PeerName) -> Vec<u8> {
        codec::encode(&("weft removal", signing_key, fingerprint.incarnation, heir))
    }

    /// Checks only the signatures. `Mesh::admits_removal` decides whether their keys have
    /// authority.
    fn is_valid(&self, scheme: Scheme) -> bool {
        let bytes = Self::bytes(&self.signing_key, &self.fingerprint, self.heir);
        self.signature
            .verifies(scheme, &self.signing_key, &self.fingerprint.bytes())
            && self
                .remover_signature
                .verifies(scheme, &self.remover, &bytes)
            && self.approvals.len() <= ROTATION_KEYS
            && self
                .approvals
                .iter()
                .all(|(ca, signature)| signature.verifies(scheme, ca, &bytes))
    }
}

/// A peer's directory entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Entry {
    Record(Signed),
    Removed(Removal),
}

impl Entry {
    pub(crate) fn name(&self) -> PeerName {
        match self {
            Self::Record(signed) => signed.record.name,
            Self::Removed(removal) => PeerName::of_key(&removal.signing_key),
        }
    }

    /// The router that created this entry: the owner for a record, and the removing router for a
    /// removal.
    pub(crate) fn origin(&self) -> PeerName {
        match self {
            Self::Record(signed) => signed.record.name,
            Self::Removed(removal) => PeerName::of_key(&removal.remover),
        }
    }

    /// The run that a record belongs to; `None` for a removal.
    pub(crate) fn boot(&self) -> Option<BootId> {
        match self {
            Self::Record(signed) => Some(signed.record.boot),
            Self::Removed(_) => None,
        }
    }

    pub(crate) fn stamp(&self) -> Stamp {
        match self {
            Self::Record(Signed { record, .. }) => {
                Stamp::of_record(record.incarnation, record.version)
            }
            Self::Removed(removal) => {
                // Inverted, so that the removal with the lower heir has the higher stamp.
                let version = !removal.heir.as_u64();
                Stamp {
                    incarnation: removal.fingerprint.incarnation,
                    removed: true,
                    version,
                }
            }
        }
    }

    /// Estimated size in bytes, computed without encoding.
    pub(crate) fn size(&self) -> usize {
        match self {
            Self::Record(signed) => signed.size(),
            Self::Removed(_) => REMOVAL_SIZE,
        }
    }
}

/// The result of merging an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Merge {
    /// The entry is newer than the stored one, and has replaced it.
    Newer,
    /// The same or a newer entry is already stored.
    Known,
    /// The entry is invalid, or exceeds a size limit.
    Refused,
}

/// A change of who belongs to the mesh, or of where a member is. Of several unreported changes,
/// only the greatest in this order is kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum MemberChange {
    /// A router is new, or advertises other addresses.
    Address,
    /// A router has left or was removed.
    Departure,
}

/// The latest record or removal of every known peer, including this router.
#[derive(Debug)]
pub(crate) struct Directory {
    scheme: Scheme,
    entries: BTreeMap<PeerName, Entry>,
    /// The last records of the routers that are no members now, but may be again with a new token
    /// or secret (`mesh/members.rs`). They are saved, but not gossiped.
    pub(crate) suspended: BTreeMap<PeerName, Signed>,
    /// The peers that are gateways.
    gateways: BTreeSet<PeerName>,
    /// The removed peers, ordered by removal number.
    removals: BTreeSet<(u64, PeerName)>,
    /// XOR of the hashes of all names and stamps. Equal directories have equal hashes.
    hash: u128,
    size: usize,
    /// The most important change that has not been reported yet.
    pub(crate) member_change: Option<MemberChange>,
}

impl Directory {
    pub(crate) fn new(scheme: Scheme) -> Self {
        Self {
            scheme,
            entries: BTreeMap::new(),
            suspended: BTreeMap::new(),
            gateways: BTreeSet::new(),
            removals: BTreeSet::new(),
            hash: 0,
            size: 0,
            member_change: None,
        }
    }

    /// Whether the peer's entry is missing or older than `stamp`.
    pub(crate) fn lacks(&self, peer: PeerName, stamp: Stamp) -> bool {
        self.stamp(peer) < Some(stamp)
    }

    /// Applies a delta to a copy of the stored record, without verifying the signature. Returns
    /// `None` if the stored record is not the delta's base version.
    pub(crate) fn apply(&self, update: &Update) -> Option<Signed> {
        let base = Stamp::of_record(update.incarnation, update.base);
        if self.stamp(update.owner) != Some(base) {
            return None;
        }
        let mut record = self.record(update.owner)?.clone();
        record.entries.apply(&update.changes);
        record.version = update.version;
        Some(Signed {
            record,
            signature: update.signature,
        })
    }

    /// Stores an entry if it is newer than the current one and its signature is valid.
    pub(crate) fn merge(&mut self, entry: Entry) -> Merge {
        if !self.lacks(entry.name(), entry.stamp()) {
            return Merge::Known; // checked first, because verifying the signature is expensive
        }
        if self.is_valid(&entry) {
            self.keep(entry)
        } else {
            Merge::Refused
        }
    }

    /// Verifies an entry's signatures and limits.
    pub(crate) fn is_valid(&self, entry: &Entry) -> bool {
        match entry {
            Entry::Record(signed) => signed.is_valid(self.scheme),
            Entry::Removed(removal) => removal.is_valid(self.scheme),
        }
    }

    /// Stores an entry without checking its signature, or that it is newer. Size limits apply.
    pub(crate) fn keep(&mut self, entry: Entry) -> Merge {
        let name = entry.name();
        let size = entry.size();
        if !self.has_room(name, size) {
            return Merge::Refused;
        }

        let was_known = self.entries.contains_key(&name);
        self.member_change = self.member_change.max(self.member_change_by(&entry));
        self.forget(name);
        match &entry {
            Entry::Record(signed) => {
                if signed.record.gateway.is_some() {
                    self.gateways.insert(name);
                }
            }
            Entry::Removed(removal) => {
                self.removals.insert((removal.number, name));
            }
        }
        self.size += size;
        self.hash ^= hash(name, entry.stamp());
        self.entries.insert(name, entry);

        // A removal that is evicted at once has changed nothing, and must not be gossiped again.
        let is_forgotten = self.limit_removals() == Some(name);
        if is_forgotten && !was_known {
            Merge::Known
        } else {
            Merge::Newer
        }
    }

    fn member_change_by(&self, entry: &Entry) -> Option<MemberChange> {
        let Entry::Record(Signed { record, .. }) = entry else {
            return Some(MemberChange::Departure);
        };
        let is_known = self.record(record.name).is_some_and(|known| {
            known.location() == record.location()
                && known.mesh_addresses() == record.mesh_addresses()
        });
        (!is_known).then_some(MemberChange::Address)
    }

    /// Whether an entry of this size fits when it replaces the peer's current one.
    fn has_room(&self, peer: PeerName, size: usize) -> bool {
        let before = self.entries.get(&peer).map(Entry::size);
        let has_slot = before.is_some() || self.entries.len() < PEER_LIMIT;
        has_slot && size <= RECORD_LIMIT && self.size - before.unwrap_or(0) + size <= SIZE_LIMIT
    }

    /// Evicts the oldest removal if there are too many, and returns the name of its peer.
    fn limit_removals(&mut self) -> Option<PeerName> {
        if self.removals.len() <= REMOVAL_LIMIT {
            return None;
        }
        let (_, oldest) = *self.removals.first()?;
        self.forget(oldest);
        Some(oldest)
    }

    /// Replaces a peer's record with a removal (tombstone) and returns the removal; `None` if the
    /// peer has no record.
    pub(crate) fn remove(
        &mut self,
        peer: PeerName,
        remover: &Identity,
        secrets: &[Identity],
        heir: PeerName,
    ) -> Option<Entry> {
        let number = self
            .removals
            .last()
            .map_or(0, |(last, _)| last.saturating_add(1));
        let removal = Removal::new(self.last_record(peer)?, remover, heir, number);
        let entry = Entry::Removed(removal.approved_by(secrets));
        self.keep(entry.clone());
        Some(entry)
    }

    pub(crate) fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.entries.values()
    }

    /// The peers that have a removal, the latest first.
    pub(crate) fn latest_removals(&self) -> impl Iterator<Item = PeerName> {
        self.removals.iter().rev().map(|(_, peer)| *peer)
    }

    /// Sets a peer's record aside, and returns it; `None` if there is none.
    pub(crate) fn suspend(&mut self, peer: PeerName) -> Option<&Signed> {
        let signed = self.signed(peer)?.clone();
        self.forget(peer);
        // A suspended record still counts towards the size limit.
        self.size += signed.size();
        Some(self.suspended.entry(peer).or_insert(signed))
    }

    /// Moves a suspended record back into the directory. Returns false if there is none, or no
    /// room.
    pub(crate) fn restore(&mut self, peer: PeerName) -> bool {
        let Some(signed) = self.suspended.get(&peer).cloned() else {
            return false;
        };
        self.keep(Entry::Record(signed)) == Merge::Newer
    }

    /// The record of a peer, suspended or not.
    pub(crate) fn last_record(&self, peer: PeerName) -> Option<&Signed> {
        self.signed(peer).or_else(|| self.suspended.get(&peer))
    }

    /// Drops a peer's entry without leaving a tombstone.
    pub(crate) fn forget(&mut self, peer: PeerName) {
        if let Some(signed) = self.suspended.remove(&peer) {
            self.size -= signed.size();
        }
        if let Some(entry) = self.entries.remove(&peer) {
            self.size -= entry.size();
            self.hash ^= hash(peer, entry.stamp());
            self.gateways.remove(&peer);
            if let Entry::Removed(removal) = entry {
                self.removals.remove(&(removal.number, peer));
            }
        }
    }

    pub(crate) fn entry(&self, peer: PeerName) -> Option<&Entry> {
        self.entries.get(&peer)
    }

    pub(crate) fn stamp(&self, peer: PeerName) -> Option<Stamp> {
        self.entries.get(&peer).map(Entry::stamp)
    }

    pub(crate) fn signed(&self, peer: PeerName) -> Option<&Signed> {
        match self.entries.get(&peer)? {
            Entry::Record(signed) => Some(signed),
            Entry::Removed(_) => None,
        }
    }

    pub(crate) fn record(&self, peer: PeerName) -> Option<&Record> {
        self.signed(peer).map(|signed| &signed.record)
    }

    pub(crate) fn records(&self) -> impl Iterator<Item = &Record> + Clone {
        self.entries.values().filter_map(|entry| match entry {
            Entry::Record(signed) => Some(&signed.record),
            Entry::Removed(_) => None,
        })
    }

    pub(crate) fn is_gateway(&self, peer: PeerName) -> bool {
        self.gateways.contains(&peer)
    }

    /// The records of all gateways.
    pub(crate) fn gateways(&self) -> impl Iterator<Item = &Record> + Clone {
        self.gateways.iter().filter_map(|name| self.record(*name))
    }

    pub(crate) fn hash(&self) -> u128 {
        self.hash
    }

    /// The name and stamp of every entry.
    pub(crate) fn summary(&self) -> Vec<(PeerName, Stamp)> {
        self.entries
            .iter()
            .map(|(name, entry)| (*name, entry.stamp()))
            .collect()
    }

    /// The peers whose entries in `summary` are newer than ours.
    pub(crate) fn outdated(&self, summary: Vec<(PeerName, Stamp)>) -> Vec<PeerName> {
        let newer = summary
            .into_iter()
            .filter(|(name, stamp)| self.lacks(*name, *stamp));
        newer.map(|(name, _)| name).take(PEER_LIMIT).collect()
    }

    /// Encodes all entries, prefixed with a checksum.
    pub(crate) fn encode(&self) -> Vec<u8> {
        // This writes the encoding of a `Vec<Entry>` without building one.
        // Each copy of a large directory would add a tenth to the router's memory.
        let mut bytes = Vec::with_capacity(self.size);
        bytes.resize(Blake2s256::output_size(), 0);
        bytes.extend(codec::encode(&(self.entries.len() + self.suspended.len())));
        for entry in self.entries.values() {
            bytes.extend(codec::encode(entry));
        }
        for signed in self.suspended.values() {
            bytes.extend(codec::encode(&Entry::Record(signed.clone())));
        }

        let (checksum, body) = bytes.split_at_mut(Blake2s256::output_size());
        checksum.copy_from_slice(&Blake2s256::digest(body));
        bytes
    }

    /// Loads the output of `encode`. Corrupt input is ignored entirely: anti-entropy restores the
    /// entries. Signatures are not verified again. Suspended records load as ordinary ones, until
    /// `Mesh::new` checks the membership of all.
    pub(crate) fn load(&mut self, bytes: &[u8]) {
        // This bounds the decoder's memory, not the length of the input.
        const LIMIT: usize = 4 * SIZE_LIMIT;
        let Some((checksum, body)) = bytes.split_first_chunk::<32>() else {
            return;
        };
        if Blake2s256::digest(body)[..] != checksum[..] {
            return;
        }
        for entry in codec::decode::<Vec<Entry>, LIMIT>(body).unwrap_or_default() {
            self.keep(entry);
        }
    }
}

fn hash(name: PeerName, stamp: Stamp) -> u128 {
    codec::hash(&codec::encode(&(name, stamp)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::tests::record;

    fn identity(who: u8) -> Identity {
        Identity::simulated([who; 32])
    }

    fn signed(who: u8, incarnation: u64, version: u64) -> Entry {
        let identity = identity(who);
        let record = Record {
            incarnation: Incarnation(incarnation),
            version,
            ..record(&identity)
        };
        Entry::Record(Signed::new(record, &identity))
    }

    fn directory() -> Directory {
        Directory::new(Scheme::Simulated)
    }

    #[test]
    fn a_record_is_valid_only_as_its_owner_signed_it() {
        let (owner, thief) = (
            Identity::from_secret([1; 32]),
            Identity::from_secret([2; 32]),
        );
        let signed = Signed::new(record(&owner), &owner);
        assert!(signed.is_valid(Scheme::Real));
        let mut raised = signed;
        raised.record.incarnation = Incarnation(2);
        assert!(
            !raised.is_valid(Scheme::Real),
            "only the owner can raise an incarnation"
        );
        assert!(!Signed::new(record(&owner), &thief).is_valid(Scheme::Real));
        let stolen = Record {
            signing_key: *thief.signing_key(),
            ..record(&owner)
        };
        assert!(
            !Signed::new(stolen, &thief).is_valid(Scheme::Real),
            "the name follows from the key"
        );
        let last = Record {
            version: u64::MAX,
            ..record(&owner)
        };
        assert!(!Signed::new(last, &owner).is_valid(Scheme::Real));
    }

    #[test]
    fn a_removal_ranks_above_every_version_of_its_incarnation_and_below_the_next() {
        let stamp = |incarnation, removed, version| Stamp {
            incarnation: Incarnation(incarnation),
            removed,
            version,
        };
        assert!(stamp(1, true, 0) > stamp(1, false, 99) && stamp(1, true, 0) < stamp(2, false, 0));
    }

    #[test]
    fn only_newer_entries_are_kept() {
        let mut directory = directory();
        assert_eq!(directory.merge(signed(1, 1, 2)), Merge::Newer);
        assert_eq!(directory.merge(signed(1, 1, 2)), Merge::Known);
        assert_eq!(directory.merge(signed(1, 1, 1)), Merge::Known);
        assert_eq!(directory.merge(signed(1, 2, 1)), Merge::Newer);
    }

    #[test]
    fn a_removed_peer_returns_only_with_a_higher_incarnation() {
        let (mut one, mut two) = (directory(), directory());
        one.merge(signed(1, 3, 9));
        let removal = one
            .remove(identity(1).name(), &identity(2), &[], identity(2).name())
            .unwrap();
        assert_eq!(one.merge(signed(1, 3, 10)), Merge::Known);
        assert_eq!(
            two.merge(removal),
            Merge::Newer,
            "also where the peer was never known"
        );
        assert_eq!(two.merge(signed(1, 3, 10)), Merge::Known);
        assert_eq!(two.merge(signed(1, 4, 1)), Merge::Newer);
    }

    #[test]
    fn a_removal_cannot_name_an_incarnation_that_never_existed() {
        let mut one = directory();
        one.merge(signed(1, 3, 9));
        let Some(Entry::Removed(mut removal)) =
            one.remove(identity(1).name(), &identity(2), &[], identity(2).name())
        else {
            panic!()
        };
        removal.fingerprint.incarnation = Incarnation(1 << 61);
        let bytes = Removal::bytes(&removal.signing_key, &removal.fingerprint, removal.heir);
        removal.remover_signature = Signature::new(&identity(2), &bytes);
        assert_eq!(directory().merge(Entry::Removed(removal)), Merge::Refused);
    }

    #[test]
    fn the_oldest_removals_are_forgotten_so_that_new_peers_always_have_room() {
        let (mut one, mut two, remover) = (directory(), directory(), identity(0));
        let mut removals = Vec::new();
        for number in 0..PEER_LIMIT + 10 {
            let mut secret = [1; 32];
            secret[..8].copy_from_slice(&(number as u64).to_le_bytes());
            let peer = Identity::simulated(secret);
            assert_eq!(
                one.keep(Entry::Record(Signed::new(record(&peer), &peer))),
                Merge::Newer
            );
            removals.extend(one.remove(peer.name(), &remover, &[], remover.name()));
        }
        assert_eq!(one.entries().count(), REMOVAL_LIMIT);
        removals
            .into_iter()
            .rev()
            .for_each(|removal| _ = two.keep(removal));
        assert_eq!(one.hash(), two.hash(), "in whatever order they arrive");
    }

    #[test]
    fn equal_directories_have_equal_hashes_however_they_came_about() {
        let (mut one, mut two) = (directory(), directory());
        for entry in [signed(1, 1, 1), signed(2, 1, 1), signed(1, 1, 2)] {
            one.merge(entry);
        }
        for entry in [signed(1, 1, 2), signed(2, 1, 1)] {
            two.merge(entry);
        }
        assert_eq!(one.hash(), two.hash());
        assert!(one.outdated(two.summary()).is_empty());
        two.merge(signed(2, 1, 2));
        assert_ne!(one.hash(), two.hash());
        assert_eq!(one.outdated(two.summary()), [identity(2).name()]);
    }

    #[test]
    fn a_directory_reads_back_from_its_bytes_and_ignores_damaged_ones() {
        let mut one = directory();
        for entry in [signed(1, 1, 1), signed(2, 1, 1)] {
            one.merge(entry);
        }
        one.remove(identity(2).name(), &identity(1), &[], identity(1).name());
        let (mut whole, mut damaged, mut bytes) = (directory(), directory(), one.encode());
        whole.load(&bytes);
        assert_eq!((whole.hash(), whole.records().count()), (one.hash(), 1));
        *bytes.last_mut().unwrap() ^= 1;
        damaged.load(&bytes);
        damaged.load(&[]);
        assert_eq!(damaged.hash(), 0);
    }

    #[test]
    fn of_two_removals_of_one_peer_the_lower_heir_wins_everywhere() {
        let (mut one, mut two) = (directory(), directory());
        let mut removals = Vec::new();
        for (directory, remover) in [(&mut one, identity(2)), (&mut two, identity(3))] {
            directory.merge(signed(1, 1, 1));
            removals.extend(directory.remove(identity(1).name(), &remover, &[], remover.name()));
        }
        for removal in removals {
            one.merge(removal.clone());
            two.merge(removal);
        }
        let lower = identity(2).name().min(identity(3).name());
        for directory in [one, two] {
            let entry = directory.entry(identity(1).name());
            assert!(matches!(entry, Some(Entry::Removed(removal)) if removal.heir == lower));
        }
    }
}
