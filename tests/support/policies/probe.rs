//! Probes real connectivity between containers. TCP and UDP use sockets; ICMP and SCTP use raw
//! packets, because not every kernel has SCTP.
//!
//! In each container one thread answers probes, and another probes all other containers at once. It
//! waits for the expected replies, and for at least a short grace period, so that it also sees
//! replies that policy should have blocked.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpListener, UdpSocket};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockType, SockaddrIn, connect, recvfrom, sendto, setsockopt,
    socket, sockopt,
};
use weft_policy::Protocol;

use super::situation::PORTS;
use crate::container::Container;
use crate::deadline;
use crate::netns::Netns;
use crate::sys::raw_socket;

/// The timeout for expected replies.
const LIMIT: Duration = Duration::from_secs(4);
/// How long to wait for unexpected replies.
const GRACE: Duration = Duration::from_millis(60);
/// The retransmission interval for datagrams.
const REPEAT: Duration = Duration::from_secs(1);
/// How often the responder checks its stop flag, in milliseconds.
const LOOK: u16 = 100;
/// `IPPROTO_ICMP`.
const ICMP: i32 = 1;
/// The length of an IPv4 header without options.
const IPV4: usize = 20;

/// A target and a position in [`PORTS`].
pub type Reached = BTreeSet<(Ipv4Addr, usize)>;

/// A container that answers probes and probes others.
#[derive(Debug)]
pub struct Prober {
    netns: Netns,
    address: Ipv4Addr,
    stop: Arc<AtomicBool>,
    answering: Option<JoinHandle<Result<()>>>,
}

impl Prober {
    /// Begins to answer in a container that has its address.
    ///
    /// # Errors
    /// When a port is in use there.
    pub fn new(container: &Container) -> Result<Self> {
        let (netns, stop) = (container.netns().clone(), Arc::new(AtomicBool::new(false)));
        let sockets = netns.run(Answering::open)?;
        let asked = stop.clone();
        let answering = netns.spawn(move || sockets.serve(&asked));
        Ok(Self {
            netns,
            address: container.address(),
            stop,
            answering: Some(answering),
        })
    }

    /// Its address.
    pub fn address(&self) -> Ipv4Addr {
        self.address
    }

    /// Probes all ports of `targets` and returns those that replied. Waits for those in `expected`.
    ///
    /// # Errors
    /// When a socket cannot be opened.
    pub fn probe(&self, targets: &[Ipv4Addr], expected: &Reached) -> Result<Reached> {
        self.netns.run(|| Round::begin(targets)?.finish(expected))
    }
}

impl Drop for Prober {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        let _ = self.answering.take().map(JoinHandle::join);
    }
}

fn numbers(wanted: Protocol) -> impl Iterator<Item = (usize, u16)> {
    let port = move |(at, port): (usize, &Option<(Protocol, u16)>)| {
        let (protocol, number) = (*port)?;
        (protocol == wanted).then_some((at, number))
    };
    PORTS.iter().enumerate().filter_map(port)
}

/// The sockets of the answering thread.
struct Answering {
    tcp: Vec<TcpListener>,
    udp: Vec<UdpSocket>,
    sctp: OwnedFd,
}

impl Answering {
    fn open() -> Result<Self> {
        let any = |port| SocketAddr::from((Ipv4Addr::UNSPECIFIED, port));
        let tcp = numbers(Protocol::Tcp).map(|(_, port)| {
            let listener = TcpListener::bind(any(port))?;
            listener.set_nonblocking(true).map(|()| listener)
        });
        let udp = numbers(Protocol::Udp).map(|(_, port)| {
            let socket = UdpSocket::bind(any(port))?;
            socket.set_nonblocking(true).map(|()| socket)
        });
        let (tcp, udp) = (
            tcp.collect::<Result<_, _>>()?,
            udp.collect::<Result<_, _>>()?,
        );
        Ok(Self {
            tcp,
            udp,
            sctp: raw_socket(Protocol::Sctp.number().into())?,
        })
    }

    fn serve(&self, stop: &AtomicBool) -> Result<()> {
        let mut buffer = [0; 2048];
        while !stop.load(Ordering::Relaxed) {
            let sockets = self
                .tcp
                .iter()
                .map(AsFd::as_fd)
                .chain(self.udp.iter().map(AsFd::as_fd));
            wait(sockets.chain([self.sctp.as_fd()]), LOOK)?;
            for listener in &self.tcp {
                while listener.accept().is_ok() {}
            }
            for socket in &self.udp {
                while let Ok((length, from)) = socket.recv_from(&mut buffer) {
                    let _ = socket.send_to(&buffer[..length], from);
                }
            }
            while let Some((from, packet)) = receive(&self.sctp, &mut buffer)? {
                if let Some(answer) = sctp::answer(packet) {
                    send(&self.sctp, from, &answer)?;
                }
            }
        }
        Ok(())
    }
}

