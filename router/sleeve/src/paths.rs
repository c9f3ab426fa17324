//! The paths to one peer. Each path is measured separately, and one is selected to carry frames.
//! The direct path can spread its traffic over several lanes (UDP source ports).
//!
//! A *link* (`is_site_link`) is the direct path between the gateways of two sites. It also carries
//! the frames that they relay for other hosts.

mod lanes;
mod loss;
mod measured;

pub(crate) use measured::MeasuredPath;

use super::{
    ack::{Arrival, LastHeartbeat},
    chunk::{Control, Heartbeat, MtuProbe, VNET_HEADER},
    inter_site::InterSitePath,
    keys::Keys,
    packet::Transmit,
    path::{LinkSample, Path, PathState, Traffic},
    route::{PeerAddresses, Route, udp_overhead},
};
use crate::dataplane::Event;
use crate::{batch::Batch, session::SessionConfig};
use lanes::Lanes;
use measured::Stage;
use std::{
    collections::VecDeque,
    net::SocketAddr,
    time::{Duration, Instant},
};
use weft_gossip::PeerName;

/// The minimum RTT at which GSO frames to another site are segmented in software. At such RTTs, the
/// extra packet loss without segmentation would slow TCP down more than segmentation does.
pub(crate) const HIGH_LATENCY: Duration = Duration::from_millis(10);
/// The maximum size of the chunk header of an unfragmented frame, in bytes.
const MAX_FRAME_HEADER: usize = 3 + VNET_HEADER;
/// The longest delay of MTU discovery after a path change that follows an outage, in milliseconds.
const SEARCH_JITTER: u64 = 30_000;

/// All measured paths to one peer.
pub(crate) struct MeasuredPaths {
    me: PeerName,
    peer: PeerName,
    other_site: bool,
    /// The time to which the idle heartbeats are aligned.
    epoch: Instant,
    /// The state of the paths in `wanted` and of the path in use.
    all: Vec<MeasuredPath>,
    /// The paths that the control plane has asked to measure.
    wanted: Vec<Path>,
    /// The index in `all` of the path that the control plane has selected for frames.
    used_at: Option<usize>,
    /// The number of the newest path. Acks name a path by number, since indices in `all` shift.
    next_number: u8,
    lanes: Lanes,
    /// Until when the first MTU and lane probes wait, unless traffic needs them. A starting router
    /// staggers them, so that they do not delay its handshakes.
    deferred_until: Option<Instant>,
    /// When a path to another site last failed or returned. All paths may share the line at fault.
    last_outage: Option<Instant>,
    last_heartbeat: Option<LastHeartbeat>,
    /// Whether to report the next heartbeat ack on the path in use.
    ping_pending: bool,
    /// All frames on the direct path to a gateway of another site, including relayed ones.
    pub link_traffic: Traffic,
    /// This gateway's share of the peer's downlink in thousandths ([`Control::Share`]), and when it
    /// arrived.
    pub share: Option<(u16, Instant)>,
}

impl MeasuredPaths {
    /// Creates an empty set of paths.
    pub(crate) fn new(peer: PeerName, config: &SessionConfig, now: Instant) -> Self {
        Self {
            me: config.me,
            peer,
            other_site: false,
            epoch: config.epoch,
            all: Vec::new(),
            wanted: Vec::new(),
            used_at: None,
            next_number: 0,
            lanes: Lanes::new(config.lanes, now),
            deferred_until: None,
            last_outage: None,
            last_heartbeat: None,
            ping_pending: false,
            link_traffic: Traffic::default(),
            share: None,
        }
    }

    /// Postpones the first MTU and lane probes to this time, or to the first large frame.
    pub(crate) fn defer_probes(&mut self, until: Instant, now: Instant) {
        if now < until {
            self.deferred_until = Some(until);
            self.lanes.open_late();
        }
    }

    /// Returns the state of the path in use.
    pub(crate) fn in_use(&mut self) -> Option<&mut MeasuredPath> {
        self.all.get_mut(self.used_at?)
    }

    /// Returns the lane on which the given worker thread should send its frames now.
    pub(crate) fn choose_lane(&mut self, thread: u8, now: Instant) -> u8 {
        let has_lanes = !self.other_site && self.in_use().is_some_and(|used| used.path.is_direct());
        if has_lanes {
            self.lanes.choose(thread, now)
        } else {
            0
        }
    }

