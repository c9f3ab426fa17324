//! The names of containers: kept for their attachments, told to all routers, and handed to the name server.
//!
//! ```text
//!  attach, `SetNames` ──► Shared ◄──► the other routers
//!                           │
//!  records, locations ──────┴──► containers with their names and addresses ──► name server
//! ```

mod shared;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Instant;

use weft_api::{ApiError, DOCKER_NETNS, container_name, parse_full_name, split_name};
use weft_fastpath::MacAddr;
use weft_gossip::{ChannelName, PeerName};
use weft_policy::Policies;

use super::attachments::Attachment;
use super::config::Settings;
use super::containers::Containers;
use super::network::Network;
use super::traffic::Traffic;
use crate::dns::{Client, Clients, Named};
pub(super) use shared::Names;
use shared::{Part, Shared};

/// The gossip channel for names.
pub(super) const CHANNEL: ChannelName = ChannelName::new("names");

/// The most names that one container can have.
const NAMES_LIMIT: usize = 32;

/// The directory of namespaces that have names of their own.
const NAMED_NAMESPACES: &str = "/run/netns";

/// What is known about names, and what the name server knows of it.
#[derive(Debug)]
pub(super) struct Directory {
    settings: Arc<Settings>,
    shared: Shared,
    /// Whether the names of our own containers differ from those on disk.
    unsaved: bool,
    /// Peers whose names have changed since the name server was told.
    changed: BTreeSet<PeerName>,
    told: BTreeMap<PeerName, Vec<Named>>,
    /// The policies that the name server was given with its clients. Empty if the clients have changed since.
    told_policies: Weak<Policies>,
}

/// Checks the names in a call.
pub(super) fn checked(names: &[String]) -> Result<Names, ApiError> {
    if names.len() > NAMES_LIMIT {
        return Err(ApiError::usage(format!("a container has at most {NAMES_LIMIT} names")));
    }
    let malformed = |name: &String| {
        let shown: String = name.chars().take(80).flat_map(char::escape_default).collect();
        ApiError::usage(format!(
            "'{shown}' cannot be a name: it has 1 to 63 letters, digits, hyphens and underscores"
        ))
    };
    let parsed = names.iter().map(|name| parse_full_name(name).ok_or_else(|| malformed(name)));
    let names: Names = parsed.collect::<Result<_, _>>()?;
    match names.iter().find(|name| split_name(name).1 != group(&names)) {
        Some(name) => {
            Err(ApiError::usage(format!("'{name}' is of another group: a container is in only one")))
        }
        None => Ok(names),
    }
}

/// Returns the group of the container with these full names.
pub(super) fn group<'a>(names: impl IntoIterator<Item = &'a String>) -> Option<&'a str> {
    split_name(names.into_iter().next()?).1
}

/// Returns the name of a new container that was given none: that of its namespace, if `ip netns` knows it.
pub(super) fn of_namespace(netns: &str) -> Names {
    let path = Path::new(netns);
    let name = path.file_name().filter(|_| path.parent() == Some(Path::new(NAMED_NAMESPACES)));
    name.and_then(|name| container_name(name.to_str()?)).into_iter().collect()
}

impl Directory {
    pub(super) fn new(settings: Arc<Settings>) -> Self {
        Self {
            settings,
            shared: Shared::default(),
            unsaved: false,
            changed: BTreeSet::new(),
            told: BTreeMap::new(),
            told_policies: Weak::new(),
        }
    }

    /// Returns the names of our containers for the next start, if they have changed since the last call. They are in a file of
    /// their own, so the state keeps its format, and an update of the router can be taken back.
    pub(super) fn save(&mut self) -> Option<Vec<u8>> {
        let changed = std::mem::take(&mut self.unsaved);
        changed.then(|| self.shared.encode_part(self.settings.me))
    }

    /// Changes the names of one of our containers, and tells all routers; returns false if it has these already.
    pub(super) fn set(&mut self, mac: MacAddr, names: Names, network: &mut Network, now: Instant) -> bool {
        let incarnation = network.mesh.incarnation().0;
        let changed = self.shared.set(self.settings.me, incarnation, mac.octets(), names);
        if changed {
            self.publish(network, now);
        }
        changed
    }

    /// Returns the names of the container with this MAC address.
    pub(super) fn get(&self, peer: PeerName, mac: MacAddr) -> Vec<String> {
        self.shared.get(peer, mac.octets()).into_iter().flatten().cloned().collect()
    }

    fn publish(&mut self, network: &mut Network, now: Instant) {
        let me = self.settings.me;
        self.unsaved = true;
        self.changed.insert(me);
        self.shared.sign(me, |bytes| network.mesh.sign(bytes));
        network.mesh.publish(CHANNEL, Some(self.shared.encode_part(me)), self.shared.encode(), now);
    }

