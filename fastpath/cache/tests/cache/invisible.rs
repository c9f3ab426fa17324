//! The same traffic and the same changes, drawn from a seed, in a world with the cache and in one
//! without. The same must arrive in both, byte for byte.

use std::io::IoSliceMut;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd as _;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nix::sched::{CpuSet, sched_getcpu, sched_setaffinity};
use nix::sys::socket::{MsgFlags, SockaddrIn6, recvmsg, setsockopt, sockopt};
use nix::unistd::Pid;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use weft_cache::entry::WORTHWHILE;
use weft_cache::tunnel::LIFETIME;
use weft_testbed::{deadline, frames};

use crate::world::{Connection, GUEST, LIMIT, SERVICE, VNI, World, address, has_tcx, seeds, sh};

const CHANGES: usize = 40;
const FIRST_PORT: u16 = 7000;
const SERVER_PORT: u16 = 5000;

#[test]
fn the_same_arrives_with_the_cache_and_without() -> Result<()> {
    // On one CPU, no packet overtakes another on the ordinary path.
    let mut cpu = CpuSet::new();
    cpu.set(sched_getcpu()?)?;
    sched_setaffinity(Pid::from_raw(0), &cpu)?;

    for seed in seeds()? {
        let mut history = Vec::new();
        let result = compare(seed, &mut history);
        result.with_context(|| format!("WEFT_SEED={seed}, after {history:#?}"))?;
    }
    Ok(())
}

fn compare(seed: u64, history: &mut Vec<Change>) -> Result<()> {
    let mut rng = StdRng::seed_from_u64(seed);
    let flows = Flow::draw_all(&mut rng)?;
    let mut cached = Side::new(&flows)?;
    let mut plain = Side::new(&flows)?;
    let round = |cached: &Side, plain: &Side, seed: u64| {
        let with = cached.exchange(&flows, seed).context("with the cache")?;
        let without = plain.exchange(&flows, seed).context("without the cache")?;
        let only = |these: &[Arrival], those: &[Arrival]| {
            let alone = these.iter().filter(|one| those.binary_search(one).is_err());
            Vec::from_iter(
                alone
                    .take(3)
                    .map(|(what, bytes)| (what.clone(), bytes.len())),
            )
        };
        ensure!(
            with == without,
            "only with the cache: {:?}; only without: {:?}",
            only(&with, &without),
            only(&without, &with)
        );
        Ok(with.len())
    };

    cached.world.start_caches()?;
    deadline::until_true("both levels hit on both hosts", LIMIT, || {
        ensure!(round(&cached, &plain, 0)? >= flows.len() * WORTHWHILE as usize);
        let mut counters = cached.world.caches().map(weft_cache::Cache::counters);
        Ok(counters.all(|counted| counted.hits > 0 && (counted.sent.frames > 0 || !has_tcx())))
    })?;
    // TCP alone can end that wait. A new UDP flow takes longer to get its entry.
    for _ in 0..5 {
        round(&cached, &plain, 0)?;
    }
    let mut rounds_with_hits = 0;
    for _ in 0..CHANGES {
        let change = Change::draw(&mut rng, &flows);
        history.push(change.clone());
        change.apply(&mut plain.world)?;
        change.apply(&mut cached.world)?;
        let before = cached.world.hits();
        for _ in 0..2 {
            round(&cached, &plain, rng.random())?;
        }
        rounds_with_hits += usize::from(cached.world.hits() != before);
    }
    ensure!(
        rounds_with_hits > CHANGES / 2,
        "{rounds_with_hits} had hits"
    );

    cached.world.stop_caches();
    round(&cached, &plain, rng.random()).map(drop)
}

/// Datagrams from one socket to one address, which its server returns.
struct Flow {
    client: usize,
    server: IpAddr,
    port: u16,
    /// DSCP and ECN.
    class: i32,
}

