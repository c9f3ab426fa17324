//! The connections between simulated nodes: ordered bytes, latency, cut paths.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::underlay::{Edge, Medium, Route, TCP_PORTS, Underlay};
use super::{NodeId, Sim};
use crate::event::{Connected, ConnectionId, DialMode, Input, WRITE_REPORT_BYTES};
use crate::target::{DEFAULT_PORT, Target, TransportKind};

/// The intervals between SYN retransmissions, and the final wait before the dial times out.
const RESEND: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(2)];
const LAST_WAIT: Duration = Duration::from_secs(2);
/// TCP and QUIC retransmit a lost packet after this time plus one RTT.
const RESEND_AT_LEAST: Duration = Duration::from_millis(200);
/// How often in a row one segment can be lost.
const LOSS_LIMIT: usize = 5;
/// How long a NAT lets replies in after a host's last datagram.
const FLOW_TIMEOUT: Duration = Duration::from_secs(30);
const SPARE_PORT: u16 = 50_000;

/// A scheduled network event.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Event {
    /// A SYN reaches the remote host, unless the path is cut.
    Arrive { wire: u64, resent: usize },
    /// A dial times out.
    Unanswered { wire: u64 },
    /// Data arrives at one end of a wire.
    Deliver { wire: u64, end: usize },
}

/// An item in flight on a wire.
#[derive(Debug)]
enum Segment {
    Connected,
    Bytes(Vec<u8>),
    /// The other side closed, or its process ended.
    End(&'static str),
}

#[derive(Debug)]
struct End {
    node: NodeId,
    /// The connection ID in the node's mesh; `None` before it is accepted and after it is closed.
    connection: Option<ConnectionId>,
    /// The items in flight to this end, in order, each with its arrival time.
    inbound: VecDeque<(Instant, Segment)>,
    /// Bytes sent from this end since the last `Input::Writable`.
    unreported: usize,
}

/// One TCP connection: end 0 dialled, end 1 was dialled.
#[derive(Debug)]
struct Wire([End; 2]);

/// How a wire was dialled.
#[derive(Debug, Clone, Copy)]
struct Dial {
    from: NodeId,
    address: SocketAddr,
    /// The source port of a QUIC connection. Without an underlay, all connections are TCP.
    udp_port: Option<u16>,
    mode: DialMode,
}

/// All connections and all cut paths.
#[derive(Debug, Default)]
pub(super) struct Network {
    wires: BTreeMap<u64, Wire>,
    dials: BTreeMap<u64, Dial>,
    routes: BTreeMap<u64, Route>,
    /// The wires whose route is known to exist in the current underlay.
    pub(super) verified: BTreeSet<u64>,
    /// When each node last sent from its QUIC port to an address.
    flows: BTreeMap<(NodeId, SocketAddr), Instant>,
    by_connection: BTreeMap<(NodeId, ConnectionId), (u64, usize)>,
    cut: BTreeSet<(NodeId, NodeId)>,
    /// The ID of the latest wire. IDs count the dials.
    last: u64,
}

impl Network {
    pub(super) fn dials(&self) -> u64 {
        self.last
    }

    pub(super) fn cut(&mut self, from: NodeId, to: NodeId) {
        self.cut.insert((from, to));
    }

    /// Restores all paths. Returns the ends that have stalled data.
    pub(super) fn heal(&mut self) -> Vec<(u64, usize)> {
        self.cut.clear();
        let mut stalled = Vec::new();
        for (id, Wire(ends)) in &self.wires {
            for (index, end) in ends.iter().enumerate() {
                if !end.inbound.is_empty() {
                    stalled.push((*id, index));
                }
            }
        }
        stalled
    }

    pub(super) fn find(&self, node: NodeId, connection: ConnectionId) -> Option<(u64, usize)> {
        self.by_connection.get(&(node, connection)).copied()
    }

    pub(super) fn wires_of(&self, node: NodeId) -> Vec<(u64, usize)> {
        let all = (node, ConnectionId(0))..(node + 1, ConnectionId(0));
        self.by_connection.range(all).map(|(_, at)| *at).collect()
    }

