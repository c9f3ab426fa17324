//! The other routers: who is there, which containers are behind each of them, and how frames get there.
//!
//! ```text
//!  record ──► Carriers: how frames get there ─────────┐
//!         └─► Locations: where each MAC address is ───┴─► Distribution ──► kernel, data half
//!  our containers ──► Endpoints ──► our own record
//! ```

mod distribution;
mod doctor;
mod endpoints;
mod joining;
mod locations;
mod sites;
mod status;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use weft_api::ApiError;
use weft_fastpath::{MacAddr, Remote};
use weft_gossip::{Input, Mesh, PeerName, Record, TransportKind};

use super::Output;
use super::config::Settings;
use super::wishes::Wishes;
use crate::carrier::{self, BadLinks, Carriers, Offer, Peer, Profile, SteadyQuality};
use crate::dataplane::Command;
use crate::facts::{Endpoint, NoFrames};
use crate::ipam::published::Standing;
use crate::sleeve::handshake::Handshakes;
use crate::sleeve::packet::Destination;
use crate::sleeve::route::Source;
use distribution::Distribution;
use endpoints::Endpoints;
use locations::Locations;
pub(super) use status::microseconds;

/// How long a router that has started waits for the news of its peers before it attaches a container without.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// What has changed since [`Network::advance`] was last called.
#[derive(Debug, Default)]
pub(super) struct News {
    /// The peers that are new or gone, have another record, or have become reachable or unreachable.
    pub(super) peers: BTreeSet<PeerName>,
    /// Whether a target may have turned out to be this router, or a peer that has a session already.
    pub(super) targets: bool,
    /// Whether there are new statements about the cluster.
    pub(super) statements: bool,
    /// Whether this router has fetched all that one of its peers knows, for the first time since its start.
    pub(super) caught_up: bool,
}

/// What is known about the other routers, and what they are told about this one.
pub(super) struct Network {
    settings: Arc<Settings>,
    pub(super) mesh: Mesh,
    pub(super) carriers: Carriers,
    handshakes: Handshakes,
    /// Our own address as each peer sees it: from the last session with it, or as the routes of this host say.
    our_addresses: BTreeMap<PeerName, IpAddr>,
    /// The links of this gateway to other sites.
    own_links: BTreeMap<PeerName, SteadyQuality>,
    bad_links: BadLinks,
    locations: Locations,
    endpoints: Endpoints,
    /// The peers that belong to another cluster.
    other_cluster: BTreeSet<PeerName>,
    distribution: Distribution,
    /// The peers that were given at launch.
    launched_with: Vec<String>,
    /// Until when this router waits for what has happened while it was away; `None` when it has heard that.
    catches_up_until: Option<Instant>,
    outputs: VecDeque<Output>,
    news: News,
}

impl Network {
    /// Begins with the peers that the last run has left in the mesh.
    pub(super) fn new(
        settings: Arc<Settings>,
        mesh: Mesh,
        carriers: Carriers,
        handshakes: Handshakes,
        launched_with: Vec<String>,
        now: Instant,
    ) -> Self {
        let is_alone = mesh.records().next().is_none() && mesh.targets().is_empty();
        let mut network = Self {
            catches_up_until: (!is_alone).then_some(now + CATCH_UP_TIMEOUT),
            settings,
            mesh,
            carriers,
            handshakes,
            our_addresses: BTreeMap::new(),
            own_links: BTreeMap::new(),
            bad_links: BadLinks::default(),
            locations: Locations::default(),
            endpoints: Endpoints::default(),
            other_cluster: BTreeSet::new(),
            distribution: Distribution::default(),
            launched_with,
            outputs: VecDeque::new(),
            news: News::default(),
        };
        for peer in network.mesh.records().map(|record| record.name).collect::<Vec<_>>() {
            network.record_changed(peer, now);
        }
        network
    }

    /// Finds out which address of ours each peer sees, until a session shows it.
    pub(super) fn find_own_addresses(&mut self, towards: impl Fn(IpAddr) -> Option<IpAddr>, now: Instant) {
        let address = |peer: PeerName| self.carriers.peer(peer)?.profile().address;
        let peers = self.mesh.records().map(|record| record.name);
        let ours = peers.filter_map(|peer| Some((peer, towards(address(peer)?)?)));
        for (peer, own) in ours.collect::<Vec<_>>() {
            self.our_addresses.entry(peer).or_insert(own);
            self.record_changed(peer, now);
        }
    }

