//! A worker thread, which forwards its share of the traffic.
//!
//! It alternates between two steps: it drains its capture and sockets into its [`FlowQueue`], and
//! it forwards one batch from that queue. Reading comes first, so that a backlog builds where it
//! can be scheduled, and not in the kernel's socket buffers, which are FIFOs.

use super::{Driver, Shared, coordinator::Notice, now, random_seed};
use crate::{
    coalesce::tcp::Rejoiner,
    drop_reason::DropReason,
    frame::{Frame, OwnedFrame},
    io::{
        capture::{Capture, filter, filter_without},
        sys::RecvBuffers,
        udp::Socket,
    },
    overload::{Backlog, Overload},
    packet::Opened,
    pool::FramePool,
    queue::{BATCH_COST, Dequeued, FlowQueue, Origin, Packet, cost},
    transit::TransitRun,
    wait::{Input, NAP, Poll, Polled, Read, Wait, Waiter},
};
use nix::poll::{PollFd, PollFlags, ppoll};
use nix::sys::{
    epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout},
    socket::{getsockopt, sockopt::SocketError},
};
use std::{
    io,
    os::fd::AsFd,
    sync::{Arc, atomic::Ordering, mpsc::Receiver},
    time::{Duration, Instant},
};
use weft_gossip::io::supervisor::Supervised;

/// The epoll tokens. The worker's two UDP sockets use the tokens 0 and 1, and those for distant
/// gateways `DISTANT` and the next.
const DISTANT: u64 = 2;
const CAPTURE: u64 = 10;
const SPARE_PORTS: u64 = 11;
const COORDINATOR: u64 = 12;

/// The maximum number of datagrams per batch, small enough that they stay in the CPU cache after
/// decryption.
const DATAGRAMS: usize = 64;
/// The maximum cost (`queue::cost`: bytes, plus a fixed amount per packet) that is read from one
/// socket between two batches, so that a flood cannot stop all forwarding.
const READ_COST: usize = 4 * BATCH_COST;
/// How long a worker keeps the spare buffers of its last backlog, in milliseconds. It exceeds the
/// RTT of any line, so they last from one of TCP's bursts to the next.
const KEEP_SPARES: u16 = 1000;

/// The state of one worker thread.
pub(super) struct Worker {
    thread: u8,
    epoll: Epoll,
    driver: Driver,
    buffers: RecvBuffers,
    /// The capture on the sleeve port; `None` while the interface is missing.
    capture: Option<Box<dyn Capture>>,
    /// Receives newly opened captures from the coordinator.
    captures: Receiver<Box<dyn Capture>>,
    overload: Overload,
    waiter: Waiter,
    rejoiner: Rejoiner,
    /// The last datagrams to relay, which are not queued yet.
    transit: Option<TransitRun>,
    queue: FlowQueue,
    /// The batch that is being forwarded.
    batch: Dequeued,
    /// The frames of that batch that go to the bridge.
    for_bridge: Vec<OwnedFrame>,
    /// The buffers of captured and rejoined frames, and of transit datagrams. Those of received
    /// frames belong to the data plane.
    pool: FramePool,
    /// When to free the spare buffers that a backlog has left in `pool`.
    free_spares_at: Option<Instant>,
}

impl Worker {
    pub(super) fn new(
        thread: u8,
        shared: &Arc<Shared>,
        captures: Receiver<Box<dyn Capture>>,
    ) -> io::Result<Self> {
        let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
        epoll.add(&shared.wakes[usize::from(thread)], readable(COORDINATOR))?;
        for (token, socket) in (0..).zip(shared.sockets.of(thread)) {
            epoll.add(socket, readable(token))?;
        }
        for (token, socket) in (DISTANT..).zip(shared.sockets.distant_of(thread)) {
            epoll.add(socket, readable(token))?;
        }

        // Only one thread reads the spare ports, so that their datagrams keep their order.
        if let Some(spare) = shared.sockets.spare_fd()
            && thread == 0
        {
            epoll.add(spare, readable(SPARE_PORTS))?;
        }
        let driver = Driver::new(Arc::clone(shared));
        Ok(Self {
            thread,
            epoll,
            driver,
            buffers: RecvBuffers::for_datagrams(),
            capture: None,
            captures,
            overload: Overload::default(),
            waiter: Waiter::new(Arc::clone(&shared.pollers), now()),
            rejoiner: Rejoiner::default(),
            transit: None,
            queue: FlowQueue::new(random_seed(), shared.budget.clone()),
            batch: Dequeued::default(),
            for_bridge: Vec::new(),
            pool: FramePool::for_worker(shared.wakes.len()),
            free_spares_at: None,
        })
    }

