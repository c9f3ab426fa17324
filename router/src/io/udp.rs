//! The sleeve's UDP sockets: batches out by `UDP_SEGMENT`, batches in by `UDP_GRO`, never fragmented by the kernel.
//!
//! There are two sockets when every address is listened on (one for each family), else one. A datagram that cannot be
//! sent is dropped and counted, whatever the reason: whoever needs it repeats it.
//!
//! On a gateway, QUIC uses the same sockets. Its datagrams are sorted out here, when they are read.

mod spare;

use crate::{dataplane::ShellCounters, sleeve::route::Source};
use nix::sys::socket::{self, AddressFamily, SockFlag, SockType, SockaddrStorage, setsockopt, sockopt};
use quinn_udp::{RecvMeta, Transmit, UdpSockRef, UdpSocketState};
use spare::SparePorts;
use std::{
    io::{self, IoSliceMut},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    os::fd::{AsFd, AsRawFd, BorrowedFd},
    sync::Arc,
};
use weft_gossip::io::{QuicInbox, Transport, is_quic};

const RECEIVE_BUFFER: usize = 16 << 20;
const SEND_BUFFER: usize = 4 << 20;
/// Datagrams, or runs of datagrams joined by GRO, of one receive call.
const RUNS: usize = 8;
const RUN: usize = 65_536;

/// Takes datagrams that came from one address: the bytes of each but the last, and all of them, one behind the other.
pub type Take<'a> = &'a mut dyn FnMut(SocketAddr, usize, &mut [u8]);

/// For each descriptor of [`Sockets::fds`], whether it has something to read.
pub type Readable = [bool; 3];

/// One socket of one address family.
pub struct Socket {
    socket: UdpSocket,
    state: UdpSocketState,
    ipv4: bool,
}

/// All sockets of the sleeve.
pub struct Sockets {
    sockets: Vec<Socket>,
    buffers: Vec<Box<[u8]>>,
    /// Only a gateway has these two.
    quic: Option<QuicInbox>,
    spare: Option<Arc<SparePorts>>,
    /// Only one thread reads the spare ports, so that their datagrams keep their order.
    reads_spare: bool,
}

/// What became of a send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sent {
    /// It left, or was dropped and counted.
    Done,
    /// The interface does not take datagrams of this size.
    TooLarge,
}