impl Flow {
    fn draw_all(rng: &mut StdRng) -> Result<Vec<Self>> {
        let mut pairs = vec![(0, address(GUEST, false))];
        for is_ipv6 in [false, true] {
            let service = SERVICE[usize::from(is_ipv6)].parse()?;
            // One of the two has an odd port, and is masqueraded.
            pairs.extend([(0, service), (0, service), (0, address(1, is_ipv6))]);
        }
        for _ in 0..5 {
            let client = rng.random_range(0..4);
            let server = (client + rng.random_range(1..4)) % 4;
            pairs.push((client, address(server, rng.random())));
        }
        let flows = (FIRST_PORT..)
            .zip(pairs)
            .map(|(port, (client, server))| Self {
                client,
                server,
                port,
                class: [0, 0, 1, 2, 3, 0xb8][rng.random_range(0..6)],
            });
        Ok(flows.collect())
    }
}

/// Where a datagram has arrived, from whom, and with which TTL and class; and its payload.
type Arrival = (String, Vec<u8>);

/// A world with its sockets.
struct Side {
    world: World,
    clients: Vec<UdpSocket>,
    servers: Vec<UdpSocket>,
    /// They receive what marks the end of a burst.
    markers: Vec<UdpSocket>,
    connections: Vec<Connection>,
}

impl Side {
    fn new(flows: &[Flow]) -> Result<Self> {
        let world = World::new()?;
        let bind = |container: usize, port| {
            let socket = world.containers[container].run(|| Ok(UdpSocket::bind(("::", port))?))?;
            setsockopt(&socket, sockopt::RcvBufForce, &(16 << 20))?;
            setsockopt(&socket, sockopt::IpRecvTos, &true)?;
            setsockopt(&socket, sockopt::Ipv4RecvTtl, &true)?;
            setsockopt(&socket, sockopt::Ipv6RecvTClass, &true)?;
            setsockopt(&socket, sockopt::Ipv6RecvHopLimit, &true)?;
            socket.set_read_timeout(Some(LIMIT))?;
            anyhow::Ok(socket)
        };
        let on_all = |port| (0..=GUEST).map(|at| bind(at, port)).collect::<Result<_>>();
        let clients = flows.iter().map(|flow| bind(flow.client, flow.port));
        let servers = [
            (SERVICE[0].parse()?, 1),
            (SERVICE[1].parse()?, 1),
            (address(2, false), 2),
            (address(GUEST, false), GUEST),
        ];
        let connections = servers.map(|(address, server)| world.connect(address, server));
        Ok(Self {
            clients: clients.collect::<Result<_>>()?,
            servers: on_all(SERVER_PORT)?,
            markers: on_all(9)?,
            connections: connections.into_iter().collect::<Result<_>>()?,
            world,
        })
    }

    /// Sends a burst on each flow and on each connection, and returns what has arrived.
    fn exchange(&self, flows: &[Flow], seed: u64) -> Result<Vec<Arrival>> {
        let mut rng = StdRng::seed_from_u64(seed);
        let noise = Vec::from_iter((0..4096).map(|_| rng.random::<u8>())).repeat(16);
        for connection in &self.connections {
            connection.echo(&noise[..rng.random_range(1..noise.len())])?;
            connection.chat()?;
        }
        for service in SERVICE {
            let short = self.world.connect(service.parse()?, 1)?;
            short.echo(&noise[..rng.random_range(1..5000)])?;
        }

        let mut arrivals = Vec::new();
        for (flow, socket) in flows.iter().zip(&self.clients) {
            for _ in 0..2 * WORTHWHILE + 8 {
                let (length, segment, class) = match rng.random_range(0..24) {
                    0 => (rng.random_range(1500..4000), 0, flow.class),
                    1 => (rng.random_range(1500..4000), 1000, flow.class),
                    2 => (100, 0, 0x23),
                    _ => (rng.random_range(0..1400), 0, flow.class),
                };
                setsockopt(socket, sockopt::UdpGsoSegment, &segment)?;
                setsockopt(socket, sockopt::Ipv4Tos, &class)?;
                setsockopt(socket, sockopt::Ipv6TClass, &class)?;
                let payload = &noise[rng.random_range(0..4096)..][..length];
                if let Err(error) = socket.send_to(payload, (flow.server, SERVER_PORT)) {
                    arrivals.push((format!("{}: {error}", flow.port), Vec::new()));
                }
            }
        }
        self.settle()?;
        for (at, server) in self.servers.iter().enumerate() {
            for (source, arrival) in drain(server, at)? {
                server.send_to(&arrival.1, source)?;
                arrivals.push(arrival);
            }
        }
        self.settle()?;
        for (at, client) in self.clients.iter().enumerate() {
            arrivals.extend(drain(client, 100 + at)?.into_iter().map(|(_, one)| one));
        }
        arrivals.sort();
        Ok(arrivals)
    }