    /// Forwards traffic until the data plane stops.
    pub(super) fn run(mut self) {
        let shared = Arc::clone(&self.driver.shared);
        let sockets = shared.sockets.of(self.thread);
        let distant = shared.sockets.distant_of(self.thread);
        // There are seven epoll tokens.
        let mut events = [EpollEvent::empty(); 7];
        let mut last_source = COORDINATOR;
        let waker = Arc::clone(&shared);
        let supervised =
            Supervised::thread("a worker of the data plane", move || waker.wake_workers());
        shared.threads.register(self.thread.into());
        let mut slice_ends_at = now();
        while !shared.stop.load(Ordering::Acquire) {
            let is_idle = self.queue.is_empty();
            let count = self.wait(&mut events);
            let now = now();
            for event in &events[..count] {
                // When input alternates between the capture and a socket (as with ping), a second
                // packet is rarely queued. In that case, read only one packet to keep latency low.
                let only_one = is_idle && count == 1 && event.data() != last_source;
                last_source = event.data();
                match event.data() {
                    CAPTURE if event.events().contains(EpollFlags::EPOLLERR) => self.take_error(),
                    CAPTURE => self.read_capture(only_one, now),
                    SPARE_PORTS => self.read_spare_ports(now),
                    COORDINATOR => {
                        self.replace_capture();
                        supervised.answer();
                    }
                    token @ ..DISTANT => {
                        let socket = &sockets[usize::from(token == 1)];
                        let read = self.read_socket(socket, only_one, now);
                        self.waiter.handle_read(Input::Socket, read, now);
                    }
                    token => self.read_distant(distant, usize::from(token > DISTANT), now),
                }
            }
            self.end_pauses(distant, now);
            self.forward(now);
            self.free_spares(now);
            if now >= slice_ends_at {
                slice_ends_at = shared.threads.end_time_slice();
            }
        }
    }

    /// Waits for work, as the traffic suggests. Returns the number of events, which may be zero.
    fn wait(&mut self, events: &mut [EpollEvent]) -> usize {
        if !self.queue.is_empty() {
            return self.look(events);
        }
        let now = now();
        // Both system calls fail only when they are interrupted by a signal.
        match self.waiter.next(now) {
            Wait::Poll(poll) => self.poll(&poll, events, now),
            Wait::Nap => {
                std::thread::park_timeout(NAP);
                self.look(events)
            }
            Wait::Until(end) => {
                // The timeout of `epoll_wait` is in whole milliseconds.
                let rest = end.saturating_duration_since(now);
                let epoll = PollFd::new(self.epoll.0.as_fd(), PollFlags::POLLIN);
                let _ = ppoll(&mut [epoll], Some(rest.into()), None);
                self.look(events)
            }
            Wait::Sleep => {
                let timeout = self.free_spares_at.map(|_| KEEP_SPARES);
                self.epoll.wait(events, timeout).unwrap_or(0)
            }
        }
    }

    /// Returns the number of events that are ready now.
    fn look(&self, events: &mut [EpollEvent]) -> usize {
        self.epoll.wait(events, EpollTimeout::ZERO).unwrap_or(0)
    }

