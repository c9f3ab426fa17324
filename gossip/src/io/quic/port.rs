//! The UDP port that QUIC shares with another protocol (sleeve).
//!
//! The port's owner receives all datagrams, and passes the QUIC ones to a [`QuicInbox`]. The QUIC
//! endpoint sends directly on the port's sockets.

use std::io::{self, IoSliceMut};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};

use quinn::udp::{RecvMeta, Transmit, UdpSocketState};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::sync::broadcast;
use tokio::sync::mpsc::{self, Receiver, Sender};

use super::echo;
use crate::io::connection::canonical;

/// Maximum QUIC datagram size, in bytes. Every path that supports QUIC can carry it (RFC 9000,
/// section 14).
pub(super) const LARGEST_DATAGRAM: u16 = 1200;
/// Capacity of the inbox, in datagrams (2.4 MB). When it is full, datagrams are dropped and QUIC
/// retransmits.
const INBOX_CAPACITY: usize = 2048;
/// How many echo replies wait for the probes. When more arrive, the oldest count as lost.
const REPLY_CAPACITY: usize = 256;

/// Whether a datagram is QUIC, which always sets the fixed bit (0x40) of its first byte (RFC 9000,
/// section 17).
pub fn is_quic(datagram: &[u8]) -> bool {
    datagram.first().is_some_and(|first| first & 0x40 != 0)
}

#[derive(Debug)]
struct Datagram {
    from: SocketAddr,
    to: Option<IpAddr>,
    bytes: Vec<u8>,
}

/// The queue of received datagrams for the QUIC endpoint.
#[derive(Debug, Clone)]
pub struct QuicInbox(Sender<Datagram>);

/// A callback that binds a new UDP socket for a connection to the given remote address. The
/// implementation must deliver the socket's datagrams to the inbox until the inbox is closed.
pub type OpenPort = Arc<dyn Fn(SocketAddr, QuicInbox) -> io::Result<UdpSocket> + Send + Sync>;

impl QuicInbox {
    /// Whether QUIC has stopped using the port.
    pub fn is_closed(&self) -> bool {
        self.0.is_closed()
    }

    /// Enqueues a datagram without blocking, from any thread. `to` is its local destination
    /// address. An oversized datagram is dropped, which `poll_recv` relies on when it copies into
    /// quinn's buffer.
    pub fn deliver(&self, from: SocketAddr, to: Option<IpAddr>, datagram: &[u8]) {
        if datagram.len() <= LARGEST_DATAGRAM.into()
            && let Ok(slot) = self.0.try_reserve()
        {
            slot.send(Datagram {
                from,
                to,
                bytes: datagram.to_vec(),
            });
        }
    }
}

#[derive(Debug)]
struct Socket {
    socket: UdpSocket,
    state: UdpSocketState,
    is_ipv4: bool,
}

/// The sockets of the port, presented to quinn as one dual-stack IPv6 socket.
#[derive(Debug)]
pub(crate) struct Port {
    pub(super) local: SocketAddr,
    sockets: Vec<Socket>,
    arrived: Mutex<Receiver<Datagram>>,
    pub(super) echo_replies: broadcast::Sender<echo::Nonce>,
}

impl Port {
    /// Creates the port and its inbox from bound UDP sockets, one per address family.
    pub(crate) fn new(bound: Vec<UdpSocket>) -> io::Result<(Self, QuicInbox)> {
        let (inbox, arrived) = mpsc::channel(INBOX_CAPACITY);
        Ok((Self::with(bound, arrived)?, QuicInbox(inbox)))
    }

    /// Binds a new UDP source port for one connection to `remote`, so that the connection gets a
    /// fresh NAT mapping.
    pub(super) fn spare(open: &OpenPort, remote: SocketAddr) -> io::Result<Self> {
        let (inbox, arrived) = mpsc::channel(INBOX_CAPACITY);
        Self::with(vec![open(remote, QuicInbox(inbox))?], arrived)
    }

    fn with(bound: Vec<UdpSocket>, arrived: Receiver<Datagram>) -> io::Result<Self> {
        let local = bound
            .first()
            .ok_or(io::ErrorKind::InvalidInput)?
            .local_addr()?;
        let mut sockets = Vec::new();
        for socket in bound {
            let state = UdpSocketState::new((&socket).into())?;
            sockets.push(Socket {
                is_ipv4: socket.local_addr()?.is_ipv4(),
                socket,
                state,
            });
        }
        Ok(Self {
            local,
            sockets,
            arrived: Mutex::new(arrived),
            echo_replies: broadcast::Sender::new(REPLY_CAPACITY),
        })
    }

    /// Sends a datagram that is not quinn's.
    pub(super) fn send(
        &self,
        contents: &[u8],
        from: Option<IpAddr>,
        to: SocketAddr,
    ) -> io::Result<()> {
        self.try_send(&Transmit {
            destination: to,
            ecn: None,
            contents,
            segment_size: None,
            src_ip: from,
        })
    }
}

impl AsyncUdpSocket for Port {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    /// Sends a datagram. Send errors are treated as packet loss.
    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let destination = canonical(transmit.destination);
        let is_ipv4 = destination.is_ipv4();
        if let Some(own) = self.sockets.iter().find(|own| own.is_ipv4 == is_ipv4) {
            let transmit = Transmit {
                destination,
                ecn: None,
                ..*transmit
            };
            let _ = own.state.try_send((&own.socket).into(), &transmit);
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let arrived = self
            .arrived
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .poll_recv(context);
        // A closed inbox is not an error, so that connections can still send their final packets.
        let Poll::Ready(Some(Datagram {
            mut from,
            to,
            bytes,
        })) = arrived
        else {
            return Poll::Pending;
        };

        // Echo requests and replies end here, and quinn never sees them.
        if let Some(nonce) = echo::answered_nonce(&bytes) {
            let _ = self.echo_replies.send(nonce); // Fails if no probe is waiting.
            return Poll::Ready(Ok(0));
        }
        if let Some(reply) = echo::reply(&bytes) {
            self.send(&reply, to, from)?;
            return Poll::Ready(Ok(0));
        }

        // quinn takes this for an IPv6 socket, on which IPv4 peers have mapped addresses.
        if let IpAddr::V4(address) = from.ip() {
            from.set_ip(address.to_ipv6_mapped().into());
        }
        buffers[0][..bytes.len()].copy_from_slice(&bytes);
        metas[0] = RecvMeta {
            addr: from,
            len: bytes.len(),
            stride: bytes.len(),
            ecn: None,
            dst_ip: to,
        };
        Poll::Ready(Ok(1))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok((Ipv6Addr::UNSPECIFIED, self.local.port()).into())
    }
}

/// The port never blocks: `try_send` drops what the socket does not take.
#[derive(Debug)]
struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
