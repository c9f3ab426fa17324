//! The DNS server's sockets. They run on their own thread, so query load cannot delay the control
//! plane.
//!
//! Both sockets are bound to the bridge (`SO_BINDTODEVICE`). They receive only traffic from the
//! bridge, and the kernel treats every container as on-link, whether or not the host has an address
//! in the container's subnet. Docker's containers ask through their plugin instead (`plugin.rs`).

mod plugin;
mod serve;
mod upstream;

use std::convert::Infallible;
use std::ffi::OsString;
use std::io;
use std::net::{IpAddr, SocketAddrV4};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::thread;
use std::time::Duration;

use nix::errno::Errno;
use nix::net::if_::if_nametoindex;
use nix::sys::socket::{
    AddressFamily, Backlog, SockFlag, SockType, SockaddrIn, bind, listen, setsockopt, socket,
    sockopt,
};
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::{Notify, mpsc, oneshot};
use weft_api::DNS_ADDRESS;
use weft_gossip::PeerName;
use weft_gossip::io::supervisor::supervise;

use crate::{Clients, FormerName, Machines, Named, SiteId, Zone};
pub use upstream::container_resolv_conf;

const PORT: u16 = 53;
/// The delay before the sockets are bound again.
const PAUSE: Duration = Duration::from_secs(1);
/// How many connections may wait to be accepted.
const BACKLOG: i32 = 1024;
/// The size of the UDP socket's send and receive buffers, in bytes. One container cannot fill the
/// receive buffer, because its bridge port rate-limits queries. It cannot fill the send buffer by
/// ignoring ARP either, because the kernel queues only 208 kB per unresolved address.
const BUFFER: usize = 4 << 20;

/// The state that the control plane shares with the server thread.
#[derive(Debug, Default)]
struct Shared {
    /// The maximum number of pending UDP queries, each of which needs 64 kB per resolver. A query
    /// beyond it gets SERVFAIL. Half as many TCP connections are allowed.
    slots: usize,
    zone: RwLock<Zone>,
    clients: Mutex<Clients>,
    /// Wakes the queries that wait until their sender's namespace is known
    /// (`Client::awaits_names`).
    clients_changed: Notify,
    /// Starts the server once the clients are set. An earlier start would forward queries that
    /// policies deny.
    clients_set: Notify,
    forwarder: Arc<upstream::Forwarder>,
    new_names: plugin::NewNames,
}

impl Shared {
    fn zone(&self) -> RwLockReadGuard<'_, Zone> {
        self.zone.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn zone_mut(&self) -> RwLockWriteGuard<'_, Zone> {
        self.zone.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn clients(&self) -> MutexGuard<'_, Clients> {
        self.clients.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A report of the DNS server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// The server has started to listen, or cannot bind its sockets for this reason.
    State(Result<(), Errno>),
    /// How many queries or connections have found no free slot, by container. `None` stands for
    /// unknown senders.
    Refused(Vec<(Option<IpAddr>, u64)>),
    /// The names of the containers that are gone have changed, and should be saved.
    Former(Vec<FormerName>),
}

/// A handle to the DNS server. Dropping it ends the server's thread.
#[derive(Debug)]
pub struct NameServer {
    shared: Arc<Shared>,
    events: mpsc::Receiver<Event>,
    /// The thread ends when this is dropped.
    _running: oneshot::Sender<Infallible>,
}

impl NameServer {
    /// Spawns the server for the containers on this bridge, and for `weft-docker` on the
    /// non-blocking socket `plugin`. It starts to answer after [`Self::set_clients`]. At most
    /// `slots` queries wait for a resolver at a time.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub fn spawn(
        bridge: String,
        plugin: UnixListener,
        zone: Zone,
        slots: usize,
    ) -> io::Result<Self> {
        let shared = Arc::new(Shared {
            slots,
            zone: RwLock::new(zone),
            ..Shared::default()
        });
        let (report, events) = mpsc::channel(1);
        let (_running, ended) = oneshot::channel::<Infallible>();
        let for_thread = Arc::clone(&shared);
        let serve = async move {
            tokio::select! {
                () = run(&bridge, plugin, &for_thread, &report) => {}
                _ = ended => {}
            }
        };
        thread::Builder::new()
            .name("weft-dns".to_owned())
            .spawn(move || {
                let runtime = tokio::runtime::Builder::new_current_thread()
                    .enable_all()
                    .build();
                match runtime {
                    Ok(runtime) => runtime.block_on(supervise("the DNS server", serve)),
                    Err(error) => tracing::error!(%error, "cannot start the DNS server"),
                }
            })?;
        Ok(Self {
            shared,
            events,
            _running,
        })
    }

    /// Replaces the named containers of a peer, which may be this host.
    pub fn update(&self, peer: PeerName, containers: Vec<Arc<Named>>) {
        let mut zone = self.shared.zone_mut();
        let new_names = || zone.new_names(peer, &containers);
        self.shared.new_names.report(new_names);
        zone.replace(peer, containers);
    }

    /// Sets whether frames reach the containers of a peer.
    pub fn set_reachable(&self, peer: PeerName, is_reachable: bool) {
        self.shared.zone_mut().set_reachable(peer, is_reachable);
    }

    /// Replaces the names of machines.
    pub fn set_machines(&self, machines: Machines) {
        let mut zone = self.shared.zone_mut();
        let names = || machines.keys().cloned().collect();
        self.shared.new_names.report(names);
        zone.set_machines(machines);
    }

    /// Sets the order of the sites, nearest first.
    pub fn set_sites(&self, sites: Vec<SiteId>) {
        self.shared.zone_mut().set_sites(sites);
    }

    /// Replaces the set of local clients.
    pub fn set_clients(&self, clients: Clients) {
        *self.shared.clients() = clients;
        self.shared.clients_changed.notify_waiters();
        self.shared.clients_set.notify_one();
    }

    /// Returns the former names, if they have changed since the last [`Event::Former`].
    pub fn take_former(&self) -> Option<Vec<FormerName>> {
        self.shared.zone_mut().take_former()
    }

    /// Waits for the next event. Returns `None` if the server's thread has died. Cancel safe.
    pub async fn next_event(&mut self) -> Option<Event> {
        self.events.recv().await
    }
}

