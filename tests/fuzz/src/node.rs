//! Fuzzes a whole node with API calls, a malicious authenticated peer, unauthenticated clients,
//! kernel and disk failures, and time.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use weft_api::Request;
use weft_fastpath::ProbeEvent;
use weft_fastpath::{BridgeName, Component, MacAddr, Nic};
use weft_gossip::golden::Golden;
use weft_gossip::{
    BootId, Connected, ConnectionId, Entropy, Identity, Incarnation, Input, Keyring, Mesh,
    MeshConfig, Output as Wants, RecordEntry, Target, schema,
};
use weft_ipam::AllocatorConfig;
use weft_router::api::CallId;
use weft_router::config::KernelConfig;
use weft_router::containers::entries::Container;
use weft_router::node::{Node, NodeConfig, Output};
use weft_router::peers::datapath::{self, DatapathConfig, Plaintext};
use weft_router::peers::entries::LinkRates;
use weft_router::peers::entries::{Endpoint, RemovalVote};
use weft_router::reconcile::{KernelReport, KernelStatus};
use weft_router::store::State;
use weft_sleeve::dataplane::Event;
use weft_sleeve::packet::Destination;
use weft_sleeve::path::{Path, PathState};
use weft_sleeve::suite::Suites;

use super::decoders::parts;

/// Most outputs of one step.
const OUTPUTS: usize = 20_000;

fn identity(number: u8) -> Identity {
    Identity::from_secret([number; 32])
}

fn address(number: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, number], 6783))
}

fn mesh_config(number: u8, targets: Vec<Target>) -> MeshConfig {
    MeshConfig {
        identity: identity(number),
        cluster_id: None,
        incarnation: Incarnation(1),
        boot: BootId(u64::from(number)),
        nickname: format!("host{number}"),
        site: "default".into(),
        keyring: Keyring::OPEN,
        unix_time: Duration::ZERO,
        membership: weft_gossip::SavedMembership::default(),
        addresses: vec![address(number)],
        listen_port: 6783,
        gateway: None,
        discovery: true,
        targets,
        cluster_entries: weft_gossip::EntryBatch::default(),
        known_addresses: Vec::new(),
        directory: Vec::new(),
    }
}

fn datapaths() -> DatapathConfig {
    DatapathConfig {
        sleeve: Some(6783),
        fastpath: Some(6784),
        vni: 1,
        mtu: 1450,
        plaintext: Plaintext::Everywhere,
        suites: Suites::accepted(false),
    }
}

fn config() -> NodeConfig {
    let range = "10.32.0.0/24".parse().expect("a range");
    NodeConfig {
        mesh: mesh_config(1, Vec::new()),
        ipam: Some(AllocatorConfig {
            range,
            voters: Some(1),
        }),
        remove_after: None,
        link_rates: LinkRates::default(),
        ipv6: None,
        datapaths: datapaths(),
        kernel: KernelConfig {
            bridge: BridgeName::default(),
            mtu: 1450,
            is_mtu_configured: false,
            offloads: true,
            sleeve: true,
            dns: true,
            reserved: weft_fastpath::nat::Reserved::default(),
            limits: weft_fastpath::PortLimits::default(),
            routed_subnets: Vec::new(),
            route_masquerade: true,
            host_boot: None,
        },
        version: "fuzzed".into(),
        seed: 7,
        installation: weft_api::Installation::Service,
        policies: weft_router::policy::PolicyStart::default(),
        mesh_entropy: Entropy::seeded(8),
        sleeve_entropy: Entropy::seeded(6),
    }
}

/// A node and the peer beside it.
struct World {
    node: Node,
    peer: Mesh,
    now: Instant,
    calls: u64,
    /// The session with the peer: the node's connection ID and the peer's.
    wire: Option<(ConnectionId, ConnectionId)>,
    stranger: Option<ConnectionId>,
    reports: VecDeque<KernelReport>,
    kernel_fails: bool,
    disk_fails: bool,
}

