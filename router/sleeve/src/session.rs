//! The encrypted session with one peer: its keys, its paths, and frame processing in both
//! directions.

use crate::{
    RejectReason, SessionCounters,
    batch::Batch,
    chunk::{Chunk, Chunks},
    dataplane::Event,
    drop_reason::DropReason,
    frame::Frame,
    inter_site::prepare,
    keys::{KeyLimits, Keys, SessionKeys},
    packet::{Data, Egress, Transmit},
    paths::{MeasuredPath, MeasuredPaths},
    reassembly::Reassembler,
    relay::flow_label,
};
use std::time::{Duration, Instant};
use weft_gossip::PeerName;

/// The minimum interval between two requests for new keys.
const KEY_REQUEST_INTERVAL: Duration = Duration::from_secs(5);
/// How long the responder waits for the initiator to confirm new keys. After that, it requests
/// another handshake.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);
/// If all paths are down and the keys are older than this, the session rekeys, since the peer may
/// have lost its keys.
const REKEY_WHEN_DOWN_AFTER: Duration = Duration::from_secs(30);

/// The configuration shared by all sessions of a router.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SessionConfig {
    /// This router's name.
    pub me: PeerName,
    /// The thresholds for rekeying.
    pub limits: KeyLimits,
    /// The number of lanes per session: one per worker thread, each with its own UDP source port.
    pub lanes: u8,
    /// The time to which idle heartbeats are aligned: about when the data plane started.
    pub epoch: Instant,
    /// How many sessions have been created.
    pub sessions: u64,
}

impl SessionConfig {
    /// The number of sessions whose idle heartbeats share one wakeup. Their rekeying begins then
    /// too, so a larger cluster is spread over several seconds.
    const PER_WAKEUP: u64 = 100;

    /// Counts a new session, and returns its configuration.
    pub(crate) fn for_new_session(&mut self) -> Self {
        let offset = Duration::from_secs(self.sessions / Self::PER_WAKEUP % 60);
        self.sessions += 1;
        Self {
            epoch: self.epoch.checked_sub(offset).unwrap_or(self.epoch),
            ..*self
        }
    }
}

/// The encrypted session with one peer.
pub(crate) struct Session {
    peer: PeerName,
    /// The send keys and replay windows. The receive keys are stored in `packet::Opener`.
    pub keys: Keys,
    /// The paths to the peer.
    pub paths: MeasuredPaths,
    /// The datagrams packed in the current batch.
    transmit: Option<Transmit>,
    /// The incomplete frames from the peer.
    reassembler: Reassembler,
    /// The ID of the last frame sent. The initial value is random (the session's first receive
    /// index), so that IDs do not collide with fragments that the peer received before this router
    /// restarted.
    frame_id: u32,
    /// The earliest time for the next request for keys.
    request_keys_at: Instant,
    counters: SessionCounters,
}

impl Session {
    /// Creates a session without keys or paths.
    pub(crate) fn new(peer: PeerName, config: &SessionConfig, now: Instant) -> Self {
        Self {
            peer,
            keys: Keys::new(config.limits),
            paths: MeasuredPaths::new(peer, config, now),
            transmit: None,
            reassembler: Reassembler::default(),
            frame_id: 0,
            request_keys_at: now,
            counters: SessionCounters::default(),
        }
    }

    /// Packs a frame for the path in use. [`Session::flush`] queues it for sending.
    ///
    /// # Errors
    /// If the session has no usable path or no key.
    pub(crate) fn send(&mut self, frame: Frame<'_>, batch: &mut Batch) -> Result<(), DropReason> {
        let is_inter_site = self.paths.is_inter_site();
        let path = self.paths.in_use().ok_or(DropReason::NoPath)?;
        let route = path.route.as_ref().ok_or(DropReason::NoPath)?;
        self.keys.sending().ok_or(DropReason::NoKey)?;
        self.frame_id = self.frame_id.wrapping_add(1);
        self.counters.sent_frames += 1;
        let transmit = self
            .transmit
            .get_or_insert_with(|| batch.begin_transmit(self.peer, route));
        transmit.fills_datagrams = !is_inter_site;
        if !route.relays.is_empty() {
            transmit.set_flow(flow_label(batch.flows.hash_frame(frame.bytes)));
        }
        transmit.add_frame(frame.bytes, frame.vnet, self.frame_id, path.mtu.room());
        Ok(())
    }

    /// Like [`Session::send`], but with segmentation and MSS clamping for a peer in another site
    /// (`inter_site.rs`).
    ///
    /// # Errors
    /// If the session has no usable path or no key.
    pub(crate) fn send_to_other_site(
        &mut self,
        frame: Frame<'_>,
        batch: &mut Batch,
    ) -> Result<(), DropReason> {
        let Some(inter_site_path) = self.paths.inter_site_path() else {
            return self.send(frame, batch);
        };
        let mut scratch = std::mem::take(&mut batch.scratch);
        let sent = prepare(frame, inter_site_path, &mut scratch, &mut |frame| {
            self.send(frame, batch)
        });
        batch.scratch = scratch;
        sent
    }

