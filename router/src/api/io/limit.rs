//! A listener that limits the number of connections and how long each may last.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::serve::Listener;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{Instant, Sleep, sleep, timeout};

/// How long a new connection may take to send its first byte.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long connections that have sent nothing may keep a new one waiting.
const PATIENCE: Duration = Duration::from_millis(500);

/// What happens to a new connection when the limit is reached.
enum Limit {
    /// The new connection waits in the listen backlog until another connection closes. After
    /// [`PATIENCE`], those that have sent nothing are closed.
    Wait(Arc<Semaphore>),
    /// The oldest connection is closed, so that idle clients cannot lock others out.
    EndOldest(usize),
}

/// A listener with a limited number of connections.
pub struct Bounded<L> {
    listener: L,
    limit: Limit,
    /// The connections that may be evicted, oldest first. Dropping a sender closes its connection.
    evictable: VecDeque<oneshot::Sender<()>>,
    lifetime: Duration,
}

impl<L> Bounded<L> {
    /// Creates a listener that leaves new connections in the backlog while it is at the limit.
    pub fn new(listener: L, connections: usize, lifetime: Duration) -> Self {
        Self {
            listener,
            limit: Limit::Wait(Arc::new(Semaphore::new(connections))),
            evictable: VecDeque::new(),
            lifetime,
        }
    }

    /// Creates a listener that closes its oldest connection when a new one would exceed the limit.
    pub fn ending_oldest(listener: L, connections: usize, lifetime: Duration) -> Self {
        Self {
            listener,
            limit: Limit::EndOldest(connections),
            evictable: VecDeque::new(),
            lifetime,
        }
    }

    /// Evicts the oldest connection if [`Limit::EndOldest`] is reached. Returns the eviction signal
    /// for the new connection.
    fn make_room(&mut self) -> oneshot::Receiver<()> {
        self.evictable.retain(|end| !end.is_closed());
        if matches!(self.limit, Limit::EndOldest(limit) if self.evictable.len() >= limit) {
            self.evictable.pop_front();
        }
        let (end, ended) = oneshot::channel();
        self.evictable.push_back(end);
        ended
    }
}

impl<L: Listener> Listener for Bounded<L> {
    type Io = Limited<L::Io>;
    type Addr = L::Addr;

    async fn accept(&mut self) -> (Self::Io, Self::Addr) {
        let permit = match &self.limit {
            Limit::Wait(permits) => loop {
                match timeout(PATIENCE, Arc::clone(permits).acquire_owned()).await {
                    // It fails only if the semaphore is closed, which never happens.
                    Ok(permit) => break permit.ok(),
                    Err(_) => self.evictable.clear(),
                }
            },
            Limit::EndOldest(_) => None,
        };
        let (stream, address) = self.listener.accept().await;
        let connection = Limited {
            stream,
            evicted: Some(self.make_room()),
            deadline: Box::pin(sleep(FIRST_BYTE_TIMEOUT)),
            lifetime: Some(self.lifetime),
            permit,
        };
        (connection, address)
    }

    fn local_addr(&self) -> io::Result<Self::Addr> {
        self.listener.local_addr()
    }
}

/// A connection that fails with `TimedOut` when its lifetime expires or it is evicted.
pub struct Limited<S> {
    stream: S,
    /// The timeout for the first byte, and after that the end of the lifetime.
    deadline: Pin<Box<Sleep>>,
    /// Ready when the connection is evicted.
    evicted: Option<oneshot::Receiver<()>>,
    /// The maximum lifetime of the connection, counted from its first byte; `None` once that byte
    /// has arrived.
    lifetime: Option<Duration>,
    /// With [`Limit::Wait`], its place among the connections.
    permit: Option<OwnedSemaphorePermit>,
}

