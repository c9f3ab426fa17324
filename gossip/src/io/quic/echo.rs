//! Echo requests, which probe a gateway cheaply, and tell a path whose MTU is too small for QUIC
//! from a closed port.
//!
//! QUIC pads its first datagram to 1,200 bytes, so both look the same to it. A gateway returns an
//! echo request at its own size, which tests both directions and amplifies nothing.
//!
//! ```text
//! 1 byte    0xc0 (request) or 0xc1 (reply)
//! 4 bytes   a reserved QUIC version (RFC 9000, section 15)
//! 8 bytes   a random nonce
//! the rest  padding
//! ```

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use quinn::udp::UdpSocketState;
use ring::rand::SystemRandom;
use tokio::net::UdpSocket;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

use super::port::{LARGEST_DATAGRAM, Port};

const REQUEST: [u8; 5] = [0xc0, 0x7a, 0x7a, 0x7a, 0x7a];
const REPLY: [u8; 5] = [0xc1, 0x7a, 0x7a, 0x7a, 0x7a];
const INTERVAL: Duration = Duration::from_millis(100);
/// This leaves time for a diagnosis over a satellite.
const LONGEST_INTERVAL: Duration = Duration::from_millis(250);
/// How many small replies without a large one are too many for random loss.
const CONCLUSIVE: u8 = 10;
/// Two requests fit into a dial, and leave time for the handshake.
pub(super) const PROBE_INTERVAL: Duration = Duration::from_millis(3500);
pub(super) const FAST_PROBE_INTERVAL: Duration = Duration::from_millis(400);

pub(super) type Nonce = [u8; 8];

fn new_nonce() -> io::Result<Nonce> {
    let random = ring::rand::generate(&SystemRandom::new()).map_err(|_| io::ErrorKind::Other)?;
    Ok(random.expose())
}

/// Returns the reply to a datagram, if it is an echo request.
pub(super) fn reply(datagram: &[u8]) -> Option<Vec<u8>> {
    Some([&REPLY, datagram.strip_prefix(&REQUEST)?].concat())
}

/// Returns the nonce of a datagram, if it is the reply to a probe.
pub(super) fn answered_nonce(datagram: &[u8]) -> Option<Nonce> {
    datagram.strip_prefix(&REPLY)?.try_into().ok()
}

/// Sends requests from the router's port until one is answered. The caller must apply a timeout.
pub(super) async fn probe(port: &Port, remote: SocketAddr, period: Duration) -> io::Result<()> {
    let nonce = new_nonce()?;
    let request = [&REQUEST[..], &nonce].concat();
    let mut replies = port.echo_replies.subscribe();
    let mut ticks = interval(period);
    loop {
        tokio::select! {
            _ = ticks.tick() => port.send(&request, None, remote)?,
            reply = replies.recv() => if reply == Ok(nonce) {
                return Ok(());
            },
        }
    }
}

/// Sends one request from a new port, and waits for the reply. The caller must apply a timeout.
pub(super) async fn probe_from_new_port(local: IpAddr, remote: SocketAddr) -> io::Result<()> {
    let socket = UdpSocket::bind((local, 0)).await?;
    let nonce = new_nonce()?;
    let mut buffer = [&REQUEST[..], &nonce].concat();
    socket.send_to(&buffer, remote).await?;
    loop {
        let (length, _) = socket.recv_from(&mut buffer).await?;
        if answered_nonce(&buffer[..length]) == Some(nonce) {
            return Ok(());
        }
    }
}

/// Whether small datagrams reach a gateway and return, while those of QUIC's size do not. It keeps
/// trying while nothing answers, so the caller must apply a timeout.
///
/// # Errors
/// If the socket cannot be set up or read.
pub(super) async fn is_path_too_small(local: IpAddr, remote: SocketAddr) -> io::Result<bool> {
    let socket = UdpSocket::bind((local, 0)).await?;
    UdpSocketState::new((&socket).into())?; // Forbids fragmentation, as for QUIC.
    // The line may be metered or full. So large requests wait for an answer, and follow the RTT.
    let rtt = measure_rtt(&socket, remote).await?;
    let nonce = new_nonce()?;
    let [small, expected] = [REQUEST, REPLY].map(|kind| [&kind[..], &nonce].concat());
    let mut large = small.clone();
    large.resize(LARGEST_DATAGRAM.into(), 0);

    let mut buffer = vec![0; large.len()];
    let mut small_replies = 0;
    let mut ticks = interval((rtt / 2).clamp(INTERVAL, LONGEST_INTERVAL));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while small_replies < CONCLUSIVE {
        tokio::select! {
            _ = ticks.tick() => {
                // A send error, such as `EMSGSIZE` from the local interface, counts as loss.
                let _ = socket.send_to(&large, remote).await;
                let _ = socket.send_to(&small, remote).await;
            }
            received = socket.recv_from(&mut buffer) => match &buffer[..received?.0] {
                reply if !reply.starts_with(&expected) => {}
                reply if reply.len() == large.len() => return Ok(false),
                _ => small_replies += 1,
            },
        }
    }
    Ok(true)
}

/// Sends small requests until one is answered. The caller must apply a timeout.
async fn measure_rtt(socket: &UdpSocket, remote: SocketAddr) -> io::Result<Duration> {
    let mut sent = BTreeMap::new();
    loop {
        let nonce = new_nonce()?;
        sent.insert(nonce, Instant::now());
        let mut buffer = [&REQUEST[..], &nonce].concat();
        let _ = socket.send_to(&buffer, remote).await;
        if let Ok(received) = timeout(INTERVAL, socket.recv_from(&mut buffer)).await
            && let Some(nonce) = answered_nonce(&buffer[..received?.0])
            && let Some(then) = sent.get(&nonce)
        {
            return Ok(then.elapsed());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_is_no_larger_than_its_request_and_is_not_answered() {
        let answer = reply(&REQUEST).unwrap();
        assert_eq!((answer.len(), reply(&answer)), (REQUEST.len(), None));
    }
}
