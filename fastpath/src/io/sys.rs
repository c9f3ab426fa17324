//! The system calls that have no safe wrapper: four ioctls, socket options, binding a packet
//! socket, adopting a file descriptor, and loading an eBPF program.

use std::ffi::c_int;
use std::io;
use std::mem::size_of;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

use tokio::io::unix::AsyncFd;

/// `ETH_SS_FEATURES`: the ethtool string set that holds the names of device features.
const SET_OF_FEATURES: u32 = 4;
/// `ETHTOOL_GSTRINGS`, `ETHTOOL_GSSET_INFO`, `ETHTOOL_GFEATURES` and `ETHTOOL_SFEATURES`.
const GET_STRINGS: u32 = 0x1b;
const GET_SET_INFO: u32 = 0x37;
const GET_FEATURES: u32 = 0x3a;
const SET_FEATURES: u32 = 0x3b;
/// `ETH_GSTRING_LEN`.
const STRING: usize = 32;
/// The maximum number of ethtool features that is accepted from the kernel. It bounds the buffer
/// size.
const FEATURE_LIMIT: usize = 4096;
/// `SIOCGSKNS`: the network namespace of a socket.
const SOCKET_NAMESPACE: u32 = 0x894c;

/// A set of ethtool device features, as a bitmap indexed by feature number.
pub(crate) struct FeatureBits(Vec<u32>);

impl FeatureBits {
    /// Whether a feature is in the set.
    pub(crate) fn get(&self, feature: usize) -> bool {
        self.0
            .get(feature / 32)
            .is_some_and(|block| block >> (feature % 32) & 1 == 1)
    }
}

/// The features of a device.
pub(crate) struct Features {
    /// The features that can be changed.
    pub(crate) available: FeatureBits,
    /// The features that have been requested.
    pub(crate) requested: FeatureBits,
    /// The features that are in effect.
    pub(crate) active: FeatureBits,
}

/// Returns the names of all ethtool features that this kernel knows, indexed by feature number.
pub(crate) fn feature_names(socket: BorrowedFd<'_>, device: &str) -> io::Result<Vec<String>> {
    // struct ethtool_sset_info: cmd, reserved, sset_mask (two words), data[1]
    let mask = 1u64 << SET_OF_FEATURES;
    let [low, high] = halves(mask);
    let mut info = vec![GET_SET_INFO, 0, low, high, 0];
    ethtool(socket, device, &mut info)?;
    let count = info
        .get(4)
        .and_then(|count| usize::try_from(*count).ok())
        .unwrap_or(0);
    if count == 0 || count > FEATURE_LIMIT {
        return Err(io::Error::from_raw_os_error(libc::EOPNOTSUPP));
    }
    // struct ethtool_gstrings: cmd, string_set, len, data[len * 32]
    let mut strings = vec![GET_STRINGS, SET_OF_FEATURES, 0];
    strings.resize(3 + count * STRING / size_of::<u32>(), 0);
    ethtool(socket, device, &mut strings)?;
    let bytes: Vec<u8> = strings
        .iter()
        .skip(3)
        .flat_map(|word| word.to_ne_bytes())
        .collect();
    let text = |raw: &[u8]| {
        raw.iter()
            .take_while(|byte| **byte != 0)
            .map(|byte| char::from(*byte))
            .collect()
    };
    let (names, _) = bytes.as_chunks::<STRING>();
    Ok(names.iter().map(|raw| text(raw)).collect())
}

/// Reads the features of a device. `count` is the number of features that the kernel knows.
pub(crate) fn features(socket: BorrowedFd<'_>, device: &str, count: usize) -> io::Result<Features> {
    // struct ethtool_gfeatures: cmd, size, { available, requested, active, never_changed }[size]
    let blocks = count.div_ceil(32);
    let mut words = vec![
        GET_FEATURES,
        u32::try_from(blocks).map_err(io::Error::other)?,
    ];
    words.resize(2 + 4 * blocks, 0);
    ethtool(socket, device, &mut words)?;
    let column = |at: usize| FeatureBits(words.iter().skip(2 + at).step_by(4).copied().collect());
    Ok(Features {
        available: column(0),
        requested: column(1),
        active: column(2),
    })
}

