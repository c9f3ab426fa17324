//! Which peer a published port or an egress belongs to.
//!
//! The operator names a host by its nickname, which can change or repeat. So an entry also has the
//! peer name that the nickname meant: it is *bound* to that peer. An *unbound* entry, such as one
//! of 0.3.0, means whichever host has the nickname.
//!
//! Only an admin can write an entry, and so move it:
//!
//! | When | The entry is bound to |
//! |---|---|
//! | it is submitted | the host that has the nickname now |
//! | its peer is removed | the remaining host with the nickname, if there is one |
//! | it is unbound, and one host serves it | that host |

use std::collections::BTreeSet;
use std::time::Instant;

use weft_api::{Code, Finding, RemovedPeer, Response};
use weft_gossip::{ClusterEntry, EntryError, Mesh, PeerName, Record};

use super::VipController;
use super::entries::{HostEgress, Published};
use super::fixed::shown;
use super::ports::Ports;
use crate::api::Failure;
use crate::peers::entries::Software;
use crate::peers::network::Network;
use crate::peers::{Peers, Removal};

/// The host that an entry names in place of a VIP.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct FixedHost {
    /// The nickname under which the entry is listed.
    pub nickname: String,
    /// The peer to which the entry is bound.
    pub peer: Option<PeerName>,
}

impl FixedHost {
    /// Returns whichever host has this nickname.
    #[must_use]
    pub fn called(nickname: impl Into<String>) -> Self {
        Self {
            nickname: nickname.into(),
            peer: None,
        }
    }

    /// Whether it means the router with this peer name and nickname.
    pub(super) fn means(&self, peer: PeerName, nickname: &str) -> bool {
        match self.peer {
            Some(bound) => bound == peer,
            None => self.nickname == nickname,
        }
    }

    /// Returns the records of the hosts that it means.
    fn records<'a>(&self, network: &'a Network) -> impl Iterator<Item = &'a Record> {
        let mesh = &network.mesh;
        let records = [mesh.own_record()].into_iter().chain(mesh.records());
        records.filter(move |record| {
            self.means(record.name, &record.nickname) && !network.is_other_cluster(record.name)
        })
    }
}

/// A cluster entry that names a host.
enum HostEntry {
    Ports(Ports, Published),
    /// The name of the containers, and their egress host.
    Egress(String, FixedHost),
}

impl HostEntry {
    /// Returns the entry with its host; `None` for a tombstone, a VIP or another kind.
    fn read(entry: &ClusterEntry) -> Option<(Self, FixedHost)> {
        if let Some((ports, to)) = Ports::read(entry) {
            let to = to.ok()??;
            let host = ports.at.host(to.peer)?;
            return Some((Self::Ports(ports, to), host));
        }
        let (name, egress) = entry.read()?;
        let HostEgress(host) = egress.readable()?;
        Some((Self::Egress(name, host.clone()), host))
    }

    /// Returns the entries in force that name a host. One that only an earlier secret has signed
    /// is left out, because writing it again would vouch for it.
    fn in_force(mesh: &Mesh) -> impl Iterator<Item = (&ClusterEntry, Self, FixedHost)> {
        let entries = mesh.cluster_entries();
        let trusted = entries.in_force().filter(|entry| entries.is_trusted(entry));
        trusted.filter_map(|entry| Self::read(entry).map(|(read, host)| (entry, read, host)))
    }

    fn bound_to(self, peer: Option<PeerName>) -> ClusterEntry {
        match self {
            Self::Ports(ports, to) => ports.entry(Some(Published { peer, ..to })),
            Self::Egress(name, host) => {
                ClusterEntry::new(&name, Some(&HostEgress(FixedHost { peer, ..host })))
            }
        }
    }
}

