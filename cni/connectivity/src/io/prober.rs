//! Runs the actions of one test pod concurrently.
//!
//! `server.rs` describes the protocol. A server's identity is the name of its pod. A marker is a
//! string that the encryption check looks for in captured packets; other requests leave it empty.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use nix::sys::socket::{getsockopt, sockopt::IpMtu};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpStream, UdpSocket, lookup_host};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{sleep, timeout, timeout_at};

use super::{icmp, now, sys, wire};
use crate::action::{Action, ActionError, ActionResult, Answer};

/// Timeout for one request. It leaves time to retransmit a lost packet.
const TIMEOUT: Duration = Duration::from_secs(4);
/// How many times a datagram is sent before giving up.
const DATAGRAMS: u32 = 4;
/// Timeout for a bulk transfer.
const LONG_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for a DNS lookup. It exceeds the five seconds after which the resolver tries the next
/// name server.
const NAME_TIMEOUT: Duration = Duration::from_secs(8);
/// The number of concurrent connections in [`Action::Many`].
const CONCURRENCY: usize = 8;
/// The size of the IPv4 and UDP headers, in bytes.
const HEADERS: u16 = 28;
/// The packet size that every IPv4 host must accept, in bytes (RFC 791).
const SMALLEST: u16 = 576;
/// The precision of a measured path MTU, in bytes.
const MTU_PRECISION: u16 = 8;
/// The length of the pattern in a bulk transfer. It is prime, so a lost or duplicated segment
/// misaligns the pattern and is detected.
const PATTERN_LENGTH: u32 = 65_521;

/// Runs a JSON list of actions, and returns their results as JSON, in the same order.
///
/// # Errors
/// If `actions` is not a valid list of actions, or the runtime cannot be started.
pub fn probe(actions: &str) -> io::Result<String> {
    let actions: Vec<Action> = serde_json::from_str(actions)?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let found = runtime.block_on(async {
        let mut running = JoinSet::new();
        for (index, action) in actions.into_iter().enumerate() {
            running.spawn(async move { (index, execute(action).await) });
        }
        let mut found = BTreeMap::new();
        while let Some(done) = running.join_next().await {
            // A task that has panicked leaves the list short, which `run.rs` treats as a failure.
            found.extend(done.ok());
        }
        found.into_values().collect::<Vec<ActionResult>>()
    });
    // Do not wait for a resolver thread that is still blocked on its name server.
    runtime.shutdown_background();
    Ok(serde_json::to_string(&found)?)
}

async fn execute(action: Action) -> ActionResult {
    let begin = now();
    match try_execute(action).await {
        Ok(result) => result,
        Err(error) => ActionResult::Failed {
            after: u32::try_from(begin.elapsed().as_millis()).unwrap_or(u32::MAX),
            why: action_error(&error),
        },
    }
}

async fn try_execute(action: Action) -> io::Result<ActionResult> {
    match action {
        Action::Tcp { to } => {
            let answer = within(TIMEOUT, ask_tcp(to, "")).await?;
            Ok(ActionResult::Answers(vec![answer]))
        }
        Action::Udp { to, size } => {
            let answer = ask_udp(to, "", size).await?;
            Ok(ActionResult::Answers(vec![answer]))
        }
        Action::Ping { to } => {
            icmp::ping(to).await?;
            Ok(ActionResult::Done)
        }
        Action::Connect { to } => {
            within(TIMEOUT, TcpStream::connect(to)).await?;
            Ok(ActionResult::Done)
        }
        Action::Many { to, times } => Ok(many(to, times).await),
        Action::Stream { to, bytes } => {
            within(LONG_TIMEOUT, echo(to, bytes)).await?;
            Ok(ActionResult::Done)
        }
        Action::PathMtu { to } => path_mtu(to).await,
        Action::Multicast { to, answers } => ask_group(to, answers).await,
        Action::Resolve { name } => within(NAME_TIMEOUT, look_up(&name)).await,
        Action::SendMarker {
            to,
            marker,
            seconds,
        } => send_marker(to, &marker, Duration::from_secs(seconds.into())).await,
        Action::Capture {
            at,
            secret,
            control,
            seconds,
        } => {
            let time = Duration::from_secs(seconds.into());
            let capture = spawn_blocking(move || wire::capture(at, &secret, &control, time));
            capture.await.map_err(io::Error::other)?
        }
    }
}

