//! One thread with its share of the traffic. It sleeps until its capture or one of its sockets has something, and reads that once.
//!
//! Then it takes its turn with the data half ([`Turns`]), and afterwards does what the data half wants done.

use super::{Message, Shared, now};
use crate::{
    dataplane::{Dataplane, Outputs, Reader},
    io::{
        capture::{Capture, filter, filter_without},
        sys::Inbox,
        udp::Socket,
    },
    sleeve::packet::{Batch, Run},
};
use nix::sys::{
    epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout},
    socket::{getsockopt, sockopt::SocketError},
};
use std::{
    io,
    sync::{Arc, atomic::Ordering, mpsc::Receiver},
    time::Instant,
};
use weft_fastpath::MacAddr;

/// What has woken the thread. Its sockets are 0 and 1.
const CAPTURE: u64 = 10;
const SPARE_PORTS: u64 = 11;
const COORDINATOR: u64 = 12;

/// The most datagrams of one turn. They are still in the processor's cache when it begins.
const DATAGRAMS: usize = 64;
/// The most senders that the filter of a capture names.
const MOST_EXCLUDED: usize = 16;

/// One thread's sources, and its turns with the data half.
pub(super) struct Worker {
    number: u8,
    epoll: Epoll,
    turns: Turns,
    inbox: Inbox,
    /// The coordinator sends new captures here. The current one is in `turns`.
    captures: Receiver<Box<dyn Capture>>,
    /// Whether the capture was about to overflow after the last read.
    is_crowded: bool,
    /// The senders whose frames the kernel keeps out of the capture.
    excluded: Vec<MacAddr>,
}

impl Worker {
    pub(super) fn new(
        number: u8,
        shared: &Arc<Shared>,
        captures: Receiver<Box<dyn Capture>>,
    ) -> io::Result<Self> {
        let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
        epoll.add(&shared.wakes[usize::from(number)], readable(COORDINATOR))?;
        for (place, socket) in (0..).zip(shared.sockets.of(number)) {
            epoll.add(socket, readable(place))?;
        }
        // Only one thread reads the spare ports, so that their datagrams keep their order.
        if let Some(spare) = shared.sockets.spare_fd().filter(|_| number == 0) {
            epoll.add(spare, readable(SPARE_PORTS))?;
        }
        let turns = Turns::new(Arc::clone(shared));
        Ok(Self {
            number,
            epoll,
            turns,
            inbox: Inbox::new(),
            captures,
            is_crowded: false,
            excluded: Vec::new(),
        })
    }

    /// Carries traffic until the data half ends.
    pub(super) fn run(mut self) {
        let shared = Arc::clone(&self.turns.shared);
        let sockets = shared.sockets.of(self.number);
        let (mut events, mut last_source) = ([EpollEvent::empty(); 5], COORDINATOR);
        while !shared.stop.load(Ordering::Acquire) {
            // Only a signal can make this fail.
            let count = self.epoll.wait(&mut events, EpollTimeout::NONE).unwrap_or(0);
            for event in &events[..count] {
                // When the sources alternate, as for a ping, only one packet is read: looking for more would delay it.
                let only_one = count == 1 && event.data() != last_source;
                last_source = event.data();
                match event.data() {
                    CAPTURE if event.events().contains(EpollFlags::EPOLLERR) => self.take_error(),
                    CAPTURE => self.read_capture(only_one),
                    SPARE_PORTS => self.read_spare_ports(),
                    COORDINATOR => self.replace_capture(),
                    place => self.read_socket(&sockets[usize::from(place == 1)], only_one),
                }
            }
        }
    }

    /// Takes frames from the bridge to the network.
    fn read_capture(&mut self, only_one: bool) {
        let Some(mut capture) = self.turns.capture.take() else { return };
        let read = capture.read(only_one);
        self.turns.take(|data, now| {
            data.set_reader(Reader { thread: self.number, is_crowded: self.is_crowded });
            capture.hand_over(&mut |frame, vnet| data.handle_captured(frame, vnet, now));
        });
        self.turns.capture = Some(capture);
        match read {
            Ok(false) if !self.is_crowded => {}
            Ok(may_have_more) => self.make_room(may_have_more),
            Err(error) => self.capture_failed(error),
        }
    }

    /// Takes datagrams from the network to the bridge.
    fn read_socket(&mut self, socket: &Socket, only_one: bool) {
        let may_have_more = match self.inbox.read(socket, only_one) {
            Ok(may_have_more) => may_have_more,
            Err(error) => return self.socket_failed(&error),
        };
        let reader = Reader { thread: self.number, is_crowded: may_have_more && socket.is_crowded() };
        let opener = self.turns.shared.machine().data.opener();
        let (mut datagrams, mut opened) = (socket.datagrams(&mut self.inbox), Vec::new());
        loop {
            opened.extend(datagrams.by_ref().take(DATAGRAMS).map(|(from, bytes)| opener.open(from, bytes)));
            if opened.is_empty() {
                return;
            }
            self.turns.take(|data, now| {
                data.set_reader(reader);
                opened.drain(..).for_each(|datagram| data.handle_datagram(&datagram, now));
            });
        }
    }

    /// Reads the ports that a gateway has beside the router's own.
    fn read_spare_ports(&mut self) {
        let shared = Arc::clone(&self.turns.shared);
        shared.sockets.readable_spares().for_each(|spare| self.read_socket(&spare, false));
    }

