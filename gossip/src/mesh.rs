//! The mesh state machine: the router's interface to its peers.
//!
//! Pass it each [`Input`] (and each inbound connection through [`Mesh::accept`]), call
//! [`Mesh::handle_timeout`] at the time given by [`Mesh::poll_timeout`], and drain
//! [`Mesh::poll_output`] after every call. It reads no clock, opens no socket and has no callbacks.
//!
//! | component | state |
//! |---|---|
//! | `Connections`, `Connector` | the session with each peer; dials and handshakes in progress |
//! | `Directory`, `ClusterEntries` | the latest record of each router; the cluster entries |
//! | `Membership` | the admins' decisions about tokens and hosts |
//! | `OwnRecord` | our own record entries, and when to publish them |
//! | `Reachability` | which peers are reachable, and through which relays |
//! | `AntiEntropy` | the anti-entropy schedule, and the records still to be fetched |
//! | `CatchUp` | whether the peers have answered since the start |
//!
//! The owner of a record sends each change to every peer of its site: directly if there is a
//! session, otherwise over two relay paths. Gateways forward it to other sites. So each change
//! costs each peer one message. A record arrives whole (`take_record`) or as a delta
//! (`take_update`). If the directory stores it, `record_changed` runs.
//!
//! The event handlers come first in this file, in the order of a received update. The application's
//! API follows.

mod admin;
mod cluster;
mod config;
mod entries;
mod former;
mod keys;
mod kinds;
mod members;
mod paths;
mod removal;
mod tunnels;

use std::collections::{BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

pub use admin::{AdminError, TokenOptions, TokenView};
pub use config::{Counters, MeshConfig};
pub use keys::WrongSecret;

use crate::anti_entropy::{AntiEntropy, LocalState, send_records};
use crate::cluster_entries::ClusterEntries;
use crate::connections::{ConnectionView, Connections, Connector, Event, SessionHandle};
use crate::directory::{Directory, Entry, Merge, Signed, Stamp};
use crate::event::{Connected, ConnectionId, Input, Output};
use crate::hello::{Hello, Introduction};
use crate::identity::{Entropy, Identity};
use crate::keyring;
use crate::load::Load;
use crate::membership::{Membership, TokenId};
use crate::own_record::OwnRecord;
use crate::peer::PeerName;
use crate::reachability::Reachability;
use crate::record::Record;
use crate::record_entries::{RecordEntries, RecordEntry};
use crate::session::SessionConfig;
use crate::startup::CatchUp;
use crate::target::Target;
use crate::timers::Timers;
use crate::wire::{Content, Gossip, Hashes, Message, Relayed, Update};

/// How long to dial a newly discovered peer directly before also probing it through relays.
const DIAL_TIME: Duration = Duration::from_secs(3);

/// How cluster entries or decisions have reached this router, which decides who broadcasts them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Source {
    /// They enter the mesh here, so this router broadcasts them.
    Local,
    /// A peer has sent them. Only a gateway passes them on.
    Peer,
}

/// One router's view of the mesh.
pub struct Mesh {
    me: PeerName,
    connections: Connections,
    directory: Directory,
    cluster_entries: ClusterEntries,
    membership: Membership,
    review: members::Review,
    /// The last token that this run has issued.
    last_token: Option<TokenId>,
    /// The secrets that an API call has supplied (`--key-file`), for the duration of that call.
    borrowed: Vec<Identity>,
    /// After the secret was replaced in one step: until when this router waits for a peer's newly
    /// signed cluster entries, before it signs its own copies (`mesh/keys.rs`).
    adoption_wait: Option<Instant>,
    /// Whether the saved records included a peer that is no admin. Start-up then does not rely on
    /// the first peer that answers (`advance_startup`).
    was_among_members: bool,
    has_founded: bool,
    /// The peers that have introduced themselves as members of another cluster since their stored
    /// record arrived.
    foreign: BTreeSet<PeerName>,
    superseded: former::Superseded,
    own: OwnRecord,
    reachability: Reachability,
    /// When each session over a tunnel gives way to a relay.
    tunnel_ends: Timers<PeerName>,
    anti_entropy: AntiEntropy,
    catch_up: CatchUp,
    load: Load,
    outputs: VecDeque<Output>,
}

