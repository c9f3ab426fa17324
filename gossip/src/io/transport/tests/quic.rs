//! Tests of gateways on loopback: sessions over QUIC, and rejection of attackers.

use tokio::net::UdpSocket;

use super::*;
use crate::io::is_quic;

const LOOPBACK: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

async fn gateway_transport(ip: IpAddr) -> Transport {
    let mut transport = Transport::bind(SocketAddr::new(ip, 0)).await.unwrap();
    let socket = std::net::UdpSocket::bind((ip, 0)).unwrap();
    let no_spare_port = Arc::new(|_, _| Err(io::ErrorKind::Unsupported.into()));
    let identity = Identity::from_secret([1; 32]);
    let inbox = transport
        .start_quic(&identity, vec![socket.try_clone().unwrap()], no_spare_port)
        .unwrap();
    let socket = UdpSocket::from_std(socket).unwrap();
    tokio::spawn(async move {
        let mut buffer = [0; 2000];
        while let Ok((length, from)) = socket.recv_from(&mut buffer).await {
            if is_quic(&buffer[..length]) {
                inbox.deliver(from, Some(ip), &buffer[..length]);
            }
        }
    });
    transport
}

impl Router {
    async fn gateway(who: u8, keyring: Keyring, targets: &[SocketAddr]) -> Self {
        let targets = targets.iter().copied().map(Target::quic).collect();
        Self::with(gateway_transport(LOOPBACK).await, who, keyring, targets)
    }

    fn quic(&self) -> SocketAddr {
        self.transport.quic_addr().unwrap()
    }
}

/// Two gateways with a session; the second has dialled the first.
async fn joined() -> Vec<Router> {
    let keyring = Keyring::new(ClusterKey::Secret([9; 32]));
    let first = Router::gateway(1, keyring, &[]).await;
    let contact = [first.quic()];
    let mut routers = vec![first, Router::gateway(2, keyring, &contact).await];
    until(&mut routers, |all| {
        all.iter().all(|router| router.established() == 1)
    })
    .await;
    routers
}

#[tokio::test(flavor = "current_thread")]
async fn two_gateways_have_a_session_over_quic_and_talk() {
    let mut routers = joined().await;
    // Each entry exceeds the flow-control window.
    talk(&mut routers, 1, 0, 1_200_000).await;
    talk(&mut routers, 0, 1, 1_200_001).await;
    for router in &routers {
        let view = router.mesh.connections().next().unwrap();
        assert_eq!(view.transport, TransportKind::Quic);
        let ends = router.reports.iter().find_map(|output| match output {
            Output::Established { connected, .. } => {
                Some((connected.local.unwrap().ip(), connected.remote.ip()))
            }
            _ => None,
        });
        assert_eq!(
            ends,
            Some((LOOPBACK, LOOPBACK)),
            "both addresses of a session are known"
        );
    }
}

#[tokio::test(flavor = "current_thread")]
async fn a_gateway_that_ends_is_lost_at_once() {
    let mut routers = joined().await;
    let gone = routers.pop().map(|router| router.mesh.name()).unwrap();
    let start = now();
    until(&mut routers, |all| !all[0].mesh.has_session(gone)).await;
    assert_in_time(start.elapsed(), Duration::from_millis(250));
}

#[tokio::test(flavor = "current_thread")]
async fn another_secret_is_refused_and_the_dialler_learns_why() {
    let first = Router::gateway(1, Keyring::new(ClusterKey::Secret([9; 32])), &[]).await;
    let contact = [first.quic()];
    let mut routers = vec![
        first,
        Router::gateway(2, Keyring::new(ClusterKey::Secret([8; 32])), &contact).await,
    ];
    let error = |router: &Router| router.mesh.connections().find_map(|view| view.error);
    until(&mut routers, |all| error(&all[1]).is_some()).await;
    let error = error(&routers[1]).unwrap();
    assert_eq!(
        error,
        ConnectionError::Secret,
        "the peer's last message was lost"
    );
    assert!(routers[0].mesh.counters().secret_mismatches > 0);
}

