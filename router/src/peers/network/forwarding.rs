//! Decides how frames reach each peer: its address, its datapath, the relays and the keys of its
//! sleeve session.
//!
//! ```text
//!  record, session ──► Profiles ──► Datapaths ──► Handshakes ──► data plane
//!  gateways' records ──► SiteLinks ──► relays ────────┘
//! ```

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use weft_dns::SiteId;
use weft_gossip::{Connected, Mesh, PeerName};
use weft_sleeve::congestion::Congestion;
use weft_sleeve::dataplane::Command;
use weft_sleeve::handshake::{Handshakes, KnownPeer};
use weft_sleeve::packet::Destination;
use weft_sleeve::path::{LinkSample, Path};

use crate::peers::Output;
use crate::peers::datapath::{
    DatapathConfig, DatapathOutput, Datapaths, Peer, Plaintext, Profiles, SiteLinks,
};
use crate::peers::entries::{RelayedPeer, VxlanSource};

/// How long sleeve keeps trying a link between sites that has neither a session nor frames. Its
/// heartbeats and handshakes would cost 9 MB a day, and the mesh's probes find the link again.
const DEAD_LINK_TIMEOUT: Duration = Duration::from_secs(45);

/// The forwarding state of all peers.
pub(crate) struct Forwarding {
    profiles: Profiles,
    pub(crate) datapaths: Datapaths,
    /// Where frames may be unencrypted although the cluster has a secret.
    trusted: Plaintext,
    /// The interfaces with an address there; `None` if none can be ruled out.
    pub(crate) trusted_interfaces: Option<BTreeSet<String>>,
    pub(super) site_links: SiteLinks,
    /// The last report that this gateway's own traffic raised the RTT to other sites, and its time.
    /// It serves only to suggest `uplink-rate`.
    pub(crate) congestion: Option<(Congestion, Instant)>,
    pub(crate) handshakes: Handshakes,
    /// Since when the direct path to a peer in another site has had neither a session nor frames.
    dead_links: BTreeMap<PeerName, Instant>,
    outputs: VecDeque<Output>,
}

fn plaintext(trusted: &Plaintext, mesh: &Mesh) -> Plaintext {
    if mesh.psk().is_open() {
        Plaintext::Everywhere
    } else {
        trusted.clone()
    }
}

impl Forwarding {
    pub(crate) fn new(mesh: &Mesh, config: DatapathConfig, handshakes: Handshakes) -> Self {
        let own = mesh.own_record();
        Self {
            profiles: Profiles::new(own.site.clone(), own.gateway.is_some()),
            site_links: SiteLinks::new(own.site.clone()),
            trusted: config.plaintext.clone(),
            trusted_interfaces: None,
            datapaths: Datapaths::new(DatapathConfig {
                plaintext: plaintext(&config.plaintext, mesh),
                ..config
            }),
            congestion: None,
            handshakes,
            dead_links: BTreeMap::new(),
            outputs: VecDeque::new(),
        }
    }

    /// Returns the only interfaces that may carry VXLAN; `None` for all.
    pub(crate) fn vxlan_interfaces(&self) -> Option<&BTreeSet<String>> {
        let has_secret = self.datapaths.config().plaintext != Plaintext::Everywhere;
        self.trusted_interfaces.as_ref().filter(|_| has_secret)
    }

    /// Whether frames may be unencrypted on any path, as fastpath needs.
    pub(crate) fn allows_plaintext(&self) -> bool {
        self.datapaths.config().plaintext != Plaintext::Within(Vec::new())
    }

    /// Returns the underlay address of a peer.
    pub(super) fn address(&self, peer: PeerName) -> Option<IpAddr> {
        self.datapaths.peer(peer)?.profile().address
    }

    /// Handles a new session. The caller then passes the peer's record again.
    pub(super) fn note_session(&mut self, peer: PeerName, connected: Connected, outbound: bool) {
        self.profiles.note_session(peer, connected, outbound);
        self.pin_sleeve_source(peer);
        if self.dead_links.remove(&peer).is_some() {
            let address = self
                .datapaths
                .peer(peer)
                .and_then(|known| known.profile().sleeve);
            self.outputs
                .push_back(Output::Data(Command::Address { peer, address }));
        }
    }

