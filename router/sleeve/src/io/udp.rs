//! Sleeve's UDP sockets. They send with GSO (`UDP_SEGMENT`), receive with `UDP_GRO`, and never use
//! IP fragmentation.
//!
//! A wildcard listen address needs two sockets, one per address family; a specific address needs
//! one. Each worker has such a set on the router's port. Every worker except the first also has
//! send-only sockets on an ephemeral port, for its lane (`paths/lanes.rs`).
//!
//! On a gateway, QUIC shares these sockets, and its packets are demultiplexed here on receipt. A
//! gateway sends frames to other sites from one more set on the same port, so that the backlog of
//! its uplink can be read separately. Each of its workers has a second set for the datagrams of
//! distant gateways, which it reads with moderation (`wait/moderation.rs`).

mod spare;

use super::sys::{self, Instruction, RecvBuffers, RecvMeta};
use crate::{
    packet::{Egress, Kind, LANES, Run},
    route::Source,
};
use nix::errno::Errno;
use nix::sys::socket::{
    self, AddressFamily, ControlMessage, MsgFlags, SockFlag, SockType, SockaddrStorage, setsockopt,
    sockopt,
};
use spare::SparePorts;
use std::{
    collections::BTreeSet,
    io::{self, IoSlice},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    os::fd::{AsFd, AsRawFd, BorrowedFd},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
};
use weft_gossip::Identity;
use weft_gossip::io::{QuicInbox, Transport, is_quic};

const RECEIVE_BUFFER: usize = 16 << 20;
const SEND_BUFFER: usize = 4 << 20;
/// The number of distant addresses whose steering program fits into the 20 KiB that older kernels
/// allow (`optmem_max`). The datagrams of further gateways are read without moderation.
const DISTANT_ADDRESSES: usize = 128;

/// A received datagram, with its source address.
type Datagram<'a> = (SocketAddr, &'a mut [u8]);

/// One socket of one address family.
pub(super) struct Socket {
    socket: UdpSocket,
    ipv4: bool,
    /// On a gateway: the queue for received QUIC packets.
    quic: Option<QuicInbox>,
    reported_drops: AtomicU32,
}

/// All UDP sockets of sleeve.
pub struct Sockets {
    /// Each worker's sockets on the router's port.
    listening: Vec<Vec<Socket>>,
    /// Each worker's sockets for distant gateways, on the same port; empty unless this router is a
    /// gateway.
    distant: Vec<Vec<Socket>>,
    /// The send-only sockets of each lane, starting with lane 1.
    lanes: Vec<Vec<Socket>>,
    /// The send-only sockets for other sites, on the router's port; empty unless this router is a
    /// gateway.
    uplink: Vec<Socket>,
    /// The spare ports from which QUIC can dial; `None` unless this router is a gateway.
    spare: Option<Arc<SparePorts>>,
}

