//! System calls without a safe wrapper: packet sockets, batched I/O and scheduling. All `unsafe`
//! code of this crate is here.

use crate::{
    chunk::{VNET_HEADER, VnetHeader},
    frame::OwnedFrame,
    pool::LARGEST,
};
use std::{
    io::{self, IoSlice},
    net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV6},
    os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd},
    ptr,
};

/// Reads a socket's memory statistics: nine numbers, in the order of `SK_MEMINFO_*`.
const SO_MEMINFO: libc::c_int = 55;

/// Packet socket options of `linux/if_packet.h`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PacketOption {
    /// `PACKET_AUXDATA`: report stripped VLAN tags in a control message.
    AuxiliaryData = 8,
    /// `PACKET_VNET_HDR`: prefix every frame with a virtio-net header, in both directions.
    VnetHeader = 15,
    /// `PACKET_FANOUT`: join a group of sockets that share the interface's traffic.
    Fanout = 18,
    /// `PACKET_IGNORE_OUTGOING`: do not receive frames that this host sends on the interface.
    IgnoreOutgoing = 23,
}

/// Whether the calling thread has the policy `SCHED_OTHER`.
pub(super) fn has_default_scheduler() -> bool {
    // SAFETY: the call takes no pointer.
    let policy = unsafe { libc::syscall(libc::SYS_sched_getscheduler, 0) };
    policy == libc::c_long::from(libc::SCHED_OTHER)
}

/// Moves a thread to `SCHED_RR` at the lowest priority, or back to `SCHED_OTHER` and its nice
/// value. This is the raw system call, because musl's wrapper always fails.
///
/// # Errors
/// `EPERM` without `CAP_SYS_NICE` or `RLIMIT_RTPRIO`, or in a cgroup without real-time runtime.
pub(super) fn set_realtime(thread: nix::unistd::Pid, is_realtime: bool) -> io::Result<()> {
    let policy = if is_realtime {
        libc::SCHED_RR
    } else {
        libc::SCHED_OTHER
    };
    let priority = libc::c_int::from(is_realtime);
    // SAFETY: the kernel's `sched_param` is one `int`, which outlives the call.
    let result = unsafe {
        libc::syscall(
            libc::SYS_sched_setscheduler,
            thread.as_raw(),
            policy,
            &raw const priority,
        )
    };
    nix::errno::Errno::result(result)?;
    Ok(())
}

/// Enables a packet socket option.
///
/// # Errors
/// If `setsockopt` fails; `ENOPROTOOPT` if the kernel is too old.
pub(super) fn enable(socket: impl AsFd, option: PacketOption) -> io::Result<()> {
    set(socket, option, 1)
}

fn set(socket: impl AsFd, option: PacketOption, value: u32) -> io::Result<()> {
    set_at(socket, libc::SOL_PACKET, option as libc::c_int, value)
}

/// Sets DF on a UDP socket and ignores ICMP path MTU updates (`IP_PMTUDISC_PROBE`). Only the
/// interface MTU limits sends.
///
/// # Errors
/// If `setsockopt` fails.
pub(super) fn never_fragment(socket: impl AsFd, ipv4: bool) -> io::Result<()> {
    if ipv4 {
        set_at(
            socket,
            libc::SOL_IP,
            libc::IP_MTU_DISCOVER,
            libc::IP_PMTUDISC_PROBE.cast_unsigned(),
        )
    } else {
        set_at(
            socket,
            libc::SOL_IPV6,
            libc::IPV6_MTU_DISCOVER,
            libc::IPV6_PMTUDISC_PROBE.cast_unsigned(),
        )
    }
}

/// Sets an option of a socket. `T` must be the plain C structure or number that the kernel expects.
fn set_at<T>(
    socket: impl AsFd,
    level: libc::c_int,
    option: libc::c_int,
    value: T,
) -> io::Result<()> {
    let fd = socket.as_fd().as_raw_fd();
    // SAFETY: the pointer and length describe `value`, which outlives the call; the descriptor is
    // borrowed.
    let result = unsafe {
        libc::setsockopt(
            fd,
            level,
            option,
            (&raw const value).cast(),
            length_of::<T>(),
        )
    };
    check(result.into()).map(drop)
}

