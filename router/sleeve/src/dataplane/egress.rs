//! The last step before encryption: a packet is sent at once, or waits in the shaper of its link
//! (`queue/shaper.rs`). A packet for a gateway with a slow downlink first waits in the shaper of
//! that downlink (`downlink.rs`).
//!
//! There are two links (`Egress`): one to the hosts of this site, and a gateway's *uplink* to other
//! sites. The *backlog* of a link is what its sockets have sent and the NIC has not.

use super::downlink::{Divider, Downlinks};
use super::{Dataplane, Event};
use crate::{
    RejectReason,
    chunk::Control,
    congestion::{Detector, Sample},
    drop_reason::DropReason,
    frame::Frame,
    inter_site::{InterSitePath, prepare},
    packet::{ETHERNET_OVERHEAD, Egress, Transmit},
    path::Traffic,
    queue::{Dequeued, Origin, Packet, Shaper},
    rate::Rate,
    relay::{CONTROL_FLOW, FLOW_AT, RelayHeader},
    route::{Route, udp_overhead},
};
use std::{net::SocketAddr, time::Instant};
use weft_gossip::PeerName;

/// The least standing backlog that activates a shaper, in bytes. Within a site, it is more than the
/// kernel holds for a neighbour that does not answer ARP.
const SITE_BACKLOG: usize = 256 << 10;
const UPLINK_BACKLOG: usize = 32 << 10;
/// The longest run that is relayed datagram by datagram, in bytes. The short runs of several flows
/// then leave in one system call, which saves more than their copies cost.
const SHORT_RUN: usize = 8 << 10;

/// The shapers, and the load on the uplink.
pub(super) struct Links {
    /// The shaper of each [`Egress`].
    pub shapers: [Shaper; 2],
    /// The last reported backlog of each [`Egress`], in bytes.
    backlogs: [usize; 2],
    pub downlinks: Downlinks,
    /// Present if the rate of this gateway's downlink is known.
    divider: Option<Divider>,
    dequeued: Dequeued,
    /// The bytes sent to other sites.
    sent: u64,
    congestion: Detector,
}

impl Links {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            shapers: [SITE_BACKLOG, UPLINK_BACKLOG].map(|threshold| Shaper::new(threshold, now)),
            backlogs: [0; 2],
            downlinks: Downlinks::default(),
            divider: None,
            dequeued: Dequeued::default(),
            sent: 0,
            congestion: Detector::default(),
        }
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.shapers
            .iter()
            .filter_map(Shaper::deadline)
            .chain(self.downlinks.deadline())
            .min()
    }

    /// Returns the shapers on the way to a next hop.
    fn towards(&self, hop: PeerName, egress: Egress) -> impl Iterator<Item = &Shaper> {
        self.downlinks
            .shaper(hop)
            .into_iter()
            .chain([&self.shapers[egress as usize]])
    }

    /// Queues a packet in the first shaper on the path to a next hop.
    fn push(&mut self, hop: PeerName, egress: Egress, packet: Packet, now: Instant) {
        if let Some(packet) = self.downlinks.push(hop, packet, now, &mut self.dequeued) {
            self.shapers[egress as usize].push(packet, now, &mut self.dequeued);
        }
    }
}

impl Dataplane {
    /// Accounts for the datagrams of this batch, which are about to be sent.
    pub(super) fn count_sent(&mut self) {
        let transmits = std::mem::take(&mut self.batch.transmits);
        for transmit in &transmits {
            let bytes = transmit.wire_bytes();
            self.links.shapers[transmit.egress as usize].count(bytes, self.batch.now);
            let Some(gateway) = transmit.gateway else {
                continue;
            };
            self.links.sent += bytes as u64;
            self.links.downlinks.count(gateway, bytes, self.batch.now);
            let traffic = Traffic {
                sent: bytes as u64,
                received: 0,
            };
            self.count_link_traffic(gateway, traffic);
        }
        self.batch.transmits = transmits;
    }

    /// Accounts for UDP payloads of these lengths with frames, whose last hop was `hop`.
    pub(super) fn count_received(&mut self, hop: PeerName, from: SocketAddr, lengths: &[usize]) {
        let overhead = usize::from(udp_overhead(from)) + ETHERNET_OVERHEAD;
        let bytes: usize = lengths.iter().map(|length| length + overhead).sum();
        let traffic = Traffic {
            sent: 0,
            received: bytes as u64,
        };
        self.count_link_traffic(hop, traffic);
    }