    /// Handles a new record of a peer.
    pub(super) fn follow_record(&mut self, peer: PeerName, mesh: &Mesh, now: Instant) {
        let Some(record) = mesh.record(peer) else {
            return;
        };
        let before = self.datapaths.peer(peer).map(Peer::profile);
        if let Some(profile) = self.profiles.of(record, mesh, before) {
            self.datapaths.set_peer(peer, profile, now);
        }
        if record.gateway.is_some() {
            self.refresh_links(mesh, now);
        }
    }

    /// Handles a peer becoming reachable or unreachable. A peer in another site is probed at once,
    /// because heartbeats on inter-site paths are infrequent.
    pub(super) fn follow_reachability(&mut self, peer: PeerName, mesh: &Mesh, now: Instant) {
        if mesh
            .record(peer)
            .is_some_and(|record| record.gateway.is_some())
        {
            self.refresh_links(mesh, now);
        }
        if is_in_other_site(peer, mesh) && mesh.reaches(peer) {
            self.datapaths.handle_return(peer, now);
            self.handshakes.reset_backoff(peer, now);
        } else if is_in_other_site(peer, mesh) {
            self.outputs.push_back(Output::Data(Command::Ping { peer }));
        }
    }

    /// Forgets a peer that was removed from the cluster.
    pub(super) fn forget(&mut self, peer: PeerName, mesh: &mut Mesh, now: Instant) {
        self.datapaths.remove_peer(peer);
        self.site_links.forget(peer, mesh, now);
        self.refresh_links(mesh, now);
        self.profiles.forget(peer);
        self.dead_links.remove(&peer);
        mesh.set::<VxlanSource>(&peer, None, now);
    }

    /// Requests the route to a peer of this site. Between sites, QUIC decides on the source
    /// address.
    pub(super) fn find_route(&mut self, peer: PeerName, mesh: &Mesh) {
        if let Some(address) = self.address(peer)
            && !is_in_other_site(peer, mesh)
        {
            self.outputs.push_back(Output::FindRoute { peer, address });
        }
    }

    /// Handles the source address of the route to a peer, which may know this host by another
    /// address. Sleeve then sends from that other address. VXLAN cannot, so the peer is told which
    /// source to accept. Returns whether the route has changed.
    pub(super) fn handle_route(
        &mut self,
        peer: PeerName,
        source: IpAddr,
        interface: Option<String>,
        mesh: &mut Mesh,
        now: Instant,
    ) -> bool {
        let advertised = || Some(mesh.own_record().addresses().first()?.ip());
        let differs = self
            .profiles
            .session_address(peer)
            .or_else(advertised)
            .is_some_and(|known| known != source);
        mesh.set(&peer, differs.then_some(&VxlanSource(source)), now);
        let was_dialled = self.profiles.take_dialled(peer);
        if was_dialled && differs {
            // The address that the peer dialled may be a VIP that moves to another host, so
            // advertise the route's source address too.
            mesh.advertise(source, now);
        }
        let trusted = self.vxlan_interfaces();
        let untrusted = interface.filter(|name| trusted.is_some_and(|all| !all.contains(name)));
        let has_changed = self.profiles.note_route(peer, source, untrusted);
        if has_changed {
            self.pin_sleeve_source(peer);
        }
        has_changed
    }

    /// Makes sleeve send from the gossip session's source, to pass the same NATs and firewalls.
    fn pin_sleeve_source(&mut self, peer: PeerName) {
        let source = self.profiles.sleeve_source(peer);
        self.outputs
            .push_back(Output::Data(Command::Source { peer, source }));
    }

