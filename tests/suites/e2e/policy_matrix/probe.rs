//! Sends the packets of all cells at once, and finds out which have arrived. Each packet carries a
//! unique token.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read as _;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, TcpListener, UdpSocket};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use socket2::{Domain, Protocol, Socket, Type};
use weft_tests::frames::{checksum, datagram};
use weft_tests::{Netns, deadline};

use super::cells::{Cell, Kind};

/// The port that the policies allow, one that they do not, and the one for broadcast and multicast.
pub(super) const OPEN_PORT: u16 = 80;
pub(super) const CLOSED_PORT: u16 = 81;
pub(super) const GROUP_PORT: u16 = 82;
pub(super) const GROUP: Ipv4Addr = Ipv4Addr::new(239, 1, 1, 1);

/// How long the expected packets may take, with all retries.
const LIMIT: Duration = Duration::from_secs(60);
/// The time between two attempts of a cell.
const ROUND: Duration = Duration::from_millis(400);
/// The minimum number of attempts of a forbidden cell. The first may only resolve a neighbour.
const ROUNDS: usize = 2;
/// A token is this prefix and a serial number.
const PREFIX: &[u8; 8] = b"#matrix#";

static SERIAL: AtomicU64 = AtomicU64::new(0);

/// Which cells must arrive.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Expect {
    /// All of them.
    Everything,
    /// The allowed ones, and no others.
    Allowed,
    /// Allowed ones may, and no others.
    NothingForbidden,
}

/// The sockets with which a container or a machine receives.
pub(super) struct Server {
    listeners: Vec<TcpListener>,
    datagrams: Vec<Socket>,
}

impl Server {
    pub(super) fn open(netns: &Netns, address: Ipv4Addr) -> Result<Self> {
        netns.run(|| {
            let group = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, GROUP_PORT))?;
            group.join_multicast_v4(&GROUP, &address)?;
            let icmp = Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::ICMPV4))?;
            let mut server = Self {
                listeners: Vec::new(),
                datagrams: vec![group.into(), icmp],
            };
            for port in [OPEN_PORT, CLOSED_PORT] {
                server
                    .listeners
                    .push(TcpListener::bind((Ipv6Addr::UNSPECIFIED, port))?);
                server
                    .datagrams
                    .push(UdpSocket::bind((Ipv6Addr::UNSPECIFIED, port))?.into());
            }
            server
                .listeners
                .iter()
                .try_for_each(|listener| listener.set_nonblocking(true))?;
            server
                .datagrams
                .iter()
                .try_for_each(|socket| socket.set_nonblocking(true))?;
            Ok(server)
        })
    }

    /// Adds new connections to `accepted`, and returns the serial numbers of all tokens that have
    /// arrived.
    fn receive(&self, accepted: &mut Vec<Socket>) -> Result<Vec<u64>> {
        for listener in &self.listeners {
            while let Ok((stream, _)) = listener.accept() {
                stream.set_nonblocking(true)?;
                accepted.push(stream.into());
            }
        }
        let (mut serials, mut buffer) = (Vec::new(), [0; 128]);
        for mut socket in self.datagrams.iter().chain(&*accepted) {
            while let Ok(length @ 1..) = socket.read(&mut buffer) {
                let tokens = buffer[..length]
                    .windows(16)
                    .filter_map(|token| token.strip_prefix(PREFIX));
                serials.extend(
                    tokens
                        .filter_map(|serial| serial.try_into().ok())
                        .map(u64::from_be_bytes),
                );
            }
        }
        Ok(serials)
    }
}

/// Sends the cells in rounds until all expected ones have arrived. Fails as soon as a forbidden one
/// does.
pub(super) fn check(
    cells: &[Cell],
    servers: &BTreeMap<String, Server>,
    expect: Expect,
) -> Result<()> {
    let is_forbidden = |at: &usize| expect != Expect::Everything && !cells[*at].allowed;
    let (forbidden, mut awaited): (BTreeSet<usize>, BTreeSet<usize>) =
        (0..cells.len()).partition(is_forbidden);
    let list = |some: &BTreeSet<usize>| {
        some.iter()
            .map(|at| cells[*at].to_string())
            .collect::<Vec<_>>()
    };
    let (mut probe, end) = (
        Probe {
            cells,
            servers,
            sent: BTreeMap::new(),
        },
        deadline::now() + LIMIT,
    );
    for round in 1.. {
        let arrived = probe.round(&forbidden | &awaited)?;
        let leaks = &arrived & &forbidden;
        ensure!(
            leaks.is_empty(),
            "forbidden packets have arrived: {:#?}",
            list(&leaks)
        );
        awaited = &awaited - &arrived;
        if round >= ROUNDS && (awaited.is_empty() || expect == Expect::NothingForbidden) {
            break;
        }
        ensure!(
            deadline::now() < end || awaited.is_empty(),
            "packets do not arrive: {:#?}",
            list(&awaited)
        );
    }
    Ok(())
}

