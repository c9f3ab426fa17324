//! A temporary container for diagnostics: a network namespace with its own address, attached like
//! any other container and therefore with the same connectivity.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, Ipv4Addr, SocketAddrV4},
    os::fd::{AsRawFd, OwnedFd},
    thread,
    time::{Duration, Instant},
};

use etherparse::{IcmpEchoHeader, Icmpv4Header, Icmpv4Type, Ipv4Header};
use nix::{
    errno::Errno,
    sched::{CloneFlags, unshare},
    sys::{
        socket::{
            AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, SockaddrIn, recv, sendto,
            setsockopt, socket, sockopt,
        },
        time::{TimeVal, TimeValLike},
    },
};
use weft_api::{ApiError, Attach, Client, Endpoint, Namespace, Registration, Request, Response};

use super::probe;
use weft_router::io::clock;

/// Maximum time for the router to allocate an address.
const ATTACH_TIMEOUT_MS: u64 = 5_000;

/// The payload of an echo request: 56 bytes, as in ping(8).
const PAYLOAD: [u8; 56] = [0x77; 56];

/// Creates and attaches a network namespace, calls `work` inside it with the namespace's IP
/// addresses, and then detaches it. If this process is killed, the router detects that the
/// namespace is gone.
///
/// # Errors
/// Fails if the namespace cannot be created, or if the router cannot attach or detach it.
pub(crate) fn run<T: Send>(
    client: &Client,
    id: &str,
    names: Vec<String>,
    work: impl FnOnce(&[IpAddr]) -> T + Send,
) -> Result<T, ApiError> {
    let id = id.to_owned();
    let inside = || {
        unshare(CloneFlags::CLONE_NEWNET).map_err(|errno| {
            let error = io::Error::from(errno);
            ApiError::failed(format!("cannot create a network namespace: {error}"))
        })?;
        let namespace = Namespace::open("/proc/thread-self/ns/net")?;
        let request = Request::Attach(Attach {
            id: Some(id.clone()),
            addresses: Vec::new(),
            ifname: "eth0".to_owned(),
            default_route: true,
            no_spoof_check: false,
            netns: id.clone(),
            netns_inode: namespace.inode(),
            timeout_ms: ATTACH_TIMEOUT_MS,
            names,
            labels: weft_api::ContainerLabels::new(),
        });
        let descriptors = namespace.into_descriptors()?;
        let Response::Addresses(addresses) = client.call_with(&request, &descriptors)? else {
            return Err(ApiError::failed(
                "the router returned no address for the temporary container",
            ));
        };
        drop(descriptors);

        let addresses = addresses
            .iter()
            .filter_map(|text| text.split('/').next()?.parse().ok());
        let result = work(&addresses.collect::<Vec<_>>());
        client.call(&Request::Detach {
            id: Some(id.clone()),
            netns: id.clone(),
            netns_inode: None,
        })?;
        Ok(result)
    };

    // `unshare` moves only the calling thread, so a new one leaves the caller where it is.
    thread::scope(|scope| {
        thread::Builder::new()
            .name("temp-container".to_owned())
            .spawn_scoped(scope, inside)
            .map_err(|error| ApiError::failed(format!("cannot start a thread: {error}")))?
            .join()
            .unwrap_or_else(|_| Err(ApiError::failed("the temporary container thread panicked")))
    })
}

/// Makes the temporary container with this id a client of the private networks of these endpoints.
/// Their hosts follow within a moment.
///
/// # Errors
/// Fails if the router refuses.
pub(crate) fn join<'a>(
    client: &Client,
    id: &str,
    targets: impl IntoIterator<Item = &'a Endpoint>,
) -> Result<(), ApiError> {
    let private = targets.into_iter();
    let private = BTreeSet::from_iter(private.filter_map(|one| one.private_network.as_deref()));
    if private.is_empty() {
        return Ok(());
    }
    // Its own address stays on the shared network, under a name that no other container has.
    let networks = [id].into_iter().chain(private).map(str::to_owned);
    let registration = Registration {
        network: Some(id.to_owned()),
        networks: networks.collect(),
        ..Registration::default()
    };
    let id = id.to_owned();
    client.call(&Request::Register { id, registration })?;
    Ok(())
}

/// Sends ICMP echo requests from the network namespace of the thread that created it.
pub(crate) struct Pinger {
    socket: OwnedFd,
    id: u16,
    sequence: u16,
}