    /// Finishes the datagrams packed in this batch, and queues them for encryption and sending.
    pub(crate) fn flush(&mut self, hop: PeerName, egress: Egress, batch: &mut Batch) {
        let Some(mut transmit) = self.transmit.take() else {
            return;
        };
        transmit.egress = egress;
        transmit.gateway = (egress == Egress::Uplink).then_some(hop);
        let lane = self.paths.choose_lane(batch.thread, batch.now);
        // The datagrams are dropped if the key has reached its hard limit (`Keys::reserve`).
        let Some(transmit) = transmit.take_counters(&mut self.keys, lane) else {
            return;
        };
        self.counters.sent_datagrams += transmit.lengths().len() as u64;
        self.counters.sent_bytes += transmit.lengths().iter().sum::<usize>() as u64;
        self.paths.record_sent(&transmit, batch);
        batch.transmits.push(transmit);
    }

    /// Runs the replay check on a decrypted datagram and handles its chunks. Completed frames go to
    /// [`Batch::frames`].
    ///
    /// # Errors
    /// If the replay check fails or a chunk is invalid. Chunks before an invalid one have been
    /// handled.
    pub(crate) fn receive(
        &mut self,
        data: &Data<'_>,
        batch: &mut Batch,
    ) -> Result<(), RejectReason> {
        let confirms_keys = self.keys.accept(data.header, batch.now)?;
        self.counters.received_datagrams += 1;
        self.counters.received_bytes += data.length as u64;
        // The responder can send under the new keys only now, so test the paths at once.
        if confirms_keys {
            self.paths.ping_all(batch.now);
            batch.mark_changed(self.peer);
        }

        self.paths.repeat_ack(&data.arrival, &mut self.keys, batch);
        for chunk in Chunks::new(data.chunks) {
            match chunk? {
                Chunk::Frame(head, bytes) => {
                    self.reassembler.add(data.sequence, head, bytes, batch)?
                }
                Chunk::Control(control) => {
                    self.paths
                        .control(control, &data.arrival, &mut self.keys, batch)
                }
            }
        }
        Ok(())
    }

    /// Installs the keys from a handshake. The initiator sends heartbeats at once, which confirms
    /// the keys to the responder. Returns the receive indices of evicted keys.
    pub(crate) fn install(&mut self, keys: &SessionKeys, now: Instant) -> Vec<u32> {
        self.counters.handshakes += 1;
        self.request_keys_at = now + CONFIRM_TIMEOUT;
        if self.frame_id == 0 {
            self.frame_id = keys.receive_index;
        }
        if keys.initiator {
            self.paths.ping_all(now);
        }
        self.keys.install(keys, now)
    }

    /// When [`Session::expire`] and [`Session::timeout`] are due.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        let next = match self.keys.suite() {
            Some(_) => self.paths.deadline(),
            // Without keys nothing can be sent, and they are needed only if there is a path.
            None => self.paths.iter().next().map(|_| self.request_keys_at),
        };
        next.into_iter().chain(self.keys.end()).min()
    }

    /// Drops expired keys and timed-out incomplete frames. Returns the receive indices of the
    /// dropped keys.
    pub(crate) fn expire(&mut self, now: Instant) -> Vec<u32> {
        self.reassembler.expire(now);
        self.keys.expire(now)
    }

    /// Sends the heartbeats and probes that are due, and requests keys if necessary.
    pub(crate) fn timeout(&mut self, batch: &mut Batch) {
        batch.mark_changed(self.peer);
        if batch.now >= self.request_keys_at && self.needs_keys(batch.now) {
            self.request_keys_at = batch.now + KEY_REQUEST_INTERVAL;
            batch
                .events
                .push_back(Event::KeysWanted { peer: self.peer });
        }
        if self.keys.suite().is_some() {
            self.paths.timeout(&mut self.keys, batch);
        }
    }

    fn needs_keys(&self, now: Instant) -> bool {
        let Some(installed) = self.keys.installed() else {
            return self.paths.iter().next().is_some();
        };
        self.keys.need_rekey(now)
            || (self.paths.are_down() && now >= installed + REKEY_WHEN_DOWN_AFTER)
    }

    /// Returns a snapshot of the session's statistics.
    pub(crate) fn counters(&self) -> SessionCounters {
        SessionCounters {
            suite: self.keys.suite(),
            used: self.paths.used(),
            paths: self.paths.iter().map(MeasuredPath::counters).collect(),
            lanes: self.paths.open_lanes(),
            frames_lost: self.reassembler.lost(),
            ..self.counters.clone()
        }
    }
}