    /// Counts what the capture has lost, and has the kernel drop the frames of the busiest senders while it is crowded. With
    /// segmentation offload, a container can make frames faster than this thread can read them.
    fn make_room(&mut self, may_have_more: bool) {
        let Some(capture) = &mut self.turns.capture else { return };
        self.is_crowded = may_have_more && capture.is_crowded();
        if !self.is_crowded && self.excluded.is_empty() {
            return;
        }
        let dropped = capture.dropped();
        let mut machine = self.turns.shared.machine();
        machine.counters.capture_dropped += dropped;
        let busiest = machine.data.busiest_senders().take(if self.is_crowded { MOST_EXCLUDED } else { 0 });
        let busiest: Vec<MacAddr> = busiest.collect();
        if busiest == self.excluded {
            return;
        }
        self.excluded = busiest;
        let filtered = if machine.data.wants_frames() {
            filter_without(capture.fd(), &self.excluded)
        } else {
            filter(capture.fd(), false)
        };
        drop(machine);
        if let Err(error) = filtered {
            self.capture_failed(error);
        }
    }

    /// Fetches the error that the kernel has noted for the capture.
    fn take_error(&mut self) {
        let error =
            self.turns.capture.as_ref().and_then(|capture| getsockopt(&capture.fd(), SocketError).ok());
        if let Some(number @ 1..) = error {
            self.capture_failed(io::Error::from_raw_os_error(number));
        }
    }

    /// A datagram with a wrong checksum wakes the thread, and is then not there.
    fn socket_failed(&self, error: &io::Error) {
        self.turns.shared.machine().counters.receive_failed +=
            u64::from(error.kind() != io::ErrorKind::WouldBlock);
    }

    fn capture_failed(&mut self, error: io::Error) {
        if error.kind() == io::ErrorKind::WouldBlock {
            return;
        }
        if error.raw_os_error() == Some(libc::EINVAL) {
            // The virtio header cannot describe a frame, and the kernel has dropped it. An empty one is counted in its place.
            return self.turns.take(|data, now| data.handle_captured(&[], None, now));
        }
        self.close_capture();
        // The kernel still gives this thread its share of the flows, so all captures are opened again.
        self.turns.shared.tell(Message::CaptureLost(error));
    }

    fn replace_capture(&mut self) {
        let _ = self.turns.shared.wakes[usize::from(self.number)].read();
        let Some(capture) = self.captures.try_iter().last() else { return };
        self.close_capture();
        match self.epoll.add(capture.fd(), readable(CAPTURE)) {
            Ok(()) => self.turns.capture = Some(capture),
            Err(errno) => self.turns.shared.tell(Message::CaptureLost(errno.into())),
        }
    }

    fn close_capture(&mut self) {
        if let Some(capture) = self.turns.capture.take() {
            // Closing it would not remove it from epoll, because the coordinator has a copy of the descriptor.
            let _ = self.epoll.delete(capture.fd());
        }
        self.is_crowded = false;
        self.excluded.clear();
    }
}

fn readable(source: u64) -> EpollEvent {
    EpollEvent::new(EpollFlags::EPOLLIN, source)
}

/// The turns of one thread with the data half. The coordinator takes turns, too.
pub(super) struct Turns {
    pub(super) shared: Arc<Shared>,
    /// Where frames go to the bridge. `None` while the interface is missing, and in threads that receive nothing.
    capture: Option<Box<dyn Capture>>,
    /// What the last turn wanted done. Its memory goes back to the data half in the next.
    outputs: Outputs,
}

impl Turns {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self { shared, capture: None, outputs: Outputs::default() }
    }

    /// Waits for this thread's turn, lets the data half work, ends the turn, and carries out what follows from it.
    pub(super) fn take(&mut self, work: impl FnOnce(&mut Dataplane, Instant)) {
        let mut machine = self.shared.machine();
        let now = now(); // Read within the turn, so that time never goes back for the data half.
        machine.data.recycle(&mut self.outputs);
        work(&mut machine.data, now);
        machine.data.end_turn(&mut self.outputs);
        let is_due_earlier = machine.plan_wake(now);
        drop(machine);
        self.inject();
        self.outputs.batches.iter_mut().for_each(|batch| transmit(&self.shared, batch));
        if is_due_earlier {
            self.shared.tell(Message::Wake);
        }
    }

    /// Hands the frames that have arrived to the bridge.
    fn inject(&mut self) {
        for (frame, vnet) in &self.outputs.frames {
            if self.capture.as_mut().is_none_or(|capture| capture.inject(frame, *vnet).is_err()) {
                self.shared.machine().data.handle_inject_failed();
            }
        }
    }
}

/// Encrypts the datagrams of a batch and sends them.
fn transmit(shared: &Shared, batch: &mut Batch) {
    batch.seal();
    for run in batch.runs() {
        if let Err(error) = shared.sockets.send(batch.source, run) {
            send_failed(shared, &error, run);
        }
    }
}

/// Datagrams that cannot be sent are dropped and counted, whatever the reason: whoever needs them repeats them.
fn send_failed(shared: &Shared, error: &io::Error, run: Run<'_>) {
    let mut machine = shared.machine();
    match error.raw_os_error() {
        Some(libc::EMSGSIZE) => {
            machine.counters.send_too_large += 1;
            machine.data.handle_too_large(run.to, run.segment, now());
            shared.tell(Message::Wake);
        }
        Some(libc::ENOBUFS | libc::EAGAIN) => machine.counters.send_full += 1,
        _ => machine.counters.send_failed += 1,
    }
}

impl Drop for Turns {
    /// No thread goes on without the others: each has its share of the flows.
    fn drop(&mut self) {
        self.shared.end();
    }
}