impl Sockets {
    /// Binds to `listen`. An unspecified address binds the wildcard addresses of both families.
    ///
    /// # Errors
    /// If binding fails, typically with `AddrInUse`. With a wildcard address, missing IPv6 support
    /// is not an error.
    pub fn bind(listen: SocketAddr) -> io::Result<Self> {
        let mut sockets = Vec::new();
        if listen.ip().is_unspecified() {
            let four = Socket::bind(
                SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), listen.port()),
                false,
            )?;
            let port = four.socket.local_addr()?.port();
            sockets.push(four);
            match Socket::bind(SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), port), false) {
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => return Err(error),
                six => sockets.extend(six.ok()),
            }
        } else {
            sockets.push(Socket::bind(listen, false)?);
        }

        Ok(Self {
            listening: vec![sockets],
            distant: Vec::new(),
            lanes: Vec::new(),
            uplink: Vec::new(),
            spare: None,
        })
    }

    /// Adds the sockets for `threads` workers. Returns the number of lanes. A gateway must call
    /// `start_quic` first, because the new sockets copy its QUIC queue.
    ///
    /// # Errors
    /// If a socket cannot be created, configured or bound.
    pub(super) fn share(&mut self, threads: u8) -> io::Result<u8> {
        for thread in 1..threads {
            self.listening.push(self.bind_set(Socket::on_same_port)?);
            if thread < LANES {
                self.lanes.push(self.bind_set(Socket::on_other_port)?);
            }
        }

        if self.is_gateway() {
            for _ in 0..threads {
                self.distant.push(self.bind_set(Socket::on_same_port)?);
            }
            // These join the port last, so the steering program never selects them.
            self.uplink = self.bind_set(Socket::on_same_port)?;
        }
        if threads > 1 || self.is_gateway() {
            self.steer(&BTreeSet::new())?;
        }
        Ok(threads.min(LANES))
    }

    pub(super) fn is_gateway(&self) -> bool {
        self.spare.is_some()
    }

    /// Spreads the datagrams over the workers. Those from the `distant` addresses go to the second
    /// set of sockets, which only a gateway has.
    ///
    /// # Errors
    /// If the kernel rejects the program. The previous one then stays.
    pub(super) fn steer(&self, distant: &BTreeSet<IpAddr>) -> io::Result<()> {
        let threads = u32::try_from(self.listening.len()).map_err(io::Error::other)?;
        for socket in &self.listening[0] {
            let program = steering_program(socket.ipv4, threads, distant);
            sys::attach_reuseport_program(socket, &program)?;
        }
        Ok(())
    }

    /// Binds one more socket for each address family, derived from the first worker's.
    fn bind_set(&self, bind: fn(&Socket) -> io::Result<Socket>) -> io::Result<Vec<Socket>> {
        self.listening[0].iter().map(bind).collect()
    }

    /// Starts the mesh transport's QUIC endpoint on these sockets.
    ///
    /// # Errors
    /// When QUIC cannot be started.
    pub fn start_quic(&mut self, transport: &mut Transport, identity: &Identity) -> io::Result<()> {
        let copies = self.listening[0]
            .iter()
            .map(|socket| socket.socket.try_clone());
        let copies: Vec<UdpSocket> = copies.collect::<io::Result<_>>()?;
        let listen = copies
            .first()
            .ok_or(io::ErrorKind::InvalidInput)?
            .local_addr()?;
        let spare = Arc::new(SparePorts::new(listen.ip())?);
        self.spare = Some(Arc::clone(&spare));
        let open_port = Arc::new(move |remote, inbox| spare.open(remote, inbox));
        let quic = transport.start_quic(identity, copies, open_port)?;
        for socket in &mut self.listening[0] {
            socket.quic = Some(quic.clone());
        }
        Ok(())
    }

    /// Returns the listening port.
    ///
    /// # Errors
    /// If `getsockname` fails.
    pub fn port(&self) -> io::Result<u16> {
        Ok(self.listening[0][0].socket.local_addr()?.port())
    }

    /// Returns the listening sockets of the given worker thread.
    pub(super) fn of(&self, thread: u8) -> &[Socket] {
        &self.listening[usize::from(thread)]
    }

    /// Returns the sockets of that thread for distant gateways.
    pub(super) fn distant_of(&self, thread: u8) -> &[Socket] {
        self.distant
            .get(usize::from(thread))
            .map_or(&[], Vec::as_slice)
    }

    /// Returns a descriptor that becomes readable when any spare port has datagrams queued.
    pub(super) fn spare_fd(&self) -> Option<BorrowedFd<'_>> {
        self.spare.as_deref().map(SparePorts::fd)
    }

    /// Returns the spare ports that have datagrams queued.
    pub(super) fn readable_spares(&self) -> impl Iterator<Item = Arc<Socket>> {
        self.spare.iter().flat_map(|ports| ports.readable())
    }

    /// Sends a run of datagrams. `source` optionally selects the local address, port or lane.
    ///
    /// # Errors
    /// If the send fails; `EMSGSIZE` if the datagrams exceed the interface MTU.
    pub(super) fn send(
        &self,
        egress: Egress,
        source: Option<Source>,
        run: Run<'_>,
    ) -> io::Result<()> {
        let is_uplink = egress == Egress::Uplink && !self.uplink.is_empty();
        let sockets = if is_uplink {
            &self.uplink
        } else {
            &self.listening[0]
        };
        let main = socket_for(run.to, sockets)?;
        match source {
            None => main.send(run),
            Some(Source::Lane(lane)) => {
                socket_for(run.to, &self.lanes[usize::from(lane) - 1])?.send(run)
            }
            // These errors occur if the host has lost `address`. The kernel then chooses the
            // source, and the peer updates its address for this router, as for one that roams.
            Some(Source::Address(address)) => {
                main.send_from(address, run)
                    .or_else(|error| match error.raw_os_error() {
                        Some(libc::ENETUNREACH | libc::EINVAL) => main.send(run),
                        _ => Err(error),
                    })
            }
            // The main port stands in for a spare port that is closed or of the other family.
            Some(Source::Port(port)) => match self.spare.as_ref().and_then(|ports| ports.get(port))
            {
                Some(spare) if spare.ipv4 == run.to.is_ipv4() => spare.send(run),
                _ => main.send(run),
            },
        }
    }

    /// Returns the bytes that the sockets of a link have sent, and that still wait in the kernel.
    pub(super) fn backlog(&self, egress: Egress) -> usize {
        match egress {
            Egress::Site => self.listening[0]
                .iter()
                .chain(self.lanes.iter().flatten())
                .map(Socket::backlog)
                .sum(),
            Egress::Uplink => self
                .uplink
                .iter()
                .map(Socket::backlog)
                .chain(self.spare.as_deref().map(SparePorts::backlog))
                .sum(),
        }
    }
}