    /// Handles an event of a connection.
    pub(super) fn handle_transport(&mut self, input: Input, now: Instant) {
        let before = self.mesh.counters().ourselves;
        self.mesh.handle_input(input, now);
        let standing = self.mesh.own_record().facts.get::<Standing>(&());
        let awaits_targets = standing.is_some_and(|standing| !standing.awaited.is_empty());
        self.news.targets |= awaits_targets || self.mesh.counters().ourselves != before;
    }

    /// Handles a handshake message of sleeve; returns false if it is refused. Only peers whose record is known are answered.
    pub(super) fn handle_handshake(&mut self, reply_to: Destination, bytes: &[u8], now: Instant) -> bool {
        let mesh = &self.mesh;
        let known =
            |key: &[u8; 32]| mesh.records().find(|record| record.noise_key == *key).map(|record| record.name);
        let result = self.handshakes.handle_message(reply_to, bytes, &known, now);
        if let Err(error) = &result {
            tracing::debug!(%error, ?reply_to, "sleeve handshake refused");
        }
        result.is_ok()
    }

    /// The data half has frames for a peer and no keys.
    pub(super) fn keys_wanted(&mut self, peer: PeerName, now: Instant) {
        if let Some(record) = self.mesh.record(peer) {
            self.handshakes.want(peer, record.noise_key, self.carriers.paths(peer), now);
        }
    }

    pub(super) fn handle_timeout(&mut self, now: Instant) {
        self.mesh.note_delay(self.poll_timeout().unwrap_or(now), now);
        self.mesh.handle_timeout(now);
        self.carriers.handle_timeout(now);
        self.handshakes.set_incarnation(self.mesh.own_record().incarnation);
        self.handshakes.set_patience(self.mesh.patience(now));
        self.handshakes.handle_timeout(now);
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let parts = [self.mesh.poll_timeout(), self.carriers.poll_timeout(), self.handshakes.poll_timeout()];
        parts.into_iter().chain([self.catches_up_until]).flatten().min()
    }

    /// Passes on what the parts have to say to each other, and adds what the daemon has to do to `outputs`.
    pub(super) fn advance(&mut self, outputs: &mut VecDeque<Output>, now: Instant) -> News {
        self.catches_up_until.take_if(|until| *until <= now);
        loop {
            if let Some(output) = self.mesh.poll_output() {
                self.handle_mesh_output(output, now);
            } else if let Some(output) = self.carriers.poll_output() {
                self.handle_carrier_output(output, now);
            } else if let Some(command) = self.handshakes.poll_output() {
                self.outputs.push_back(Output::Data(command));
            } else {
                outputs.append(&mut self.outputs);
                return std::mem::take(&mut self.news);
            }
        }
    }

    fn handle_mesh_output(&mut self, output: weft_gossip::Output, now: Instant) {
        use weft_gossip::Output as Mesh;
        match output {
            Mesh::Dial { .. } | Mesh::Send { .. } | Mesh::Close { .. } => {
                self.outputs.push_back(Output::Transport(output));
            }
            Mesh::Established { peer, transport, remote, local, outbound } => {
                // Frames take the same way as QUIC, through whatever NAT is in between.
                let is_quic = transport == TransportKind::Quic;
                self.distribution.set_quic_port(peer, is_quic.then_some(remote.port()));
                if self.settings.gateway {
                    let source = local.filter(|_| is_quic).map(|local| {
                        if outbound { Source::Port(local.port()) } else { Source::Address(local.ip()) }
                    });
                    self.outputs.push_back(Output::Data(Command::Source { peer, source }));
                }
                tracing::info!(%peer, nickname = self.nickname(peer), %remote, "session established");
                self.our_addresses.extend(local.map(|local| (peer, local.ip())));
                self.record_changed(peer, now);
            }
            Mesh::Lost { peer, reason } => {
                tracing::warn!(%peer, nickname = self.nickname(peer), reason, "session lost");
            }
            Mesh::RecordChanged { peer } => self.record_changed(peer, now),
            Mesh::ReachabilityChanged { peer } => self.reachability_changed(peer, now),
            Mesh::Removed { peer } => self.removed(peer, now),
            Mesh::StatementsChanged => self.news.statements = true,
            Mesh::CaughtUp => (self.news.caught_up, self.catches_up_until) = (true, None),
            Mesh::Refused { remote, reason } => tracing::warn!(%remote, reason, "connection refused"),
            Mesh::Unreached { target, reason } => {
                tracing::warn!(%target, reason, "cannot connect to a peer; the router keeps trying");
            }
        }
    }

