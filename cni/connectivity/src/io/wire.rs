//! Captures packets on one interface and searches them for markers.

use std::io;
use std::net::IpAddr;
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::ifaddrs::getifaddrs;
use nix::net::if_::if_nametoindex;
use nix::sys::socket::{
    AddressFamily, LinkAddr, SockFlag, SockProtocol, SockType, SockaddrLike, SockaddrStorage,
    recvfrom, setsockopt, socket, sockopt,
};
use nix::sys::time::{TimeVal, TimeValLike};

use crate::action::ActionResult;

/// The number of bytes captured of each packet. This suffices because the markers are near the
/// start of a packet.
const LENGTH: usize = 2048;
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
    setsockopt(&fd, sockopt::ReceiveTimeout, &TimeVal::milliseconds(100))?;
    let _ = setsockopt(&fd, sockopt::RcvBuf, &BUFFER);
    let (mut packets, mut secrets, mut controls) = (0, 0, 0);
    let mut buffer = vec![0; LENGTH];
    let begin = now();
    while begin.elapsed() < time {
        match recvfrom::<LinkAddr>(fd.as_raw_fd(), &mut buffer) {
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

#[expect(
    clippy::disallowed_methods,
    reason = "the shell in io/ reads the clock"
)]
fn now() -> Instant {
    Instant::now()
}

/// Returns the index of the interface that has the address `at`.
fn interface(at: IpAddr) -> io::Result<usize> {
    let has = |address: &SockaddrStorage| match address.family() {
        Some(AddressFamily::Inet) => {
            address
                .as_sockaddr_in()
                .map(|address| IpAddr::V4(address.ip()))
                == Some(at)
        }
        Some(AddressFamily::Inet6) => {
            address
                .as_sockaddr_in6()
                .map(|address| IpAddr::V6(address.ip()))
                == Some(at)
        }
        _ => false,
    };
    let found = getifaddrs()?.find(|interface| interface.address.as_ref().is_some_and(has));
    let missing = || {
        io::Error::new(
            io::ErrorKind::NotFound,
            format!("no interface has the address {at}"),
        )
    };
    let index = if_nametoindex(found.ok_or_else(missing)?.interface_name.as_str())?;
    usize::try_from(index).map_err(io::Error::other)
}
