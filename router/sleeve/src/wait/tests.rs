//! A worker in virtual time, against each limit on polling, napping and pausing.

use super::*;
use crate::io::dataplane::now;
use proptest::{collection::vec, prelude::*};
use std::collections::VecDeque;

const TIMER_SLACK: Duration = micros(50);
const WAKE_UP: Duration = micros(20);
const FORWARDING: Duration = micros(3);
/// A time slice of a busy program.
const SLICE: Duration = micros(3000);

const fn micros(count: u64) -> Duration {
    Duration::from_micros(count)
}

/// A packet: the microseconds since the one before, its input and its length.
type Packet = (u64, Input, usize);

/// A model of a worker's thread and its scheduler.
struct Host {
    waiter: Waiter,
    now: Instant,
    began: Instant,
    /// Whether a yield loses the CPU for a time slice.
    is_busy: bool,
    wake_ups: usize,
    naps: usize,
    polled: Duration,
    polled_in_vain: Duration,
    longest_poll: Duration,
    /// The longest time for which a packet has waited, beyond what a wake-up takes.
    longest_delay: Duration,
}

impl Host {
    fn new(workers: u8) -> Self {
        let pollers = Arc::new(Pollers::new(workers));
        pollers.set_allowed(true);
        Self::among(pollers)
    }

    fn among(pollers: Arc<Pollers>) -> Self {
        let now = now();
        Self {
            waiter: Waiter::new(pollers, now),
            now,
            began: now,
            is_busy: false,
            wake_ups: 0,
            naps: 0,
            polled: Duration::ZERO,
            polled_in_vain: Duration::ZERO,
            longest_poll: Duration::ZERO,
            longest_delay: Duration::ZERO,
        }
    }

    fn elapsed(&self) -> Duration {
        self.now - self.began
    }

    /// Waits once. `next` is when an input that is not paused has its next packet.
    fn wait(&mut self, next: Instant) {
        let rest = next.saturating_duration_since(self.now);
        match self.waiter.next(self.now) {
            Wait::Poll(poll) => {
                let loses_cpu = self.is_busy && !rest.is_zero();
                let took = [rest.min(poll.window), SLICE][usize::from(loses_cpu)];
                let has_input = rest <= took;
                self.waiter.handle_polled(Polled { took, has_input });
                self.now += took;
                self.polled += took;
                self.polled_in_vain += took * u32::from(!has_input);
                self.longest_poll = self.longest_poll.max(took);
            }
            Wait::Nap => {
                self.naps += 1;
                self.now += NAP + TIMER_SLACK;
            }
            Wait::Until(end) => self.now = self.now.max(next.min(end + TIMER_SLACK)),
            Wait::Sleep if rest.is_zero() => {}
            Wait::Sleep => {
                self.wake_ups += 1;
                self.now = next + WAKE_UP;
            }
        }
    }

    /// Forwards packets whose senders wait for nothing. Returns the number of reads.
    fn receive(&mut self, packets: &[Packet]) -> usize {
        let inputs = [Input::Capture, Input::Socket, Input::Distant(0)];
        let mut time = self.now;
        let mut queues = inputs.map(|input| (input, VecDeque::new()));
        for (gap, input, length) in packets {
            time += micros(*gap);
            let (_, queue) = queues.iter_mut().find(|(its, _)| its == input).unwrap();
            queue.push_back((time, *length));
        }
        let mut reads = 0;
        while queues.iter().any(|(_, queue)| !queue.is_empty()) {
            let pause = self.waiter.paused_until(0);
            let watched = &queues[..3 - usize::from(pause.is_some())];
            let next = watched.iter().filter_map(|(_, queue)| queue.front()).min();
            self.wait(next.map_or(time + SLICE, |(at, _)| *at));
            for (input, queue) in &mut queues {
                let pause = pause.filter(|_| *input == Input::Distant(0));
                if pause.is_some_and(|end| self.now < end) {
                    continue;
                }
                let mut read = Read::default();
                while let Some((at, length)) = queue.pop_front_if(|(at, _)| *at <= self.now) {
                    read.packets += 1;
                    read.bytes += length;
                    self.longest_delay = self.longest_delay.max(self.now - at);
                }
                if read.packets > 0 || pause.is_some() {
                    self.waiter.handle_read(*input, read, self.now);
                    reads += 1;
                }
            }
        }
        reads
    }

