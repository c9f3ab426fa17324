//! A simulated network of data planes in virtual time. Datagrams have latency, and the test decides
//! the fate of each. Every node has a minimal control plane that runs the handshakes; the test
//! issues all other commands.
//!
//! The simulator asserts that no (key, counter) combination is ever sent twice.

#![allow(clippy::unwrap_used, reason = "only tests run this code")]

use crate::{
    SessionCounters,
    chunk::VnetHeader,
    dataplane::{Command, Dataplane, Event, Outputs, Setup},
    handshake::{HandshakeConfig, HandshakeError, Handshakes, PROLOGUE},
    keys::{Cipher, KeyLimits, SessionKeys},
    packet::{HEADER, Header, Kind},
    path::{Path, PathState},
    relay::RelayHeader,
    route::Source,
    suite::Suites,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::{Duration, Instant},
};
use weft_gossip::{
    Entropy, Identity, Incarnation, PeerName, Psk,
    noise::{Handshake, Pattern},
};
use weft_mac::MacAddr;

/// The one-way delay of every link.
pub const LATENCY: Duration = Duration::from_micros(100);
/// One millisecond.
pub const MILLI: Duration = Duration::from_millis(1);
/// One second.
pub const SECOND: Duration = Duration::from_secs(1);

/// What the network does to a datagram.
#[derive(Debug, Clone)]
pub enum Fate {
    /// It is delivered after [`LATENCY`].
    Arrives,
    /// It is delivered with this additional delay.
    Late(Duration),
    /// It is duplicated.
    Twice,
    /// It is dropped.
    Lost,
}

/// Decides the fate of a datagram from one node to another.
pub type Wire = Box<dyn FnMut(usize, usize, &[u8]) -> Fate>;

/// One simulated router.
pub struct Node {
    /// Its data plane.
    pub data: Dataplane,
    /// Its handshake state.
    pub handshakes: Handshakes,
    /// The candidate paths for a handshake with each other node.
    pub paths: BTreeMap<PeerName, Vec<Path>>,
    /// The frames that it has written to its bridge.
    pub injected: Vec<(Vec<u8>, Option<VnetHeader>)>,
    /// The events that its data plane has reported.
    pub events: Vec<(Instant, Event)>,
    /// The errors of the handshake messages that it has rejected.
    pub rejected: Vec<HandshakeError>,
    /// Every key that it has ever held.
    keys: Vec<SessionKeys>,
}

/// The nodes, and the datagrams in flight between them.
pub struct Net {
    /// All nodes. Methods identify a node by its index here.
    pub nodes: Vec<Node>,
    /// The underlay address of each node.
    pub addresses: Vec<SocketAddr>,
    /// The virtual time.
    pub now: Instant,
    /// The model of loss and delay.
    pub wire: Wire,
    /// Every datagram sent, with the indices of its sender and receiver.
    pub seen: Vec<(usize, usize, Vec<u8>)>,
    /// The datagrams in flight, by arrival time and `order`, with their receiver and source.
    queue: BTreeMap<(Instant, u64), (usize, SocketAddr, Vec<u8>)>,
    order: u64,
    nonces: BTreeSet<(u32, u64)>,
    limits: KeyLimits,
    psks: Vec<Psk>,
    /// The number of node starts so far. It provides incarnations, boot IDs and seeds.
    lives: u64,
}

fn identity(node: usize) -> Identity {
    Identity::from_secret([u8::try_from(node + 1).unwrap(); 32])
}

/// The peer name of a node.
pub fn name(node: usize) -> PeerName {
    identity(node).name()
}

/// The path through these relays.
pub fn path(relays: &[usize]) -> Path {
    Path::through(&relays.iter().map(|relay| name(*relay)).collect::<Vec<_>>()).unwrap()
}

/// The MAC address of the container behind a node.
pub fn mac(node: usize) -> MacAddr {
    MacAddr::new([2, 0, 0, 0, 0, u8::try_from(node).unwrap()])
}

/// A frame of `length` bytes with a payload that depends on `mark`.
pub fn frame(from: MacAddr, to: MacAddr, length: usize, mark: u64) -> Vec<u8> {
    let mut frame = [to.octets(), from.octets()].concat();
    frame.extend([0x08, 0x00]);
    frame.extend(mark.to_be_bytes());
    let mut byte = mark;
    frame.resize_with(length.max(22), || {
        byte = byte.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        byte.to_be_bytes()[0]
    });
    frame
}

