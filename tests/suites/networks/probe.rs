//! Sends many flows at once, and observes where their payloads turn up. Each attempt has a unique
//! token and a source port of its own, so no conntrack entry of an earlier one helps it.

use std::io::{IoSlice, IoSliceMut, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpStream, UdpSocket};
use std::os::fd::AsRawFd as _;
use std::time::Duration;

use anyhow::{Context as _, Result};
use etherparse::{LaxSlicedPacket, TransportSlice};
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, LinkAddr, MsgFlags, SockaddrIn6, recvfrom, recvmsg,
    sendmsg, setsockopt, sockopt,
};
use regex::bytes::Regex;
use socket2::{Domain, Protocol, Socket, Type};
use weft_tests::{Fabric, deadline};

use crate::flows::{Flow, Kind, PORTS, Party};
use crate::frames;
use crate::lab::Lab;
use crate::plaintext::Sighting;
use crate::scenario::Version;

/// The source ports lie between the ports of the servers and the ephemeral ones.
const SOURCE_PORTS: std::ops::Range<usize> = 10_000..32_000;
const FRAGMENTED: usize = 3000;
const POLL: Duration = Duration::from_millis(15);

/// What became of one attempt of a flow.
pub(crate) struct Attempt {
    pub(crate) flow: Flow,
    pub(crate) source_port: u16,
    /// The source address that the client's kernel chose.
    pub(crate) source: Option<IpAddr>,
    /// Each party that received the payload, and the source that it saw.
    pub(crate) arrivals: Vec<(Party, IpAddr)>,
    pub(crate) is_answered: bool,
}

pub(crate) struct Probe {
    /// The index of an attempt is in its token.
    pub(crate) attempts: Vec<Attempt>,
    pub(crate) sightings: Vec<Sighting>,
    /// Both ends of the TCP connections that were answered, each with its attempt.
    open: Vec<(usize, Socket)>,
    token: Regex,
    /// Captures on every link.
    tap: Socket,
}

struct Client {
    attempt: usize,
    socket: Socket,
    is_sent: bool,
}

fn token(attempt: usize) -> Vec<u8> {
    format!("#marked{attempt:08}#").into_bytes()
}

impl Probe {
    pub(crate) fn new(fabric: &Fabric) -> Result<Self> {
        const BUFFER: usize = 32 << 20;
        let all = Protocol::from(i32::from(u16::try_from(libc::ETH_P_ALL)?.to_be()));
        let tap = fabric.netns().run(|| {
            Ok(Socket::new(
                Domain::PACKET,
                Type::RAW.nonblocking(),
                Some(all),
            )?)
        })?;
        setsockopt(&tap, sockopt::RcvBufForce, &BUFFER)?;
        Ok(Self {
            attempts: Vec::new(),
            sightings: Vec::new(),
            open: Vec::new(),
            token: Regex::new("#marked[0-9]{8}#")?,
            tap,
        })
    }

    /// Tries these flows, and listens until all are answered, but no longer than `window`.
    pub(crate) fn round(&mut self, lab: &Lab<'_>, flows: &[Flow], window: Duration) -> Result<()> {
        let mut clients = Vec::new();
        for flows in flows.chunk_by(|one, other| one.client == other.client) {
            lab.stations[&flows[0].client].netns.run(|| {
                for flow in flows {
                    clients.extend(self.open(lab, *flow).with_context(|| flow.to_string())?);
                }
                Ok(())
            })?;
        }
        let end = deadline::now() + window;
        let mut accepted = Vec::new();
        // Even a starved test looks often enough for a handshake, the payload and its reply.
        for look in 1.. {
            deadline::pause(POLL * look);
            for client in Vec::from_iter(clients.extract_if(.., |client| self.advance(client))) {
                if self.attempts[client.attempt].flow.kind == Kind::Tcp {
                    self.open.push((client.attempt, client.socket));
                }
            }
            self.serve(lab, &mut accepted)?;
            if look > 2 && (clients.is_empty() || deadline::now() >= end) {
                break;
            }
        }
        self.read_tap(lab);
        Ok(())
    }

    /// Sends again on the open connections. Servers go first, which conntrack may take for clients.
    pub(crate) fn resume(&self) {
        for (attempt, socket) in &self.open {
            let _ = socket.send_with_flags(&token(*attempt), libc::MSG_NOSIGNAL);
        }
    }

