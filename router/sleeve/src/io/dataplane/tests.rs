//! Tests with real threads, sockets and captures, each in its own network namespace.
//!
//! ```text
//!   ca ─ sa [data plane A] 127.0.0.1 ── UDP ── 127.0.0.1 [data plane B] sb ─ cb
//! ```
//!
//! `ca` and `cb` stand in for the bridges: the test writes and reads frames there. It also acts as
//! both control planes.

mod load;

use super::{coordinator::Notice, *};
use crate::{
    chunk::VnetHeader,
    dataplane::{Command, Counters},
    drop_reason::DropReason,
    handshake::{HandshakeConfig, Handshakes},
    io::{
        capture::{Capture, CaptureKind, filter},
        vnet::VnetCapture,
    },
    offload::Offload,
    path::{Path, PathState},
    pool::FramePool,
};
use nix::poll::poll;
use std::{collections::BTreeMap, net::SocketAddr, process::Command as Process, time::Duration};
use weft_gossip::{Entropy, Identity, Incarnation, Psk};
use weft_mac::MacAddr;

const TIMEOUT: Duration = Duration::from_secs(30);
const PLAIN: VnetHeader = VnetHeader([0; 10]);
const MAC_A: MacAddr = MacAddr::new([2, 0, 0, 0, 0, 1]);
const MAC_B: MacAddr = MacAddr::new([2, 0, 0, 0, 0, 2]);
/// An ethertype for experiments, so that nothing else on the interfaces looks like a test frame.
const ETHERTYPE: [u8; 2] = [0x88, 0xb5];

/// Runs the test on a thread in a new network namespace, which ends with the thread.
fn in_namespace(test: fn()) {
    let thread = std::thread::spawn(move || {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET)
            .expect("a network namespace needs root, or `unshare -Urnm`");
        std::fs::write("/proc/sys/net/ipv6/conf/default/disable_ipv6", "1").unwrap();
        ip("link set lo up");
        test();
    });
    if let Err(panic) = thread.join() {
        std::panic::resume_unwind(panic);
    }
}

fn ip(arguments: &str) {
    let status = Process::new("ip")
        .args(arguments.split_whitespace())
        .status()
        .unwrap();
    assert!(status.success(), "ip {arguments}");
}

fn port(host: &str) {
    ip(&format!(
        "link add s{host} mtu 1450 type veth peer name c{host} mtu 1450"
    ));
    ip(&format!("link set s{host} up"));
    ip(&format!("link set c{host} up"));
}

struct Host {
    identity: Identity,
    handshakes: Handshakes,
    handle: DataplaneHandle,
    port: u16,
    events: mpsc::Receiver<Event>,
    seen: Vec<Event>,
}

impl Host {
    fn start(number: u8, interface: &str, capture: CaptureMode) -> Self {
        Self::with_threads(number, interface, capture, 1)
    }

    fn with_threads(number: u8, interface: &str, capture: CaptureMode, threads: u8) -> Self {
        let (sender, events) = mpsc::channel(64);
        let identity = Identity::from_secret([number; 32]);
        let listen = "127.0.0.1:0".parse().unwrap();
        let threads = NonZero::new(threads).unwrap();
        let config = DataplaneConfig {
            threads,
            ..config(&identity, interface, capture)
        };
        let sockets = Sockets::bind(listen).unwrap();
        let port = sockets.port().unwrap();
        let handle = spawn(config, sockets, sender).unwrap();
        let (psk, incarnation, suites) = (Psk::open(), Incarnation(1), accepted_suites());
        let config = HandshakeConfig {
            identity: identity.clone(),
            psk,
            incarnation,
            boot: weft_gossip::BootId(1),
            suites,
        };
        let handshakes = Handshakes::new(config, Entropy::seeded(number.into()));
        Self {
            identity,
            handshakes,
            handle,
            port,
            events,
            seen: Vec::new(),
        }
    }

    fn send(&self, command: Command) {
        self.handle.send(command).unwrap();
    }

    fn connect(&self, other: &Self) {
        let (peer, address) = (
            other.identity.name(),
            SocketAddr::from(([127, 0, 0, 1], other.port)),
        );
        self.send(Command::Address {
            peer,
            address: Some(address),
        });
        self.send(Command::Endpoints {
            peer,
            macs: [].into(),
            flooded: true,
        });
        self.send(Command::Measure {
            peer,
            paths: vec![Path::DIRECT],
            other_site: false,
        });
        self.send(Command::Use {
            peer,
            path: Some(Path::DIRECT),
        });
    }

