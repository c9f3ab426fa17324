//! The transport: carries out what the mesh wants of the network, and reports what happens there.
//!
//! A task reads each connection. The transport writes by itself as long as there is room, which is nearly always. So a connection
//! at rest is one task without a buffer, and a change is sent to thousands of peers without waking a task for each.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::ReadBuf;
use tokio::net::TcpListener;
use tokio::sync::mpsc::error::TryRecvError;
use tokio::sync::mpsc::{self, Receiver, Sender, UnboundedReceiver, UnboundedSender};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::connection::{NewConnection, ReadHalf, WriteHalf, read_failure, reason};
use super::quic::port::{OpenPort, Port, QuicInbox};
use super::quic::{Quic, QuicConnection};
use super::tcp;
use crate::event::{Connected, ConnectionId, Input, Output, UNREPORTED};
use crate::target::{Target, TransportKind};

/// A dial, name look-up included, ends within this time.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Bytes read at once.
const READ_SIZE: usize = 16 << 10;
/// Reports that may wait for the control loop: at 16 KiB each at most 4 MiB.
const REPORTS: usize = 256;
/// Bytes that may wait for one connection. The mesh stops sending updates to a slow peer long before.
const QUEUE_BYTES: usize = 32 << 20;
/// How long a closed connection may take to write the rest, and to read what is still arriving.
const LINGER: Duration = Duration::from_secs(1);
/// How often `flush` checks whether everything is written.
const FLUSH_INTERVAL: Duration = Duration::from_millis(2);

/// What a task tells the transport.
#[derive(Debug)]
pub(super) enum Report {
    Accepted(NewConnection),
    Dialed {
        connection: ConnectionId,
        new: NewConnection,
    },
    Written {
        connection: ConnectionId,
    },
    /// A writer has written everything; `queue` may have filled again since.
    Drained {
        connection: ConnectionId,
        half: WriteHalf,
        queue: UnboundedReceiver<Vec<u8>>,
    },
    Input(Input),
}

/// What the network did.
#[derive(Debug)]
#[expect(missing_docs, reason = "the sentence of each variant names its fields")]
pub enum TransportEvent {
    /// Somebody dialled; `adopt` the token if `Mesh::accept` returns a connection.
    Accepted { connected: Connected, token: AcceptToken },
    /// For `Mesh::handle_input`.
    Input(Input),
}

/// An inbound connection about which the mesh has not decided. Dropping it closes the connection.
#[derive(Debug)]
pub struct AcceptToken(NewConnection);

/// A task that ends when this is dropped.
#[derive(Debug)]
struct Task(JoinHandle<()>);

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// One connection or dial.
enum Connection {
    Dialing { _task: Task },
    Open { reader: Task, writer: Writer, quic: Option<QuicConnection> },
}

/// Who writes to a connection.
enum Writer {
    /// The transport itself; this many bytes have been written since the mesh was told.
    Direct { half: WriteHalf, unreported: usize },
    /// A task, because there was no room.
    Queued { queue: UnboundedSender<Vec<u8>>, queued: Arc<AtomicUsize>, task: Task },
}

/// Owns the listeners and all connections of one router.
pub struct Transport {
    local: SocketAddr,
    accepting: Task,
    reports: Receiver<Report>,
    reporter: Sender<Report>,
    connections: BTreeMap<ConnectionId, Connection>,
    /// What the transport itself has to say.
    own: VecDeque<Input>,
    /// Held by each connection that is being closed, so that they can be counted.
    closing: Arc<()>,
    /// Only gateways have it. It is dropped last, when the connections are closed.
    quic: Option<Quic>,
}

impl Transport {
    /// Listens on a TCP address. Dials leave from the same address unless it is unspecified.
    ///
    /// # Errors
    /// If the address is in use or not of this host; the error names it.
    pub async fn bind(listen: SocketAddr) -> io::Result<Self> {
        let named =
            |error: io::Error| io::Error::new(error.kind(), format!("TCP {listen} cannot be bound: {error}"));
        let listener = TcpListener::bind(listen).await.map_err(named)?;
        let local = listener.local_addr()?;
        let (reporter, reports) = mpsc::channel(REPORTS);
        let accepting = Task(tokio::spawn(tcp::accept(listener, reporter.clone())));
        Ok(Self {
            local,
            accepting,
            reports,
            reporter,
            connections: BTreeMap::new(),
            own: VecDeque::new(),
            closing: Arc::new(()),
            quic: None,
        })
    }

