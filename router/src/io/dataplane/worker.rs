//! One thread with its share of the traffic: from its sockets and its capture to the data half, and back.

use super::{Machine, Shared, now};
use crate::{
    dataplane::{Dataplane, Output, ShellCounters},
    io::{
        capture::{Capture, filter, filter_without},
        udp::{Readable, Sent, Sockets},
    },
    sleeve::crypt::Datagrams,
};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::{
    io,
    net::SocketAddr,
    os::fd::AsFd,
    sync::{Arc, MutexGuard, atomic::Ordering, mpsc::Receiver},
    time::{Duration, Instant},
};
use weft_fastpath::MacAddr;

/// Reads from each source before the others get their turn.
const ROUNDS: usize = 8;
/// The most senders that the filter of a capture names.
const MOST_EXCLUDED: usize = 16;
pub(super) const LONGEST_WAIT: Duration = Duration::from_secs(60);

/// One thread's sockets and capture.
pub(super) struct Worker {
    pub(super) access: Access,
    sockets: Sockets,
    /// `None` while the interface is missing.
    pub(super) capture: Option<Box<dyn Capture>>,
    /// Whether these were about to overflow when [`Worker::traffic`] last ended.
    sockets_crowded: bool,
    capture_crowded: bool,
    /// The senders whose frames the kernel keeps out of the capture.
    excluded: Vec<MacAddr>,
}

/// One thread's access to the data half.
pub(super) struct Access {
    number: usize,
    pub(super) shared: Arc<Shared>,
    /// What this thread has to do for the data half.
    outputs: Vec<Output>,
    /// Memory that goes back to the data half.
    used: Vec<Vec<u8>>,
}

/// One thread's turn with the data half. At its end, the data half wants some things done, and this thread has to do them.
pub(super) struct Turn<'a> {
    machine: MutexGuard<'a, Machine>,
    shared: &'a Shared,
    number: usize,
    outputs: &'a mut Vec<Output>,
    /// Read when the turn begins, so that time never goes back for the data half.
    now: Instant,
}

/// Which sources have something to read, as `poll` has said. The others are left alone: each attempt would be a system call
/// for nothing.
#[derive(Clone, Copy, Default)]
pub(super) struct Ready {
    capture: bool,
    /// The interface of the capture is gone.
    capture_lost: bool,
    /// Another thread wants something.
    pub(super) wake: bool,
    sockets: Readable,
}

impl Access {
    /// Waits for this thread's turn.
    pub(super) fn turn(&mut self) -> Turn<'_> {
        let Self { number, shared, outputs, used } = self;
        let mut machine = shared.machine();
        used.drain(..).for_each(|buffer| machine.data.recycle(buffer));
        Turn { machine, shared, number: *number, outputs, now: now() }
    }

    /// Hands over datagrams. They are decrypted while others have their turns.
    fn datagrams(&mut self, from: SocketAddr, segment: usize, bytes: &mut [u8], is_crowded: bool) {
        let sealed = self.shared.machine().data.find_keys(from, segment, bytes);
        let opened = sealed.open();
        self.turn().with(|data, now| {
            data.set_crowded(is_crowded);
            data.handle_datagrams(&opened, now);
        });
    }
}

impl Turn<'_> {
    /// Lets the data half work.
    pub(super) fn with<T>(&mut self, work: impl FnOnce(&mut Dataplane, Instant) -> T) -> T {
        work(&mut self.machine.data, self.now)
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let Self { machine, shared, number, outputs, .. } = self;
        outputs.extend(std::iter::from_fn(|| machine.data.poll_output()));
        if *number == 0 {
            return;
        }
        let due = machine.data.poll_timeout();
        let is_earlier = due.is_some_and(|due| machine.wakes_at.is_none_or(|planned| due < planned));
        if is_earlier || machine.data.has_events() {
            machine.wakes_at = due;
            shared.wake();
        }
    }
}

impl Worker {
    pub(super) fn new(number: usize, shared: Arc<Shared>, sockets: Sockets) -> Self {
        let access = Access { number, shared, outputs: Vec::new(), used: Vec::new() };
        Self {
            access,
            sockets,
            capture: None,
            sockets_crowded: false,
            capture_crowded: false,
            excluded: Vec::new(),
        }
    }

    /// Carries traffic until the data half ends. The first thread opens the captures.
    pub(super) fn run(mut self, captures: &Receiver<Box<dyn Capture>>) {
        while !self.is_stopped() {
            let ready = match self.wait(LONGEST_WAIT) {
                Ok(ready) => ready,
                Err(error) => {
                    return tracing::error!(%error, "a data thread cannot wait for its sockets any more");
                }
            };
            match captures.try_iter().last() {
                // `ready` is about the capture that is replaced.
                Some(capture) => self.capture = Some(capture),
                None => self.traffic(ready),
            }
        }
    }

    /// Closes this thread's capture, and tells the first thread.
    fn lose_capture(&mut self, error: io::Error) {
        self.capture = None;
        self.access.shared.machine().capture_lost = Some(error);
        self.access.shared.wake();
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.access.shared.stop.load(Ordering::Acquire)
    }

