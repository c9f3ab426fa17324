//! One connection over TCP or QUIC: its two directions, which look the same for both.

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

/// A connection that has just begun. Dropping it closes it.
#[derive(Debug)]
pub(super) struct NewConnection {
    pub(super) connected: Connected,
    pub(super) reader: Box<dyn ReadHalf>,
    pub(super) writer: WriteHalf,
    /// The whole of a QUIC connection, in which the two halves are a stream.
    pub(super) quic: Option<QuicConnection>,
}

/// The direction towards us.
pub(super) trait ReadHalf: AsyncRead + Debug + Send + Sync + Unpin {}

impl ReadHalf for OwnedReadHalf {}
impl ReadHalf for RecvStream {}

/// The direction to the other side. Dropping it tells the other side that this is the end.
#[derive(Debug)]
pub(super) enum WriteHalf {
    Tcp(OwnedWriteHalf),
    Quic(SendStream),
}

impl WriteHalf {
    /// Writes as much as is taken at once.
    pub(super) fn write_now(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut written = 0;
        while written < bytes.len() {
            let rest = &bytes[written..];
            let result = match self {
                Self::Tcp(half) => half.try_write(rest),
                Self::Quic(half) => {
                    match Pin::new(half).poll_write(&mut Context::from_waker(Waker::noop()), rest) {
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

    /// Tells the other side that this is the end, and waits until everything has arrived there: a QUIC connection must stand
    /// until then. For TCP the kernel takes care of that.
    pub(super) async fn finish(self) {
        if let Self::Quic(mut half) = self {
            let _ = half.finish();
            let _ = half.stopped().await;
        }
    }
}

/// What went wrong. QUIC only says that the connection is lost; the cause behind that says why.
pub(super) fn reason(error: &io::Error) -> String {
    error.source().map_or_else(|| error.to_string(), ToString::to_string)
}

/// Why nothing more can be read; none if the other side has closed a QUIC connection in the ordinary way.
pub(super) fn read_failure(error: &io::Error) -> Option<String> {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(ReadError::ConnectionLost(ConnectionError::ApplicationClosed(_))) => None,
        Some(_) | None => Some(reason(error)),
    }
}

/// An IPv4 address as such, also where a socket of both families shows it inside an IPv6 one.
pub(super) fn canonical(address: SocketAddr) -> SocketAddr {
    let ip = address.ip().to_canonical();
    if ip.is_ipv4() { SocketAddr::new(ip, address.port()) } else { address } // which may carry a scope
}