    /// Records outgoing frames. Heartbeats and probes are sent in proportion to them, so that a
    /// quiet path has little overhead.
    pub(crate) fn record_sent(&mut self, transmit: &Transmit, batch: &mut Batch) {
        let bytes = transmit.lengths().iter().sum();
        let longest = transmit.lengths().iter().copied().max().unwrap_or(0);
        self.lanes.record_sent(batch.thread, bytes, longest);
        // Traffic that fills more than one datagram needs the real path MTU now.
        if self.deferred_until.is_some() && transmit.lengths().len() > 1 {
            self.deferred_until = None;
            batch.mark_changed(self.peer);
        }
        let Some(path) = self.in_use() else { return };
        let largest_packet = longest + usize::from(udp_overhead(transmit.to()));
        let needs_heartbeat = path.live.record_frame(batch.now);
        let needs_mtu_check = path.mtu.sent(bytes, largest_packet, batch.now);
        if needs_heartbeat || needs_mtu_check {
            batch.mark_changed(self.peer);
        }
    }

    /// Records frames on the link to this gateway of another site, whichever hosts they are from
    /// and for.
    ///
    /// Both directions make the link busy. After a NAT rebinding, nothing arrives until the other
    /// gateway learns this router's new address from a heartbeat.
    pub(crate) fn record_link_traffic(&mut self, more: Traffic, batch: &mut Batch) {
        self.link_traffic.sent += more.sent;
        self.link_traffic.received += more.received;
        let Some(link) = self.direct() else { return };
        let needs_heartbeat = link.live.record_frame(batch.now);
        if needs_heartbeat {
            batch.mark_changed(self.peer);
        }
    }

    /// Whether the peer is in another site.
    pub(crate) fn is_inter_site(&self) -> bool {
        self.other_site
    }

    /// Returns the recent minimum RTT of the link to a gateway of another site, while it works.
    pub(crate) fn link_rtt(&self) -> Option<Duration> {
        let link = self.all.iter().find(|known| known.live.is_site_link)?;
        matches!(link.live.stage(), Stage::Up | Stage::Suspect).then(|| link.live.reported_rtt())
    }

    /// Returns the properties of the inter-site path in use. `None` within a site, or while MTU
    /// discovery has neither a result nor an estimate.
    pub(crate) fn inter_site_path(&mut self) -> Option<InterSitePath> {
        let other_site = self.other_site;
        let had_outage = self.last_outage.is_some();
        let path = self.in_use().filter(|_| other_site)?;
        let room = path.mtu.room_for_mss(had_outage)?;
        let room = room.saturating_sub(MAX_FRAME_HEADER);
        let is_high_latency = path.live.rtt().is_some_and(|rtt| rtt >= HIGH_LATENCY);
        Some(InterSitePath {
            room,
            is_high_latency,
        })
    }

    /// Replaces the set of measured paths with `paths`. The path in use is always measured as well.
    pub(crate) fn measure(
        &mut self,
        paths: Vec<Path>,
        other_site: bool,
        addresses: &PeerAddresses,
        now: Instant,
    ) {
        self.other_site = other_site;
        self.wanted = paths;
        self.arrange(self.used(), addresses, now);
        if let Some(direct) = self.direct() {
            direct.live.is_site_link = other_site;
        }
    }

    /// Selects the path for frames. Unless its MTU has just been checked, discovery restarts,
    /// because the MTU may have decreased unnoticed while the path was unused. Frames travel in
    /// small datagrams until a larger size is confirmed, which takes one RTT.
    ///
    /// After an outage, many peers change paths at once. Together their probes would overflow a
    /// thin line, and that loss would change the paths again. So each pair has its own delay.
    pub(crate) fn use_path(&mut self, path: Option<Path>, addresses: &PeerAddresses, now: Instant) {
        let changed = self.used() != path;
        self.arrange(path, addresses, now);
        let last_outage = self.last_outage;
        let jitter = (self.me.as_u64() ^ self.peer.as_u64()) % SEARCH_JITTER;
        let Some(used) = self.in_use().filter(|_| changed) else {
            return;
        };
        if used.mtu.is_stale(now) {
            used.search_mtu(now);
        }
        if let Some(time) = last_outage {
            used.mtu.pace_from(time);
            used.mtu.delay_search(Duration::from_millis(jitter), now);
        }
    }

    /// Adds and removes measured paths, so that only those in `self.wanted` and the path `used`
    /// remain.
    fn arrange(&mut self, used: Option<Path>, addresses: &PeerAddresses, now: Instant) {
        self.all
            .retain(|known| self.wanted.contains(&known.path) || used == Some(known.path));
        for path in self.wanted.iter().copied().chain(used) {
            if !self.all.iter().any(|known| known.path == path) {
                self.next_number = self.next_number.wrapping_add(1);
                self.all
                    .push(MeasuredPath::new(path, self.next_number, self.epoch, now));
            }
        }
        self.used_at = self.all.iter().position(|known| Some(known.path) == used);
        self.readdress(addresses, now);
    }