impl Mesh {
    /// Creates the mesh of one router. Its first outputs dial the configured targets.
    pub fn new(config: MeshConfig, entropy: Entropy, now: Instant) -> Self {
        let mut directory = Directory::new(config.identity.scheme());
        directory.load(&config.directory);
        let own = OwnRecord::new(&config, &mut directory);
        // The saved records and our own are no change that the caller must save.
        directory.member_change = None;

        let introduction = Introduction::new(&config.identity, &own.record, config.listen_port);
        let cluster_entries = ClusterEntries::new(
            config.identity.scheme(),
            config.keyring,
            config.cluster_id,
            config.cluster_entries,
        );
        let scheme = config.identity.scheme();
        let mut membership = Membership::new(scheme, config.membership, (config.unix_time, now));
        membership.keep_tickets_of(config.identity.signing_key());
        let psk = keyring::psk(cluster_entries.authorities());
        let session = SessionConfig {
            identity: config.identity,
            psk,
            hello: Hello::OURS,
            introduction,
        };

        let mut mesh = Self {
            me: own.record.name,
            connections: Connections::new(Connector::new(session, config.discovery, entropy)),
            directory,
            cluster_entries,
            membership,
            review: members::Review::default(),
            last_token: None,
            borrowed: Vec::new(),
            adoption_wait: None,
            was_among_members: false,
            has_founded: false,
            foreign: BTreeSet::new(),
            superseded: former::Superseded::default(),
            reachability: Reachability::new(&own.record),
            tunnel_ends: Timers::default(),
            own,
            anti_entropy: AntiEntropy::new(now),
            catch_up: CatchUp::Isolated,
            load: Load::default(),
            outputs: VecDeque::new(),
        };

        if let Some(id) = config.cluster_id {
            mesh.set_cluster_id(id, now);
        }
        let knows_of_peers = mesh.records().next().is_some()
            || !config.targets.is_empty()
            || !config.known_addresses.is_empty();
        if knows_of_peers {
            mesh.expect_peers(now);
        }
        mesh.follow_keys(now);
        mesh.review_members(now);
        let has_members = mesh.records().any(|record| !mesh.is_admin(record.name));
        mesh.was_among_members = has_members;

        mesh.connections.connector.nics.is_bound = !config.addresses.is_empty();
        for target in config.targets {
            mesh.connections.connector.dialer.add_target(target, now);
        }
        mesh.recall(config.known_addresses, now);
        for peer in mesh.records().map(|record| record.name).collect::<Vec<_>>() {
            mesh.reachability.mark(peer);
            mesh.seek_session(peer, false, now);
        }
        mesh.advance(now);
        mesh
    }

    /// Accepts an inbound connection. Returns `None` if the accept limiter rejects it, or after
    /// [`Self::leave`].
    pub fn accept(&mut self, connected: Connected, now: Instant) -> Option<ConnectionId> {
        let connection = if self.has_left() {
            None
        } else {
            self.connections.accept(connected, now)
        };
        self.advance(now);
        connection
    }

    /// Handles an event on a connection.
    pub fn handle_input(&mut self, input: Input, now: Instant) {
        self.connections.handle_input(input, now);
        self.advance(now);
    }