impl Sockets {
    /// Binds to the address, or to both families' unspecified addresses when it is unspecified.
    ///
    /// # Errors
    /// What the kernel says, `AddrInUse` above all. That there is no IPv6 is no error.
    pub fn bind(listen: SocketAddr) -> io::Result<Self> {
        let mut sockets = Vec::new();
        if listen.ip().is_unspecified() {
            let four = Socket::bind(SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), listen.port()), false)?;
            let port = four.socket.local_addr()?.port();
            sockets.push(four);
            match Socket::bind(SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), port), false) {
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => return Err(error),
                six => sockets.extend(six.ok()),
            }
        } else {
            sockets.push(Socket::bind(listen, false)?);
        }
        Ok(Self::new(sockets))
    }

    /// More sockets on the same port, for another thread. The kernel spreads what arrives over all of them; datagrams from one
    /// address always come to the same socket.
    ///
    /// # Errors
    /// What the kernel says.
    pub fn share(&self) -> io::Result<Self> {
        let beside = |socket: &Socket| {
            // Only now, so that a port that another program uses is noticed.
            setsockopt(&socket.socket, sockopt::ReusePort, &true)?;
            Socket::bind(socket.socket.local_addr()?, true)
        };
        let sockets = self.sockets.iter().map(beside).collect::<io::Result<_>>()?;
        Ok(Self { quic: self.quic.clone(), spare: self.spare.clone(), ..Self::new(sockets) })
    }

    /// Lets the transport of the mesh speak QUIC on these sockets.
    ///
    /// # Errors
    /// When QUIC cannot be started.
    pub fn start_quic(&mut self, transport: &mut Transport) -> io::Result<()> {
        let copies = self.sockets.iter().map(|socket| socket.socket.try_clone());
        let copies: Vec<UdpSocket> = copies.collect::<io::Result<_>>()?;
        let listen = copies.first().ok_or(io::ErrorKind::InvalidInput)?.local_addr()?;
        let spare = Arc::new(SparePorts::new(listen.ip())?);
        self.spare = Some(Arc::clone(&spare));
        self.reads_spare = true;
        let open_port = Arc::new(move |remote, inbox| spare.open(remote, inbox));
        self.quic = Some(transport.start_quic(copies, open_port)?);
        Ok(())
    }

    fn new(sockets: Vec<Socket>) -> Self {
        let buffers = (0..RUNS).map(|_| vec![0; RUN].into()).collect();
        Self { sockets, buffers, quic: None, spare: None, reads_spare: false }
    }

    /// The port that is listened on.
    ///
    /// # Errors
    /// What the kernel says.
    pub fn port(&self) -> io::Result<u16> {
        self.sockets.first().map_or(Ok(0), |socket| socket.socket.local_addr().map(|address| address.port()))
    }

    /// The descriptors to wait on: one for each socket, and then one for all spare ports.
    pub fn fds(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        let spare = self.spare.as_deref().filter(|_| self.reads_spare).map(SparePorts::fd);
        self.sockets.iter().map(|socket| socket.socket.as_fd()).chain(spare)
    }

    /// Whether the datagrams that wait fill more than half of the room for them.
    pub fn are_crowded(&self) -> bool {
        let is_crowded = |socket: &Socket| super::sys::is_half_full(socket.socket.as_fd());
        let mut spare = self.spare.iter().filter(|_| self.reads_spare).flat_map(|ports| ports.readable());
        self.sockets.iter().any(is_crowded) || spare.any(|spare| is_crowded(&spare.socket))
    }

    /// Reads once from every socket that is `ready`. Afterwards, only sockets that may have more are still marked as ready.
    pub fn receive(&mut self, ready: &mut Readable, take: Take<'_>, counters: &mut ShellCounters) {
        for (socket, ready) in self.sockets.iter().zip(&mut *ready).filter(|(_, ready)| **ready) {
            *ready = has_more(socket.receive(&mut self.buffers, self.quic.as_ref(), take), counters);
        }
        let ready = &mut ready[self.sockets.len()];
        if std::mem::take(ready) {
            for spare in self.spare.iter().flat_map(|ports| ports.readable()) {
                *ready |=
                    has_more(spare.socket.receive(&mut self.buffers, Some(&spare.quic), take), counters);
            }
        }
    }

    /// Sends datagrams of `segment` bytes each.
    pub fn send(
        &self,
        source: Option<Source>,
        to: SocketAddr,
        segment: usize,
        bytes: &[u8],
        counters: &mut ShellCounters,
    ) -> Sent {
        let (source, spare) = match source {
            Some(Source::Address(address)) => (Some(address), None),
            Some(Source::Port(port)) => (None, self.spare.as_ref().and_then(|ports| ports.get(port))),
            None => (None, None),
        };
        let mut sockets = spare.iter().map(|spare| &spare.socket).chain(&self.sockets);
        // Port 0 would be answered by EINVAL, which quinn-udp takes for a lack of segmentation.
        let family = |socket: &&Socket| socket.ipv4 == to.is_ipv4() && to.port() != 0;
        let Some(socket) = sockets.find(family) else {
            counters.send_failed += 1;
            return Sent::Done;
        };
        let at_once = socket.state.max_gso_segments().max(1) * segment.max(1);
        let mut sent = Sent::Done;
        for run in bytes.chunks(at_once) {
            match socket.send(source, to, segment, run) {
                Ok(()) => {}
                // The interface cannot segment after all: quinn-udp has noted it, so try one at a time.
                Err(_) if run.len() > segment && socket.state.max_gso_segments() == 1 => {
                    for datagram in run.chunks(segment) {
                        sent = sent.max(settle(socket.send(source, to, segment, datagram), counters));
                    }
                }
                failed @ Err(_) => sent = sent.max(settle(failed, counters)),
            }
        }
        sent
    }
}

impl Sent {
    fn max(self, other: Self) -> Self {
        if other == Self::TooLarge { other } else { self }
    }
}

/// Whether a socket may have more to read after a call that has received this many runs.
fn has_more(received: io::Result<usize>, counters: &mut ShellCounters) -> bool {
    match received {
        Ok(runs) => runs == RUNS,
        Err(error) => {
            counters.receive_failed += u64::from(error.kind() != io::ErrorKind::WouldBlock);
            false
        }
    }
}

fn settle(result: io::Result<()>, counters: &mut ShellCounters) -> Sent {
    let Err(error) = result else { return Sent::Done };
    match error.raw_os_error() {
        Some(libc::EMSGSIZE) => {
            counters.send_too_large += 1;
            return Sent::TooLarge;
        }
        Some(libc::ENOBUFS | libc::EAGAIN) => counters.send_full += 1,
        _ => counters.send_failed += 1,
    }
    Sent::Done
}

impl Socket {
    /// Binds a socket, beside others on the same port if it is `shared`.
    fn bind(address: SocketAddr, shared: bool) -> io::Result<Self> {
        let family = if address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
        let fd = socket::socket(family, SockType::Datagram, SockFlag::SOCK_CLOEXEC, None)?;
        if address.is_ipv6() {
            // Beside the IPv4 socket there is only room for one that leaves IPv4 alone.
            setsockopt(&fd, sockopt::Ipv6V6Only, &true)?;
        }
        if shared {
            setsockopt(&fd, sockopt::ReusePort, &true)?;
        }
        socket::bind(fd.as_raw_fd(), &SockaddrStorage::from(address))?;
        let socket = UdpSocket::from(fd);
        if setsockopt(&socket, sockopt::RcvBufForce, &RECEIVE_BUFFER).is_err() {
            setsockopt(&socket, sockopt::RcvBuf, &RECEIVE_BUFFER)?;
        }
        if setsockopt(&socket, sockopt::SndBufForce, &SEND_BUFFER).is_err() {
            setsockopt(&socket, sockopt::SndBuf, &SEND_BUFFER)?;
        }
        let state = UdpSocketState::new(UdpSockRef::from(&socket))?;
        Ok(Self { socket, state, ipv4: address.is_ipv4() })
    }

