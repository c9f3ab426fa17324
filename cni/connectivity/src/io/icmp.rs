//! ICMP echo requests (RFC 792).

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::UdpSocket;
use tokio::time::timeout;

/// Timeout for the reply to one echo request.
const TIMEOUT: Duration = Duration::from_secs(1);
/// The ICMP types.
const REQUEST: u8 = 8;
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

fn request(sequence: u8, payload: &[u8]) -> Vec<u8> {
    // Type, code, checksum (2 bytes), identifier (2) and sequence number (2). The identifier is
    // arbitrary, because replies are matched by their payload.
    let mut packet = vec![REQUEST, 0, 0, 0, 0x57, 0x65, 0, sequence];
    packet.extend(payload);
    let sum = checksum(&packet).to_be_bytes();
    packet[2..4].copy_from_slice(&sum);
    packet
}

/// The Internet checksum (RFC 1071).
fn checksum(packet: &[u8]) -> u16 {
    let words = packet
        .chunks(2)
        .map(|pair| u32::from(pair[0]) << 8 | u32::from(pair.get(1).copied().unwrap_or(0)));
    let mut sum: u32 = words.sum();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    !u16::try_from(sum).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_packet_with_its_checksum_sums_to_zero() {
        for payload in [&b"weft"[..], b"odd"] {
            assert_eq!(checksum(&request(2, payload)), 0);
        }
    }
}
