//! The coordinator thread: handles commands, timers and events, and opens the captures.
//!
//! Running this work on a separate thread lets the workers sleep without a timeout. The only frames
//! that the coordinator forwards are those that have waited in the shaper of a slow link. It runs
//! its batches as thread 0, so it sends on lane 0, the router's main port. The control plane sends
//! commands through the [`DataplaneHandle`].

use super::{DataplaneConfig, Driver, Shared, cpu_wait::CpuWait, now};
use crate::{
    dataplane::{Command, Event},
    io::capture::{Capture, CaptureKind, filter},
};
use std::{
    collections::{BTreeSet, VecDeque},
    io,
    net::IpAddr,
    os::fd::{AsFd, OwnedFd},
    sync::{
        Arc,
        atomic::Ordering,
        mpsc::{Receiver, Sender},
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};
use tokio::sync::mpsc;
use weft_gossip::io::supervisor::Supervised;

/// The capacity of the command queue: several commands for each of ten thousand peers.
const COMMANDS: usize = 100_000;
/// The maximum number of queued messages (`Notice`) that the coordinator handles between two timer
/// checks.
const NOTICES_AT_ONCE: usize = 1000;
/// The maximum number of events buffered while the channel to the control plane is full.
const BACKLOG: usize = 4096;
const BACKLOG_RETRY: Duration = Duration::from_millis(20);
/// The first and the longest delay before the captures are reopened.
const REOPEN: std::ops::Range<Duration> = Duration::from_millis(50)..Duration::from_secs(1);
/// The shortest time between two searches for distant gateways, which visit every session.
const STEERING_INTERVAL: Duration = Duration::from_secs(1);
const LONGEST_WAIT: Duration = Duration::from_secs(60);

/// A handle to the running data plane. Dropping it stops and joins the threads.
pub struct DataplaneHandle {
    pub(super) shared: Arc<Shared>,
    pub(super) threads: Vec<JoinHandle<()>>,
}

/// Why a command could not be queued.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SendError {
    /// The command queue is full.
    #[error("the data plane's command queue is full ({COMMANDS} commands)")]
    Full,
    /// The data plane has stopped.
    #[error("the data plane has stopped")]
    Ended,
}

impl DataplaneHandle {
    /// Queues a command without blocking.
    ///
    /// # Errors
    /// If the queue is full or the data plane has stopped. The command is then dropped.
    pub fn send(&self, command: Command) -> Result<(), SendError> {
        if self.shared.waiting.load(Ordering::Relaxed) >= COMMANDS {
            return Err(SendError::Full);
        }
        self.shared.waiting.fetch_add(1, Ordering::Relaxed);
        self.shared
            .notices
            .send(Notice::Command(command))
            .map_err(|_| SendError::Ended)
    }

    /// Sets the MTU of the capture interface, in bytes. Does nothing if the data plane has stopped.
    pub fn set_mtu(&self, mtu: u16) {
        let _ = self.shared.notices.send(Notice::Mtu(mtu));
    }
}

impl Drop for DataplaneHandle {
    fn drop(&mut self) {
        self.shared.end();
        for thread in self.threads.drain(..) {
            thread.thread().unpark();
            let _ = thread.join();
        }
    }
}

/// A message to the coordinator.
pub(super) enum Notice {
    Command(Command),
    /// The capture interface has a new MTU.
    Mtu(u16),
    /// An event or timer is due before the coordinator's planned wakeup, or the supervisor pings
    /// it.
    Wake,
    /// A worker's capture has failed, so the captures must be reopened.
    CaptureLost(io::Error),
}

/// The state of the coordinator thread.
pub(super) struct Coordinator {
    driver: Driver,
    /// One channel per worker, for sending it a new capture.
    workers: Vec<Sender<Box<dyn Capture>>>,
    /// Duplicates of the captures' descriptors, for changing their filters; empty while the
    /// interface is missing.
    sockets: Vec<OwnedFd>,
    /// Whether the capture filters currently accept frames.
    is_capturing: bool,
    /// The current backoff for reopening the captures, and the time of the next attempt.
    reopen: Duration,
    reopen_at: Instant,
    /// The addresses that the sockets steer as distant, and when to check them again.
    distant: BTreeSet<IpAddr>,
    steer_at: Instant,
    kind: CaptureKind,
    config: DataplaneConfig,
    events: mpsc::Sender<Event>,
    backlog: VecDeque<Event>,
}