    fn handle_carrier_output(&mut self, output: carrier::Output, now: Instant) {
        use carrier::Output as Carriers;
        match output {
            Carriers::Probe { peer, size, way } => {
                let mac = MacAddr::vxlan_of(peer.as_u64());
                self.outputs.push_back(Output::Probe { mac, size, way });
            }
            Carriers::Data(command) => {
                if let Command::EndSession { peer } = command {
                    self.handshakes.forget(peer);
                }
                self.outputs.push_back(Output::Data(command));
            }
            Carriers::FindRelays { peer } => {
                // Frames do not arrive: perhaps the whole host is silent, which its session would notice late.
                self.mesh.verify(peer, now);
                let patience = self.mesh.patience(now);
                if !self.carriers.peer(peer).is_some_and(|known| known.may_be_late(patience, now)) {
                    self.find_paths(peer, now);
                }
            }
            Carriers::Changed { peer } => {
                if self.carriers.peer(peer).is_some_and(Peer::may_be_gone) {
                    self.mesh.verify(peer, now);
                }
                self.distribution.mark_changed(peer);
                self.mesh.set_all(self.carriers.relayed().into_iter().map(|peer| (peer, NoFrames)), now);
            }
            Carriers::OfferChanged => self.mesh.set(&(), Some(&self.carriers.offer()), now),
        }
    }

    fn find_paths(&mut self, peer: PeerName, now: Instant) {
        self.carriers.find_relays(peer, |avoid| self.bad_links.paths(&self.mesh, peer, avoid), now);
        self.handshakes.set_paths(peer, self.carriers.paths(peer), now);
    }

    /// Handles a new record of a peer, or a new session with it.
    fn record_changed(&mut self, name: PeerName, now: Instant) {
        let Some(record) = self.mesh.record(name) else { return };
        let claims = record.facts.all().map(|(mac, endpoint)| (mac, endpoints::claim(&endpoint))).collect();
        let is_gateway = record.gateway.is_some();
        if let Some(profile) = self.profile(record) {
            self.carriers.set_peer(name, profile, now);
        }
        if is_gateway {
            self.judge_links(now);
        }
        self.distribution.mark_changed(name);
        self.locate(name, claims, now);
        self.news.peers.insert(name);
    }

    /// Says where a peer is and what it offers; `None` for a peer of our site without any address.
    fn profile(&self, record: &Record) -> Option<Profile> {
        let other_site = record.site != self.settings.site;
        let stated: Vec<IpAddr> = record.addresses().iter().map(SocketAddr::ip).collect();
        let in_session = self.mesh.session_address(record.name).map(|address| address.ip().to_canonical());
        let before = self.carriers.peer(record.name).map(Peer::profile);
        let before =
            before.filter(|before| before.other_site == other_site).and_then(|before| before.address);
        let address = if !other_site {
            Some(in_session.or(before.filter(|before| stated.contains(before))).or(stated.first().copied())?)
        } else if record.gateway.is_some() && self.settings.gateway {
            in_session.or(before) // The addresses in its record may belong to somebody else in this site.
        } else {
            None
        };
        Some(Profile {
            address,
            other_site,
            other_cluster: self.other_cluster.contains(&record.name),
            confirmed: address.is_some_and(|address| stated.contains(&address)),
            our_address: self.our_addresses.get(&record.name).copied(),
            offer: record.facts.get::<Offer>(&()),
        })
    }

