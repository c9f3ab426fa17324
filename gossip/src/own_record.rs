//! The record of this router as it should be, and when its changes are published.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use crate::directory::{Directory, Entry, Signed};
use crate::facts::Facts;
use crate::identity::Identity;
use crate::mesh::{Counters, MeshConfig};
use crate::peer::Incarnation;
use crate::reachability::RelayedPeers;
use crate::record::{ADDRESS_LIMIT, MeshAddresses, NAME_LIMIT, NoSession, Record};
use crate::wire::{News, Update};

/// Changes are published at once, but those that follow each other at most this often.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(50);
/// Changes of the list of peers without a session often come in groups, and nobody waits for them.
const LIST_DELAY: Duration = Duration::from_secs(1);
/// Our incarnation is raised at most this often: a copy of this machine might raise its own in turn.
const RAISE_INTERVAL: Duration = Duration::from_secs(10);

/// Our own record, which may be ahead of the one in the directory.
pub(crate) struct OwnRecord {
    pub(crate) record: Record,
    pub(crate) identity: Identity,
    /// The port under which we are seen at our sessions' local addresses; none if the addresses are configured.
    seen_port: Option<u16>,
    due: Option<Instant>,
    published: Option<Instant>,
    raised: Option<Instant>,
}

impl OwnRecord {
    /// Makes the first record after a start, and puts it into the directory.
    pub(crate) fn new(config: &MeshConfig, directory: &mut Directory) -> Self {
        let identity = config.identity.clone();
        // The directory remembers more starts than the configuration if the state was lost or is older.
        let remembered = directory.stamp(identity.name()).map_or(0, |stamp| stamp.incarnation.0 + 1);
        let mut record = Record {
            name: identity.name(),
            signing_key: *identity.signing_key(),
            noise_key: *identity.noise_key(),
            incarnation: config.incarnation.max(Incarnation(remembered)),
            version: 1,
            boot: config.boot,
            nickname: cut(&config.nickname),
            site: cut(&config.site),
            gateway: config.gateway,
            facts: Facts::default(),
        };
        record.facts.set(&(), Some(&MeshAddresses(config.addresses.clone())));
        directory.keep(Entry::Record(Signed::new(record.clone(), &identity)));
        let seen_port = Some(config.listen_port).filter(|port| *port != 0 && record.addresses().is_empty());
        Self { record, identity, seen_port, due: None, published: None, raised: None }
    }

    /// Notes that the record has changed.
    pub(crate) fn changed(&mut self, now: Instant) {
        self.publish_at(self.published.map_or(now, |then| now.max(then + PUBLISH_INTERVAL)));
    }

    fn publish_at(&mut self, at: Instant) {
        self.due = Some(self.due.map_or(at, |due| due.min(at)));
    }

    pub(crate) fn due(&self) -> Option<Instant> {
        self.due
    }

    /// A session shows one of our own addresses.
    pub(crate) fn seen_at(&mut self, local: SocketAddr, now: Instant) {
        let Some(port) = self.seen_port else { return };
        let address = SocketAddr::new(local.ip().to_canonical(), port);
        let mut addresses = self.record.addresses();
        if !address.ip().is_unspecified() && addresses.len() < ADDRESS_LIMIT && !addresses.contains(&address)
        {
            addresses.push(address);
            self.record.facts.set(&(), Some(&MeshAddresses(addresses)));
            self.changed(now);
        }
    }

    /// Raises our incarnation if others remember a newer record of ours, or our removal.
    pub(crate) fn outdo(
        &mut self,
        entry: &Entry,
        directory: &Directory,
        counters: &mut Counters,
        now: Instant,
    ) {
        let (ours, theirs) = (directory.entry(self.record.name), entry.stamp());
        let is_newer = ours.is_some_and(|ours| ours != entry && ours.stamp() <= theirs);
        if !is_newer || theirs.incarnation < self.record.incarnation || !directory.is_valid(entry) {
            return;
        }
        let recent = self.raised.replace(now).filter(|then| now < *then + RAISE_INTERVAL);
        self.record.incarnation = Incarnation(theirs.incarnation.0 + 1);
        self.publish_at(recent.map_or(now, |then| then + RAISE_INTERVAL));
        counters.incarnation_raised += 1;
        counters.clones += u64::from(recent.is_some()); // Only a copy of this machine would use our key again so soon.
    }

    /// Signs the record and puts it into the directory. Returns what the others must hear; `None` if it is not time yet, or if
    /// nothing has changed.
    pub(crate) fn publish(
        &mut self,
        directory: &mut Directory,
        relayed: &mut RelayedPeers,
        now: Instant,
    ) -> Option<News> {
        if std::mem::take(&mut relayed.list_changed) {
            self.publish_at(now + LIST_DELAY);
        }
        self.due.take_if(|due| *due <= now)?;
        self.record.facts.set_all(relayed.listed().into_iter().map(|peer| (peer, NoSession)));
        let old = directory.record(self.record.name)?;
        let (changes, base) = (self.record.facts.changes_since(&old.facts), old.version);
        let restarted = old.incarnation != self.record.incarnation;
        if changes.is_empty() && !restarted {
            return None;
        }
        self.record.version += 1;
        let signed = Signed::new(self.record.clone(), &self.identity);
        let Record { name: owner, incarnation, version, .. } = self.record;
        let news = if restarted {
            News::Entries(vec![Entry::Record(signed.clone())])
        } else {
            News::Update(Update { owner, incarnation, base, version, changes, signature: signed.signature })
        };
        directory.keep(Entry::Record(signed));
        Some(news)
    }

    /// Notes that a change was sent to peers, so that the next one waits for a moment.
    pub(crate) fn sent(&mut self, now: Instant) {
        self.published = Some(now);
    }
}

/// Shortens a name to its limit, between two characters.
fn cut(text: &str) -> String {
    text[..text.floor_char_boundary(NAME_LIMIT)].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_that_is_too_long_is_cut_between_two_characters() {
        assert_eq!(cut(&"ü".repeat(200)).len(), 256);
        assert_eq!(cut(&"a".repeat(200)).len(), 200);
    }
}
