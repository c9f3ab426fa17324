//! The threads that drive the data half: they wait, read, let it work, and write.
//!
//! ```text
//!  bridge  ── spread by flow ───────────▶ worker ──╮                   ╭── encrypt, send ──▶ network
//!                                         worker ──┼──▶ data half ─────┤
//!  network ── spread by peer and lane ──▶ worker ──╯   (one at a time) ╰── inject ─────────▶ bridge
//! ```
//!
//! Each worker (`worker.rs`) has sockets and a capture of its own. The kernel always gives it the same flows and the same lanes
//! of a peer, and it does itself what follows from its input, so the frames of a flow keep their order. There is one data half,
//! and the threads take turns with it. Reading, encrypting and writing take longer, and these they do side by side.
//!
//! One more thread (`coordinator.rs`) takes the commands of the control half, watches the clock, and reports. Reports go into a
//! bounded channel; what does not fit waits here, in a bounded queue. Handshake messages get only half of the channel, so that a
//! flood of them never delays a report.
//!
//! The capture interface may vanish and come back. It is opened again, and the sessions live on meanwhile.

mod coordinator;
mod worker;

use super::{
    capture::{CaptureKind, CaptureMode},
    udp::Sockets,
};
use crate::{
    dataplane::{Command, Dataplane, Event, Setup, ShellCounters},
    sleeve::{keys::KeyLimits, suite::Suites},
};
use coordinator::Coordinator;
use nix::sys::eventfd::{EfdFlags, EventFd};
use std::{
    io,
    num::NonZero,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, AtomicUsize, Ordering},
        mpsc::{Sender, channel},
    },
    thread::JoinHandle,
    time::Instant,
};
use tokio::sync::mpsc;
use weft_gossip::PeerName;
use worker::{Turns, Worker};

/// Commands that may wait: several for each of ten thousand peers.
const COMMANDS: usize = 100_000;
/// More threads than this would mostly wait for their turns.
const MOST_THREADS: u8 = 8;

/// A quarter of what a thread usually has, because limits of memory count it, used or not.
const STACK: usize = 512 << 10;

/// What the data half is told when it starts.
#[derive(Debug, Clone)]
pub struct DataplaneConfig {
    /// This router.
    pub me: PeerName,
    /// Its public Noise key.
    pub noise_key: [u8; 32],
    /// The capture end of the sleeve port.
    pub interface: String,
    /// MTU of the containers, and of that interface.
    pub mtu: u16,
    /// How to capture.
    pub capture: CaptureMode,
    /// How many threads carry frames; pcap has one in any case.
    pub threads: NonZero<u8>,
}

/// The running data half; it ends when this is dropped.
pub struct DataplaneHandle {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
    port: u16,
    capture: CaptureKind,
}

/// What the threads share.
struct Shared {
    machine: Mutex<Machine>,
    sockets: Sockets,
    /// To the coordinator.
    messages: Sender<Message>,
    /// How many commands wait there.
    waiting: AtomicUsize,
    /// Wakes each of the workers.
    wakes: Vec<EventFd>,
    stop: AtomicBool,
}

/// What the coordinator is told.
enum Message {
    Command(Command),
    /// Something is due earlier than it has planned.
    Wake,
    /// A worker has lost its capture.
    CaptureLost(io::Error),
}

/// What the threads take turns with.
struct Machine {
    data: Dataplane,
    counters: ShellCounters,
    /// When the coordinator wakes up by itself.
    wakes_at: Instant,
}

impl Machine {
    /// Returns whether the coordinator must be woken, because a report or a timer cannot wait until it wakes up by itself.
    fn plan_wake(&mut self, now: Instant) -> bool {
        let due = if self.data.has_events() { Some(now) } else { self.data.poll_timeout() };
        let earlier = due.filter(|due| *due < self.wakes_at);
        self.wakes_at = earlier.unwrap_or(self.wakes_at);
        earlier.is_some()
    }
}

