//! The simulated network and clock: datagrams and TCP connections.
//!
//! TCP delivers bytes in order and never loses them. They wait while a path is blocked. A router
//! that exits resets its connections. A host without power is silent, and resets stale connections
//! once it is back. QUIC connections are the same streams on the path of sleeve, and nothing resets
//! them.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use weft_gossip::{ConnectionId, TransportKind, WRITE_REPORT_BYTES};

use super::World;
use super::events::{Events, HostId};
use super::line::Line;
use super::paths::{Paths, Traffic};

/// TCP notices within this time that a path is open again.
const LONGEST_BACKOFF: Duration = Duration::from_secs(1);
/// The headers of a segment, in bytes.
const HEADERS: usize = 60;

/// A TCP segment, or the reason why the other end closed.
pub(super) type Segment = Result<Vec<u8>, &'static str>;

/// One end of a connection.
#[derive(Debug)]
struct End {
    host: HostId,
    /// What carries the stream, or `None` if nothing will ever arrive again.
    traffic: Option<Traffic>,
    /// The router's ID for the connection, or `None` once it is closed.
    id: Option<ConnectionId>,
    arriving: VecDeque<(Duration, Segment)>,
    /// Bytes in flight to this end.
    under_way: usize,
    /// Bytes delivered since the last report to the sender.
    unreported: usize,
}

/// The network, with all packets in flight.
pub(super) struct Network {
    /// Since the start of the world.
    pub(super) now: Duration,
    pub(super) paths: Paths,
    pub(super) line: Option<Line>,
    pub(super) events: Events,
    connections: BTreeMap<u64, [End; 2]>,
    /// Maps a router's connection IDs to connection ends. `None` while dialling.
    by_id: BTreeMap<(HostId, ConnectionId), Option<(u64, usize)>>,
    count: u64,
    rng: StdRng,
}

impl Network {
    pub(super) fn new(paths: Paths, seed: u64) -> Self {
        Self {
            now: Duration::ZERO,
            paths,
            line: None,
            events: Events::default(),
            connections: BTreeMap::new(),
            by_id: BTreeMap::new(),
            count: 0,
            rng: StdRng::seed_from_u64(seed),
        }
    }

    /// Schedules an event after a delay.
    pub(super) fn after(&mut self, delay: Duration, event: impl FnOnce(&mut World) + 'static) {
        self.events.plan(self.now + delay, event);
    }

    /// Sends a packet that is `size` bytes long with its IP header. It arrives once, twice or
    /// never.
    pub(super) fn send_packet(
        &mut self,
        (from, to): (HostId, HostId),
        traffic: Traffic,
        size: usize,
        arrives: impl FnOnce(&mut World) + Clone + 'static,
    ) {
        for delay in self.paths.packet(from, to, traffic, size) {
            if let Some(wait) = self.cross_line((from, to), size) {
                self.after(delay + wait, arrives.clone());
            }
        }
    }

    /// Passes a packet to the [`Line`], if there is one.
    pub(super) fn cross_line(&mut self, path: (HostId, HostId), size: usize) -> Option<Duration> {
        match &mut self.line {
            Some(line) => line.carry(path, size, self.now),
            None => Some(Duration::ZERO),
        }
    }

    pub(super) fn connections(&self) -> usize {
        self.connections.len()
    }

    /// A router begins to dial.
    pub(super) fn dial(&mut self, host: HostId, id: ConnectionId) {
        self.by_id.insert((host, id), None);
    }

    /// Whether a router still wants this connection.
    pub(super) fn is_wanted(&self, host: HostId, id: ConnectionId) -> bool {
        self.by_id.contains_key(&(host, id))
    }

    /// Establishes a connection between two routers, each with its own ID for it.
    pub(super) fn connect(&mut self, ends: [(HostId, ConnectionId); 2], transport: TransportKind) {
        let traffic = Some(if transport == TransportKind::Tcp {
            Traffic::Tcp
        } else {
            Traffic::Sleeve
        });
        self.count += 1;
        for (end, (host, id)) in ends.into_iter().enumerate() {
            self.by_id.insert((host, id), Some((self.count, end)));
        }
        let end = |(host, id)| End {
            host,
            traffic,
            id: Some(id),
            arriving: VecDeque::new(),
            under_way: 0,
            unreported: 0,
        };
        self.connections.insert(self.count, ends.map(end));
    }

    pub(super) fn is_tcp(&self, host: HostId, id: ConnectionId) -> bool {
        let end = self.by_id.get(&(host, id)).copied().flatten();
        end.is_some_and(|(connection, end)| {
            self.connections[&connection][end].traffic == Some(Traffic::Tcp)
        })
    }

    /// Silences the current connections from one host to another for good. Later connections work.
    pub(super) fn sever(&mut self, (from, to): (HostId, HostId)) {
        for ends in self
            .connections
            .values_mut()
            .filter(|ends| (ends[0].host, ends[1].host) == (from, to))
        {
            ends.iter_mut().for_each(|end| end.traffic = None);
        }
    }