/// Puts packet sockets of one interface into a fanout group, which distributes frames by flow hash.
///
/// # Errors
/// If the kernel cannot create the group or add a socket to it.
pub(super) fn join_fanout(sockets: &[impl AsFd]) -> io::Result<()> {
    // Since Linux 6.2, `IGNORE_OUTGOING` makes the group skip outgoing frames early. Even without
    // the flag, the kernel never delivers frames sent by a group member back to the group.
    const BY_FLOW: u32 =
        (libc::PACKET_FANOUT_HASH | libc::PACKET_FANOUT_FLAG_IGNORE_OUTGOING) << 16;
    const NEW_GROUP: u32 = libc::PACKET_FANOUT_FLAG_UNIQUEID << 16;
    let Some((first, others)) = sockets.split_first() else {
        return Ok(());
    };
    set(first, PacketOption::Fanout, BY_FLOW | NEW_GROUP)?;
    // The low 16 bits are the group ID that the kernel has chosen.
    let group = get::<u32>(first, libc::SOL_PACKET, PacketOption::Fanout as libc::c_int)? & 0xffff;
    for other in others {
        set(other, PacketOption::Fanout, BY_FLOW | group)?;
    }
    Ok(())
}

/// One instruction of classic BPF: operation, jump if true, jump if false, operand.
pub(super) type Instruction = (u16, u8, u8, u32);

/// Attaches a classic BPF filter to a socket, replacing the previous one.
///
/// # Errors
/// If the kernel rejects the program.
pub(super) fn attach_filter(socket: impl AsFd, instructions: &[Instruction]) -> io::Result<()> {
    const RETURN: u16 = 6;
    // A filter's return value is the number of bytes to capture. libpcap returns 65,535, which
    // would truncate large GSO frames, so raise the value.
    let whole = |&(code, jt, jf, k): &Instruction| {
        let accepts = code == RETURN && k != 0;
        (code, jt, jf, if accepts { u32::MAX } else { k })
    };
    attach(
        socket,
        libc::SO_ATTACH_FILTER,
        instructions.iter().map(whole),
    )
}

/// Attaches a BPF program that selects a socket in this socket's `SO_REUSEPORT` group, by index in
/// bind order.
///
/// # Errors
/// If the kernel rejects the program.
pub(super) fn attach_reuseport_program(
    socket: impl AsFd,
    instructions: &[Instruction],
) -> io::Result<()> {
    attach(
        socket,
        libc::SO_ATTACH_REUSEPORT_CBPF,
        instructions.iter().copied(),
    )
}

fn attach(
    socket: impl AsFd,
    option: libc::c_int,
    instructions: impl Iterator<Item = Instruction>,
) -> io::Result<()> {
    let mut filter: Vec<_> = instructions
        .map(|(code, jt, jf, k)| libc::sock_filter { code, jt, jf, k })
        .collect();
    let len = u16::try_from(filter.len()).map_err(io::Error::other)?;
    let program = libc::sock_fprog {
        len,
        filter: filter.as_mut_ptr(),
    };
    // The kernel copies `filter` before the call returns.
    set_at(socket, libc::SOL_SOCKET, option, program)
}

