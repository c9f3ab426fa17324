//! The state that the threads share, and how a thread runs one batch on the data plane.

use super::{coordinator::Notice, governor::Threads, now};
use crate::{
    dataplane::{Dataplane, Outputs},
    io::udp::Sockets,
    packet::{Run, Transmit},
    queue::Budget,
    wait::Pollers,
};
use nix::sys::eventfd::{EfdFlags, EventFd};
use std::{
    io,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, AtomicUsize, Ordering},
        mpsc::Sender,
    },
    time::Instant,
};

/// Runs batches on the data plane for one thread. Each worker and the coordinator has one.
pub(super) struct Driver {
    pub(super) shared: Arc<Shared>,
    /// The outputs of the last batch. The next batch recycles their buffers.
    pub(super) outputs: Outputs,
}

impl Driver {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self {
            shared,
            outputs: Outputs::default(),
        }
    }

    /// Locks the data plane, runs `work` as one batch, unlocks it, and sends the resulting
    /// datagrams. Frames for the bridge stay in `outputs.frames`, and the caller must take them
    /// before the next batch.
    pub(super) fn run_batch(&mut self, thread: u8, work: impl FnOnce(&mut Dataplane, Instant)) {
        let mut machine = self.shared.machine();
        let now = now(); // Read under the lock, so that the data plane's time is monotonic.
        machine.data.begin_batch(thread, &mut self.outputs);
        work(&mut machine.data, now);
        let has_changes = machine.data.end_batch(&mut self.outputs);
        let is_due_earlier = if has_changes {
            machine.plan_wake(now)
        } else {
            false
        };
        drop(machine);
        for transmit in &mut self.outputs.transmits {
            seal_and_send(&self.shared, transmit);
        }
        if is_due_earlier {
            self.shared.notify(Notice::Wake);
        }
    }
}

/// Encrypts and sends the datagrams for one next hop.
fn seal_and_send(shared: &Shared, transmit: &mut Transmit) {
    transmit.seal();
    for run in transmit.runs() {
        if let Err(error) = shared.sockets.send(transmit.egress, transmit.source, run) {
            send_failed(shared, &error, run);
        }
    }
}

/// Counts a failed send. The datagrams are dropped whatever the error; retransmission is left to
/// the upper layers.
fn send_failed(shared: &Shared, error: &io::Error, run: Run<'_>) {
    let mut machine = shared.machine();
    match error.raw_os_error() {
        Some(libc::EMSGSIZE) => {
            machine.data.io_counters().send_too_large += 1;
            machine.data.handle_too_large(run.to, run.segment, now());
            // Path MTU discovery may now have a probe due, which the coordinator sends.
            shared.notify(Notice::Wake);
        }
        Some(libc::ENOBUFS | libc::EAGAIN) => machine.data.io_counters().send_full += 1,
        _ => machine.data.io_counters().send_failed += 1,
    }
}

impl Drop for Driver {
    /// Stops all data plane threads when one exits, because the flows steered to that thread would
    /// be black-holed.
    fn drop(&mut self) {
        self.shared.end();
    }
}

/// The state shared by all data plane threads.
pub(super) struct Shared {
    machine: Mutex<Machine>,
    pub(super) sockets: Sockets,
    /// The memory of the workers' queues.
    pub(super) budget: Budget,
    /// The channel to the coordinator.
    pub(super) notices: Sender<Notice>,
    /// The number of commands queued in `notices`.
    pub(super) waiting: AtomicUsize,
    /// One eventfd per worker, to wake it.
    pub(super) wakes: Vec<EventFd>,
    pub(super) threads: Threads,
    pub(super) pollers: Arc<Pollers>,
    pub(super) stop: AtomicBool,
}

impl Shared {
    pub(super) fn new(
        data: Dataplane,
        sockets: Sockets,
        notices: Sender<Notice>,
        workers: u8,
    ) -> io::Result<Self> {
        let eventfd = |_| EventFd::from_flags(EfdFlags::EFD_NONBLOCK | EfdFlags::EFD_CLOEXEC);
        Ok(Self {
            machine: Mutex::new(Machine {
                data,
                wakes_at: now(),
            }),
            sockets,
            budget: Budget::default(),
            notices,
            waiting: AtomicUsize::new(0),
            wakes: (0..workers).map(eventfd).collect::<nix::Result<_>>()?,
            threads: Threads::new(workers),
            pollers: Arc::new(Pollers::new(workers)),
            stop: AtomicBool::new(false),
        })
    }

    /// Locks the data plane.
    pub(super) fn machine(&self) -> MutexGuard<'_, Machine> {
        self.machine
            .lock()
            .expect("the data plane stops when one of its threads panics")
    }

    pub(super) fn notify(&self, notice: Notice) {
        // If the coordinator has exited, all threads are stopping anyway.
        let _ = self.notices.send(notice);
    }

    pub(super) fn wake_workers(&self) {
        for wake in &self.wakes {
            // The write only fails if the counter is full, and then the worker is already awake.
            let _ = wake.write(1);
        }
    }

    /// Makes all threads stop.
    pub(super) fn end(&self) {
        self.stop.store(true, Ordering::Release);
        self.notify(Notice::Wake);
        self.wake_workers();
    }
}

/// The state behind the data plane lock.
pub(super) struct Machine {
    pub(super) data: Dataplane,
    /// When the coordinator's current sleep times out.
    pub(super) wakes_at: Instant,
}

impl Machine {
    /// Lowers `wakes_at` if an event or timer is due earlier. Returns `true` if the caller must
    /// wake the coordinator.
    pub(super) fn plan_wake(&mut self, now: Instant) -> bool {
        let due = if self.data.has_events() {
            Some(now)
        } else {
            self.data.poll_timeout()
        };
        match due {
            Some(due) if due < self.wakes_at => {
                self.wakes_at = due;
                true
            }
            _ => false,
        }
    }
}