impl World {
    fn new() -> Self {
        let now = super::start();
        let mut world = Self {
            node: Node::new(config(), State::default(), now),
            peer: Mesh::new(
                mesh_config(2, vec![Target::tcp(address(1))]),
                Entropy::seeded(9),
                now,
            ),
            now,
            calls: 0,
            wire: None,
            stranger: None,
            reports: VecDeque::new(),
            kernel_fails: false,
            disk_fails: false,
        };
        world.node.start(now);
        world.peer.set(
            &(),
            Some(&datapath::Datapaths::new(datapaths()).offer()),
            now,
        );
        let status = KernelStatus {
            has_vxlan: true,
            links: Some(Vec::new()),
            ..KernelStatus::default()
        };
        world.node.handle_kernel(KernelReport::Applied(status), now);
        world.pump();
        world
    }

    /// Executes outputs until neither side has any left.
    fn pump(&mut self) {
        for count in 0.. {
            assert!(count < OUTPUTS, "it never ends");
            if let Some(output) = self.node.poll_output() {
                self.carry_out(output);
            } else if let Some(output) = self.peer.poll_output() {
                self.peer_wants(output);
            } else if let Some(report) = self.reports.pop_front() {
                self.node.handle_kernel(report, self.now);
            } else {
                return;
            }
        }
    }

    fn carry_out(&mut self, output: Output) {
        match output {
            Output::Transport(Wants::Send { connection, bytes }) => {
                if let Some((_, theirs)) = self.wire.filter(|(ours, _)| *ours == connection) {
                    self.peer.handle_input(
                        Input::Received {
                            connection: theirs,
                            bytes,
                        },
                        self.now,
                    );
                }
                self.node.handle_transport(
                    Input::Writable {
                        connection,
                        queued: 0,
                    },
                    self.now,
                );
            }
            Output::Transport(Wants::Close { connection }) => {
                if let Some((_, theirs)) = self.wire.take_if(|(ours, _)| *ours == connection) {
                    self.peer.handle_input(
                        Input::Closed {
                            connection: theirs,
                            error: None,
                        },
                        self.now,
                    );
                }
                self.stranger.take_if(|stranger| *stranger == connection);
            }
            Output::Transport(Wants::Dial { connection, .. }) => {
                let error = "refused".into();
                self.node
                    .handle_transport(Input::DialFailed { connection, error }, self.now);
            }
            Output::Persist => {
                let bytes = self.node.state().encode();
                assert!(
                    State::decode(&bytes).is_ok(),
                    "a state that cannot be read again"
                );
                let result = if self.disk_fails {
                    Err(std::io::ErrorKind::StorageFull.into())
                } else {
                    Ok(())
                };
                self.node.handle_persisted(result, self.now);
            }
            Output::KernelUpdate(update) => self.reports.push_back(applied(
                update.generation,
                self.kernel_fails.then_some(Component::Policies),
            )),
            Output::Connect(call, _) => {
                let result = if self.kernel_fails {
                    Err("no such device".to_owned())
                } else {
                    Ok(())
                };
                self.reports.push_back(KernelReport::Attached(
                    call,
                    result.map_err(weft_api::ApiError::failed),
                ));
            }
            Output::Transport(_)
            | Output::Data(_)
            | Output::Names(..)
            | Output::Reachable(..)
            | Output::Machines(_)
            | Output::Sites(_)
            | Output::Detached { .. }
            | Output::DnsClients(_)
            | Output::SavePods(_)
            | Output::Probe { .. }
            | Output::FindRoute { .. }
            | Output::Listen(_)
            | Output::Snoop(_)
            | Output::Frame(..)
            | Output::AttachAgain(_)
            | Output::Inspect(..)
            | Output::Reply(..)
            | Output::Stop
            | Output::Leave(_) => {}
        }
    }

