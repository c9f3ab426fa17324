//! Forwarding to resolvers on the loopback interface.

use tokio::net::TcpListener;
use tokio::time::sleep;

use super::*;

/// The third byte of a message: the bits QR, TC and RD.
const QUERY: u8 = 0x01;
const COMPLETE: u8 = 0x81;
const TRUNCATED: u8 = 0x83;

/// Builds a message about the name `a` with this many A records.
fn message(flags: u8, records: u8) -> Vec<u8> {
    let mut message = vec![
        0, 7, flags, 0x80, 0, 1, 0, records, 0, 0, 0, 0, 1, b'a', 0, 0, 1, 0, 1,
    ];
    message.extend(
        (0..records).flat_map(|last| [0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 9, 0, 4, 192, 0, 2, last]),
    );
    message
}

async fn respond(resolver: &UdpSocket, flags: u8) {
    let received = timeout(Duration::from_secs(30), resolver.recv_from(&mut [0; 512])).await;
    let (_, client) = received.expect("a query arrives").unwrap();
    resolver.send_to(&message(flags, 0), client).await.unwrap();
}

#[tokio::test]
async fn a_silent_resolver_recovers_by_a_response_that_comes_after_the_lookup() {
    let (first, second) = tokio::try_join!(
        UdpSocket::bind("127.0.0.1:0"),
        UdpSocket::bind("127.0.0.1:0")
    )
    .unwrap();
    let resolvers = [&first, &second].map(|socket| socket.local_addr().unwrap());
    let (forwarder, query) = (Arc::<Forwarder>::default(), message(QUERY, 0));
    forwarder.silent().insert(resolvers[0]);
    let (response, ()) = tokio::join!(
        forwarder.ask(&resolvers, &query, Transport::Udp),
        respond(&second, COMPLETE)
    );
    assert!(response.is_some() && forwarder.silent().len() == 1);
    respond(&first, COMPLETE).await;
    while forwarder.lingering.available_permits() < MAX_LINGERING {
        sleep(Duration::from_millis(1)).await;
    }
    assert!(forwarder.silent().is_empty());
}

#[tokio::test]
async fn an_empty_truncated_response_is_refilled_over_tcp() {
    let tcp = TcpListener::bind("127.0.53.1:0").await.unwrap();
    let resolver = tcp.local_addr().unwrap();
    let udp = UdpSocket::bind(resolver).await.unwrap();
    tokio::spawn(async move {
        respond(&udp, TRUNCATED).await;
        let (mut stream, _) = tcp.accept().await.unwrap();
        read(&mut stream).await.unwrap();
        write(&mut stream, &message(COMPLETE, 100)).await.unwrap();
    });
    assert_eq!(
        exchange(resolver, &message(QUERY, 0), Transport::Udp)
            .await
            .unwrap(),
        message(TRUNCATED, 30)
    );
}

#[tokio::test]
async fn a_refusal_over_tcp_does_not_replace_a_truncated_response() {
    let tcp = TcpListener::bind("127.0.53.2:0").await.unwrap();
    let resolver = tcp.local_addr().unwrap();
    let udp = UdpSocket::bind(resolver).await.unwrap();
    tokio::spawn(async move {
        respond(&udp, TRUNCATED).await;
        let (mut stream, _) = tcp.accept().await.unwrap();
        let query = read(&mut stream).await.unwrap();
        let refusal = crate::answer::refusal(&query);
        write(&mut stream, &refusal).await.unwrap();
    });
    let response = exchange(resolver, &message(QUERY, 0), Transport::Udp).await;
    assert_eq!(response.unwrap(), message(TRUNCATED, 0));
}
