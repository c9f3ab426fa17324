//! Safe wrappers for the system calls that need `unsafe`.

#![expect(unsafe_code, reason = "the only file of the crate with unsafe code")]

use std::{
    io::{self, IoSliceMut},
    os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd},
};

use nix::{
    errno::Errno,
    sys::socket::{ControlMessageOwned, MsgFlags, recvmsg},
};

use crate::client::LARGEST_PACKET;

/// `_IO(0xb7, 3)`: returns the type of a namespace, see ioctl_ns(2).
const NS_GET_NSTYPE: libc::Ioctl = 0xb703;

/// Whether a file of the namespace file system (nsfs) is a network namespace.
pub(crate) fn is_network_namespace(namespace: BorrowedFd<'_>) -> io::Result<bool> {
    // SAFETY: the request takes no argument and returns the namespace's clone flag; the descriptor
    // is open for the call.
    let kind = unsafe { libc::ioctl(namespace.as_raw_fd(), NS_GET_NSTYPE) };
    Ok(Errno::result(kind)? == libc::CLONE_NEWNET)
}

/// Receives one packet of the attach socket, and its descriptors.
///
/// # Errors
///
/// `UnexpectedEof` if the peer closed the connection, `InvalidData` if the packet is too large, or
/// the error from `recvmsg`. Any received descriptors are closed.
pub fn receive(socket: BorrowedFd<'_>) -> io::Result<(Vec<u8>, Vec<OwnedFd>)> {
    // A packet can carry up to 253 descriptors (SCM_MAX_FD). A smaller buffer would truncate the
    // list.
    let mut control = nix::cmsg_space!([RawFd; 253]);
    let mut packet = vec![0; LARGEST_PACKET];
    let mut parts = [IoSliceMut::new(&mut packet)];
    let message = recvmsg::<()>(
        socket.as_raw_fd(),
        &mut parts,
        Some(&mut control),
        MsgFlags::MSG_CMSG_CLOEXEC,
    )?;

    // The descriptors are taken before the packet is checked, so that an error closes them.
    let mut descriptors = Vec::new();
    for item in message.cmsgs()? {
        if let ControlMessageOwned::ScmRights(raw) = item {
            for descriptor in raw {
                // SAFETY: the kernel has just created this descriptor for this process, and nothing
                // else owns it.
                descriptors.push(unsafe { OwnedFd::from_raw_fd(descriptor) });
            }
        }
    }

    if message.flags.contains(MsgFlags::MSG_TRUNC) {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "attach socket packet exceeds 64 KiB",
        ));
    }
    let length = message.bytes;
    if length == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    packet.truncate(length);
    Ok((packet, descriptors))
}
