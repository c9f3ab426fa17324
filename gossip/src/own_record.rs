//! The record of this router as it should be, and when its changes are published.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use crate::directory::{Directory, Entry, Signed};
use crate::identity::Identity;
use crate::peer::Incarnation;
use crate::record::{ADDRESS_LIMIT, MeshAddresses, Record};
use crate::wire::{News, Update};

/// Changes are published at once, but those that follow each other at most this often.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(50);
/// Our incarnation is raised at most this often: a copy of this machine might raise its own in turn.
const RAISE_INTERVAL: Duration = Duration::from_secs(10);

/// Our own record, which may be ahead of the one in the directory.
pub(crate) struct OwnRecord {
    pub(crate) record: Record,
    /// The port under which we are seen at our sessions' local addresses; none if the addresses are configured.
    seen_port: Option<u16>,
    due: Option<Instant>,
    published: Option<Instant>,
    raised: Option<Instant>,
}

impl OwnRecord {
    pub(crate) fn new(record: Record, listen_port: u16) -> Self {
        let seen_port = Some(listen_port).filter(|port| *port != 0 && record.addresses().is_empty());
        Self { record, seen_port, due: None, published: None, raised: None }
    }

    /// Notes that the record has changed.
    pub(crate) fn changed(&mut self, now: Instant) {
        self.publish_at(self.published.map_or(now, |then| now.max(then + PUBLISH_INTERVAL)));
    }

    pub(crate) fn publish_at(&mut self, at: Instant) {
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

    /// Goes on with an incarnation above one that others remember. Returns whether that happened a moment ago already.
    pub(crate) fn raise_above(&mut self, remembered: Incarnation, now: Instant) -> bool {
        let recent = self.raised.replace(now).filter(|then| now < *then + RAISE_INTERVAL);
        self.record.incarnation = Incarnation(remembered.0 + 1);
        self.publish_at(recent.map_or(now, |then| then + RAISE_INTERVAL));
        recent.is_some()
    }

    /// Signs the record and puts it into the directory. Returns what the others must hear; `None` if nothing has changed.
    pub(crate) fn publish(&mut self, directory: &mut Directory, identity: &Identity) -> Option<News> {
        self.due = None;
        let old = directory.record(self.record.name)?;
        let (changes, base) = (self.record.facts.changes_since(&old.facts), old.version);
        let restarted = old.incarnation != self.record.incarnation;
        if changes.is_empty() && !restarted {
            return None;
        }
        self.record.version += 1;
        let signed = Signed::new(self.record.clone(), identity);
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