    /// Forgets a peer that was removed from the cluster.
    fn removed(&mut self, peer: PeerName, now: Instant) {
        tracing::info!(%peer, "peer removed");
        self.carriers.remove_peer(peer);
        self.forget_links(peer, now);
        self.our_addresses.remove(&peer);
        self.distribution.set_quic_port(peer, None);
        self.distribution.mark_changed(peer);
        self.locate(peer, BTreeMap::new(), now);
        self.news.peers.insert(peer);
    }

    /// Updates which peer each address is behind. Addresses that were learned here may turn out to be elsewhere.
    fn locate(&mut self, name: PeerName, claims: BTreeMap<MacAddr, locations::Claim>, now: Instant) {
        let me = self.settings.me;
        let affected = self.locations.replace(name, claims);
        for peer in &affected {
            self.distribution.mark_changed(*peer);
        }
        if name != me && affected.contains(&me) {
            self.endpoints.drop_moved_away(&self.locations, me);
            self.update_endpoints(now);
        }
    }

    /// Announces the addresses of our containers and of the host itself, if they have changed.
    pub(super) fn announce(&mut self, attached: BTreeMap<MacAddr, BTreeSet<IpAddr>>, now: Instant) {
        self.endpoints.attached = attached;
        self.distribution.mark_changed(self.settings.me);
        self.update_endpoints(now);
    }

    /// The bridge has learned a MAC address on a local port, or has forgotten it.
    pub(super) fn learned(&mut self, mac: MacAddr, there: bool, now: Instant) {
        let learned = &mut self.endpoints.learned;
        let is_change = if there { learned.insert(mac) } else { learned.remove(&mac) };
        if is_change {
            self.update_endpoints(now);
        }
    }

    fn update_endpoints(&mut self, now: Instant) {
        let me = self.settings.me;
        let all = self.endpoints.announce(&self.mesh.own_record().facts, me, &self.locations, now);
        self.locate(me, all.iter().map(|(mac, endpoint)| (*mac, endpoints::claim(endpoint))).collect(), now);
        self.mesh.set_all(all, now);
    }

    /// Tells the kernel and the data half about all peers that have changed, and returns these. This router may be among them.
    pub(super) fn distribute(
        &mut self,
        wishes: &mut Wishes,
        outputs: &mut VecDeque<Output>,
    ) -> BTreeSet<PeerName> {
        self.distribution.flush(&self.mesh, &self.carriers, &self.locations, wishes, outputs)
    }

    /// These peers belong to another cluster: no frames are exchanged with them.
    pub(super) fn set_other_cluster(&mut self, peers: BTreeSet<PeerName>, now: Instant) {
        let before = std::mem::replace(&mut self.other_cluster, peers);
        for peer in &before ^ &self.other_cluster {
            if !before.contains(&peer) {
                tracing::warn!(
                    nickname = self.nickname(peer),
                    "no frames are exchanged with another cluster; see `weft status`"
                );
            }
            self.record_changed(peer, now);
        }
    }

    /// Returns what the kernel must know of every peer.
    pub(super) fn remotes(&self) -> BTreeMap<PeerName, Remote> {
        let remote = |name| Distribution::remote(name, &self.mesh, &self.carriers, &self.locations);
        self.mesh.records().filter_map(|record| Some((record.name, remote(record.name)?))).collect()
    }

    /// Returns what the router that a MAC address is behind has announced about it; `None` if it is behind another one.
    pub(super) fn endpoint(&self, peer: PeerName, mac: MacAddr) -> Option<Endpoint> {
        let endpoint = self.mesh.facts(peer)?.get(&mac);
        endpoint.filter(|_| self.locations.owner(mac) == Some(peer))
    }

    /// Returns every MAC address behind this host, and then those behind the other peers.
    pub(super) fn all_endpoints(&self) -> impl Iterator<Item = (PeerName, MacAddr, Endpoint)> {
        [self.mesh.own_record()].into_iter().chain(self.mesh.records()).flat_map(|record| {
            let known = |mac: MacAddr| Some((record.name, mac, record.facts.get(&mac)?));
            self.locations.behind(record.name).filter_map(known)
        })
    }