    fn forget_end(&mut self, id: u64, end: usize) {
        let Some(Wire(ends)) = self.wires.get_mut(&id) else {
            return;
        };
        ends[end].inbound.clear();
        if let Some(connection) = ends[end].connection.take() {
            self.by_connection.remove(&(ends[end].node, connection));
        }
        if ends.iter().all(|end| end.connection.is_none()) {
            self.wires.remove(&id);
            self.dials.remove(&id);
            self.routes.remove(&id);
            self.verified.remove(&id);
        }
    }
}

impl Sim {
    pub(super) fn handle_event(&mut self, event: Event) {
        match event {
            Event::Arrive { wire, resent } => self.arrive(wire, resent),
            Event::Unanswered { wire } => self.fail(wire, "timed out"),
            Event::Deliver { wire, end } => self.deliver(wire, end),
        }
    }

    /// Draws the latency of one segment.
    fn one_way(&mut self, from: NodeId, to: NodeId) -> Duration {
        let shortest = *self.latency.start();
        let longest = *self.latency.end();
        let near = shortest + (longest - shortest).mul_f64(self.entropy.fraction());
        if self.nodes[from].options.site == self.nodes[to].options.site {
            return near;
        }
        let (distance, loss) = self.distance;
        // Each loss costs one retransmission timeout, and the retransmission may be lost too.
        let mut latency = near + distance;
        for _ in 0..LOSS_LIMIT {
            if self.entropy.fraction() >= loss {
                break;
            }
            latency += 2 * distance + RESEND_AT_LEAST;
        }
        latency
    }

    pub(super) fn dial(
        &mut self,
        node: NodeId,
        connection: ConnectionId,
        target: &Target,
        mode: DialMode,
    ) {
        let is_quic = self.underlay.is_some() && target.transport() == TransportKind::Quic;
        let dial = target.address().map(|address| Dial {
            from: node,
            address,
            udp_port: is_quic.then_some(DEFAULT_PORT),
            mode,
        });
        let route = dial.and_then(|dial| self.route(node, dial.udp_port, dial.address));
        // Only an underlay can gain a route while the dial lasts.
        let dial = dial.filter(|_| route.is_some() || self.underlay.is_some());
        let to = route.map(|route| route.to);
        let end = |node, connection| End {
            node,
            connection,
            inbound: VecDeque::new(),
            unreported: 0,
        };
        self.network.last += 1;
        let wire = self.network.last;
        // Without a route, the far end is a placeholder and the dial times out.
        let ends = [end(node, Some(connection)), end(to.unwrap_or(node), None)];
        self.network.wires.insert(wire, Wire(ends));
        self.network
            .by_connection
            .insert((node, connection), (wire, 0));
        let latency = self.one_way(node, to.unwrap_or(node));
        self.network.dials.extend(dial.map(|dial| (wire, dial)));
        self.schedule(latency, Event::Arrive { wire, resent: 0 });
    }

    /// Returns the route of a dial, unless a NAT's filter stops it.
    fn open_route(&self, dial: Dial) -> Option<Route> {
        let route = self.route(dial.from, dial.udp_port, dial.address)?;
        let Some(underlay) = &self.underlay else {
            return Some(route);
        };
        let cloud = underlay.cloud(route.to);
        if cloud.edge != Edge::Nat || route.remote[0] == route.local[1] {
            return Some(route);
        }
        let is_admitted = self
            .network
            .flows
            .iter()
            .any(|(&(node, contacted), &sent)| {
                node == route.to
                    && self.now < sent + FLOW_TIMEOUT
                    && cloud.nat.admits(contacted, route.seen_by(1))
            });
        is_admitted.then_some(route)
    }

