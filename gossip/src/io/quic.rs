//! QUIC connections between sites. One bidirectional stream carries the session, exactly as TCP
//! does.
//!
//! The endpoint runs on its own thread, so that unauthenticated handshakes cannot stall the control
//! loop. The transport's tasks only read and write the stream.
//!
//! An unauthenticated client gets few resources: concurrent handshakes are limited, a Retry
//! validates its address under load, and it gets one stream with a small flow-control window.
//!
//! After a NAT's public address changes, it may keep a stale mapping for our port, and each retry
//! refreshes it. So an unanswered dial is also tried from a *spare port*, which gets a new mapping
//! and is closed with its connection.

mod echo;
mod handshakes;
pub(super) mod port;
mod tls;

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use quinn::{
    ClientConfig, Endpoint, EndpointConfig, Incoming, RecvStream, SendStream, ServerConfig,
    TokioRuntime, TransportConfig, VarInt,
};
use quinn_proto::HashedConnectionIdGenerator;
use ring::hmac;
use tokio::runtime::{Builder, Handle};
use tokio::sync::mpsc::Sender;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::connection::{NewConnection, WriteHalf, canonical};
use super::resolve::try_addresses;
use super::supervisor::Supervised;
use super::transport::Report;
use crate::connections::source_key;
use crate::error::ConnectionError;
use crate::event::{Connected, DialMode};
use crate::identity::Identity;
use crate::target::Target;
use handshakes::{Decision, Handshakes, LIMIT, Permit};
use port::{LARGEST_DATAGRAM, OpenPort, Port};
use tls::{Configs, NAME};

/// QUIC idle timeout. The session's own failure detector normally fires first.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// Keep-alive interval, which also refreshes NAT mappings.
const KEEP_ALIVE: Duration = Duration::from_secs(5);
/// The RTT assumed for a new connection. A dial that a restarting gateway has missed is repeated
/// after three times this.
const INITIAL_RTT: Duration = Duration::from_millis(100);
/// Flow-control windows in bytes, before and after the connection has passed the mesh's accept
/// limiter. That precedes the Noise handshake.
const INITIAL_WINDOW: u32 = 16 << 10;
const WINDOW: u32 = 1 << 20;

/// Timeout for an inbound handshake, including the opening of the stream.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a dial from the router's QUIC port may go unanswered before it is also tried from a new
/// source port.
const SPARE_PORT_AFTER: Duration = Duration::from_secs(1);
/// How long shutdown waits for `CONNECTION_CLOSE` frames to be sent.
const END_TIMEOUT: Duration = Duration::from_millis(100);

/// The QUIC endpoint of a gateway, and the thread that serves it.
pub(super) struct Quic {
    pub(super) dialer: QuicDialer,
    /// The runtime on which dials must be spawned.
    pub(super) runtime: Handle,
    /// The shutdown signal and the thread handle; taken on drop.
    thread: Option<(oneshot::Sender<()>, thread::JoinHandle<()>)>,
}

impl Quic {
    /// Starts the endpoint on `port`, which serves both inbound and outbound connections.
    pub(super) fn start(
        port: Port,
        identity: &Identity,
        open_port: OpenPort,
        reports: Sender<Report>,
    ) -> io::Result<Self> {
        let port = Arc::new(port);
        let local = port.local;
        let Configs { server, client } = Configs::new().map_err(io::Error::other)?;
        let transport = Arc::new(transport_config().map_err(io::Error::other)?);
        let mut server = ServerConfig::with_crypto(server);
        server.transport_config(Arc::clone(&transport));
        server.max_incoming(LIMIT);
        server.incoming_buffer_size(u64::from(INITIAL_WINDOW));
        server.incoming_buffer_size_total(LIMIT as u64 * u64::from(INITIAL_WINDOW));
        let mut client = ClientConfig::new(client);
        client.transport_config(transport);

        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let endpoint = {
            let _guard = handle.enter(); // quinn spawns the endpoint's tasks on the current runtime
            endpoint(Arc::clone(&port), restartable(identity), Some(server))?
        };
        let accepting = accept(endpoint.clone(), local.port(), reports);
        let dialer = QuicDialer {
            endpoint: endpoint.clone(),
            port,
            client,
            local,
            open_port,
        };

        let (end, ended) = oneshot::channel::<()>();
        let serve = async move {
            let supervised = Supervised::task("the QUIC endpoint", Duration::ZERO);
            tokio::select! {
                _ = ended => {}
                // The endpoint is still open, so quinn's task for it has died.
                () = accepting => supervised.report_death(),
                () = supervised.answer_pings() => {}
            }
            endpoint.close(VarInt::default(), b"");
            let _ = timeout(END_TIMEOUT, endpoint.wait_idle()).await;
        };
        let thread = thread::Builder::new()
            .name("weft-quic".to_owned())
            .spawn(move || runtime.block_on(serve))?;
        Ok(Self {
            dialer,
            runtime: handle,
            thread: Some((end, thread)),
        })
    }
}