    /// Recomputes the routes after an address change. Returns whether any of them changed.
    pub(crate) fn readdress(&mut self, addresses: &PeerAddresses, now: Instant) -> bool {
        let mut changed = false;
        for known in &mut self.all {
            let route = addresses.route(known.path, self.peer);
            if known.route != route {
                known.route = route;
                known.search_mtu(now);
                changed = true;
            }
        }
        changed
    }

    /// The path in use.
    pub(crate) fn used(&self) -> Option<Path> {
        Some(self.all.get(self.used_at?)?.path)
    }

    /// Returns the direct path, if it is being measured.
    pub(crate) fn direct(&mut self) -> Option<&mut MeasuredPath> {
        self.all.iter_mut().find(|known| known.path.is_direct())
    }

    /// Iterates over all measured paths.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &MeasuredPath> {
        self.all.iter()
    }

    /// Returns the number of open lanes, including lane 0.
    pub(crate) fn open_lanes(&self) -> usize {
        self.lanes.count_open()
    }

    /// Whether there is at least one path and all paths are down.
    pub(crate) fn are_down(&self) -> bool {
        !self.all.is_empty()
            && self
                .all
                .iter()
                .all(|known| known.live.stage() == Stage::Down)
    }

    /// Schedules an immediate heartbeat on every path.
    pub(crate) fn ping_all(&mut self, now: Instant) {
        for known in &mut self.all {
            known.live.ping(now);
        }
    }

    /// Schedules an immediate heartbeat on the path in use. Its ack is reported with
    /// [`Event::Pong`].
    pub(crate) fn ping(&mut self, now: Instant) {
        if let Some(path) = self.in_use() {
            path.live.ping(now);
            self.ping_pending = true;
        }
    }

    /// Periodically repeats the ack of the last heartbeat while its path carries heavy traffic
    /// (`ack.rs`).
    pub(crate) fn repeat_ack(&mut self, arrival: &Arrival, keys: &mut Keys, batch: &mut Batch) {
        let Some(last) = &mut self.last_heartbeat else {
            return;
        };
        if let Some(again) = last.repeat(arrival, batch.now) {
            self.send_ack(Control::HeartbeatAck(again), arrival, keys, batch);
        }
    }

    /// Handles a heartbeat, a probe or an ack.
    pub(crate) fn control(
        &mut self,
        control: Control,
        arrival: &Arrival,
        keys: &mut Keys,
        batch: &mut Batch,
    ) {
        batch.mark_changed(self.peer);
        match control {
            Control::Heartbeat(heartbeat) => {
                self.last_heartbeat = Some(LastHeartbeat::new(heartbeat, *arrival, batch.now));
                self.send_ack(Control::HeartbeatAck(heartbeat), arrival, keys, batch);
                // The peer tries a relay because the direct path fails. Find out before our next
                // frame is lost there.
                if !arrival.back.is_direct()
                    && let Some(used) = self.in_use().filter(|used| used.path.is_direct())
                {
                    used.live.request_heartbeat(batch.now);
                }
            }
            Control::HeartbeatAck(heartbeat) => self.handle_ack(heartbeat, keys, batch),
            Control::MtuProbe(probe) => self.send_ack(Control::MtuAck(probe), arrival, keys, batch),
            Control::MtuAck(probe) => self.handle_mtu_ack(probe, batch.now),
            Control::LaneProbe(lane) => self.ack_lane_probe(lane, keys, batch),
            Control::LaneAck(lane) => self.lanes.handle_ack(lane),
            Control::Share(thousandths) => self.share = Some((thousandths, batch.now)),
        }
    }

    /// Sends an ack on both the return path and the path in use. Sending on both keeps a one-way
    /// failure from making the peer's working path look down. On an inter-site link, the ack uses
    /// only that link, so that the peer measures the link's true quality.
    fn send_ack(&mut self, ack: Control, arrival: &Arrival, keys: &mut Keys, batch: &mut Batch) {
        let back = Route::new(self.me, arrival.back, self.peer, arrival.from);
        let is_site_link = self.other_site && arrival.back.is_direct();
        let used = self
            .in_use()
            .filter(|path| path.route.is_some() && !is_site_link);
        // If the return path is the path in use, one ack is enough.
        if used.as_ref().is_none_or(|used| used.path != arrival.back) {
            batch.send_control(keys, &back, 0, ack, 0);
        }
        if let Some(route) = used.and_then(|used| used.route.as_ref()) {
            batch.send_control(keys, route, 0, ack, 0);
        }
    }

    /// Handles a heartbeat ack.
    fn handle_ack(&mut self, heartbeat: Heartbeat, keys: &mut Keys, batch: &mut Batch) {
        let Some(at) = self
            .all
            .iter()
            .position(|known| known.number == heartbeat.path)
        else {
            return;
        };

        let round_trip = self.all[at].live.handle_ack(heartbeat.sequence, batch.now);
        if let Some(round_trip) = round_trip
            && self.ping_pending
            && Some(at) == self.used_at
        {
            self.ping_pending = false;
            batch.events.push_back(Event::Pong {
                peer: self.peer,
                round_trip,
            });
        }
        if self.deferred_until.is_none() {
            self.probe_lanes(heartbeat, keys, batch);
        }
    }

    fn handle_mtu_ack(&mut self, probe: MtuProbe, now: Instant) {
        if let Some(known) = self.all.iter_mut().find(|known| known.number == probe.path) {
            known.mtu.handle_ack(probe.round, probe.size, now);
        }
    }

    /// Acknowledges a lane probe. The probe's source port is send-only, so the ack goes to the
    /// source address of the last heartbeat instead.
    fn ack_lane_probe(&mut self, lane: u8, keys: &mut Keys, batch: &mut Batch) {
        if let Some(heartbeat) = self.last_heartbeat.as_ref().map(LastHeartbeat::arrival) {
            self.send_ack(Control::LaneAck(lane), &heartbeat, keys, batch);
        }
    }

    /// Probes the lanes if the acknowledged heartbeat was sent on the direct path.
    fn probe_lanes(&mut self, acked: Heartbeat, keys: &mut Keys, batch: &mut Batch) {
        let direct = self.all.iter_mut().find(|known| known.path.is_direct());
        let direct = direct.filter(|path| path.number == acked.path && !self.other_site);
        let Some(MeasuredPath {
            route: Some(route),
            live,
            mtu,
            ..
        }) = direct
        else {
            return;
        };

        let full = mtu.usable().saturating_sub(udp_overhead(route.to)).into();
        for (lane, length) in self.lanes.probe(full, batch.now) {
            batch.send_control(keys, route, lane, Control::LaneProbe(lane), length);
        }
        // Lane probes have no timer. Request a heartbeat, whose ack brings us back here to repeat a
        // lost probe.
        if self.lanes.awaits_ack() {
            live.request_heartbeat(batch.now);
        }
    }

    /// Handles `EMSGSIZE` for an IP packet of `size` bytes to the first hop `to`. Returns whether
    /// any path has that hop.
    pub(crate) fn handle_too_large(&mut self, to: SocketAddr, size: u16, now: Instant) -> bool {
        let mut has_hop = false;
        for known in &mut self.all {
            if known.route.as_ref().is_some_and(|route| route.to == to) {
                known.mtu.handle_too_large(size, now);
                has_hop = true;
            }
        }
        has_hop
    }

    /// Whether a path gets MTU probes. Between sites, a detour gets them only once it is in use:
    /// many are tried just when the line is in trouble.
    fn may_probe(&self, path: Path) -> bool {
        let is_unused_relay = self.other_site && !path.is_direct() && self.used() != Some(path);
        self.deferred_until.is_none() && !is_unused_relay
    }

    /// When [`MeasuredPaths::timeout`] is due.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.all
            .iter()
            .map(|known| known.deadline(self.may_probe(known.path)))
            .chain(self.deferred_until)
            .min()
    }

    /// Sends the heartbeats and probes that are due.
    pub(crate) fn timeout(&mut self, keys: &mut Keys, batch: &mut Batch) {
        if self
            .in_use()
            .is_some_and(|used| used.live.has_missed(batch.now))
        {
            // Test the alternatives now, so that their state is known by the time the path in use
            // is declared down.
            self.ping_all(batch.now);
        }
        if self.deferred_until.is_some_and(|until| until <= batch.now) {
            self.deferred_until = None;
            // The ack of this heartbeat starts the lane probes.
            self.ping_all(batch.now);
        }

        for at in 0..self.all.len() {
            let may_probe = self.may_probe(self.all[at].path);
            let known = &mut self.all[at];
            if let Some(time) = self.last_outage {
                known.mtu.pace_from(time);
            }
            // The probes go first, so that the MTU is known when the first heartbeat ack arrives.
            if may_probe {
                known.probe_mtu(keys, batch);
            }
            known.send_heartbeat(keys, batch);
        }
    }

    /// Reports the paths that have changed since they were last reported.
    pub(crate) fn report(&mut self, events: &mut VecDeque<Event>, now: Instant) {
        for known in &mut self.all {
            if self.other_site && known.has_failed_or_returned() {
                self.last_outage = Some(now);
                known.mtu.pace_from(now);
            }
            let Some(state) = known.report(now) else {
                continue;
            };
            events.push_back(Event::Path {
                peer: self.peer,
                path: known.path,
                state,
            });
            if known.live.is_site_link
                && let PathState::Up { rtt, loss, .. } = state
            {
                let sample = LinkSample {
                    rtt,
                    loss,
                    traffic: self.link_traffic,
                };
                events.push_back(Event::Link {
                    peer: self.peer,
                    sample,
                });
            }
        }
    }
}