/// Returns the socket whose address family matches `to`.
fn socket_for(to: SocketAddr, sockets: &[Socket]) -> io::Result<&Socket> {
    Ok(sockets
        .iter()
        .find(|socket| socket.ipv4 == to.is_ipv4())
        .ok_or(io::ErrorKind::AddrNotAvailable)?)
}

/// Builds the `SO_REUSEPORT` BPF program that steers each datagram to a worker. The program adds
/// the lane number to a hash of the source address, so a peer's lanes go to different workers.
/// Hashing the ports would not guarantee that. For a `distant` address, it selects that worker's
/// second socket.
fn steering_program(ipv4: bool, threads: u32, distant: &BTreeSet<IpAddr>) -> Vec<Instruction> {
    const IP_HEADER: u32 = libc::SKF_NET_OFF.cast_unsigned();
    // 2³² divided by the golden ratio, for Knuth's multiplicative hash.
    const GOLDEN: u32 = 0x9e37_79b1;
    // The scratch memory M holds the words of the sender's address, the last one first, and here
    // the index of the first socket of the selected set.
    const SET: u32 = 4;
    let (last_word, words) = if ipv4 { (12, 1_u8) } else { (20, 4) };
    let mut program = vec![(0x00, 0, 0, 0), (0x02, 0, 0, SET)]; // M[SET] = 0
    for word in 0..u32::from(words) {
        program.push((0x20, 0, 0, IP_HEADER + last_word - 4 * word)); // A = that word
        program.push((0x02, 0, 0, word)); // M[word] = A
    }

    let addresses = distant.iter().filter(|address| address.is_ipv4() == ipv4);
    for address in addresses.take(DISTANT_ADDRESSES) {
        let octets = match address {
            IpAddr::V4(address) => address.to_ipv6_compatible().octets(),
            IpAddr::V6(address) => address.octets(),
        };
        for word in (0..words).rev() {
            let value = u32::from_be_bytes(octets.as_chunks().0[usize::from(3 - word)]);
            program.push((0x60, 0, 0, word.into())); // A = M[word]
            program.push((0x15, 0, 2 * word + 2, value)); // if it differs, try the next address
        }
        program.extend([(0x00, 0, 0, threads), (0x02, 0, 0, SET)]); // M[SET] = threads
    }

    let data = Kind::Data.byte().into();
    program.extend([
        (0x30, 0, 0, 0),       // A = the kind of the datagram
        (0x15, 0, 3, data),    // anything but data counts as lane 0
        (0x30, 0, 0, 5),       // A = the first byte of the counter
        (0x74, 0, 0, 4),       // A >>= 4
        (0x07, 0, 0, 0),       // X = A, which is the lane
        (0x60, 0, 0, 0),       // A = the last four bytes of the sender's address
        (0x24, 0, 0, GOLDEN),  // A *= GOLDEN
        (0x74, 0, 0, 16),      // A >>= 16
        (0x0c, 0, 0, 0),       // A += X
        (0x94, 0, 0, threads), // A %= threads
        (0x61, 0, 0, SET),     // X = M[SET]
        (0x0c, 0, 0, 0),       // A += X
        (0x16, 0, 0, 0),       // return A
    ]);
    program
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl Socket {
    /// Binds a socket, with `SO_REUSEPORT` if `shared` is set.
    fn bind(address: SocketAddr, shared: bool) -> io::Result<Self> {
        let family = if address.is_ipv4() {
            AddressFamily::Inet
        } else {
            AddressFamily::Inet6
        };
        let fd = socket::socket(
            family,
            SockType::Datagram,
            SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK,
            None,
        )?;
        if address.is_ipv6() {
            // A dual-stack socket would conflict with the IPv4 socket on the same port.
            setsockopt(&fd, sockopt::Ipv6V6Only, &true)?;
        }
        if shared {
            setsockopt(&fd, sockopt::ReusePort, &true)?;
        }

        socket::bind(fd.as_raw_fd(), &SockaddrStorage::from(address))?;
        let socket = UdpSocket::from(fd);
        // The forcing options exceed `rmem_max` and `wmem_max`, but need `CAP_NET_ADMIN`.
        if setsockopt(&socket, sockopt::RcvBufForce, &RECEIVE_BUFFER).is_err() {
            setsockopt(&socket, sockopt::RcvBuf, &RECEIVE_BUFFER)?;
        }
        if setsockopt(&socket, sockopt::SndBufForce, &SEND_BUFFER).is_err() {
            setsockopt(&socket, sockopt::SndBuf, &SEND_BUFFER)?;
        }

        sys::never_fragment(&socket, address.is_ipv4())?;
        // GRO is optional: without it, datagrams arrive one at a time.
        let _ = setsockopt(&socket, sockopt::UdpGroSegment, &true);
        Ok(Self {
            socket,
            ipv4: address.is_ipv4(),
            quic: None,
            reported_drops: AtomicU32::new(0),
        })
    }

    fn on_same_port(&self) -> io::Result<Self> {
        // Enable `SO_REUSEPORT` only after the first bind, so that the bind fails if another
        // process uses the port.
        setsockopt(&self.socket, sockopt::ReusePort, &true)?;
        let socket = Self::bind(self.socket.local_addr()?, true)?;
        // QUIC needs the destination address of each datagram.
        match &self.quic {
            Some(_) if self.ipv4 => setsockopt(&socket, sockopt::Ipv4PacketInfo, &true)?,
            Some(_) => setsockopt(&socket, sockopt::Ipv6RecvPacketInfo, &true)?,
            None => {}
        }
        Ok(Self {
            quic: self.quic.clone(),
            ..socket
        })
    }

    /// Binds a send-only socket on an ephemeral port.
    fn on_other_port(&self) -> io::Result<Self> {
        let mut address = self.socket.local_addr()?;
        address.set_port(0);
        let socket = Self::bind(address, false)?;
        sys::attach_filter(&socket, &[(6, 0, 0, 0)])?; // return 0: drop whatever arrives
        Ok(socket)
    }

    fn send(&self, run: Run<'_>) -> io::Result<()> {
        if run.bytes.len() <= run.segment {
            return self.socket.send_to(run.bytes, run.to).map(drop);
        }
        let size = u16::try_from(run.segment).map_err(io::Error::other)?;
        match self.send_with(&[ControlMessage::UdpGsoSegments(&size)], run) {
            // The interface does not support UDP GSO, or not with this segment size.
            Err(Errno::EIO | Errno::EINVAL) => run.one_by_one().try_for_each(|one| self.send(one)),
            sent => Ok(sent?),
        }
    }

    /// Sends with `address` as the source address.
    fn send_from(&self, address: IpAddr, run: Run<'_>) -> io::Result<()> {
        // The control message borrows its structure, which must outlive the match.
        let (four, six);
        let source = match address {
            IpAddr::V4(address) => {
                let address = libc::in_addr {
                    s_addr: address.to_bits().to_be(),
                };
                four = libc::in_pktinfo {
                    ipi_ifindex: 0,
                    ipi_spec_dst: address,
                    ipi_addr: address,
                };
                ControlMessage::Ipv4PacketInfo(&four)
            }
            IpAddr::V6(address) => {
                six = libc::in6_pktinfo {
                    ipi6_ifindex: 0,
                    ipi6_addr: libc::in6_addr {
                        s6_addr: address.octets(),
                    },
                };
                ControlMessage::Ipv6PacketInfo(&six)
            }
        };
        let size = u16::try_from(run.segment).map_err(io::Error::other)?;
        if run.bytes.len() <= run.segment {
            return Ok(self.send_with(&[source], run)?);
        }

        match self.send_with(&[source, ControlMessage::UdpGsoSegments(&size)], run) {
            Err(Errno::EIO | Errno::EINVAL) => run
                .one_by_one()
                .try_for_each(|one| self.send_from(address, one)),
            sent => Ok(sent?),
        }
    }

    fn send_with(&self, control: &[ControlMessage<'_>], run: Run<'_>) -> nix::Result<()> {
        let fd = self.socket.as_raw_fd();
        let to = SockaddrStorage::from(run.to);
        socket::sendmsg(
            fd,
            &[IoSlice::new(run.bytes)],
            control,
            MsgFlags::empty(),
            Some(&to),
        )
        .map(drop)
    }

    /// Returns the datagrams from the last read, with their source addresses. On a gateway, QUIC
    /// packets are passed to the QUIC endpoint instead of being returned.
    pub(super) fn datagrams<'a>(
        &'a self,
        buffers: &'a mut RecvBuffers,
    ) -> impl Iterator<Item = Datagram<'a>> {
        let all = buffers.messages().flat_map(|(run, meta)| split(run, meta));
        all.filter_map(|(datagram, meta)| match &self.quic {
            Some(quic) if is_quic(datagram) => {
                quic.deliver(meta.from?, meta.to, datagram);
                None
            }
            _ => Some((meta.from?, datagram)),
        })
    }

    fn backlog(&self) -> usize {
        sys::send_backlog(self).map_or(0, |bytes| bytes as usize)
    }

    /// Returns how many datagrams or GRO runs the kernel has dropped since the last call.
    pub(super) fn dropped(&self) -> u64 {
        let Ok(total) = sys::receive_buffer(self).map(|buffer| buffer.drops) else {
            return 0;
        };
        let before = self.reported_drops.swap(total, Ordering::Relaxed);
        total.wrapping_sub(before).into()
    }
}

