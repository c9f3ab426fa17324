//! The overlay as seen from this router: its peers, the endpoints behind each, and the datapath to each.
//!
//! ```text
//!  record ─┬─► Profiles ──► datapath selection ─────────────┬─► distribute ──► data plane, then kernel
//!          └─► Arbiter ──► Locations: each MAC's owner ─────┘
//!  local containers ──► Endpoints ──► our own record
//! ```
//!
//! [`Network`] routes events between these parts. `network/status.rs` and `network/doctor.rs` present them to users.

pub(crate) mod doctor;
mod endpoints;
pub(crate) mod joining;
mod locations;
pub(crate) mod naming;
mod secrets;
pub(crate) mod status;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Instant;

use weft_fastpath::{MacAddr, Remote, Uplink};
use weft_gossip::{CatchUp, ClusterId, Connected, Input, Mesh, PeerName, Record};
use weft_ipam::arbiter::{Arbiter, Lease, LeaseList, Lessee};
use weft_ipam::published::AllocatorSummary;
use weft_sleeve::dataplane::Command;
use weft_sleeve::handshake::{Handshakes, KnownPeer};
use weft_sleeve::packet::Destination;
use weft_sleeve::path::{Path, PathState};

use super::Output;
use super::datapath::{self, DatapathOutput, Datapaths, Peer, Profiles, SiteLinks};
use super::entries::{Endpoint, RelayedPeer, VxlanSource};
use crate::config::Settings;
use crate::reconcile::UpdateTracker;
use endpoints::Endpoints;
use joining::Joining;
use locations::{Locations, claims};

/// What has changed since [`Network::advance`] was last called.
#[derive(Debug, Default)]
pub(crate) struct ClusterChanges {
    /// The peers that were added or removed, updated their record, or became reachable or unreachable.
    pub(crate) peers: BTreeSet<PeerName>,
    /// Whether the state of a dial target may have changed, for example because it turned out to be this router itself
    /// or an already connected peer.
    pub(crate) targets: bool,
    /// Whether this router has founded or joined a cluster.
    pub(crate) joined: bool,
    /// Whether the cluster entries have changed.
    pub(crate) cluster_entries: bool,
    /// The leases of a run of this router that its state file does not know.
    pub(crate) former_leases: Option<LeaseList>,
    /// The addresses that were in use on the hosts that have just been removed.
    pub(crate) abandoned: Vec<Ipv4Addr>,
}

/// The state of the other routers, and the record that this router gossips to them.
pub(crate) struct Network {
    settings: Arc<Settings>,
    pub(crate) mesh: Mesh,
    pub(crate) joining: Joining,
    profiles: Profiles,
    pub(crate) datapaths: Datapaths,
    site_links: SiteLinks,
    handshakes: Handshakes,
    arbiter: Arbiter,
    /// The duplicate addresses whose winners the local containers have been told of.
    settled: BTreeMap<Ipv4Addr, MacAddr>,
    locations: Locations,
    endpoints: Endpoints,
    cluster_changes: ClusterChanges,
    /// The peers that may have changed since [`Network::distribute`] was last called.
    changed: BTreeSet<PeerName>,
    outputs: VecDeque<Output>,
}

impl Network {
    /// Creates the network with the peers that the mesh has restored from the previous run.
    pub(crate) fn new(
        settings: Arc<Settings>,
        mesh: Mesh,
        datapaths: Datapaths,
        handshakes: Handshakes,
        launched_with: Vec<String>,
        now: Instant,
    ) -> Self {
        let mut network = Self {
            joining: Joining { launched_with },
            profiles: Profiles::new(settings.site.clone(), settings.gateway),
            site_links: SiteLinks::new(settings.site.clone()),
            settings,
            mesh,
            datapaths,
            handshakes,
            arbiter: Arbiter::default(),
            settled: BTreeMap::new(),
            locations: Locations::default(),
            endpoints: Endpoints::default(),
            cluster_changes: ClusterChanges::default(),
            changed: BTreeSet::new(),
            outputs: VecDeque::new(),
        };
        for peer in network.mesh.records().map(|record| record.name).collect::<Vec<_>>() {
            network.record_changed(peer, now);
        }
        network
    }