    /// Acts as the control plane for handshakes, and records all other events.
    fn control(&mut self, other: &Identity) {
        while let Ok(event) = self.events.try_recv() {
            match event {
                Event::Handshake { reply_to, bytes } => {
                    let known =
                        |key: &[u8; 32]| (key == other.noise_key()).then(|| other.name().into());
                    // Errors are expected: if both ends initiate at once, one abandons its attempt.
                    let _ = self
                        .handshakes
                        .handle_message(reply_to, &bytes, &known, now());
                }
                Event::KeysWanted { peer } => {
                    self.handshakes
                        .want(peer, *other.noise_key(), vec![Path::DIRECT], now());
                }
                event @ (Event::Path { .. }
                | Event::Pong { .. }
                | Event::Link { .. }
                | Event::Congested(_)
                | Event::CpuWait(_)
                | Event::Counters(_)) => self.seen.push(event),
            }
        }
        self.handshakes.handle_timeout(now());
        while let Some(command) = self.handshakes.poll_output() {
            self.handle.send(command).unwrap();
        }
    }

    fn counters(&mut self, pair: &mut Self) -> Counters {
        self.send(Command::Counters);
        until(|| {
            exchange(self, pair);
            let at = self
                .seen
                .iter()
                .position(|event| matches!(event, Event::Counters(_)))?;
            let Event::Counters(counters) = self.seen.remove(at) else {
                return None;
            };
            Some(*counters)
        })
    }

    fn is_up(&self) -> bool {
        let up = |event: &Event| {
            let Event::Path { state, .. } = event else {
                return false;
            };
            matches!(state, PathState::Up { mtu: 9000.., .. })
        };
        self.seen.iter().any(up)
    }
}

fn config(identity: &Identity, interface: &str, capture: CaptureMode) -> DataplaneConfig {
    let (me, noise_key) = (identity.name(), *identity.noise_key());
    let threads = NonZero::<u8>::MIN;
    DataplaneConfig {
        me,
        noise_key,
        psk: Psk::open(),
        interface: interface.into(),
        mtu: 1450,
        capture,
        threads,
    }
}

fn exchange(one: &mut Host, two: &mut Host) {
    one.control(&two.identity);
    two.control(&one.identity);
}

/// Polls until the closure returns a value.
fn until<T>(mut ask: impl FnMut() -> Option<T>) -> T {
    let end = now() + TIMEOUT;
    loop {
        if let Some(answer) = ask() {
            return answer;
        }
        assert!(now() < end, "it took too long");
        poll(&mut [], 5_u8).unwrap();
    }
}

fn pair(one: CaptureMode, two: CaptureMode) -> (Host, Host) {
    port("a");
    port("b");
    let (mut one, mut two) = (Host::start(1, "sa", one), Host::start(2, "sb", two));
    connect(&mut one, &mut two);
    (one, two)
}

/// Configures two hosts as peers, and waits until their path is measured.
fn connect(one: &mut Host, two: &mut Host) {
    one.connect(two);
    two.connect(one);
    until(|| {
        exchange(one, two);
        (one.is_up() && two.is_up()).then_some(())
    });
}

fn probe(interface: &str) -> VnetCapture {
    let probe = VnetCapture::open(nix::net::if_::if_nametoindex(interface).unwrap()).unwrap();
    filter(probe.fd(), true).unwrap();
    probe
}

fn frame(from: MacAddr, to: MacAddr, length: usize, mark: u8) -> Vec<u8> {
    let mut frame = [to.octets(), from.octets()].concat();
    frame.extend(ETHERTYPE);
    frame.resize(length, mark);
    frame
}

/// Reads all queued frames.
fn receive(capture: &mut dyn Capture, take: &mut dyn FnMut(&[u8])) -> io::Result<()> {
    loop {
        let may_have_more = match capture.read(false, &mut FramePool::default(), &mut |frame, _| {
            take(&frame)
        }) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => false,
            read => read?,
        };
        if !may_have_more {
            return Ok(());
        }
    }
}

/// Reads test frames from a probe until there are as many as expected.
fn read(probe: &mut VnetCapture, count: usize, wanted: fn(&[u8]) -> bool) -> Vec<Vec<u8>> {
    let mut frames = Vec::new();
    until(|| {
        receive(probe, &mut |frame| {
            frames.extend(wanted(frame).then(|| frame.to_vec()))
        })
        .unwrap();
        (frames.len() >= count).then_some(())
    });
    frames
}