impl Net {
    /// Creates unconnected nodes, one for each cluster secret.
    pub fn new(psks: Vec<Psk>, limits: KeyLimits) -> Self {
        let address = |node| SocketAddr::from(([10, 0, 0, u8::try_from(node + 1).unwrap()], 6783));
        let mut net = Self {
            nodes: Vec::new(),
            addresses: (0..psks.len()).map(address).collect(),
            now: crate::io::dataplane::now(),
            wire: Box::new(|_, _, _| Fate::Arrives),
            seen: Vec::new(),
            queue: BTreeMap::new(),
            order: 0,
            nonces: BTreeSet::new(),
            limits,
            psks,
            lives: 0,
        };
        net.nodes = (0..net.psks.len()).map(|node| net.node(node)).collect();
        net
    }

    /// Creates a full mesh, and runs it until the paths are measured.
    pub fn mesh(count: usize) -> Self {
        let mut net = Self::new(vec![Psk::derive("secret"); count], KeyLimits::default());
        net.connect_all();
        net.run(SECOND);
        net.clear();
        net
    }

    /// Two connected nodes, of which the first has this many lanes.
    pub fn with_lanes(lanes: u8, wire: Wire) -> Self {
        let mut net = Self {
            wire,
            ..Self::new(vec![Psk::derive("secret"); 2], KeyLimits::default())
        };
        let first = net.node(0);
        net.nodes[0] = Node {
            data: first.data.with_lanes(lanes),
            ..first
        };
        net.connect_all();
        net.run(SECOND);
        net
    }

    fn node(&mut self, node: usize) -> Node {
        self.lives += 1;
        let identity = identity(node);
        let psk = self.psks[node].clone();
        let setup = Setup {
            me: identity.name(),
            noise_key: *identity.noise_key(),
            psk: psk.clone(),
            limits: self.limits,
        };
        let incarnation = Incarnation(self.lives);

        // Node 2 lacks hardware AES, so that a mesh of three uses both suites.
        let suites = Suites::accepted(node != 2);
        let config = HandshakeConfig {
            identity,
            psk,
            incarnation,
            boot: weft_gossip::BootId(self.lives),
            suites,
        };
        Node {
            data: Dataplane::new(&setup, self.now),
            handshakes: Handshakes::new(config, Entropy::seeded(self.lives)),
            paths: BTreeMap::new(),
            injected: Vec::new(),
            events: Vec::new(),
            rejected: Vec::new(),
            keys: Vec::new(),
        }
    }

    /// Connects every node to every other.
    pub fn connect_all(&mut self) {
        for one in 0..self.nodes.len() {
            for two in (0..self.nodes.len()).filter(|two| *two != one) {
                self.connect(one, two);
            }
        }
    }

    /// Configures `node` to send to `other` over the direct path.
    pub fn connect(&mut self, node: usize, other: usize) {
        let peer = name(other);
        let address = Some(self.addresses[other]);
        self.command(node, Command::Address { peer, address });
        self.command(
            node,
            Command::Endpoints {
                peer,
                macs: [mac(other)].into(),
                flooded: true,
            },
        );
        self.measure(node, other, &[Path::DIRECT]);
        self.use_path(node, other, Some(Path::DIRECT));
    }

    /// Makes a node measure these paths to another.
    pub fn measure(&mut self, node: usize, other: usize, paths: &[Path]) {
        self.nodes[node].paths.insert(name(other), paths.to_vec());
        self.command(
            node,
            Command::Measure {
                peer: name(other),
                paths: paths.to_vec(),
                other_site: false,
            },
        );
    }

    /// Makes a node send its frames for another on this path.
    pub fn use_path(&mut self, node: usize, other: usize, path: Option<Path>) {
        self.command(
            node,
            Command::Use {
                peer: name(other),
                path,
            },
        );
    }

    /// Restarts a node. It keeps only its identity, and gets a higher incarnation.
    pub fn restart(&mut self, node: usize) {
        self.nodes[node] = self.node(node);
        for other in (0..self.nodes.len()).filter(|other| *other != node) {
            self.connect(node, other);
        }
    }

    /// Passes a command to the data plane of a node.
    pub fn command(&mut self, node: usize, command: Command) {
        self.nodes[node].data.handle_command(command, self.now);
        self.drain(node);
    }

    /// Passes a frame from its bridge to a node.
    pub fn capture(&mut self, node: usize, frame: &[u8]) {
        self.capture_all(node, &[frame.to_vec()]);
    }

