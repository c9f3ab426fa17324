//! The read and write halves of a connection, with one interface for TCP and QUIC.

use std::error::Error as _;
use std::fmt::Debug;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use quinn::{ConnectionError, ReadError, RecvStream, SendStream};
use tokio::io::{AsyncRead, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};

use super::quic::QuicConnection;
use crate::event::Connected;

/// A newly opened connection. Dropping it closes it.
#[derive(Debug)]
pub(super) struct NewConnection {
    pub(super) connected: Connected,
    pub(super) reader: Box<dyn ReadHalf>,
    pub(super) writer: WriteHalf,
    /// The QUIC connection that carries the stream; `None` for TCP.
    pub(super) quic: Option<QuicConnection>,
}

/// The receiving half of a TCP or QUIC connection.
pub(super) trait ReadHalf: AsyncRead + Debug + Send + Sync + Unpin {}

impl ReadHalf for OwnedReadHalf {}
impl ReadHalf for RecvStream {}

/// The sending half of a TCP or QUIC connection. Dropping it signals end of stream.
#[derive(Debug)]
pub(super) enum WriteHalf {
    Tcp(OwnedWriteHalf),
    Quic(SendStream),
}

impl WriteHalf {
    /// Writes as much as possible without blocking, and returns the number of bytes written.
    pub(super) fn write_now(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut written = 0;
        while written < bytes.len() {
            let rest = &bytes[written..];
            let result = match self {
                Self::Tcp(half) => half.try_write(rest),
                Self::Quic(half) => {
                    // quinn has no `try_write`, so poll once, without asking to be woken.
                    let mut context = Context::from_waker(Waker::noop());
                    match Pin::new(half).poll_write(&mut context, rest) {
                        Poll::Ready(result) => result.map_err(io::Error::from),
                        Poll::Pending => break,
                    }
                }
            };
            match result {
                Ok(more) => written += more,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        Ok(written)
    }

    pub(super) async fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        match self {
            Self::Tcp(half) => half.write_all(bytes).await,
            Self::Quic(half) => Ok(half.write_all(bytes).await?),
        }
    }

    /// Ends the stream. For QUIC, waits until all data is acknowledged, because closing earlier
    /// would discard it. For TCP, the kernel sends any remaining data after the close.
    pub(super) async fn finish(self) {
        if let Self::Quic(mut half) = self {
            // An error means that the stream or the connection has already ended.
            let _ = half.finish();
            let _ = half.stopped().await;
        }
    }
}

/// Formats an error, preferring its underlying cause, because quinn's top-level message is only
/// "connection lost".
pub(super) fn reason(error: &io::Error) -> String {
    error
        .source()
        .map_or_else(|| error.to_string(), ToString::to_string)
}

/// Describes a read error; `None` if the peer has closed a QUIC connection gracefully.
pub(super) fn read_failure(error: &io::Error) -> Option<String> {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(ReadError::ConnectionLost(ConnectionError::ApplicationClosed(_))) => None,
        Some(_) | None => Some(reason(error)),
    }
}

/// Converts an IPv4-mapped IPv6 address, as reported by a dual-stack socket, to IPv4.
pub(super) fn canonical(address: SocketAddr) -> SocketAddr {
    let ip = address.ip().to_canonical();
    if ip.is_ipv4() {
        SocketAddr::new(ip, address.port())
    } else {
        // Rebuilding the address would lose its IPv6 scope ID.
        address
    }
}
