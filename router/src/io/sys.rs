//! What has no safe wrapper: packet sockets, and memory that is wiped. Everything `unsafe` of this crate is here.

use std::{
    alloc::{GlobalAlloc, Layout, System},
    io,
    os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd},
};

/// The memory of a program that forgets: what is released is overwritten first. So whoever takes a host does not find the keys
/// of earlier traffic in its memory, whichever library had them.
#[derive(Debug)]
pub struct WipedMemory;

// SAFETY: all memory comes from `System` and goes back to it, with the layout that it came with.
unsafe impl GlobalAlloc for WipedMemory {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller promises to us what `System` asks for.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: as above.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: the caller gives back memory of this size, and does not use it any more. Unlike any other way to write it,
        // `explicit_bzero` is not left out because nobody reads the zeros.
        unsafe {
            libc::explicit_bzero(pointer.cast(), layout.size());
            System.dealloc(pointer, layout);
        }
    }
}

/// Packet socket options of `linux/if_packet.h`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PacketOption {
    /// VLAN tags that the kernel took out of a frame are told beside it.
    AuxiliaryData = 8,
    /// Every frame is preceded by a virtio-net header, in both directions.
    VnetHeader = 15,
    /// The socket shares the frames of its interface with others.
    Group = 18,
    /// Frames that this host sends on the interface are not received.
    IgnoreOutgoing = 23,
}

/// Switches a packet socket's option on.
///
/// # Errors
/// What the kernel says; `ENOPROTOOPT` when it is too old.
pub(super) fn enable(socket: impl AsFd, option: PacketOption) -> io::Result<()> {
    set(socket, option, 1)
}

fn set(socket: impl AsFd, option: PacketOption, value: u32) -> io::Result<()> {
    // SAFETY: the pointer and length describe `value`, which outlives the call; the descriptor is borrowed.
    let result = unsafe {
        libc::setsockopt(
            socket.as_fd().as_raw_fd(),
            libc::SOL_PACKET,
            option as libc::c_int,
            (&raw const value).cast(),
            length_of::<u32>(),
        )
    };
    check(result.into()).map(drop)
}

/// Lets packet sockets of one interface share its frames: each flow always comes to the same one.
///
/// # Errors
/// What the kernel says.
pub(super) fn share_frames(sockets: &[impl AsFd]) -> io::Result<()> {
    // The flag spares kernels from 6.2 on a look at the frames that we send. No kernel hands them back to the group.
    const BY_FLOW: u32 = (libc::PACKET_FANOUT_HASH | libc::PACKET_FANOUT_FLAG_IGNORE_OUTGOING) << 16;
    const NEW_GROUP: u32 = libc::PACKET_FANOUT_FLAG_UNIQUEID << 16;
    let Some((first, others)) = sockets.split_first() else { return Ok(()) };
    set(first, PacketOption::Group, BY_FLOW | NEW_GROUP)?;
    let group = get::<u32>(first, libc::SOL_PACKET, PacketOption::Group as libc::c_int)? & 0xffff;
    others.iter().try_for_each(|other| set(other, PacketOption::Group, BY_FLOW | group))
}

/// Puts a filter before a packet socket, instead of the one it had.
///
/// # Errors
/// What the kernel says.
pub(super) fn attach_filter(socket: impl AsFd, instructions: &[(u16, u8, u8, u32)]) -> io::Result<()> {
    const RETURN: u16 = 6;
    // What a filter returns is how much of a frame is kept. libpcap says 65,535 bytes, but our frames may be longer.
    let kept = |code, k| if code == RETURN && k != 0 { u32::MAX } else { k };
    let copy = |&(code, jt, jf, k): &(u16, u8, u8, u32)| libc::sock_filter { code, jt, jf, k: kept(code, k) };
    let mut filter: Vec<_> = instructions.iter().map(copy).collect();
    let len = u16::try_from(filter.len()).map_err(io::Error::other)?;
    let program = libc::sock_fprog { len, filter: filter.as_mut_ptr() };
    // SAFETY: the pointer and length describe `program`, which points to `filter` and names its length; the kernel
    // copies both before the call returns.
    let result = unsafe {
        libc::setsockopt(
            socket.as_fd().as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_ATTACH_FILTER,
            (&raw const program).cast(),
            length_of::<libc::sock_fprog>(),
        )
    };
    check(result.into()).map(drop)
}