    fn count_link_traffic(&mut self, hop: PeerName, more: Traffic) {
        if let Some(session) = self.sessions.get_mut(&hop)
            && session.paths.is_inter_site()
        {
            session.paths.record_link_traffic(more, &mut self.batch);
        }
    }

    /// Takes the bytes that the sockets of each link have yet to send. Call it before
    /// [`Dataplane::handle_timeout`]; `backlog` is evaluated only where it is needed.
    pub fn handle_backlog(&mut self, backlog: impl Fn(Egress) -> usize, now: Instant) {
        for egress in Egress::ALL {
            if self.is_release_due(egress, now) {
                self.links.backlogs[egress as usize] = backlog(egress);
            }
        }
    }

    fn is_release_due(&self, egress: Egress, now: Instant) -> bool {
        // What a downlink releases passes the uplink's shaper in the same step.
        let downlinks = self.links.downlinks.deadline();
        let shaper = self.links.shapers[egress as usize].deadline();
        shaper.is_some_and(|due| due <= now)
            || (egress == Egress::Uplink && downlinks.is_some_and(|due| due <= now))
    }

    /// Returns the link to a next hop.
    pub(super) fn egress_to(&self, hop: PeerName) -> Egress {
        let is_inter_site = self
            .sessions
            .get(&hop)
            .is_some_and(|session| session.paths.is_inter_site());
        if is_inter_site {
            Egress::Uplink
        } else {
            Egress::Site
        }
    }

    /// Returns the next hop of frames to a peer.
    pub(super) fn first_hop(&self, peer: PeerName) -> PeerName {
        let path = self
            .sessions
            .get(&peer)
            .and_then(|session| session.paths.used());
        path.and_then(|path| path.relays().first().copied())
            .unwrap_or(peer)
    }

    /// Sends a frame from the bridge to a peer, or queues it.
    #[inline]
    pub(super) fn send_frame(
        &mut self,
        peer: PeerName,
        frame: Frame<'_>,
    ) -> Result<(), DropReason> {
        // A peer that is still away has no path, which is the better reason.
        if self.held.contains(&peer)
            && let Some(session) = self.sessions.get(&peer)
            && session.paths.used().is_some()
        {
            return Err(DropReason::PolicyPending);
        }
        // Usually no link is shaped, and this check saves the lookups of the next hop.
        if self.links.shapers.iter().any(Shaper::is_active) || !self.links.downlinks.is_empty() {
            let hop = self.first_hop(peer);
            let egress = self.egress_to(hop);
            if self.links.towards(hop, egress).any(Shaper::is_active) {
                return self.queue_frame(peer, frame, hop, egress);
            }
        }
        let session = self.sessions.get_mut(&peer).ok_or(DropReason::NoPath)?;
        if session.paths.is_inter_site() {
            session.send_to_other_site(frame, &mut self.batch)
        } else {
            session.send(frame, &mut self.batch)
        }
    }

    fn queue_frame(
        &mut self,
        peer: PeerName,
        frame: Frame<'_>,
        hop: PeerName,
        egress: Egress,
    ) -> Result<(), DropReason> {
        let session = self.sessions.get_mut(&peer).ok_or(DropReason::NoPath)?;
        // Within a site, or while the path MTU is unknown, the MSS is not clamped.
        let unlimited = InterSitePath {
            room: usize::MAX,
            is_high_latency: false,
        };
        let mut path = session.paths.inter_site_path().unwrap_or(unlimited);

        // Segment GSO frames for a slow link too, where a whole one would hold up the other flows.
        path.is_high_latency |= self.links.towards(hop, egress).any(Shaper::is_slow);
        let queued = prepare(frame, path, &mut self.batch.scratch, &mut |frame| {
            let bytes = self.batch.frame_pool.copy(frame.bytes);
            let packet = Packet {
                origin: Origin::Switched(peer, frame.vnet),
                bytes,
            };
            self.links.push(hop, egress, packet, self.batch.now);
            Ok(())
        });
        self.count_shaper_drops(egress);
        queued
    }