impl<S> Limited<S> {
    /// Whether the connection must end. If not, the task is woken when it must.
    fn poll_expired(&mut self, context: &mut Context<'_>) -> bool {
        if let Some(evicted) = &mut self.evicted {
            // A receiver that has completed must not be polled again.
            if evicted.is_terminated() || Pin::new(evicted).poll(context).is_ready() {
                return true;
            }
        }
        self.deadline.as_mut().poll(context).is_ready()
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Limited<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.poll_expired(context) {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        let before = buffer.filled().len();
        let result = Pin::new(&mut self.stream).poll_read(context, buffer);
        if buffer.filled().len() > before
            && let Some(lifetime) = self.lifetime.take()
        {
            self.deadline.as_mut().reset(Instant::now() + lifetime);
            if self.permit.is_some() {
                self.evicted = None;
            }
        }
        result
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Limited<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.poll_expired(context) {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    // On TCP and Unix sockets, flush and shutdown never wait, so they need no deadline.
    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::{TcpListener, TcpStream},
    };

    use super::*;

    async fn pair(lifetime: Duration) -> (TcpStream, Limited<TcpStream>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut bounded = Bounded::new(listener, 1, lifetime);
        let client = TcpStream::connect(address).await.unwrap();
        let (mut server, _) = bounded.accept().await;
        // The end of the listener would evict it.
        server.evicted = None;
        (client, server)
    }

    #[tokio::test]
    async fn a_connection_that_sends_nothing_is_closed() {
        let (_client, mut server) = pair(Duration::from_secs(60)).await;
        server.deadline.as_mut().reset(Instant::now());
        let error = server.read_u8().await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test]
    async fn a_connection_that_has_sent_something_lasts_longer_but_not_forever() {
        let (mut client, mut server) = pair(Duration::from_millis(30)).await;
        client.write_u8(7).await.unwrap();
        assert_eq!(server.read_u8().await.unwrap(), 7);
        assert_eq!(
            server.read_u8().await.unwrap_err().kind(),
            io::ErrorKind::TimedOut
        );
        assert_eq!(
            server.write_u8(7).await.unwrap_err().kind(),
            io::ErrorKind::TimedOut
        );
    }

    #[tokio::test]
    async fn a_connection_over_the_limit_waits() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut bounded = Bounded::new(listener, 1, FIRST_BYTE_TIMEOUT);
        let _clients = (
            TcpStream::connect(address).await.unwrap(),
            TcpStream::connect(address).await.unwrap(),
        );
        let (first, _) = bounded.accept().await;
        let short = Duration::from_millis(50);
        assert!(timeout(short, bounded.accept()).await.is_err());
        drop(first);
        assert!(timeout(FIRST_BYTE_TIMEOUT, bounded.accept()).await.is_ok());
    }

    #[tokio::test]
    async fn a_silent_connection_makes_room_but_one_in_use_does_not() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut bounded = Bounded::new(listener, 2, Duration::from_secs(60));
        let mut client = TcpStream::connect(address).await.unwrap();
        let (mut used, _) = bounded.accept().await;
        client.write_all(b"ab").await.unwrap();
        assert_eq!(used.read_u8().await.unwrap(), b'a');

        let _silent = TcpStream::connect(address).await.unwrap();
        let (mut silent, _) = bounded.accept().await;
        let never = Instant::now() + Duration::from_secs(3_600);
        silent.deadline.as_mut().reset(never);
        tokio::spawn(async move { silent.read_u8().await });

        let _new = TcpStream::connect(address).await.unwrap();
        let accepted = timeout(Duration::from_secs(30), bounded.accept());
        assert!(accepted.await.is_ok());
        assert_eq!(used.read_u8().await.unwrap(), b'b');
    }

    #[tokio::test]
    async fn a_connection_over_the_limit_evicts_the_oldest() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut bounded = Bounded::ending_oldest(listener, 2, FIRST_BYTE_TIMEOUT);
        let (mut clients, mut servers) = (Vec::new(), Vec::new());
        for _ in 0..3 {
            clients.push(TcpStream::connect(address).await.unwrap());
            servers.push(bounded.accept().await.0);
        }
        clients
            .iter_mut()
            .for_each(|client| drop(client.try_write(b"x")));
        for _ in 0..2 {
            assert_eq!(
                servers[0].read_u8().await.unwrap_err().kind(),
                io::ErrorKind::TimedOut
            );
        }
        assert_eq!(servers[1].read_u8().await.unwrap(), b'x');
        assert_eq!(servers[2].read_u8().await.unwrap(), b'x');
    }
}