impl Coordinator {
    pub(super) fn new(
        driver: Driver,
        workers: Vec<Sender<Box<dyn Capture>>>,
        config: DataplaneConfig,
        kind: CaptureKind,
        events: mpsc::Sender<Event>,
    ) -> Self {
        Self {
            driver,
            workers,
            sockets: Vec::new(),
            is_capturing: false,
            reopen: REOPEN.start,
            reopen_at: now(),
            distant: BTreeSet::new(),
            steer_at: now(),
            kind,
            config,
            events,
            backlog: VecDeque::new(),
        }
    }

    pub(super) fn run(mut self, notices: &Receiver<Notice>) {
        let shared = Arc::clone(&self.driver.shared);
        let waker = Arc::clone(&shared);
        let supervised = Supervised::thread("the data plane", move || waker.notify(Notice::Wake));
        shared.threads.register(self.workers.len());
        let mut cpu_wait = CpuWait::new(now());
        while !shared.stop.load(Ordering::Acquire) && !self.events.is_closed() {
            let first = notices.recv_timeout(self.plan_sleep());
            let queued = notices.try_iter().take(NOTICES_AT_ONCE);
            for notice in first.into_iter().chain(queued) {
                self.handle_notice(notice);
            }
            self.driver.run_batch(0, |data, now| {
                data.handle_backlog(|egress| shared.sockets.backlog(egress), now);
                data.handle_timeout(now);
            });
            self.reopen_captures();
            self.set_filter();
            self.steer(now());
            let forwarded = shared.machine().data.forwarded_bytes();
            if let Some(percent) = cpu_wait.measure(&shared.threads, forwarded, now()) {
                self.backlog.push_back(Event::CpuWait(percent));
            }
            self.report();
            supervised.answer();
        }
    }

    fn handle_notice(&mut self, notice: Notice) {
        match notice {
            Notice::Command(command) => {
                self.driver.shared.waiting.fetch_sub(1, Ordering::Relaxed);
                let realtime_seconds = self.driver.shared.threads.realtime_seconds();
                let polling_seconds = self.driver.shared.threads.polling_seconds();
                self.driver.run_batch(0, |data, now| {
                    data.io_counters().realtime_seconds = realtime_seconds;
                    data.io_counters().polling_seconds = polling_seconds;
                    data.handle_command(command, now);
                });
            }
            Notice::CaptureLost(error) => self.lose_captures(&error),
            Notice::Mtu(mtu) => self.set_mtu(mtu),
            Notice::Wake => {}
        }
    }

    /// Returns how long this thread may sleep. Records the wakeup time, so that workers notify it
    /// only of earlier deadlines.
    fn plan_sleep(&self) -> Duration {
        let now = now();
        let mut wakes_at = now + LONGEST_WAIT;
        if !self.backlog.is_empty() {
            wakes_at = wakes_at.min(now + BACKLOG_RETRY);
        }
        if self.sockets.is_empty() {
            wakes_at = wakes_at.min(self.reopen_at);
        }

        let mut machine = self.driver.shared.machine();
        machine.wakes_at = wakes_at;
        machine.plan_wake(now);
        machine.wakes_at.saturating_duration_since(now)
    }

    /// Enables capture only while at least one peer uses sleeve.
    fn set_filter(&mut self) {
        let wanted = self.driver.shared.machine().data.wants_frames();
        if self.is_capturing == wanted {
            return;
        }
        self.is_capturing = wanted;
        for socket in &self.sockets {
            if let Err(error) = filter(socket.as_fd(), wanted) {
                self.lose_captures(&error);
                return;
            }
        }
    }