    /// Relays a run of datagrams with frames, each of `segment` bytes (`transit.rs`). Returns its
    /// buffer, unless that is lent to a transmit.
    pub(crate) fn handle_run(
        &mut self,
        from: SocketAddr,
        segment: usize,
        mut run: Vec<u8>,
        now: Instant,
    ) -> Option<Vec<u8>> {
        self.batch.now = now;
        if run.len() > SHORT_RUN
            && let Ok(header) = RelayHeader::parse(&run)
            && let Some((previous, _)) = header.neighbours(self.config.me)
            && let Ok((next, to)) = self.addresses.next_hop(&header, from)
            && let egress = self.egress_to(next)
            && !self.links.towards(next, egress).any(Shaper::is_active)
        {
            let mut transmit = Transmit::of_run(to, run, segment);
            transmit.egress = egress;
            transmit.gateway = (egress == Egress::Uplink).then_some(next);
            for length in transmit.lengths() {
                self.counters.datagrams += 1;
                self.counters.relayed.add(*length);
            }
            self.count_received(previous, from, transmit.lengths());
            self.batch.transmits.push(transmit);
            return None;
        }

        // A shaper takes single datagrams, so that a run does not hold up the other flows.
        for datagram in run.chunks_mut(segment) {
            // For a datagram to relay, `open` only parses the header again.
            let opened = self.opener.open(from, datagram);
            self.handle_datagram(&opened, now);
        }
        Some(run)
    }

    /// Relays a datagram to its next hop unchanged, or queues it.
    pub(super) fn relay(
        &mut self,
        from: SocketAddr,
        header: &RelayHeader,
        datagram: &[u8],
    ) -> Result<(), RejectReason> {
        let (next, to) = self.addresses.next_hop(header, from)?;
        let egress = self.egress_to(next);
        // Control traffic, such as heartbeats, neither counts as load nor waits in a shaper.
        if let Some((previous, _)) = header.neighbours(self.config.me)
            && header.flow != CONTROL_FLOW
        {
            self.count_received(previous, from, &[datagram.len()]);
        }
        if header.flow != CONTROL_FLOW && self.links.towards(next, egress).any(Shaper::is_active) {
            let packet = Packet {
                origin: Origin::Transit(from, datagram.len()),
                bytes: self.batch.frame_pool.copy(datagram),
            };
            self.links.push(next, egress, packet, self.batch.now);
            self.count_shaper_drops(egress);
        } else {
            self.send_relayed((next, to), egress, datagram);
        }
        Ok(())
    }

    fn send_relayed(
        &mut self,
        (next, to): (PeerName, SocketAddr),
        egress: Egress,
        datagram: &[u8],
    ) {
        // The datagram has its relay header already.
        let route = Route {
            to,
            relays: Vec::new(),
        };
        self.batch.send_datagram(route, datagram);
        if let Some(transmit) = self.batch.transmits.last_mut() {
            transmit.egress = egress;
            if egress == Egress::Uplink && datagram.get(FLOW_AT) != Some(&CONTROL_FLOW) {
                transmit.gateway = Some(next);
            }
        }
        self.counters.relayed.add(datagram.len());
    }

    /// Sends the queued packets that their links can take now. Only the coordinator thread does
    /// this, so flows keep their order.
    pub(super) fn release(&mut self, now: Instant) {
        for egress in Egress::ALL {
            if !self.is_release_due(egress, now) {
                continue;
            }
            if egress == Egress::Uplink {
                self.release_downlinks(now);
            }
            let Links {
                shapers,
                backlogs,
                dequeued,
                ..
            } = &mut self.links;
            let shaper = &mut shapers[egress as usize];
            if shaper.deadline().is_some_and(|due| due <= now) {
                shaper.release(backlogs[egress as usize], now, dequeued);
            }
            let mut packets = std::mem::take(&mut dequeued.packets);
            for packet in packets.drain(..) {
                self.send_released(packet, egress);
            }
            self.links.dequeued.packets = packets;
            self.count_shaper_drops(egress);
        }
    }

    /// Dequeues what the downlinks can take now. If the uplink has a queue, the packets join that.
    fn release_downlinks(&mut self, now: Instant) {
        let Links {
            shapers,
            downlinks,
            dequeued,
            ..
        } = &mut self.links;
        downlinks.release(
            |gateway| self.sessions.get(&gateway)?.paths.share,
            now,
            dequeued,
        );
        let uplink = &mut shapers[Egress::Uplink as usize];
        if uplink.is_active() {
            let mut packets = std::mem::take(&mut dequeued.packets);
            for packet in packets.drain(..) {
                uplink.push(packet, now, dequeued);
            }
            dequeued.packets = packets;
        }
    }

