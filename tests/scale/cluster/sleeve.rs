//! The sleeve of a scripted host: the real state machines, on one UDP socket.
//!
//! It answers handshakes, and then sends heartbeats, probes and new handshakes as a router does.
//! Its containers echo UDP datagrams.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use anyhow::Result;
use etherparse::PacketBuilder;
use tokio::net::UdpSocket;
use tokio::sync::{mpsc, watch};
use weft_gossip::{BootId, DEFAULT_PORT, Entropy, Identity, Incarnation, PeerName, Psk};
use weft_mac::MacAddr;
use weft_sleeve::dataplane::{Command, Dataplane, Event, Outputs, Setup};
use weft_sleeve::handshake::{HandshakeConfig, Handshakes};
use weft_sleeve::packet::Destination;
use weft_sleeve::path::Path;
use weft_sleeve::suite::Suites;
use weft_testbed::deadline;

/// The worker threads of each host: the default with eight or more CPUs.
pub(crate) const THREADS: u8 = 8;
/// The UDP port at which every scripted container echoes (RFC 862).
pub(crate) const ECHO_PORT: u16 = 7;
/// The Ethernet, IPv4 and UDP headers, in bytes.
const HEADERS: usize = 42;
/// The longest UDP payload at an MTU of 1500.
const LONGEST: usize = 1472;

/// The real routers, by underlay address.
pub(crate) type Routers = BTreeMap<IpAddr, PeerName>;

/// What the benchmark keeps of a running [`Sleeve`].
pub(crate) struct Handle {
    frames: mpsc::UnboundedSender<Vec<u8>>,
    overhead: Arc<AtomicUsize>,
}

impl Handle {
    /// Sends an empty datagram from one of the host's containers to one on a real router.
    pub(crate) fn send(&self, from: SocketAddrV4, to: SocketAddrV4) -> Result<()> {
        let mut frame = Vec::new();
        PacketBuilder::ethernet2(
            MacAddr::from_ip(*from.ip()).octets(),
            MacAddr::from_ip(*to.ip()).octets(),
        )
        .ipv4(from.ip().octets(), to.ip().octets(), 64)
        .udp(from.port(), to.port())
        .write(&mut frame, &[])?;
        Ok(self.frames.send(frame)?)
    }

    /// Returns the bytes of the received datagrams that had no frame, with all headers.
    pub(crate) fn overhead(&self) -> usize {
        self.overhead.load(Ordering::Relaxed)
    }
}

pub(crate) struct Sleeve {
    data: Dataplane,
    handshakes: Handshakes,
    routers: watch::Receiver<Routers>,
    /// The Noise keys of the routers, from their handshakes.
    keys: BTreeMap<PeerName, OnceLock<[u8; 32]>>,
    frames: mpsc::UnboundedReceiver<Vec<u8>>,
    overhead: Arc<AtomicUsize>,
}

impl Sleeve {
    pub(crate) fn new(
        identity: Identity,
        psk: Psk,
        routers: watch::Receiver<Routers>,
    ) -> (Self, Handle) {
        let me = identity.name();
        let setup = Setup {
            me,
            noise_key: *identity.noise_key(),
            psk: psk.clone(),
            limits: Default::default(),
        };
        // Real hosts have not started together, so their idle heartbeats are spread out.
        let started = deadline::now() - Duration::from_millis(me.as_u64() % 10_000);
        let config = HandshakeConfig {
            identity,
            psk,
            incarnation: Incarnation(1),
            boot: BootId(1),
            suites: Suites::accepted(true),
        };
        let (sender, frames) = mpsc::unbounded_channel();
        let handle = Handle {
            frames: sender,
            overhead: Arc::default(),
        };
        let sleeve = Self {
            data: Dataplane::new(&setup, started).with_lanes(THREADS),
            handshakes: Handshakes::new(config, Entropy::seeded(me.as_u64())),
            routers,
            keys: BTreeMap::new(),
            frames,
            overhead: Arc::clone(&handle.overhead),
        };
        (sleeve, handle)
    }