impl Drop for Quic {
    /// Closes the endpoint and waits for its thread, so that peers are notified even if the process
    /// exits next.
    fn drop(&mut self) {
        if let Some((end, thread)) = self.thread.take() {
            let _ = end.send(());
            let _ = thread.join();
        }
    }
}

/// Returns a configuration whose keys survive a restart. A router that was killed then ends its
/// former connections with stateless resets (RFC 9000, section 10.3), as the kernel does for TCP,
/// and its peers need no timeout.
///
/// Only one endpoint may use these keys: another would reveal the reset tokens of live connections
/// (section 21.11).
fn restartable(identity: &Identity) -> EndpointConfig {
    let reset_key = hmac::Key::new(hmac::HMAC_SHA256, &identity.subkey(b"weft quic reset key"));
    let id_secret = identity.subkey(b"weft quic connection id key");
    let id_key = u64::from_le_bytes(id_secret.as_chunks().0[0]);

    let mut config = EndpointConfig::new(Arc::new(reset_key));
    config.cid_generator(move || Box::new(HashedConnectionIdGenerator::from_key(id_key)));
    // After a restart all peers need their reset at once, so lift quinn's rate limit. That allows
    // no amplification, because a reset is smaller than the packet that causes it.
    config.min_reset_interval(Duration::ZERO);
    config
}

fn endpoint(
    port: Arc<Port>,
    mut config: EndpointConfig,
    server: Option<ServerConfig>,
) -> io::Result<Endpoint> {
    config
        .max_udp_payload_size(LARGEST_DATAGRAM)
        .map_err(io::Error::other)?;
    config.grease_quic_bit(false); // Keep the fixed bit (0x40) set: `is_quic` demultiplexes on it.
    Endpoint::new_with_abstract_socket(config, server, port, Arc::new(TokioRuntime))
}

fn transport_config() -> Result<TransportConfig, quinn::VarIntBoundsExceeded> {
    let mut config = TransportConfig::default(); // The default congestion controller is Cubic.
    config
        .max_concurrent_bidi_streams(1_u32.into())
        .max_concurrent_uni_streams(0_u32.into())
        .stream_receive_window(WINDOW.into())
        .receive_window(INITIAL_WINDOW.into())
        .send_window(u64::from(WINDOW))
        .max_idle_timeout(Some(IDLE_TIMEOUT.try_into()?))
        .initial_rtt(INITIAL_RTT)
        .keep_alive_interval(Some(KEEP_ALIVE))
        .datagram_receive_buffer_size(None)
        // Datagrams never exceed `LARGEST_DATAGRAM`, so there is nothing to discover.
        .mtu_discovery_config(None);
    Ok(config)
}

/// Opens outbound QUIC connections.
#[derive(Clone)]
pub(super) struct QuicDialer {
    endpoint: Endpoint,
    port: Arc<Port>,
    client: ClientConfig,
    pub(super) local: SocketAddr,
    open_port: OpenPort,
}

