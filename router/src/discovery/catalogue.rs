//! The containers that the discovery socket lists, and the recent events about them.
//!
//! The records describe attachments. Those with the same ID are one container with several
//! networks. All of it comes from other hosts, and is untrusted input.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use blake2::{Blake2s256, Digest as _};
use weft_api::{ContainerLabels, DISCOVER_LABEL, Health, Listing, best_name_first};
use weft_fastpath::MacAddr;
use weft_fastpath::nat::Protocol;
use weft_gossip::{PeerName, schema};

use super::{Host, Source, Update};
use crate::containers::entries;
use crate::containers::listings::Discoverable;

/// The labels that say where a container runs. They replace its own labels with these keys.
const HOST_LABEL: &str = "weft.internal/host";
const SITE_LABEL: &str = "weft.internal/site";
/// The network of a container that no runtime has attached.
const SHARED_NETWORK: &str = "weft";
/// The number of hexadecimal digits in Docker's IDs.
const ID_LENGTH: usize = 64;
/// The most events that are kept. The stream of a client that falls further behind ends.
pub(super) const EVENT_LIMIT: usize = 4096;

/// Whether a container should get clients, in the terms of Docker's API.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Condition {
    Starting,
    Healthy,
    /// It fails its health check, or is stopping.
    Unhealthy,
    Paused,
}

/// A container's interface on one network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Interface {
    pub(super) network: String,
    pub(super) network_id: String,
    pub(super) mac: MacAddr,
    pub(super) addresses: Box<[IpAddr]>,
    /// The prefix length of its IPv4 address.
    pub(super) prefix_length: u8,
}

/// A container of any host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Container {
    pub(super) id: String,
    /// With a leading slash, as in Docker's API.
    pub(super) name: String,
    pub(super) image: String,
    /// In Unix seconds.
    pub(super) created: u64,
    pub(super) labels: ContainerLabels,
    pub(super) ports: BTreeSet<(u16, Protocol)>,
    /// In the runtime's order, and never empty.
    pub(super) interfaces: Vec<Interface>,
    pub(super) condition: Condition,
    has_health_check: bool,
}

impl Container {
    /// Returns the name without its slash.
    pub(super) fn bare_name(&self) -> &str {
        &self.name[1..]
    }

    pub(super) fn state(&self) -> &'static str {
        if self.condition == Condition::Paused {
            "paused"
        } else {
            "running"
        }
    }

    /// Returns the status of the health check. A container without a check has one while it should
    /// get no clients, because proxies look at nothing else.
    pub(super) fn health(&self) -> Option<&'static str> {
        match self.condition {
            Condition::Starting => Some("starting"),
            Condition::Healthy => self.has_health_check.then_some("healthy"),
            Condition::Unhealthy | Condition::Paused => Some("unhealthy"),
        }
    }

    /// Reads a container with only the interface of `source`; `None` unless it has opted in.
    fn read(source: &Source, peer: PeerName, host: &Host) -> Option<Self> {
        const LIMIT: usize = 64 << 10;
        let Discoverable(listing) = schema::decode(&source.listing, LIMIT).ok()?;
        let entry: entries::Container = schema::decode(&source.container, LIMIT).ok()?;
        let mut labels = entry.labels;
        labels.extend(listing.labels);
        Listing::is_requested_by(labels.get(DISCOVER_LABEL)?).filter(|opts_in| *opts_in)?;
        labels.insert(HOST_LABEL.to_owned(), host.nickname.clone());
        labels.insert(SITE_LABEL.to_owned(), host.site.clone());

        let is_id =
            |id: &String| id.len() == ID_LENGTH && id.bytes().all(|byte| byte.is_ascii_hexdigit());
        let id = Some(listing.id).filter(is_id);
        let name = Some(listing.name).filter(|name| !name.is_empty());
        let name = name.or_else(|| best_name_first(&source.named.names).into_iter().next());
        let network = Some(listing.network).filter(|name| !name.is_empty());
        let network = network.unwrap_or_else(|| SHARED_NETWORK.to_owned());
        let naming = entry.naming?;
        Some(Self {
            id: id.unwrap_or_else(|| derived_id(&format!("{peer}/{}", source.mac))),
            name: format!("/{}", name.or(entry.id)?),
            image: listing.image,
            created: match listing.created {
                0 => naming.at.0 / 1000,
                seconds => seconds,
            },
            labels,
            ports: listing.ports.iter().filter_map(|text| port(text)).collect(),
            interfaces: vec![Interface {
                network_id: derived_id(&network),
                network,
                mac: source.mac,
                addresses: source.named.addresses.clone(),
                prefix_length: naming.addresses.first().map_or(0, |net| net.prefix_len()),
            }],
            condition: match source.named.registration.health {
                Health::Ready => Condition::Healthy,
                Health::Starting => Condition::Starting,
                Health::Paused => Condition::Paused,
                Health::Unhealthy | Health::Stopping | Health::Unknown => Condition::Unhealthy,
            },
            has_health_check: listing.has_health_check,
        })
    }
}

