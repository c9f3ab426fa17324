//! Sleeve, the userspace datapath: Ethernet frames in UDP datagrams, encrypted end to end.
//!
//! [`dataplane::Dataplane`] is the sans-IO switch. It takes commands from the control plane and
//! keeps one session per peer, independent of the path. [`io`] drives it with threads, UDP sockets,
//! and pcap or packet sockets. `sim` (feature `sim`) connects several data planes in virtual time.
//!
//! ```text
//!  send      frame ─▶ fragment to the path MTU ─▶ pack into datagrams ─▶ encrypt ─▶ first hop
//!                     (packet.rs)
//!
//!  relay     read the relay header ─▶ forward the datagram unchanged
//!            (relay.rs)               (in runs: transit.rs)
//!
//!  receive   datagram ─▶ decrypt ─────▶ replay check ─▶ parse chunks ─▶ reassemble ──────▶ frame
//!                        (packet.rs)    (keys.rs)       (chunk.rs)      (reassembly.rs)
//!
//!  datagram: [relay header] · kind, key index, counter · encrypted: chunk, chunk, … · tag
//!  chunk:    a frame, a fragment, a heartbeat, an MTU or lane probe, or an ack
//! ```
//!
//! The control plane runs the handshake that produces the keys (`handshake.rs`). Heartbeats
//! (`paths/measured.rs`) and MTU probes (`pmtu.rs`) measure each path of a session separately
//! (`paths.rs`). On the direct path, each thread sends on its own *lane*: a UDP source port with
//! its own counters and replay window.
//!
//! Under load, frames wait in per-flow queues (`queue.rs`) before they are sent, relayed or
//! injected. Without load, the traffic decides whether a thread polls, naps or sleeps (`wait.rs`).
//!
//! A container's MTU never depends on the path, because sleeve fragments any frame that exceeds the
//! path MTU.
//!
//! # Example
//!
//! The data plane sends nothing while it has no peers.
//!
//! ```
//! use std::time::Instant;
//!
//! use weft_gossip::{Identity, Psk};
//! use weft_sleeve::dataplane::{Dataplane, Outputs, Setup};
//! use weft_sleeve::keys::KeyLimits;
//!
//! let identity = Identity::from_secret([1; 32]);
//! let me = identity.name();
//! let noise_key = *identity.noise_key();
//! let now = Instant::now();
//! let setup = Setup { me, noise_key, psk: Psk::open(), limits: KeyLimits::default() };
//! let mut dataplane = Dataplane::new(&setup, now);
//!
//! let broadcast = [&[0xff; 6][..], &[2, 0, 0, 0, 0, 1], &[0x08, 0x06], &[0; 46]].concat();
//! let mut outputs = Outputs::default();
//! dataplane.begin_batch(0, &mut outputs);
//! dataplane.handle_captured(&broadcast, None, now);
//! dataplane.end_batch(&mut outputs);
//!
//! // A driver would now seal and send `outputs.transmits`, and inject `outputs.frames`.
//! assert!(outputs.transmits.is_empty() && outputs.frames.is_empty());
//! ```

mod ack;
pub mod batch;
pub mod chunk;
mod coalesce;
pub mod congestion;
mod counters;
pub mod dataplane;
pub mod drop_reason;
mod flow;
pub mod frame;
pub mod handshake;
mod heartbeat_history;
mod inter_site;
pub mod io;
mod ip;
pub mod keys;
mod offload;
mod overload;
pub mod packet;
pub mod path;
mod paths;
mod pmtu;
pub mod pool;
mod priority;
mod queue;
pub mod rate;
pub mod reassembly;
mod reject_reason;
pub mod relay;
pub mod route;
mod segment;
mod session;
#[cfg(any(test, feature = "sim"))]
pub mod sim;
pub mod suite;
mod transit;
mod wait;

#[cfg(any(test, feature = "sim"))]
pub use coalesce::tcp::model as rejoin_model;
pub use counters::{PathCounters, SessionCounters};
pub use reject_reason::RejectReason;

/// The versions of the sleeve protocol that this build speaks. A router publishes them in its
/// record.
pub const VERSIONS: std::ops::RangeInclusive<u8> = packet::VERSION..=packet::VERSION;