impl Pinger {
    /// Opens a raw ICMP socket.
    ///
    /// # Errors
    /// Fails without `CAP_NET_RAW`.
    pub(crate) fn new() -> io::Result<Self> {
        let flags = SockFlag::SOCK_CLOEXEC;
        let socket = socket(
            AddressFamily::Inet,
            SockType::Raw,
            flags,
            SockProtocol::Icmp,
        )?;
        // The echo ID comes from the pid, so that it differs between runs. A reused ID could match
        // an old conntrack entry, whose NAT would apply instead of the current rules.
        let [.., high, low] = std::process::id().to_be_bytes();
        Ok(Self {
            socket,
            id: u16::from_be_bytes([high, low]),
            sequence: 0,
        })
    }

    /// Sends one echo request. Returns the RTT, or `None` on timeout.
    ///
    /// # Errors
    /// Returns socket errors, except those that only mean that the destination is unreachable.
    pub(crate) fn ping(&mut self, to: Ipv4Addr, timeout: Duration) -> io::Result<Option<Duration>> {
        self.sequence = self.sequence.wrapping_add(1);
        let sent = clock::now();
        self.send(to)?;
        let reply = self.receive(&[to], sent + timeout)?;
        Ok(reply.map(|_| clock::now().saturating_duration_since(sent)))
    }

    /// Pings all `addresses` repeatedly for up to two seconds, and returns the first that replies.
    ///
    /// # Errors
    /// As for [`Self::ping`].
    pub(crate) fn first_to_reply(
        &mut self,
        addresses: &[Ipv4Addr],
    ) -> io::Result<Option<Ipv4Addr>> {
        // All requests share one sequence number, so that a late reply also counts.
        self.sequence = self.sequence.wrapping_add(1);
        for _ in 0..probe::ATTEMPTS {
            for to in addresses {
                self.send(*to)?;
            }
            if let Some(address) = self.receive(addresses, clock::now() + probe::INTERVAL)? {
                return Ok(Some(address));
            }
        }
        Ok(None)
    }

    fn echo(&self) -> IcmpEchoHeader {
        IcmpEchoHeader {
            id: self.id,
            seq: self.sequence,
        }
    }

    fn send(&self, to: Ipv4Addr) -> io::Result<()> {
        let header = Icmpv4Header::with_checksum(Icmpv4Type::EchoRequest(self.echo()), &PAYLOAD);
        let request = [&header.to_bytes()[..], &PAYLOAD].concat();
        let to = SockaddrIn::from(SocketAddrV4::new(to, 0));
        match sendto(self.socket.as_raw_fd(), &request, &to, MsgFlags::empty()) {
            // A failed neighbour lookup, a missing route or a firewall drop is treated as a lost
            // request.
            Ok(_) | Err(Errno::EHOSTUNREACH | Errno::ENETUNREACH | Errno::EPERM) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Waits for an echo reply from one of the addresses in `from`.
    fn receive(&self, from: &[Ipv4Addr], deadline: Instant) -> io::Result<Option<Ipv4Addr>> {
        let mut packet = [0; 1500];
        loop {
            let left = deadline.saturating_duration_since(clock::now()).as_micros();
            // To the kernel, a timeout of zero means none.
            if left == 0 {
                return Ok(None);
            }
            let left = TimeVal::microseconds(i64::try_from(left).unwrap_or(i64::MAX));
            setsockopt(&self.socket, sockopt::ReceiveTimeout, &left)?;
            match recv(self.socket.as_raw_fd(), &mut packet, MsgFlags::empty()) {
                Ok(length) => {
                    let sender = replier(packet.get(..length).unwrap_or_default(), self.echo());
                    if sender.is_some_and(|sender| from.contains(&sender)) {
                        return Ok(sender);
                    }
                }
                Err(Errno::EINTR) => {}
                Err(Errno::EAGAIN | Errno::EHOSTUNREACH) => return Ok(None),
                Err(errno) => return Err(errno.into()),
            }
        }
    }
}

/// Returns the source address of `packet` if it is the ICMP echo reply to `request`.
fn replier(packet: &[u8], request: IcmpEchoHeader) -> Option<Ipv4Addr> {
    let (ip, message) = Ipv4Header::from_slice(packet).ok()?;
    let (header, _) = Icmpv4Header::from_slice(message).ok()?;
    (header.icmp_type == Icmpv4Type::EchoReply(request)).then_some(ip.source.into())
}
