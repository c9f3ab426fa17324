//! Serves the queries of one container, over UDP and TCP.
//!
//! Like Docker's resolver, it listens on ports that the kernel chooses, so that the container's own
//! server can have port 53.

use std::io;
use std::net::{SocketAddr, SocketAddrV4};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use nix::sys::socket::{
    AddressFamily, Backlog, SockFlag, SockType, SockaddrIn, bind, listen, setsockopt, socket,
    sockopt,
};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use weft_api::DNS_ADDRESS;
use weft_dns_message::io::{read, write};
use weft_dns_message::{Question, failure, for_next_hop, is_query};

use super::super::netns::Netns;
use super::super::store::{Store, lock};
use super::router::Router;
use super::tables::{DNS_PORT, RESOLVER, STUB_SOURCE};
use crate::dns::{Asked, Memory, Next, Resolver};

/// The most queries of a container that are pending over UDP, as in Docker's resolver. Beyond that,
/// a query gets SERVFAIL.
const MAX_QUERIES: usize = 1024;
/// The most TCP connections of a container. Further ones wait to be accepted.
const MAX_CONNECTIONS: usize = 128;
/// The maximum size of a UDP query, in bytes. Longer datagrams are truncated.
const MAX_QUERY_SIZE: usize = 4096;
/// How long a resolver may take. Docker's gives each of three servers four seconds.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(13);
/// The read and write timeout of a TCP connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a socket is reused. Its conntrack entry leads nowhere once Docker has restarted.
const REUSE: Duration = Duration::from_secs(1);
/// The pause after a failure to accept, as for a lack of descriptors.
const PAUSE: Duration = Duration::from_millis(100);

/// The sockets on a container's loopback interface.
pub(super) struct Listeners {
    udp: std::net::UdpSocket,
    tcp: std::net::TcpListener,
}

impl Listeners {
    /// Opens them in the namespace of this thread.
    pub(super) fn bind() -> io::Result<Self> {
        let bound = |kind| {
            let socket = open(kind)?;
            // Docker may not have brought the interface up yet.
            setsockopt(&socket, sockopt::IpFreebind, &true)?;
            let address = SockaddrIn::from(SocketAddrV4::new(RESOLVER, 0));
            bind(socket.as_raw_fd(), &address).map(|()| socket)
        };
        let tcp = bound(SockType::Stream)?;
        listen(&tcp, Backlog::MAXCONN)?;
        Ok(Self {
            udp: bound(SockType::Datagram)?.into(),
            tcp: tcp.into(),
        })
    }

    /// Returns the addresses for UDP and for TCP.
    pub(super) fn addresses(&self) -> io::Result<[SocketAddr; 2]> {
        Ok([self.udp.local_addr()?, self.tcp.local_addr()?])
    }
}

pub(super) struct Stub {
    pub(super) resolver: watch::Receiver<Arc<Resolver>>,
    pub(super) router: Arc<Router>,
    pub(super) store: Arc<Store>,
    pub(super) memory: std::sync::Mutex<Memory>,
    pub(super) turn: Mutex<()>,
    /// The network namespaces of the container and of the plugin.
    pub(super) netns: Arc<Netns>,
    pub(super) home: Arc<Netns>,
    /// The mark of the queries that the redirection leaves to Docker.
    pub(super) mark: u32,
    /// The socket of the last UDP query that Docker has answered, and when that was.
    pub(super) idle: std::sync::Mutex<Option<(UdpSocket, Instant)>>,
}

impl Stub {
    /// Serves until the task is aborted, which also ends all pending queries.
    pub(super) async fn serve(self, listeners: Listeners) {
        let stub = Arc::new(self);
        let udp = UdpSocket::from_std(listeners.udp);
        match (udp, TcpListener::from_std(listeners.tcp)) {
            (Ok(udp), Ok(tcp)) => {
                tokio::join!(stub.serve_udp(Arc::new(udp)), stub.serve_tcp(tcp));
            }
            (Err(error), _) | (_, Err(error)) => {
                tracing::error!(%error, "cannot serve a container's DNS queries");
            }
        }
    }

    async fn serve_udp(self: &Arc<Self>, socket: Arc<UdpSocket>) {
        let mut queries = JoinSet::new();
        let mut buffer = vec![0; MAX_QUERY_SIZE];
        loop {
            let Ok((length, client)) = socket.recv_from(&mut buffer).await else {
                continue;
            };
            while queries.try_join_next().is_some() {}
            let query = buffer[..length].to_vec();
            if !is_query(&query) {
                continue;
            }
            // The client retries if it gets no response, so errors of sending do not matter.
            if queries.len() >= MAX_QUERIES {
                let _ = socket.try_send_to(&failure(&query), client);
                continue;
            }
            let stub = Arc::clone(self);
            let socket = Arc::clone(&socket);
            queries.spawn(async move {
                let response = stub.answer(&query, false).await;
                let _ = socket.send_to(&response, client).await;
            });
        }
    }

