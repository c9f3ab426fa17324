//! The discovery socket: a read-only part of Docker's Engine API, which shows the containers of all
//! hosts that have opted in. Traefik and Prometheus use it in place of Docker's own socket.
//!
//! ```text
//!  control plane                    the socket's thread (`io`)
//!  records ──► Feed ── Update ──►   Catalogue ──► documents, events ──► clients
//!                ▲                      │
//!                └─ whether it has any clients
//! ```
//!
//! Without clients, the feed sends nothing and no catalogue exists. With them, the control plane
//! only copies the entries of a host that has changed, and never waits for the thread.

mod catalogue;
mod documents;
mod filters;
pub(crate) mod io;
mod request;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use weft_dns::Named;
use weft_fastpath::MacAddr;
use weft_gossip::PeerName;

use crate::containers::entries::Container;
use crate::containers::index::NameIndex;
use crate::containers::listings::Discoverable;
use crate::peers::network::Network;

/// How long the containers of a host stay listed after the last datapath to it has failed. This
/// outlasts a restart of its router.
const GRACE: Duration = Duration::from_secs(5);
/// How long a router that has started waits for datapaths to all its peers. Until then, a list
/// could lack the containers of a working host.
const START_TIME: Duration = Duration::from_secs(10);

/// What the records say about one attachment that has a listing.
#[derive(Debug)]
struct Source {
    mac: MacAddr,
    named: Arc<Named>,
    can_serve: bool,
    /// The encoded [`Container`].
    container: Vec<u8>,
    /// The encoded [`Discoverable`].
    listing: Vec<u8>,
}

/// The listed attachments of one host. It has none while it is unreachable.
#[derive(Debug, Default)]
struct Host {
    nickname: String,
    site: String,
    attachments: Vec<Source>,
}

/// The hosts that have changed. The first update of a subscription has all hosts.
#[derive(Debug, Default)]
pub(crate) struct Update {
    is_first: bool,
    hosts: BTreeMap<PeerName, Host>,
}

impl Update {
    /// Adds a later update to one that has not been read yet.
    fn merge(&mut self, later: Self) {
        if later.is_first {
            *self = later;
        } else {
            self.hosts.extend(later.hosts);
        }
    }
}

/// What the socket's thread has yet to get.
#[derive(Debug)]
enum Subscription {
    /// Nothing: it has no clients.
    None,
    /// All hosts, once this router knows the cluster.
    All,
    /// The hosts that have changed since the last update.
    Changed(BTreeSet<PeerName>),
}

/// Decides which hosts' containers are listed, and makes the updates for the socket's thread.
#[derive(Debug)]
pub(crate) struct Feed {
    /// When the wait of [`START_TIME`] ends; `None` once it has.
    start_ends: Option<Instant>,
    /// The hosts whose containers are listed.
    reached: BTreeSet<PeerName>,
    /// Those of them that have lost their datapath, with the end of their [`GRACE`].
    failing: BTreeMap<PeerName, Instant>,
    subscription: Subscription,
}

impl Feed {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            start_ends: Some(now + START_TIME),
            reached: BTreeSet::new(),
            failing: BTreeMap::new(),
            subscription: Subscription::None,
        }
    }

    /// Starts a new subscription, or ends the current one.
    pub(crate) fn set_subscribed(&mut self, is_subscribed: bool) {
        self.subscription = if is_subscribed {
            Subscription::All
        } else {
            Subscription::None
        };
    }

    /// Notes that the record of a host, or the datapath to it, has changed.
    pub(crate) fn host_changed(&mut self, peer: PeerName, network: &Network, now: Instant) {
        if peer != network.mesh.name() && network.mesh.record(peer).is_none() {
            self.reached.remove(&peer);
            self.failing.remove(&peer);
        } else if !network.lacks_datapath(peer) {
            self.reached.insert(peer);
            self.failing.remove(&peer);
        } else if self.reached.contains(&peer) {
            self.failing.entry(peer).or_insert(now + GRACE);
        }
        if let Subscription::Changed(changed) = &mut self.subscription {
            changed.insert(peer);
        }
    }

    /// Returns the next update. `lacks_names` says that this router has yet to recover the names of
    /// its own containers.
    pub(crate) fn poll_update(
        &mut self,
        names: &NameIndex,
        lacks_names: impl FnOnce() -> bool,
        network: &Network,
        now: Instant,
    ) -> Option<Update> {
        if matches!(self.subscription, Subscription::None) {
            return None;
        }
        self.start_ends.take_if(|end| *end <= now);
        let mut peers = BTreeSet::new();
        for (peer, _) in self.failing.extract_if(.., |_, end| *end <= now) {
            self.reached.remove(&peer);
            peers.insert(peer);
        }

        let is_first = if let Subscription::Changed(changed) = &mut self.subscription {
            peers.append(changed);
            false
        } else if self.knows_cluster(lacks_names(), network) {
            self.subscription = Subscription::Changed(BTreeSet::new());
            peers.extend(&self.reached);
            true
        } else {
            return None;
        };
        let host = |peer| (peer, self.read(peer, names, network).unwrap_or_default());
        let hosts = BTreeMap::from_iter(peers.into_iter().map(host));
        (is_first || !hosts.is_empty()).then_some(Update { is_first, hosts })
    }

    /// Returns when [`Self::poll_update`] must be called without any other change.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        match self.subscription {
            Subscription::None => None,
            Subscription::All => self.start_ends,
            Subscription::Changed(_) => self.failing.values().min().copied(),
        }
    }

    fn knows_cluster(&self, lacks_names: bool, network: &Network) -> bool {
        if network.is_catching_up() || !network.mesh.startup().stage.has_entries() {
            return false;
        }
        let mut peers = network.mesh.records().map(|record| record.name);
        let is_settled = |peer| self.reached.contains(&peer) || network.is_other_cluster(peer);
        self.start_ends.is_none() || (!lacks_names && peers.all(is_settled))
    }

    fn read(&self, peer: PeerName, names: &NameIndex, network: &Network) -> Option<Host> {
        if !self.reached.contains(&peer) {
            return None;
        }
        let mesh = &network.mesh;
        let record = mesh.record(peer).unwrap_or(mesh.own_record());
        let entries = mesh.record_entries(peer)?;
        let mut listings = entries.encoded::<Discoverable>().peekable();
        listings.peek()?;
        let containers = BTreeMap::from_iter(entries.encoded::<Container>());
        let attachments = listings.filter_map(|(mac, listing)| {
            let indexed = names.get(peer, mac)?;
            Some(Source {
                mac,
                named: Arc::clone(&indexed.named),
                can_serve: indexed.can_serve,
                container: containers.get(&mac)?.to_vec(),
                listing: listing.to_vec(),
            })
        });
        Some(Host {
            nickname: record.nickname.to_string(),
            site: record.site.to_string(),
            attachments: attachments.collect(),
        })
    }
}

#[cfg(test)]
mod tests;
