//! The harness's only unsafe code.
#![expect(
    unsafe_code,
    reason = "a pre-exec hook, and a few calls that no crate wraps"
)]

use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::process::Command;

/// Makes the kernel kill the child when the thread that spawns it ends, so that a killed test run
/// leaves no router.
pub fn die_with_parent(command: &mut Command) {
    // SAFETY: prctl is async-signal-safe and touches only the calling process.
    unsafe {
        command.pre_exec(
            || match libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) {
                0 => Ok(()),
                _ => Err(std::io::Error::last_os_error()),
            },
        );
    }
}

/// Opens a non-blocking raw IPv4 socket for one protocol.
///
/// # Errors
/// When the kernel refuses the socket.
pub fn raw_socket(protocol: i32) -> std::io::Result<OwnedFd> {
    let kind = libc::SOCK_RAW | libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK;
    // SAFETY: the call takes numbers only.
    match unsafe { libc::socket(libc::AF_INET, kind, protocol) } {
        // SAFETY: the descriptor was just opened and has no other owner.
        open @ 0.. => Ok(unsafe { OwnedFd::from_raw_fd(open) }),
        _ => Err(std::io::Error::last_os_error()),
    }
}

/// Clock ticks per second, the unit of CPU time in `/proc`.
pub fn clock_ticks() -> f64 {
    // SAFETY: sysconf reads a constant.
    let ticks = unsafe { libc::sysconf(libc::_SC_CLK_TCK) };
    if ticks > 0 { ticks as f64 } else { 100.0 }
}

/// Creates a TUN device in the calling thread's network namespace. Each read or write is one IP
/// packet.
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
    // SAFETY: the descriptor is open, and the kernel reads and writes no more than a struct ifreq,
    // which has 40 bytes.
    match unsafe { libc::ioctl(file.as_raw_fd(), TUNSETIFF, request.as_mut_ptr()) } {
        0 => Ok(file),
        _ => Err(std::io::Error::last_os_error()),
    }
}

/// Raises the scheduling priority of the calling thread, if permitted.
pub(crate) fn raise_thread_priority() {
    // SAFETY: the call takes no pointers. On Linux it concerns only the calling thread.
    unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, -15) };
}

/// Lets a thread preempt the real-time threads of routers, if permitted. If it is not, they have
/// none.
pub(crate) fn outrank_routers(thread: libc::pid_t) {
    let parameters = libc::sched_param { sched_priority: 50 };
    // SAFETY: the call gets a valid `sched_param`, and keeps no pointer to it.
    unsafe { libc::sched_setscheduler(thread, libc::SCHED_FIFO, &raw const parameters) };
}

/// Lets this process open as many descriptors as its hard limit allows.
pub fn raise_descriptor_limit() {
    let mut limit = libc::rlimit {
        rlim_cur: 0,
        rlim_max: 0,
    };
    // SAFETY: both calls get a valid `rlimit`, and keep no pointer to it.
    unsafe {
        if libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit) == 0 {
            limit.rlim_cur = limit.rlim_max;
            libc::setrlimit(libc::RLIMIT_NOFILE, &raw const limit);
        }
    }
}

/// Makes each frame of a packet socket begin with a virtio-net header (`PACKET_VNET_HDR`).
///
/// # Errors
/// When the kernel refuses the option.
pub fn enable_vnet_header(socket: &OwnedFd) -> std::io::Result<()> {
    const PACKET_VNET_HDR: libc::c_int = 15;
    let on: libc::c_int = 1;
    let value = (&raw const on).cast();
    // SAFETY: the descriptor is open, and the kernel reads the four bytes of `on`.
    match unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::SOL_PACKET,
            PACKET_VNET_HDR,
            value,
            4,
        )
    } {
        0 => Ok(()),
        _ => Err(std::io::Error::last_os_error()),
    }
}
