//! Injects TCP segments that conntrack calls invalid into a translated connection.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Result, ensure};
use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};

use crate::{Netns, deadline, frames, kernel};

const SOON: Duration = Duration::from_secs(20);
/// The flags SYN, FIN and ACK, which are invalid together whatever the sequence number.
const FLAGS: u8 = 0x13;

/// Connects from `client` through the address `to` to the `listener` in `server`, and sends an
/// invalid segment from each end.
///
/// # Errors
/// When an end receives a reset or the other's untranslated segment, or the connection stops
/// working.
pub fn is_harmless(
    client: &Netns,
    to: SocketAddr,
    server: &Netns,
    listener: &TcpListener,
) -> Result<()> {
    listener.set_nonblocking(true)?;
    let near = client.run(|| Ok(TcpStream::connect_timeout(&to, SOON)?))?;
    let (far, _) = deadline::until("the server accepts", SOON, || {
        Ok(Some(listener.accept()?.0))
    })?;
    for (netns, stream) in [(client, &near), (server, &far)] {
        stream.set_read_timeout(Some(SOON))?;
        // The close of an earlier connection matches neither rule.
        let (own, other) = (stream.local_addr()?.port(), stream.peer_addr()?.port());
        let count = format!(
            "tcp sport {other} tcp dport {own} tcp flags & rst != 0 counter; tcp flags == {FLAGS} \
             counter"
        );
        let chain = format!("chain c {{ type filter hook prerouting priority -400; {count}; }}");
        kernel::nft(netns, &format!("table inet stray {{\n{chain}\n}}\n"))?;
    }
    client.run(|| inject(&near))?;
    server.run(|| inject(&far))?;
    for (mut sender, mut receiver) in [(&near, &far), (&far, &near), (&near, &far)] {
        sender.write_all(b"?")?;
        receiver.read_exact(&mut [0])?;
    }
    for netns in [client, server] {
        let counted = kernel::nft(netns, "list table inet stray\n")?;
        ensure!(
            counted.matches("packets 0 ").count() == 2,
            "connection to {to}, in {}: {counted}",
            netns.name()
        );
        kernel::nft(netns, "delete table inet stray\n")?;
    }
    Ok(())
}

fn inject(stream: &TcpStream) -> Result<()> {
    let ends = [stream.local_addr()?, stream.peer_addr()?];
    let addresses = ends.map(|end| match end.ip().to_canonical() {
        IpAddr::V4(four) => four.octets().to_vec(),
        IpAddr::V6(six) => six.octets().to_vec(),
    });
    let mut segment = ends.map(|end| end.port().to_be_bytes()).concat();
    segment.extend([0, 0, 0, 1, 0, 0, 0, 1, 0x50, FLAGS, 1, 0, 0, 0, 0, 0]);
    // The pseudo-header ends with the protocol and the length.
    let checksum = frames::checksum(&[&addresses.concat()[..], &[0, 6, 0, 20], &segment].concat());
    segment[16..18].copy_from_slice(&checksum);
    let to = ends[1].ip().to_canonical();
    let family = if to.is_ipv4() {
        AddressFamily::Inet
    } else {
        AddressFamily::Inet6
    };
    let raw = socket(
        family,
        SockType::Raw,
        SockFlag::SOCK_CLOEXEC,
        SockProtocol::Tcp,
    )?;
    UdpSocket::from(raw).send_to(&segment, (to, 0))?;
    Ok(())
}