impl Shared {
    fn machine(&self) -> MutexGuard<'_, Machine> {
        self.machine.lock().expect("the data half ends when one of its threads panics")
    }

    fn tell(&self, message: Message) {
        // If the coordinator has ended, all threads do.
        let _ = self.messages.send(message);
    }

    fn wake_workers(&self) {
        for wake in &self.wakes {
            // A full counter means that it is awake already.
            let _ = wake.write(1);
        }
    }

    fn end(&self) {
        self.stop.store(true, Ordering::Release);
        self.tell(Message::Wake);
        self.wake_workers();
    }
}

/// The command was not taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SendError {
    /// The data half does not keep up.
    #[error("the data half has {COMMANDS} commands waiting")]
    Full,
    /// The data half has ended.
    #[error("the data half has ended")]
    Ended,
}

impl DataplaneHandle {
    /// Hands over a command; never blocks.
    ///
    /// # Errors
    /// When the queue is full or the data half has ended; the command is dropped then.
    pub fn send(&self, command: Command) -> Result<(), SendError> {
        if self.shared.waiting.load(Ordering::Relaxed) >= COMMANDS {
            return Err(SendError::Full);
        }
        self.shared.waiting.fetch_add(1, Ordering::Relaxed);
        self.shared.messages.send(Message::Command(command)).map_err(|_| SendError::Ended)
    }

    /// The UDP port of the sleeve.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// How frames are captured.
    pub fn capture(&self) -> CaptureKind {
        self.capture
    }
}

impl Drop for DataplaneHandle {
    fn drop(&mut self) {
        self.shared.end();
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

/// Opens the captures and starts the threads. The channel closes when the data half ends.
///
/// # Errors
/// When a socket cannot be bound or the capture cannot be opened. An interface that is not there yet is waited for.
pub fn spawn(
    config: DataplaneConfig,
    mut sockets: Sockets,
    events: mpsc::Sender<Event>,
) -> io::Result<DataplaneHandle> {
    let kind = config.capture.resolve();
    let count = config.threads.get().min(kind.most());
    let lanes = sockets.share(count)?;
    let port = sockets.port()?;
    let setup = Setup { me: config.me, noise_key: config.noise_key, limits: KeyLimits::default() };
    let data = Dataplane::new(&setup, now()).with_lanes(lanes);
    let eventfd = |_| EventFd::from_flags(EfdFlags::EFD_NONBLOCK | EfdFlags::EFD_CLOEXEC);
    let (messages, inbox) = channel();
    let shared = Arc::new(Shared {
        machine: Mutex::new(Machine { data, counters: ShellCounters::default(), wakes_at: now() }),
        sockets,
        messages,
        waiting: AtomicUsize::new(0),
        wakes: (0..count).map(eventfd).collect::<nix::Result<_>>()?,
        stop: AtomicBool::new(false),
    });
    let mut handle =
        DataplaneHandle { shared: Arc::clone(&shared), threads: Vec::new(), port, capture: kind };
    let thread = |name: &str| std::thread::Builder::new().name(name.into()).stack_size(STACK);
    let mut workers = Vec::new();
    for number in 0..count {
        let (sender, captures) = channel();
        let worker = Worker::new(number, &shared, captures)?;
        handle.threads.push(thread("weft-data").spawn(move || worker.run())?);
        workers.push(sender);
    }
    let mut coordinator = Coordinator::new(Turns::new(shared), workers, config, kind, events);
    match coordinator.open_captures() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        opened => opened?,
    }
    handle.threads.push(thread("weft-timers").spawn(move || coordinator.run(&inbox))?);
    Ok(handle)
}

/// How many threads this host should have: one for each processor. On one or two processors, a second thread would only take
/// time from the containers.
pub fn suitable_threads() -> NonZero<u8> {
    let processors = std::thread::available_parallelism().map_or(1, NonZero::get);
    let threads = if processors <= 2 { 1 } else { u8::try_from(processors).unwrap_or(u8::MAX) };
    NonZero::new(threads.min(MOST_THREADS)).unwrap_or(NonZero::<u8>::MIN)
}

#[expect(clippy::disallowed_methods, reason = "the shell in io/ reads the clock")]
fn now() -> Instant {
    Instant::now()
}

/// The cipher suites that this processor should use.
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