/// Splits a GRO run into its datagrams. An empty datagram is yielded too, so that it is rejected
/// and counted.
fn split(run: &mut [u8], meta: RecvMeta) -> impl Iterator<Item = (&mut [u8], RecvMeta)> {
    let segment = meta.segment.unwrap_or(usize::MAX).max(1);
    let (first, others) = run.split_at_mut(segment.min(run.len()));
    std::iter::once(first)
        .chain(others.chunks_mut(segment))
        .map(move |datagram| (datagram, meta))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::packet::Header;

    fn bind() -> (Sockets, SocketAddr) {
        let sockets = Sockets::bind(SocketAddr::new(Ipv4Addr::LOCALHOST.into(), 0)).unwrap();
        let address = SocketAddr::new(Ipv4Addr::LOCALHOST.into(), sockets.port().unwrap());
        (sockets, address)
    }

    /// Drains the datagrams queued for a worker.
    fn received(sockets: &Sockets, thread: u8) -> Vec<(SocketAddr, Vec<u8>)> {
        drain(&sockets.of(thread)[0])
    }

    fn drain(socket: &Socket) -> Vec<(SocketAddr, Vec<u8>)> {
        let mut buffers = RecvBuffers::for_datagrams();
        let mut all = Vec::new();
        loop {
            let may_have_more = buffers.read(socket, false).unwrap_or(false);
            all.extend(
                socket
                    .datagrams(&mut buffers)
                    .map(|(from, bytes)| (from, bytes.to_vec())),
            );
            if !may_have_more {
                return all;
            }
        }
    }

    #[test]
    fn an_empty_datagram_is_taken_like_any_other() {
        let ((sockets, to), sender) = (bind(), UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap());
        for payload in [&b"first"[..], b"", b"last"] {
            sender.send_to(payload, to).unwrap();
        }
        let from = sender.local_addr().unwrap();
        assert_eq!(
            received(&sockets, 0),
            [
                (from, b"first".to_vec()),
                (from, Vec::new()),
                (from, b"last".to_vec())
            ]
        );
    }

    #[tokio::test(flavor = "current_thread")]
    async fn datagrams_of_quic_are_sorted_out_of_a_run() {
        let (mut sockets, to) = bind();
        let mut transport = Transport::bind(SocketAddr::new(to.ip(), 0)).await.unwrap();
        sockets
            .start_quic(&mut transport, &Identity::from_secret([1; 32]))
            .unwrap();
        sockets
            .send(
                Egress::Site,
                None,
                Run {
                    to,
                    segment: 2,
                    bytes: &[0x24, 1, 0x41, 2, 0x25, 3, 0xc0],
                },
            )
            .unwrap();
        assert_eq!(
            received(&sockets, 0),
            [(to, vec![0x24, 1]), (to, vec![0x25, 3])]
        );
    }

    #[test]
    fn the_threads_share_the_senders() {
        let (mut sockets, to) = bind();
        sockets.share(4).unwrap();
        for host in 0..40 {
            let sender = UdpSocket::bind((Ipv4Addr::new(127, 0, host, 1), 0)).unwrap();
            for _ in 0..5 {
                sender.send_to(b"datagram", to).unwrap();
            }
        }
        for thread in 0..4 {
            let all = received(&sockets, thread);
            let senders: BTreeSet<_> = all.iter().map(|(from, _)| from).collect();
            assert!(
                senders.len() >= 5 && all.len() == senders.len() * 5,
                "{senders:?}"
            );
        }
    }

    #[tokio::test(flavor = "current_thread")]
    async fn only_distant_addresses_reach_the_second_sockets_and_keep_their_worker() {
        for local in [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()] {
            let listen = SocketAddr::new(local, 0);
            let mut sockets = Sockets::bind(listen).unwrap();
            let mut transport = Transport::bind(listen).await.unwrap();
            let identity = Identity::from_secret([1; 32]);
            sockets.start_quic(&mut transport, &identity).unwrap();
            sockets.share(4).unwrap();
            let sender = UdpSocket::bind(listen).unwrap();
            sender.connect((local, sockets.port().unwrap())).unwrap();
            // Returns the worker that gets a datagram, and whether on its second socket.
            let arrival = |distant: BTreeSet<IpAddr>| {
                sockets.steer(&distant).unwrap();
                sender.send(&[Kind::Relayed.byte()]).unwrap();
                let mut places = (0..4).flat_map(|thread| [(thread, false), (thread, true)]);
                places.find(|(thread, is_distant)| {
                    let sets = [sockets.of(*thread), sockets.distant_of(*thread)];
                    !drain(&sets[usize::from(*is_distant)][0]).is_empty()
                })
            };
            // Each differs from the sender's address in one bit.
            let others = (0..127).map(|bit| match local {
                IpAddr::V4(local) => {
                    Ipv4Addr::from_bits(local.to_bits() ^ (1 << (bit % 32))).into()
                }
                IpAddr::V6(local) => Ipv6Addr::from_bits(local.to_bits() ^ (1 << bit)).into(),
            });
            let (thread, _) = arrival(BTreeSet::new()).unwrap();
            let all = others.clone().chain([local]).collect();
            assert_eq!(arrival(all), Some((thread, true)));
            assert_eq!(arrival(others.collect()), Some((thread, false)));
        }
    }

    #[test]
    fn each_lane_leaves_from_a_port_of_its_own_and_comes_to_another_thread() {
        lanes_spread(Ipv4Addr::LOCALHOST.into());
        lanes_spread(Ipv6Addr::LOCALHOST.into());
    }

    fn lanes_spread(address: IpAddr) {
        let [mut near, mut far] =
            [(); 2].map(|()| Sockets::bind(SocketAddr::new(address, 0)).unwrap());
        let to = SocketAddr::new(address, far.port().unwrap());
        assert_eq!((near.share(4).unwrap(), far.share(4).unwrap()), (4, 4));
        for lane in 0..4 {
            let header = Header {
                index: 1,
                counter: Header::first_counter(lane),
            }
            .bytes();
            let run = Run {
                to,
                segment: header.len(),
                bytes: &header.repeat(3),
            };
            near.send(Egress::Site, (lane > 0).then_some(Source::Lane(lane)), run)
                .unwrap();
        }
        let mut ports = BTreeSet::new();
        for thread in 0..4 {
            let all = received(&far, thread);
            assert!(all.len() == 3 && all[0] == all[2], "{all:?}");
            ports.insert(all[0].0.port());
        }
        assert_eq!(ports.len(), 4);
    }
}