/// Creates an unbound packet socket, which receives nothing yet.
///
/// # Errors
/// If `socket` fails; `EPERM` without `CAP_NET_RAW`.
pub(super) fn packet_socket() -> io::Result<OwnedFd> {
    let kind = libc::SOCK_RAW | libc::SOCK_NONBLOCK | libc::SOCK_CLOEXEC;
    // SAFETY: no pointers; the result is checked.
    let fd = check(unsafe { libc::socket(libc::AF_PACKET, kind, 0) }.into())?;
    let fd = i32::try_from(fd).map_err(io::Error::other)?;
    // SAFETY: `socket` has just returned this descriptor, so it has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Binds a packet socket to all protocols on the interface with this ifindex.
///
/// # Errors
/// If `bind` fails; `ENODEV` if the interface does not exist.
pub(super) fn bind_to_interface(socket: impl AsFd, index: u32) -> io::Result<()> {
    let protocol = u16::try_from(libc::ETH_P_ALL)
        .map_err(io::Error::other)?
        .to_be();
    // SAFETY: an all-zero sockaddr_ll is a valid value of this plain C structure.
    let mut address: libc::sockaddr_ll = unsafe { std::mem::zeroed() };
    address.sll_family = u16::try_from(libc::AF_PACKET).map_err(io::Error::other)?;
    address.sll_protocol = protocol;
    address.sll_ifindex = i32::try_from(index).map_err(io::Error::other)?;
    // SAFETY: the pointer and length describe `address`, which outlives the call.
    let result = unsafe {
        libc::bind(
            socket.as_fd().as_raw_fd(),
            (&raw const address).cast(),
            length_of::<libc::sockaddr_ll>(),
        )
    };
    check(result.into()).map(drop)
}

/// The number of messages per `recvmmsg` call, small enough that even large ones stay in the CPU
/// cache.
const MESSAGES: u8 = 8;
/// The sizes of a message's source address buffer (`sockaddr_in6`) and control buffer, in bytes.
const SENDER: libc::socklen_t = 28;
const CONTROL: usize = 160;

/// Buffers that receive several messages with one `recvmmsg` call.
pub(super) struct RecvBuffers {
    slots: Box<[Slot]>,
    /// Whether each message starts with a virtio-net header.
    has_vnet: bool,
    /// The metadata of each message from the last read.
    messages: Vec<RecvMeta>,
}

/// The metadata of a received message, from its source address and control messages.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct RecvMeta {
    /// UDP only: the source address.
    pub(super) from: Option<SocketAddr>,
    /// UDP only: the destination address, if the socket has `IP_PKTINFO` or `IPV6_RECVPKTINFO` set.
    pub(super) to: Option<IpAddr>,
    /// UDP only: the size of each datagram except the last, if GRO has coalesced several.
    pub(super) segment: Option<usize>,
    /// Packet sockets only: the VLAN tag that the kernel stripped from the frame.
    pub(super) vlan: Option<[u8; 4]>,
    /// Packet sockets only: the offload metadata.
    pub(super) vnet: VnetHeader,
}

/// The buffers for one message, aligned for `struct cmsghdr`.
#[repr(C, align(8))]
struct Slot {
    control: [u8; CONTROL],
    /// A `struct sockaddr_in6`.
    sender: [u32; SENDER as usize / 4],
    /// A `struct iovec` each for `vnet` and `bytes`, as integers because a raw pointer would make
    /// the type `!Send`.
    vectors: [[usize; 2]; 2],
    vnet: [u8; VNET_HEADER],
    bytes: Vec<u8>,
}

impl RecvBuffers {
    /// Creates the buffers for UDP sockets.
    pub(super) fn for_datagrams() -> Self {
        let slot = |_| Slot {
            control: [0; CONTROL],
            sender: Default::default(),
            vectors: Default::default(),
            vnet: Default::default(),
            bytes: Vec::with_capacity(LARGEST),
        };
        Self {
            slots: (0..MESSAGES).map(slot).collect(),
            has_vnet: false,
            messages: Vec::new(),
        }
    }

    /// Creates the buffers for a packet socket with [`PacketOption::VnetHeader`].
    pub(super) fn for_frames() -> Self {
        Self {
            has_vnet: true,
            ..Self::for_datagrams()
        }
    }

    /// Reads queued messages from a non-blocking socket. Returns `true` if all buffers were filled,
    /// in which case more messages may be queued.
    ///
    /// # Errors
    /// If `recvmmsg` fails; `WouldBlock` if nothing is queued.
    pub(super) fn read(&mut self, socket: impl AsFd, only_one: bool) -> io::Result<bool> {
        self.messages.clear();
        let fd = socket.as_fd().as_raw_fd();
        let most = if only_one { 1 } else { MESSAGES };
        // SAFETY: these are plain C structures, for which all-zero bytes are a valid value.
        let mut headers: [libc::mmsghdr; MESSAGES as usize] = unsafe { std::mem::zeroed() };
        for (header, slot) in headers.iter_mut().zip(&mut self.slots[..most.into()]) {
            slot.vectors = [
                [slot.vnet.as_mut_ptr().expose_provenance(), VNET_HEADER],
                [
                    slot.bytes.as_mut_ptr().expose_provenance(),
                    slot.bytes.capacity(),
                ],
            ];
            // A UDP socket skips the first vector, which is for the virtio-net header.
            let vectors = &mut slot.vectors[usize::from(!self.has_vnet)..];
            let header = &mut header.msg_hdr;
            header.msg_iovlen = if self.has_vnet { 2 } else { 1 };
            header.msg_iov = vectors.as_mut_ptr().cast();
            header.msg_name = (&raw mut slot.sender).cast();
            header.msg_namelen = SENDER;
            header.msg_control = (&raw mut slot.control).cast();
            header.msg_controllen = CONTROL as _;
        }

        // SAFETY: the first `most` headers hold valid pointers and lengths for buffers in `self`,
        // which stays borrowed.
        let count =
            unsafe { libc::recvmmsg(fd, headers.as_mut_ptr(), most.into(), 0, ptr::null_mut()) };
        let read = &headers[..usize::try_from(count).map_err(|_| io::Error::last_os_error())?];
        let prefix = if self.has_vnet { VNET_HEADER } else { 0 };
        for (header, slot) in read.iter().zip(&mut self.slots) {
            self.messages.push(RecvMeta {
                vnet: VnetHeader(slot.vnet),
                ..RecvMeta::of(&header.msg_hdr)
            });
            // SAFETY: without `MSG_TRUNC`, `msg_len` is the number of bytes that the kernel has
            // written to the vectors.
            unsafe {
                slot.bytes
                    .set_len((header.msg_len as usize).saturating_sub(prefix))
            };
        }
        Ok(read.len() == usize::from(MESSAGES))
    }