/// One container's concurrent probes of all targets.
struct Round {
    targets: BTreeSet<Ipv4Addr>,
    tcp: Vec<(Ipv4Addr, usize, OwnedFd)>,
    udp: UdpSocket,
    sctp: OwnedFd,
    icmp: OwnedFd,
    /// The source port of raw SCTP packets, and the ICMP identifier.
    port: u16,
    reached: Reached,
}

impl Round {
    fn begin(targets: &[Ipv4Addr]) -> Result<Self> {
        let udp = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        udp.set_nonblocking(true)?;
        let mut round = Self {
            targets: targets.iter().copied().collect(),
            tcp: Vec::new(),
            port: udp.local_addr()?.port(),
            udp,
            sctp: raw_socket(Protocol::Sctp.number().into())?,
            icmp: raw_socket(ICMP)?,
            reached: Reached::new(),
        };
        for target in targets {
            for (at, port) in numbers(Protocol::Tcp) {
                round
                    .tcp
                    .push((*target, at, dial(SocketAddrV4::new(*target, port))?));
            }
        }
        round.send_datagrams()?;
        Ok(round)
    }

    fn send_datagrams(&self) -> Result<()> {
        for target in &self.targets {
            for (_, port) in numbers(Protocol::Udp) {
                self.udp
                    .send_to(b"hello", (*target, port))
                    .context("cannot send")?;
            }
            for (_, port) in numbers(Protocol::Sctp) {
                send(&self.sctp, *target, &sctp::init(self.port, port))?;
            }
            send(&self.icmp, *target, &echo(self.port))?;
        }
        Ok(())
    }

    fn finish(mut self, expected: &Reached) -> Result<Reached> {
        let begin = deadline::now();
        let mut next = REPEAT;
        while begin.elapsed() < GRACE
            || begin.elapsed() < LIMIT && !self.reached.is_superset(expected)
        {
            if begin.elapsed() > next {
                self.send_datagrams()?;
                next += REPEAT;
            }
            let sockets = self
                .tcp
                .iter()
                .map(|(_, _, socket)| (socket.as_fd(), PollFlags::POLLOUT));
            let others = [self.udp.as_fd(), self.sctp.as_fd(), self.icmp.as_fd()];
            let all = sockets.chain(others.map(|socket| (socket, PollFlags::POLLIN)));
            let mut all: Vec<PollFd<'_>> = all
                .map(|(socket, flags)| PollFd::new(socket, flags))
                .collect();
            poll(&mut all, PollTimeout::from(5_u16))?;
            let ready: Vec<PollFlags> = all.iter().filter_map(PollFd::revents).collect();
            self.collect(&ready)?;
        }
        // Close with RST, so that nothing from this round affects the next.
        for (_, _, socket) in &self.tcp {
            setsockopt(
                socket,
                sockopt::Linger,
                &libc::linger {
                    l_onoff: 1,
                    l_linger: 0,
                },
            )?;
        }
        Ok(self.reached)
    }

    fn collect(&mut self, ready: &[PollFlags]) -> Result<()> {
        let (reached, mut buffer) = (&mut self.reached, [0; 2048]);
        let mut ready = ready.iter();
        self.tcp.retain(|(target, at, _)| match ready.next() {
            Some(flags) if flags.intersects(PollFlags::POLLERR | PollFlags::POLLHUP) => false,
            Some(flags) if flags.contains(PollFlags::POLLOUT) => {
                reached.insert((*target, *at));
                false
            }
            _ => true,
        });
        while let Ok((_, SocketAddr::V4(from))) = self.udp.recv_from(&mut buffer) {
            let found = numbers(Protocol::Udp).find(|(_, port)| *port == from.port());
            reached.extend(found.map(|(at, _)| (*from.ip(), at)));
        }
        while let Some((from, packet)) = receive(&self.sctp, &mut buffer)? {
            let port = sctp::answered(packet, self.port);
            let found = numbers(Protocol::Sctp).find(|(_, number)| port == Some(*number));
            reached.extend(found.map(|(at, _)| (from, at)));
        }
        while let Some((from, packet)) = receive(&self.icmp, &mut buffer)? {
            let is_answer =
                packet.first() == Some(&0) && packet.get(4..6) == Some(&self.port.to_be_bytes());
            if is_answer && self.targets.contains(&from) {
                reached.extend(PORTS.iter().position(Option::is_none).map(|at| (from, at)));
            }
        }
        Ok(())
    }
}