    fn send_released(&mut self, Packet { origin, bytes }: Packet, egress: Egress) {
        match origin {
            Origin::Switched(peer, vnet) => {
                let session = self.sessions.get_mut(&peer).ok_or(DropReason::NoPath);
                let frame = Frame {
                    bytes: &bytes,
                    vnet,
                };
                if let Err(reason) =
                    session.and_then(|session| session.send(frame, &mut self.batch))
                {
                    self.counters.drop_captured(&bytes, reason, self.batch.now);
                }
            }
            Origin::Transit(from, _) => {
                // The queue does not store the next hop, whose address may have changed meanwhile.
                match RelayHeader::parse(&bytes)
                    .and_then(|header| self.addresses.next_hop(&header, from))
                {
                    Ok(hop) => self.send_relayed(hop, egress, &bytes),
                    Err(reason) => self.counters.reject(reason),
                }
            }
            // These wait only in a worker's queue, never in a shaper.
            Origin::Captured(_) | Origin::Received(_) | Origin::Rejoined(_) => {}
        }
        self.batch.frame_pool.recycle(bytes);
    }

    fn count_shaper_drops(&mut self, egress: Egress) {
        self.counters.io.marked += std::mem::take(&mut self.links.dequeued.marked);
        while let Some((packet, reason)) = self.links.dequeued.dropped.pop() {
            let is_uplink_full = egress == Egress::Uplink && reason == DropReason::QueueFull;
            let reason = if is_uplink_full {
                DropReason::SiteLimit
            } else {
                reason
            };
            self.handle_queue_drop(&packet, reason, self.batch.now);
            self.batch.frame_pool.recycle(packet.bytes);
        }
    }

    /// Sets the rate at which a gateway can receive. This gateway divides its own rate among the
    /// senders, and shapes what it sends to the others.
    pub(super) fn set_downlink_rate(
        &mut self,
        gateway: PeerName,
        rate: Option<Rate>,
        now: Instant,
    ) {
        if gateway == self.config.me {
            self.links.divider = rate.map(|rate| Divider::new(rate, now));
        } else {
            self.links.downlinks.set_rate(gateway, rate, now);
        }
    }

    /// Sends other gateways their shares of the downlink. This has no timer of its own: it runs
    /// with every timeout, and busy links have frequent heartbeats.
    pub(super) fn divide_downlink(&mut self, now: Instant) {
        let Some(divider) = &mut self.links.divider else {
            return;
        };
        if !divider.is_due(now) {
            return;
        }

        let received = self
            .sessions
            .iter()
            .map(|(peer, session)| (*peer, session.paths.link_traffic.received))
            .filter(|(_, bytes)| *bytes > 0)
            .collect();
        for (gateway, share) in divider.divide(received, now) {
            if let Some(session) = self.sessions.get_mut(&gateway)
                && let Some(route) = session.paths.direct().and_then(|link| link.route.as_ref())
            {
                self.batch
                    .send_control(&mut session.keys, route, 0, Control::Share(share), 0);
            }
        }
    }

    /// Reports congestion that this gateway's traffic causes beyond its NIC, as seen in the RTTs of
    /// its links. Like `divide_downlink`, it relies on the timers of the heartbeats.
    pub(super) fn watch_uplink(&mut self, now: Instant) {
        if !self.links.congestion.is_due(now) {
            return;
        }
        let elsewhere = self
            .sessions
            .iter()
            .filter(|(_, session)| session.paths.is_inter_site());
        let received: u64 = elsewhere
            .clone()
            .map(|(_, session)| session.paths.link_traffic.received)
            .sum();
        let round_trips =
            elsewhere.filter_map(|(peer, session)| Some((*peer, session.paths.link_rtt()?)));
        let sample = Sample {
            at: now,
            sent: self.links.sent,
            received,
            round_trips: round_trips.collect(),
        };
        if let Some(congestion) = self.links.congestion.add(sample) {
            self.batch.events.push_back(Event::Congested(congestion));
        }
    }
}