/// Returns an ID in Docker's form that is the same on every host.
fn derived_id(seed: &str) -> String {
    hex::encode(Blake2s256::digest(seed))
}

/// Parses `PORT/PROTOCOL`.
fn port(text: &str) -> Option<(u16, Protocol)> {
    let (number, name) = text.split_once('/')?;
    Some((number.parse().ok()?, protocol(name)?))
}

pub(super) fn protocol(name: &str) -> Option<Protocol> {
    let mut all = Protocol::ALL.into_iter();
    all.find(|protocol| protocol.name().eq_ignore_ascii_case(name))
}

/// A change of a container, in the terms of Docker's API.
#[derive(Clone, Debug)]
pub(super) struct Event {
    pub(super) action: &'static str,
    pub(super) container: Arc<Container>,
    /// When this host learned of it, since the Unix epoch.
    pub(super) time: Duration,
}

/// Returns the actions that lead from one version of a container to the next.
fn actions(before: Option<&Container>, after: &Container) -> Vec<&'static str> {
    let Some(before) = before else {
        return vec!["start"];
    };
    if before.condition == after.condition {
        // Its name or its networks have changed. Traefik lists again only for a few actions.
        return vec!["start"];
    }
    let unpause = (before.condition == Condition::Paused).then_some("unpause");
    let rest: &[&str] = match after.condition {
        Condition::Starting => &["health_status: starting"],
        Condition::Healthy => &["health_status: healthy"],
        Condition::Unhealthy => &["health_status: unhealthy"],
        Condition::Paused => &["pause", "health_status: unhealthy"],
    };
    unpause.into_iter().chain(rest.iter().copied()).collect()
}

/// The listed containers of all hosts.
#[derive(Debug, Default)]
pub(super) struct Catalogue {
    /// By their IDs. The host is part of the key, because clones of a machine share IDs.
    containers: BTreeMap<(String, PeerName), Arc<Container>>,
    ids_of_host: BTreeMap<PeerName, Vec<String>>,
    /// The latest events, oldest first.
    events: VecDeque<Event>,
    /// The number of the first of them.
    first_event: u64,
}

impl Catalogue {
    /// Creates a catalogue from the first update, which causes no events.
    pub(super) fn new(update: Update) -> Self {
        let mut catalogue = Self::default();
        catalogue.apply(update, Duration::ZERO);
        catalogue.events.clear();
        catalogue
    }

    /// Replaces the containers of some hosts. `time` is the time since the Unix epoch.
    pub(super) fn apply(&mut self, update: Update, time: Duration) {
        for (peer, host) in update.hosts {
            let mut after = self.read(peer, &host);
            let ids = Vec::from_iter(after.keys().cloned());
            let before = self.ids_of_host.remove(&peer).unwrap_or_default();
            for id in before.into_iter().filter(|id| !after.contains_key(id)) {
                if let Some(gone) = self.containers.remove(&(id, peer)) {
                    self.record(&["die", "destroy"], &gone, time);
                }
            }
            while let Some((id, container)) = after.pop_first() {
                let key = (id, peer);
                let known = self.containers.get(&key).map(Arc::as_ref);
                if known != Some(&container) {
                    let actions = actions(known, &container);
                    let container = Arc::new(container);
                    self.record(&actions, &container, time);
                    self.containers.insert(key, container);
                }
            }
            if !ids.is_empty() {
                self.ids_of_host.insert(peer, ids);
            }
        }
    }