    /// Waits until all has arrived that will: a new flow's datagram passes every queue behind it.
    fn settle(&self) -> Result<()> {
        for (from, to) in [(GUEST, 0), (1, 2), (0, 3), (2, GUEST)] {
            let socket = self.world.containers[from].run(|| Ok(UdpSocket::bind("0.0.0.0:0")?))?;
            socket.send_to(b"end", (address(to, false), 9))?;
            let marker = self.markers[to].recv(&mut [0; 8]);
            marker.with_context(|| format!("no marker from {from} to {to}"))?;
        }
        Ok(())
    }
}

fn drain(socket: &UdpSocket, name: usize) -> Result<Vec<(SocketAddr, Arrival)>> {
    let mut all = Vec::new();
    let mut payload = [0; 4096];
    let mut control = nix::cmsg_space!([u8; 256]);
    loop {
        let mut parts = [IoSliceMut::new(&mut payload)];
        let flags = MsgFlags::MSG_DONTWAIT;
        let received = recvmsg(socket.as_raw_fd(), &mut parts, Some(&mut control), flags);
        let Ok(message) = received else {
            return Ok(all);
        };
        let source: SockaddrIn6 = message.address.context("no source")?;
        let source = SocketAddr::new(source.ip().into(), source.port());
        let what = format!(
            "{name} from {source}, {:?}",
            Vec::from_iter(message.cmsgs()?)
        );
        let length = message.bytes;
        all.push((source, (what, payload[..length].to_vec())));
    }
}

#[derive(Debug, Clone)]
enum Change {
    /// A command on a host, after which the entries are ended, as the router does.
    Own(usize, String),
    /// A command on a host, of which the cache is not told.
    Foreign(usize, String),
    /// A command in a container, which the cache must follow at once without being told.
    Inside(usize, String),
    /// A command on a host, likewise.
    Unnoticed(usize, String),
    /// Container 3 gets a new port on this host.
    Move(usize),
    /// VXLAN arrives for the flow from container 1 to container 0. Below 4, the number selects one
    /// outer field for which the path rejects it.
    Forge(u8),
}