    /// Returns the addresses that this host and another one announce in turn.
    pub(super) fn flapping(&self) -> impl Iterator<Item = MacAddr> + '_ {
        self.endpoints.flapping()
    }

    /// Whether a peer belongs to another cluster, so that no frames are exchanged with it.
    pub(super) fn is_other_cluster(&self, peer: PeerName) -> bool {
        self.other_cluster.contains(&peer)
    }

    /// Whether this router has just started, and may soon hear what its peers have stated meanwhile.
    pub(super) fn may_miss_news(&self) -> bool {
        self.catches_up_until.is_some()
    }

    /// Whether frames get to a peer without any router.
    pub(super) fn is_reached_by_kernel(&self, peer: PeerName) -> bool {
        let carrier = self.carriers.peer(peer).and_then(|peer| peer.choice().carrier.as_ref());
        matches!(carrier, Some(carrier::Carrier::Direct | carrier::Carrier::Fastpath))
    }

    /// Returns the peers that can be reached.
    pub(super) fn reachable(&self) -> impl Iterator<Item = PeerName> + '_ {
        self.mesh.records().map(|record| record.name).filter(|peer| self.mesh.reaches(*peer))
    }

    /// Returns what people call a router.
    pub(super) fn nickname(&self, peer: PeerName) -> String {
        if peer == self.settings.me {
            return self.settings.nickname.clone();
        }
        self.mesh.record(peer).map_or_else(|| peer.to_string(), |record| record.nickname.clone())
    }

    /// Finds a peer by name or nickname among the known peers and these others.
    pub(super) fn resolve(
        &self,
        name: &str,
        others: impl Iterator<Item = PeerName>,
    ) -> Result<PeerName, ApiError> {
        let known: BTreeSet<PeerName> = self.mesh.records().map(|record| record.name).chain(others).collect();
        let called =
            |peer: &&PeerName| self.mesh.record(**peer).is_some_and(|record| record.nickname == name);
        let named: Vec<PeerName> = known.iter().filter(called).copied().collect();
        match named.as_slice() {
            [peer] => return Ok(*peer),
            [] => {}
            [_, _, ..] => {
                // A host that was installed again keeps its nickname. The peer that no longer answers is meant.
                let mut dead = named.iter().filter(|name| !self.mesh.reaches(**name));
                if let (Some(peer), None) = (dead.next(), dead.next()) {
                    return Ok(*peer);
                }
                let names = named.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
                return Err(ApiError::failed(format!(
                    "several peers are called {name}: name one of {names}"
                )));
            }
        }
        let parsed = name.parse::<PeerName>().ok();
        parsed
            .filter(|wanted| known.contains(wanted))
            .ok_or_else(|| ApiError::failed(format!("no peer is called {name}")))
    }

    /// Returns the peers that were given at launch.
    pub(super) fn launched_with(&self) -> &[String] {
        &self.launched_with
    }

    /// Returns the reachable peers with another IPv6 prefix, and the address that shows it. A prefix is not announced: it can be
    /// seen from any address that is.
    pub(super) fn other_prefixes(&self) -> Vec<String> {
        let reachable = self.mesh.records().filter(|record| self.mesh.reaches(record.name));
        reachable.filter_map(|record| self.other_prefix(record)).collect()
    }

    fn other_prefix(&self, record: &Record) -> Option<String> {
        let range = self.settings.range?;
        let given_out = |address: &IpAddr| match address {
            IpAddr::V4(four) => Some(*four).filter(|four| range.contains(four)),
            IpAddr::V6(_) => None,
        };
        let (four, there) = record.facts.all::<Endpoint>().find_map(|(_, endpoint)| {
            let all = &endpoint.addresses;
            Some((all.iter().find_map(given_out)?, all.iter().copied().find(IpAddr::is_ipv6)))
        })?;
        let here = self.settings.ipv6.and_then(|ipv6| ipv6.of(four.into())).map(|net| IpAddr::V6(net.addr()));
        let word = |six: Option<IpAddr>| six.map_or_else(|| "none".to_owned(), |six| six.to_string());
        (there != here).then(|| {
            let (there, here) = (word(there), word(here));
            format!("{}: the IPv6 address of {four} is {there} there, but {here} here", record.nickname)
        })
    }
}