    /// Joins the attachments of a host into containers, by their IDs.
    fn read(&self, peer: PeerName, host: &Host) -> BTreeMap<String, Container> {
        let mut sources = Vec::from_iter(&host.attachments);
        sources.sort_by_key(|source| source.named.registration.position());
        let mut joined = BTreeMap::<String, (Container, Vec<&Source>)>::new();
        for source in sources {
            let Some(mut new) = Container::read(source, peer, host) else {
                continue;
            };
            if let Some((container, sources)) = joined.get_mut(&new.id) {
                container.interfaces.append(&mut new.interfaces);
                sources.push(source);
            } else {
                joined.insert(new.id.clone(), (new, vec![source]));
            }
        }

        let finish = |(id, (mut container, sources)): (String, (Container, Vec<&Source>))| {
            // A proxy would take another address if that on its own network were missing. So a
            // new container needs all interfaces, but one that serves may join or leave a network.
            let known = self.containers.get(&(id.clone(), peer));
            let has_started = known.is_some_and(|known| known.condition != Condition::Starting);
            let networks = sources[0].named.registration.networks.len();
            let needed = if has_started { 1 } else { networks.max(1) };
            let open = sources.iter().filter(|source| source.can_serve).count();
            if open < needed && container.condition == Condition::Healthy {
                container.condition = Condition::Starting;
            }
            (id, container)
        };
        joined.into_iter().map(finish).collect()
    }

    fn record(&mut self, actions: &[&'static str], container: &Arc<Container>, time: Duration) {
        for action in actions {
            if self.events.len() == EVENT_LIMIT {
                self.events.pop_front();
                self.first_event += 1;
            }
            self.events.push_back(Event {
                action,
                container: Arc::clone(container),
                time,
            });
        }
    }

    /// Returns all containers, newest first.
    pub(super) fn all(&self) -> Vec<Arc<Container>> {
        let mut all = Vec::from_iter(self.containers.values().cloned());
        all.sort_by_key(|container| Reverse(container.created));
        all
    }

    /// Returns the containers with this ID, or else with this name, or else with an ID that starts
    /// so. Several hosts may each have a container of one name.
    pub(super) fn find(&self, word: &str) -> Vec<Arc<Container>> {
        let from = (word.to_owned(), PeerName::from_u64(0));
        let following = self.containers.range(from..);
        let by_id = following.take_while(|((id, _), _)| id.starts_with(word));
        let mut by_id = by_id.map(|(_, container)| Arc::clone(container));
        if word.len() == ID_LENGTH
            && let Some(exact) = by_id.next()
        {
            return vec![exact];
        }
        let name = word.trim_start_matches('/');
        let all = self.containers.values();
        let named = Vec::from_iter(all.filter(|known| known.bare_name() == name).cloned());
        if named.is_empty() {
            by_id.collect()
        } else {
            named
        }
    }

    /// Returns the IDs of the containers' networks, by their names.
    pub(super) fn networks(&self) -> BTreeMap<&str, &str> {
        let interfaces = self.containers.values().flat_map(|known| &known.interfaces);
        interfaces
            .map(|interface| (interface.network.as_str(), interface.network_id.as_str()))
            .collect()
    }

    /// Returns the number that the next event will have.
    pub(super) fn next_event(&self) -> u64 {
        self.first_event + self.events.len() as u64
    }

    /// Returns the number of the first kept event that is not older than `time`.
    pub(super) fn first_event_since(&self, time: Duration) -> u64 {
        let older = self.events.iter().take_while(|event| event.time < time);
        self.first_event + older.count() as u64
    }

    /// Returns the events from this number on; `None` if some of them are no longer kept.
    pub(super) fn events_from(&self, number: u64) -> Option<impl Iterator<Item = &Event>> {
        let skipped = usize::try_from(number.checked_sub(self.first_event)?).ok()?;
        Some(self.events.iter().skip(skipped))
    }
}