    async fn serve_tcp(self: &Arc<Self>, listener: TcpListener) {
        let mut connections = JoinSet::new();
        loop {
            while connections.try_join_next().is_some() {}
            if connections.len() >= MAX_CONNECTIONS {
                connections.join_next().await;
            }
            match listener.accept().await {
                Ok((stream, _)) => drop(connections.spawn(Arc::clone(self).converse(stream))),
                Err(_) => sleep(PAUSE).await,
            }
        }
    }

    /// Answers the queries of one TCP connection in order.
    async fn converse(self: Arc<Self>, mut stream: TcpStream) -> io::Result<()> {
        stream.set_nodelay(true)?;
        loop {
            let query = timeout(IDLE_TIMEOUT, read(&mut stream)).await??;
            if !is_query(&query) {
                return Ok(());
            }
            let response = self.answer(&query, true).await;
            timeout(IDLE_TIMEOUT, write(&mut stream, &response)).await??;
        }
    }

    /// Asks the router, and decides where a query goes.
    async fn next(&self, query: &[u8], by_tcp: bool) -> Next {
        let asked = Question::of(query).map(|question| Asked {
            query,
            question,
            by_tcp,
            at: Instant::now().into_std(),
        });
        let has_answer = |asked: &Asked<'_>| lock(&self.memory).has_answer(asked);
        let has_answer = asked.as_ref().is_some_and(has_answer);
        let resolver = Arc::clone(&self.resolver.borrow());
        let addresses = resolver.subnets.iter().map(|own| own.addr()).collect();
        let verdict = (self.router).ask(addresses, query, by_tcp, has_answer, &self.turn);
        let verdict = verdict.await;

        // Docker may have described the container while the router was asked.
        let resolver = Arc::clone(&self.resolver.borrow());
        let Some(asked) = asked else {
            return resolver.next(verdict);
        };
        let name = &asked.question.name;
        let is_local = || self.store.read().is_local(name, &resolver.networks);
        let names = lock(&self.router.names);
        lock(&self.memory).next(&resolver, &asked, verdict, &names, is_local)
    }

    async fn answer(&self, query: &[u8], by_tcp: bool) -> Vec<u8> {
        let query = &*for_next_hop(query);
        let server = match self.next(query, by_tcp).await {
            Next::Respond(response) => return response,
            Next::Fail => return failure(query),
            Next::Docker => RESOLVER,
            Next::Router => DNS_ADDRESS,
        };
        let has_servers = self.resolver.borrow().has_servers;
        let ask = |server| self.forward(query, SocketAddr::from((server, DNS_PORT)), by_tcp);
        let forwarded = async {
            match ask(server).await {
                // With `live-restore`, the container runs on while Docker's resolver is gone.
                Err(_) if server == RESOLVER && !has_servers => ask(DNS_ADDRESS).await,
                result => result,
            }
        };
        match timeout(ANSWER_TIMEOUT, forwarded).await {
            Ok(Ok(response)) => for_next_hop(&response).into_owned(),
            Ok(Err(_)) | Err(_) => failure(query),
        }
    }

    async fn forward(&self, query: &[u8], server: SocketAddr, by_tcp: bool) -> io::Result<Vec<u8>> {
        if by_tcp {
            let socket = TcpSocket::from_std_stream(self.open(SockType::Stream, server)?.into());
            let mut stream = socket.connect(server).await?;
            write(&mut stream, query).await?;
            return read(&mut stream).await;
        }
        let is_docker = server.ip() == RESOLVER;
        let idle = lock(&self.idle).take_if(|(_, since)| is_docker && since.elapsed() < REUSE);
        let socket = match idle {
            Some((socket, _)) => socket,
            None => {
                let socket = UdpSocket::from_std(self.open(SockType::Datagram, server)?.into())?;
                socket.connect(server).await?;
                socket
            }
        };
        socket.send(query).await?;
        let mut response = Vec::with_capacity(u16::MAX.into());
        socket.recv_buf(&mut response).await?;
        if is_docker {
            *lock(&self.idle) = Some((socket, Instant::now()));
        }
        Ok(response)
    }

    /// Opens a socket for `server` in the container's namespace.
    fn open(&self, kind: SockType, server: SocketAddr) -> io::Result<OwnedFd> {
        self.netns.enter()?;
        let opened = open(kind);
        self.home.enter()?;
        let socket = opened?;
        setsockopt(&socket, sockopt::Mark, &self.mark)?;
        if server.ip() == RESOLVER {
            let source = SockaddrIn::from(SocketAddrV4::new(STUB_SOURCE, 0));
            bind(socket.as_raw_fd(), &source)?;
        }
        Ok(socket)
    }
}

fn open(kind: SockType) -> nix::Result<OwnedFd> {
    let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
    socket(AddressFamily::Inet, kind, flags, None)
}
