//! The first thread: besides its share of the traffic, it has everything that is there only once.

use super::{
    Command, DataplaneConfig, Event, ShellCounters, now,
    worker::{LONGEST_WAIT, Worker},
};
use crate::io::{
    capture::{Capture, CaptureKind, filter},
    sys,
};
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

/// Commands that are taken before frames get their turn.
const COMMANDS_AT_ONCE: usize = 1000;
/// Reports that may wait for a control half that is busy, beyond what the channel holds.
const BACKLOG: usize = 4096;
const BACKLOG_RETRY: Duration = Duration::from_millis(20);
const REOPEN: std::ops::Range<Duration> = Duration::from_millis(50)..Duration::from_secs(1);

/// The first thread.
pub(super) struct FirstThread {
    worker: Worker,
    /// Where the other threads get their captures from.
    others: Vec<Sender<Box<dyn Capture>>>,
    /// The sockets of those captures.
    sockets: Vec<OwnedFd>,
    /// Whether the captures let frames in.
    frames: bool,
    /// The next pause before the captures are opened again, and when it ends.
    reopen: Duration,
    reopen_at: Option<Instant>,
    kind: CaptureKind,
    config: DataplaneConfig,
    commands: Receiver<Command>,
    events: mpsc::Sender<Event>,
    backlog: VecDeque<Event>,
}

impl FirstThread {
    pub(super) fn new(
        worker: Worker,
        others: Vec<Sender<Box<dyn Capture>>>,
        config: DataplaneConfig,
        kind: CaptureKind,
        commands: Receiver<Command>,
        events: mpsc::Sender<Event>,
    ) -> Self {
        Self {
            worker,
            others,
            sockets: Vec::new(),
            frames: false,
            reopen: REOPEN.start,
            reopen_at: None,
            kind,
            config,
            commands,
            events,
            backlog: VecDeque::new(),
        }
    }

    pub(super) fn run(mut self) {
        while !self.worker.is_stopped() && !self.events.is_closed() {
            let pause = self.pause();
            let ready = match self.worker.wait(pause) {
                Ok(ready) => ready,
                Err(error) => {
                    return tracing::error!(%error, "the data half cannot wait for its sockets any more");
                }
            };
            if ready.wake {
                self.take_commands();
            }
            self.worker.traffic(ready);
            let lost = self.worker.access.shared.machine().capture_lost.take();
            if let Some(error) = lost {
                self.lose_captures(&error);
            }
            self.worker.access.turn().with(|data, now| {
                if data.poll_timeout().is_some_and(|due| now >= due) {
                    data.handle_timeout(now);
                }
            });
            self.worker.carry_out(ShellCounters::default());
            self.report();
            self.reopen_captures();
        }
    }

    /// How long this thread may sleep.
    fn pause(&self) -> Duration {
        let now = now();
        let retry = (!self.backlog.is_empty()).then(|| now + BACKLOG_RETRY);
        let missing = self.worker.capture.is_none().then(|| self.reopen_at.unwrap_or(now));
        let mut machine = self.worker.access.shared.machine();
        let due = [machine.data.poll_timeout(), retry, missing].into_iter().flatten().min();
        // Another thread may have had a turn since this one reported.
        let due = if machine.data.has_events() { Some(now) } else { due };
        machine.wakes_at = due;
        due.map_or(LONGEST_WAIT, |due| due.saturating_duration_since(now).min(LONGEST_WAIT))
    }

    fn take_commands(&mut self) {
        for taken in 0.. {
            if taken == COMMANDS_AT_ONCE {
                // There may be more: the next pass begins at once.
                self.worker.access.shared.wake();
                break;
            }
            let Ok(command) = self.commands.try_recv() else { break };
            self.worker.access.shared.waiting.fetch_sub(1, Ordering::Relaxed);
            self.worker.access.turn().with(|data, now| data.handle_command(command, now));
        }
        self.worker.carry_out(ShellCounters::default());
        self.set_filter();
    }