/// Serves queries until the router stops.
async fn run(
    bridge: &str,
    plugin: UnixListener,
    shared: &Arc<Shared>,
    report: &mpsc::Sender<Event>,
) {
    shared.clients_set.notified().await;
    match tokio::net::UnixListener::from_std(plugin) {
        Ok(plugin) => tokio::select! {
            () = serve_bridge(bridge, shared, report) => {}
            () = plugin::serve(&plugin, shared) => {}
        },
        Err(error) => tracing::error!(%error, "cannot start the DNS server"),
    }
}

/// Serves the bridge. Reports whenever the server starts listening there or fails to bind.
async fn serve_bridge(bridge: &str, shared: &Arc<Shared>, report: &mpsc::Sender<Event>) {
    let mut last = None;
    loop {
        let sockets = Sockets::bind(bridge);
        let state = match &sockets {
            Ok(_) => Ok(()),
            Err(error) => Err(Errno::from_raw(error.raw_os_error().unwrap_or(0))),
        };
        if last != Some(state) {
            if report.send(Event::State(state)).await.is_err() {
                return;
            }
            last = Some(state);
        }

        if let Ok(sockets) = sockets {
            // The sockets are bound to an ifindex, so they must be reopened when the bridge is
            // recreated.
            let index = sockets.index;
            let is_same_bridge = || if_nametoindex(bridge) == Ok(index);
            serve::serve(sockets, shared, report, is_same_bridge).await;
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// The sockets, and the ifindex of the bridge that they are bound to.
struct Sockets {
    udp: UdpSocket,
    tcp: TcpListener,
    index: u32,
}

impl Sockets {
    fn bind(bridge: &str) -> io::Result<Self> {
        let index = if_nametoindex(bridge)?;
        let tcp = bound(SockType::Stream, bridge)?;
        listen(&tcp, Backlog::new(BACKLOG).unwrap_or(Backlog::MAXALLOWABLE))?;
        Ok(Self {
            udp: UdpSocket::from_std(bound(SockType::Datagram, bridge)?.into())?,
            tcp: TcpListener::from_std(tcp.into())?,
            index,
        })
    }
}

/// Opens a socket that receives only from the bridge.
fn bound(kind: SockType, bridge: &str) -> io::Result<OwnedFd> {
    let socket = socket(
        AddressFamily::Inet,
        kind,
        SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC,
        None,
    )?;
    if kind == SockType::Stream {
        // Earlier connections may still be closing.
        setsockopt(&socket, sockopt::ReuseAddr, &true)?;
    } else {
        // The rate limit on a container's bridge port counts a GSO frame as one packet. With
        // `UDP_GRO` it also arrives as one datagram, instead of being split into up to 128 queries.
        setsockopt(&socket, sockopt::UdpGroSegment, &true)?;
        // `SO_RCVBUFFORCE` and `SO_SNDBUFFORCE` fail in a user namespace. Fall back to the host's
        // buffer limits.
        if setsockopt(&socket, sockopt::RcvBufForce, &BUFFER).is_err() {
            setsockopt(&socket, sockopt::RcvBuf, &BUFFER)?;
        }
        if setsockopt(&socket, sockopt::SndBufForce, &BUFFER).is_err() {
            setsockopt(&socket, sockopt::SndBuf, &BUFFER)?;
        }
    }
    setsockopt(&socket, sockopt::BindToDevice, &OsString::from(bridge))?;
    let address = SockaddrIn::from(SocketAddrV4::new(DNS_ADDRESS, PORT));
    bind(socket.as_raw_fd(), &address)?;
    Ok(socket)
}