    /// Looks up this host's source address for reaching each peer, before there are sessions.
    pub(crate) fn find_own_addresses(&mut self, towards: impl Fn(IpAddr) -> Option<IpAddr>, now: Instant) {
        let peers = self.mesh.records().map(|record| record.name);
        let sources = peers.filter_map(|peer| Some((peer, towards(self.address(peer)?)?)));
        for (peer, source) in sources.collect::<Vec<_>>() {
            self.handle_route(peer, source, now);
        }
    }

    fn address(&self, peer: PeerName) -> Option<IpAddr> {
        self.datapaths.peer(peer)?.profile().address
    }

    /// Requests the route to a peer of this site. Between sites, QUIC decides on the source address.
    fn find_route(&mut self, peer: PeerName) {
        let address = self.address(peer).filter(|_| !self.is_in_other_site(peer));
        self.outputs.extend(address.map(|address| Output::FindRoute { peer, address }));
    }

    /// Handles the source address of the route to a peer, which may know this host by another address. Sleeve then
    /// sends from that other address. VXLAN cannot, so the peer is told which source to accept. Returns whether the
    /// source has changed.
    pub(crate) fn handle_route(&mut self, peer: PeerName, source: IpAddr, now: Instant) -> bool {
        let advertised = || Some(self.mesh.own_record().addresses().first()?.ip());
        let differs =
            self.profiles.session_address(peer).or_else(advertised).is_some_and(|known| known != source);
        self.mesh.set(&peer, differs.then_some(&VxlanSource(source)), now);
        if self.profiles.take_dialled(peer) && differs {
            // The dialled address may be a VIP that moves to another host.
            self.mesh.advertise(source, now);
        }
        let has_changed = self.profiles.note_route(peer, source);
        if has_changed {
            self.pin_sleeve_source(peer);
            self.record_changed(peer, now);
        }
        has_changed
    }

    fn pin_sleeve_source(&mut self, peer: PeerName) {
        let source = self.profiles.sleeve_source(peer);
        self.outputs.push_back(Output::Data(Command::Source { peer, source }));
    }

    /// Handles a transport event.
    pub(crate) fn handle_transport(&mut self, input: Input, now: Instant) {
        let before = self.mesh.counters().ourselves;
        self.mesh.handle_input(input, now);
        // Ring bootstrap waits for dial targets to answer. Meanwhile, notify the allocator of every transport event.
        let summary = self.mesh.own_record().entries.get::<AllocatorSummary>(&());
        let awaits_targets = summary.is_some_and(|summary| !summary.awaited.is_empty());
        self.cluster_changes.targets |= awaits_targets || self.mesh.counters().ourselves != before;
    }

    /// Handles a sleeve handshake message, and returns false if it is rejected. Only known peers get a reply.
    pub(crate) fn handle_handshake(&mut self, reply_to: Destination, bytes: &[u8], now: Instant) -> bool {
        let mesh = &self.mesh;
        let known = |key: &[u8; 32]| {
            let record =
                mesh.records().find(|record| record.noise_key == *key && !mesh.is_refused_as_clone())?;
            Some(KnownPeer { name: record.name, boot: mesh.reaches(record.name).then_some(record.boot) })
        };
        let result = self.handshakes.handle_message(reply_to, bytes, &known, now);
        if let Err(error) = &result {
            tracing::debug!(%error, ?reply_to, "sleeve handshake rejected");
        }
        result.is_ok()
    }

