//! A gateway's spare UDP ports. If a QUIC connection attempt from the main port gets no response,
//! QUIC dials from a spare port, and sleeve then sends its frames from that port too.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};
use weft_gossip::io::QuicInbox;

use super::Socket;

/// The maximum number of ports reported per poll.
const AT_ONCE: usize = 8;

/// All spare ports, by port number. The QUIC thread opens them, and the data plane's threads use
/// them.
pub(super) struct SparePorts {
    /// The address that the router listens on.
    listen: IpAddr,
    ports: Mutex<BTreeMap<u16, Arc<Socket>>>,
    /// An epoll instance that watches all spare ports, so a port can be added without notifying the
    /// waiting worker.
    epoll: Epoll,
}

impl SparePorts {
    pub(super) fn new(listen: IpAddr) -> io::Result<Self> {
        Ok(Self {
            listen,
            ports: Mutex::default(),
            epoll: Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?,
        })
    }

    /// Opens a spare port for dialling `remote`, and returns a clone of its socket. Also closes the
    /// spare ports that QUIC no longer uses.
    pub(super) fn open(&self, remote: SocketAddr, quic: QuicInbox) -> io::Result<UdpSocket> {
        let address = match remote {
            _ if !self.listen.is_unspecified() => self.listen,
            SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        let socket = Socket {
            quic: Some(quic),
            ..Socket::bind(SocketAddr::new(address, 0), false)?
        };
        let copy = socket.socket.try_clone()?;
        let number = copy.local_addr()?.port();
        let mut ports = self.ports();
        ports.retain(|_, spare| spare.quic.as_ref().is_some_and(|quic| !quic.is_closed()));
        if ports.contains_key(&number) {
            // A socket of the other address family has this number.
            return Err(io::ErrorKind::AddrInUse.into());
        }

        self.epoll.add(
            &socket.socket,
            EpollEvent::new(EpollFlags::EPOLLIN, number.into()),
        )?;
        ports.insert(number, Arc::new(socket));
        Ok(copy)
    }

    pub(super) fn get(&self, number: u16) -> Option<Arc<Socket>> {
        self.ports().get(&number).cloned()
    }

    /// Returns the bytes that all ports have yet to send.
    pub(super) fn backlog(&self) -> usize {
        self.ports().values().map(|spare| spare.backlog()).sum()
    }

    /// Returns a descriptor that becomes readable when any spare port has datagrams queued.
    pub(super) fn fd(&self) -> BorrowedFd<'_> {
        self.epoll.0.as_fd()
    }

    /// Returns ports that have datagrams queued. The epoll instance is level-triggered, so the next
    /// call finds those that this one misses, also after an error.
    pub(super) fn readable(&self) -> impl Iterator<Item = Arc<Socket>> {
        let mut events = [EpollEvent::empty(); AT_ONCE];
        let count = self
            .epoll
            .wait(&mut events, EpollTimeout::ZERO)
            .unwrap_or(0);
        events
            .into_iter()
            .take(count)
            .filter_map(|event| self.get(u16::try_from(event.data()).ok()?))
    }

    fn ports(&self) -> MutexGuard<'_, BTreeMap<u16, Arc<Socket>>> {
        self.ports.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