    pub(crate) async fn run(mut self, address: Ipv4Addr) -> Result<()> {
        let socket = UdpSocket::bind((address, DEFAULT_PORT)).await?;
        let mut outputs = Outputs::default();
        let mut buffer = [0; LONGEST];
        loop {
            self.data.begin_batch(0, &mut outputs);
            let timers = [self.data.poll_timeout(), self.handshakes.poll_timeout()];
            let due = timers
                .into_iter()
                .flatten()
                .fold(deadline::now() + Duration::from_secs(60), Instant::min);
            tokio::select! {
                received = socket.recv_from(&mut buffer) => {
                    let (length, from) = received?;
                    self.receive(from, &mut buffer[..length], &mut outputs);
                }
                Some(frame) = self.frames.recv() => {
                    self.data.handle_captured(&frame, None, deadline::now());
                }
                () = tokio::time::sleep_until(due.into()) => {
                    self.data.handle_timeout(deadline::now());
                }
            }
            self.advance_handshakes(deadline::now());
            self.data.end_batch(&mut outputs);
            for transmit in &mut outputs.transmits {
                transmit.seal();
                for datagram in transmit
                    .datagrams()
                    .filter(|datagram| datagram.len() <= LONGEST)
                {
                    // This fails while the host plays dead.
                    let _ = socket.try_send_to(datagram, transmit.to());
                }
            }
        }
    }

    fn receive(&mut self, from: SocketAddr, datagram: &mut [u8], outputs: &mut Outputs) {
        let now = deadline::now();
        let size = HEADERS + datagram.len();
        self.data
            .handle_datagram(&self.data.opener().open(from, datagram), now);
        self.data.end_batch(outputs);
        if outputs.frames.is_empty() {
            self.overhead.fetch_add(size, Ordering::Relaxed);
        }
        for (frame, offload) in &mut outputs.frames {
            if frame.get(36..38) == Some(&ECHO_PORT.to_be_bytes()) {
                // Swapping the MAC addresses, the IP addresses and the ports keeps all checksums.
                for (at, length) in [(0, 6), (26, 4), (34, 2)] {
                    frame[at..at + 2 * length].rotate_left(length);
                }
                self.data.handle_captured(frame, *offload, now);
            }
        }
    }

    fn advance_handshakes(&mut self, now: Instant) {
        while let Some(event) = self.data.poll_event() {
            if let Event::Handshake {
                reply_to: Destination::Address(from),
                bytes,
            } = event
            {
                self.handle_handshake(from, &bytes, now);
            } else if let Event::KeysWanted { peer } = event
                && let Some(key) = self.keys.get(&peer).and_then(OnceLock::get)
            {
                self.handshakes.want(peer, *key, vec![Path::DIRECT], now);
            }
        }
        self.handshakes.handle_timeout(now);
        while let Some(command) = self.handshakes.poll_output() {
            self.data.handle_command(command, now);
        }
    }

    fn handle_handshake(&mut self, from: SocketAddr, message: &[u8], now: Instant) {
        let Some(peer) = self.routers.borrow().get(&from.ip()).copied() else {
            return;
        };
        let known = self.keys.entry(peer).or_default();
        let owner = |key: &[u8; 32]| (known.get_or_init(|| *key) == key).then(|| peer.into());
        if self
            .handshakes
            .handle_message(Destination::Address(from), message, &owner, now)
            .is_err()
        {
            return;
        }
        for command in [
            Command::Address {
                peer,
                address: Some(from),
            },
            Command::Measure {
                peer,
                paths: vec![Path::DIRECT],
                other_site: false,
            },
            Command::Use {
                peer,
                path: Some(Path::DIRECT),
            },
            Command::Endpoints {
                peer,
                macs: [].into(),
                flooded: true,
            },
        ] {
            self.data.handle_command(command, now);
        }
    }
}