    /// Passes several frames to a node in one batch.
    pub fn capture_all(&mut self, node: usize, frames: &[Vec<u8>]) {
        for frame in frames {
            self.nodes[node].data.handle_captured(frame, None, self.now);
        }
        self.drain(node);
    }

    /// Passes a datagram from the network to a node.
    pub fn datagram(&mut self, node: usize, from: SocketAddr, bytes: &[u8]) {
        let data = &mut self.nodes[node].data;
        let mut bytes = bytes.to_vec();
        data.handle_datagram(&data.opener().open(from, &mut bytes), self.now);
        self.drain(node);
    }

    /// Carries out all pending outputs of a node.
    pub fn drain(&mut self, node: usize) {
        let mut sent = Vec::new();
        loop {
            let mut outputs = Outputs::default();
            self.nodes[node].data.end_batch(&mut outputs);
            self.nodes[node].injected.extend(outputs.frames);
            for mut transmit in outputs.transmits {
                transmit.seal();
                sent.extend(
                    transmit
                        .datagrams()
                        .map(|datagram| (transmit.source, transmit.to(), datagram.to_vec())),
                );
            }
            while let Some(event) = self.nodes[node].data.poll_event() {
                self.control(node, event);
            }
            let Some(command) = self.nodes[node].handshakes.poll_output() else {
                break;
            };
            if let Command::Install { keys, .. } = &command {
                self.nodes[node].keys.push(keys.clone());
            }
            self.nodes[node].data.handle_command(command, self.now);
        }
        for (source, to, datagram) in sent {
            self.transmit(node, source, to, datagram);
        }
    }

    /// Handles an event as the node's control plane.
    fn control(&mut self, node: usize, event: Event) {
        let count = self.nodes.len();
        let Node {
            handshakes,
            paths,
            events,
            rejected,
            ..
        } = &mut self.nodes[node];
        match event {
            Event::Handshake { reply_to, bytes } => {
                let known = |key: &[u8; 32]| {
                    (0..count)
                        .map(identity)
                        .find(|peer| peer.noise_key() == key)
                        .map(|peer| peer.name().into())
                };
                if let Err(error) = handshakes.handle_message(reply_to, &bytes, &known, self.now) {
                    rejected.push(error);
                }
            }
            Event::KeysWanted { peer } => {
                let other = (0..count)
                    .map(identity)
                    .find(|other| other.name() == peer)
                    .unwrap();
                let paths = paths.get(&peer).cloned().unwrap_or_default();
                handshakes.want(peer, *other.noise_key(), paths, self.now);
                handshakes.handle_timeout(self.now);
            }
            event @ (Event::Path { .. }
            | Event::Pong { .. }
            | Event::Link { .. }
            | Event::Congested(_)
            | Event::CpuWait(_)
            | Event::Counters(_)) => events.push((self.now, event)),
        }
    }

    fn transmit(&mut self, node: usize, source: Option<Source>, to: SocketAddr, bytes: Vec<u8>) {
        self.check_nonce(node, &bytes);
        let mut from = self.addresses[node];
        if let Some(Source::Lane(lane)) = source {
            from.set_port(40_000 + u16::from(lane));
        }
        let Some(target) = self.addresses.iter().position(|address| *address == to) else {
            return;
        };
        self.seen.push((node, target, bytes.clone()));
        match (self.wire)(node, target, &bytes) {
            Fate::Arrives => self.queue(LATENCY, target, from, bytes),
            Fate::Late(delay) => self.queue(LATENCY + delay, target, from, bytes),
            Fate::Twice => {
                self.queue(LATENCY, target, from, bytes.clone());
                self.queue(LATENCY * 2, target, from, bytes);
            }
            Fate::Lost => {}
        }
    }

    fn check_nonce(&mut self, node: usize, bytes: &[u8]) {
        let inner = match RelayHeader::parse(bytes) {
            Ok(header) if Kind::of(bytes) == Ok(Kind::Relayed) => {
                if header.sender != name(node) {
                    return;
                }
                &bytes[header.length()..]
            }
            _ => bytes,
        };
        if Kind::of(inner) == Ok(Kind::Data) {
            let header = Header::parse(inner).unwrap();
            assert!(
                self.nonces.insert((header.index, header.counter)),
                "a nonce was used twice: {header:?}"
            );
        }
    }

    fn queue(&mut self, delay: Duration, node: usize, from: SocketAddr, bytes: Vec<u8>) {
        self.order += 1;
        self.queue
            .insert((self.now + delay, self.order), (node, from, bytes));
    }