    /// Accepts and dials QUIC connections from now on, as a gateway does. It sends through these sockets, one for each address
    /// family. The caller goes on reading them, and puts QUIC's datagrams into the returned inbox. `open_port` is called for a
    /// dial that gets no answer at these sockets.
    ///
    /// # Errors
    /// If there is no socket, or the thread of QUIC cannot be started.
    pub fn start_quic(&mut self, sockets: Vec<UdpSocket>, open_port: OpenPort) -> io::Result<QuicInbox> {
        let (port, inbox) = Port::new(sockets)?;
        self.quic = Some(Quic::start(port, open_port, self.reporter.clone())?);
        Ok(inbox)
    }

    /// Closes the TCP listener. Dials and open connections go on.
    pub fn stop_listening(&self) {
        self.accepting.0.abort();
    }

    /// The address the TCP listener is bound to.
    pub fn local_addr(&self) -> SocketAddr {
        self.local
    }

    /// The address of the QUIC port; only gateways have one.
    pub fn quic_addr(&self) -> Option<SocketAddr> {
        self.quic.as_ref().map(|quic| quic.dialer.local)
    }

    /// Waits for the next thing the network does. Cancelling this loses nothing.
    pub async fn next(&mut self) -> TransportEvent {
        loop {
            if let Some(input) = self.own.pop_front() {
                return TransportEvent::Input(input);
            }
            match self.reports.recv().await.expect("the transport holds a sender itself") {
                Report::Input(input) => return TransportEvent::Input(input),
                Report::Accepted(new) => {
                    return TransportEvent::Accepted { connected: new.connected, token: AcceptToken(new) };
                }
                Report::Dialed { connection, new } => self.dialed(connection, new),
                Report::Written { connection } => self.written(connection),
                Report::Drained { connection, half, queue } => self.drained(connection, half, queue),
            }
        }
    }

    /// Begins to read and write an inbound connection that the mesh has taken.
    pub fn adopt(&mut self, token: AcceptToken, connection: ConnectionId) {
        self.open(connection, token.0);
    }

    /// Carries out an output that is for the shell; gives back one that is for the application.
    pub fn execute(&mut self, output: Output) -> Option<Output> {
        match output {
            Output::Dial { connection, target } => self.dial(connection, target),
            Output::Send { connection, bytes } => self.send(connection, bytes),
            Output::Close { connection } => self.close(connection),
            report @ (Output::Established { .. }
            | Output::Lost { .. }
            | Output::StatementsChanged
            | Output::CaughtUp
            | Output::RecordChanged { .. }
            | Output::Removed { .. }
            | Output::ReachabilityChanged { .. }
            | Output::Refused { .. }
            | Output::Unreached { .. }) => return Some(report),
        }
        None
    }

    /// Waits until everything queued has been given to the kernel, and closed connections have ended at both sides. Limit the time
    /// that this may take.
    pub async fn flush(&self) {
        let is_busy = |connection: &ConnectionId| self.queued(*connection).is_some_and(|bytes| bytes > 0);
        while Arc::strong_count(&self.closing) > 1 || self.connections.keys().any(is_busy) {
            tokio::time::sleep(FLUSH_INTERVAL).await;
        }
    }

    /// Begins to use a connection that a dial has made, unless the dial was abandoned meanwhile.
    fn dialed(&mut self, connection: ConnectionId, new: NewConnection) {
        if matches!(self.connections.get(&connection), Some(Connection::Dialing { .. })) {
            self.own.push_back(Input::Dialed { connection, connected: new.connected });
            self.open(connection, new);
        }
    }

    /// A writer has made progress. Its queue is measured now, because what was added since then counts.
    fn written(&mut self, connection: ConnectionId) {
        if let Some(queued) = self.queued(connection) {
            self.own.push_back(Input::Writable { connection, queued });
        }
    }