    /// Takes over the names that another router has sent, or those of the last run. Returns whether the names of our own containers
    /// must be saved; `None` if the bytes cannot be decoded.
    pub(super) fn merge(
        &mut self,
        bytes: &[u8],
        containers: &Containers,
        network: &mut Network,
        now: Instant,
    ) -> Option<bool> {
        let genuine = |peer, part: &Part| {
            part.signature.is_some_and(|signature| network.mesh.has_signed(peer, &signature, &part.signed()))
        };
        let changed = self.shared.merge(bytes, self.settings.me, genuine)?;
        if changed.is_empty() {
            return Some(false);
        }
        let about_us = changed.contains(&self.settings.me);
        self.changed.extend(changed);
        if about_us {
            self.drop_old(containers, network.mesh.incarnation().0);
            self.publish(network, now);
        } else {
            network.mesh.publish(CHANNEL, None, self.shared.encode(), now);
        }
        Some(about_us)
    }

    /// Drops names that we gave in an earlier run to containers that are gone.
    fn drop_old(&mut self, containers: &Containers, incarnation: u64) {
        let attached: BTreeSet<MacAddr> = containers.iter().map(|attachment| attachment.mac).collect();
        let me = self.settings.me;
        let named = self.shared.of(me).map(|(mac, _)| mac);
        for mac in named.filter(|mac| !attached.contains(&MacAddr::new(*mac))).collect::<Vec<_>>() {
            self.shared.set(me, incarnation, mac, Names::new());
        }
    }

    /// Forgets the names of a peer that was removed from the cluster.
    pub(super) fn forget(&mut self, peer: PeerName, network: &mut Network, now: Instant) {
        if self.shared.forget(peer) {
            network.mesh.publish(CHANNEL, None, self.shared.encode(), now);
        }
    }

    /// Returns what the name server must know of the peers that have changed: the containers of each that have names.
    pub(super) fn update(&mut self, network: &Network) -> Vec<(PeerName, Vec<Named>)> {
        let mut changed = std::mem::take(&mut self.changed);
        changed.extend(network.changed());
        if changed.contains(&self.settings.me) {
            self.told_policies = Weak::new();
        }
        let mut news = Vec::new();
        for peer in changed {
            let named = self.named(peer, network);
            let told = self.told.get(&peer).map(Vec::as_slice).unwrap_or_default();
            if told == named {
                continue;
            }
            if named.is_empty() {
                self.told.remove(&peer);
            } else {
                self.told.insert(peer, named.clone());
            }
            news.push((peer, named));
        }
        news
    }

    /// Returns the containers of this host as the name server sees them, if they or their policies have changed.
    pub(super) fn changed_clients(&mut self, containers: &Containers, traffic: &Traffic) -> Option<Clients> {
        let policies = traffic.policies();
        if !self.settings.kernel.dns || self.told_policies.as_ptr() == Arc::as_ptr(policies) {
            return None;
        }
        self.told_policies = Arc::downgrade(policies);
        let client = |attachment: &Attachment| {
            let names = self.get(self.settings.me, attachment.mac);
            let pod = containers.pod_name(&attachment.key);
            Client {
                addresses: attachment.addresses.iter().map(|address| address.addr().into()).collect(),
                locked: attachment.wiring.locked,
                awaits_names: names.is_empty() && attachment.netns.starts_with(DOCKER_NETNS),
                awaits_policies: pod.as_ref().is_some_and(|pod| !traffic.knows(pod)),
                group: group(&names).map(str::to_owned).or(pod.map(|pod| pod.namespace)),
            }
        };
        Some(Clients::new(containers.connected().map(client), Arc::clone(policies)))
    }

    /// Returns the containers on other hosts that have names.
    pub(super) fn elsewhere(&self) -> impl Iterator<Item = &Named> + Clone {
        self.told.iter().filter(|(peer, _)| **peer != self.settings.me).flat_map(|(_, named)| named)
    }

    /// Returns the containers behind a peer, or on this host, that have names.
    fn named(&self, peer: PeerName, network: &Network) -> Vec<Named> {
        if network.is_other_cluster(peer) {
            return Vec::new();
        }
        // The carrier decides and not the session: the kernel of a host goes on forwarding while its router is away.
        let unreachable = network.carriers.peer(peer).is_some_and(|peer| peer.choice().carrier.is_none());
        let container = |(mac, names): (weft_gossip::Mac, &Names)| {
            let addresses = network.endpoint(peer, MacAddr::new(mac))?.addresses.clone();
            // Another router may have sent anything.
            let names = names.iter().take(NAMES_LIMIT).filter_map(|name| parse_full_name(name)).collect();
            Some(Named { names, addresses, unreachable })
        };
        self.shared.of(peer).filter_map(container).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_namespace_that_ip_netns_knows_gives_its_name() {
        assert_eq!(of_namespace("/run/netns/C1"), ["c1".to_owned()].into());
        for other in ["/proc/7/ns/net", "/run/docker/netns/1234", "/run/netns/c.1", "ping-7", ""] {
            assert_eq!(of_namespace(other), Names::new(), "{other}");
        }
    }

    #[test]
    fn a_refused_name_is_shown_with_what_is_allowed() {
        let error = checked(&["web".to_owned(), "web.example.com".to_owned()]).unwrap_err().to_string();
        assert!(error.contains("'web.example.com'") && error.contains("letters, digits"), "{error}");
        let error = checked(&["db.bank".to_owned(), "db.shop".to_owned()]).unwrap_err().to_string();
        assert!(error.contains("another group"), "{error}");
    }
}