/// Begins a connection without waiting for it.
fn dial(to: SocketAddrV4) -> Result<OwnedFd> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let stream = socket(AddressFamily::Inet, SockType::Stream, flags, None)?;
    match connect(stream.as_raw_fd(), &SockaddrIn::from(to)) {
        Ok(()) | Err(Errno::EINPROGRESS) => Ok(stream),
        Err(error) => Err(error).with_context(|| format!("cannot dial {to}")),
    }
}

fn wait<'a>(sockets: impl Iterator<Item = BorrowedFd<'a>>, milliseconds: u16) -> Result<()> {
    let mut all: Vec<PollFd<'_>> = sockets
        .map(|socket| PollFd::new(socket, PollFlags::POLLIN))
        .collect();
    poll(&mut all, PollTimeout::from(milliseconds))?;
    Ok(())
}

/// Sends what follows the IP header, which the kernel writes.
fn send(socket: &OwnedFd, to: Ipv4Addr, packet: &[u8]) -> Result<()> {
    let to = SockaddrIn::from(SocketAddrV4::new(to, 0));
    sendto(socket.as_raw_fd(), packet, &to, MsgFlags::empty())
        .context("cannot send a packet made by hand")?;
    Ok(())
}

/// The sender of the next packet, and what follows its IP header; none if there is no packet.
fn receive<'b>(socket: &OwnedFd, buffer: &'b mut [u8]) -> Result<Option<(Ipv4Addr, &'b [u8])>> {
    match recvfrom::<SockaddrIn>(socket.as_raw_fd(), buffer) {
        Ok((length, Some(from))) => Ok(Some((
            from.ip(),
            buffer.get(IPV4..length).unwrap_or_default(),
        ))),
        Ok((_, None)) | Err(Errno::EAGAIN | Errno::EINTR) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// An echo request (RFC 792) with this identifier.
fn echo(number: u16) -> [u8; 8] {
    let [high, low] = number.to_be_bytes();
    let sum = 0x0800 + u32::from(number) + 1;
    let [_, _, first, second] = (!((sum & 0xffff) + (sum >> 16))).to_be_bytes();
    [8, 0, first, second, high, low, 0, 1]
}

/// The first two packets of an SCTP association (RFC 9260).
mod sctp {
    const INIT: u8 = 1;
    const INIT_ACK: u8 = 2;
    /// The tag that each side chooses.
    const TAG: [u8; 4] = [0, 0, 0, 7];

    /// The first packet, which begins an association.
    pub(super) fn init(from: u16, to: u16) -> Vec<u8> {
        packet(from.to_be_bytes(), to.to_be_bytes(), [0; 4], INIT)
    }

    /// The INIT ACK for a packet, if it is an INIT.
    pub(super) fn answer(packet: &[u8]) -> Option<Vec<u8>> {
        let (from, to) = (*packet.first_chunk()?, *packet.get(2..)?.first_chunk()?);
        (packet.get(12) == Some(&INIT)).then(|| self::packet(to, from, TAG, INIT_ACK))
    }

    /// The port that has answered a packet from our port.
    pub(super) fn answered(packet: &[u8], ours: u16) -> Option<u16> {
        let right =
            packet.get(12) == Some(&INIT_ACK) && packet.get(2..4) == Some(&ours.to_be_bytes());
        packet
            .first_chunk()
            .filter(|_| right)
            .map(|port| u16::from_be_bytes(*port))
    }

    fn packet(from: [u8; 2], to: [u8; 2], tag: [u8; 4], kind: u8) -> Vec<u8> {
        // The chunk: its kind and length, our tag, our window, the numbers of streams, and the
        // first sequence number.
        let chunk = [
            &[kind, 0, 0, 20],
            &TAG[..],
            &[0, 1, 0, 0, 0, 1, 0, 1, 0, 0, 0, 1],
        ]
        .concat();
        let mut packet = [&from[..], &to, &tag, &[0; 4], &chunk].concat();
        let sum = crc32c(&packet).to_le_bytes();
        packet[8..12].copy_from_slice(&sum);
        packet
    }

    fn crc32c(bytes: &[u8]) -> u32 {
        let bit = |crc: u32| {
            if crc & 1 == 1 {
                crc >> 1 ^ 0x82f6_3b78
            } else {
                crc >> 1
            }
        };
        let byte = |crc: u32, byte: &u8| (0..8).fold(crc ^ u32::from(*byte), |crc, _| bit(crc));
        !bytes.iter().fold(!0, byte)
    }

    #[cfg(test)]
    #[test]
    fn the_checksum_is_that_of_the_standard() {
        assert_eq!(crc32c(b"123456789"), 0xe306_9283);
    }
}