    fn send(&self, source: Option<IpAddr>, to: SocketAddr, segment: usize, bytes: &[u8]) -> io::Result<()> {
        let segment_size = (bytes.len() > segment).then_some(segment);
        let transmit = Transmit { destination: to, ecn: None, contents: bytes, segment_size, src_ip: source };
        self.state.try_send(UdpSockRef::from(&self.socket), &transmit)
    }

    fn receive(
        &self,
        buffers: &mut [Box<[u8]>],
        quic: Option<&QuicInbox>,
        take: Take<'_>,
    ) -> io::Result<usize> {
        let mut metas = [RecvMeta::default(); RUNS];
        let mut rest = buffers.iter_mut();
        let mut slices: [IoSliceMut<'_>; RUNS] =
            std::array::from_fn(|_| IoSliceMut::new(rest.next().map_or(&mut [], |buffer| buffer)));
        let runs = self.state.recv(UdpSockRef::from(&self.socket), &mut slices, &mut metas)?;
        for (meta, buffer) in metas[..runs].iter().zip(buffers) {
            // An empty datagram is one, too: whoever refuses it counts it.
            let (segment, run) = (meta.stride.max(1), &mut buffer[..meta.len]);
            let Some(quic) = quic.filter(|_| run.chunks(segment).any(is_quic)) else {
                take(meta.addr, segment, run);
                continue;
            };
            // The kernel joins the datagrams of one sender, whichever protocol they belong to.
            for datagram in run.chunks_mut(segment) {
                if is_quic(datagram) {
                    quic.deliver(meta.addr, meta.dst_ip, datagram);
                } else {
                    take(meta.addr, segment, datagram);
                }
            }
        }
        Ok(runs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn an_empty_datagram_is_taken_like_any_other() {
        let mut sockets = Sockets::bind(SocketAddr::new(Ipv4Addr::LOCALHOST.into(), 0)).unwrap();
        let sender = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let to = (Ipv4Addr::LOCALHOST, sockets.port().unwrap());
        for payload in [&b"first"[..], b"", b"last"] {
            sender.send_to(payload, to).unwrap();
        }
        let (mut taken, mut counters) = (Vec::new(), ShellCounters::default());
        let mut ready = [true, false, false];
        while ready[0] {
            sockets.receive(&mut ready, &mut |_, _, bytes| taken.push(bytes.to_vec()), &mut counters);
        }
        assert_eq!(taken, [&b"first"[..], b"", b"last"]);
        assert_eq!(counters.receive_failed, 0);
    }

    #[tokio::test(flavor = "current_thread")]
    async fn datagrams_of_quic_are_sorted_out_of_a_run() {
        let listen = SocketAddr::new(Ipv4Addr::LOCALHOST.into(), 0);
        let (mut sockets, mut transport) =
            (Sockets::bind(listen).unwrap(), Transport::bind(listen).await.unwrap());
        sockets.start_quic(&mut transport).unwrap();
        let (to, mut counters) = (transport.quic_addr().unwrap(), ShellCounters::default());
        sockets.send(None, to, 2, &[0x24, 1, 0x41, 2, 0x25, 3, 0xc0], &mut counters);
        let mut taken = Vec::new();
        sockets.receive(
            &mut [true, false, false],
            &mut |_, _, bytes| taken.extend_from_slice(bytes),
            &mut counters,
        );
        assert_eq!(taken, [0x24, 1, 0x25, 3]);
    }

    #[test]
    fn sockets_on_one_port_share_the_senders() {
        let first = Sockets::bind(SocketAddr::new(Ipv4Addr::LOCALHOST.into(), 0)).unwrap();
        let mut all = [first.share().unwrap(), first.share().unwrap(), first];
        let senders: Vec<_> = (0..40).map(|_| UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap()).collect();
        for _ in 0..5 {
            for sender in &senders {
                sender.send_to(b"datagram", (Ipv4Addr::LOCALHOST, all[0].port().unwrap())).unwrap();
            }
        }
        let mut total = 0;
        for sockets in &mut all {
            let (mut ready, mut from) = ([true, false, false], BTreeMap::<_, usize>::new());
            while ready[0] {
                let take: Take<'_> =
                    &mut |address, _, bytes| *from.entry(address).or_default() += bytes.len() / 8;
                sockets.receive(&mut ready, take, &mut ShellCounters::default());
            }
            assert!(from.len() < senders.len() && from.values().all(|datagrams| *datagrams == 5));
            total += from.len();
        }
        assert_eq!(total, senders.len());
    }
}