/// Dials `to`. Returns the connection ID at `from`, and the token with which `to` can adopt the
/// connection.
async fn connect(from: &mut Transport, to: &mut Transport) -> (ConnectionId, AcceptToken) {
    let near = ConnectionId(1);
    from.execute(Output::Dial {
        mode: DialMode::Handshake,
        connection: near,
        target: Target::quic(to.quic_addr().unwrap()),
    });
    let event = from.next().await;
    assert!(
        matches!(event, TransportEvent::Input(Input::Dialed { .. })),
        "{event:?}"
    );
    from.execute(Output::Send {
        connection: near,
        bytes: b"hello".to_vec(),
    });
    let TransportEvent::Accepted { token, .. } = to.next().await else {
        panic!("it is accepted")
    };
    (near, token)
}

#[tokio::test(flavor = "current_thread")]
async fn what_was_sent_before_a_close_still_arrives() {
    let (mut one, mut two) = (
        gateway_transport(LOOPBACK).await,
        gateway_transport(LOOPBACK).await,
    );
    let (near, token) = timeout(LIMIT, connect(&mut one, &mut two)).await.unwrap();
    let length = 30_000; // exceeds the initial flow-control window, which forces a writer task
    one.execute(Output::Send {
        connection: near,
        bytes: vec![1; length],
    });
    one.execute(Output::Send {
        connection: near,
        bytes: b"last words".to_vec(),
    });
    one.execute(Output::Close { connection: near });
    two.adopt(token, ConnectionId(2));
    let mut heard = Vec::new();
    let end = async {
        loop {
            match two.next().await {
                TransportEvent::Input(Input::Received { bytes, .. }) => heard.extend(bytes),
                TransportEvent::Input(Input::Closed { error, .. }) => return error,
                other => panic!("{other:?}"),
            }
        }
    };
    assert_eq!(timeout(LIMIT, end).await.unwrap(), None);
    assert!(heard.ends_with(b"last words"));
    assert_eq!(heard.len(), b"hello".len() + length + b"last words".len());
}

/// A NAT in front of `server`. Each message on the returned channel makes it rebind to a new source
/// port.
async fn nat(server: SocketAddr) -> (SocketAddr, Sender<()>) {
    let bind = || UdpSocket::bind((LOOPBACK, 0));
    let (inside, mut outside) = (bind().await.unwrap(), bind().await.unwrap());
    let address = inside.local_addr().unwrap();
    let (forget, mut forgets) = mpsc::channel(1);
    tokio::spawn(async move {
        let (mut out, mut back, mut client) = (vec![0; 65_536], vec![0; 65_536], None);
        loop {
            tokio::select! {
                Ok((length, from)) = inside.recv_from(&mut out) => {
                    client = Some(from);
                    let _ = outside.send_to(&out[..length], server).await;
                }
                Ok((length, _)) = outside.recv_from(&mut back) => {
                    let _ = inside.send_to(&back[..length], client.unwrap()).await;
                }
                forgotten = forgets.recv() => match forgotten {
                    Some(()) => outside = bind().await.unwrap(),
                    None => return,
                },
            }
        }
    });
    (address, forget)
}

#[tokio::test(flavor = "current_thread")]
async fn a_client_whose_source_port_changes_keeps_its_session() {
    let keyring = Keyring::OPEN;
    let first = Router::gateway(1, keyring, &[]).await;
    let (contact, forget) = nat(first.quic()).await;
    let mut routers = vec![first, Router::gateway(2, keyring, &[contact]).await];
    until(&mut routers, |all| {
        all.iter().all(|router| router.established() == 1)
    })
    .await;
    let shown = |router: &Router| router.mesh.connections().next().unwrap().address;
    let before = shown(&routers[0]);
    forget.send(()).await.unwrap();
    talk(&mut routers, 1, 0, 1_000).await;
    talk(&mut routers, 0, 1, 1_000).await;
    until(&mut routers, |all| shown(&all[0]) != before).await;
    let counters = routers.iter().map(|router| *router.mesh.counters());
    assert!(
        counters
            .clone()
            .all(|counters| (counters.sessions, counters.sessions_lost) == (1, 0))
    );
}