    /// Captures frames only while some peer is on sleeve.
    fn set_filter(&mut self) {
        let wanted = self.worker.access.shared.machine().data.wants_frames();
        if wanted == self.frames {
            return;
        }
        let own = self.worker.capture.iter().map(|capture| capture.fd());
        let all = own.chain(self.sockets.iter().map(AsFd::as_fd));
        match all.into_iter().try_for_each(|socket| filter(socket, wanted)) {
            Ok(()) => self.frames = wanted,
            Err(error) => self.lose_captures(&error),
        }
    }

    /// Hands reports over as long as the control half takes them.
    fn report(&mut self) {
        let mut machine = self.worker.access.shared.machine();
        while let Some(event) = machine.data.poll_event() {
            let is_handshake = matches!(event, Event::Handshake { .. });
            if is_handshake && self.backlog.len() + self.events.max_capacity() / 2 >= self.events.capacity() {
                machine.data.handle_handshake_dropped();
                continue;
            }
            if self.backlog.len() >= BACKLOG {
                self.backlog.pop_front();
                machine.counters.events_lost += 1;
            }
            self.backlog.push_back(event);
        }
        drop(machine);
        while let Some(event) = self.backlog.pop_front() {
            let event = self.complete(event);
            if let Err(mpsc::error::TrySendError::Full(event)) = self.events.try_send(event) {
                self.backlog.push_front(event);
                return;
            }
        }
    }

    /// Adds what only the threads count.
    fn complete(&mut self, event: Event) -> Event {
        let Event::Counters(mut counters) = event else { return event };
        let others = self.sockets.iter().filter_map(|socket| sys::dropped(socket).ok());
        let own = self.worker.capture.as_mut().map_or(0, |capture| capture.dropped());
        let shared = &self.worker.access.shared;
        let mut machine = shared.machine();
        machine.counters.capture_dropped += own + others.sum::<u64>();
        counters.shell = ShellCounters {
            capture: self.worker.capture.as_ref().map(|_| self.kind.to_string()).unwrap_or_default(),
            ..machine.counters.clone()
        };
        Event::Counters(counters)
    }

    fn lose_captures(&mut self, error: &io::Error) {
        tracing::warn!(interface = self.config.interface, %error, "the capture interface is gone");
        (self.worker.capture, self.frames) = (None, false);
        self.sockets.clear();
        self.reopen_at = Some(now() + self.reopen);
    }

    fn reopen_captures(&mut self) {
        if self.worker.capture.is_some() || self.reopen_at.is_some_and(|at| now() < at) {
            return;
        }
        match self.open_captures() {
            Ok(()) => {
                tracing::info!(interface = self.config.interface, kind = %self.kind, "capturing");
                self.reopen = REOPEN.start;
                self.set_filter();
            }
            Err(error) => {
                tracing::debug!(interface = self.config.interface, %error, "cannot capture yet");
                self.reopen = (self.reopen * 2).min(REOPEN.end);
                self.reopen_at = Some(now() + self.reopen);
            }
        }
    }

    /// Opens a capture for each thread.
    ///
    /// # Errors
    /// `NotFound` when there is no such interface; else what the kernel or libpcap says.
    pub(super) fn open_captures(&mut self) -> io::Result<()> {
        let DataplaneConfig { interface, mtu, .. } = &self.config;
        let mut captures = self.kind.open(interface, *mtu, 1 + self.others.len())?.into_iter();
        let own = captures.next();
        // What can fail comes first: either every thread gets a capture, or none.
        let sockets = captures.as_slice().iter().map(|capture| capture.fd().try_clone_to_owned());
        self.sockets = sockets.collect::<io::Result<_>>()?;
        (self.worker.capture, self.frames) = (own, false);
        for (other, capture) in self.others.iter().zip(captures) {
            // A thread that has ended takes the others with it.
            let _ = other.send(capture);
        }
        let shared = &self.worker.access.shared;
        shared.machine().counters.capture_opened += 1;
        shared.wake_all();
        Ok(())
    }
}