impl Change {
    fn draw(rng: &mut StdRng, flows: &[Flow]) -> Self {
        let host = rng.random_range(0..2);
        let container = rng.random_range(0..3);
        let home = container % 2;
        let on = if rng.random() { "on" } else { "off" };
        let port = flows.choose(rng).map_or(0, |flow| flow.port);
        let end = if rng.random() { "sport" } else { "dport" };
        let rule = |action: &str| format!("nft add rule inet t drawn udp {end} {port} {action}");
        let mut one_of = |words: &[&'static str]| words[rng.random_range(0..words.len())];
        let mangle = one_of(&[
            "ip dscp set 5",
            "ip6 dscp set 5",
            "ip ttl set 9",
            "ip ecn set ce",
        ]);
        let device = one_of(&["eth0", "vx", ["port0", "port1"][host]]);
        let mtu = one_of(&["1300", "1400", "1450"]);
        let qdisc = one_of(&["tbf rate 100gbit burst 100m limit 100m", "pfifo", "noqueue"]);
        let backend = rng.random_range(2..=4);
        match rng.random_range(0..16) {
            0 | 1 => Self::Own(host, rule("drop")),
            2 => Self::Foreign(host, rule("drop")),
            3 => Self::Own(host, rule(mangle)),
            4 | 5 => Self::Own(
                host,
                "nft 'flush chain inet t drawn; flush chain bridge t drawn'".to_owned(),
            ),
            6 => Self::Own(
                0,
                format!(
                    "nft 'flush chain inet t backend; table inet t {{ chain backend {{
                       ip daddr 10.96.0.10 dnat ip to 10.32.0.{backend}
                       ip6 daddr fd96::10 dnat ip6 to fd00::{backend}; }}; }}'
                     conntrack -D -p udp || true"
                ),
            ),
            7 => Self::Own(host, format!("ip link set {device} mtu {mtu}")),
            8 => Self::Unnoticed(host, format!("tc qdisc replace dev {device} root {qdisc}")),
            9 => Self::Unnoticed(host, format!("ethtool -K {device} tx {on}")),
            10 => Self::Inside(container, format!("ethtool -K eth0 tx {on} rx {on}")),
            11 => Self::Move(host),
            12 => Self::Own(
                home,
                format!("bridge fdb flush dev br0 brport port{container} dynamic"),
            ),
            13 => Self::Own(
                host,
                format!(
                    "nft add rule bridge t drawn udp {end} {port} \
                       ether daddr set 02:00:00:00:00:0{backend}"
                ),
            ),
            _ => Self::Forge(rng.random_range(0..5)),
        }
    }

    fn apply(&self, world: &mut World) -> Result<()> {
        match self {
            Self::Own(host, command) => {
                sh(&world.hosts[*host], command)?;
                world.caches().for_each(weft_cache::Cache::invalidate);
            }
            Self::Foreign(host, command) => {
                sh(&world.hosts[*host], command)?;
                if world.caches().next().is_some() {
                    deadline::pause(Duration::from_nanos(LIFETIME) + Duration::from_millis(50));
                }
            }
            Self::Inside(container, command) => _ = sh(&world.containers[*container], command)?,
            Self::Unnoticed(host, command) => _ = sh(&world.hosts[*host], command)?,
            Self::Move(host) => {
                world.attach(3, *host)?;
                world.caches().for_each(weft_cache::Cache::invalidate);
            }
            Self::Forge(detail) => forge(world, *detail)?,
        }
        Ok(())
    }
}

fn forge(world: &World, detail: u8) -> Result<()> {
    let mac = |fifth, sixth| [2, 0, 0, 0, fifth, sixth];
    let datagram = |to, from, addresses: [[u8; 4]; 2], ttl, ports: [u16; 2], payload: &[u8]| {
        let ip = etherparse::PacketBuilder::ethernet2(from, to);
        let udp = ip
            .ipv4(addresses[0], addresses[1], ttl)
            .udp(ports[0], ports[1]);
        let mut frame = Vec::new();
        udp.write(&mut frame, payload)?;
        frame[40..42].fill(0);
        anyhow::Ok(frame)
    };
    let addresses = [[10, 32, 0, 2], [10, 32, 0, 1]];
    let ports = [SERVER_PORT, FIRST_PORT + 3];
    let inner = datagram(mac(0, 1), mac(0, 2), addresses, 64, ports, b"forged")?;
    let differs = |which| u8::from(detail == which);
    let outer = datagram(
        mac(0x99, 1),
        mac(0x99, 2),
        [[10, 99, 0, 2 + 7 * differs(0)], [10, 99, 0, 1]],
        64 - differs(1),
        [512 + u16::from(differs(2)), 6784],
        &frames::vxlan(VNI + u32::from(differs(3)), &inner),
    )?;
    frames::send_frame(&world.hosts[1], "eth0", &outer)
}
