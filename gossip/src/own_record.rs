//! This router's own record, and the rate-limited publishing of its changes.

mod room;

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use crate::addresses::{LOCAL_LIMIT, MeshAddresses, Nic, Observations};
use crate::directory::{Directory, ENTRIES_LIMIT, Entry, Merge, Signed, Stamp};
use crate::identity::Identity;
use crate::mesh::{Counters, MeshConfig};
use crate::peer::{Incarnation, PeerName};
use crate::reachability::RelayedPeers;
use crate::record::{NAME_LIMIT, NoSession, Record, Signature};
use crate::record_entries::RecordEntries;
use crate::startup::CatchUp;
use crate::wire::{Gossip, Update};

/// Minimum interval between two updates of this router's record. A change after a quiet period is
/// published at once.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(50);
/// Delay before publishing changes to this router's `NoSession` entries, which come in bursts and
/// are not urgent.
const LIST_DELAY: Duration = Duration::from_secs(1);
/// A second increase of our incarnation is published this long after the first, so that a cloned
/// machine cannot cause a tight loop. Another change of the record publishes it sooner.
const RAISE_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of records of earlier runs that wait for the application. A peer sends at most
/// two at a time.
const EARLIER_LIMIT: usize = 8;

/// This router's own record, which may contain changes that are not yet published to the directory.
pub(crate) struct OwnRecord {
    pub(crate) record: Record,
    pub(crate) identity: Identity,
    /// The port to advertise with the local addresses of our sessions; `None` if the addresses are
    /// configured, or the listen port is 0.
    advertised_port: Option<u16>,
    /// The advertised addresses that the host has lost. A session can outlast that.
    withdrawn: Vec<SocketAddr>,
    pub(crate) observations: Observations,
    /// When the pending changes are published.
    due: Option<Instant>,
    /// When the last update was sent, or found too large.
    published: Option<Instant>,
    /// When the incarnation was last raised.
    raised: Option<Instant>,
    /// Whether the directory had no room for the last version of the record.
    is_oversized: bool,
    /// The entries of a record of ours that is newer than the saved state, which was therefore lost
    /// or restored from an older copy.
    pub(crate) former: Option<RecordEntries>,
    /// The saved state, or `former`, accounts for our records up to this stamp.
    recovered: Stamp,
    /// The entries of the records of earlier runs, until the application takes them. Unlike
    /// `former`, they may be older than the saved state (`mesh/former.rs`).
    pub(crate) earlier: Vec<RecordEntries>,
    /// The signature of the last such record. Most peers return the same one.
    last_earlier: Option<Signature>,
}

impl OwnRecord {
    /// Creates the first record after startup, and stores it in the directory.
    pub(crate) fn new(config: &MeshConfig, directory: &mut Directory) -> Self {
        let identity = config.identity.clone();
        // If the state file was lost or is stale, the saved directory may know a higher incarnation
        // of this router.
        let remembered = directory
            .stamp(identity.name())
            .map_or(0, |stamp| stamp.incarnation.0 + 1);
        let saved = directory.record(identity.name());
        let unknown = saved.filter(|saved| saved.incarnation >= config.incarnation);
        let former = unknown.map(|saved| saved.entries.clone());
        let recovered = match unknown {
            Some(saved) => Stamp::of_record(saved.incarnation, saved.version),
            None => Stamp::of_record(config.incarnation, 0),
        };
        let earlier = Vec::from_iter(saved.map(|saved| saved.entries.clone()));

        let mut record = Record {
            name: identity.name(),
            signing_key: *identity.signing_key(),
            noise_key: *identity.noise_key(),
            incarnation: config.incarnation.max(Incarnation(remembered)),
            version: 1,
            boot: config.boot,
            nickname: truncate(&config.nickname),
            site: truncate(&config.site),
            gateway: config.gateway,
            entries: RecordEntries::default(),
        };
        let MeshAddresses {
            observed, mapped, ..
        } = saved.map(Record::mesh_addresses).unwrap_or_default();
        let observations = Observations::restore(&observed, &mapped);
        let addresses = MeshAddresses {
            observed,
            mapped,
            port: config.listen_port,
            ..MeshAddresses::of(config.addresses.clone())
        };
        record.entries.set(&(), Some(&addresses));
        directory.keep(Entry::Record(Signed::new(record.clone(), &identity)));

        let learns_addresses = config.listen_port != 0 && record.addresses().is_empty();
        let advertised_port = learns_addresses.then_some(config.listen_port);
        Self {
            record,
            identity,
            advertised_port,
            withdrawn: Vec::new(),
            observations,
            due: None,
            published: None,
            raised: None,
            is_oversized: false,
            former,
            recovered,
            earlier,
            last_earlier: None,
        }
    }

