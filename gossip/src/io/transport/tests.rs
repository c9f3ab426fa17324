//! Tests with real loopback sockets, for behaviour that the simulator does not model.

#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "a test looks for one output among all"
)]

mod quic;

use std::net::IpAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use std::time::Instant;

use super::*;
use crate::Mesh;
use crate::identity::{Entropy, Identity};
use crate::keyring::{ClusterKey, Keyring};
use crate::mesh::MeshConfig;
use crate::peer::{BootId, Incarnation};

/// The timeout of each wait. A transfer computes for seconds in an unoptimised build.
const LIMIT: Duration = Duration::from_secs(120);

#[expect(clippy::disallowed_methods, reason = "the I/O tests run in real time")]
fn now() -> Instant {
    Instant::now()
}

/// Prints a measured time. Only a timed run (`WEFT_TIMED=1`, see `docs/testing.md`) enforces its
/// limit.
fn assert_in_time(took: Duration, limit: Duration) {
    println!("it took {took:?}; the limit is {limit:?}");
    let is_timed = std::env::var_os("WEFT_TIMED").is_some_and(|value| !value.is_empty());
    assert!(took < limit || !is_timed, "it took {took:?}");
}

/// A mesh with its transport.
struct Router {
    mesh: Mesh,
    transport: Transport,
    reports: Vec<Output>,
}

impl Router {
    async fn start(who: u8, keyring: Keyring, targets: &[SocketAddr]) -> Self {
        Self::start_at("127.0.0.1:0".parse().unwrap(), who, keyring, targets).await
    }

    async fn start_at(
        listen: SocketAddr,
        who: u8,
        keyring: Keyring,
        targets: &[SocketAddr],
    ) -> Self {
        let transport = Transport::bind(listen).await.unwrap();
        Self::with(
            transport,
            who,
            keyring,
            targets.iter().copied().map(Target::tcp).collect(),
        )
    }

    fn with(transport: Transport, who: u8, keyring: Keyring, targets: Vec<Target>) -> Self {
        let gateway = transport.quic_addr().map(|address| address.port());
        let config = MeshConfig {
            identity: Identity::from_secret([who; 32]),
            cluster_id: None,
            incarnation: Incarnation(1),
            boot: BootId(who.into()),
            nickname: format!("host{who}"),
            site: if gateway.is_none() {
                "default".into()
            } else {
                format!("site{who}")
            },
            keyring,
            unix_time: Duration::ZERO,
            membership: crate::SavedMembership::default(),
            addresses: Vec::new(),
            listen_port: transport.local_addr().port(),
            gateway,
            discovery: true,
            targets,
            cluster_entries: crate::EntryBatch::default(),
            known_addresses: Vec::new(),
            directory: Vec::new(),
        };
        let mesh = Mesh::new(config, Entropy::seeded(who.into()), now());
        let mut router = Self {
            mesh,
            transport,
            reports: Vec::new(),
        };
        router.drain();
        router
    }

    fn address(&self) -> SocketAddr {
        self.transport.local_addr()
    }

    fn drain(&mut self) {
        while let Some(output) = self.mesh.poll_output() {
            self.reports.extend(self.transport.execute(output));
        }
    }

    /// Serves one event or timer.
    async fn step(&mut self) {
        let wait = self
            .mesh
            .poll_timeout()
            .map_or(LIMIT, |due| due.saturating_duration_since(now()));
        match timeout(wait, self.transport.next()).await {
            Ok(TransportEvent::Input(input)) => self.mesh.handle_input(input, now()),
            Ok(TransportEvent::Accepted { connected, token }) => {
                if let Some(connection) = self.mesh.accept(connected, now()) {
                    self.transport.adopt(token, connection);
                }
            }
            Err(_) => self.mesh.handle_timeout(now()),
        }
        self.drain();
    }

    fn reaches(&self, peer: crate::PeerName) -> bool {
        self.mesh.reaches(peer)
    }

    fn established(&self) -> usize {
        self.mesh
            .records()
            .filter(|record| self.mesh.has_session(record.name))
            .count()
    }
}

/// Drives all routers until the condition holds.
async fn until(routers: &mut [Router], holds: impl Fn(&[Router]) -> bool) {
    let run = async {
        while !holds(routers) {
            let steps = routers.iter_mut().map(|router| Box::pin(router.step()));
            any(steps.collect()).await;
        }
    };
    timeout(LIMIT, run)
        .await
        .expect("it holds within the limit");
}

