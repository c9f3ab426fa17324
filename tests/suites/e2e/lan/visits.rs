//! A server that replies with its name and the client's address, and a client that connects to it
//! repeatedly.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use weft_tests::traffic::{Background, POLL_TIMEOUT};
use weft_tests::{Netns, deadline};

/// The port of the server, for TCP and UDP.
pub(crate) const PORT: u16 = 8443;
/// The client's timeout, which is shorter than TCP's first SYN retransmission.
const TIMEOUT: Duration = Duration::from_millis(900);
const INTERVAL: Duration = Duration::from_millis(10);

/// Answers until it is dropped.
pub(crate) struct Greeter(
    #[expect(dead_code, reason = "the threads end with it")] [Background<()>; 2],
);

/// The server's reply.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Greeting {
    pub(crate) server: String,
    pub(super) client: IpAddr,
}

impl Greeter {
    pub(crate) fn start(netns: &Netns, name: &str) -> Result<Self> {
        Self::start_on(netns, name, PORT)
    }

    pub(super) fn start_on(netns: &Netns, name: &str, port: u16) -> Result<Self> {
        let everywhere = (Ipv6Addr::UNSPECIFIED, port);
        let (listener, socket) =
            netns.run(|| Ok((TcpListener::bind(everywhere)?, UdpSocket::bind(everywhere)?)))?;
        listener.set_nonblocking(true)?;
        socket.set_read_timeout(Some(POLL_TIMEOUT))?;
        let words = |name: String| {
            move |client: SocketAddr| format!("{name} {}", client.ip().to_canonical())
        };
        let (by_tcp, by_udp) = (words(name.to_owned()), words(name.to_owned()));
        let tcp = repeat(netns, move || match listener.accept() {
            Ok((mut stream, client)) => drop(stream.write_all(by_tcp(client).as_bytes())),
            Err(_) => deadline::pause(INTERVAL),
        });
        let udp = repeat(netns, move || {
            drop(
                socket
                    .recv_from(&mut [0])
                    .map(|(_, client)| socket.send_to(by_udp(client).as_bytes(), client)),
            )
        });
        Ok(Self([tcp, udp]))
    }
}

fn repeat(netns: &Netns, work: impl Fn() + Send + 'static) -> Background<()> {
    Background::start(|stop| {
        netns.spawn(move || {
            while !stop.load(Ordering::Relaxed) {
                work();
            }
            Ok(())
        })
    })
}

fn read(text: &str) -> io::Result<Greeting> {
    let greeting = text.split_once(' ').and_then(|(server, client)| {
        Some(Greeting {
            server: server.to_owned(),
            client: client.parse().ok()?,
        })
    });
    greeting.ok_or_else(|| ErrorKind::InvalidData.into())
}

fn connect(to: SocketAddr) -> io::Result<Greeting> {
    let (mut stream, mut text) = (TcpStream::connect_timeout(&to, TIMEOUT)?, String::new());
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.read_to_string(&mut text)?;
    read(&text)
}

/// Connects once.
pub(crate) fn visit(from: &Netns, to: impl Into<SocketAddr>) -> Result<io::Result<Greeting>> {
    let to = to.into();
    from.run(|| Ok(connect(to)))
}

/// Connects until the server says what is expected.
pub(super) fn wait_greeting(
    from: &Netns,
    to: impl Into<SocketAddr>,
    is_expected: impl Fn(&Greeting) -> bool,
) -> Result<Greeting> {
    let (to, mut last) = (to.into(), None);
    let found = deadline::until(&format!("{to} answers"), super::SOON, || {
        Ok(last
            .insert(visit(from, to)?)
            .as_ref()
            .ok()
            .filter(|said| is_expected(said))
            .cloned())
    });
    Ok(found
        .with_context(|| format!("the last answer was {last:?}"))?
        .0)
}

/// Asks once by UDP, from this port or from any.
pub(super) fn ask(
    from: &Netns,
    port: u16,
    to: impl Into<SocketAddr>,
) -> Result<io::Result<Greeting>> {
    let to = to.into();
    let any = if to.is_ipv4() {
        IpAddr::from(Ipv4Addr::UNSPECIFIED)
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let (socket, mut buffer) = (from.run(|| Ok(UdpSocket::bind((any, port))?))?, [0; 100]);
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.connect(to)?;
    let length = socket.send(&[0]).and_then(|_| socket.recv(&mut buffer));
    Ok(length.and_then(|length| read(&String::from_utf8_lossy(&buffer[..length]))))
}

/// Connects every 10 ms, without waiting for the connection before.
pub(super) struct Visitor(Background<Visits>);

/// When each connection ended, and how.
pub(super) struct Visits(pub(super) Vec<(Instant, io::Result<Greeting>)>);

impl Visitor {
    pub(super) fn start(from: &Netns, to: impl Into<SocketAddr>) -> Self {
        let to = to.into();
        Self(Background::start(|stop| {
            from.spawn(move || {
                let mut threads = Vec::new();
                while !stop.load(Ordering::Relaxed) {
                    threads.push(std::thread::spawn(move || (connect(to), deadline::now())));
                    deadline::pause(INTERVAL);
                }
                let mut visits: Vec<_> = threads
                    .into_iter()
                    .filter_map(|thread| thread.join().ok())
                    .map(|(result, at)| (at, result))
                    .collect();
                visits.sort_by_key(|(at, _)| *at);
                Ok(Visits(visits))
            })
        }))
    }

    pub(super) fn finish(self) -> Result<Visits> {
        self.0.finish()
    }
}

impl Visits {
    pub(super) fn answers(&self) -> impl Iterator<Item = (Instant, &Greeting)> {
        self.0
            .iter()
            .filter_map(|(at, result)| Some((*at, result.as_ref().ok()?)))
    }

    /// The longest time without an answer, up to `end`.
    pub(super) fn longest_silence(&self, end: Instant) -> Duration {
        let times: Vec<Instant> = self.answers().map(|(at, _)| at).chain([end]).collect();
        times
            .windows(2)
            .map(|pair| pair[1].saturating_duration_since(pair[0]))
            .max()
            .unwrap_or(Duration::MAX)
    }

    pub(super) fn refused(&self) -> usize {
        self.0
            .iter()
            .filter(|(_, result)| {
                result
                    .as_ref()
                    .is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
            })
            .count()
    }
}