    /// Looks for events until there is one or the window closes, and yields between two looks.
    fn poll(&mut self, poll: &Poll, events: &mut [EpollEvent], began: Instant) -> usize {
        let mut count = self.look(events);
        let mut took = Duration::ZERO;
        while count == 0 && took < poll.window {
            std::thread::yield_now();
            count = self.look(events);
            took = now() - began;
        }
        let has_input = count > 0;
        self.waiter.handle_polled(Polled { took, has_input });
        let threads = &self.driver.shared.threads;
        threads.count_polling(self.thread.into(), took);
        count
    }

    /// Queues frames from the bridge.
    fn read_capture(&mut self, only_one: bool, now: Instant) {
        let Some(capture) = &mut self.capture else {
            return;
        };
        let mut total = 0;
        let mut frames = Read::default();
        let mut read = Ok(true);
        while total < READ_COST && matches!(read, Ok(true)) {
            read = capture.read(only_one, &mut self.pool, &mut |bytes, vnet| {
                total += cost(bytes.len());
                frames.packets += 1;
                frames.bytes += bytes.len();
                self.overload.observe(&bytes);
                let origin = Origin::Captured(vnet);
                self.queue.push(Packet { origin, bytes }, now);
            });
        }
        self.waiter.handle_read(Input::Capture, frames, now);

        let has_backlog = matches!(read, Ok(true));
        // The kernel's statistics cost system calls, so they are read only with a backlog.
        let backlog = if has_backlog {
            capture.backlog()
        } else {
            Backlog::Harmless
        };
        let new_floods = self.overload.update(backlog, now);
        if has_backlog {
            let dropped = capture.dropped();
            let data = &mut self.driver.shared.machine().data;
            data.io_counters().capture_dropped += dropped;
            data.io_counters().floods_filtered += new_floods as u64;
        }

        match read {
            Ok(_) if new_floods > 0 => self.filter_floods(),
            Ok(_) => {}
            Err(error) => self.capture_failed(error),
        }
    }

    /// Replaces the capture filter by one that drops the flows that overload the capture
    /// (`overload.rs`).
    fn filter_floods(&mut self) {
        let Some(capture) = &self.capture else { return };
        // The coordinator sets this filter too. Holding the lock keeps `wants_frames` from changing
        // before the filter is attached.
        let machine = self.driver.shared.machine();
        let filtered = if machine.data.wants_frames() {
            filter_without(capture.fd(), self.overload.floods())
        } else {
            filter(capture.fd(), false)
        };
        drop(machine);
        if let Err(error) = filtered {
            self.capture_failed(error);
        }
    }

    /// Reads datagrams from the network.
    fn read_socket(&mut self, socket: &Socket, only_one: bool, now: Instant) -> Read {
        let mut read = Read::default();
        let mut total = 0;
        while total < READ_COST {
            let may_have_more = match self.buffers.read(socket, only_one) {
                Ok(may_have_more) => may_have_more,
                Err(error) => {
                    self.socket_failed(&error);
                    return read;
                }
            };
            for (run, meta) in self.buffers.messages() {
                total += cost(run.len());
                read.bytes += run.len();
                read.packets += meta
                    .segment
                    .map_or(1, |size| run.len().div_ceil(size.max(1)));
            }
            self.receive(socket, now);
            if !may_have_more {
                return read;
            }
        }

        // The socket still has a backlog, so its buffer may have overflowed.
        let dropped = socket.dropped();
        let data = &mut self.driver.shared.machine().data;
        data.io_counters().socket_dropped += dropped;
        read
    }

    /// Reads one of the sockets for distant gateways. While it is paused, epoll does not report it.
    fn read_distant(&mut self, sockets: &[Socket], index: usize, now: Instant) {
        let read = self.read_socket(&sockets[index], false, now);
        let was_paused = self.waiter.paused_until(index).is_some();
        self.waiter.handle_read(Input::Distant(index), read, now);
        let is_paused = self.waiter.paused_until(index).is_some();
        if is_paused != was_paused {
            let mut flags = EpollFlags::empty();
            flags.set(EpollFlags::EPOLLIN, !is_paused);
            let mut event = EpollEvent::new(flags, DISTANT + index as u64);
            // This fails only for a descriptor that is not registered.
            let _ = self.epoll.modify(&sockets[index], &mut event);
        }
    }