/// Enables or disables features of a device. `count` is the number of features that the kernel
/// knows.
pub(crate) fn set_features(
    socket: BorrowedFd<'_>,
    device: &str,
    count: usize,
    chosen: &[(usize, bool)],
) -> io::Result<()> {
    // struct ethtool_sfeatures: cmd, size, { valid, requested }[size]
    let blocks = count.div_ceil(32);
    let mut words = vec![
        SET_FEATURES,
        u32::try_from(blocks).map_err(io::Error::other)?,
    ];
    words.resize(2 + 2 * blocks, 0);
    for &(feature, on) in chosen.iter().filter(|(feature, _)| *feature < count) {
        let valid = 2 + 2 * (feature / 32);
        let requested = valid + 1;
        let bit = 1 << (feature % 32);
        words[valid] |= bit;
        if on {
            words[requested] |= bit;
        }
    }
    ethtool(socket, device, &mut words)
}

/// Calls `getsockopt` for an option whose buffer holds the request on input and the reply on
/// output.
pub(crate) fn query_option(
    socket: BorrowedFd<'_>,
    level: c_int,
    name: c_int,
    buffer: &mut [u8],
) -> io::Result<()> {
    let mut length = libc::socklen_t::try_from(buffer.len()).map_err(io::Error::other)?;
    // SAFETY: both pointers outlive the call, and the kernel touches at most `length` bytes of the
    // buffer.
    let status = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            level,
            name,
            buffer.as_mut_ptr().cast(),
            &raw mut length,
        )
    };
    check(status)
}

/// Converts a system call's negative return value to its errno.
fn check(status: c_int) -> io::Result<()> {
    if status < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

/// Splits a 64-bit field into two words, in memory order.
fn halves(mask: u64) -> [u32; 2] {
    let [a, b, c, d, e, f, g, h] = mask.to_ne_bytes();
    [
        u32::from_ne_bytes([a, b, c, d]),
        u32::from_ne_bytes([e, f, g, h]),
    ]
}

/// The index of an interface, in the socket's namespace.
pub(crate) fn index(socket: BorrowedFd<'_>, device: &str) -> io::Result<u32> {
    let mut request = request(device)?;
    // SAFETY: `request` outlives the call; the kernel reads the name and writes one number into it.
    let status = unsafe {
        libc::ioctl(
            socket.as_raw_fd(),
            libc::SIOCGIFINDEX as _,
            &raw mut request,
        )
    };
    check(status)?;
    // SAFETY: the call has succeeded, so the union contains the index.
    u32::try_from(unsafe { request.ifr_ifru.ifru_ifindex }).map_err(io::Error::other)
}

/// The name of the interface with this index, in the socket's namespace.
pub(crate) fn name(socket: BorrowedFd<'_>, index: u32) -> io::Result<String> {
    let mut request = request("")?;
    request.ifr_ifru.ifru_ifindex = i32::try_from(index).map_err(io::Error::other)?;
    // SAFETY: `request` outlives the call; the kernel reads the index and writes a NUL-terminated
    // name.
    let status =
        unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCGIFNAME as _, &raw mut request) };
    check(status)?;
    let name = request.ifr_name.iter().take_while(|byte| **byte != 0);
    // `c_char` is signed on some architectures and unsigned on others.
    let bytes: Vec<u8> = name.flat_map(|byte| byte.to_ne_bytes()).collect();
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Returns an `ifreq` that is zeroed except for the interface name.
fn request(device: &str) -> io::Result<libc::ifreq> {
    if device.len() >= libc::IFNAMSIZ {
        return Err(io::Error::from_raw_os_error(libc::ENODEV));
    }
    // SAFETY: an all-zero ifreq is a valid one (an empty name and a null pointer).
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (to, from) in request.ifr_name.iter_mut().zip(device.bytes()) {
        *to = from.cast_signed() as libc::c_char;
    }
    Ok(request)
}

/// Attaches a classic BPF filter to a socket. The kernel drops the messages that the filter
/// rejects.
pub(crate) fn filter(socket: &impl AsRawFd, program: &[libc::sock_filter]) -> io::Result<()> {
    let program = libc::sock_fprog {
        len: u16::try_from(program.len()).map_err(io::Error::other)?,
        filter: program.as_ptr().cast_mut(),
    };
    let length =
        libc::socklen_t::try_from(size_of::<libc::sock_fprog>()).map_err(io::Error::other)?;
    // SAFETY: `program` and what it points to outlive the call, `len` says how many instructions
    // there are, and the kernel copies them and writes nothing back.
    let status = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_ATTACH_FILTER,
            (&raw const program).cast(),
            length,
        )
    };
    check(status)
}

