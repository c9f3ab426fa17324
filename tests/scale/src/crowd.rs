//! One real router among thousands of scripted peers, over real sockets and with real keys.
//!
//! The peers run in a separate process, so that the router's memory can be measured alone. They connect from many
//! loopback addresses, as peers on many hosts would.

use std::net::{Ipv4Addr, SocketAddr};
use std::process::{Command, Stdio};
use std::rc::Rc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::timeout;
use weft_gossip::io::{Transport, TransportEvent};
use weft_gossip::{
    BootId, Entropy, Identity, Incarnation, Mesh, MeshConfig, Psk, RecordEntries, SampleEntry, ScriptedPeer,
};

use super::{clock, sys};

/// The number of endpoints per peer.
const ENDPOINTS: u8 = 10;
/// Maximum concurrent handshakes.
const HANDSHAKES: usize = 64;
const LIMIT: Duration = Duration::from_secs(600);

#[expect(clippy::disallowed_methods, reason = "two processes on one host compare their clocks")]
fn microseconds() -> Result<u128> {
    Ok(SystemTime::now().duration_since(UNIX_EPOCH)?.as_micros())
}

/// One record entry per container of a peer, about the size of a real one.
fn endpoints() -> RecordEntries {
    let mut entries = RecordEntries::default();
    (0..ENDPOINTS).for_each(|id| _ = entries.set(&id.into(), Some(&SampleEntry(u64::MAX))));
    entries
}

/// Runs the router, starts the peers, and prints the measurements.
#[tokio::main(flavor = "current_thread")]
pub(super) async fn router(count: usize) -> Result<()> {
    let mut transport = Transport::bind(SocketAddr::from((Ipv4Addr::LOCALHOST, 0))).await?;
    let config = MeshConfig {
        identity: Identity::from_secret([7; 32]),
        cluster_id: None,
        incarnation: Incarnation(1),
        boot: BootId(1),
        nickname: "real".into(),
        site: "default".into(),
        psk: Psk::open(),
        ca: None,
        addresses: vec![transport.local_addr()],
        listen_port: transport.local_addr().port(),
        gateway: None,
        discovery: true,
        targets: Vec::new(),
        cluster_entries: weft_gossip::EntryBatch::default(),
        directory: Vec::new(),
    };
    let mut mesh = Mesh::new(config, Entropy::seeded(1), clock());
    let address = transport.local_addr().to_string();
    let mut peers = Command::new(std::env::current_exe()?)
        .args(["peers", &address, &count.to_string()])
        .stdout(Stdio::piped())
        .spawn()?;

    let began = clock();
    while mesh.counters().sessions < count as u64 {
        let (sessions, failed) = (mesh.counters().sessions, peers.try_wait()?.is_some());
        ensure!(!failed && began.elapsed() < LIMIT, "only {sessions} sessions: {:?}", mesh.counters());
        serve(&mut mesh, &mut transport, clock() + Duration::from_secs(1)).await;
    }
    let joined = began.elapsed();
    let quiet = clock() + Duration::from_secs(12); // one anti-entropy exchange and one round of pings
    while clock() < quiet {
        serve(&mut mesh, &mut transport, quiet).await;
    }
    let (published, worked) = (microseconds()?, sys::cpu_time()?);
    for (id, entry) in endpoints().readable::<SampleEntry>() {
        mesh.set(&id, Some(&entry), clock());
    }
    mesh.handle_timeout(clock());
    while let Some(output) = mesh.poll_output() {
        transport.execute(output);
    }
    let (written, worked) = (microseconds()? - published, sys::cpu_time()? - worked);
    let output = peers.stdout.take().context("the peers have an output")?;
    let end = clock() + Duration::from_secs(5);
    while clock() < end {
        serve(&mut mesh, &mut transport, end).await;
    }
    let last: u128 =
        std::io::read_to_string(output)?.trim().parse().context("the peers missed the change")?;
    peers.wait()?;
    println!(
        "{count} peers with {} endpoints: joined in {:.1} s; a change was written after {written} µs ({} µs of CPU time) and reached the last peer after {} µs; {} MB in use, {} MB resident",
        mesh.records().map(|record| record.entries.readable::<SampleEntry>().count()).sum::<usize>(),
        joined.as_secs_f64(),
        worked.as_micros(),
        last.saturating_sub(published),
        sys::live() / 1_000_000,
        sys::resident()? / 1_000_000
    );
    Ok(())
}

/// Serves one event or timer.
async fn serve(mesh: &mut Mesh, transport: &mut Transport, until: Instant) {
    let due = mesh.poll_timeout().unwrap_or(until).min(until);
    match timeout(due.saturating_duration_since(clock()), transport.next()).await {
        Ok(TransportEvent::Input(input)) => mesh.handle_input(input, clock()),
        Ok(TransportEvent::Accepted { connected, token }) => {
            if let Some(connection) = mesh.accept(connected, clock()) {
                transport.adopt(token, connection);
            }
        }
        Err(_) => mesh.handle_timeout(clock()),
    }
    while let Some(output) = mesh.poll_output() {
        transport.execute(output);
    }
}

/// Runs the peers, and prints when the last of them had received the router's change.
#[tokio::main(flavor = "current_thread")]
pub(super) async fn peers(router: SocketAddr, count: usize) -> Result<()> {
    let room = Rc::new(Semaphore::new(HANDSHAKES));
    let mut peers = JoinSet::new();
    let run = async {
        (1..=count).for_each(|peer| drop(peers.spawn_local(run_peer(router, peer, Rc::clone(&room)))));
        let mut last = 0;
        while let Some(peer) = peers.join_next().await {
            last = last.max(peer??);
        }
        println!("{last}");
        Ok(())
    };
    LocalSet::new().run_until(run).await
}

/// Runs one scripted peer until it receives a change. Returns the arrival time, in microseconds since the epoch.
async fn run_peer(router: SocketAddr, number: usize, room: Rc<Semaphore>) -> Result<u128> {
    let mut secret = [9; 32];
    secret[..8].copy_from_slice(&number.to_be_bytes());
    let mut permit = Some(room.acquire().await?);
    let identity = Identity::from_secret(secret);
    let mut entropy = Entropy::seeded(number as u64);
    let mut peer = ScriptedPeer::new(&identity, Psk::open(), endpoints(), &mut entropy);
    let socket = TcpSocket::new_v4()?;
    let [_, _, high, low] = u32::try_from(number % 60_000)?.to_be_bytes();
    socket.bind(SocketAddr::from(([127, 1, high, low], 0)))?;
    let mut stream: TcpStream = socket.connect(router).await?;
    let mut buffer = vec![0; 4096];
    while peer.changes() == 0 {
        if let Some(bytes) = peer.take_output() {
            stream.write_all(&bytes).await?;
        }
        let length = stream.read(&mut buffer).await?;
        ensure!(length > 0, "the router closed the connection of peer {number}");
        peer.receive(&buffer[..length]);
        if peer.is_established() {
            permit = None;
        }
    }
    drop(permit);
    let arrived = microseconds()?;
    tokio::time::sleep(Duration::from_secs(2)).await; // so that disconnects do not disturb the measurement
    Ok(arrived)
}