/// A packet socket that receives nothing yet.
///
/// # Errors
/// What the kernel says; `EPERM` without `CAP_NET_RAW`.
pub(super) fn packet_socket() -> io::Result<OwnedFd> {
    let kind = libc::SOCK_RAW | libc::SOCK_NONBLOCK | libc::SOCK_CLOEXEC;
    // SAFETY: no pointers; the result is checked.
    let fd = check(unsafe { libc::socket(libc::AF_PACKET, kind, 0) }.into())?;
    let fd = i32::try_from(fd).map_err(io::Error::other)?;
    // SAFETY: `socket` has just returned this descriptor and nobody else knows it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Lets a packet socket receive every frame of one interface.
///
/// # Errors
/// What the kernel says; `ENODEV` when there is no such interface.
pub(super) fn bind_to_interface(socket: impl AsFd, index: u32) -> io::Result<()> {
    let protocol = u16::try_from(libc::ETH_P_ALL).map_err(io::Error::other)?.to_be();
    // SAFETY: an all-zero sockaddr_ll is a valid value of this plain C structure.
    let mut address: libc::sockaddr_ll = unsafe { std::mem::zeroed() };
    address.sll_family = u16::try_from(libc::AF_PACKET).map_err(io::Error::other)?;
    address.sll_protocol = protocol;
    address.sll_ifindex = i32::try_from(index).map_err(io::Error::other)?;
    // SAFETY: the pointer and length describe `address`, which outlives the call.
    let result = unsafe {
        libc::bind(socket.as_fd().as_raw_fd(), (&raw const address).cast(), length_of::<libc::sockaddr_ll>())
    };
    check(result.into()).map(drop)
}

/// A frame read from a packet socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Read {
    /// How many bytes of the buffer hold the frame. One that is longer than the buffer is cut off and fills all of it.
    pub(super) length: usize,
    /// Protocol and control information of the VLAN tag that the kernel took out of it.
    pub(super) vlan: Option<(u16, u16)>,
}

/// Room for one control message that holds `tpacket_auxdata`, aligned as the kernel wants it.
#[repr(C, align(8))]
struct Control([u8; 64]);

/// Reads one frame.
///
/// # Errors
/// What the kernel says; `WouldBlock` when there is none.
pub(super) fn receive(socket: impl AsFd, buffer: &mut [u8]) -> io::Result<Read> {
    let mut control = Control([0; 64]);
    let mut vector = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };
    // SAFETY: an all-zero msghdr is a valid value of this plain C structure.
    let mut message: libc::msghdr = unsafe { std::mem::zeroed() };
    message.msg_iov = &raw mut vector;
    message.msg_iovlen = 1;
    message.msg_control = control.0.as_mut_ptr().cast();
    message.msg_controllen = control.0.len() as _;
    // SAFETY: `message` points to `vector` and `control`, `vector` to `buffer`; all outlive the call and have the
    // lengths they are given with.
    let length = check(unsafe { libc::recvmsg(socket.as_fd().as_raw_fd(), &raw mut message, 0) } as i64)?;
    Ok(Read { length: usize::try_from(length).map_err(io::Error::other)?, vlan: vlan(&message) })
}

fn vlan(message: &libc::msghdr) -> Option<(u16, u16)> {
    // SAFETY: the kernel filled the control buffer and set its length; CMSG_FIRSTHDR checks that a header fits.
    let header = unsafe { libc::CMSG_FIRSTHDR(message).as_ref() }?;
    let needed = size_of::<libc::cmsghdr>() + size_of::<libc::tpacket_auxdata>();
    if header.cmsg_level != libc::SOL_PACKET
        || header.cmsg_type != PacketOption::AuxiliaryData as libc::c_int
        || (header.cmsg_len as usize) < needed
    {
        return None;
    }
    // SAFETY: level and type say that the data is a tpacket_auxdata, the length that all of it is there;
    // read_unaligned asks nothing of its address.
    let data = unsafe { libc::CMSG_DATA(header).cast::<libc::tpacket_auxdata>().read_unaligned() };
    let valid = data.tp_status & libc::TP_STATUS_VLAN_VALID != 0;
    let protocol =
        if data.tp_status & libc::TP_STATUS_VLAN_TPID_VALID != 0 { data.tp_vlan_tpid } else { 0x8100 };
    valid.then_some((protocol, data.tp_vlan_tci))
}

/// How many frames the kernel dropped on a packet socket since the last call.
///
/// # Errors
/// What the kernel says.
pub(super) fn dropped(socket: impl AsFd) -> io::Result<u64> {
    let statistics: libc::tpacket_stats = get(socket, libc::SOL_PACKET, libc::PACKET_STATISTICS)?;
    Ok(statistics.tp_drops.into())
}

/// Whether more than half of the receive buffer of a socket is in use.
pub(super) fn is_half_full(socket: impl AsFd) -> bool {
    const SO_MEMINFO: libc::c_int = 55;
    get::<[u32; 2]>(socket, libc::SOL_SOCKET, SO_MEMINFO).is_ok_and(|[used, size]| used > size / 2)
}

/// Asks for an option of a socket. `T` must be a plain C structure or number.
fn get<T: Copy>(socket: impl AsFd, level: libc::c_int, option: libc::c_int) -> io::Result<T> {
    // SAFETY: all bytes zero are a valid value of what this file asks for.
    let mut value: T = unsafe { std::mem::zeroed() };
    let mut length = length_of::<T>();
    // SAFETY: pointer and length describe `value`, and `length` itself outlives the call.
    let result = unsafe {
        libc::getsockopt(socket.as_fd().as_raw_fd(), level, option, (&raw mut value).cast(), &raw mut length)
    };
    check(result.into()).map(|_| value)
}

fn check(result: i64) -> io::Result<i64> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

fn length_of<T>() -> libc::socklen_t {
    libc::socklen_t::try_from(size_of::<T>()).unwrap_or(libc::socklen_t::MAX)
}