async fn within<T>(time: Duration, action: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(time, action)
        .await
        .unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()))
}

#[expect(clippy::wildcard_enum_match_arm, reason = "`ErrorKind` is open-ended")]
fn action_error(error: &io::Error) -> ActionError {
    match error.kind() {
        ErrorKind::TimedOut => ActionError::Timeout,
        ErrorKind::ConnectionRefused => ActionError::Refused,
        ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable => ActionError::Unreachable,
        ErrorKind::InvalidData | ErrorKind::UnexpectedEof => ActionError::Corrupt,
        ErrorKind::PermissionDenied => ActionError::NotPermitted,
        ErrorKind::NotFound => ActionError::NoSuchName,
        _ => ActionError::Other(error.to_string()),
    }
}

/// Requests a server's identity over TCP.
async fn ask_tcp(to: SocketAddr, marker: &str) -> io::Result<Answer> {
    let mut stream = TcpStream::connect(to).await?;
    stream
        .write_all(format!("hello {marker}\n").as_bytes())
        .await?;
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line).await?;
    Ok(serde_json::from_str(&line)?)
}

/// Opens `times` TCP connections to a test server, a few at a time, and counts the responses per
/// pod.
async fn many(to: SocketAddr, times: u16) -> ActionResult {
    let mut answered = BTreeMap::new();
    let mut failed = 0;
    let mut why = None;
    let mut remaining = times;
    let mut running = JoinSet::new();
    loop {
        while remaining > 0 && running.len() < CONCURRENCY {
            running.spawn(within(TIMEOUT, ask_tcp(to, "")));
            remaining -= 1;
        }
        match running.join_next().await {
            Some(Ok(Ok(answer))) => *answered.entry(answer.pod).or_insert(0) += 1,
            Some(Ok(Err(error))) => {
                failed += 1;
                why.get_or_insert_with(|| action_error(&error));
            }
            Some(Err(_)) => failed += 1,
            None => break,
        }
    }
    ActionResult::Many {
        answered,
        failed,
        why,
    }
}

/// Sends a byte pattern to a test server over TCP and verifies that the echoed data is identical.
async fn echo(to: SocketAddr, bytes: u32) -> io::Result<()> {
    let (mut reader, mut writer) = TcpStream::connect(to).await?.into_split();
    let pattern: Vec<u8> = (0..PATTERN_LENGTH)
        .map(|number| number.wrapping_mul(number).to_be_bytes()[2])
        .collect();
    let rounds = bytes.div_ceil(PATTERN_LENGTH);

    // Both directions run at once, or the echo would fill the socket buffers and stall the sender.
    let sending = async {
        writer.write_all(b"echo\n").await?;
        for _ in 0..rounds {
            writer.write_all(&pattern).await?;
        }
        writer.shutdown().await
    };
    let receiving = async {
        let mut chunk = vec![0; pattern.len()];
        for _ in 0..rounds {
            reader.read_exact(&mut chunk).await?;
            if chunk != pattern {
                return Err(ErrorKind::InvalidData.into());
            }
        }
        Ok(())
    };
    tokio::try_join!(sending, receiving).map(|_| ())
}

async fn bind_udp(to: SocketAddr) -> io::Result<UdpSocket> {
    let any: IpAddr = if to.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    UdpSocket::bind((any, 0)).await
}

/// Builds a request datagram, padded to `size` bytes.
fn request(marker: &str, size: u16) -> Vec<u8> {
    let mut request = format!("{marker}\n").into_bytes();
    request.resize(request.len().max(usize::from(size)), b' ');
    request
}

/// Requests a server's identity over UDP, with retransmissions.
async fn ask_udp(to: SocketAddr, marker: &str, size: u16) -> io::Result<Answer> {
    let socket = bind_udp(to).await?;
    socket.connect(to).await?;
    exchange(&socket, marker, size, TIMEOUT / DATAGRAMS, DATAGRAMS).await
}

