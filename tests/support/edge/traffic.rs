//! The servers, the probes that ask them, and the traffic that never stops.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result};

use super::world::{Client, VISITOR, Version};
use crate::traffic::{Background, POLL_TIMEOUT};
use crate::{Netns, deadline, dns};

/// The name under which a lookup is answered, and the address that the resolver knows.
pub(super) const RESOLVER: &str = "resolver";
pub(super) const KNOWN: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 99);
/// How long a probe waits. It is shorter than TCP's first retransmission.
const TIMEOUT: Duration = Duration::from_millis(900);
/// The time between two beacons of a container.
const BEACON_INTERVAL: Duration = Duration::from_millis(25);
/// The time between two datagrams of a steady client.
const STEADY_INTERVAL: Duration = Duration::from_millis(600);
/// Ends the thread of a connection whose client's FIN cannot arrive.
const IDLE_LIMIT: Duration = Duration::from_secs(900);
/// Beacons are DNS queries, which a Docker container's own command can send too.
pub(super) const BEACON_PORT: u16 = 5300;

/// The sockets from which a container sends beacons to the visitor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stream {
    /// A new one for each.
    NewSockets,
    /// The same for all, so that its conntrack entries never expire.
    OneSocket,
    /// That of its server, as a game's announcements use.
    ServersSocket,
}

const STREAMS: [Stream; 3] = [Stream::NewSockets, Stream::OneSocket, Stream::ServersSocket];

/// One attempt to get an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Probe {
    Tcp(SocketAddr),
    /// From a new socket.
    Udp(SocketAddr),
    /// From the visitor's socket that has sent there since the story began.
    Steady(SocketAddr),
    /// From the visitor's socket that was last used for this port at another entrance.
    Roaming(SocketAddr),
    /// Of a public name that was never asked before.
    Lookup(Ipv4Addr),
    /// Waits for the container's next beacon.
    Beacon(Stream, Version),
}

/// Who has answered, and whom it has seen.
#[derive(Clone, Debug)]
pub(super) struct Answer {
    pub(super) server: String,
    pub(super) client: Option<SocketAddr>,
}

impl Answer {
    fn read(text: &str) -> Option<Self> {
        let (server, client) = text.trim_end().split_once(' ')?;
        Some(Self {
            server: server.to_owned(),
            client: Some(client.parse().ok()?),
        })
    }
}

impl fmt::Display for Answer {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.server)?;
        let mut client = self.client.iter();
        client.try_for_each(|client| write!(formatter, " seeing {client}"))
    }
}

/// A datagram that has arrived.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Sighting {
    /// A container's beacon at the visitor.
    Beacon { container: String, source: IpAddr },
    /// The visitor's datagram at a container.
    Visit { container: String, source: IpAddr },
}

/// What all receivers have seen, by *epoch*: a time in which the same things are allowed.
#[derive(Debug, Default)]
pub(super) struct Watch {
    epoch: AtomicUsize,
    sightings: Mutex<BTreeMap<(usize, Sighting), usize>>,
    /// The source of the last beacon of each stream.
    latest: Mutex<BTreeMap<(String, Stream, Version), SocketAddr>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Watch {
    pub(super) fn epoch(&self) -> usize {
        self.epoch.load(Ordering::SeqCst)
    }

    pub(super) fn begin_epoch(&self) {
        self.epoch.fetch_add(1, Ordering::SeqCst);
    }

    /// Returns the number of datagrams of each epoch and kind since the last call.
    pub(super) fn take(&self) -> BTreeMap<(usize, Sighting), usize> {
        std::mem::take(&mut lock(&self.sightings))
    }

    fn record(&self, epoch: usize, sighting: Sighting) {
        *lock(&self.sightings).entry((epoch, sighting)).or_default() += 1;
    }

    /// Records a beacon, whose first label is `CONTAINER-STREAM-EPOCH` or `CONTAINER`.
    fn hear(&self, query: &[u8], source: SocketAddr) -> Option<()> {
        let label = query.get(13..13 + usize::from(*query.get(12)?))?;
        let mut words = str::from_utf8(label).ok()?.split('-');
        let container = words.next()?.to_owned();
        let mut numbers = words.flat_map(str::parse::<usize>);
        if let Some(stream) = numbers.next() {
            let key = (container.clone(), STREAMS[stream], Version::of(source.ip()));
            lock(&self.latest).insert(key, source);
        }
        let source = source.ip();
        let epoch = numbers.next().unwrap_or_else(|| self.epoch());
        self.record(epoch, Sighting::Beacon { container, source });
        Some(())
    }

    fn next_beacon(&self, container: &str, stream: Stream, version: Version) -> Option<Answer> {
        let key = (container.to_owned(), stream, version);
        lock(&self.latest).remove(&key);
        deadline::happens_within(TIMEOUT, || lock(&self.latest).contains_key(&key));
        let source = lock(&self.latest).remove(&key)?;
        Some(Answer {
            server: Client::Visitor.name().to_owned(),
            client: Some(source),
        })
    }
}

/// Calls `work` in a namespace until the result is dropped.
fn repeat(netns: &Netns, mut work: impl FnMut() + Send + 'static) -> Background<()> {
    Background::start(|stop| {
        netns.spawn(move || {
            while !stop.load(Ordering::Relaxed) {
                work();
            }
            Ok(())
        })
    })
}

/// Binds a socket for both IP versions in the calling thread's namespace.
fn bind(port: u16, timeout: Duration) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, port))?;
    socket.set_read_timeout(Some(timeout))?;
    // A socket whose neighbour does not answer would block once its buffer is full.
    socket.set_write_timeout(Some(BEACON_INTERVAL))?;
    Ok(socket)
}

fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// Threads that run in one namespace until this is dropped.
#[derive(Debug)]
pub(super) struct Station {
    pub(super) netns: Netns,
    threads: Vec<Background<()>>,
    /// The UDP socket of its server.
    socket: Option<Arc<UdpSocket>>,
}

impl Station {
    pub(super) fn new(netns: &Netns) -> Self {
        Self {
            netns: netns.clone(),
            threads: Vec::new(),
            socket: None,
        }
    }

    /// Answers each connection and datagram with this name and the client's address. Like most
    /// servers, it lets the kernel choose the source of a datagram. A connection then echoes.
    pub(super) fn serve(&mut self, name: &str, port: u16, watch: &Arc<Watch>) -> Result<()> {
        let (listener, socket) = self.netns.run(|| {
            let listener = TcpListener::bind((Ipv6Addr::UNSPECIFIED, port))?;
            Ok((listener, Arc::new(bind(port, POLL_TIMEOUT)?)))
        })?;
        listener.set_nonblocking(true)?;
        self.socket = Some(Arc::clone(&socket));

        let server = name.to_owned();
        self.threads.push(repeat(&self.netns, move || {
            let Ok((stream, client)) = listener.accept() else {
                return deadline::pause(POLL_TIMEOUT);
            };
            let greeting = format!("{server} {}\n", canonical(client));
            std::thread::spawn(move || {
                stream.set_read_timeout(Some(IDLE_LIMIT))?;
                (&stream).write_all(greeting.as_bytes())?;
                io::copy(&mut BufReader::new(&stream), &mut &stream)
            });
        }));

        let (server, watch) = (name.to_owned(), Arc::clone(watch));
        self.threads.push(repeat(&self.netns, move || {
            let mut request = [0; 32];
            let Ok((length, client)) = socket.recv_from(&mut request) else {
                return;
            };
            let seen = canonical(client);
            let _ = socket.send_to(format!("{server} {seen}").as_bytes(), client);
            // Only the steady clients send an epoch.
            if let Ok(epoch) = String::from_utf8_lossy(&request[..length]).parse() {
                let (container, source) = (server.clone(), seen.ip());
                watch.record(epoch, Sighting::Visit { container, source });
            }
        }));
        Ok(())
    }

    /// Sends beacons on each stream and by each IP version, in turn. Only a backend sends from its
    /// server's socket.
    pub(super) fn send_beacons(
        &mut self,
        name: &str,
        versions: &'static [Version],
        is_backend: bool,
        watch: &Arc<Watch>,
    ) -> Result<()> {
        let steady = self.netns.run(|| Ok(bind(0, TIMEOUT)?))?;
        let servers = self.socket.clone().filter(|_| is_backend);
        let (name, watch) = (name.to_owned(), Arc::clone(watch));
        let mut turn = 0;
        self.threads.push(repeat(&self.netns, move || {
            turn += 1;
            let stream = turn % STREAMS.len();
            let to = (VISITOR.get(versions[turn % versions.len()]), BEACON_PORT);
            let beacon = dns::query(&format!("{name}-{stream}-{}", watch.epoch()));
            let send = |socket: &UdpSocket| drop(socket.send_to(&beacon, to));
            match STREAMS[stream] {
                Stream::NewSockets => bind(0, TIMEOUT).iter().for_each(send),
                Stream::OneSocket => send(&steady),
                Stream::ServersSocket => servers.as_deref().into_iter().for_each(send),
            }
            deadline::pause(BEACON_INTERVAL);
        }));
        Ok(())
    }
}

