//! Weft's gossip protocol: encrypted sessions between routers, the signed record that each router
//! publishes about itself, and cluster-wide entries.
//!
//! [`Mesh`] is a sans-IO state machine that dials other routers, stores their records and publishes
//! our own. Time, randomness and received bytes are arguments, and its effects are [`Output`]
//! values. [`io`] (feature `io`) drives it over TCP and QUIC, and `sim` (feature `sim`) drives many
//! meshes in one process.
//!
//! To embed the mesh in your own program, start from `examples/counter.rs`, which shares a counter
//! among processes: `cargo run --example counter`.
//!
//! The record of a new peer passes through these modules:
//!
//! ```text
//! io/transport.rs   reads bytes from a socket
//! session.rs        decrypts them into a wire::Message
//! connections.rs    reports the message and its sender
//! mesh.rs           handles a whole record in take_record, and a delta in take_update
//! directory.rs      verifies the signature, and stores the latest record of each peer
//! event.rs          Output::RecordChanged notifies the application
//! ```
//!
//! # Example
//!
//! A simulated router dials another, and they establish a session.
//!
//! ```
//! use std::time::{Duration, Instant};
//!
//! use weft_gossip::sim::{NodeOptions, Sim};
//!
//! let mut sim = Sim::new(1, Instant::now());
//! let one = sim.add(NodeOptions::default());
//! let two = sim.add(NodeOptions { targets: vec![one], ..NodeOptions::default() });
//! let connected = |sim: &Sim| sim.mesh(one).has_session(sim.name(two));
//! assert!(sim.run_until(Duration::from_secs(30), connected).is_some());
//! ```

mod addresses;
mod anti_entropy;
mod cluster_entries;
mod cluster_id;
pub mod codec;
mod connections;
mod dialer;
mod directory;
mod error;
mod event;
#[cfg(feature = "sim")]
pub mod fuzz;
#[cfg(feature = "sim")]
pub mod golden;
mod hello;
mod identity;
mod keyring;
mod liveness;
mod load;
mod membership;
mod mesh;
pub mod noise;
mod own_record;
mod peer;
mod reachability;
mod record;
mod record_entries;
pub mod schema;
#[cfg(feature = "sim")]
mod script;
mod session;
#[cfg(feature = "sim")]
mod simulated;
mod startup;
mod target;
mod timers;
mod wire;

#[cfg(feature = "io")]
pub mod io;
#[cfg(feature = "sim")]
pub mod sim;

pub use addresses::{Nic, is_private};
pub use cluster_entries::{
    Author, ClusterEntries, ClusterEntry, EntryBatch, EntryChange, EntryError,
};
pub use cluster_id::{ClusterId, ClusterIdError};
pub use connections::{ConnectionState, ConnectionView};
pub use directory::MemberChange;
pub use error::{ConnectionError, Party, Refusal};
pub use event::{Connected, ConnectionId, DialMode, Input, Output, WRITE_REPORT_BYTES};
pub use hello::HelloError;
pub use identity::{Entropy, Identity, Psk};
pub use keyring::{ClusterKey, Keyring, PublicKey};
pub use membership::{
    Admission, SavedMembership, TokenId, TokenIdError, TokenKey, TokenRefusal, TokenTerms, span,
};
pub use mesh::{AdminError, Counters, Mesh, MeshConfig, TokenOptions, TokenView, WrongSecret};
pub use peer::{BootId, Incarnation, PeerName, PeerNameError};
pub use reachability::is_majority;
pub use record::Record;
pub use record_entries::{RawEntry, RecordEntries, RecordEntry};
#[cfg(feature = "sim")]
pub use script::host::{ScriptedHost, ScriptedSession};
#[cfg(feature = "sim")]
pub use script::{SampleEntry, ScriptedPeer};
pub use startup::{CatchUp, Stage, Startup};
pub use target::{DEFAULT_PORT, Target, TargetError, TransportKind};
pub use timers::Timers;
