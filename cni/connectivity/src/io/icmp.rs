//! ICMP echo requests (RFC 792).

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use etherparse::{IcmpEchoHeader, Icmpv4Header, Icmpv4Type};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::UdpSocket;
use tokio::time::timeout;

/// Timeout for the reply to one echo request.
const TIMEOUT: Duration = Duration::from_secs(1);
/// The ICMP type of a reply.
const REPLY: u8 = 0;

/// Sends up to three echo requests, and returns on the first reply.
///
/// # Errors
/// `TimedOut` without a reply, `PermissionDenied` if the container may not send ICMP, or any other
/// OS error.
pub(super) async fn ping(to: IpAddr) -> io::Result<()> {
    if to.is_ipv6() {
        // This kind of error makes the attempt inconclusive instead of failed.
        return Err(io::Error::new(
            io::ErrorKind::PermissionDenied,
            "only IPv4 is supported",
        ));
    }

    // Prefer an unprivileged ping socket, where the kernel sets the identifier. A raw socket needs
    // CAP_NET_RAW.
    let open = |kind| Socket::new(Domain::IPV4, kind, Some(Protocol::ICMPV4));
    let socket = open(Type::DGRAM).or_else(|_| open(Type::RAW))?;
    socket.set_nonblocking(true)?;
    // For sendto and recvfrom, an ICMP socket behaves like a UDP socket.
    let socket = UdpSocket::from_std(socket.into())?;

    // A raw socket also receives the replies to other pings, so use a unique payload to recognise
    // ours. The socket's memory address tells the concurrent pings of this process apart.
    let payload = format!("weft {} {:p}", std::process::id(), &raw const socket).into_bytes();
    for sequence in 0..3 {
        socket
            .send_to(&request(sequence, &payload), (to, 0))
            .await?;
        if timeout(TIMEOUT, wait_for_reply(&socket, &payload))
            .await
            .is_ok()
        {
            return Ok(());
        }
    }
    Err(io::ErrorKind::TimedOut.into())
}

async fn wait_for_reply(socket: &UdpSocket, payload: &[u8]) {
    let mut buffer = [0; 2048];
    loop {
        let Ok((size, _)) = socket.recv_from(&mut buffer).await else {
            continue;
        };
        let packet = &buffer[..size];
        // A raw socket includes the IP header; skip it. Its first byte holds the IP version and the
        // header length.
        let header = if packet[0] >> 4 == 4 {
            usize::from(packet[0] & 15) * 4
        } else {
            0
        };
        let icmp = packet.get(header..).unwrap_or_default();
        if icmp.first() == Some(&REPLY) && icmp.ends_with(payload) {
            return;
        }
    }
}

fn request(seq: u16, payload: &[u8]) -> Vec<u8> {
    // The identifier is arbitrary, because replies are matched by their payload.
    let echo = Icmpv4Type::EchoRequest(IcmpEchoHeader { id: 0x5765, seq });
    let header = Icmpv4Header::with_checksum(echo, payload);
    [&header.to_bytes()[..], payload].concat()
}