    /// Notes that one end of a wire has sent a packet, which keeps its NAT open.
    fn refresh_flow(&mut self, wire: u64, end: usize) {
        let Some(dial) = self.network.dials.get(&wire) else {
            return;
        };
        let flow = match (end, dial.udp_port, self.network.routes.get(&wire)) {
            (0, Some(DEFAULT_PORT), _) => (dial.from, dial.address),
            (1, Some(_), Some(route)) => (route.to, route.seen_by(1)),
            _ => return,
        };
        let is_up = |underlay: &Underlay| underlay.is_up([flow.0; 2], Medium::Routed);
        if self.underlay.as_ref().is_some_and(is_up) {
            self.network.flows.insert(flow, self.now);
        }
    }

    /// Finds the route for a packet of a dial. After the first, the spare port may win the race.
    fn find_route(&mut self, wire: u64, resent: usize) -> Option<Route> {
        self.refresh_flow(wire, 0);
        let mut dial = *self.network.dials.get(&wire)?;
        let spare = Dial {
            udp_port: Some(SPARE_PORT),
            ..dial
        };
        let has_spare =
            dial.udp_port.is_some() && resent > 0 && dial.mode != DialMode::ProbeWithoutSparePort;
        if has_spare && self.entropy.fraction() < 0.5 && self.open_route(spare).is_some() {
            dial = spare;
        }
        let route = self.open_route(dial)?;
        self.network.dials.insert(wire, dial);
        self.network.routes.insert(wire, route);
        self.network.wires.get_mut(&wire)?.0[1].node = route.to;
        Some(route)
    }

    /// Lets a QUIC connection follow its client to another source address.
    fn migrate(&mut self, wire: u64) -> Option<()> {
        let dial = *self.network.dials.get(&wire)?;
        if dial.udp_port.is_none() || self.network.verified.contains(&wire) {
            return None;
        }
        let old = *self.network.routes.get(&wire)?;
        let new = self
            .open_route(dial)
            .filter(|new| new.to == old.to && *new != old)?;
        self.network.routes.insert(wire, new);
        let input = Input::Migrated {
            connection: self.network.wires.get(&wire)?.0[1].connection?,
            remote: self.connected(wire, 1)?.remote,
        };
        self.act(new.to, |mesh, now| mesh.handle_input(input, now));
        self.schedule(Duration::ZERO, Event::Deliver { wire, end: 0 });
        Some(())
    }

    /// Returns what one end of a wire sees of it; `None` if the underlay has no such route any
    /// more.
    fn connected(&mut self, wire: u64, end: usize) -> Option<Connected> {
        let dial = *self.network.dials.get(&wire)?;
        let route = *self.network.routes.get(&wire)?;
        if !self.network.verified.contains(&wire) {
            if self.route(dial.from, dial.udp_port, dial.address) != Some(route) {
                return None;
            }
            self.network.verified.insert(wire);
        }

        let node = [dial.from, route.to][end];
        let lie = self.liar.filter(|(liar, _)| *liar == node);
        let port = [dial.udp_port.unwrap_or(TCP_PORTS[1]), DEFAULT_PORT][end];
        Some(Connected {
            remote: lie.map_or(route.seen_by(end), |(_, address)| address),
            local: Some((route.local[end], port).into()),
            binding: dial.udp_port.map(|_| [0; 32]),
        })
    }

    fn fail(&mut self, wire: u64, error: &str) {
        let Some(Wire([dialler, _])) = self.network.wires.get(&wire) else {
            return;
        };
        let node = dialler.node;
        let connection = dialler.connection;
        self.network.forget_end(wire, 0);
        if let Some(connection) = connection {
            let input = Input::DialFailed {
                connection,
                error: error.into(),
            };
            self.act(node, |mesh, now| mesh.handle_input(input, now));
        }
    }