/// Sends a request up to `times` times, and waits `pause` for the response to each.
async fn exchange(
    socket: &UdpSocket,
    marker: &str,
    size: u16,
    pause: Duration,
    times: u32,
) -> io::Result<Answer> {
    let mut answer = vec![0; usize::from(u16::MAX)];
    for _ in 0..times {
        socket.send(&request(marker, size)).await?;
        if let Ok(received) = timeout(pause, socket.recv(&mut answer)).await {
            let received = received?;
            if received < usize::from(size) {
                return Err(ErrorKind::InvalidData.into());
            }
            return Ok(serde_json::from_slice(&answer[..received])?);
        }
    }
    Err(ErrorKind::TimedOut.into())
}

/// Measures the path MTU: finds the largest packet that completes a round trip with the DF bit set.
async fn path_mtu(to: SocketAddr) -> io::Result<ActionResult> {
    if to.is_ipv6() {
        // This kind of error makes the attempt inconclusive instead of failed.
        return Err(io::Error::new(
            ErrorKind::PermissionDenied,
            "only IPv4 is supported",
        ));
    }
    let socket = bind_udp(to).await?;
    socket.connect(to).await?;
    sys::forbid_fragments(&socket)?;
    let mtu = u16::try_from(getsockopt(&socket, IpMtu)?).unwrap_or(u16::MAX);
    let refused_beyond = socket.send(&request("", mtu - HEADERS + 1)).await.is_err();
    let arrived = largest_delivered(&socket, mtu).await?;
    Ok(ActionResult::PathMtu {
        mtu,
        arrived,
        refused_beyond,
    })
}

/// Returns the size of the largest packet that gets a response, up to `mtu`.
async fn largest_delivered(socket: &UdpSocket, mtu: u16) -> io::Result<u16> {
    let arrives = async |size: u16| {
        let pause = Duration::from_millis(400);
        exchange(socket, "", size - HEADERS, pause, 3).await.is_ok()
    };
    if arrives(mtu).await {
        return Ok(mtu);
    }
    if !arrives(SMALLEST).await {
        return Err(ErrorKind::TimedOut.into());
    }

    // Binary search between a size that arrives and one that is lost.
    let mut arrived = SMALLEST;
    let mut lost = mtu;
    while lost - arrived > MTU_PRECISION {
        let middle = arrived.midpoint(lost);
        if arrives(middle).await {
            arrived = middle;
        } else {
            lost = middle;
        }
    }
    Ok(arrived)
}

/// Sends to a multicast group until `wanted` members have responded, or the timeout expires.
async fn ask_group(to: SocketAddr, wanted: usize) -> io::Result<ActionResult> {
    let socket = bind_udp(to).await?;
    let start = tokio::time::Instant::now();
    let mut answers: BTreeMap<String, Answer> = BTreeMap::new();
    let mut buffer = [0; 2048];
    for number in 1..=DATAGRAMS {
        socket.send_to(&request("", 64), to).await?;
        let next = start + TIMEOUT / DATAGRAMS * number;
        while answers.len() < wanted {
            let Ok(received) = timeout_at(next, socket.recv_from(&mut buffer)).await else {
                break;
            };
            let (size, _) = received?;
            if let Ok(answer) = serde_json::from_slice::<Answer>(&buffer[..size]) {
                answers.insert(answer.pod.clone(), answer);
            }
        }
        if answers.len() >= wanted {
            break;
        }
    }
    Ok(ActionResult::Answers(answers.into_values().collect()))
}

async fn look_up(name: &str) -> io::Result<ActionResult> {
    match lookup_host((name, 0)).await {
        Ok(addresses) => Ok(ActionResult::Addresses(
            addresses.map(|address| address.ip()).collect(),
        )),
        // Resolver errors have no specific `ErrorKind`, so detect an unknown name by the error
        // text.
        Err(error) if error.to_string().contains("not known") => Err(ErrorKind::NotFound.into()),
        Err(error) => Err(error),
    }
}

/// Keeps sending a marker to a server over TCP and UDP, for `time`.
async fn send_marker(to: SocketAddr, marker: &str, time: Duration) -> io::Result<ActionResult> {
    let begin = now();
    while begin.elapsed() < time {
        // Errors are ignored, because other checks cover reachability.
        let _ = within(Duration::from_secs(1), ask_tcp(to, marker)).await;
        let _ = within(Duration::from_secs(1), ask_udp(to, marker, 200)).await;
        sleep(Duration::from_millis(100)).await;
    }
    Ok(ActionResult::Done)
}