    /// Handles a sleeve handshake message, and returns false if it is rejected. Only known peers
    /// get a reply.
    pub(crate) fn handle_handshake(
        &mut self,
        reply_to: Destination,
        bytes: &[u8],
        mesh: &Mesh,
        now: Instant,
    ) -> bool {
        let known = |key: &[u8; 32]| {
            let record = mesh
                .records()
                .find(|record| record.noise_key == *key && !mesh.is_refused_as_clone())?;
            Some(KnownPeer {
                name: record.name,
                boot: mesh.reaches(record.name).then_some(record.boot),
            })
        };
        let result = self.handshakes.handle_message(reply_to, bytes, &known, now);
        if let Err(error) = &result {
            tracing::debug!(%error, ?reply_to, "sleeve handshake rejected");
        }
        result.is_ok()
    }

    /// Starts a sleeve handshake with a peer whose session has no keys or is due for rekeying.
    pub(crate) fn keys_wanted(&mut self, peer: PeerName, mesh: &Mesh, now: Instant) {
        if let Some(record) = mesh.record(peer)
            && !mesh.is_refused_as_clone()
        {
            self.handshakes
                .want(peer, record.noise_key, self.datapaths.paths(peer), now);
        }
    }

    /// Cancels all handshakes, once the peers refuse this router as a clone. A clone has the
    /// original's identity, so from then on it neither starts nor answers any.
    pub(super) fn cancel_handshakes(&mut self, mesh: &Mesh) {
        for record in mesh.records() {
            self.handshakes.forget(record.name);
        }
    }

    /// Passes the mesh's new pre-shared keys to sleeve, which may turn encryption on or off.
    pub(super) fn follow_keys(&mut self, mesh: &Mesh, now: Instant) {
        let noise_key = mesh.own_record().noise_key;
        self.outputs.push_back(Output::Data(Command::Secrets {
            noise_key,
            psk: mesh.psk().clone(),
        }));
        self.handshakes.set_psk(mesh.psk().clone(), now);
        self.datapaths
            .set_plaintext(plaintext(&self.trusted, mesh), now);
    }

    /// Publishes the quality of this gateway's link to another site.
    pub(crate) fn handle_link(
        &mut self,
        peer: PeerName,
        sample: LinkSample,
        mesh: &mut Mesh,
        now: Instant,
    ) {
        if !is_in_other_site(peer, mesh) {
            return;
        }
        if self.site_links.publish(peer, sample, mesh, now) {
            self.refresh_links(mesh, now);
        }
        // No timer searches for relays while the direct link works. So each sample rechecks for a
        // shortcut: a relayed path that is clearly better than the link.
        let is_relayed = self
            .datapaths
            .paths(peer)
            .first()
            .is_some_and(|best| !best.is_direct());
        if is_relayed || self.site_links.has_shortcut(mesh, peer) {
            self.find_paths(peer, mesh, now);
        }
    }