/// The visitor's lasting UDP sockets, and the receiver of the beacons.
#[derive(Debug)]
pub(super) struct Prober {
    watch: Arc<Watch>,
    steady: Arc<BTreeMap<SocketAddr, UdpSocket>>,
    roaming: BTreeMap<(u16, Version), UdpSocket>,
    lookups: AtomicUsize,
    _threads: [Background<()>; 2],
}

impl Prober {
    /// Starts to send to these ports, whether they are open or not.
    pub(super) fn start(visitor: &Netns, ports: &[SocketAddr], watch: &Arc<Watch>) -> Result<Self> {
        let (mut steady, mut roaming) = (BTreeMap::new(), BTreeMap::new());
        let ear = visitor.run(|| {
            for to in ports {
                steady.insert(*to, bind(0, TIMEOUT)?);
                roaming.insert((to.port(), Version::of(to.ip())), bind(0, TIMEOUT)?);
            }
            Ok(bind(BEACON_PORT, POLL_TIMEOUT)?)
        })?;
        let steady = Arc::new(steady);

        let heard = Arc::clone(watch);
        let listener = repeat(visitor, move || {
            let mut query = [0; 512];
            if let Ok((length, source)) = ear.recv_from(&mut query) {
                heard.hear(&query[..length], canonical(source));
            }
        });
        let (sockets, clock) = (Arc::clone(&steady), Arc::clone(watch));
        let pause = STEADY_INTERVAL / u32::try_from(ports.len())?;
        let sender = repeat(visitor, move || {
            for (to, socket) in sockets.iter() {
                let epoch = clock.epoch().to_string();
                let _ = socket.send_to(epoch.as_bytes(), to);
                let _ = bind(0, TIMEOUT).and_then(|new| new.send_to(epoch.as_bytes(), to));
                deadline::pause(pause);
            }
        });
        Ok(Self {
            watch: Arc::clone(watch),
            steady,
            roaming,
            lookups: AtomicUsize::new(0),
            _threads: [listener, sender],
        })
    }

    /// Sends a probe from the calling thread's namespace, which is called `from`. Returns the
    /// answer, and the connection of a TCP probe.
    pub(super) fn send(
        &self,
        from: &str,
        probe: Probe,
    ) -> Result<(Option<Answer>, Option<TcpStream>)> {
        let answer = match probe {
            Probe::Tcp(to) => return Ok(connect(to).unzip()),
            Probe::Udp(to) => ask(&bind(0, TIMEOUT)?, to)?,
            Probe::Steady(to) => ask(self.steady.get(&to).context("no steady client")?, to)?,
            Probe::Roaming(to) => ask(&self.roaming[&(to.port(), Version::of(to.ip()))], to)?,
            Probe::Lookup(resolver) => self.look_up(resolver)?,
            Probe::Beacon(stream, version) => self.watch.next_beacon(from, stream, version),
        };
        Ok((answer, None))
    }

    fn look_up(&self, resolver: Ipv4Addr) -> Result<Option<Answer>> {
        let number = self.lookups.fetch_add(1, Ordering::Relaxed);
        let (socket, mut reply) = (bind(0, TIMEOUT)?, [0; 512]);
        let query = dns::query(&format!("n{number}.example.org"));
        let sent = socket.send_to(&query, (resolver, 53));
        let is_known = sent.and_then(|_| socket.recv(&mut reply)).is_ok()
            && reply.array_windows().any(|bytes| *bytes == KNOWN.octets());
        Ok(is_known.then(|| Answer {
            server: RESOLVER.to_owned(),
            client: None,
        }))
    }
}

fn connect(to: SocketAddr) -> Option<(Answer, TcpStream)> {
    let stream = TcpStream::connect_timeout(&to, TIMEOUT).ok()?;
    stream.set_read_timeout(Some(TIMEOUT)).ok()?;
    let mut greeting = String::new();
    BufReader::new(&stream).read_line(&mut greeting).ok()?;
    Some((Answer::read(&greeting)?, stream))
}

/// Asks once by UDP. Like most clients, it takes an answer only from the address that it has asked.
fn ask(socket: &UdpSocket, to: SocketAddr) -> Result<Option<Answer>> {
    let mut reply = [0; 100];
    socket.set_nonblocking(true)?;
    while socket.recv(&mut reply).is_ok() {}
    socket.set_nonblocking(false)?;
    let sent = socket.send_to(b"?", to);
    let received = sent.and_then(|_| socket.recv_from(&mut reply)).ok();
    let received = received.filter(|(_, source)| canonical(*source) == to);
    Ok(received.and_then(|(length, _)| Answer::read(&String::from_utf8_lossy(&reply[..length]))))
}