    /// Waits until there is something to read, but not longer than this.
    pub(super) fn wait(&self, pause: Duration) -> io::Result<Ready> {
        // Rounded up: waking a moment too early would mean waking twice.
        let pause =
            Duration::from_millis(u64::try_from(pause.as_micros().div_ceil(1000)).unwrap_or(u64::MAX));
        let readable = PollFlags::POLLIN;
        // The wake-up, at most three for the sockets, and the capture, which stands first; unused places wait for no event.
        let wake = &self.access.shared.wakes[self.access.number];
        let mut fds = [const { PollFlags::empty() }; 5].map(|nothing| PollFd::new(wake.as_fd(), nothing));
        let capture = self.capture.as_ref().map(|capture| capture.fd());
        let used = capture.into_iter().chain([wake.as_fd()]).chain(self.sockets.fds());
        for (place, fd) in fds.iter_mut().zip(used) {
            *place = PollFd::new(fd, readable);
        }
        match poll(&mut fds, PollTimeout::try_from(pause).unwrap_or(PollTimeout::MAX)) {
            Ok(_) | Err(nix::errno::Errno::EINTR) => {}
            Err(error) => return Err(error.into()),
        }
        let broken = PollFlags::POLLERR | PollFlags::POLLHUP | PollFlags::POLLNVAL;
        let capture_lost = capture.is_some() && fds[0].revents().is_some_and(|said| said.intersects(broken));
        let mut said = fds.iter().map(|fd| fd.any().unwrap_or(true));
        let mut next = || said.next().unwrap_or_default();
        let capture = capture.is_some() && next();
        let ready = Ready { capture, capture_lost, wake: next(), sockets: [next(), next(), next()] };
        if ready.wake {
            let _ = wake.read();
        }
        Ok(ready)
    }

    /// Reads in turn from the sockets and the capture that are ready, until they are empty, but at most [`ROUNDS`] times.
    pub(super) fn traffic(&mut self, mut ready: Ready) {
        if ready.capture_lost {
            self.lose_capture(io::Error::from_raw_os_error(libc::ENETDOWN));
        }
        for _ in 0..ROUNDS {
            let Self { access, sockets, sockets_crowded, .. } = self;
            let mut counters = ShellCounters::default();
            sockets.receive(
                &mut ready.sockets,
                &mut |from, segment, bytes| access.datagrams(from, segment, bytes, *sockets_crowded),
                &mut counters,
            );
            self.carry_out(counters);
            if let Some(capture) = self.capture.as_mut().filter(|_| ready.capture) {
                // The turn begins with the first frame, when all have been read.
                let (mut access, mut turn) = (Some(&mut self.access), None);
                let more = capture.receive(&mut |frame, vnet| {
                    turn = turn.take().or_else(|| access.take().map(Access::turn));
                    let Some(turn) = &mut turn else { return };
                    turn.with(|data, now| {
                        data.set_crowded(self.capture_crowded);
                        data.handle_captured(frame, vnet, now);
                    });
                });
                drop(turn);
                self.carry_out(ShellCounters::default());
                ready.capture = more.unwrap_or_else(|error| {
                    self.lose_capture(error);
                    false
                });
            }
            if !ready.capture && !ready.sockets.contains(&true) {
                break;
            }
        }
        // The kernel is asked only about queues that are still not empty.
        self.sockets_crowded = ready.sockets.contains(&true) && self.sockets.are_crowded();
        self.capture_crowded =
            ready.capture && self.capture.as_mut().is_some_and(|capture| capture.is_crowded());
        if (self.capture_crowded || !self.excluded.is_empty())
            && let Err(error) = self.exclude_busiest()
        {
            self.lose_capture(error);
        }
    }

    /// Has the kernel drop the frames of the busiest senders while the capture is crowded. With segmentation offload, a
    /// container can make frames faster than this thread can read them.
    fn exclude_busiest(&mut self) -> io::Result<()> {
        let machine = self.access.shared.machine();
        let mut busiest = Vec::new();
        if self.capture_crowded {
            busiest.extend(machine.data.busiest_senders().take(MOST_EXCLUDED));
        }
        if busiest == self.excluded {
            return Ok(());
        }
        self.excluded = busiest;
        match &self.capture {
            Some(capture) if machine.data.wants_frames() => filter_without(capture.fd(), &self.excluded),
            Some(capture) => filter(capture.fd(), false),
            None => Ok(()),
        }
    }

    /// Does what the data half wants done, and tells it what went wrong. `counters` is what was counted before.
    pub(super) fn carry_out(&mut self, mut counters: ShellCounters) {
        let (mut too_large, mut inject_failed) = (Vec::new(), 0);
        loop {
            let Access { outputs, used, .. } = &mut self.access;
            for output in outputs.drain(..) {
                used.push(match output {
                    Output::Transmit(batch, source) => {
                        let Datagrams { to, segment, bytes } = batch.seal();
                        let sent = self.sockets.send(source, to, segment, &bytes, &mut counters);
                        if sent == Sent::TooLarge {
                            too_large.push((to, segment.min(bytes.len())));
                        }
                        bytes
                    }
                    Output::Inject { frame, vnet } => {
                        let injected = self.capture.as_mut().map(|capture| capture.inject(&frame, vnet));
                        inject_failed += u32::from(!matches!(injected, Some(Ok(()))));
                        frame
                    }
                });
            }
            if too_large.is_empty() && inject_failed == 0 && counters == ShellCounters::default() {
                return;
            }
            let mut turn = self.access.turn();
            turn.machine.counters.add(&std::mem::take(&mut counters));
            turn.with(|data, now| {
                (0..std::mem::take(&mut inject_failed)).for_each(|_| data.handle_inject_failed());
                too_large.drain(..).for_each(|(to, size)| data.handle_too_large(to, size, now));
            });
        }
    }
}

impl Drop for Worker {
    /// No thread goes on without the others: each has its share of the flows.
    fn drop(&mut self) {
        self.access.shared.end();
    }
}