    /// Shuts the clients' halves of the open connections down, and has the servers answer later
    /// than the hosts' first timeout for that. Returns the flows whose answer is lost.
    pub(crate) fn half_close(&self, limit: Duration) -> Vec<Flow> {
        let is_client = |(attempt, socket): &&(usize, Socket)| {
            let own = socket.local_addr().ok().and_then(|own| own.as_socket());
            own.is_some_and(|own| own.port() == self.attempts[*attempt].source_port)
        };
        let (mut clients, servers): (Vec<_>, Vec<_>) = self.open.iter().partition(is_client);
        clients.retain(|(attempt, socket)| {
            servers.iter().any(|(other, _)| other == attempt)
                && socket.shutdown(Shutdown::Write).is_ok()
        });
        deadline::pause(Duration::from_millis(1500));
        for (_, socket) in servers {
            let _ = socket.send_with_flags(b"!", libc::MSG_NOSIGNAL);
        }
        deadline::happens_within(limit, || {
            clients.retain(|(_, socket)| {
                let mut buffer = [0; 256];
                let length = (&*socket).read(&mut buffer).unwrap_or_default();
                !buffer[..length].contains(&b'!')
            });
            clients.is_empty()
        });
        let flows = clients
            .iter()
            .map(|(attempt, _)| self.attempts[*attempt].flow);
        flows.collect()
    }

    /// Resets the open connections.
    pub(crate) fn close(&mut self) -> Result<()> {
        Ok(self
            .open
            .drain(..)
            .try_for_each(|(_, socket)| socket.set_linger(Some(Duration::ZERO)))?)
    }

    /// Starts an attempt in the current namespace. Returns its client, if that may get an answer.
    fn open(&mut self, lab: &Lab<'_>, flow: Flow) -> Result<Option<Client>> {
        let attempt = self.attempts.len();
        let source_port = u16::try_from(SOURCE_PORTS.start + attempt % SOURCE_PORTS.len())?;
        self.attempts.push(Attempt {
            flow,
            source_port,
            source: None,
            arrivals: Vec::new(),
            is_answered: false,
        });
        if let Kind::Raw(frame) = flow.kind {
            frames::send(lab, flow, frame, source_port, &token(attempt))?;
            return Ok(None);
        }
        let to = SocketAddr::new(lab.resolve(flow.to, flow.version)?, flow.port);
        let any: IpAddr = match flow.version {
            Version::V4 => Ipv4Addr::UNSPECIFIED.into(),
            Version::V6 => Ipv6Addr::UNSPECIFIED.into(),
        };
        let kind = if flow.kind == Kind::Tcp {
            Type::STREAM
        } else {
            Type::DGRAM
        };
        let socket = Socket::new(Domain::for_address(to), kind.nonblocking(), None)?;
        // A closed socket must not retransmit into the next step.
        socket.set_linger(Some(Duration::ZERO))?;
        socket.bind(&SocketAddr::new(any, source_port).into())?;
        if socket
            .connect(&to.into())
            .is_err_and(|error| error.raw_os_error() != Some(libc::EINPROGRESS))
        {
            return Ok(None);
        }
        self.attempts[attempt].source = socket.local_addr()?.as_socket().map(|source| source.ip());
        let mut client = Client {
            attempt,
            socket,
            is_sent: false,
        };
        self.advance(&mut client);
        Ok(Some(client))
    }