fn is_test(frame: &[u8]) -> bool {
    frame[12..14] == ETHERTYPE
}

fn frames_cross(one: CaptureMode, two: CaptureMode) {
    let (mut one, mut two) = pair(one, two);
    let (mut bridge_a, mut bridge_b) = (probe("ca"), probe("cb"));
    for (mark, length) in [(1, 60), (2, 590), (3, 1464), (4, 1464), (5, 61)] {
        let there = frame(
            MAC_A,
            if mark == 1 { MacAddr::BROADCAST } else { MAC_B },
            length,
            mark,
        );
        bridge_a.send(&there, PLAIN).unwrap();
        assert_eq!(read(&mut bridge_b, 1, is_test), [there]);
        let back = frame(MAC_B, MAC_A, length, mark);
        bridge_b.send(&back, PLAIN).unwrap();
        assert_eq!(read(&mut bridge_a, 1, is_test), [back]);
    }
    let (from_a, from_b) = (one.counters(&mut two), two.counters(&mut one));
    for counters in [from_a, from_b] {
        assert_eq!(
            (counters.captured.frames, counters.injected.frames),
            (5, 5),
            "no injection is captured"
        );
        assert_eq!((counters.drops, counters.rejects), ([].into(), [].into()));
    }
}

#[test]
fn frames_cross_between_two_pcap_captures() {
    in_namespace(|| frames_cross(CaptureMode::Pcap, CaptureMode::Pcap));
}

#[test]
fn frames_cross_between_two_packet_sockets() {
    in_namespace(|| frames_cross(CaptureMode::Vnet, CaptureMode::Vnet));
}

#[test]
fn frames_cross_between_pcap_and_a_packet_socket() {
    in_namespace(|| frames_cross(CaptureMode::Pcap, CaptureMode::Auto));
}

/// Builds a TCP GSO frame of 40 × 1,000 bytes with a partial checksum, as a container's kernel
/// would.
fn super_frame() -> (Vec<u8>, VnetHeader) {
    let mut frame = [MAC_B.octets(), MAC_A.octets()].concat();
    frame.extend([8, 0, 0x45, 0]);
    frame.extend((40 + 40_000_u16).to_be_bytes());
    frame.extend([0, 1, 0x40, 0, 64, 6, 0, 0, 10, 9, 0, 1, 10, 9, 0, 2]);
    frame.extend([
        0, 80, 0, 81, 0, 0, 0, 1, 0, 0, 0, 1, 0x50, 0x10, 1, 1, 0, 0, 0, 0,
    ]);
    frame.resize(54 + 40_000, 7);
    let offload = Offload {
        flags: 1,
        segmentation: 1,
        header_length: 54,
        segment_size: 1000,
        checksum_start: 34,
        checksum_offset: 16,
    };
    (frame, offload.into())
}

fn is_tcp(frame: &[u8]) -> bool {
    frame[12..14] == [8, 0] && frame[23] == 6
}

#[test]
fn a_super_frame_arrives_whole_at_a_packet_socket() {
    in_namespace(|| {
        let (_one, _two) = pair(CaptureMode::Vnet, CaptureMode::Vnet);
        let (bridge_a, mut bridge_b) = (probe("ca"), probe("cb"));
        let (sent, vnet) = super_frame();
        bridge_a.send(&sent, vnet).unwrap();
        assert_eq!(read(&mut bridge_b, 1, is_tcp)[0][54..], sent[54..]);
    });
}

#[test]
fn a_super_frame_arrives_in_segments_behind_pcap() {
    in_namespace(|| {
        let (_one, _two) = pair(CaptureMode::Vnet, CaptureMode::Pcap);
        let (bridge_a, mut bridge_b) = (probe("ca"), probe("cb"));
        let (sent, vnet) = super_frame();
        bridge_a.send(&sent, vnet).unwrap();
        let segments = read(&mut bridge_b, 40, is_tcp);
        assert!(segments.iter().all(|segment| segment.len() == 1054));
        assert_eq!(segments.len(), 40);
    });
}

