//! The one system call without a safe wrapper: setting `IP_MTU_DISCOVER`.

use std::io;
use std::os::fd::{AsFd, AsRawFd};

/// Sets the DF bit on outgoing IPv4 packets and ignores the cached path MTU (`IP_PMTUDISC_PROBE`,
/// see ip(7)). The kernel rejects packets larger than the interface MTU.
///
/// # Errors
/// If `setsockopt` fails.
pub(super) fn forbid_fragments(socket: impl AsFd) -> io::Result<()> {
    let probe: libc::c_int = libc::IP_PMTUDISC_PROBE;
    let length = libc::socklen_t::try_from(size_of::<libc::c_int>()).map_err(io::Error::other)?;
    // SAFETY: the pointer and length describe `probe`, which outlives the call; the descriptor is
    // borrowed.
    let result = unsafe {
        libc::setsockopt(
            socket.as_fd().as_raw_fd(),
            libc::IPPROTO_IP,
            libc::IP_MTU_DISCOVER,
            (&raw const probe).cast(),
            length,
        )
    };
    if result == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}