/// Waits for the first future to complete. The futures must be cancel safe.
async fn any<F: Future + Unpin>(mut futures: Vec<F>) {
    poll_fn(|context| {
        let ready = |future: &mut F| Pin::new(future).poll(context).is_ready();
        if futures.iter_mut().any(ready) {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    })
    .await;
}

struct Filler(Vec<u8>);

impl crate::schema::Schema for Filler {
    type Wire = Vec<u8>;

    fn to_wire(&self) -> Vec<u8> {
        self.0.clone()
    }

    fn from_wire(wire: Vec<u8>) -> Result<Self, crate::schema::Unreadable> {
        Ok(Self(wire))
    }
}

impl crate::RecordEntry for Filler {
    const KIND: u16 = 1;
    const LARGE: bool = true;
    type Id = ();
}

/// Publishes a cluster entry of this length at one router, and waits until another has it.
async fn talk(routers: &mut [Router], from: usize, to: usize, length: usize) {
    let entry = crate::ClusterEntry::new(&(), Some(&Filler(vec![7; length])));
    routers[from]
        .mesh
        .set_cluster_entry(entry.clone(), now())
        .unwrap();
    routers[from].drain();
    until(routers, |all| {
        all[to].mesh.cluster_entries().is_in_effect(&entry)
    })
    .await;
}

#[tokio::test(flavor = "current_thread")]
async fn three_routers_on_the_loopback_become_a_mesh_and_talk() {
    let keyring = Keyring::new(ClusterKey::Secret([9; 32]));
    let first = Router::start(1, keyring, &[]).await;
    let contact = [first.address()];
    let mut routers = vec![
        first,
        Router::start(2, keyring, &contact).await,
        Router::start(3, keyring, &contact).await,
    ];
    until(&mut routers, |all| {
        all.iter().all(|router| router.established() == 2)
    })
    .await;
    talk(&mut routers, 1, 2, 3_000_000).await;
    let local = routers[1].reports.iter().find_map(|output| match output {
        Output::Established {
            connected,
            outbound: true,
            ..
        } => connected
            .local
            .map(|local| (local.ip(), connected.remote.ip())),
        _ => None,
    });
    let loopback = IpAddr::from([127, 0, 0, 1]);
    assert_eq!(
        local,
        Some((loopback, loopback)),
        "the underlay address of a session is known"
    );
}

#[tokio::test(flavor = "current_thread")]
async fn a_caller_that_never_waits_receives_from_all_connections() {
    const CONNECTIONS: u64 = 200;
    let listen = "127.0.0.1:0".parse().unwrap();
    let mut transport = Transport::bind(listen).await.unwrap();
    let mut clients = Vec::new();
    for number in 0..CONNECTIONS {
        clients.push(std::net::TcpStream::connect(transport.local_addr()).unwrap());
        let TransportEvent::Accepted { token, .. } = transport.next().await else {
            panic!("no client has sent anything");
        };
        transport.adopt(token, ConnectionId(number));
    }
    assert!(transport.poll_sockets().await.is_none());

    for client in &mut clients {
        io::Write::write_all(client, b"pong").unwrap();
    }
    assert!(transport.try_next().is_none(), "no reader has run");
    let end = now() + LIMIT;
    let mut received = 0;
    while received < CONNECTIONS {
        assert!(now() < end, "only {received} connections were read");
        if let Some(TransportEvent::Input(Input::Received { .. })) = transport.poll_sockets().await
        {
            received += 1;
        }
    }
}

#[tokio::test(flavor = "current_thread")]
async fn a_router_that_ends_is_lost_within_a_quarter_of_a_second() {
    let keyring = Keyring::OPEN;
    let first = Router::start(1, keyring, &[]).await;
    let contact = [first.address()];
    let mut routers = vec![
        first,
        Router::start(2, keyring, &contact).await,
        Router::start(3, keyring, &contact).await,
    ];
    until(&mut routers, |all| {
        all.iter().all(|router| router.established() == 2)
    })
    .await;
    let gone = routers.pop().map(|router| router.mesh.name()).unwrap();
    let start = now();
    until(&mut routers, |all| {
        all.iter().all(|router| !router.reaches(gone))
    })
    .await;
    assert_in_time(start.elapsed(), Duration::from_millis(250));
}

#[tokio::test(flavor = "current_thread")]
async fn a_leaving_router_notifies_all_peers_before_it_exits() {
    let keyring = Keyring::OPEN;
    let first = Router::start(1, keyring, &[]).await;
    let contact = [first.address()];
    let mut routers = vec![
        first,
        Router::start(2, keyring, &contact).await,
        Router::start(3, keyring, &contact).await,
    ];
    until(&mut routers, |all| {
        all.iter().all(|router| router.established() == 2)
    })
    .await;
    let mut leaving = routers.pop().unwrap();
    leaving.mesh.leave(None, now());
    leaving.drain();
    timeout(LIMIT, leaving.transport.flush())
        .await
        .expect("the connections end");
    drop(leaving);
    until(&mut routers, |all| {
        all.iter().all(|router| router.mesh.records().count() == 1)
    })
    .await;
    assert!(
        routers
            .iter()
            .all(|router| router.mesh.connections().count() == 1),
        "no peer dials it"
    );
}

#[tokio::test(flavor = "current_thread")]
async fn a_peer_that_does_not_read_neither_blocks_us_nor_fills_the_memory() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut transport = Transport::bind("127.0.0.1:0".parse().unwrap())
        .await
        .unwrap();
    let connection = ConnectionId(1);
    transport.execute(Output::Dial {
        mode: DialMode::Handshake,
        connection,
        target: Target::tcp(listener.local_addr().unwrap()),
    });
    let (_silent, _) = listener.accept().await.unwrap();
    assert!(matches!(
        transport.next().await,
        TransportEvent::Input(Input::Dialed { .. })
    ));
    for _ in 0..200 {
        transport.execute(Output::Send {
            connection,
            bytes: vec![0; 1 << 20],
        });
    }
    let closed = async {
        loop {
            if let TransportEvent::Input(Input::Closed { error, .. }) = transport.next().await {
                return error;
            }
        }
    };
    let error = timeout(LIMIT, closed)
        .await
        .expect("it is closed")
        .expect("with a reason");
    assert!(error.contains("queue"), "{error}");
}