#[test]
fn a_tagged_frame_keeps_its_tag() {
    in_namespace(|| {
        let (_one, _two) = pair(CaptureMode::Vnet, CaptureMode::Pcap);
        let (mut bridge_a, mut bridge_b) = (probe("ca"), probe("cb"));
        let mut sent = frame(MAC_A, MacAddr::BROADCAST, 100, 3);
        sent.splice(12..12, [0x81, 0, 0, 9]);
        for (from, to) in [(0, 1), (1, 0)] {
            let bridges = [&mut bridge_a, &mut bridge_b];
            bridges[from].send(&sent, PLAIN).unwrap();
            let is_tagged = |frame: &[u8]| frame[12..18] == [0x81, 0, 0, 9, 0x88, 0xb5];
            assert_eq!(read(bridges[to], 1, is_tagged), [sent.clone()]);
        }
    });
}

#[test]
fn an_interface_that_is_deleted_and_made_again_is_captured_again() {
    in_namespace(|| {
        for mode in [CaptureMode::Pcap, CaptureMode::Vnet] {
            let (mut one, mut two) = pair(mode, mode);
            ip("link del sa");
            until(|| one.counters(&mut two).io.capture.is_empty().then_some(()));
            port("a");
            until(|| (!one.counters(&mut two).io.capture.is_empty()).then_some(()));
            let (bridge_a, mut bridge_b) = (probe("ca"), probe("cb"));
            let sent = frame(MAC_A, MacAddr::BROADCAST, 100, 3);
            until(|| {
                bridge_a.send(&sent, PLAIN).unwrap();
                let mut arrived = false;
                receive(&mut bridge_b, &mut |frame| arrived |= frame == sent).unwrap();
                arrived.then_some(())
            });
            assert!(one.counters(&mut two).io.capture_opened >= 2);
            let down = |event: &Event| {
                matches!(
                    event,
                    Event::Path {
                        state: PathState::Down,
                        ..
                    }
                )
            };
            assert!(!one.seen.iter().any(down), "the session lives on");
            drop((one, two));
            ip("link del sa");
            ip("link del sb");
        }
    });
}

#[test]
fn when_any_thread_loses_its_capture_all_get_new_ones() {
    in_namespace(|| {
        ["a", "b"].into_iter().for_each(port);
        let mut one = Host::with_threads(1, "sa", CaptureMode::Vnet, 3);
        let mut two = Host::start(2, "sb", CaptureMode::Vnet);
        connect(&mut one, &mut two);
        one.handle
            .shared
            .notify(Notice::CaptureLost(io::Error::from_raw_os_error(
                libc::ENETDOWN,
            )));
        until(|| (one.counters(&mut two).io.capture_opened == 2).then_some(()));

        let (bridge_a, mut bridge_b) = (probe("ca"), probe("cb"));
        (0..64).for_each(|flow| bridge_a.send(&packet(flow, 1), PLAIN).unwrap());
        let mut flows = BTreeMap::new();
        until(|| {
            receive(&mut bridge_b, &mut |frame| flows.extend(marks(frame))).unwrap();
            (flows.len() == 64).then_some(())
        });
    });
}

#[test]
fn the_port_is_free_again_when_the_handle_is_dropped_and_not_before() {
    in_namespace(|| {
        port("a");
        let host = Host::start(1, "sa", CaptureMode::Pcap);
        let (identity, listen) = (
            host.identity.clone(),
            SocketAddr::from(([127, 0, 0, 1], host.port)),
        );
        let again = |interface: &str| {
            let (sender, _events) = mpsc::channel(1);
            spawn(
                config(&identity, interface, CaptureMode::Auto),
                Sockets::bind(listen)?,
                sender,
            )
        };
        assert_eq!(
            again("sa").err().map(|error| error.kind()),
            Some(io::ErrorKind::AddrInUse)
        );
        drop(host);
        // A child process forked by another test holds a copy of the socket until it calls exec.
        let _handle = until(|| again("not-there-yet").ok());
        assert_eq!(
            again("sa").err().map(|error| error.kind()),
            Some(io::ErrorKind::AddrInUse)
        );
    });
}

#[test]
fn while_no_peer_is_on_sleeve_not_a_single_frame_is_captured() {
    in_namespace(|| {
        for mode in [CaptureMode::Pcap, CaptureMode::Vnet] {
            let (mut one, mut two) = pair(mode, mode);
            let bridge = probe("ca");
            let sent = frame(MAC_A, MacAddr::BROADCAST, 100, 3);
            let peer = two.identity.name();
            for (path, captured) in [
                (Some(Path::DIRECT), 10),
                (None, 10),
                (Some(Path::DIRECT), 20),
            ] {
                one.send(Command::Use { peer, path });
                one.counters(&mut two);
                (0..10).for_each(|_| bridge.send(&sent, PLAIN).unwrap());
                until(|| {
                    poll(&mut [], 20_u8).unwrap();
                    (one.counters(&mut two).captured.frames >= captured).then_some(())
                });
                assert_eq!(
                    one.counters(&mut two).captured.frames,
                    captured,
                    "{mode:?}, {path:?}"
                );
            }
            drop((one, two));
            ip("link del sa");
            ip("link del sb");
        }
    });
}