impl QuicDialer {
    pub(super) async fn dial(
        self,
        target: Target,
        addresses: Vec<SocketAddr>,
        mode: DialMode,
        limit: Duration,
    ) -> Result<NewConnection, ConnectionError> {
        let has_spare = mode != DialMode::ProbeWithoutSparePort;
        let is_answered = &AtomicBool::new(false);
        let dialer = &self;
        let connect = |address| async move {
            let mut spare_after = SPARE_PORT_AFTER;
            if mode != DialMode::Handshake {
                spare_after = dialer.probe(address, mode).await.map_err(to_text)?;
                is_answered.store(true, Ordering::Relaxed);
            }
            dialer
                .connect(address, has_spare.then_some(spare_after))
                .await
        };
        // This must end before the caller's timeout, which knows nothing of the probe.
        let is_stuck = async {
            sleep(limit.saturating_sub(INITIAL_RTT)).await;
            is_answered.load(Ordering::Relaxed)
        };
        tokio::select! {
            biased;
            true = is_stuck => Err(ConnectionError::OnlyProbesPass),
            result = try_addresses(&target, addresses, limit, connect) => result,
        }
    }

    /// Waits for the answer to a probe. Returns the head start that the router's port then gets.
    async fn probe(&self, address: SocketAddr, mode: DialMode) -> io::Result<Duration> {
        let has_spare = mode != DialMode::ProbeWithoutSparePort;
        let period = if mode == DialMode::FastProbe {
            echo::FAST_PROBE_INTERVAL
        } else {
            echo::PROBE_INTERVAL
        };
        tokio::select! {
            result = echo::probe(&self.port, address, period) => result.map(|()| SPARE_PORT_AFTER),
            Some(()) = self.probe_from_spare_port(address), if has_spare => Ok(INITIAL_RTT),
        }
    }

    /// Dials from the router's port and, after a while, from a spare one. A failure of the spare
    /// port or of the diagnosis leaves the first attempt running.
    async fn connect(
        &self,
        address: SocketAddr,
        spare_after: Option<Duration>,
    ) -> Result<NewConnection, ConnectionError> {
        let from_spare_port = async {
            sleep(spare_after?).await;
            self.connect_from_spare_port(address).await.ok()
        };
        tokio::select! {
            result = self.connect_from(&self.endpoint, address) => Ok(result?),
            Some(connection) = from_spare_port => Ok(connection),
            Some(error) = self.diagnose(address) => Err(error),
        }
    }

    /// Returns an error if a dial is unanswered because the path MTU is too small for QUIC.
    async fn diagnose(&self, address: SocketAddr) -> Option<ConnectionError> {
        sleep(SPARE_PORT_AFTER).await;
        let local = source_towards(address, self.local.ip())?;
        let ip_and_udp_headers = if address.is_ipv4() { 28 } else { 48 };
        let needs = LARGEST_DATAGRAM + ip_and_udp_headers;
        let is_too_small = echo::is_path_too_small(local, address).await.ok()?;
        is_too_small.then_some(ConnectionError::PathTooSmall(needs))
    }

    async fn probe_from_spare_port(&self, address: SocketAddr) -> Option<()> {
        sleep(echo::PROBE_INTERVAL / 2).await;
        let local = source_towards(address, self.local.ip())?;
        echo::probe_from_new_port(local, address).await.ok()
    }

    async fn connect_from_spare_port(&self, address: SocketAddr) -> Result<NewConnection, String> {
        let port = Port::spare(&self.open_port, address).map_err(to_text)?;
        // Random keys: only one endpoint may use those of `restartable`.
        let spare = endpoint(Arc::new(port), EndpointConfig::default(), None).map_err(to_text)?;
        self.connect_from(&spare, address).await
    }

    async fn connect_from(
        &self,
        endpoint: &Endpoint,
        address: SocketAddr,
    ) -> Result<NewConnection, String> {
        let port = endpoint.local_addr().map_err(to_text)?.port();
        let connecting = endpoint.connect_with(self.client.clone(), address, NAME);
        let connection = connecting.map_err(to_text)?.await;
        let connection = QuicConnection::new(connection.map_err(to_text)?);
        let stream = connection.connection.open_bi().await.map_err(to_text)?;
        let local = source_towards(address, self.local.ip());
        connection.opened(stream, local.map(|ip| SocketAddr::new(ip, port)))
    }
}