    /// Returns the messages from the last read. The caller may swap a buffer for another of the
    /// same capacity.
    pub(super) fn messages(&mut self) -> impl Iterator<Item = (&mut Vec<u8>, RecvMeta)> {
        self.slots
            .iter_mut()
            .zip(&self.messages)
            .map(|(slot, meta)| (&mut slot.bytes, *meta))
    }
}

/// Writes up to 32 frames from the start of `frames` to a packet socket with
/// [`PacketOption::VnetHeader`], by one `sendmmsg` call. Returns how many were written.
///
/// # Errors
/// If the first frame cannot be written.
pub(super) fn send_frames(socket: impl AsFd, frames: &[OwnedFrame]) -> io::Result<usize> {
    const AT_ONCE: usize = 32;
    let mut vectors = [[IoSlice::new(&[]); 2]; AT_ONCE];
    // SAFETY: these are plain C structures, for which all-zero bytes are a valid value.
    let mut headers: [libc::mmsghdr; AT_ONCE] = unsafe { std::mem::zeroed() };
    let mut count = 0;
    for ((header, vector), (frame, vnet)) in headers.iter_mut().zip(&mut vectors).zip(frames) {
        *vector = [
            IoSlice::new(vnet.as_ref().map_or(&[0; VNET_HEADER], |vnet| &vnet.0)),
            IoSlice::new(frame),
        ];
        header.msg_hdr.msg_iov = vector.as_mut_ptr().cast();
        header.msg_hdr.msg_iovlen = 2;
        count += 1;
    }

    // SAFETY: the first `count` headers point to `vectors`, and `IoSlice` has the layout of
    // `struct iovec`.
    let sent =
        unsafe { libc::sendmmsg(socket.as_fd().as_raw_fd(), headers.as_mut_ptr(), count, 0) };
    usize::try_from(sent).map_err(|_| io::Error::last_os_error())
}

impl RecvMeta {
    /// Parses a header that [`RecvBuffers::read`] has prepared and the kernel has filled in.
    fn of(header: &libc::msghdr) -> Self {
        let mut meta = Self::default();
        // SAFETY: `msg_name` points into a slot. The CMSG macros stay within the length that the
        // kernel has set, and a slot has room for every control message that these sockets enable.
        // Each message is read as the structure that the kernel documents for its level and type.
        unsafe {
            meta.from = address(&header.msg_name.cast::<libc::sockaddr_in6>().read());
            let mut next = libc::CMSG_FIRSTHDR(header);
            while let Some(control) = next.as_ref() {
                let data = libc::CMSG_DATA(next);
                match (control.cmsg_level, control.cmsg_type) {
                    (libc::SOL_UDP, libc::UDP_GRO) => {
                        meta.segment = Some(ptr::read_unaligned::<u32>(data.cast()) as usize)
                    }
                    (libc::SOL_PACKET, libc::PACKET_AUXDATA) => {
                        meta.vlan = vlan(ptr::read_unaligned(data.cast()))
                    }
                    (libc::SOL_IP, libc::IP_PKTINFO) => {
                        meta.to = Some(ipv4_of(ptr::read_unaligned(data.cast())))
                    }
                    (libc::SOL_IPV6, libc::IPV6_PKTINFO) => {
                        meta.to = Some(ipv6_of(ptr::read_unaligned(data.cast())))
                    }
                    _ => {}
                }
                next = libc::CMSG_NXTHDR(header, next);
            }
        }
        meta
    }
}