    fn peer_wants(&mut self, output: Wants) {
        match output {
            Wants::Dial {
                connection, target, ..
            } if target == Target::tcp(address(1)) && self.wire.is_none() => {
                let remote = SocketAddr::from(([10, 0, 0, 2], 40_000));
                let inbound = Connected::tcp(remote, Some(address(1)));
                let Some(ours) = self.node.accept(inbound, self.now) else {
                    return;
                };
                self.wire = Some((ours, connection));
                let connected = Connected::tcp(address(1), Some(remote));
                let dialed = Input::Dialed {
                    connection,
                    connected,
                };
                self.peer.handle_input(dialed, self.now);
            }
            Wants::Dial { connection, .. } => {
                let error = "refused".into();
                self.peer
                    .handle_input(Input::DialFailed { connection, error }, self.now);
            }
            Wants::Send { connection, bytes } => {
                if let Some((ours, _)) = self.wire.filter(|(_, theirs)| *theirs == connection) {
                    self.node.handle_transport(
                        Input::Received {
                            connection: ours,
                            bytes,
                        },
                        self.now,
                    );
                }
                self.peer.handle_input(
                    Input::Writable {
                        connection,
                        queued: 0,
                    },
                    self.now,
                );
            }
            Wants::Close { connection } => {
                if let Some((ours, _)) = self.wire.take_if(|(_, theirs)| *theirs == connection) {
                    self.node.handle_transport(
                        Input::Closed {
                            connection: ours,
                            error: None,
                        },
                        self.now,
                    );
                }
            }
            Wants::Established { .. }
            | Wants::Lost { .. }
            | Wants::ClusterEntriesChanged(_)
            | Wants::MembershipChanged
            | Wants::KeysChanged
            | Wants::Joined { .. }
            | Wants::RecordChanged { .. }
            | Wants::ReachabilityChanged { .. }
            | Wants::Removed { .. }
            | Wants::Refused { .. }
            | Wants::TargetUnreachable { .. } => {}
        }
    }

    fn wait(&mut self, time: Duration) {
        let until = self.now + time;
        for count in 0.. {
            assert!(count < OUTPUTS, "timers without end");
            let due = self
                .node
                .poll_timeout()
                .into_iter()
                .chain(self.peer.poll_timeout())
                .min();
            let Some(due) = due.filter(|due| *due <= until) else {
                break;
            };
            self.now = self.now.max(due);
            if self.node.poll_timeout().is_some_and(|due| due <= self.now) {
                self.node.handle_timeout(self.now);
                self.node.reconcile();
                let next = self.node.poll_timeout();
                assert!(
                    next.is_none_or(|next| next > self.now),
                    "a timer of the node does not advance"
                );
            }
            self.peer.handle_timeout(self.now);
            self.pump();
        }
        self.now = until;
    }

    fn step(&mut self, kind: u8, rest: &[u8]) {
        let now = self.now;
        let first = rest.first().copied().unwrap_or(0);
        match kind % 16 {
            0 | 1 => {
                if let Ok(request) = serde_json::from_slice::<Request>(rest) {
                    self.calls += 1;
                    self.node.handle_call(CallId(self.calls), request, now);
                }
            }
            2 => self.publish::<datapath::Offer>(&(), rest),
            3 => self.announce(rest),
            4 | 5 => {
                if let Some(said) = super::allocator::decode(rest) {
                    said.write(&mut self.peer, now);
                    self.peer.handle_timeout(now);
                }
            }
            6 => self.publish::<RemovalVote>(
                &identity(first % 4).name(),
                rest.get(1..).unwrap_or_default(),
            ),
            7 => {
                let mac = MacAddr::vxlan_of(identity(2 + (first >> 7)).name().as_u64());
                let probe = match first & 3 {
                    0 => ProbeEvent::Reply(mac),
                    2 => ProbeEvent::Reflected(mac),
                    _ => ProbeEvent::Request(mac),
                };
                self.node.handle_probe(probe, now);
            }
            8 => self.data(first, rest),
            9 => self.kernel(first, rest),
            10 => self.stranger(rest),
            11 => self.kernel_fails = !self.kernel_fails,
            12 => self.disk_fails = !self.disk_fails,
            13 => self.cut(),
            15 => self.publish::<Container>(&MacAddr::new([0x0a, 0x58, 10, 32, 0, 2]), rest),
            _ => self.wait(Duration::from_millis(u64::from(first) * 20)),
        }
        self.pump();
    }