    /// How many bytes wait for the writer of a connection; `None` if it has no writer.
    fn queued(&self, connection: ConnectionId) -> Option<usize> {
        match self.connections.get(&connection)? {
            Connection::Open { writer: Writer::Queued { queued, .. }, .. } => {
                Some(queued.load(Ordering::Relaxed))
            }
            Connection::Open { .. } | Connection::Dialing { .. } => None,
        }
    }

    fn dial(&mut self, connection: ConnectionId, target: Target) {
        let reports = self.reporter.clone();
        let task = match (target.transport(), &self.quic) {
            (TransportKind::Tcp, _) => {
                tokio::spawn(dial(connection, tcp::dial(target, self.local.ip(), DIAL_TIMEOUT), reports))
            }
            (TransportKind::Quic, Some(quic)) => {
                quic.runtime.spawn(dial(connection, quic.dialer.clone().dial(target, DIAL_TIMEOUT), reports))
            }
            (TransportKind::Quic, None) => {
                let error = "this router is no gateway, so it has no links over QUIC".to_owned();
                return self.own.push_back(Input::DialFailed { connection, error });
            }
        };
        self.connections.insert(connection, Connection::Dialing { _task: Task(task) });
    }

    fn open(&mut self, connection: ConnectionId, new: NewConnection) {
        let NewConnection { reader, writer, quic, .. } = new;
        if let Some(quic) = &quic {
            quic.widen();
        }
        let reader = Task(tokio::spawn(read(connection, reader, self.reporter.clone())));
        let writer = Writer::Direct { half: writer, unreported: 0 };
        self.connections.insert(connection, Connection::Open { reader, writer, quic });
    }

    fn send(&mut self, connection: ConnectionId, bytes: Vec<u8>) {
        let Some(Connection::Open { writer, .. }) = self.connections.get_mut(&connection) else { return };
        match writer {
            Writer::Direct { half, unreported } => {
                let written = match half.write_now(&bytes) {
                    Ok(written) => written,
                    Err(error) => return self.fail(connection, reason(&error)),
                };
                *unreported += written;
                if written < bytes.len() {
                    self.queue(connection, bytes[written..].to_vec());
                } else if *unreported >= UNREPORTED {
                    *unreported = 0;
                    self.own.push_back(Input::Writable { connection, queued: 0 });
                }
            }
            Writer::Queued { queue, queued, .. } => {
                let length = bytes.len();
                if queued.fetch_add(length, Ordering::Relaxed) + length > QUEUE_BYTES
                    || queue.send(bytes).is_err()
                {
                    self.fail(connection, "the other side does not read: its queue is full".to_owned());
                }
            }
        }
    }

    /// There is no room for these bytes now: a task writes from now on, until it has caught up.
    fn queue(&mut self, connection: ConnectionId, bytes: Vec<u8>) {
        let Some(Connection::Open { reader, writer: Writer::Direct { half, .. }, quic }) =
            self.connections.remove(&connection)
        else {
            return;
        };
        let (queue, receiver) = mpsc::unbounded_channel(); // limited by its bytes, see `send`
        let queued = Arc::new(AtomicUsize::new(bytes.len()));
        let _ = queue.send(bytes);
        let writing = write(connection, half, receiver, Arc::clone(&queued), self.reporter.clone());
        let task = Task(tokio::spawn(writing));
        let writer = Writer::Queued { queue, queued, task };
        self.connections.insert(connection, Connection::Open { reader, writer, quic });
    }

    /// A writer has caught up: the transport writes again.
    fn drained(&mut self, connection: ConnectionId, half: WriteHalf, mut queue: UnboundedReceiver<Vec<u8>>) {
        let Some(Connection::Open { writer, .. }) = self.connections.get_mut(&connection) else {
            // Closed meanwhile, perhaps after more was queued.
            let writing = write(connection, half, queue, Arc::default(), self.reporter.clone());
            tokio::spawn(timeout(LINGER, writing));
            return;
        };
        *writer = Writer::Direct { half, unreported: 0 };
        while let Ok(bytes) = queue.try_recv() {
            self.send(connection, bytes);
        }
        let queued = self.queued(connection).unwrap_or(0);
        self.own.push_back(Input::Writable { connection, queued });
    }