fn ipv4_of(info: libc::in_pktinfo) -> IpAddr {
    info.ipi_addr.s_addr.to_ne_bytes().into()
}

fn ipv6_of(info: libc::in6_pktinfo) -> IpAddr {
    info.ipi6_addr.s6_addr.into()
}

/// Decodes a `sockaddr_in` or `sockaddr_in6`. The IPv4 address has the same offset as
/// `sin6_flowinfo`.
fn address(name: &libc::sockaddr_in6) -> Option<SocketAddr> {
    let port = u16::from_be(name.sin6_port);
    match name.sin6_family.into() {
        libc::AF_INET => Some((Ipv4Addr::from(name.sin6_flowinfo.to_ne_bytes()), port).into()),
        libc::AF_INET6 => Some(
            SocketAddrV6::new(name.sin6_addr.s6_addr.into(), port, 0, name.sin6_scope_id).into(),
        ),
        _ => None,
    }
}

/// Rebuilds the VLAN tag that the kernel has stripped, if any. The default TPID is that of 802.1Q.
fn vlan(data: libc::tpacket_auxdata) -> Option<[u8; 4]> {
    let protocol = if data.tp_status & libc::TP_STATUS_VLAN_TPID_VALID != 0 {
        data.tp_vlan_tpid
    } else {
        0x8100
    };
    let tag = u32::from(protocol) << 16 | u32::from(data.tp_vlan_tci);
    (data.tp_status & libc::TP_STATUS_VLAN_VALID != 0).then_some(tag.to_be_bytes())
}

/// How many frames the kernel dropped on a packet socket since the last call.
///
/// # Errors
/// If `getsockopt` fails.
pub(super) fn dropped(socket: impl AsFd) -> io::Result<u64> {
    let statistics: libc::tpacket_stats = get(socket, libc::SOL_PACKET, libc::PACKET_STATISTICS)?;
    Ok(statistics.tp_drops.into())
}

/// The state of a socket's receive buffer.
pub(super) struct ReceiveBuffer {
    /// The memory in use, and its limit, in bytes.
    pub(super) used: u32,
    pub(super) size: u32,
    /// The messages dropped since the socket was created. The count wraps.
    pub(super) drops: u32,
}

/// Reads the state of a socket's receive buffer.
///
/// # Errors
/// If `getsockopt` fails.
pub(super) fn receive_buffer(socket: impl AsFd) -> io::Result<ReceiveBuffer> {
    get::<[u32; 9]>(socket, libc::SOL_SOCKET, SO_MEMINFO)
        .map(|[used, size, .., drops]| ReceiveBuffer { used, size, drops })
}

/// Returns the memory of the datagrams that a socket has sent and the NIC has not, in bytes.
///
/// # Errors
/// If `getsockopt` fails.
pub(super) fn send_backlog(socket: impl AsFd) -> io::Result<u32> {
    get::<[u32; 9]>(socket, libc::SOL_SOCKET, SO_MEMINFO).map(|[_, _, unsent, ..]| unsent)
}

/// Reads a socket option. `T` must be a plain C structure or integer.
fn get<T: Copy>(socket: impl AsFd, level: libc::c_int, option: libc::c_int) -> io::Result<T> {
    // SAFETY: zero is a valid value for every `T` that this file uses.
    let mut value: T = unsafe { std::mem::zeroed() };
    let mut length = length_of::<T>();
    // SAFETY: pointer and length describe `value`, and `length` itself outlives the call.
    let result = unsafe {
        libc::getsockopt(
            socket.as_fd().as_raw_fd(),
            level,
            option,
            (&raw mut value).cast(),
            &raw mut length,
        )
    };
    check(result.into()).map(|_| value)
}

fn check(result: i64) -> io::Result<i64> {
    if result < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(result)
    }
}

fn length_of<T>() -> libc::socklen_t {
    libc::socklen_t::try_from(size_of::<T>()).unwrap_or(libc::socklen_t::MAX)
}