    fn next_timer(&self) -> Option<(Instant, usize)> {
        let due = |node: &Node| {
            [node.data.poll_timeout(), node.handshakes.poll_timeout()]
                .into_iter()
                .flatten()
                .min()
        };
        let timers = self
            .nodes
            .iter()
            .enumerate()
            .filter_map(|(at, node)| Some((due(node)?.max(self.now), at)));
        timers.min()
    }

    /// Advances virtual time.
    pub fn run(&mut self, time: Duration) {
        let end = self.now + time;
        let mut due_again = 0;
        loop {
            let timer = self.next_timer();
            let arrival = self.queue.first_key_value().map(|((at, _), _)| *at);
            let Some(next) = [timer.map(|(at, _)| at), arrival]
                .into_iter()
                .flatten()
                .min()
            else {
                break;
            };
            if next >= end {
                break;
            }
            self.now = next;
            if let Some((_, node)) = timer.filter(|(at, _)| *at == next) {
                self.nodes[node].data.handle_timeout(next);
                self.nodes[node].handshakes.handle_timeout(next);
                self.drain(node);
                let again = self
                    .next_timer()
                    .is_some_and(|(at, again)| again == node && at == next);
                // A timer may legitimately be due again at once, for example to retry with a
                // smaller MTU probe.
                due_again = if again { due_again + 1 } else { 0 };
                assert!(due_again < 5, "a timer that stays due");
            } else if let Some((_, (node, from, bytes))) = self.queue.pop_first() {
                self.datagram(node, from, &bytes);
            }
        }
        self.now = end;
    }

    /// Clears the recorded datagrams, frames and events.
    pub fn clear(&mut self) {
        self.seen.clear();
        for node in &mut self.nodes {
            node.injected.clear();
            node.events.clear();
        }
    }

    /// The frames that a node has written to its bridge.
    pub fn frames(&self, node: usize) -> Vec<Vec<u8>> {
        self.nodes[node]
            .injected
            .iter()
            .map(|(frame, _)| frame.clone())
            .collect()
    }

    /// The counters of a node's session with another.
    pub fn session(&self, node: usize, other: usize) -> SessionCounters {
        self.nodes[node]
            .data
            .counters()
            .sessions
            .remove(&name(other))
            .unwrap_or_default()
    }

    /// Whether an attacker with all of a node's secrets, and every key it has ever held, can
    /// decrypt this datagram.
    pub fn can_open(&self, node: usize, bytes: &[u8]) -> bool {
        match Kind::of(bytes) {
            Ok(Kind::Initiation) => {
                let pattern = Pattern::Sleeve { remote_key: None };
                let mut handshake = Handshake::new(
                    pattern,
                    &identity(node),
                    &self.psks[node],
                    PROLOGUE,
                    false,
                    [0; 32],
                );
                // The Noise message lies between the sender index and the two MACs.
                handshake.read(&bytes[5..bytes.len() - 32]).is_ok()
            }
            Ok(Kind::Data) => self.nodes[node].keys.iter().any(|keys| {
                let header = Header::parse(bytes).unwrap();
                let opens = |key| {
                    // The tag covers the relay header, too.
                    let cipher = Cipher::new(keys.suite, key);
                    self.seen
                        .iter()
                        .filter(|(_, _, whole)| whole.ends_with(bytes))
                        .any(|(_, _, whole)| {
                            let mut copy = whole.clone();
                            let (front, body) =
                                copy.split_at_mut(whole.len() - bytes.len() + HEADER);
                            cipher.open(header.counter, front, body).is_ok()
                        })
                };
                opens(&keys.receive) || opens(&keys.send)
            }),
            _ => false,
        }
    }

    /// Returns the state of a node's path to another.
    pub fn state(&self, node: usize, other: usize, path: Path) -> PathState {
        self.session(node, other)
            .paths
            .iter()
            .find(|known| known.path == path)
            .unwrap()
            .state
    }

    /// Returns the states that a node has reported for a path, with their times.
    pub fn states(&self, node: usize, other: usize, path: Path) -> Vec<(Instant, PathState)> {
        let state = |(at, event): &(Instant, Event)| {
            let Event::Path {
                peer,
                path: of,
                state,
            } = event
            else {
                return None;
            };
            ((*peer, *of) == (name(other), path)).then_some((*at, *state))
        };
        self.nodes[node].events.iter().filter_map(state).collect()
    }
}

/// Whether a path works.
pub fn is_up(state: PathState) -> bool {
    matches!(state, PathState::Up { .. })
}