    /// Tells a gateway's sockets which addresses are distant. This has no timer of its own: busy
    /// links have frequent heartbeats.
    fn steer(&mut self, now: Instant) {
        let shared = &self.driver.shared;
        if !shared.sockets.is_gateway() || now < self.steer_at {
            return;
        }
        self.steer_at = now + STEERING_INTERVAL;
        let distant = shared.machine().data.distant_addresses();
        if distant == self.distant {
            return;
        }
        match shared.sockets.steer(&distant) {
            Ok(()) => self.distant = distant,
            Err(error) => tracing::debug!(%error, "cannot steer distant gateways; will retry"),
        }
    }

    /// Forwards pending events to the control plane. Events that do not fit into the channel stay
    /// in the backlog, which drops its oldest events on overflow.
    fn report(&mut self) {
        let mut machine = self.driver.shared.machine();
        while let Some(event) = machine.data.poll_event() {
            if matches!(event, Event::Handshake { .. }) && self.is_channel_half_full() {
                machine.data.handle_handshake_dropped();
            } else {
                self.backlog.push_back(event);
            }
        }
        let lost = self.backlog.len().saturating_sub(BACKLOG);
        self.backlog.drain(..lost);
        machine.data.io_counters().events_lost += lost as u64;
        drop(machine);
        let fitting = self.backlog.len().min(self.events.capacity());
        for event in self.backlog.drain(..fitting) {
            // This is the only sender, so an error means a closed channel.
            let _ = self.events.try_send(event);
        }
    }

    /// Whether at most half of the channel would stay free if it took the backlog. Handshake
    /// messages are then dropped, so that a flood of them leaves room for other events.
    fn is_channel_half_full(&self) -> bool {
        self.backlog.len() + self.events.max_capacity() / 2 >= self.events.capacity()
    }

    /// Sets the MTU. A pcap capture truncates frames to the MTU that it was opened with, so this
    /// clears `sockets`, which makes `reopen_captures` replace it.
    fn set_mtu(&mut self, mtu: u16) {
        self.config.mtu = mtu;
        if self.kind == CaptureKind::Pcap {
            self.sockets.clear();
        }
    }

    fn lose_captures(&mut self, error: &io::Error) {
        // Every worker reports the loss of its capture; handle only the first report.
        if !self.sockets.is_empty() {
            tracing::warn!(
                interface = self.config.interface,
                %error,
                "the capture interface is gone"
            );
            self.sockets.clear();
            let shared = &self.driver.shared;
            shared.machine().data.io_counters().capture.clear();
            self.reopen_at = now() + self.reopen;
        }
    }

    fn reopen_captures(&mut self) {
        if !self.sockets.is_empty() || now() < self.reopen_at {
            return;
        }
        match self.open_captures() {
            Ok(()) => {
                tracing::info!(
                    interface = self.config.interface,
                    kind = %self.kind,
                    "packet capture started"
                );
                self.reopen = REOPEN.start;
            }
            Err(error) => {
                tracing::debug!(
                    interface = self.config.interface,
                    %error,
                    "cannot open the capture; will retry"
                );
                self.reopen = (self.reopen * 2).min(REOPEN.end);
                self.reopen_at = now() + self.reopen;
            }
        }
    }

    /// Opens a capture for each worker.
    ///
    /// # Errors
    /// `NotFound` if the interface does not exist; otherwise the error from the kernel or libpcap.
    pub(super) fn open_captures(&mut self) -> io::Result<()> {
        let DataplaneConfig { interface, mtu, .. } = &self.config;
        let captures = self.kind.open(interface, *mtu, self.workers.len())?;
        // Do the fallible steps first, so that either every worker gets a capture or none does.
        let sockets = captures
            .iter()
            .map(|capture| capture.fd().try_clone_to_owned());
        self.sockets = sockets.collect::<io::Result<_>>()?;
        // New captures accept nothing until `set_filter` enables them.
        self.is_capturing = false;
        for (worker, capture) in self.workers.iter().zip(captures) {
            // If a worker has exited, all threads are stopping anyway.
            let _ = worker.send(capture);
        }
        let mut machine = self.driver.shared.machine();
        machine.data.io_counters().capture = self.kind.to_string();
        machine.data.io_counters().capture_opened += 1;
        drop(machine);
        self.driver.shared.wake_workers();
        Ok(())
    }
}