    /// Schedules the publication of the changed record, subject to the rate limit.
    pub(crate) fn changed(&mut self, now: Instant) {
        let earliest = self.published.map_or(now, |then| then + PUBLISH_INTERVAL);
        self.publish_at(earliest.max(now));
    }

    pub(crate) fn publish_at(&mut self, at: Instant) {
        self.due = Some(self.due.map_or(at, |due| due.min(at)));
    }

    pub(crate) fn due(&self) -> Option<Instant> {
        self.due
    }

    /// Advertises a local address, unless the addresses are configured.
    pub(crate) fn advertise(&mut self, local: IpAddr, now: Instant) {
        let Some(port) = self.advertised_port else {
            return;
        };
        let address = SocketAddr::new(local.to_canonical(), port);
        self.edit_addresses(now, |MeshAddresses { local, .. }| {
            if !address.ip().is_unspecified()
                && local.len() < LOCAL_LIMIT
                && !local.contains(&address)
            {
                local.push(address);
            }
        });
    }

    /// Advertises the host's interfaces. Withdraws the addresses that they have lost, until those
    /// return.
    pub(crate) fn set_nics(&mut self, nics: &[Nic], now: Instant) {
        let is_configured = self.advertised_port.is_none();
        let has = |all: &[Nic], local: &SocketAddr| {
            all.iter().any(|nic| nic.address.addr() == local.ip())
        };
        let mut withdrawn = std::mem::take(&mut self.withdrawn);
        self.edit_addresses(now, |addresses| {
            let before = std::mem::replace(&mut addresses.nics, nics.to_vec());
            // `nics` may be incomplete (`NIC_LIMIT`), so an address that it never had stays.
            let is_lost =
                |local: &mut _| !is_configured && has(&before, local) && !has(nics, local);
            withdrawn.splice(..0, addresses.local.extract_if(.., is_lost));
        });
        for returned in withdrawn.extract_if(.., |local| has(nics, local)) {
            self.advertise(returned.ip(), now);
        }
        withdrawn.truncate(LOCAL_LIMIT);
        self.withdrawn = withdrawn;
    }

    /// Advertises the address at which a peer sees this router, if a NAT has changed it.
    pub(crate) fn observe(
        &mut self,
        peer: PeerName,
        address: IpAddr,
        port: Option<u16>,
        now: Instant,
    ) {
        let MeshAddresses { local, nics, .. } = self.record.mesh_addresses();
        let mut own = local
            .iter()
            .map(SocketAddr::ip)
            .chain(nics.iter().map(|nic| nic.address.addr()));
        if own.any(|own| own == address) {
            return;
        }

        self.observations.vote(peer, address, port);
        let observed = self.observations.addresses();
        let mut mapped = self.observations.mapped();
        mapped.retain(|socket| socket.port() != 0 && Some(socket.port()) != self.record.gateway);
        self.edit_addresses(now, |addresses| {
            // A new order alone is not worth a message to every peer.
            if !is_same_set(&addresses.observed, &observed)
                || !is_same_set(&addresses.mapped, &mapped)
            {
                tracing::debug!(reporter = %peer, ?observed, ?mapped, "public addresses changed");
                addresses.observed = observed;
                addresses.mapped = mapped;
            }
        });
    }

    fn edit_addresses(&mut self, now: Instant, edit: impl FnOnce(&mut MeshAddresses)) {
        let mut addresses = self.record.mesh_addresses();
        edit(&mut addresses);
        if self.record.entries.set(&(), Some(&addresses)) {
            self.changed(now);
        }
    }

    /// Keeps `entry`, received from a peer, for the application if it is a record of an earlier run
    /// of this router.
    pub(crate) fn collect_earlier(
        &mut self,
        entry: &Entry,
        directory: &Directory,
        catch_up: CatchUp,
    ) {
        let Entry::Record(signed) = entry else { return };
        let is_new =
            signed.record.boot != self.record.boot && self.last_earlier != Some(signed.signature);
        if !is_new || self.earlier.len() >= EARLIER_LIMIT || !directory.is_valid(entry) {
            return;
        }
        self.last_earlier = Some(signed.signature);
        self.earlier.push(signed.record.entries.clone());

        // After the first sync, a newer record under our name can only come from a clone.
        if catch_up != CatchUp::Done && entry.stamp() > self.recovered {
            self.recovered = entry.stamp();
            self.former = Some(signed.record.entries.clone());
        }
    }