/// Builds a UDP packet that carries a flow number and a sequence number.
fn packet(flow: u8, number: u16) -> Vec<u8> {
    let mut frame = [MAC_B.octets(), MAC_A.octets()].concat();
    let length = if number.is_multiple_of(7) { 1400 } else { 60 };
    frame.extend([
        8, 0, 0x45, 0, 0, 0, 0, 0, 0x40, 0, 64, 17, 0, 0, 10, 9, 0, 1, 10, 9, 0, 2,
    ]);
    frame[16..18].copy_from_slice(&(length - 14_u16).to_be_bytes());
    frame.extend([40, flow, 50, 0]);
    frame.extend((length - 34).to_be_bytes());
    frame.extend([0, 0]);
    frame.extend(number.to_be_bytes());
    frame.resize(length.into(), 7);
    frame
}

/// Extracts the flow number and the sequence number from such a packet.
fn marks(frame: &[u8]) -> Option<(u8, u16)> {
    (frame[12..14] == [8, 0] && frame[23] == 17)
        .then(|| (frame[35], u16::from_be_bytes([frame[42], frame[43]])))
}

#[test]
fn the_packets_of_each_flow_keep_their_order_whichever_thread_carries_them() {
    const FLOWS: u8 = 32;
    const PACKETS: u16 = 300;
    in_namespace(|| {
        port("a");
        port("b");
        let mut one = Host::with_threads(1, "sa", CaptureMode::Vnet, 4);
        let mut two = Host::with_threads(2, "sb", CaptureMode::Vnet, 3);
        connect(&mut one, &mut two);
        until(|| {
            one.counters(&mut two)
                .sessions
                .values()
                .all(|session| session.lanes == 4)
                .then_some(())
        });
        let (bridge_a, mut bridge_b) = (probe("ca"), probe("cb"));
        let mut next = [0; FLOWS as usize];
        for number in 0..PACKETS {
            for flow in 0..FLOWS {
                bridge_a.send(&packet(flow, number), PLAIN).unwrap();
            }
        }
        let (sent, mut arrived) = (u64::from(FLOWS) * u64::from(PACKETS), 0);
        until(|| {
            let mut take = |frame: &[u8]| {
                let Some((flow, number)) = marks(frame) else {
                    return;
                };
                assert!(
                    number >= next[usize::from(flow)],
                    "packet {number} of flow {flow} is late"
                );
                next[usize::from(flow)] = number + 1;
                arrived += 1;
            };
            receive(&mut bridge_b, &mut take).unwrap();
            // On a busy machine the burst stands in the queues for so long that CoDel drops some of
            // it.
            let both = [one.counters(&mut two), two.counters(&mut one)];
            let dropped: u64 = both
                .iter()
                .filter_map(|host| host.drops.get(&DropReason::Congestion))
                .sum();
            (arrived + dropped == sent).then_some(())
        });
        assert!(arrived > sent / 2, "only {arrived} packets arrived");
    });
}

#[test]
fn captures_share_the_frames_of_an_interface_by_flow() {
    in_namespace(|| {
        port("a");
        let mut captures = CaptureKind::Vnet.open("sa", 1450, 4).unwrap();
        captures
            .iter()
            .for_each(|capture| filter(capture.fd(), true).unwrap());
        let bridge = probe("ca");
        (0..640).for_each(|number| {
            bridge
                .send(&packet((number % 64) as u8, number), PLAIN)
                .unwrap()
        });
        let mut total = 0;
        for capture in &mut captures {
            let mut flows = BTreeMap::<u8, usize>::new();
            let mut take = |frame: &[u8]| *flows.entry(marks(frame).unwrap().0).or_default() += 1;
            receive(capture.as_mut(), &mut take).unwrap();
            assert!(
                flows.values().all(|packets| *packets == 10),
                "each flow comes to one capture"
            );
            assert!(flows.len() < 64, "they share the work");
            total += flows.len();
        }
        assert_eq!(total, 64);
    });
}