    /// Reads the sockets for distant gateways whose pause is over.
    fn end_pauses(&mut self, sockets: &[Socket], now: Instant) {
        for index in 0..sockets.len() {
            let end = self.waiter.paused_until(index);
            if end.is_some_and(|end| end <= now) {
                self.read_distant(sockets, index, now);
            }
        }
    }

    /// Reads a gateway's spare ports.
    fn read_spare_ports(&mut self, now: Instant) {
        let shared = Arc::clone(&self.driver.shared);
        for spare in shared.sockets.readable_spares() {
            let read = self.read_socket(&spare, false, now);
            self.waiter.handle_read(Input::Socket, read, now);
        }
    }

    /// Decrypts the datagrams of the last read. Queues their frames and the datagrams to relay.
    /// Control traffic is handled at once.
    fn receive(&mut self, socket: &Socket, now: Instant) {
        let opener = self.driver.shared.machine().data.opener();
        let mut datagrams = socket.datagrams(&mut self.buffers);
        let mut opened = Vec::new();
        let has_gso = self.capture.as_deref().is_some_and(Capture::has_gso);
        loop {
            opened.extend(
                datagrams
                    .by_ref()
                    .take(DATAGRAMS)
                    .map(|(from, bytes)| opener.open(from, bytes)),
            );
            if opened.is_empty() {
                return;
            }
            self.driver.run_batch(self.thread, |data, now| {
                for datagram in opened.drain(..) {
                    if let Ok(Opened::ForOthers(from, header, bytes)) = &datagram
                        && let Some(run) = &mut self.transit
                        && run.absorb(*from, header, bytes)
                    {
                        continue;
                    }
                    match datagram {
                        Ok(Opened::ForOthers(from, header, bytes))
                            if data.is_transit(from, &header) =>
                        {
                            let next = TransitRun::new(from, header, bytes, &mut self.pool);
                            if let Some(run) = self.transit.replace(next) {
                                self.queue.push(run.close(&mut self.pool), now);
                            }
                        }
                        _ => data.handle_datagram(&datagram, now),
                    }
                }
            });
            // The buffers of absorbed segments stay, and the next batch recycles them.
            self.driver.outputs.frames.retain_mut(|(bytes, vnet)| {
                if has_gso {
                    let frame = Frame { bytes, vnet: *vnet };
                    let enqueue = |run| self.queue.push(Packet::rejoined(run), now);
                    if self.rejoiner.absorb(frame, &mut self.pool, enqueue) {
                        return true;
                    }
                }
                let origin = Origin::Received(*vnet);
                let bytes = std::mem::take(bytes);
                self.queue.push(Packet { origin, bytes }, now);
                false
            });
        }
    }

    /// Forwards the next batch from the queue.
    fn forward(&mut self, now: Instant) {
        let enqueue = |run| self.queue.push(Packet::rejoined(run), now);
        self.rejoiner.flush(&mut self.pool, enqueue);
        if let Some(run) = self.transit.take() {
            self.queue.push(run.close(&mut self.pool), now);
        }
        self.queue.pop_batch(now, &mut self.batch);
        self.inject();
        self.send();
        self.count_congestion(now);
        if self.overload.expire(self.queue.is_empty(), now) {
            self.filter_floods();
        }
    }

    /// Empties the pools some time after a backlog. Their buffers lie all over the memory that the
    /// backlog took, and would keep the allocator from returning that.
    fn free_spares(&mut self, now: Instant) {
        if !self.queue.is_empty() {
            self.free_spares_at = Some(now + Duration::from_millis(KEEP_SPARES.into()));
        } else if self.free_spares_at.take_if(|at| *at <= now).is_some() {
            self.pool.clear();
            self.driver.shared.machine().data.free_spares();
        }
    }