impl VipController {
    /// Binds a submitted entry to the host that has its nickname. Unless exactly one such host is
    /// up, an entry that exists keeps its peer. Other entries are returned as they are.
    pub(crate) fn bind(&self, entry: ClusterEntry, network: &Network) -> ClusterEntry {
        let unbound = HostEntry::read(&entry).filter(|(_, host)| host.peer.is_none());
        let Some((read, host)) = unbound else {
            return entry;
        };
        let before = match &read {
            HostEntry::Ports(ports, _) => self.config.published.get(ports).and_then(|to| to.peer),
            HostEntry::Egress(name, _) => {
                let before = self.config.host_egress.get(name);
                let same = before.filter(|before| before.nickname == host.nickname);
                same.and_then(|before| before.peer)
            }
        };
        read.bound_to(Self::find_host(&host, network).ok().or(before))
    }

    /// Handles `weft peer remove`. On an admin, the peer's entries then move to its successor.
    pub(crate) fn remove_peer(
        &self,
        name: &str,
        removal: Removal,
        peers: &mut Peers,
        now: Instant,
    ) -> Result<Response, Failure> {
        let has_entries = |peer: &PeerName| {
            let mut hosts = self.config.hosts.iter();
            hosts.any(|host| host.peer == Some(*peer))
        };
        let named = name.parse().ok().filter(has_entries);
        let mut departed = peers.network.mesh.departed().map(|(peer, _)| peer);
        let is_gone = named.is_some_and(|named| departed.any(|peer| peer == named));
        drop(departed);

        let mut response = match peers.remove(name, removal, now) {
            // Only its entries are left of that peer.
            Err(Failure::Refused(_)) if is_gone && peers.network.mesh.can_sign() => {
                let peer = RemovedPeer {
                    name: name.to_owned(),
                    nickname: String::new(),
                    locked_out: false,
                };
                let messages = Vec::new();
                Response::Removed { peer, messages }
            }
            result => result?,
        };
        if let Response::Removed { peer, messages } = &mut response
            && let Some(removed) = peer.name.parse().ok().filter(has_entries)
        {
            match Self::release(removed, &peer.nickname, &mut peers.network, now) {
                Ok(lines) => messages.extend(lines),
                Err(error) => messages.push(format!(
                    "its ports and its egress have not moved: {error}; `weft peer remove \
                     {removed}` on an admin moves them"
                )),
            }
        }
        Ok(response)
    }

    /// Moves the entries of a peer that an admin has just removed, and says where to. `nickname`
    /// is the last that it had.
    fn release(
        peer: PeerName,
        nickname: &str,
        network: &mut Network,
        now: Instant,
    ) -> Result<BTreeSet<String>, EntryError> {
        let mut lines = BTreeSet::new();
        let mut entries = Vec::new();
        for (_, read, host) in HostEntry::in_force(&network.mesh) {
            if host.peer != Some(peer) {
                continue;
            }
            let find = |nickname: &str| Self::find_host(&FixedHost::called(nickname), network).ok();
            let successor = find(&host.nickname).or_else(|| find(nickname));
            let listed = host.nickname.escape_debug();
            lines.insert(match successor {
                Some(successor) => format!(
                    "the ports and the egress of {listed} have moved to {} ({successor})",
                    network.nickname(successor)
                ),
                None => format!("the next host called {listed} gets its ports and its egress"),
            });
            entries.push(read.bound_to(successor));
        }
        if !entries.is_empty() {
            network.mesh.set_cluster_entries(entries, now)?;
        }
        Ok(lines)
    }