    /// Raises this router's incarnation if `entry`, received from a peer, would otherwise supersede
    /// its current record.
    pub(crate) fn refute(
        &mut self,
        entry: &Entry,
        directory: &Directory,
        counters: &mut Counters,
        now: Instant,
    ) {
        let ours = directory.entry(self.record.name);
        let theirs = entry.stamp();
        // An equal stamp with other content counts too: a peer that has it would ignore our record.
        let is_newer = ours.is_some_and(|ours| ours != entry && ours.stamp() <= theirs);
        // `self.record` is ahead of the directory while an earlier raise is unpublished.
        if !is_newer || theirs.incarnation < self.record.incarnation || !directory.is_valid(entry) {
            return;
        }

        let recent = self.raised.filter(|then| now < *then + RAISE_INTERVAL);
        self.raised = Some(now);
        self.record.incarnation = Incarnation(theirs.incarnation.0 + 1);
        // The short delay lets the application recover entries from the former record before that
        // is replaced.
        self.publish_at(recent.map_or(now + PUBLISH_INTERVAL, |then| then + RAISE_INTERVAL));
        counters.incarnation_raised += 1;
        if recent.is_some() {
            // Lost state explains one raise. A second so soon means that another machine is signing
            // records with our key.
            counters.clones += 1;
        }
    }

    /// Signs the record and stores it in the directory. Returns the message to gossip; `None` if
    /// publishing is not due, nothing has changed, or the directory is full. Of too many entries,
    /// it signs those that fit.
    pub(crate) fn publish(
        &mut self,
        directory: &mut Directory,
        relayed: &mut RelayedPeers,
        now: Instant,
    ) -> Option<Gossip> {
        if std::mem::take(&mut relayed.list_changed) {
            self.publish_at(now + LIST_DELAY);
        }
        if self.due? > now {
            return None;
        }
        self.due = None;

        self.record
            .entries
            .set_all(relayed.listed().into_iter().map(|peer| (peer, NoSession)));
        let old = directory.record(self.record.name)?;
        let mut record = self.record.clone();
        if record.entries.size() > ENTRIES_LIMIT {
            record.entries = room::fit(&record.entries, &old.entries);
        }
        let changes = record.entries.changes_since(&old.entries);
        let base = old.version;
        let restarted = old.incarnation != self.record.incarnation;
        if changes.is_empty() && !restarted {
            return None;
        }

        self.record.version += 1;
        record.version = self.record.version;
        let signed = Signed::new(record, &self.identity);
        let Record {
            name: owner,
            incarnation,
            version,
            ..
        } = self.record;
        // A delta applies only within one incarnation.
        let gossip = if restarted {
            Gossip::Entries(vec![Entry::Record(signed.clone())])
        } else {
            Gossip::Update(Update {
                owner,
                incarnation,
                base,
                version,
                changes,
                signature: signed.signature,
            })
        };
        let was_oversized = self.is_oversized;
        self.is_oversized = directory.keep(Entry::Record(signed)) == Merge::Refused;
        if self.is_oversized {
            if !was_oversized {
                tracing::error!(
                    bytes = self.record.entries.size(),
                    "the cluster's records are too large in all: peers see no change of this \
                     router's until one shrinks"
                );
            }
            // Each peer would refuse the update and fetch the whole previous record. The rate limit
            // still applies, because each attempt signs the record.
            self.published = Some(now);
            return None;
        }
        Some(gossip)
    }

    /// Records that an update was sent, which starts the rate-limit interval.
    pub(crate) fn sent(&mut self, now: Instant) {
        self.published = Some(now);
    }
}

fn is_same_set<T: PartialEq>(one: &[T], two: &[T]) -> bool {
    one.len() == two.len() && one.iter().all(|item| two.contains(item))
}

/// Truncates a name to its limit, at a character boundary.
fn truncate(text: &str) -> String {
    text[..text.floor_char_boundary(NAME_LIMIT)].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_advertised_again_when_it_returns() {
        let identity = Identity::from_secret([1; 32]);
        let mut directory = Directory::new(identity.scheme());
        let config = MeshConfig::new(identity, crate::Keyring::OPEN, 6783, Duration::ZERO);
        let mut own = OwnRecord::new(&config, &mut directory);
        let nic = Nic {
            address: "192.0.2.1/24".parse().unwrap(),
            is_tunnel: false,
            has_small_mtu: false,
            is_trusted: true,
        };
        #[expect(clippy::disallowed_methods, reason = "an origin for virtual time")]
        let now = Instant::now();
        own.set_nics(&[nic], now);
        own.advertise(nic.address.addr(), now);
        for nics in [&[][..], &[], &[nic], &[], &[nic]] {
            own.set_nics(nics, now);
            assert_eq!(own.record.addresses().len(), nics.len());
        }
    }

    #[test]
    fn a_long_name_is_truncated_at_a_character_boundary() {
        assert_eq!(truncate(&"ü".repeat(200)).len(), 256);
        assert_eq!(truncate(&"a".repeat(200)).len(), 200);
    }
}
