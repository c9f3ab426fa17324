//! A counter that processes share by gossip. Each publishes its own amount, and prints the total.
//!
//! ```console
//! $ cargo run --example counter 127.0.0.1:7001 5
//! $ cargo run --example counter 127.0.0.1:7002 2 127.0.0.1:7001
//! ```
#![expect(
    clippy::disallowed_methods,
    clippy::print_stdout,
    reason = "an entry point"
)]

use std::time::{Duration, Instant, UNIX_EPOCH};

use weft_gossip::io::{Transport, TransportEvent};
use weft_gossip::schema::{Schema, Unreadable};
use weft_gossip::{Entropy, Identity, Keyring, Mesh, MeshConfig, RecordEntry};

const USAGE: &str = "usage: counter LISTEN-ADDRESS:PORT AMOUNT [PEER:PORT]...";
const IDLE: Duration = Duration::from_secs(60);

/// What one process has added. Only that process writes its record, so updates never conflict.
struct Amount(u32);

impl RecordEntry for Amount {
    const KIND: u16 = 1;
    type Id = ();
}

impl Schema for Amount {
    type Wire = u32;

    fn to_wire(&self) -> u32 {
        self.0
    }

    fn from_wire(wire: u32) -> Result<Self, Unreadable> {
        Ok(Self(wire))
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut args = std::env::args().skip(1);
    let listen = args.next().and_then(|arg| arg.parse().ok()).ok_or(USAGE)?;
    let amount = args.next().and_then(|arg| arg.parse().ok()).ok_or(USAGE)?;
    let mut transport = Transport::bind(listen).await?;
    println!("listening on {}", transport.local_addr());

    // Any process may join. A keyring with a `ClusterKey::Secret` would keep strangers out.
    let identity = Identity::from_secret(Entropy::system().bytes());
    let port = transport.local_addr().port();
    let mut config = MeshConfig::new(identity, Keyring::OPEN, port, UNIX_EPOCH.elapsed()?);
    config.targets = args.map(|peer| peer.parse()).collect::<Result<_, _>>()?;
    let mut mesh = Mesh::new(config, Entropy::system(), Instant::now());
    mesh.set(&(), Some(&Amount(amount)), Instant::now());

    let mut printed = None;
    loop {
        while let Some(output) = mesh.poll_output() {
            transport.execute(output);
        }
        let peers = mesh
            .records()
            .filter_map(|record| record.entries.get(&()).readable());
        let total = peers.fold(u64::from(amount), |sum, Amount(more)| sum + u64::from(more));
        if printed != Some(total) {
            println!("total {total}");
            printed = Some(total);
        }

        let due = mesh.poll_timeout().unwrap_or(Instant::now() + IDLE);
        match tokio::time::timeout_at(due.into(), transport.next()).await {
            Ok(TransportEvent::Input(input)) => mesh.handle_input(input, Instant::now()),
            Ok(TransportEvent::Accepted { connected, token }) => {
                if let Some(connection) = mesh.accept(connected, Instant::now()) {
                    transport.adopt(token, connection);
                }
            }
            Err(_) => mesh.handle_timeout(Instant::now()),
        }
    }
}