    /// On an admin, binds each unbound entry to the host that serves it. Returns whether it has
    /// written any.
    pub(super) fn bind_served(&mut self, mesh: &mut Mesh, now: Instant) -> bool {
        if self.is_catching_up || !mesh.startup().stage.has_entries() {
            return false;
        }
        let has_unbound = self.config.hosts.iter().any(|host| host.peer.is_none());
        if !std::mem::take(&mut self.outdated.bindings) || !has_unbound || !mesh.can_sign() {
            return false;
        }
        // The write must not outrank a change that an operator makes on another admin. One of 0.3.0
        // submits unbound entries, so there it would race with the operator's next command.
        let is_in_step = |record: &Record| {
            let version = Software::version_of(record).unwrap_or_default();
            mesh.reaches(record.name) && !version.starts_with("0.3.")
        };
        let mut admins = mesh.records().filter(|record| mesh.is_admin(record.name));
        if !admins.all(is_in_step) {
            return false;
        }
        drop(admins);

        // A write would also end a conflict, which is for the operator to do.
        let unbound = HostEntry::in_force(mesh)
            .filter(|(entry, _, host)| host.peer.is_none() && entry.discarded().next().is_none());
        let bound = unbound.filter_map(|(_, read, host)| {
            let mut serving = self
                .fixed
                .called(&host)
                .filter(|(_, owner)| owner.is_reachable);
            let (peer, _) = serving.next()?;
            serving.next().is_none().then(|| read.bound_to(Some(peer)))
        });
        let bound = Vec::from_iter(bound);
        !bound.is_empty() && mesh.set_cluster_entries(bound, now).is_ok()
    }

    /// Returns the one reachable host that `host` means, or else what is wrong.
    pub(crate) fn find_host(host: &FixedHost, network: &Network) -> Result<PeerName, String> {
        let mesh = &network.mesh;
        let meant = BTreeSet::from_iter(host.records(network).map(|record| record.name));
        let is_up = |peer: &&PeerName| **peer == mesh.name() || mesh.reaches(**peer);
        let shown = format!("{:.64}", host.nickname).escape_debug().to_string();
        match (&Vec::from_iter(meant.iter().filter(is_up))[..], host.peer) {
            ([only], _) => Ok(**only),
            ([], Some(peer)) if meant.is_empty() => {
                Err(format!("{shown} ({peer}) is no longer in the cluster"))
            }
            ([], None) if meant.is_empty() => Err(format!(
                "no host is called {shown}; `weft peer list` has the nicknames"
            )),
            ([], _) => Err(format!("{shown} is unreachable; start its router")),
            (_, _) => Err(format!(
                "several hosts are called {shown}; specify a peer name of `weft peer list`, or \
                 give each its own nickname"
            )),
        }
    }

    /// Says whether a host that stands in for a VIP does its work.
    pub(super) fn fixed_owner_finding(&self, host: &FixedHost, network: &Network) -> Finding {
        let nickname = host.nickname.as_str();
        if self.fixed.forwarder(host, network).is_some() {
            let text = format!("{nickname} forwards for `weft publish` and `weft egress`");
            return Finding::passed("forwarder", text);
        }
        let code = Code::VipWithoutOwner;
        let text = |reason: &str| format!("nothing is forwarded through {nickname}: {reason}");
        let mut meant = self.fixed.called(host);
        let obstacle = meant.find_map(|(_, owner)| owner.entry.obstacle.as_deref());
        let on_that_host = "see `weft status` on that host";
        match (Self::find_host(host, network), obstacle) {
            (Err(reason), _) => {
                Finding::error(code, nickname, text(&reason), missing_host_remedy(host))
            }
            (Ok(_), Some(reason)) => {
                Finding::error(code, nickname, text(&shown(reason)), on_that_host)
            }
            (Ok(_), None) => {
                Finding::warning(code, nickname, text("it has not begun"), on_that_host)
            }
        }
    }
}

/// Says what to do about a host that is unreachable or gone. Only the operator knows whether it
/// will return, so the remedy has no command to run.
fn missing_host_remedy(host: &FixedHost) -> String {
    match host.peer {
        Some(peer) => format!(
            "if it is gone for good, `weft peer remove {peer} --force` on an admin moves its ports \
             and its egress to the next host with its nickname"
        ),
        None => "set up one host with that nickname, or remove what `weft publish` and `weft \
                 egress` list for it"
            .to_owned(),
    }
}
