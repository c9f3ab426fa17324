//! The test server in every test pod. It reports its pod name and the client's source address, or
//! echoes data.
//!
//! ```text
//! TCP:  "hello MARKER\n"  ──►  one line of JSON
//!       "echo\n" DATA     ──►  the same data
//! UDP:  "MARKER\n……"      ──►  one line of JSON, padded to the size of the request
//! ```
//!
//! The marker, which may be empty, is a string that the encryption check looks for in captured
//! packets. The response repeats it, so that both directions are checked.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use socket2::{Domain, Protocol, Socket, Type};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, copy_buf};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::timeout;

use crate::checks::GROUP;

/// How long one connection may last.
const LIFETIME: Duration = Duration::from_secs(30);
/// Maximum length of the request line, in bytes.
const LINE: u64 = 256;
/// The largest datagram, in bytes.
const DATAGRAM: usize = 65_535;

/// Serves TCP and UDP on `port` until SIGTERM.
///
/// # Errors
/// If the port cannot be bound.
pub fn serve(port: u16) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let pod: Arc<str> = std::env::var("POD").unwrap_or_default().into();
        let tcp = listen(port).await?;
        let v4 = bind_udp((Ipv4Addr::UNSPECIFIED, port).into())?;
        // Ignore errors: joining the group fails on a host without a multicast route, as in some
        // clouds.
        let _ = v4.join_multicast_v4(GROUP, Ipv4Addr::UNSPECIFIED);
        tokio::spawn(answer_datagrams(v4, Arc::clone(&pod)));
        // The host may have no IPv6.
        if let Ok(v6) = bind_udp((Ipv6Addr::UNSPECIFIED, port).into()) {
            tokio::spawn(answer_datagrams(v6, Arc::clone(&pod)));
        }

        // The server is PID 1 of its container, and PID 1 ignores SIGTERM unless it installs a
        // handler.
        let mut end = signal(SignalKind::terminate())?;
        loop {
            tokio::select! {
                _ = end.recv() => return Ok(()),
                accepted = tcp.accept() => match accepted {
                    Ok((stream, from)) => {
                        // The dual-stack listener shows IPv4 clients as mapped addresses.
                        let answering = answer(stream, from.ip().to_canonical(), Arc::clone(&pod));
                        tokio::spawn(timeout(LIFETIME, answering));
                    }
                    // An error such as `EMFILE` persists, so an immediate retry would spin.
                    Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
                },
            }
        }
    })
}

/// Listens on IPv4 and IPv6, or only on IPv4 if the host has no IPv6.
async fn listen(port: u16) -> io::Result<TcpListener> {
    match TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)).await {
        Ok(listener) => Ok(listener),
        Err(_) => TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await,
    }
}

fn bind_udp(at: SocketAddr) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(at), Type::DGRAM, Some(Protocol::UDP))?;
    if at.is_ipv6() {
        // IPv4 has its own socket on this port.
        socket.set_only_v6(true)?;
    }
    socket.set_nonblocking(true)?;
    socket.bind(&at.into())?;
    UdpSocket::from_std(socket.into())
}

/// Builds the JSON response line: the pod name, the client's source address and the request's
/// marker.
fn line(pod: &str, source: IpAddr, marker: &str) -> Vec<u8> {
    let mut line = serde_json::json!({"pod": pod, "source": source, "marker": marker})
        .to_string()
        .into_bytes();
    line.push(b'\n');
    line
}

async fn answer(stream: TcpStream, source: IpAddr, pod: Arc<str>) -> io::Result<()> {
    let (reader, mut writer) = stream.into_split();
    let mut reader = BufReader::with_capacity(64 << 10, reader);
    let mut request = String::new();
    (&mut reader).take(LINE).read_line(&mut request).await?;
    if request == "echo\n" {
        copy_buf(&mut reader, &mut writer).await?;
    } else {
        let marker = request.trim().strip_prefix("hello ").unwrap_or_default();
        writer.write_all(&line(&pod, source, marker)).await?;
    }
    writer.shutdown().await
}

async fn answer_datagrams(socket: UdpSocket, pod: Arc<str>) {
    let mut buffer = vec![0; DATAGRAM];
    loop {
        // Ignore receive errors. They report ICMP errors for earlier responses to clients that have
        // exited.
        let Ok((size, from)) = socket.recv_from(&mut buffer).await else {
            continue;
        };
        let request = String::from_utf8_lossy(&buffer[..size.min(256)]).into_owned();
        let mut answer = line(&pod, from.ip(), request.lines().next().unwrap_or_default());
        answer.resize(answer.len().max(size), b' ');
        // The client sends its request again if it gets no response.
        let _ = socket.send_to(&answer, from).await;
    }
}