    /// Forwards packets that are each sent only after the one before has been forwarded.
    fn answer(&mut self, packets: &[Packet]) {
        for (gap, input, bytes) in packets {
            let at = self.now + micros(*gap);
            self.wait(at);
            while self.now < at {
                self.wait(at);
            }
            let read = Read {
                packets: 1,
                bytes: *bytes,
            };
            self.waiter.handle_read(*input, read, self.now);
            self.now += FORWARDING;
        }
    }
}

/// Requests of a local client that thinks for 10 µs, to a server this many microseconds away.
fn conversation(round_trip: u64, requests: usize) -> Vec<Packet> {
    [(10, Input::Capture, 200), (round_trip, Input::Socket, 100)].repeat(requests)
}

#[test]
fn a_conversation_soon_wakes_no_thread() {
    for round_trip in [15, 60, 150] {
        let mut host = Host::new(1);
        host.answer(&conversation(round_trip, 1000));
        assert!(host.wake_ups < 12, "{round_trip}: {}", host.wake_ups);
    }
}

#[test]
fn an_ack_before_each_answer_does_not_end_the_conversation() {
    let mut host = Host::new(1);
    let ack = (20, Input::Socket, 60);
    host.answer(&[(10, Input::Capture, 200), ack, (40, Input::Socket, 900)].repeat(1000));
    assert!(host.wake_ups < 30, "{}", host.wake_ups);
}

#[test]
fn with_a_slower_peer_the_worker_polls_only_for_the_local_client() {
    let mut host = Host::new(1);
    host.answer(&conversation(300, 1000));
    assert!((1000..1010).contains(&host.wake_ups), "{}", host.wake_ups);
    assert_eq!(host.polled_in_vain, Duration::ZERO);
}

#[test]
fn a_distant_conversation_and_traffic_one_way_are_never_polled_for() {
    let mut host = Host::new(1);
    host.answer(&conversation(1000, 100));
    for gap in [10_000, 1000, 100, 25, 5] {
        host.receive(&[(gap, Input::Capture, 100); 500]);
    }
    assert_eq!(host.polled, Duration::ZERO);
}

#[test]
fn a_worker_that_may_not_poll_sleeps() {
    let mut host = Host::new(1);
    host.waiter.pollers.set_allowed(false);
    host.answer(&conversation(15, 100));
    assert_eq!((host.polled, host.wake_ups), (Duration::ZERO, 200));
}

#[test]
fn a_busy_host_loses_at_most_two_percent_and_polls_again_when_it_is_idle() {
    let mut sleeping = Host::among(Arc::new(Pollers::new(1)));
    let mut host = Host::new(1);
    host.is_busy = true;
    for _ in 0..20 {
        sleeping.answer(&conversation(15, 3000));
        host.answer(&conversation(15, 3000));
        // Silence earns no credit.
        host.now += Duration::from_secs(60);
        host.began += Duration::from_secs(60);
    }
    assert!(host.elapsed() < sleeping.elapsed() * 102 / 100);

    host.is_busy = false;
    host.answer(&conversation(15, 10_000));
    let before = host.wake_ups;
    host.answer(&conversation(15, 1000));
    assert_eq!(host.wake_ups, before);
}

#[test]
fn a_rare_long_yield_does_not_end_polling() {
    let mut host = Host::new(1);
    for _ in 0..20 {
        host.is_busy = false;
        host.answer(&conversation(15, 500));
        host.is_busy = true;
        host.answer(&conversation(15, 1));
    }
    assert!(host.wake_ups < 20 * 12, "{}", host.wake_ups);
}

