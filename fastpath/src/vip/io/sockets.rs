//! The packet sockets that send and receive the ARP and NDP frames of `vip::frames` on the NICs.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::task::Poll;

use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockType, recv, send, socket};
use tokio::io::unix::AsyncFd;

use crate::error::Error;
use crate::io::bpf::{BYTE_AT, EQUAL, RETURN, step};
use crate::io::sys;
use crate::vip::frames::{ADVERTISEMENT, ARP, AddressClaim, ICMPV6, IPV6, SOLICITATION};

/// The snap length: how many bytes of a frame are read.
const LENGTH: u8 = 128;
/// The maximum number of frames that one call reads from a socket.
const BATCH: usize = 256;

/// A VIP whose ARP or NDP traffic is watched on one NIC.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Listener {
    /// The ifindex of the NIC.
    pub nic: u32,
    /// The VIP.
    pub address: IpAddr,
}

impl Listener {
    /// Returns the ifindex and EtherType of the packet socket that this listener uses.
    fn socket(self) -> (u32, u16) {
        let kind = match self.address {
            IpAddr::V4(_) => ARP,
            IpAddr::V6(_) => IPV6,
        };
        (self.nic, kind)
    }
}

/// The sockets of all listeners.
#[derive(Debug, Default)]
pub struct VipSockets {
    listeners: BTreeSet<Listener>,
    sockets: BTreeMap<(u32, u16), AsyncFd<OwnedFd>>,
}

impl VipSockets {
    /// Replaces the set of listeners. A listener's socket is opened when it first sends.
    pub fn listen(&mut self, listeners: BTreeSet<Listener>) {
        self.sockets
            .retain(|key, _| listeners.iter().any(|listener| listener.socket() == *key));
        self.listeners = listeners;
    }

    /// Sends a frame without waiting.
    ///
    /// # Errors
    /// Returns the kernel's error, for example if the NIC is down.
    pub fn send(&mut self, listener: Listener, frame: &[u8]) -> Result<(), Error> {
        let failed = |error: io::Error| {
            Error::kernel(
                format!("ARP or NDP request for {}", listener.address),
                "send",
                &error,
            )
        };
        let key = listener.socket();
        let socket = match self.sockets.remove(&key) {
            Some(socket) => socket,
            None => open(key).map_err(failed)?,
        };
        let sent = send(socket.as_raw_fd(), frame, MsgFlags::MSG_DONTWAIT);
        self.sockets.insert(key, socket);
        sent.map(drop).map_err(|errno| failed(errno.into()))
    }

    /// Returns the address claims that have arrived, each with the ifindex of its NIC.
    pub fn read(&self) -> Vec<(u32, AddressClaim)> {
        let mut claims = Vec::new();
        let mut buffer = [0; LENGTH as usize];
        for ((nic, _), socket) in &self.sockets {
            for _ in 0..BATCH {
                let Ok(length) = recv(socket.as_raw_fd(), &mut buffer, MsgFlags::MSG_DONTWAIT)
                else {
                    break;
                };
                let Some(claim) = buffer.get(..length).and_then(AddressClaim::read) else {
                    continue;
                };
                let listener = Listener {
                    nic: *nic,
                    address: claim.address,
                };
                if self.listeners.contains(&listener) {
                    claims.push((*nic, claim));
                }
            }
        }
        claims
    }

    /// Waits until a socket may be readable. Cancel-safe.
    pub async fn readable(&self) {
        poll_fn(|context| {
            for socket in self.sockets.values() {
                if let Poll::Ready(Ok(mut ready)) = socket.poll_read_ready(context) {
                    ready.clear_ready();
                    return Poll::Ready(());
                }
            }
            Poll::Pending
        })
        .await;
    }
}

fn open((nic, kind): (u32, u16)) -> io::Result<AsyncFd<OwnedFd>> {
    let socket = socket(
        AddressFamily::Packet,
        SockType::Raw,
        SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK,
        None,
    )?;
    if kind == IPV6 {
        // Without a filter, all IPv6 traffic would wake the router. Byte 20 of the frame is the
        // next header, and byte 54 is the ICMPv6 type.
        let neighbour_discovery = [
            step(BYTE_AT, 0, 0, 20),
            step(EQUAL, 0, 4, ICMPV6.into()),
            step(BYTE_AT, 0, 0, 54),
            step(EQUAL, 1, 0, SOLICITATION.into()),
            step(EQUAL, 0, 1, ADVERTISEMENT.into()),
            step(RETURN, 0, 0, LENGTH.into()),
            step(RETURN, 0, 0, 0),
        ];
        sys::filter(&socket, &neighbour_discovery)?;
    }
    sys::bind_packet(socket.as_fd(), nic, kind)?;
    sys::watch(socket)
}
