//! The thread that has everything that is there only once: commands, timers, reports, and opening the captures.
//!
//! It carries no frames. So the other threads sleep without a timer, and no frame waits for any of this.

use super::{DataplaneConfig, Event, Message, ShellCounters, Turns, now};
use crate::io::capture::{Capture, CaptureKind, filter};
use std::{
    collections::VecDeque,
    io,
    os::fd::{AsFd, OwnedFd},
    sync::{
        atomic::Ordering,
        mpsc::{Receiver, Sender},
    },
    time::{Duration, Instant},
};
use tokio::sync::mpsc;

/// Messages that are taken before the timers are looked at.
const MESSAGES_AT_ONCE: usize = 1000;
/// Reports that may wait for a control half that is busy, beyond what the channel holds.
const BACKLOG: usize = 4096;
const BACKLOG_RETRY: Duration = Duration::from_millis(20);
const REOPEN: std::ops::Range<Duration> = Duration::from_millis(50)..Duration::from_secs(1);
const LONGEST_WAIT: Duration = Duration::from_secs(60);

/// The coordinator.
pub(super) struct Coordinator {
    turns: Turns,
    /// Where the workers get their captures from.
    workers: Vec<Sender<Box<dyn Capture>>>,
    /// The sockets of those captures; none while the interface is missing.
    sockets: Vec<OwnedFd>,
    /// Whether the captures let frames in.
    frames: bool,
    /// The next pause before the captures are opened again, and when it ends.
    reopen: Duration,
    reopen_at: Instant,
    kind: CaptureKind,
    config: DataplaneConfig,
    events: mpsc::Sender<Event>,
    backlog: VecDeque<Event>,
}

impl Coordinator {
    pub(super) fn new(
        turns: Turns,
        workers: Vec<Sender<Box<dyn Capture>>>,
        config: DataplaneConfig,
        kind: CaptureKind,
        events: mpsc::Sender<Event>,
    ) -> Self {
        Self {
            turns,
            workers,
            sockets: Vec::new(),
            frames: false,
            reopen: REOPEN.start,
            reopen_at: now(),
            kind,
            config,
            events,
            backlog: VecDeque::new(),
        }
    }

    pub(super) fn run(mut self, messages: &Receiver<Message>) {
        while !self.turns.shared.stop.load(Ordering::Acquire) && !self.events.is_closed() {
            let first = messages.recv_timeout(self.pause());
            for message in first.into_iter().chain(messages.try_iter().take(MESSAGES_AT_ONCE)) {
                self.take(message);
            }
            self.turns.take(|data, now| data.handle_timeout(now));
            self.reopen_captures();
            self.set_filter();
            self.report();
        }
    }

    /// How long this thread may sleep.
    fn pause(&self) -> Duration {
        let now = now();
        let retry = (!self.backlog.is_empty()).then(|| now + BACKLOG_RETRY);
        let missing = self.sockets.is_empty().then_some(self.reopen_at);
        let mut machine = self.turns.shared.machine();
        machine.wakes_at = [retry, missing].into_iter().flatten().fold(now + LONGEST_WAIT, Instant::min);
        machine.plan_wake(now);
        machine.wakes_at.saturating_duration_since(now)
    }

    fn take(&mut self, message: Message) {
        match message {
            Message::Command(command) => {
                self.turns.shared.waiting.fetch_sub(1, Ordering::Relaxed);
                self.turns.take(|data, now| data.handle_command(command, now));
            }
            Message::CaptureLost(error) => self.lose_captures(&error),
            Message::Wake => {}
        }
    }

    /// Captures frames only while some peer is on sleeve.
    fn set_filter(&mut self) {
        let wanted = self.turns.shared.machine().data.wants_frames();
        if wanted == self.frames || self.sockets.is_empty() {
            return;
        }
        match self.sockets.iter().try_for_each(|socket| filter(socket.as_fd(), wanted)) {
            Ok(()) => self.frames = wanted,
            Err(error) => self.lose_captures(&error),
        }
    }

    /// Hands reports over as long as the control half takes them.
    fn report(&mut self) {
        let mut machine = self.turns.shared.machine();
        while let Some(mut event) = machine.data.poll_event() {
            let is_handshake = matches!(event, Event::Handshake { .. });
            if is_handshake && self.backlog.len() + self.events.max_capacity() / 2 >= self.events.capacity() {
                machine.data.handle_handshake_dropped();
                continue;
            }
            if let Event::Counters(counters) = &mut event {
                let capture = if self.sockets.is_empty() { String::new() } else { self.kind.to_string() };
                counters.shell = ShellCounters { capture, ..machine.counters.clone() };
            }
            if self.backlog.len() >= BACKLOG {
                self.backlog.pop_front();
                machine.counters.events_lost += 1;
            }
            self.backlog.push_back(event);
        }
        drop(machine);
        while let Some(event) = self.backlog.pop_front() {
            if let Err(mpsc::error::TrySendError::Full(event)) = self.events.try_send(event) {
                self.backlog.push_front(event);
                return;
            }
        }
    }

    fn lose_captures(&mut self, error: &io::Error) {
        // Each worker tells of its own.
        if !self.sockets.is_empty() {
            tracing::warn!(interface = self.config.interface, %error, "the capture interface is gone");
            self.sockets.clear();
            self.reopen_at = now() + self.reopen;
        }
    }

    fn reopen_captures(&mut self) {
        if !self.sockets.is_empty() || now() < self.reopen_at {
            return;
        }
        match self.open_captures() {
            Ok(()) => {
                tracing::info!(interface = self.config.interface, kind = %self.kind, "capturing");
                self.reopen = REOPEN.start;
            }
            Err(error) => {
                tracing::debug!(interface = self.config.interface, %error, "cannot capture yet");
                self.reopen = (self.reopen * 2).min(REOPEN.end);
                self.reopen_at = now() + self.reopen;
            }
        }
    }

    /// Opens a capture for each worker.
    ///
    /// # Errors
    /// `NotFound` when there is no such interface; else what the kernel or libpcap says.
    pub(super) fn open_captures(&mut self) -> io::Result<()> {
        let DataplaneConfig { interface, mtu, .. } = &self.config;
        let captures = self.kind.open(interface, *mtu, self.workers.len())?;
        // What can fail comes first: either every worker gets a capture, or none.
        let sockets = captures.iter().map(|capture| capture.fd().try_clone_to_owned());
        self.sockets = sockets.collect::<io::Result<_>>()?;
        self.frames = false;
        for (worker, capture) in self.workers.iter().zip(captures) {
            // A thread that has ended takes the others with it.
            let _ = worker.send(capture);
        }
        self.turns.shared.machine().counters.capture_opened += 1;
        self.turns.shared.wake_workers();
        Ok(())
    }
}