/// Binds a packet socket to one interface and one EtherType.
pub(crate) fn bind_packet(socket: BorrowedFd<'_>, index: u32, ethertype: u16) -> io::Result<()> {
    // SAFETY: an all-zero sockaddr_ll is a valid one.
    let mut address: libc::sockaddr_ll = unsafe { std::mem::zeroed() };
    address.sll_family = u16::try_from(libc::AF_PACKET).map_err(io::Error::other)?;
    address.sll_protocol = ethertype.to_be();
    address.sll_ifindex = i32::try_from(index).map_err(io::Error::other)?;
    let length =
        libc::socklen_t::try_from(size_of::<libc::sockaddr_ll>()).map_err(io::Error::other)?;
    // SAFETY: `address` outlives the call and `length` says how large it is.
    let status = unsafe { libc::bind(socket.as_raw_fd(), (&raw const address).cast(), length) };
    check(status)
}

/// Issues `SIOCETHTOOL`. The first word is the command, and the caller must size `words` for that
/// command's struct.
fn ethtool(socket: BorrowedFd<'_>, device: &str, words: &mut [u32]) -> io::Result<()> {
    let mut request = request(device)?;
    request.ifr_ifru.ifru_data = words.as_mut_ptr().cast();
    // SAFETY: `request` outlives the call, and its name has at most 15 bytes, so it is
    // NUL-terminated. `ifru_data` points to `words`, which is mutable, 4-byte aligned and large
    // enough for the reply to its command: one word per bit of the mask, 32 bytes per feature, or
    // as many blocks as its `size` field says.
    let status =
        unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCETHTOOL as _, &raw mut request) };
    check(status)
}

/// The network namespace a socket belongs to.
pub(crate) fn namespace_of(socket: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    // SAFETY: the request takes no argument and touches no memory of ours.
    let descriptor = unsafe { libc::ioctl(socket.as_raw_fd(), SOCKET_NAMESPACE as _) };
    check(descriptor)?;
    // SAFETY: the ioctl has returned a new descriptor, which has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(descriptor) })
}

/// Whether a descriptor is a route netlink socket.
pub(crate) fn is_route_netlink(descriptor: BorrowedFd<'_>) -> bool {
    let is = |option, wanted| socket_option(descriptor, option).is_ok_and(|value| value == wanted);
    is(libc::SO_DOMAIN, libc::AF_NETLINK) && is(libc::SO_PROTOCOL, libc::NETLINK_ROUTE)
}

fn socket_option(socket: BorrowedFd<'_>, option: c_int) -> io::Result<c_int> {
    let mut value: c_int = 0;
    let mut length = libc::socklen_t::try_from(size_of::<c_int>()).map_err(io::Error::other)?;
    // SAFETY: `value` and `length` are ours, outlive the call, and `length` says how large `value`
    // is.
    let status = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            option,
            (&raw mut value).cast(),
            &raw mut length,
        )
    };
    check(status)?;
    Ok(value)
}

/// `struct bpf_insn`.
#[repr(C)]
pub(crate) struct Instruction {
    opcode: u8,
    registers: u8,
    offset: i16,
    constant: i32,
}

impl Instruction {
    pub(crate) const fn new(opcode: u8, to: u8, from: u8, offset: i16, constant: i32) -> Self {
        let registers = if cfg!(target_endian = "little") {
            from << 4 | to
        } else {
            to << 4 | from
        };
        Self {
            opcode,
            registers,
            offset,
            constant,
        }
    }
}

/// Loads a program that a tc filter can run.
pub(crate) fn load_classifier(program: &[Instruction]) -> io::Result<OwnedFd> {
    const BPF_PROG_LOAD: c_int = 5;
    const BPF_PROG_TYPE_SCHED_CLS: u32 = 3;
    /// The start of `union bpf_attr`. The kernel takes the rest for zero.
    #[repr(C)]
    struct Request {
        kind: u32,
        length: u32,
        instructions: u64,
        licence: u64,
    }

    let request = Request {
        kind: BPF_PROG_TYPE_SCHED_CLS,
        length: u32::try_from(program.len()).map_err(io::Error::other)?,
        instructions: program.as_ptr().expose_provenance() as u64,
        licence: c"MIT OR Apache-2.0".as_ptr().expose_provenance() as u64,
    };
    let size = size_of_val(&request);
    // SAFETY: the kernel only reads the request and what it points to, which outlive the call.
    let result = unsafe { libc::syscall(libc::SYS_bpf, BPF_PROG_LOAD, &raw const request, size) };
    let descriptor = c_int::try_from(result).map_err(io::Error::other)?;
    check(descriptor)?;
    // SAFETY: the call has returned a new descriptor, which has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(descriptor) })
}

/// Registers a socket with the runtime.
pub(crate) fn watch(socket: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: the `AsyncFd` owns the descriptor, so it stays open and unchanged for as long as it
    // is registered.
    Ok(unsafe { AsyncFd::register(socket) }?)
}
