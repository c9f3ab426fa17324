//! Connections over TCP: the dial and the accept loop.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd, RawFd};
use std::time::Duration;

use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::mpsc::Sender;

use super::connection::{NewConnection, WriteHalf, canonical};
use super::resolve::try_addresses;
use super::transport::Report;
use crate::error::ConnectionError;
use crate::event::Connected;
use crate::target::Target;

/// Pause after a failed accept, usually caused by file descriptor exhaustion.
const PAUSE: Duration = Duration::from_millis(100);
/// The number of file descriptors kept free, so that a connection flood cannot prevent writing the
/// state file.
const RESERVED_DESCRIPTORS: RawFd = 12;

/// Connects to a target over TCP. The socket is bound to `source`, unless that is the wildcard
/// address.
pub(super) async fn dial(
    target: Target,
    addresses: Vec<SocketAddr>,
    source: IpAddr,
    limit: Duration,
) -> Result<NewConnection, ConnectionError> {
    let attempt = |address| async move {
        connect(address, source)
            .await
            .map_err(|error| without_errno(&error).into())
    };
    try_addresses(&target, addresses, limit, attempt).await
}

/// Formats an OS error without its "(os error N)" suffix.
fn without_errno(error: &io::Error) -> String {
    let text = error.to_string();
    text.split_once(" (os error")
        .map_or(text.as_str(), |(words, _)| words)
        .to_owned()
}

async fn connect(address: SocketAddr, source: IpAddr) -> io::Result<NewConnection> {
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };
    if !source.is_unspecified() && source.is_ipv4() == address.is_ipv4() {
        socket.bind(SocketAddr::new(source, 0))?;
    }
    let stream = socket.connect(address).await?;
    let remote = stream.peer_addr()?;
    Ok(opened(stream, remote))
}

/// Accepts TCP connections until the transport is dropped. The bounded `reports` channel limits how
/// many connections can wait for the mesh to accept them.
pub(super) async fn accept(listener: TcpListener, reports: Sender<Report>) {
    let limit = descriptor_limit().unwrap_or(RawFd::MAX);
    loop {
        let connection = match listener.accept().await {
            // The kernel allocates the lowest free descriptor, so a high number means that few are
            // left.
            Ok((stream, remote)) if stream.as_raw_fd() >= limit - RESERVED_DESCRIPTORS => {
                tracing::debug!(%remote, "connection dropped: running out of file descriptors");
                drop(stream);
                tokio::time::sleep(PAUSE).await;
                continue;
            }
            Ok((stream, remote)) => opened(stream, remote),
            Err(error) => {
                tracing::debug!(%error, "accept failed");
                tokio::time::sleep(PAUSE).await;
                continue;
            }
        };
        if reports.send(Report::Accepted(connection)).await.is_err() {
            return;
        }
    }
}

/// The soft `RLIMIT_NOFILE` of this process.
fn descriptor_limit() -> Option<RawFd> {
    let limits = std::fs::read_to_string("/proc/self/limits").ok()?;
    let (_, rest) = limits.split_once("Max open files")?;
    rest.split_whitespace().next()?.parse().ok()
}

fn opened(stream: TcpStream, remote: SocketAddr) -> NewConnection {
    if let Err(error) = stream.set_nodelay(true) {
        tracing::debug!(%error, "cannot set TCP_NODELAY");
    }
    let connected = Connected::tcp(canonical(remote), stream.local_addr().ok().map(canonical));
    let (reader, writer) = stream.into_split();
    NewConnection {
        connected,
        reader: Box::new(reader),
        writer: WriteHalf::Tcp(writer),
        quic: None,
    }
}