    /// The peer publishes the record entry that `bytes` encode, or withdraws it if they do not
    /// decode.
    fn publish<F: RecordEntry>(&mut self, id: &F::Id, bytes: &[u8]) {
        self.peer.set(
            id,
            schema::decode::<F>(bytes, 64 << 10).ok().as_ref(),
            self.now,
        );
        self.peer.handle_timeout(self.now);
    }

    /// The peer announces or withdraws addresses, perhaps those of the node's own containers.
    fn announce(&mut self, rest: &[u8]) {
        let endpoint = |byte: &u8| {
            let (moves, attached) = (u32::from(byte >> 4), byte & 2 != 0);
            (byte & 1 == 0).then(|| Endpoint {
                moves,
                attached,
                ..Endpoint::default()
            })
        };
        for byte in rest {
            let mac = MacAddr::new([0x0a, 0x58, 10, 32, 0, byte & 15]);
            self.peer.set(&mac, endpoint(byte).as_ref(), self.now);
        }
        self.peer.handle_timeout(self.now);
    }

    fn data(&mut self, first: u8, rest: &[u8]) {
        let peer = identity(2 + (first >> 7)).name();
        let (rtt, mtu) = (Duration::from_millis(1), u16::from(first) * 8);
        let path = Path::through(&[identity(3).name()])
            .ok()
            .filter(|_| first & 64 != 0)
            .unwrap_or_default();
        let state = match first & 7 {
            0 | 1 => PathState::Up {
                rtt,
                mtu,
                loss: first % 100,
            },
            2 => PathState::Suspect,
            3 => PathState::Down,
            4 => PathState::Trying,
            5 => return self.node.handle_data(Event::KeysWanted { peer }, self.now),
            _ => {
                let reply_to = Destination::Address(address(2));
                return self.node.handle_data(
                    Event::Handshake {
                        reply_to,
                        bytes: rest.to_vec(),
                    },
                    self.now,
                );
            }
        };
        self.node
            .handle_data(Event::Path { peer, path, state }, self.now);
    }

    fn kernel(&mut self, first: u8, rest: &[u8]) {
        let number = rest
            .iter()
            .skip(1)
            .take(8)
            .fold(0, |sum, byte| sum << 8 | u64::from(*byte));
        let report = match first & 7 {
            0 => applied(0, Some(Component::Bridge)),
            1 => applied(number, None),
            2 | 3 => {
                let macs = [(MacAddr::new([2, 0, 0, 0, 0, first]), first & 1 == 0)].into();
                KernelReport::Learned {
                    macs,
                    is_complete: first & 2 == 0,
                }
            }
            4 => applied(0, Some(Component::Fastpath)),
            5 => KernelReport::Attached(CallId(number), Ok(())),
            6 => {
                let subnets = ["10.0.0.0/8".parse().expect("a subnet")].into();
                let nic = Some(Nic {
                    mac: MacAddr::new([2, 0, 0, 0, 0, first]),
                    subnets,
                });
                KernelReport::Applied(KernelStatus {
                    nic,
                    ..KernelStatus::default()
                })
            }
            _ => KernelReport::Applied(KernelStatus {
                has_vxlan: true,
                ..KernelStatus::default()
            }),
        };
        self.node.handle_kernel(report, self.now);
    }