    /// Sends the payload as soon as that is possible. Returns whether the answer has come.
    fn advance(&mut self, client: &mut Client) -> bool {
        let attempt = &mut self.attempts[client.attempt];
        if client.is_sent {
            attempt.is_answered = client.socket.read(&mut [0]).is_ok_and(|length| length > 0);
            return attempt.is_answered;
        }
        let mut payload = token(client.attempt);
        if attempt.flow.kind == Kind::Fragments {
            payload.extend_from_slice(&[0; FRAGMENTED]);
        }
        let sent = client.socket.send_with_flags(&payload, libc::MSG_NOSIGNAL);
        client.is_sent = !sent.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock);
        false
    }

    /// Records and echoes what the parties have received.
    fn serve(
        &mut self,
        lab: &Lab<'_>,
        accepted: &mut Vec<(Party, TcpStream, SocketAddr)>,
    ) -> Result<()> {
        let mut buffer = [0; 32];
        for (party, station) in &lab.stations {
            for listener in &station.listeners {
                while let Ok((stream, source)) = listener.accept() {
                    stream.set_nonblocking(true)?;
                    accepted.push((*party, stream, source));
                }
            }
            for socket in &station.datagrams {
                while let Some(datagram) = Datagram::receive(socket) {
                    let kind = self.record(&datagram.payload, *party, datagram.source.into());
                    if matches!(kind, Some(Kind::Udp | Kind::Fragments)) {
                        datagram.echo(socket);
                    }
                }
            }
        }
        accepted.retain_mut(|(party, stream, source)| {
            let Ok(length) = stream.read(&mut buffer) else {
                return true;
            };
            self.record(&buffer[..length], *party, *source);
            let _ = stream.write_all(&buffer[..length]);
            let kept = stream.try_clone().ok().map(Socket::from);
            self.open
                .extend(self.attempt_in(&buffer[..length]).zip(kept));
            false
        });
        Ok(())
    }

    fn record(&mut self, payload: &[u8], server: Party, source: SocketAddr) -> Option<Kind> {
        let attempt = self.attempt_in(payload)?;
        let attempt = &mut self.attempts[attempt];
        attempt.arrivals.push((server, source.ip().to_canonical()));
        Some(attempt.flow.kind)
    }

    pub(crate) fn read_tap(&mut self, lab: &Lab<'_>) {
        let mut frame = [0; 256];
        while let Ok((length, Some(link))) = recvfrom::<LinkAddr>(self.tap.as_raw_fd(), &mut frame)
        {
            let frame = &frame[..length];
            if let Some(attempt) = self
                .attempt_in(frame)
                .or_else(|| self.attempt_of_syn(frame))
                && let Some(&lan) = lab.links.get(&link.ifindex())
            {
                let is_leaving = link.pkttype() == libc::PACKET_OUTGOING;
                self.sightings
                    .extend(Sighting::of(attempt, lan, is_leaving, frame));
            }
        }
    }

    fn attempt_in(&self, bytes: &[u8]) -> Option<usize> {
        let digits = self
            .token
            .find(bytes)?
            .as_bytes()
            .iter()
            .filter(|byte| byte.is_ascii_digit());
        Some(digits.fold(0, |number, digit| 10 * number + usize::from(digit - b'0')))
    }

    /// A connection that must not arrive never sends its token, so every SYN to a server's port
    /// counts. Its source port names the attempt; if NAT has changed that, another one stands in.
    fn attempt_of_syn(&self, frame: &[u8]) -> Option<usize> {
        let TransportSlice::Tcp(tcp) = LaxSlicedPacket::from_ethernet(frame).ok()?.transport?
        else {
            return None;
        };
        if !tcp.syn() || tcp.ack() {
            return None;
        }
        let latest = |matches: &dyn Fn(&Attempt) -> bool| {
            let mut all = self.attempts.iter();
            all.rposition(|attempt| attempt.flow.kind == Kind::Tcp && matches(attempt))
        };
        let port = tcp.destination_port();
        let to_same_port = latest(&|attempt| attempt.flow.port == port);
        let stand_in = to_same_port.or_else(|| latest(&|_| PORTS.contains(&port)))?;
        latest(&|attempt| attempt.source_port == tcp.source_port()).or(Some(stand_in))
    }
}

/// The start of a received datagram. It ends before the payload that an ICMP error would quote.
struct Datagram {
    payload: [u8; 32],
    source: SockaddrIn6,
    destination: libc::in6_pktinfo,
}

impl Datagram {
    fn receive(socket: &UdpSocket) -> Option<Self> {
        let mut payload = [0; 32];
        let mut control = nix::cmsg_space!(libc::in6_pktinfo);
        let mut buffers = [IoSliceMut::new(&mut payload)];
        let message = recvmsg(
            socket.as_raw_fd(),
            &mut buffers,
            Some(&mut control),
            MsgFlags::empty(),
        )
        .ok()?;
        let ControlMessageOwned::Ipv6PacketInfo(destination) = message.cmsgs().ok()?.next()? else {
            return None;
        };
        let source = message.address?;
        Some(Self {
            payload,
            source,
            destination,
        })
    }

    /// Answers from the address that was asked, which matters on a host with several.
    fn echo(&self, socket: &UdpSocket) {
        let from = libc::in6_pktinfo {
            ipi6_ifindex: 0,
            ..self.destination
        };
        let control = [ControlMessage::Ipv6PacketInfo(&from)];
        let _ = sendmsg(
            socket.as_raw_fd(),
            &[IoSlice::new(&self.payload)],
            &control,
            MsgFlags::empty(),
            Some(&self.source),
        );
    }
}
