//! The threads that drive the data plane.
//!
//! ```text
//!  bridge  ── hashed by flow ──────────▶ worker ──╮                ╭── encrypt, send ──▶ network
//!                                        worker ──┼─▶ data plane ──┤
//!  network ── hashed by peer and lane ─▶ worker ──╯   (locked)     ╰── inject ─────────▶ bridge
//! ```
//!
//! Each worker (`worker.rs`) has its own sockets, capture and flow queues. The kernel steers a
//! flow, or a peer's lane (one of its UDP source ports), to the same worker every time, so frames
//! of a flow stay in order. The workers share one data plane behind a mutex (`driver.rs`). Reading,
//! encryption and writing, which take longer, run in parallel outside the lock.
//!
//! One more thread (`coordinator.rs`) handles commands, timers and events. Events go into a bounded
//! channel, with a bounded backlog for overflow. Handshake messages may fill only half of the
//! channel, so that a handshake flood never delays other events.
//!
//! If the capture interface disappears, the coordinator reopens it when it returns. Sessions stay
//! up meanwhile.
//!
//! While these threads are starved of CPU time, a last one (`governor.rs`) raises their priority.

mod coordinator;
mod cpu_wait;
mod driver;
mod governor;
mod worker;

pub use coordinator::{DataplaneHandle, SendError};

use super::{capture::CaptureMode, udp::Sockets};
use crate::{
    dataplane::{Dataplane, Event, Setup},
    keys::KeyLimits,
    suite::Suites,
};
use coordinator::Coordinator;
use driver::{Driver, Shared};
use governor::Governor;
use std::{
    hash::{BuildHasher, RandomState},
    io,
    num::NonZero,
    sync::{Arc, mpsc::channel},
    time::Instant,
};
use tokio::sync::mpsc;
use weft_gossip::{PeerName, Psk};
use worker::Worker;

/// The upper limit for the default number of workers. Additional workers would mostly wait for the
/// data plane lock.
const MAX_THREADS: u8 = 8;

/// The stack size per thread. It is a quarter of the default, because even unused stack counts
/// against memory limits.
const STACK: usize = 512 << 10;

/// The configuration of the data plane and its threads.
#[derive(Debug, Clone)]
pub struct DataplaneConfig {
    /// This router's name.
    pub me: PeerName,
    /// This router's public Noise key.
    pub noise_key: [u8; 32],
    /// The cluster's pre-shared key.
    pub psk: Psk,
    /// The name of the interface on which frames are captured: the capture end of the sleeve port.
    pub interface: String,
    /// The MTU of the containers and of the capture interface, in bytes.
    pub mtu: u16,
    /// The capture backend.
    pub capture: CaptureMode,
    /// The number of worker threads; pcap always uses one.
    pub threads: NonZero<u8>,
}

/// Opens the captures and starts the threads. `events` is closed when the data plane stops.
///
/// # Errors
/// If a socket cannot be bound or the capture cannot be opened. A missing interface is not an
/// error: it is retried.
pub fn spawn(
    config: DataplaneConfig,
    mut sockets: Sockets,
    events: mpsc::Sender<Event>,
) -> io::Result<DataplaneHandle> {
    let kind = config.capture.resolve();
    let count = config.threads.get().min(kind.max_captures());
    let lanes = sockets.share(count)?;
    let setup = Setup {
        me: config.me,
        noise_key: config.noise_key,
        psk: config.psk.clone(),
        limits: KeyLimits::default(),
    };
    let data = Dataplane::new(&setup, now())
        .with_lanes(lanes)
        .with_flow_seed(random_seed());
    let (notices, inbox) = channel();
    let shared = Arc::new(Shared::new(data, sockets, notices, count)?);

    // If a step below fails, dropping the handle stops the threads that have started.
    let mut handle = DataplaneHandle {
        shared: Arc::clone(&shared),
        threads: Vec::new(),
    };
    let thread = |name: &str| {
        std::thread::Builder::new()
            .name(name.into())
            .stack_size(STACK)
    };
    let mut workers = Vec::new();
    for number in 0..count {
        let (sender, captures) = channel();
        let worker = Worker::new(number, &shared, captures)?;
        handle
            .threads
            .push(thread("weft-data").spawn(move || worker.run())?);
        workers.push(sender);
    }

    let governor = Governor::new(Arc::clone(&shared));
    handle
        .threads
        .push(thread("weft-governor").spawn(move || governor.run())?);

    let mut coordinator = Coordinator::new(Driver::new(shared), workers, config, kind, events);
    match coordinator.open_captures() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        opened => opened?,
    }
    handle
        .threads
        .push(thread("weft-timers").spawn(move || coordinator.run(&inbox))?);
    Ok(handle)
}

/// Returns the default number of workers: one per CPU, up to eight. A host with two CPUs gets only
/// one worker, because a second would take CPU time from the containers. A gateway gets both,
/// because it limits the traffic of a whole site.
pub fn suitable_threads(is_gateway: bool) -> NonZero<u8> {
    let cpus = std::thread::available_parallelism().map_or(1, NonZero::get);
    let threads = if cpus <= 2 && !is_gateway {
        1
    } else {
        u8::try_from(cpus).unwrap_or(u8::MAX)
    };
    NonZero::new(threads.min(MAX_THREADS)).unwrap_or(NonZero::<u8>::MIN)
}

#[expect(
    clippy::disallowed_methods,
    reason = "code under io/ may read the clock"
)]
pub(crate) fn now() -> Instant {
    Instant::now()
}

fn random_seed() -> u64 {
    RandomState::new().hash_one(())
}

/// Returns the cipher suites that a router accepts by default on this CPU.
pub fn accepted_suites() -> Suites {
    Suites::accepted(hardware_aes())
}

#[cfg(target_arch = "x86_64")]
fn hardware_aes() -> bool {
    std::is_x86_feature_detected!("aes") && std::is_x86_feature_detected!("pclmulqdq")
}

#[cfg(target_arch = "aarch64")]
fn hardware_aes() -> bool {
    std::arch::is_aarch64_feature_detected!("aes")
}

#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
fn hardware_aes() -> bool {
    false
}

#[cfg(test)]
mod tests;