    pub(super) fn handle_timeout(&mut self, mesh: &Mesh, now: Instant) {
        self.datapaths.handle_timeout(now);
        // The mesh may raise the incarnation at run time, and peers reject an old one as a replay.
        self.handshakes
            .set_incarnation(mesh.own_record().incarnation);
        self.handshakes.set_min_timeout(mesh.extra_timeout(now));
        self.handshakes.handle_timeout(now);
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        [
            self.datapaths.poll_timeout(),
            self.handshakes.poll_timeout(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Returns the next effect for the daemon.
    pub(super) fn poll_output(&mut self) -> Option<Output> {
        self.outputs
            .pop_front()
            .or_else(|| self.handshakes.poll_output().map(Output::Data))
    }

    /// Carries out an output of the datapath selector. Returns the peer whose datapath has changed,
    /// if any.
    pub(super) fn follow_datapaths(
        &mut self,
        output: DatapathOutput,
        mesh: &mut Mesh,
        now: Instant,
    ) -> Option<PeerName> {
        match output {
            DatapathOutput::Probe {
                mac,
                size,
                datapath,
            } => self.outputs.push_back(Output::Probe {
                mac,
                size,
                datapath,
            }),
            DatapathOutput::Data(command) => self.outputs.push_back(Output::Data(command)),
            DatapathOutput::SleeveEnded { peer } => {
                self.handshakes.forget(peer);
                self.outputs
                    .push_back(Output::Data(Command::EndSession { peer }));
            }
            DatapathOutput::Changed { peer } => {
                self.datapath_changed(peer, mesh, now);
                return Some(peer);
            }
            DatapathOutput::FindRelays { peer } => self.look_for_relays(peer, mesh, now),
            DatapathOutput::FindRoute { peer } => self.find_route(peer, mesh),
            DatapathOutput::OfferChanged => mesh.set(&(), Some(&self.datapaths.offer()), now),
        }
        None
    }

    /// Handles a change in the datapath choice for a peer, and updates the list of relayed peers in
    /// our record.
    fn datapath_changed(&self, peer: PeerName, mesh: &mut Mesh, now: Instant) {
        if self.datapaths.peer(peer).is_some_and(Peer::may_be_gone) {
            mesh.verify(peer, now);
        }
        let is_relayed = self.datapaths.peer(peer).is_some_and(Peer::is_relayed);
        mesh.set(&peer, is_relayed.then_some(&RelayedPeer), now);
        self.report_frames(peer, mesh, now);
    }

    /// Tells the mesh whether frames reach a peer directly. If they do not, it tries to move the
    /// gossip session to another address of the peer.
    pub(super) fn report_frames(&self, peer: PeerName, mesh: &mut Mesh, now: Instant) {
        mesh.report_frames(
            peer,
            !self.datapaths.peer(peer).is_some_and(loses_direct_frames),
            now,
        );
    }

    /// Takes the address of a dead link from the data plane, until the next session.
    fn expire_dead_link(&mut self, peer: PeerName, mesh: &Mesh, now: Instant) {
        let Some(known) = self.datapaths.peer(peer) else {
            return;
        };
        let is_link = known.profile().other_site && known.profile().sleeve.is_some();
        if !is_link || mesh.has_session(peer) || !loses_direct_frames(known) {
            return;
        }
        let since = *self.dead_links.entry(peer).or_insert(now);
        if now >= since + DEAD_LINK_TIMEOUT {
            let address = None;
            self.outputs
                .push_back(Output::Data(Command::Address { peer, address }));
        }
    }

    /// Searches for relays to a peer. Also starts a liveness check, because the gossip session is
    /// slow to detect a dead host.
    fn look_for_relays(&mut self, peer: PeerName, mesh: &mut Mesh, now: Instant) {
        mesh.verify(peer, now);
        self.expire_dead_link(peer, mesh, now);
        self.find_route(peer, mesh);
        let extra_timeout = mesh.extra_timeout(now);
        let known = self.datapaths.peer(peer);
        if !known.is_some_and(|known| known.may_be_late(extra_timeout, now)) {
            self.find_paths(peer, mesh, now);
        }
    }

    fn find_paths(&mut self, peer: PeerName, mesh: &Mesh, now: Instant) {
        self.datapaths
            .find_relays(peer, |avoid| self.site_links.paths(mesh, peer, avoid), now);
        self.handshakes
            .set_paths(peer, self.datapaths.paths(peer), now);
    }

    /// Reads the inter-site links again. If they changed, re-selects the paths to all other sites.
    fn refresh_links(&mut self, mesh: &Mesh, now: Instant) {
        if !self.site_links.refresh(mesh) {
            return;
        }
        // This order of sites is for the DNS server.
        let sites = self.site_links.sites_by_distance(mesh.name());
        self.outputs
            .push_back(Output::Sites(sites.into_iter().map(SiteId::of).collect()));
        let elsewhere = mesh
            .records()
            .filter(|record| record.site != mesh.own_record().site);
        let is_affected = |peer: &PeerName| {
            self.datapaths.paths(*peer) != [Path::DIRECT]
                || self.site_links.has_shortcut(mesh, *peer)
        };
        let affected: Vec<_> = elsewhere
            .map(|record| record.name)
            .filter(is_affected)
            .collect();
        for peer in affected {
            self.find_paths(peer, mesh, now);
        }
    }
}

fn loses_direct_frames(peer: &Peer) -> bool {
    peer.is_relayed() || peer.choice().datapath.is_none()
}

/// Whether a peer is in another site.
pub(super) fn is_in_other_site(peer: PeerName, mesh: &Mesh) -> bool {
    mesh.record(peer)
        .is_some_and(|record| record.site != mesh.own_record().site)
}