    /// Injects the received frames of the batch into the bridge.
    fn inject(&mut self) {
        let frames = &mut self.for_bridge;
        for packet in &mut self.batch.packets {
            if let Origin::Received(vnet) | Origin::Rejoined(vnet) = packet.origin {
                frames.push((std::mem::take(&mut packet.bytes), vnet));
            }
        }
        if frames.is_empty() {
            return;
        }

        let failed = match &mut self.capture {
            Some(capture) => capture.inject(frames),
            None => frames.len(),
        };
        for _ in 0..failed {
            let data = &mut self.driver.shared.machine().data;
            data.handle_dropped(DropReason::InjectFailed);
        }
        let injected = self.batch.packets.extract_if(.., |packet| {
            matches!(packet.origin, Origin::Received(_) | Origin::Rejoined(_))
        });
        for (packet, (bytes, vnet)) in injected.zip(frames.drain(..)) {
            if matches!(packet.origin, Origin::Rejoined(_)) {
                self.pool.recycle(bytes);
            } else {
                // The next batch returns this buffer to the data plane's pool.
                self.driver.outputs.frames.push((bytes, vnet));
            }
        }
    }

    /// Sends the rest of the batch to the network.
    fn send(&mut self) {
        if self.batch.packets.is_empty() {
            return;
        }
        self.driver.run_batch(self.thread, |data, now| {
            self.queue.flood_copies = data.flood_copies();
            for Packet { origin, bytes } in self.batch.packets.drain(..) {
                match origin {
                    Origin::Captured(vnet) => {
                        data.handle_captured(&bytes, vnet, now);
                        self.pool.recycle(bytes);
                    }
                    Origin::Transit(from, segment) => {
                        if let Some(buffer) = data.handle_run(from, segment, bytes, now) {
                            self.pool.recycle(buffer);
                        }
                    }
                    // `inject` has taken the received frames, and only shapers hold switched ones.
                    Origin::Received(_) | Origin::Rejoined(_) | Origin::Switched(..) => {}
                }
            }
        });
        let transmits = &mut self.driver.outputs.transmits;
        for transmit in transmits.extract_if(.., |transmit| transmit.is_lent) {
            self.pool.recycle(transmit.into_buffer());
        }
    }

    /// Counts the drops and ECN marks of the batch.
    fn count_congestion(&mut self, now: Instant) {
        if self.batch.dropped.is_empty() && self.batch.marked == 0 {
            return;
        }
        let data = &mut self.driver.shared.machine().data;
        data.io_counters().marked += std::mem::take(&mut self.batch.marked);
        for (packet, reason) in self.batch.dropped.drain(..) {
            data.handle_queue_drop(&packet, reason, now);
            match packet.origin {
                Origin::Received(vnet) => self.driver.outputs.frames.push((packet.bytes, vnet)),
                Origin::Captured(_)
                | Origin::Rejoined(_)
                | Origin::Transit(..)
                | Origin::Switched(..) => self.pool.recycle(packet.bytes),
            }
        }
    }

    /// Reads and handles the capture's pending socket error (`SO_ERROR`).
    fn take_error(&mut self) {
        let error = self
            .capture
            .as_ref()
            .and_then(|capture| getsockopt(&capture.fd(), SocketError).ok());
        if let Some(number @ 1..) = error {
            self.capture_failed(io::Error::from_raw_os_error(number));
        }
    }

    /// Counts a receive error, except for `WouldBlock`. That error is expected when the kernel
    /// wakes the thread for a datagram and then discards the datagram because of a bad checksum.
    fn socket_failed(&self, error: &io::Error) {
        let data = &mut self.driver.shared.machine().data;
        if error.kind() != io::ErrorKind::WouldBlock {
            data.io_counters().receive_failed += 1;
        }
    }