    /// Starts a sleeve handshake with a peer whose session has no keys or is due for rekeying.
    pub(crate) fn keys_wanted(&mut self, peer: PeerName, now: Instant) {
        if let Some(record) = self.mesh.record(peer).filter(|_| !self.mesh.is_refused_as_clone()) {
            self.handshakes.want(peer, record.noise_key, self.datapaths.paths(peer), now);
        }
    }

    /// Handles a path measurement from the data plane. A gateway also publishes the quality of its inter-site links.
    pub(crate) fn handle_path(&mut self, peer: PeerName, path: Path, state: PathState, now: Instant) {
        self.datapaths.handle_path(peer, path, state, now);
        let PathState::Up { rtt, loss, .. } = state else { return };
        let is_site_link = path.is_direct() && self.is_in_other_site(peer);
        if is_site_link && self.site_links.publish(peer, rtt, loss, &mut self.mesh, now) {
            self.regrade_links(now);
        }
    }

    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        self.mesh.note_delay(self.poll_timeout().unwrap_or(now), now);
        self.mesh.handle_timeout(now);
        self.datapaths.handle_timeout(now);
        self.handshakes.set_incarnation(self.mesh.own_record().incarnation);
        self.handshakes.set_min_timeout(self.mesh.extra_timeout(now));
        self.handshakes.handle_timeout(now);
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let parts = [self.mesh.poll_timeout(), self.datapaths.poll_timeout(), self.handshakes.poll_timeout()];
        parts.into_iter().flatten().min()
    }

    /// Routes pending outputs between the mesh, the datapath selector and the handshakes. Returns what has changed.
    pub(crate) fn advance(&mut self, now: Instant) -> ClusterChanges {
        // After the first sync, another record under our name can only come from a clone.
        let former =
            self.mesh.take_former_entries().filter(|_| self.mesh.startup().catch_up != CatchUp::Done);
        self.cluster_changes.former_leases = former.map(|entries| entries.all().collect());
        loop {
            while let Some(output) = self.mesh.poll_output() {
                self.follow_mesh(output, now);
            }
            let Some(output) = self.datapaths.poll_output() else { break };
            self.follow_datapaths(output, now);
        }
        self.outputs.extend(std::iter::from_fn(|| self.handshakes.poll_output()).map(Output::Data));
        std::mem::take(&mut self.cluster_changes)
    }

    /// Returns the next effect that [`Self::advance`] or [`Self::distribute`] has queued.
    pub(crate) fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// Handles the router's new cluster ID, which may put known peers into another cluster.
    fn joined(&mut self, id: ClusterId, now: Instant) {
        tracing::info!(%id, "the router is now a member of a cluster");
        self.cluster_changes.joined = true;
        for peer in self.mesh.records().map(|record| record.name).collect::<Vec<_>>() {
            self.record_changed(peer, now);
        }
    }

    fn follow_mesh(&mut self, output: weft_gossip::Output, now: Instant) {
        use weft_gossip::Output as Mesh;
        match output {
            Mesh::Dial { .. } | Mesh::Send { .. } | Mesh::Close { .. } => {
                self.outputs.push_back(Output::Transport(output));
            }
            Mesh::Established { peer, connected, outbound } => {
                self.established(peer, connected, outbound, now);
            }
            // A planned restart is no cause for alarm. A target that stays away gets its own warning.
            Mesh::Lost { peer, reason, is_orderly: true } => {
                tracing::info!(%peer, nickname = self.nickname(peer), reason, "session lost");
            }
            Mesh::Lost { peer, reason, is_orderly: false } => {
                tracing::warn!(%peer, nickname = self.nickname(peer), reason, "session lost");
            }
            Mesh::RecordChanged { peer } => self.record_changed(peer, now),
            Mesh::ReachabilityChanged { peer } => self.reachability_changed(peer, now),
            Mesh::Removed { peer, nickname } => self.removed(peer, nickname.as_deref(), now),
            Mesh::ClusterEntriesChanged => self.cluster_changes.cluster_entries = true,
            Mesh::Joined { cluster } => self.joined(cluster, now),
            Mesh::Refused { remote, reason } => {
                tracing::warn!(%remote, reason, "connection refused");
                if self.mesh.is_refused_as_clone() {
                    self.mesh.records().for_each(|record| self.handshakes.forget(record.name));
                }
            }
            Mesh::TargetUnreachable { target, reason } => {
                tracing::warn!(%target, reason, "cannot connect to a peer; the router keeps trying");
            }
        }
    }

    fn follow_datapaths(&mut self, output: DatapathOutput, now: Instant) {
        match output {
            DatapathOutput::Probe { mac, size, datapath } => {
                self.outputs.push_back(Output::Probe { mac, size, datapath })
            }
            DatapathOutput::Data(command) => self.outputs.push_back(Output::Data(command)),
            DatapathOutput::SleeveEnded { peer } => {
                self.handshakes.forget(peer);
                self.outputs.push_back(Output::Data(Command::EndSession { peer }));
            }
            DatapathOutput::Changed { peer } => self.datapath_changed(peer, now),
            DatapathOutput::FindRelays { peer } => self.look_for_relays(peer, now),
            DatapathOutput::FindRoute { peer } => self.find_route(peer),
            DatapathOutput::OfferChanged => self.mesh.set(&(), Some(&self.datapaths.offer()), now),
        }
    }

    /// Handles a change in the datapath choice for a peer, and updates the list of relayed peers in our record.
    fn datapath_changed(&mut self, peer: PeerName, now: Instant) {
        if self.datapaths.peer(peer).is_some_and(Peer::may_be_gone) {
            self.mesh.verify(peer, now);
        }
        self.changed.insert(peer);
        self.mesh.set_all(self.datapaths.relayed().into_iter().map(|peer| (peer, RelayedPeer)), now);
    }

    /// Handles a new session.
    fn established(&mut self, peer: PeerName, connected: Connected, outbound: bool, now: Instant) {
        tracing::info!(%peer, nickname = self.nickname(peer), remote = %connected.remote, "session established");
        self.profiles.note_session(peer, connected, outbound);
        self.pin_sleeve_source(peer);
        self.record_changed(peer, now);
        self.find_route(peer);
    }

    /// Handles a new record of a peer, or a new session with it.
    fn record_changed(&mut self, name: PeerName, now: Instant) {
        let Some(record) = self.mesh.record(name) else { return };
        let before = self.datapaths.peer(name).map(Peer::profile);
        if let Some(profile) = self.profiles.of(record, &self.mesh, before) {
            if profile.other_secret && before.is_some_and(|before| !before.other_secret) {
                self.datapaths.remove_peer(name); // Discards the keys of the sleeve session at once.
            }
            self.datapaths.set_peer(name, profile, now);
        }
        if record.gateway.is_some() {
            self.regrade_links(now);
        }
        self.arbitrate(name, now);
        self.changed.insert(name);
        self.cluster_changes.peers.insert(name);
    }

    /// Passes the leases in a router's record to the arbiter, and locates the endpoints that its verdicts concern.
    fn arbitrate(&mut self, peer: PeerName, now: Instant) {
        let entries = self.mesh.record_entries(peer).filter(|_| !self.is_other_cluster(peer));
        let leases = entries.map(|entries| entries.all().collect()).unwrap_or_default();
        for concerned in self.arbiter.set(peer, self.is_heard(peer), leases).into_iter().chain([peer]) {
            self.locate(concerned, now);
        }
    }

    fn is_heard(&self, peer: PeerName) -> bool {
        peer == self.settings.me || self.mesh.reaches(peer)
    }

    /// Reads the MAC addresses that `peer` claims, and queues every peer that gains or loses an address for
    /// [`Self::distribute`]. Also forgets locally learned MAC addresses that have moved to another peer.
    fn locate(&mut self, peer: PeerName, now: Instant) {
        let endpoints = self.mesh.record_entries(peer).into_iter().flat_map(|entries| entries.all());
        let affected =
            self.locations.replace(peer, claims(peer, self.is_heard(peer), endpoints, &self.arbiter));
        if affected.contains(&self.settings.me) {
            self.endpoints.drop_moved_away(&self.locations, self.settings.me);
            self.update_endpoints(now);
        }
        self.changed.extend(affected);
    }

    /// Applies pending peer changes to the data plane and the desired kernel state. Returns the changed peers, possibly
    /// including this router. The data plane is updated first, so it is usually ready when the kernel sends it frames.
    pub(crate) fn distribute(&mut self, updates: &mut UpdateTracker) -> BTreeSet<PeerName> {
        let (changed, me) = (std::mem::take(&mut self.changed), self.settings.me);
        for peer in changed.iter().copied().filter(|peer| *peer != me) {
            let remote = self.remote(peer);
            if self.datapaths.peer(peer).is_some_and(Peer::has_sleeve) {
                self.outputs.push_back(Output::Data(endpoints_command(peer, remote.as_ref())));
            }
            updates.change_remote(peer, remote);
        }
        if !changed.is_empty() {
            self.announce_winners(updates);
        }
        changed
    }

    /// Announces the MAC address that keeps a duplicate address, once the loser has yielded. The local containers may
    /// have cached that of the loser.
    fn announce_winners(&mut self, updates: &mut UpdateTracker) {
        let winner = |address: Ipv4Addr| {
            self.arbiter.claims(address).find(|claim| claim.lease.has_yielded)?;
            let mut endpoints = self.mesh.record_entries(self.arbiter.winner(address)?)?.all::<Endpoint>();
            let (mac, _) = endpoints.find(|(_, endpoint)| endpoint.addresses.contains(&address.into()))?;
            Some((address, mac))
        };
        let settled: BTreeMap<_, _> = self.arbiter.contested().filter_map(winner).collect();
        for (address, mac) in settled.iter().filter(|(address, mac)| self.settled.get(address) != Some(mac)) {
            updates.announce_neighbour(*address, *mac);
        }
        self.settled = settled;
    }

    /// Returns the desired kernel state for a peer; `None` if the peer is gone or belongs to another cluster.
    fn remote(&self, peer: PeerName) -> Option<Remote> {
        let entries = &self.mesh.record(peer)?.entries;
        let pinned = |mac| entries.get::<Endpoint>(&mac).filter(|endpoint| endpoint.is_pinned);
        let addresses = |mac| (mac, pinned(mac).unwrap_or_default().addresses);
        self.datapaths.peer(peer)?.remote(self.locations.behind(peer).map(addresses).collect())
    }

    /// Returns the desired kernel state for every peer.
    pub(crate) fn remotes(&self) -> BTreeMap<PeerName, Remote> {
        self.mesh.records().filter_map(|record| Some((record.name, self.remote(record.name)?))).collect()
    }

    /// Searches for relays to a peer. Also starts a liveness check, because the gossip session is slow to detect a dead
    /// host.
    fn look_for_relays(&mut self, peer: PeerName, now: Instant) {
        self.mesh.verify(peer, now);
        self.find_route(peer);
        let extra_timeout = self.mesh.extra_timeout(now);
        if !self.datapaths.peer(peer).is_some_and(|known| known.may_be_late(extra_timeout, now)) {
            self.find_paths(peer, now);
        }
    }

    fn find_paths(&mut self, peer: PeerName, now: Instant) {
        self.datapaths.find_relays(peer, |avoid| self.site_links.bad.paths(&self.mesh, peer, avoid), now);
        self.handshakes.set_paths(peer, self.datapaths.paths(peer), now);
    }

    /// Re-grades the inter-site links. If the set of bad links changed, re-selects the paths to all other sites.
    /// Otherwise it does so for the peers behind our own bad links, because a detour may have become possible.
    fn regrade_links(&mut self, now: Instant) {
        let has_changed = self.site_links.regrade(&self.mesh);
        let elsewhere = self.mesh.records().filter(|record| record.site != self.settings.site);
        let is_affected =
            |peer: &PeerName| has_changed || self.site_links.bad.contains(self.settings.me, *peer);
        for peer in elsewhere.map(|record| record.name).filter(is_affected).collect::<Vec<_>>() {
            self.find_paths(peer, now);
        }
    }

    /// Handles a peer becoming reachable or unreachable. A peer in another site is probed at once, because heartbeats
    /// on inter-site paths are infrequent.
    fn reachability_changed(&mut self, peer: PeerName, now: Instant) {
        if self.mesh.record(peer).is_some_and(|record| record.gateway.is_some()) {
            self.regrade_links(now);
        }
        if self.is_in_other_site(peer) && self.mesh.reaches(peer) {
            self.datapaths.handle_return(peer, now);
            self.handshakes.reset_backoff(peer, now);
        } else if self.is_in_other_site(peer) {
            self.outputs.push_back(Output::Data(Command::Ping { peer }));
        }
        self.arbitrate(peer, now);
        self.cluster_changes.peers.insert(peer);
    }

    /// Forgets a peer that was removed from the cluster.
    fn removed(&mut self, peer: PeerName, nickname: Option<&str>, now: Instant) {
        tracing::info!(%peer, nickname, "peer removed");
        self.datapaths.remove_peer(peer);
        self.site_links.forget(peer, &mut self.mesh, now);
        self.regrade_links(now);
        self.profiles.forget(peer);
        self.mesh.set::<VxlanSource>(&peer, None, now);
        // A router that leaves by itself disconnects its containers.
        if !self.mesh.has_left_by_itself(peer) {
            self.cluster_changes.abandoned.extend(self.arbiter.listed_by(peer));
        }
        self.arbitrate(peer, now);
        self.changed.insert(peer);
        self.cluster_changes.peers.insert(peer);
    }

    /// Announces the addresses of our containers and of the host itself, if they have changed.
    pub(crate) fn announce(&mut self, attached: BTreeMap<MacAddr, Endpoint>, now: Instant) {
        self.endpoints.attached = attached;
        self.changed.insert(self.settings.me);
        self.update_endpoints(now);
    }

    /// Lists the addresses in use on this host in our record.
    pub(crate) fn set_leases(&mut self, leases: LeaseList, now: Instant) {
        // The kernel has no trace of an external lease, so only the peers can restore it if the state is lost.
        let listed = &self.mesh.own_record().entries;
        let mut external = leases.iter().filter(|(_, lease)| matches!(lease.lessee, Lessee::External(_)));
        if external.any(|(address, _)| listed.get::<Lease>(address).is_none()) {
            self.mesh.expedite_record(now);
        }
        self.mesh.set_all(leases, now);
        self.arbitrate(self.settings.me, now);
    }

    /// Returns the leases of all routers, and the verdicts on them.
    pub(crate) fn arbiter(&self) -> &Arbiter {
        &self.arbiter
    }

    /// Returns the addresses whose leases have changed since the last call.
    pub(crate) fn take_changed_leases(&mut self) -> BTreeSet<Ipv4Addr> {
        self.arbiter.take_changed()
    }

    /// Handles the MAC addresses that the bridge has learned on local ports (true) or has forgotten.
    pub(crate) fn learned(&mut self, macs: &BTreeMap<MacAddr, bool>, is_complete: bool, now: Instant) {
        if self.endpoints.learn(macs, is_complete) {
            self.update_endpoints(now);
        }
    }

    fn update_endpoints(&mut self, now: Instant) {
        let me = self.settings.me;
        let all = self.endpoints.announce(&self.mesh.own_record().entries, me, &self.locations);
        self.changed.extend(self.locations.replace(me, claims(me, true, all.clone(), &self.arbiter)));
        self.mesh.set_all(all, now);
    }

    /// Returns the endpoint that a peer announces for a MAC address; `None` unless that peer owns the address.
    pub(crate) fn endpoint(&self, peer: PeerName, mac: MacAddr) -> Option<Endpoint> {
        let endpoint = self.mesh.record_entries(peer)?.get(&mac);
        endpoint.filter(|_| self.locations.owner(mac) == Some(peer))
    }

    /// Returns all endpoints in the network, starting with the local ones.
    pub(crate) fn all_endpoints(&self) -> impl Iterator<Item = (PeerName, MacAddr, Endpoint)> {
        [self.mesh.own_record()].into_iter().chain(self.mesh.records()).flat_map(|record| {
            let known = |mac: MacAddr| Some((record.name, mac, record.entries.get(&mac)?));
            self.locations.behind(record.name).filter_map(known)
        })
    }

    /// Describes each MAC address that a local container shares with a container on another host.
    pub(crate) fn shared_macs(&self) -> impl Iterator<Item = String> + '_ {
        let shared = self.locations.shared(self.settings.me);
        shared.map(|(mac, peer)| {
            format!("{mac} is used by containers on this host and on {}", self.nickname(peer))
        })
    }

    /// Whether a peer belongs to another cluster, so that no frames are exchanged with it.
    pub(crate) fn is_other_cluster(&self, peer: PeerName) -> bool {
        self.mesh.is_of_other_cluster(peer)
    }

    /// Whether this router has just started and may not have caught up with its peers yet.
    pub(crate) fn is_catching_up(&self) -> bool {
        self.mesh.startup().catch_up.is_waiting()
    }

    /// Whether the peer is reached over a kernel datapath, which works without a running router.
    pub(crate) fn is_reached_by_kernel(&self, peer: PeerName) -> bool {
        let datapath = self.datapaths.peer(peer).and_then(|peer| peer.choice().datapath.as_ref());
        matches!(datapath, Some(datapath::Datapath::Native | datapath::Datapath::Fastpath))
    }

    /// Returns the peers that can be reached.
    pub(crate) fn reachable(&self) -> impl Iterator<Item = PeerName> + '_ {
        self.mesh.records().map(|record| record.name).filter(|peer| self.mesh.reaches(*peer))
    }

    /// Whether a peer is in another site.
    pub(crate) fn is_in_other_site(&self, peer: PeerName) -> bool {
        self.mesh.record(peer).is_some_and(|record| record.site != self.settings.site)
    }

    /// Returns the other sites that have no reachable router, with their routers. The usual cause is a failed
    /// inter-site link.
    pub(crate) fn unreachable_sites(&self) -> BTreeMap<&str, Vec<&Record>> {
        let mut sites: BTreeMap<&str, Vec<&Record>> = BTreeMap::new();
        for record in self.mesh.records().filter(|record| record.site != self.settings.site) {
            sites.entry(&record.site).or_default().push(record);
        }
        sites.retain(|_, routers| routers.iter().all(|router| !self.mesh.reaches(router.name)));
        sites
    }

    /// Returns a router's nickname, or its name if its record is unknown.
    pub(crate) fn nickname(&self, peer: PeerName) -> String {
        if peer == self.settings.me {
            return self.settings.nickname.clone();
        }
        self.mesh.record(peer).map_or_else(|| peer.to_string(), |record| record.nickname.clone())
    }
}

/// Builds the command that sends a peer's endpoints to the data plane, which keeps them until the sleeve session ends.
fn endpoints_command(peer: PeerName, remote: Option<&Remote>) -> Command {
    let macs = remote.map(|remote| remote.endpoints.keys().copied().collect()).unwrap_or_default();
    let flooded = remote.is_some_and(|remote| remote.is_flooded_by(Uplink::Sleeve));
    Command::Endpoints { peer, macs, flooded }
}