#[test]
fn two_workers_poll_for_one_conversation_and_a_third_does_not() {
    let pollers = Arc::new(Pollers::new(3));
    pollers.set_allowed(true);
    let mut hosts = [0, 1, 2].map(|_| Host::among(Arc::clone(&pollers)));
    for _ in 0..20 {
        // Each worker sees only one direction.
        for (worker, input) in [0, 1, 2, 1].into_iter().zip([0, 1, 0, 1]) {
            hosts[worker].answer(&[(40, [Input::Capture, Input::Socket][input], 100)]);
        }
    }
    let waits = hosts.map(|mut host| host.waiter.next(host.now));
    assert!(matches!(waits, [Wait::Poll(_), Wait::Poll(_), Wait::Sleep]));
}

#[test]
fn a_fast_stream_wakes_no_thread_and_a_slower_one_never_waits() {
    for (gap, naps) in [(2, true), (25, true), (40, false), (1000, false)] {
        let mut host = Host::new(1);
        host.receive(&[(gap, Input::Capture, 1200); 4000]);
        if naps {
            assert!(host.wake_ups < 20 && host.naps < 4000 / 3, "{gap}");
        } else {
            assert_eq!((host.naps, host.longest_delay), (0, WAKE_UP), "{gap}");
        }
    }
}

#[test]
fn large_frames_and_two_directions_start_no_nap() {
    let mut host = Host::new(1);
    host.receive(&[(10, Input::Capture, 64 << 10); 1000]);
    host.receive(&[(5, Input::Capture, 100), (5, Input::Socket, 100)].repeat(1000));
    assert_eq!(host.naps, 0);
}

#[test]
fn a_distant_gigabit_of_single_packets_is_read_in_gso_frames() {
    let reads = Host::new(1).receive(&[(12, Input::Distant(0), 1472); 4000]);
    assert!(4000 * 1472 / reads > 48_000, "{reads}");
}

#[test]
fn distant_requests_sparse_packets_and_full_reads_never_wait() {
    for (gap, length) in [(50, 100), (50, 1100), (500, 1472), (200, 200_000)] {
        let mut host = Host::new(1);
        let reads = host.receive(&[(gap, Input::Distant(0), length); 100]);
        assert_eq!((reads, host.longest_delay), (100, WAKE_UP));
    }
}

/// Phases of traffic, each a short pattern that repeats.
fn phases(inputs: Vec<Input>) -> impl Strategy<Value = Vec<Packet>> {
    let gap = prop_oneof![0..30_u64, 0..250_u64, 0..700_u64];
    let length = prop_oneof![60..1500_usize, 1200..9000_usize];
    let pattern = vec((gap, proptest::sample::select(inputs), length), 1..12);
    let phase = (pattern, 1..200_usize).prop_map(|(pattern, times)| pattern.repeat(times));
    vec(phase, 1..8).prop_map(|phases| phases.concat())
}

proptest! {
    #[test]
    fn failed_polls_take_at_most_five_percent_of_a_cpu(
        packets in phases(vec![Input::Capture, Input::Socket]),
        workers in 1..9_u8,
    ) {
        let mut host = Host::new(workers);
        host.answer(&packets);
        prop_assert!(host.longest_poll <= micros(200));
        // If every worker has such traffic. At first, they have the credit of 200 ms.
        let all = host.polled_in_vain.saturating_sub(micros(200)) * workers.into();
        prop_assert!(all <= (host.elapsed() + Duration::from_millis(200)) / 20);
    }

    #[test]
    fn a_near_packet_waits_at_most_100_microseconds(
        packets in phases(vec![Input::Capture, Input::Socket]),
    ) {
        let mut host = Host::new(1);
        host.receive(&packets);
        prop_assert!(host.longest_delay <= micros(100), "{:?}", host.longest_delay);
    }

    #[test]
    fn a_distant_packet_waits_at_most_half_a_millisecond(
        packets in phases(vec![Input::Capture, Input::Socket, Input::Distant(0)]),
    ) {
        let mut host = Host::new(1);
        host.receive(&packets);
        prop_assert!(host.longest_delay <= micros(500), "{:?}", host.longest_delay);
    }
}
