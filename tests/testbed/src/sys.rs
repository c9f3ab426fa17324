//! The one unsafe corner of the harness.
#![expect(unsafe_code, reason = "last words of a child before exec, and two calls that no crate wraps")]

use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::process::Command;

/// Makes the kernel kill the child when the thread that spawns it ends, so that a killed test run leaves no router.
pub(crate) fn die_with_parent(command: &mut Command) {
    // SAFETY: prctl is async-signal-safe and touches only the calling process.
    unsafe {
        command.pre_exec(|| match libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) {
            0 => Ok(()),
            _ => Err(std::io::Error::last_os_error()),
        });
    }
}

/// A socket for IPv4 packets of one protocol, which the caller makes and reads from their first header on. It never waits.
///
/// # Errors
/// When the kernel refuses the socket.
pub fn raw_socket(protocol: i32) -> std::io::Result<OwnedFd> {
    let kind = libc::SOCK_RAW | libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK;
    // SAFETY: the call takes numbers only.
    match unsafe { libc::socket(libc::AF_INET, kind, protocol) } {
        // SAFETY: the descriptor was just opened, and nobody else has it.
        open @ 0.. => Ok(unsafe { OwnedFd::from_raw_fd(open) }),
        _ => Err(std::io::Error::last_os_error()),
    }
}

/// How many clock ticks the kernel counts in a second of processor time.
pub(crate) fn clock_ticks() -> f64 {
    // SAFETY: sysconf reads a constant.
    let ticks = unsafe { libc::sysconf(libc::_SC_CLK_TCK) };
    if ticks > 0 { ticks as f64 } else { 100.0 }
}

/// Makes a TUN device in the network namespace of the calling thread: what the kernel sends through it can be read, a whole IP
/// packet at a time, and what is written arrives from it.
pub(crate) fn open_tun(name: &str) -> std::io::Result<std::fs::File> {
    const TUNSETIFF: libc::Ioctl = 0x4004_54ca;
    let file = std::fs::OpenOptions::new()
        .read(true)
        .write(true)
        .custom_flags(libc::O_NONBLOCK)
        .open("/dev/net/tun")?;
    let mut request = [0u8; 40]; // struct ifreq: the name, then the flags
    request[..name.len()].copy_from_slice(name.as_bytes());
    let flags = u16::try_from(libc::IFF_TUN | libc::IFF_NO_PI).unwrap_or_default();
    request[16..18].copy_from_slice(&flags.to_ne_bytes());
    // SAFETY: the descriptor is open, and the kernel reads and writes no more than a struct ifreq, which has 40 bytes.
    match unsafe { libc::ioctl(file.as_raw_fd(), TUNSETIFF, request.as_mut_ptr()) } {
        0 => Ok(file),
        _ => Err(std::io::Error::last_os_error()),
    }
}

/// Lets the calling thread run before others on a busy machine, if this process may ask for that.
pub(crate) fn hurry_this_thread() {
    // SAFETY: the call takes no pointers. On Linux it concerns only the calling thread.
    unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, -15) };
}