#[tokio::test(flavor = "current_thread")]
async fn what_was_sent_before_a_close_still_arrives() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut transport = Transport::bind("127.0.0.1:0".parse().unwrap())
        .await
        .unwrap();
    let connection = ConnectionId(1);
    transport.execute(Output::Dial {
        mode: DialMode::Handshake,
        connection,
        target: Target::tcp(listener.local_addr().unwrap()),
    });
    let (mut far, _) = listener.accept().await.unwrap();
    assert!(matches!(
        transport.next().await,
        TransportEvent::Input(Input::Dialed { .. })
    ));
    transport.execute(Output::Send {
        connection,
        bytes: b"the last ".to_vec(),
    });
    transport.execute(Output::Send {
        connection,
        bytes: b"words".to_vec(),
    });
    transport.execute(Output::Close { connection });
    let mut words = String::new();
    timeout(LIMIT, far.read_to_string(&mut words))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(words, "the last words");
}

#[tokio::test(flavor = "current_thread")]
async fn a_failed_dial_reports_the_reason() {
    let mut transport = Transport::bind("127.0.0.1:0".parse().unwrap())
        .await
        .unwrap();
    let free = std::net::TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap();
    for (number, target) in [Target::tcp(free), "no-such-host.invalid:1".parse().unwrap()]
        .into_iter()
        .enumerate()
    {
        let connection = ConnectionId(number as u64);
        transport.execute(Output::Dial {
            mode: DialMode::Handshake,
            connection,
            target,
        });
        let event = timeout(LIMIT, transport.next()).await.unwrap();
        let TransportEvent::Input(Input::DialFailed {
            connection: failed,
            error,
        }) = event
        else {
            panic!("{event:?}")
        };
        assert_eq!(failed, connection);
        assert_eq!(
            matches!(error, ConnectionError::Unresolved(_)),
            number == 1,
            "{error}"
        );
    }
}

#[tokio::test(flavor = "current_thread")]
async fn idle_or_garbage_connections_do_not_lock_out_a_peer() {
    let keyring = Keyring::OPEN;
    // The real peer dials from 127.0.0.2, a different source address than these clients.
    let first = Router::start(1, keyring, &[]).await;
    let contact = first.address();
    let mut strangers = Vec::new();
    for number in 0..60 {
        let mut stranger = TcpStream::connect(contact).await.unwrap();
        if number % 3 == 0 {
            stranger.write_all(b"GET / HTTP/1.0\r\n\r\n").await.unwrap();
        } else if number % 3 == 1 {
            stranger.write_all(b"WEFT").await.unwrap();
        }
        strangers.push(stranger);
    }
    let second = Router::start_at("127.0.0.2:0".parse().unwrap(), 2, keyring, &[contact]).await;
    let mut routers = vec![first, second];
    let start = now();
    until(&mut routers, |all| {
        all.iter().all(|router| router.established() == 1)
    })
    .await;
    assert_in_time(start.elapsed(), Duration::from_secs(2));
    assert!(routers[0].mesh.counters().half_open_refused > 0);
    let remote = routers[0].reports.iter().find_map(|output| {
        if let Output::Established { connected, .. } = output {
            Some(connected.remote.ip())
        } else {
            None
        }
    });
    assert_eq!(
        remote,
        Some(IpAddr::from([127, 0, 0, 2])),
        "a dial leaves from the address we listen on"
    );
}