/// Accepts one connection, dials `to`, and forwards the bytes in both directions.
async fn man_in_the_middle(mut transport: Transport, to: SocketAddr) {
    let (inbound, outbound) = (ConnectionId(1), ConnectionId(2));
    let mut early = Vec::new();
    let mut connected = false;
    loop {
        match transport.next().await {
            TransportEvent::Accepted { token, .. } => {
                transport.adopt(token, inbound);
                transport.execute(Output::Dial {
                    mode: DialMode::Handshake,
                    connection: outbound,
                    target: Target::quic(to),
                });
            }
            TransportEvent::Input(Input::Dialed { connection, .. }) => {
                connected = true;
                transport.execute(Output::Send {
                    connection,
                    bytes: std::mem::take(&mut early),
                });
            }
            TransportEvent::Input(Input::Received { connection, bytes })
                if connection == outbound =>
            {
                transport.execute(Output::Send {
                    connection: inbound,
                    bytes,
                });
            }
            TransportEvent::Input(Input::Received { bytes, .. }) if connected => {
                transport.execute(Output::Send {
                    connection: outbound,
                    bytes,
                });
            }
            TransportEvent::Input(Input::Received { bytes, .. }) => early.extend(bytes),
            TransportEvent::Input(_) => {}
        }
    }
}

#[tokio::test(flavor = "current_thread")]
async fn channel_binding_defeats_a_tls_man_in_the_middle() {
    let keyring = Keyring::new(ClusterKey::Secret([9; 32]));
    let first = Router::gateway(1, keyring, &[]).await;
    let middle = gateway_transport(LOOPBACK).await;
    let contact = [middle.quic_addr().unwrap()];
    tokio::spawn(man_in_the_middle(middle, first.quic()));
    let mut routers = vec![first, Router::gateway(2, keyring, &contact).await];
    until(&mut routers, |all| {
        all[0].mesh.counters().secret_mismatches > 0
    })
    .await;
    assert!(
        routers
            .iter()
            .all(|router| router.mesh.counters().sessions == 0)
    );
}

#[tokio::test(flavor = "current_thread")]
async fn idle_connections_do_not_lock_out_a_gateway() {
    let keyring = Keyring::OPEN;
    let first = Router::gateway(1, keyring, &[]).await;
    let contact = first.quic();
    let mut strangers = gateway_transport(LOOPBACK).await;
    // Nothing is sent, so the streams never begin.
    let dial = |number| Output::Dial {
        mode: DialMode::Handshake,
        connection: ConnectionId(number),
        target: Target::quic(contact),
    };
    // One at a time: on a busy machine, simultaneous handshakes would all exceed the dial timeout.
    for number in 0..32 {
        strangers.execute(dial(number));
        while !matches!(
            timeout(LIMIT, strangers.next())
                .await
                .expect("the dial succeeds"),
            TransportEvent::Input(Input::Dialed { .. })
        ) {}
    }
    for number in 32..100 {
        strangers.execute(dial(number));
    }
    let second = gateway_transport("127.0.0.2".parse().unwrap()).await;
    let mut routers = vec![
        first,
        Router::with(second, 2, keyring, vec![Target::quic(contact)]),
    ];
    let start = now();
    until(&mut routers, |all| {
        all.iter().all(|router| router.established() == 1)
    })
    .await;
    assert_in_time(start.elapsed(), Duration::from_secs(2));
}

#[tokio::test(flavor = "current_thread")]
async fn only_gateways_dial_over_quic() {
    let mut transport = Transport::bind(SocketAddr::new(LOOPBACK, 0)).await.unwrap();
    let connection = ConnectionId(1);
    transport.execute(Output::Dial {
        mode: DialMode::Handshake,
        connection,
        target: "quic://far".parse().unwrap(),
    });
    let TransportEvent::Input(Input::DialFailed { error, .. }) = transport.next().await else {
        panic!("it fails")
    };
    assert_eq!(error, ConnectionError::NotGateway);
}

#[tokio::test(flavor = "current_thread")]
async fn a_handshake_waits_for_the_answer_to_its_probe_and_fails_with_its_own_error() {
    let mut transport = gateway_transport(LOOPBACK).await;
    let far = UdpSocket::bind((LOOPBACK, 0)).await.unwrap();
    transport.execute(Output::Dial {
        connection: ConnectionId(1),
        target: Target::quic(far.local_addr().unwrap()),
        mode: DialMode::ProbeWithoutSparePort,
    });
    let mut buffer = [0; 1500];
    let (length, from) = far.recv_from(&mut buffer).await.unwrap();
    assert_eq!(length, 13);
    buffer[0] |= 1; // Makes it a reply.
    far.send_to(&buffer[..length], from).await.unwrap();

    let TransportEvent::Input(Input::DialFailed { error, .. }) = transport.next().await else {
        panic!("the dial fails")
    };
    assert_eq!(error, ConnectionError::OnlyProbesPass);
}