    fn capture_failed(&mut self, error: io::Error) {
        if error.kind() == io::ErrorKind::WouldBlock {
            return;
        }
        if error.raw_os_error() == Some(libc::EINVAL) {
            // The kernel dropped a frame that a virtio-net header cannot describe.
            let data = &mut self.driver.shared.machine().data;
            data.handle_dropped(DropReason::Malformed);
            return;
        }
        self.close_capture();
        // Reopen all captures. Otherwise the kernel would keep steering flows to this worker's
        // failed capture.
        self.driver.shared.notify(Notice::CaptureLost(error));
    }

    /// Handles a wakeup, and switches to the newest capture if the coordinator has sent any.
    fn replace_capture(&mut self) {
        // Reading resets the eventfd, and fails only if it is reset already.
        let _ = self.driver.shared.wakes[usize::from(self.thread)].read();
        let Some(capture) = self.captures.try_iter().last() else {
            return;
        };
        self.close_capture();
        match self.epoll.add(capture.fd(), readable(CAPTURE)) {
            Ok(()) => self.capture = Some(capture),
            Err(errno) => self.driver.shared.notify(Notice::CaptureLost(errno.into())),
        }
    }

    fn close_capture(&mut self) {
        if let Some(capture) = self.capture.take() {
            // Remove the capture from epoll explicitly. Closing is not enough: the coordinator
            // holds a duplicate fd.
            let _ = self.epoll.delete(capture.fd());
        }
    }
}

fn readable(source: u64) -> EpollEvent {
    EpollEvent::new(EpollFlags::EPOLLIN, source)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{io::udp::Sockets, sim::Net};
    use std::{net::UdpSocket, sync::mpsc::channel};
    use weft_gossip::{Identity, io::Transport};

    #[tokio::test(flavor = "current_thread")]
    async fn a_near_peer_wakes_a_worker_that_has_paused_distant_bulk() {
        let listen = "127.0.0.1:0".parse().unwrap();
        let mut sockets = Sockets::bind(listen).unwrap();
        let mut transport = Transport::bind(listen).await.unwrap();
        let identity = Identity::from_secret([1; 32]);
        sockets.start_quic(&mut transport, &identity).unwrap();
        sockets.share(1).unwrap();
        let [near, far] = ["127.0.0.2:0", "127.0.0.3:0"].map(|at| UdpSocket::bind(at).unwrap());
        let distant = [far.local_addr().unwrap().ip()].into();
        sockets.steer(&distant).unwrap();
        let to = ("127.0.0.1", sockets.port().unwrap());
        let send_bulk = |from: &UdpSocket| {
            for _ in 0..2 {
                from.send_to(&[0; 1400], to).unwrap();
            }
        };
        let data = Net::mesh(1).nodes.remove(0).data;
        let shared = Arc::new(Shared::new(data, sockets, channel().0, 1).unwrap());
        let distant = shared.sockets.distant_of(0);
        let mut worker = Worker::new(0, &shared, channel().1).unwrap();
        let wait = |worker: &mut Worker| {
            let mut events = [EpollEvent::empty(); 7];
            let count = worker.wait(&mut events);
            Vec::from_iter(events[..count].iter().map(EpollEvent::data))
        };
        let datagrams = || shared.machine().data.counters().datagrams;

        // Only its end wakes the worker from a pause. If nothing has arrived, epoll takes over.
        send_bulk(&far);
        assert_eq!(wait(&mut worker), [DISTANT]);
        worker.read_distant(distant, 0, now());
        assert!(wait(&mut worker).is_empty());
        worker.end_pauses(distant, now());
        send_bulk(&far);
        assert_eq!(wait(&mut worker), [DISTANT]);

        // In real time, this pause lasts a minute.
        let later = now() + Duration::from_secs(60);
        worker.read_distant(distant, 0, later);
        send_bulk(&far);
        send_bulk(&near);
        assert_eq!(wait(&mut worker), [0]);
        assert!(now() < later);
        worker.end_pauses(distant, later);
        assert_eq!(datagrams(), 4);
        worker.end_pauses(distant, later + Duration::from_micros(500));
        assert_eq!(datagrams(), 6);
    }
}