    /// A router sends bytes.
    pub(super) fn send(&mut self, host: HostId, id: ConnectionId, bytes: Vec<u8>) {
        if let Some((connection, end)) = self.by_id.get(&(host, id)).copied().flatten() {
            self.put(connection, 1 - end, Ok(bytes));
        }
    }

    /// A router closes a connection, or its kernel does because the router has ended.
    pub(super) fn close(&mut self, host: HostId, id: ConnectionId, reason: &'static str) {
        if let Some((connection, end)) = self.forget(host, id) {
            self.put(connection, 1 - end, Err(reason));
        }
    }

    /// Drops one end's state without notifying the other end.
    pub(super) fn forget(&mut self, host: HostId, id: ConnectionId) -> Option<(u64, usize)> {
        let (connection, end) = self.by_id.remove(&(host, id))??;
        let ends = self.connections.get_mut(&connection)?;
        ends[end].id = None;
        if ends.iter().all(|end| end.id.is_none()) {
            self.connections.remove(&connection);
        }
        Some((connection, end))
    }

    /// The connection IDs of a host's router.
    pub(super) fn ids(&self, host: HostId) -> Vec<ConnectionId> {
        let all = (host, ConnectionId(0))..=(host, ConnectionId(u64::MAX));
        self.by_id.range(all).map(|((_, id), _)| *id).collect()
    }

    /// The hosts at the far and at this end of a connection.
    pub(super) fn hosts(&self, connection: u64, end: usize) -> Option<(HostId, HostId)> {
        let ends = self.connections.get(&connection)?;
        Some((ends[1 - end].host, ends[end].host))
    }

    /// Takes the next segment that has arrived at an end, with the router's connection ID. If the
    /// router no longer knows the connection, its kernel resets it.
    pub(super) fn take_arrived(
        &mut self,
        connection: u64,
        end: usize,
    ) -> Option<(ConnectionId, Segment)> {
        let (from, to) = self.hosts(connection, end)?;
        let traffic = self.connections[&connection][end].traffic?;
        if !self.paths.passes(from, to, traffic) {
            return None;
        }
        let this = &mut self.connections.get_mut(&connection)?[end];
        let (_, segment) = this.arriving.pop_front_if(|(at, _)| *at <= self.now)?;
        if let Ok(bytes) = &segment {
            this.under_way -= bytes.len();
            this.unreported += bytes.len();
        }
        if this.id.is_none() && traffic == Traffic::Tcp {
            self.put(connection, 1 - end, Err("connection reset"));
        }
        Some((self.connections[&connection][end].id?, segment))
    }

    /// The write progress to report to the sender, if a report is due: its connection ID and the
    /// bytes still queued.
    pub(super) fn report(&mut self, connection: u64, end: usize) -> Option<(ConnectionId, usize)> {
        let ends = self.connections.get_mut(&connection)?;
        let sender = ends[1 - end].id;
        let End {
            under_way,
            unreported,
            ..
        } = &mut ends[end];
        if *unreported < WRITE_REPORT_BYTES {
            return None;
        }
        *unreported = 0;
        Some((sender?, *under_way))
    }

    /// Schedules the retransmission of segments that wait on the path from one host to another.
    pub(super) fn retransmit(&mut self, from: HostId, to: HostId) {
        let waits = |(connection, ends): (&u64, &[End; 2])| {
            let end = (0..2).find(|end| ends[*end].host == to && ends[1 - end].host == from)?;
            (!ends[end].arriving.is_empty()).then_some((*connection, end))
        };
        let waiting: Vec<(u64, usize)> = self.connections.iter().filter_map(waits).collect();
        for (connection, end) in waiting {
            let backoff = self.rng.random_range(Duration::ZERO..LONGEST_BACKOFF);
            self.after(backoff, move |world| world.tcp(connection, end));
        }
    }

    fn put(&mut self, connection: u64, end: usize, segment: Segment) {
        let Some(path) = self.hosts(connection, end) else {
            return;
        };
        let size = HEADERS + segment.as_ref().map_or(0, Vec::len);
        // A dropped segment costs a timeout, and then waits in the queue.
        let wait = self.cross_line(path, size).unwrap_or(3 * LONGEST_BACKOFF);
        let Some(ends) = self.connections.get_mut(&connection) else {
            return;
        };
        let takes = wait + self.paths.segment(path.0, path.1);
        let End {
            arriving,
            under_way,
            ..
        } = &mut ends[end];
        *under_way += segment.as_ref().map_or(0, Vec::len);
        let at = arriving
            .back()
            .map_or(Duration::ZERO, |(last, _)| *last)
            .max(self.now + takes);
        arriving.push_back((at, segment));
        self.events
            .plan(at, move |world| world.tcp(connection, end));
    }
}
