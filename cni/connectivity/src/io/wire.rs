//! Captures packets on one interface and searches them for markers.
//!
//! The `secret` marker is sent through the overlay, and shows up only if that is unencrypted. The
//! `control` marker bypasses the overlay, and proves that the capture works (`checks/wire.rs`).

use std::io;
use std::net::IpAddr;
use std::os::fd::AsRawFd;
use std::time::Duration;

use nix::errno::Errno;
use nix::ifaddrs::getifaddrs;
use nix::net::if_::if_nametoindex;
use nix::sys::socket::{
    AddressFamily, LinkAddr, SockFlag, SockProtocol, SockType, SockaddrStorage, recvfrom,
    setsockopt, socket, sockopt,
};
use nix::sys::time::{TimeVal, TimeValLike};

use super::now;
use crate::action::ActionResult;

/// The number of bytes captured of each packet. This suffices because the markers are near the
/// start of a packet.
const LENGTH: usize = 2048;
/// The requested size of the socket's receive buffer, in bytes.
const BUFFER: usize = 16 << 20;

/// Captures on the interface that has the address `at`. Blocks the thread for `time`.
///
/// # Errors
/// `PermissionDenied` without CAP_NET_RAW, `NotFound` when no interface has the address.
pub(super) fn capture(
    at: IpAddr,
    secret: &str,
    control: &str,
    time: Duration,
) -> io::Result<ActionResult> {
    let index = interface(at)?;
    let fd = socket(
        AddressFamily::Packet,
        SockType::Raw,
        SockFlag::SOCK_CLOEXEC,
        SockProtocol::EthAll,
    )?;
    // The timeout lets the loop end on a silent host.
    setsockopt(&fd, sockopt::ReceiveTimeout, &TimeVal::milliseconds(100))?;
    // The default buffer works too, but loses more packets.
    let _ = setsockopt(&fd, sockopt::RcvBuf, &BUFFER);

    let mut packets = 0;
    let mut secrets = 0;
    let mut controls = 0;
    let mut buffer = vec![0; LENGTH];
    let begin = now();
    while begin.elapsed() < time {
        match recvfrom::<LinkAddr>(fd.as_raw_fd(), &mut buffer) {
            // The socket is not bound, so it sees the packets of all interfaces.
            Ok((size, Some(from))) if from.ifindex() == index => {
                let contains = |marker: &str| {
                    buffer[..size.min(LENGTH)]
                        .windows(marker.len())
                        .any(|part| part == marker.as_bytes())
                };
                packets += 1;
                secrets += u64::from(contains(secret));
                controls += u64::from(contains(control));
            }
            Ok(_) | Err(Errno::EAGAIN | Errno::EINTR | Errno::ENETDOWN) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(ActionResult::Captured {
        packets,
        secret: secrets,
        control: controls,
    })
}

/// Returns the index of the interface that has the address `at`.
fn interface(at: IpAddr) -> io::Result<usize> {
    for interface in getifaddrs()? {
        if interface.address.as_ref().and_then(ip_of) == Some(at) {
            let index = if_nametoindex(interface.interface_name.as_str())?;
            return usize::try_from(index).map_err(io::Error::other);
        }
    }
    let message = format!("no interface has the address {at}");
    Err(io::Error::new(io::ErrorKind::NotFound, message))
}

fn ip_of(address: &SockaddrStorage) -> Option<IpAddr> {
    match address.as_sockaddr_in() {
        Some(ipv4) => Some(ipv4.ip().into()),
        None => Some(address.as_sockaddr_in6()?.ip().into()),
    }
}