struct Probe<'a> {
    cells: &'a [Cell],
    servers: &'a BTreeMap<String, Server>,
    /// The index of the cell for each serial number. A packet that arrives in a later round still
    /// counts.
    sent: BTreeMap<u64, usize>,
}

impl Probe<'_> {
    /// Sends each of these cells once, and returns those that have arrived at their server.
    fn round(&mut self, chosen: BTreeSet<usize>) -> Result<BTreeSet<usize>> {
        let mut clients = Vec::new();
        for at in chosen {
            let (cell, serial) = (&self.cells[at], SERIAL.fetch_add(1, Ordering::Relaxed));
            self.sent.insert(serial, at);
            let token = [*PREFIX, serial.to_be_bytes()].concat();
            clients.push(Client::open(cell, token).with_context(|| cell.to_string())?);
        }
        let (mut arrived, end) = (BTreeSet::new(), deadline::now() + ROUND);
        let mut accepted: Vec<Vec<Socket>> = self.servers.keys().map(|_| Vec::new()).collect();
        loop {
            let is_last = deadline::now() >= end;
            clients.iter_mut().for_each(Client::send);
            deadline::pause(ROUND / 10);
            for ((name, server), accepted) in self.servers.iter().zip(&mut accepted) {
                let cells = server
                    .receive(accepted)?
                    .into_iter()
                    .filter_map(|serial| self.sent.get(&serial));
                arrived.extend(cells.filter(|at| self.cells[**at].server == *name));
            }
            if is_last {
                return Ok(arrived);
            }
        }
    }
}

/// A socket, and the packet that it has yet to send.
struct Client {
    socket: Socket,
    unsent: Option<Vec<u8>>,
}

impl Client {
    fn open(cell: &Cell, token: Vec<u8>) -> Result<Self> {
        let (kind, protocol, packet) = match &cell.kind {
            Kind::Tcp => (Type::STREAM, None, token),
            Kind::Udp => (Type::DGRAM, None, token),
            Kind::Fragments => (Type::DGRAM, None, [token, vec![0; 3000]].concat()),
            Kind::IcmpError { code, front } => (
                Type::RAW,
                Some(Protocol::ICMPV4),
                icmp_error(*code, front, cell.to, &token)?,
            ),
        };
        let socket = cell
            .netns
            .run(|| Ok(Socket::new(Domain::for_address(cell.to), kind, protocol)?))?;
        socket.set_nonblocking(true)?;
        socket.set_broadcast(true)?;
        if let Some(source) = cell.source {
            socket.bind(&SocketAddr::new(source, 0).into())?;
        }
        // A connection that fails, or is still in progress, shows in that its packet does not
        // arrive.
        let _ = socket.connect(&cell.to.into());
        Ok(Self {
            socket,
            unsent: Some(packet),
        })
    }

    fn send(&mut self) {
        self.unsent.take_if(|packet| {
            self.socket
                .send_with_flags(packet, libc::MSG_NOSIGNAL)
                .is_ok()
        });
    }
}

/// Opens a flow from `front` to `server`, and returns a "destination unreachable" about a reply in
/// that flow.
fn icmp_error(code: u8, front: &Netns, server: SocketAddr, token: &[u8]) -> Result<Vec<u8>> {
    const DESTINATION_UNREACHABLE: u8 = 3;
    const ETHERNET_HEADER: usize = 14;
    let flow = front.run(|| Ok(UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?))?;
    flow.connect(server)?;
    flow.send(b"?")?;
    let [server, client] =
        [server, flow.local_addr()?].map(|end| end.to_string().parse::<SocketAddrV4>());
    let quoted = datagram([0; 6], [0; 6], server?, client?, token);
    // The last two bytes are the MTU in a "fragmentation needed". It is too large to have any
    // effect.
    let mut error = [
        &[DESTINATION_UNREACHABLE, code, 0, 0, 0, 0, 0xff, 0xff],
        &quoted[ETHERNET_HEADER..],
    ]
    .concat();
    let sum = checksum(&error);
    error[2..4].copy_from_slice(&sum);
    Ok(error)
}