    fn stranger(&mut self, rest: &[u8]) {
        if self.stranger.is_none() {
            let inbound = Connected::tcp(SocketAddr::from(([10, 0, 0, 9], 999)), None);
            self.stranger = self.node.accept(inbound, self.now);
        }
        if let Some(connection) = self.stranger {
            self.node.handle_transport(
                Input::Received {
                    connection,
                    bytes: rest.to_vec(),
                },
                self.now,
            );
        }
    }

    fn cut(&mut self) {
        if let Some((ours, theirs)) = self.wire.take() {
            let closed = |connection| Input::Closed {
                connection,
                error: Some("reset".into()),
            };
            self.node.handle_transport(closed(ours), self.now);
            self.peer.handle_input(closed(theirs), self.now);
        }
    }
}

/// Runs a node through a script. The first byte of each part selects the action.
pub(super) fn drive(bytes: &[u8]) {
    let mut world = World::new();
    for part in parts(bytes).into_iter().take(200) {
        let Some((kind, rest)) = part.split_first() else {
            continue;
        };
        world.step(*kind, rest);
    }
    world.wait(Duration::from_secs(3));
    let status = world.node.status(world.now);
    assert!(
        serde_json::to_string(&status).is_ok(),
        "the status cannot be serialised"
    );
}

/// The state of a node that was used a little.
pub(super) fn state() -> State {
    let mut world = World::new();
    for request in super::decoders::requests() {
        if !request.starts_with(b"{\"verb\":\"reset") {
            world.step(0, &request);
        }
        world.wait(Duration::from_millis(300));
    }
    world.node.state()
}

/// The directory of a router that knows only itself. Fuzzed directories hold simulated signatures.
pub(super) fn directory() -> Vec<u8> {
    let config = MeshConfig {
        identity: Identity::simulated([1; 32]),
        ..mesh_config(1, Vec::new())
    };
    Mesh::new(config, Entropy::seeded(1), super::start()).directory()
}

pub(super) fn lives() -> Vec<Vec<u8>> {
    let say = |kind: u8, bytes: &[u8]| [&[kind][..], bytes].concat();
    let calls: Vec<Vec<u8>> = super::decoders::requests()
        .iter()
        .map(|request| say(0, request))
        .collect();
    let mut lives: Vec<Vec<u8>> = calls
        .chunks(2)
        .map(|pair| super::join([pair, &[say(14, &[50])], pair].concat()))
        .collect();
    lives.push(super::join(
        calls.iter().flat_map(|call| [call.clone(), say(14, &[20])]),
    ));
    let letters = super::allocator::messages().into_iter().take(20);
    lives.push(super::join(letters.map(|letter| say(5, &letter))));
    let golden = super::decoders::golden();
    let offers = golden
        .iter()
        .flat_map(Golden::entries)
        .filter(|entry| entry.kind == datapath::Offer::KIND);
    lives.push(super::join(
        offers.flat_map(|offer| [say(2, offer.value), say(14, &[9])]),
    ));
    let moves = (0..8).flat_map(|byte| [say(3, &[byte << 4 | 1, byte << 4 | 2]), say(14, &[9])]);
    lives.push(super::join(moves));
    let greetings = super::frames::greetings()
        .into_iter()
        .map(|message| say(8, &[&[7][..], &message].concat()));
    lives.push(super::join(greetings));
    let data = (0..8).flat_map(|event| [say(8, &[event]), say(9, &[event]), say(14, &[40])]);
    lives.push(super::join(data.chain([
        say(12, &[]),
        say(13, &[]),
        say(14, &[250]),
        say(11, &[]),
        say(10, b"WEFT"),
    ])));
    lives
}

/// The report that a kernel update was applied, perhaps without one of its parts.
fn applied(generation: u64, failed: Option<Component>) -> KernelReport {
    let mut status = KernelStatus {
        applied: generation,
        ..KernelStatus::default()
    };
    if let Some(part) = failed {
        status.problems.set(
            part,
            [weft_api::Problem::error(
                weft_api::Code::KernelFailed,
                "weft",
                "no such device",
                "",
            )],
        );
    }
    KernelReport::Applied(status)
}