    /// Handles all expired timers.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.connections.handle_timeout(now);
        self.end_tunnel_sessions(now);
        self.reachability
            .probe_peers(&self.directory, &mut self.connections, now);
        self.anti_entropy
            .handle_timeout(self.hashes(), &mut self.connections, now);
        self.advance(now);
    }

    /// When [`Self::handle_timeout`] must be called next.
    pub fn poll_timeout(&self) -> Option<Instant> {
        if self.has_left() {
            return None;
        }
        let anti_entropy = if self.is_alone() {
            None
        } else {
            Some(self.anti_entropy.due())
        };
        let timers = [
            self.connections.due(),
            self.own.due(),
            self.reachability.relayed.due(),
            self.tunnel_ends.next(),
            anti_entropy,
            self.catch_up.deadline(),
            self.adoption_wait,
            self.next_expiry(),
        ];
        timers.into_iter().flatten().min()
    }

    /// Returns the next network command or application event.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// Runs at the end of each public call: handles connection events, publishes our record and
    /// starts due dials.
    fn advance(&mut self, now: Instant) {
        self.handle_events(now);
        if self.has_left() {
            return;
        }

        self.advance_startup(now);
        self.adopt_entries(now);
        self.review_members(now);
        self.handle_events(now); // The review may have ended sessions.

        let has_gateway = self
            .reachability
            .update(&self.directory, &mut self.outputs, now);
        let has_new_path = std::mem::take(&mut self.connections.connector.dialer.has_new_path);
        if self.is_gateway() && (has_gateway || has_new_path) {
            self.rank_tunnels(now);
        }
        self.publish_record(now);
        self.connections.dial(now);
        self.handle_events(now); // Converts the sends and dials above into outputs.
    }

    fn handle_events(&mut self, now: Instant) {
        while let Some(event) = self.connections.reports.events.pop_front() {
            match event {
                // The session has ended since the message was queued.
                Event::Message(from, _) if !self.connections.is_open(from.connection) => {}
                Event::Message(from, Message::Gossip(gossip)) => {
                    self.take_gossip(from, gossip, now)
                }
                Event::Message(from, Message::Relayed(relayed)) => {
                    self.take_relayed(from, relayed, now)
                }
                Event::Message(from, Message::Ledger(ca, decisions)) => {
                    self.take_ledger(from, &ca, &decisions)
                }
                Event::Message(from, message) => self.take_anti_entropy_message(from, message, now),
                Event::Introduced(connection, who) => self.introduced(connection, *who, now),
                Event::Opened(session, local) => self.opened(session, local, now),
                Event::Observed(peer, address, port) => self.observed(peer, address, port, now),
                Event::Revocation(decision) => self.take_decisions(&[*decision], Source::Peer),
                Event::CalledClone(noise_key) => self.called_clone(&noise_key),
                Event::NeedsResync(session) => self.resync(session, now),
                Event::Gained(peer) => self.session_began(peer, now),
                Event::Lost(peer) => self.session_ended(peer, now),
                Event::Output(output) => self.outputs.push_back(output),
            }
        }
    }

    /// Forwards a relayed message, or handles it if this router is the destination.
    fn take_relayed(&mut self, from: SessionHandle, relayed: Relayed, now: Instant) {
        if !relayed.is_hop(from.peer, self.me) {
            self.connections.reports.counters.unroutable += 1;
            return;
        }
        let has_next_hop = usize::from(relayed.at) + 1 < relayed.path.len();
        if has_next_hop {
            self.connections.forward(relayed);
            return;
        }

        match relayed.content {
            Content::Gossip(gossip) => self.take_gossip(from, gossip, now),
            Content::Probe => self.connections.forward(relayed.answer()),
            Content::ProbeReply => self.reachability.take_probe_reply(
                &self.directory,
                relayed.path[0],
                &mut self.connections,
                now,
            ),
        }
    }

    fn take_gossip(&mut self, from: SessionHandle, gossip: Gossip, now: Instant) {
        match gossip {
            Gossip::Entries(entries) => self.take_entries(from, entries, now),
            Gossip::Update(update) => self.take_update(from, update, now),
            Gossip::ClusterEntries(batch) => self.take_cluster_entries(&batch, now),
            Gossip::Decisions(decisions) => self.take_decisions(&decisions, Source::Peer),
        }
    }

    /// Handles received directory entries (whole records and removals), and advances any
    /// anti-entropy exchange.
    fn take_entries(&mut self, from: SessionHandle, entries: Vec<Entry>, now: Instant) {
        let names: Vec<_> = entries.iter().map(Entry::name).collect();
        let before = self.hashes();
        for entry in entries {
            let senders_boot = entry.boot().filter(|_| entry.name() == from.peer);
            self.take_entry(from, entry, now);
            // Also if the record is not new: gossip may have delivered it ahead of the session.
            if let Some(boot) = senders_boot {
                self.return_former_records(from, boot);
            }
        }
        self.anti_entropy.handle_entries(
            from,
            &names,
            [before, self.hashes()],
            &mut self.connections,
            now,
        );
    }

    fn take_entry(&mut self, from: SessionHandle, entry: Entry, now: Instant) {
        if !self.is_new(entry.name(), entry.stamp()) {
            self.notice_lost_state(from, &entry, now);
            return;
        }
        match entry {
            Entry::Record(signed) => self.take_record(from, signed, now),
            Entry::Removed(ref removal) => {
                // A removal that is not acceptable yet can be dropped: anti-entropy offers it
                // again.
                if self.admits_removal(entry.name(), removal, now) {
                    self.take_removal(from, entry, now);
                }
            }
        }
    }

    /// Handles a peer's whole record that is newer than the stored copy. The peer may be new, or
    /// may have restarted.
    fn take_record(&mut self, from: SessionHandle, signed: Signed, now: Instant) {
        let Record {
            name,
            incarnation,
            boot,
            ..
        } = signed.record;
        // A new peer counts as restarted too: both are dialled without backoff.
        let restarted = self
            .directory
            .stamp(name)
            .is_none_or(|known| known.incarnation < incarnation);
        let superseded = self.superseded_by(&signed.record);
        if !self.keep_entry(Entry::Record(signed.clone()), now) {
            return;
        }

        if let Some(former) = superseded {
            self.superseded.keep(former);
        }
        let gossip = Gossip::Entries(vec![Entry::Record(signed)]);
        self.record_changed(from, name, gossip, now);
        self.connections.confirm(name, boot);
        self.seek_session(name, restarted, now);
    }

    /// Applies a delta to a peer's record. If the base version is missing or the signature does not
    /// match, requests the whole record from the sender. A mismatch is not counted as a refused
    /// record, because our copy may be at fault.
    fn take_update(&mut self, from: SessionHandle, update: Update, now: Instant) {
        let owner = update.owner;
        if !self.is_new(owner, Stamp::of_record(update.incarnation, update.version)) {
            return;
        }

        let old_addresses = self.record(owner).map(Record::mesh_addresses);
        let merged = match self.directory.apply(&update) {
            Some(signed) => self.merge(Entry::Record(signed), now),
            None => Merge::Refused,
        };
        if merged != Merge::Newer {
            let request = Message::Want(vec![owner]);
            self.connections.send(from.connection, &request);
            return;
        }

        if from.peer == owner {
            self.drop_former_records(owner);
        }
        self.record_changed(from, owner, Gossip::Update(update), now);
        if self.record(owner).map(Record::mesh_addresses) != old_addresses {
            self.discover(owner, false, now);
        }
    }

    /// Whether an entry would replace the stored one. Only this router writes its own.
    fn is_new(&self, peer: PeerName, stamp: Stamp) -> bool {
        peer != self.me && self.directory.lacks(peer, stamp)
    }

    /// Merges a whole entry into the directory, and returns whether it was stored.
    fn keep_entry(&mut self, entry: Entry, now: Instant) -> bool {
        let merged = self.merge(entry, now);
        self.connections.reports.counters.records_refused += u64::from(merged == Merge::Refused);
        merged == Merge::Newer
    }

    /// Stores an entry if it is validly signed, and a record only if its owner belongs to the
    /// cluster.
    fn merge(&mut self, entry: Entry, now: Instant) -> Merge {
        if let Entry::Record(signed) = &entry {
            let is_admitted = self.admit_record(&signed.record, now);
            if !is_admitted {
                return Merge::Refused;
            }
        }
        self.directory.merge(entry)
    }

    /// Reports a peer's changed record. A gateway also forwards the message that carried the
    /// change.
    fn record_changed(
        &mut self,
        from: SessionHandle,
        peer: PeerName,
        gossip: Gossip,
        now: Instant,
    ) {
        self.reachability.mark(peer);
        self.outputs.push_back(Output::RecordChanged { peer });
        self.foreign.remove(&peer);
        if from.peer == peer {
            self.join_cluster_of(peer, now);
            self.follow_stage_of(peer, now);
        }
        if self.is_gateway() {
            // Within a site, the sender has reached the other peers itself.
            self.pass_on(peer, from.is_cross_site, gossip, now);
        }
    }

    /// Forwards gossip from `origin` to other sites' gateways and, if `to_our_site` is set, to all
    /// peers in our site.
    fn pass_on(&mut self, origin: PeerName, to_our_site: bool, gossip: Gossip, now: Instant) {
        let gateways = self
            .reachability
            .next_gateways(&self.directory, origin, now);
        if to_our_site {
            self.reachability
                .relay_to_all(&self.directory, &gossip, &mut self.connections);
        }
        let chosen = |to: &SessionHandle| {
            if to.is_cross_site {
                gateways.contains(&to.peer)
            } else {
                to_our_site
            }
        };
        self.connections
            .send_to_all(&Message::Gossip(gossip), chosen);
    }

    /// Dials a discovered peer, and schedules probes through relays in case the dial fails.
    fn seek_session(&mut self, peer: PeerName, restarted: bool, now: Instant) {
        let has_addresses = self.discover(peer, restarted, now);
        if !self.reachability.lacks_session(&self.directory, peer) {
            return;
        }

        // A session may be open already. Reachability counts it only once it is established: when
        // the stored record is of the same run as the session (`Connections::confirm`).
        let has_connected = self.connections.session(peer).is_some();
        if restarted && !has_connected {
            // A handshake is coming, and many at once make replies late (`load.rs`).
            self.load.count(now);
        }
        let is_dialled = has_connected || has_addresses;
        let probe_at = if is_dialled { now + DIAL_TIME } else { now };
        self.reachability.relayed.watch(peer, probe_at);
    }

    /// Replaces a peer's record with an accepted removal.
    fn take_removal(&mut self, from: SessionHandle, removal: Entry, now: Instant) {
        let name = removal.name();
        let origin = removal.origin();
        let last_known = self.last_known(name);
        if !self.keep_entry(removal.clone(), now) {
            return;
        }

        if self.is_gateway() {
            let gossip = Gossip::Entries(vec![removal]);
            self.pass_on(origin, from.is_cross_site, gossip, now);
        }
        self.forget_peer(name, last_known, now);
    }

    /// Detects a router that has lost its state and must raise its incarnation. If `entry`
    /// describes this router, raises ours if needed. If it is an outdated entry of the sender,
    /// replies with the stored entry.
    fn notice_lost_state(&mut self, from: SessionHandle, entry: &Entry, now: Instant) {
        if entry.name() == self.me {
            self.own
                .collect_earlier(entry, &self.directory, self.catch_up);
            let counters = &mut self.connections.reports.counters;
            self.own.refute(entry, &self.directory, counters, now);
        } else if entry.name() == from.peer && self.directory.entry(from.peer) != Some(entry) {
            self.send_record(from.peer, from);
        }
    }

    /// Sends the stored record or removal of `owner`.
    fn send_record(&mut self, owner: PeerName, to: SessionHandle) {
        let connections = &mut self.connections;
        send_records(&self.directory, &[owner], to.connection, connections);
    }

    /// Publishes the pending changes of our record, if they are due.
    fn publish_record(&mut self, now: Instant) {
        let relayed = &mut self.reachability.relayed;
        let Some(gossip) = self.own.publish(&mut self.directory, relayed, now) else {
            return;
        };
        // Without a session no update is sent, so the rate-limit interval must not start.
        if !self.is_alone() {
            self.own.sent(now);
            self.pass_on(self.me, true, gossip, now);
        }
    }

    /// Accepts or refuses an authenticated peer.
    fn introduced(&mut self, connection: ConnectionId, who: Introduction, now: Instant) {
        let denial_reason = self.admit(&who, now).err();
        if denial_reason.is_none() {
            self.compare_clusters(&who, now);
        }
        self.connections
            .evaluate(connection, who, denial_reason, now);
    }

    /// Sends our record as the first message of a new session.
    fn opened(&mut self, session: SessionHandle, local: Option<SocketAddr>, now: Instant) {
        if let Some(local) = local {
            self.advertise(local.ip(), now);
        }
        // `send_record` reads the directory, which has only what was published.
        self.publish_record(now);
        self.send_record(self.me, session);

        // If the peer's current record is stored already, `take_record` will not see it again.
        if let Some(record) = self.directory.record(session.peer) {
            self.connections.confirm(session.peer, record.boot);
        }
    }

    /// Handles the first session with a peer. The peer may have newer state, so it is preferred for
    /// anti-entropy.
    fn session_began(&mut self, peer: PeerName, now: Instant) {
        self.reachability.session_began(peer);
        self.load.count(now);
        self.anti_entropy.prefer(peer, now);
        self.drop_hints(now);
    }

    /// Handles the end of the last session with a peer.
    fn session_ended(&mut self, peer: PeerName, now: Instant) {
        self.reachability.session_ended(&self.directory, peer, now);
        self.anti_entropy.interrupt(peer, now);
    }

    /// Sends our record and our hashes to a peer that may have missed messages.
    fn resync(&mut self, session: SessionHandle, now: Instant) {
        self.send_record(self.me, session);
        self.connections
            .send(session.connection, &Message::Synced(self.hashes()));
        self.anti_entropy.interrupt(session.peer, now);
    }

    fn take_anti_entropy_message(&mut self, from: SessionHandle, message: Message, now: Instant) {
        let known = LocalState {
            directory: &self.directory,
            cluster_entries: &self.cluster_entries,
            membership: &self.membership,
        };
        self.anti_entropy
            .handle_message(from, message, known, &mut self.connections, now);
    }

    fn hashes(&self) -> Hashes {
        LocalState {
            directory: &self.directory,
            cluster_entries: &self.cluster_entries,
            membership: &self.membership,
        }
        .hashes()
    }

    /// Whether this router has no session.
    fn is_alone(&self) -> bool {
        self.connections.sessions().next().is_none()
    }

    fn is_gateway(&self) -> bool {
        self.own.record.gateway.is_some()
    }

    /// Adds targets and dials them now. For an existing target, resets the backoff.
    pub fn add_targets(&mut self, targets: Vec<Target>, now: Instant) {
        for target in targets {
            self.connections.connector.dialer.add_target(target, now);
        }
        self.advance(now);
    }

    /// Removes configured dial targets. Existing sessions stay open.
    pub fn forget_targets(&mut self, targets: &[Target], now: Instant) {
        for target in targets {
            self.connections.forget_target(target, now);
        }
        self.advance(now);
    }

    /// The configured dial targets.
    pub fn targets(&self) -> Vec<Target> {
        self.connections.connector.dialer.targets()
    }

    /// All sessions, and all dials in progress or scheduled.
    pub fn connections(&self) -> impl Iterator<Item = ConnectionView> {
        self.connections.views()
    }

    /// The peer name of this router.
    pub fn name(&self) -> PeerName {
        self.me
    }

    /// This router's record, including unpublished changes. If peers remembered a higher
    /// incarnation (after lost state or a removal), the record's incarnation exceeds the configured
    /// one, and the caller should persist it.
    pub fn own_record(&self) -> &Record {
        &self.own.record
    }

    /// Returns, once, the entries that this router published in a run that is newer than its saved
    /// state, because that was lost or restored from an older copy. They come from the saved
    /// directory, or from a peer until this router has caught up.
    pub fn take_former_entries(&mut self) -> Option<RecordEntries> {
        self.own.former.take()
    }

    /// The counters since startup.
    pub fn counters(&self) -> &Counters {
        &self.connections.reports.counters
    }

    /// Sets an entry of our record; `None` deletes it. Changes are batched until
    /// [`Self::send_record_entries`] or the next timeout. The record must stay below 1 MiB, or
    /// other routers refuse it.
    pub fn set<F: RecordEntry>(&mut self, id: &F::Id, entry: Option<&F>, now: Instant) {
        if self.own.record.entries.set(id, entry) {
            self.own.changed(now);
        }
    }

    /// Does the same for several entries of one kind.
    pub fn set_each<F: RecordEntry>(
        &mut self,
        entries: impl IntoIterator<Item = (F::Id, Option<F>)>,
        now: Instant,
    ) {
        if self.own.record.entries.set_each(entries) {
            self.own.changed(now);
        }
    }

    /// Replaces all our record entries of one kind.
    pub fn set_all<F: RecordEntry>(
        &mut self,
        entries: impl IntoIterator<Item = (F::Id, F)>,
        now: Instant,
    ) {
        if self.own.record.entries.set_all(entries) {
            self.own.changed(now);
        }
    }

    /// The bytes that our record has left for further entries; `None` if the entries exceed the
    /// limit, so that the peers lack some.
    pub fn record_room(&self) -> Option<usize> {
        crate::directory::ENTRIES_LIMIT.checked_sub(self.own.record.entries.size())
    }

    /// Adds an address at which peers can dial this router to its record, unless the addresses are
    /// configured.
    pub fn advertise(&mut self, address: IpAddr, now: Instant) {
        self.own.advertise(address, now);
    }

    /// Exempts the pending record changes from the rate limit.
    pub fn expedite_record(&mut self, now: Instant) {
        self.own.publish_at(now);
    }

    /// Publishes pending record changes, subject to the rate limit. Returns whether there are
    /// outputs to poll.
    pub fn send_record_entries(&mut self, now: Instant) -> bool {
        self.advance(now);
        !self.outputs.is_empty()
    }

    /// The record entries of a router, which may be this one.
    pub fn record_entries(&self, peer: PeerName) -> Option<&RecordEntries> {
        Some(&self.own_or_peer_record(peer)?.entries)
    }

    fn own_or_peer_record(&self, peer: PeerName) -> Option<&Record> {
        if peer == self.me {
            Some(&self.own.record)
        } else {
            self.directory.record(peer)
        }
    }

    /// The record of another router.
    pub fn record(&self, peer: PeerName) -> Option<&Record> {
        self.directory.record(peer).filter(|_| peer != self.me)
    }

    /// The records of all other routers.
    pub fn records(&self) -> impl Iterator<Item = &Record> + Clone {
        self.directory
            .records()
            .filter(|record| record.name != self.me)
    }

    /// Encodes all records and removals for storage on disk. If they are lost, anti-entropy
    /// restores them.
    pub fn directory(&self) -> Vec<u8> {
        self.directory.encode()
    }

    /// A hash that changes whenever [`Self::directory`] does.
    pub fn directory_hash(&self) -> u128 {
        self.directory.hash()
    }

    /// Returns whether a peer is reachable, over a session or through relays.
    pub fn reaches(&self, peer: PeerName) -> bool {
        self.reachability.reaches(peer)
    }

    /// When a peer became unreachable; `None` if it is reachable, or has never been reached since
    /// startup.
    pub fn lost_since(&self, peer: PeerName) -> Option<Instant> {
        self.reachability.lost_since(peer)
    }

    /// How long a peer has been unreachable. For a peer that was never reached, the time since its
    /// record arrived.
    pub fn silent_for(&self, peer: PeerName, now: Instant) -> Duration {
        self.reachability.silent_for(peer, now)
    }

    /// Returns whether two routers have a session, according to their records. One of them may be
    /// this router.
    pub fn connected(&self, one: PeerName, two: PeerName) -> bool {
        self.reachability.connected(&self.directory, one, two)
    }

    /// Whether the peers refuse this router because another machine has its identity.
    pub fn is_refused_as_clone(&self) -> bool {
        self.connections.is_refused_as_clone
    }

    /// Returns whether a peer has a session with this router.
    pub fn has_session(&self, peer: PeerName) -> bool {
        self.reachability.has_session(peer)
    }

    /// The remote address of the session with a peer.
    pub fn session_address(&self, peer: PeerName) -> Option<SocketAddr> {
        self.connections.address(peer)
    }

    /// When bytes were last received on the session with a peer.
    pub fn last_heard(&self, peer: PeerName) -> Option<Instant> {
        self.connections.heard(peer)
    }

    /// The relays through which messages reach a peer; empty if the peer is directly connected or
    /// unreachable.
    pub fn relays(&self, peer: PeerName) -> Vec<PeerName> {
        if self.has_session(peer) || !self.reaches(peer) {
            return Vec::new();
        }
        self.reachability
            .message_paths(&self.directory, peer, 0)
            .next()
            .unwrap_or_default()
    }

    /// Returns relay paths for frames, best first, using only hops that are `usable`. The paths
    /// share no relay, and contain none from `avoid`.
    pub fn relay_paths(
        &self,
        to: PeerName,
        avoid: BTreeSet<PeerName>,
        usable: impl Fn(PeerName, PeerName) -> bool,
    ) -> impl Iterator<Item = Vec<PeerName>> {
        self.reachability
            .frame_paths(&self.directory, to, avoid, usable)
    }

    /// Pings a suspect peer. If it does not answer in time, its session is closed.
    pub fn verify(&mut self, peer: PeerName, now: Instant) {
        self.connections.verify(peer, self.extra_timeout(now), now);
        self.advance(now);
    }

    /// Records that a timer scheduled for `due` fired late, at `now`. Late timers indicate load and
    /// extend timeouts.
    pub fn note_delay(&mut self, due: Instant, now: Instant) {
        self.load.count_delay(due, now);
    }

    /// How much peer timeouts are currently extended because of load: usually zero, at most 15 s.
    pub fn extra_timeout(&self, now: Instant) -> Duration {
        self.load.extra_timeout(now)
    }
}

#[cfg(test)]
mod tests;