fn to_text(error: impl std::error::Error) -> String {
    error.to_string()
}

/// The source address that the kernel would choose for `remote`. Connecting a UDP socket sends no
/// packet.
fn source_towards(remote: SocketAddr, bound: IpAddr) -> Option<IpAddr> {
    if !bound.is_unspecified() {
        return Some(bound);
    }
    let any = if remote.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let socket = UdpSocket::bind(SocketAddr::new(any, 0)).ok()?;
    socket.connect(remote).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Accepts inbound QUIC connections until the endpoint is closed.
async fn accept(endpoint: Endpoint, port: u16, reports: Sender<Report>) {
    let handshakes = Handshakes::default();
    while let Some(incoming) = endpoint.accept().await {
        let source = source_key(incoming.remote_address().ip());
        match handshakes.decide(source, incoming.remote_address_validated()) {
            Decision::Begin(permit) => {
                tokio::spawn(complete_handshake(incoming, port, permit, reports.clone()));
            }
            Decision::Retry => drop(incoming.retry()), // Cannot fail for an unvalidated address.
            Decision::Ignore => incoming.ignore(),
        }
    }
}

/// Completes an inbound handshake, and reports the connection once the client has opened its
/// stream.
async fn complete_handshake(
    incoming: Incoming,
    port: u16,
    permit: Permit,
    reports: Sender<Report>,
) {
    let remote = incoming.remote_address();
    let handshake = async {
        let connection = QuicConnection::new(incoming.await.map_err(to_text)?);
        let stream = connection.connection.accept_bi().await.map_err(to_text)?;
        let local = connection.connection.local_ip();
        connection.opened(stream, local.map(|ip| SocketAddr::new(ip, port)))
    };
    match timeout(HANDSHAKE_TIMEOUT, handshake).await {
        Ok(Ok(connection)) => {
            let _ = reports.send(Report::Accepted(connection)).await;
        }
        Ok(Err(error)) => tracing::debug!(%remote, error, "QUIC handshake failed"),
        Err(_) => tracing::debug!(%remote, "QUIC handshake timed out"),
    }
    // The permit also covers the wait for the control loop, which limits the queued connections.
    drop(permit);
}

/// A QUIC connection. Dropping it closes it.
#[derive(Debug)]
pub(super) struct QuicConnection {
    connection: quinn::Connection,
    /// The remote address that the mesh knows.
    remote: SocketAddr,
}

impl QuicConnection {
    fn new(connection: quinn::Connection) -> Self {
        Self {
            remote: canonical(connection.remote_address()),
            connection,
        }
    }

    /// Returns the remote address if it has changed since the last call. quinn has no event for
    /// this.
    pub(super) fn take_migration(&mut self) -> Option<SocketAddr> {
        let current = canonical(self.connection.remote_address());
        if current == self.remote {
            return None;
        }
        self.remote = current;
        Some(current)
    }

    /// Combines the opened stream, the addresses and the channel binding into a [`NewConnection`].
    fn opened(
        self,
        (writer, reader): (SendStream, RecvStream),
        local: Option<SocketAddr>,
    ) -> Result<NewConnection, String> {
        let mut binding = [0; 32];
        let exported =
            self.connection
                .export_keying_material(&mut binding, b"EXPORTER-weft-session", b"");
        exported.map_err(|_| "cannot export the TLS channel binding".to_owned())?;
        let connected = Connected {
            remote: self.remote,
            local: local.map(canonical),
            binding: Some(binding),
        };
        Ok(NewConnection {
            connected,
            reader: Box::new(reader),
            writer: WriteHalf::Quic(writer),
            quic: Some(self),
        })
    }

    /// Raises the receive window, once the mesh has accepted the connection.
    pub(super) fn widen(&self) {
        self.connection.set_receive_window(WINDOW.into());
    }
}

impl Drop for QuicConnection {
    fn drop(&mut self) {
        self.connection.close(VarInt::default(), b"");
    }
}