    /// A hole in the stream would be worse than its end: both sides see the connection closed.
    fn fail(&mut self, connection: ConnectionId, error: String) {
        self.connections.remove(&connection);
        self.own.push_back(Input::Closed { connection, error: Some(error) });
    }

    /// Closes a connection after everything is written. It is still read for a moment: a kernel that closes a connection with
    /// unread bytes resets it, and the other side would lose our last words.
    fn close(&mut self, connection: ConnectionId) {
        let Some(Connection::Open { mut reader, writer, quic }) = self.connections.remove(&connection) else {
            return;
        };
        let token = Arc::clone(&self.closing);
        tokio::spawn(async move {
            let (_token, _quic) = (token, quic);
            let last = async {
                match writer {
                    Writer::Direct { half, .. } => half.finish().await,
                    Writer::Queued { queue, mut task, .. } => {
                        drop(queue);
                        let _ = (&mut task.0).await;
                    }
                }
                let _ = (&mut reader.0).await;
            };
            let _ = timeout(LINGER, last).await;
        });
    }
}

/// Reads until the end and reports everything.
async fn read(connection: ConnectionId, mut half: Box<dyn ReadHalf>, reports: Sender<Report>) {
    let error = loop {
        match poll_fn(|context| poll_bytes(&mut *half, context)).await {
            Ok(bytes) if bytes.is_empty() => break None,
            Ok(bytes) => _ = reports.send(Report::Input(Input::Received { connection, bytes })).await,
            Err(error) => break read_failure(&error),
        }
    };
    let _ = reports.send(Report::Input(Input::Closed { connection, error })).await;
}

/// Takes the bytes that have arrived; none at the end. The buffer is on the stack, so a connection at rest has none.
fn poll_bytes(half: &mut dyn ReadHalf, context: &mut Context<'_>) -> Poll<io::Result<Vec<u8>>> {
    let mut space = [MaybeUninit::uninit(); READ_SIZE];
    let mut buffer = ReadBuf::uninit(&mut space);
    ready!(Pin::new(half).poll_read(context, &mut buffer))?;
    Poll::Ready(Ok(buffer.filled().to_vec()))
}

/// Writes what is queued, then gives back the connection. Ends it if the transport has closed it meanwhile.
async fn write(
    connection: ConnectionId,
    mut half: WriteHalf,
    mut queue: UnboundedReceiver<Vec<u8>>,
    queued: Arc<AtomicUsize>,
    reports: Sender<Report>,
) {
    let mut unreported = 0;
    loop {
        let bytes = match queue.try_recv() {
            Ok(bytes) => bytes,
            Err(TryRecvError::Empty) => break,
            Err(TryRecvError::Disconnected) => return half.finish().await,
        };
        if let Err(error) = half.write_all(&bytes).await {
            let error = Some(reason(&error));
            let _ = reports.send(Report::Input(Input::Closed { connection, error })).await;
            return;
        }
        queued.fetch_sub(bytes.len(), Ordering::Relaxed);
        unreported += bytes.len();
        if unreported >= UNREPORTED {
            unreported = 0;
            if reports.send(Report::Written { connection }).await.is_err() {
                return;
            }
        }
    }
    let _ = reports.send(Report::Drained { connection, half, queue }).await;
}

/// Waits for the result of a dial, and reports it.
async fn dial(
    connection: ConnectionId,
    dialling: impl Future<Output = Result<NewConnection, String>>,
    reports: Sender<Report>,
) {
    let late = |_| Err(format!("no answer within {} s", DIAL_TIMEOUT.as_secs()));
    let report = match timeout(DIAL_TIMEOUT, dialling).await.unwrap_or_else(late) {
        Ok(new) => Report::Dialed { connection, new },
        Err(error) => Report::Input(Input::DialFailed { connection, error }),
    };
    let _ = reports.send(report).await;
}

#[cfg(test)]
mod tests;
