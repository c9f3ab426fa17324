//! Servers and clients as most programs write them: UDP by `recvfrom` and `sendto`, and clients
//! that leave their source address to the kernel.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};

use anyhow::{Context as _, Result, ensure};
use weft_tests::{Netns, deadline};

use super::super::CONNECT_TIMEOUT;

/// The port of each [`Server`].
pub(super) const PORT: u16 = 81;

/// A server for TCP and UDP.
pub(super) struct Server {
    tcp: TcpListener,
    udp: UdpSocket,
}

/// The two ends of a TCP connection.
pub(super) struct Connection(TcpStream, TcpStream);

impl Server {
    /// Listens on one address, or else on all.
    pub(super) fn start(netns: &Netns, address: Option<Ipv4Addr>) -> Result<Self> {
        let address = address.map_or(IpAddr::V6(Ipv6Addr::UNSPECIFIED), IpAddr::V4);
        let (tcp, udp) = netns.run(|| {
            let tcp = TcpListener::bind((address, PORT))?;
            Ok((tcp, UdpSocket::bind((address, PORT))?))
        })?;
        tcp.set_nonblocking(true)?;
        udp.set_read_timeout(Some(CONNECT_TIMEOUT))?;
        Ok(Self { tcp, udp })
    }

    /// Connects a client to this server, through the address `to`.
    pub(super) fn connect(&self, client: &Netns, to: SocketAddr) -> Result<Connection> {
        let stream = client.run(|| Ok(TcpStream::connect_timeout(&to, CONNECT_TIMEOUT)?));
        let stream = stream.with_context(|| format!("{to} is closed to TCP"))?;
        let accept = || Ok(self.tcp.accept().ok());
        let ((accepted, _), _) = deadline::until("the server accepts", CONNECT_TIMEOUT, accept)?;
        accepted.set_read_timeout(Some(CONNECT_TIMEOUT))?;
        Ok(Connection(stream, accepted))
    }

    /// Returns the address from which the server sees a client of `to`. It must be the same for TCP
    /// and UDP, and the answer to a datagram must come from `to`.
    pub(super) fn source(&self, client: &Netns, to: SocketAddr) -> Result<IpAddr> {
        let by_tcp = self.connect(client, to)?.1.peer_addr()?.ip();
        let any = if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
        let socket = client.run(|| Ok(UdpSocket::bind(any)?))?;
        socket.set_read_timeout(Some(CONNECT_TIMEOUT))?;
        socket.send_to(b"?", to)?;
        let received = self.udp.recv_from(&mut [0]);
        let (_, by_udp) = received.with_context(|| format!("{to} is closed to UDP"))?;
        self.udp.send_to(b"!", by_udp)?;
        let answered = socket.recv_from(&mut [0]);
        let (_, from) = answered.with_context(|| format!("{to} does not answer UDP"))?;
        ensure!(from == to, "{to} answers from {from}");
        ensure!(by_udp.ip() == by_tcp, "{to} sees {by_udp} and {by_tcp}");
        Ok(by_tcp.to_canonical())
    }
}

impl Connection {
    /// Whether a byte gets through.
    pub(super) fn is_alive(&self) -> bool {
        (&self.0).write_all(b"?").is_ok() && (&self.1).read_exact(&mut [0]).is_ok()
    }
}