    /// Handles a SYN: the node's mesh accepts the connection, or it is refused.
    fn arrive(&mut self, id: u64, resent: usize) {
        let route = self.find_route(id, resent);
        let Some(Wire([from, to])) = self.network.wires.get(&id) else {
            return;
        };
        let from = from.node;
        let to = to.node;
        let now = self.now;
        let is_cut =
            self.network.cut.contains(&(from, to)) || self.network.cut.contains(&(to, from));
        let Some(connected) = self.connected(id, 1).filter(|_| route.is_some() && !is_cut) else {
            return match RESEND.get(resent) {
                Some(wait) => self.schedule(
                    *wait,
                    Event::Arrive {
                        wire: id,
                        resent: resent + 1,
                    },
                ),
                None => self.schedule(LAST_WAIT, Event::Unanswered { wire: id }),
            };
        };
        let Some(mesh) = &mut self.nodes[to].mesh else {
            return self.fail(id, "connection refused");
        };

        let accepted = mesh.accept(connected, now);
        if let Some(connection) = accepted {
            self.network.by_connection.insert((to, connection), (id, 1));
            if let Some(Wire([_, end])) = self.network.wires.get_mut(&id) {
                end.connection = Some(connection);
            }
        }
        self.put(id, 0, Segment::Connected);
        if accepted.is_none() {
            self.put(id, 0, Segment::End("connection reset"));
        }
        self.drain(to);
    }

    pub(super) fn send(&mut self, node: NodeId, connection: ConnectionId, bytes: Vec<u8>) {
        let Some((id, end)) = self.network.find(node, connection) else {
            return;
        };
        let Some(Wire(ends)) = self.network.wires.get_mut(&id) else {
            return;
        };
        ends[end].unreported += bytes.len();
        let report = ends[end].unreported >= WRITE_REPORT_BYTES;
        if report {
            ends[end].unreported = 0;
        }
        self.refresh_flow(id, end);
        self.put(id, 1 - end, Segment::Bytes(bytes));
        if report && let Some(mesh) = &mut self.nodes[node].mesh {
            let input = Input::Writable {
                connection,
                queued: 0,
            };
            mesh.handle_input(input, self.now);
        }
    }

    /// Closes one end of a wire. The other end sees the close after all data sent before it.
    pub(super) fn close(&mut self, wire: u64, end: usize, reason: &'static str) {
        self.network.forget_end(wire, end);
        self.put(wire, 1 - end, Segment::End(reason));
    }

    /// Sends a segment towards one end of a wire. It never overtakes an earlier one.
    fn put(&mut self, id: u64, end: usize, segment: Segment) {
        let Some(Wire(ends)) = self.network.wires.get(&id) else {
            return;
        };
        let at = self.now + self.one_way(ends[1 - end].node, ends[end].node);
        let Some(Wire(ends)) = self.network.wires.get_mut(&id) else {
            return;
        };
        let at = ends[end]
            .inbound
            .back()
            .map_or(at, |(last, _)| at.max(*last));
        ends[end].inbound.push_back((at, segment));
        self.schedule(at - self.now, Event::Deliver { wire: id, end });
    }

    /// Delivers the items that have arrived at one end, unless the path to it is cut.
    fn deliver(&mut self, id: u64, end: usize) {
        if end == 1 {
            self.migrate(id);
        }
        let Some(connected) = self.connected(id, end) else {
            return;
        };
        while let Some(Wire(ends)) = self.network.wires.get_mut(&id) {
            let from = ends[1 - end].node;
            let node = ends[end].node;
            let arrived = ends[end]
                .inbound
                .front()
                .is_some_and(|(at, _)| *at <= self.now);
            if !arrived || self.network.cut.contains(&(from, node)) {
                return;
            }
            let Some(connection) = ends[end].connection else {
                return;
            };
            let Some((_, segment)) = ends[end].inbound.pop_front() else {
                return;
            };

            let input = match segment {
                Segment::Connected => Input::Dialed {
                    connection,
                    connected,
                },
                Segment::Bytes(bytes) => {
                    self.delivered_bytes += bytes.len() as u64;
                    Input::Received { connection, bytes }
                }
                Segment::End(reason) => {
                    self.network.forget_end(id, end);
                    Input::Closed {
                        connection,
                        error: Some(reason.to_owned()),
                    }
                }
            };
            self.act(node, |mesh, now| mesh.handle_input(input, now));
        }
    }
}
