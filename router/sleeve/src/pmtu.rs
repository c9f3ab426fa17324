//! Path MTU discovery with padded probes, modelled on RFC 8899 (DPLPMTUD).
//!
//! Each end probes its own direction. A *round* sends probes of several sizes at once and repeats
//! the unacknowledged ones; the largest acknowledged size is used immediately. The first round
//! tries common MTUs. If the limit lies between two of them, further rounds narrow it down to
//! within [`STEP`] bytes.
//!
//! ```text
//!             low and high have converged
//!  Searching ──────────────────────────────────▶ Settled
//!      ▲   the current size fails five times       │
//!      ╰───────────────── Checking ◀───────────────╯
//!                         while large datagrams are sent, every second under load:
//!                         the current size, and larger ones once a minute
//! ```
//!
//! A settled path without large datagrams is not probed. Sizes are bytes of the whole IP packet,
//! like an interface MTU.
//!
//! One try of a round can fill a thin line for half a second. So after loss between sites, a path
//! without large datagrams is *paced*: it probes one size at a time, the largest first.

use std::time::{Duration, Instant};

/// The packet sizes probed in the first round: the IPv4 and IPv6 minimums, and common MTUs of
/// tunnels, Ethernet, cloud networks and jumbo frames.
const LADDER: [u16; 9] = [576, 1280, 1400, 1420, 1450, 1492, 1500, 8896, 9000];
/// The lower bound of the search, used if no probe is acknowledged.
pub(crate) const FLOOR: u16 = 296;
/// The path MTU assumed until the first round of probes gives a result.
const START: u16 = 576;
/// The precision of the search, in bytes.
pub(crate) const STEP: u16 = 8;
/// The number of times a probe is sent without an ack before its size is considered too large.
const TRIES: u8 = 3;
/// The number of unacknowledged probes after which the current path MTU is considered too large. It
/// is higher than `TRIES`, so that random loss does not lower the MTU.
const CHECK_TRIES: u8 = 5;
/// The shortest time between two tries of a round.
const FASTEST_TRY: Duration = Duration::from_millis(100);
/// The interval between the checks that also probe sizes above the current path MTU.
const CHECK: Duration = Duration::from_secs(60);
/// The interval between path MTU checks while large datagrams are being sent. It is short enough to
/// detect a reduced MTU before TCP's fourth retransmission, 3 s after the first loss.
const BUSY_CHECK: Duration = Duration::from_secs(1);
/// Traffic earns *credit* in bytes, and a check at `BUSY_CHECK` costs this many times the size of
/// its probe. That bounds the overhead of probing.
const TRAFFIC_PER_CHECK: usize = 8;
/// The maximum credit, in checks. Some must be saved up, because after an MTU reduction TCP sends
/// only retransmissions, which earn too little.
const SAVED_CHECKS: usize = 4;
/// The bytes per second that checks may take on a path whose traffic earns too little credit.
const SPARSE_RATE: u32 = 200;
/// The maximum number of probes per round.
const WIDTH: usize = LADDER.len() + 1;
/// The interval between two paced probes.
const PACE: Duration = Duration::from_secs(1);
/// How long probes are paced after loss.
const PACED_FOR: Duration = Duration::from_secs(5 * 60);
/// Every path between sites carries this size, so a lower result is due to loss.
const PLAUSIBLE: u16 = 1280;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Searching,
    Checking,
    Settled,
}

/// The MTU discovery state for one direction of one path.
pub(crate) struct PathMtu {
    overhead: u16,
    usable: u16,
    phase: Phase,
    /// The largest size confirmed in this search, and the smallest that failed.
    low: u16,
    high: u16,
    round: u32,
    /// The probe sizes of the current round that have not been acknowledged, in ascending order.
    waiting: Vec<u16>,
    tries: u8,
    /// The current try has yet to probe the sizes below this one.
    unsent_below: u16,
    paced_until: Instant,
    /// Until when large datagrams suspend the pacing.
    busy_until: Instant,
    next: Option<Instant>,
    /// When the last round began.
    checked: Instant,
    /// When sizes above the current path MTU are next probed.
    full_check_at: Option<Instant>,
    /// The bytes of traffic that have not paid for a check yet.
    credit: usize,
    shrunk: u64,
}

/// The probes of a round that are to be sent now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Round {
    /// The number of the round.
    pub number: u32,
    /// The sizes of the IP packets, in bytes.
    pub sizes: Vec<u16>,
}

impl PathMtu {
    /// Starts discovery on a new path. `overhead` is the size of all headers and the tag, in bytes.
    pub(crate) fn new(overhead: u16, now: Instant) -> Self {
        let mut search = Self {
            overhead,
            usable: START,
            phase: Phase::Searching,
            low: FLOOR,
            high: u16::MAX,
            round: 0,
            waiting: Vec::with_capacity(WIDTH),
            tries: 0,
            unsent_below: 0,
            paced_until: now,
            busy_until: now,
            next: None,
            checked: now,
            full_check_at: None,
            credit: 0,
            shrunk: 0,
        };
        search.search(FLOOR, u16::MAX, now);
        search
    }

    /// Returns the current path MTU, in bytes.
    pub(crate) fn usable(&self) -> u16 {
        self.usable
    }

    /// Returns the bytes available for chunks in a packet of the path MTU.
    pub(crate) fn room(&self) -> usize {
        usize::from(self.usable.saturating_sub(self.overhead))
    }

    /// Returns the payload size for MSS clamping, in bytes; `None` if the path MTU is unknown.
    /// After an outage it assumes [`PLAUSIBLE`], because TCP reconnects before discovery ends.
    pub(crate) fn room_for_mss(&self, had_outage: bool) -> Option<usize> {
        if self.is_settled() || self.usable >= PLAUSIBLE {
            return Some(self.room());
        }
        had_outage.then(|| PLAUSIBLE.saturating_sub(self.overhead).into())
    }

    /// Returns how often the path MTU was found to have decreased.
    pub(crate) fn shrunk(&self) -> u64 {
        self.shrunk
    }

    /// Whether the search has converged.
    pub(crate) fn is_settled(&self) -> bool {
        matches!(self.phase, Phase::Settled | Phase::Checking)
    }

    /// Whether the search has converged, and the last round began at least `BUSY_CHECK` ago.
    pub(crate) fn is_stale(&self, now: Instant) -> bool {
        self.is_settled() && now >= self.checked + BUSY_CHECK
    }

    /// Returns when [`PathMtu::timeout`] is next due.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.next
    }

    /// Restarts discovery after a route change or an outage.
    pub(crate) fn restart(&mut self, overhead: u16, now: Instant) {
        self.overhead = overhead;
        self.usable = START;
        self.search(FLOOR, u16::MAX, now);
    }

    /// Paces the probes for a while, because heartbeats were lost at `time`.
    pub(crate) fn pace_from(&mut self, time: Instant) {
        self.paced_until = time + PACED_FOR;
    }

    /// Delays the next probe of a paced search. A large datagram ends the delay.
    pub(crate) fn delay_search(&mut self, delay: Duration, now: Instant) {
        if self.phase == Phase::Searching && self.is_paced(now) {
            self.next = Some((now + delay).min(self.paced_until));
        }
    }

    fn is_paced(&self, now: Instant) -> bool {
        (self.busy_until..self.paced_until).contains(&now)
    }

    /// Records that `bytes` were sent, in IP packets of at most `largest` bytes. Returns whether
    /// that has brought the next check forward.
    pub(crate) fn sent(&mut self, bytes: usize, largest: usize, now: Instant) -> bool {
        self.credit = (self.credit + bytes).min(SAVED_CHECKS * self.check_cost());
        // Small packets would survive a reduced MTU, so they cause no check.
        if largest <= START.min(self.usable / 2).into() {
            return false;
        }
        let was_paced = self.is_paced(now);
        self.busy_until = now + BUSY_CHECK;
        if self.phase != Phase::Settled {
            if was_paced {
                self.next = self.next.min(Some(now + FASTEST_TRY));
            }
            return was_paced;
        }
        let interval = if self.credit >= self.check_cost() {
            BUSY_CHECK
        } else {
            // The time in which `SPARSE_RATE` allows one probe of `usable` bytes.
            Duration::from_secs(self.usable.into()) / SPARSE_RATE
        };
        let due = now.max(self.checked + interval);
        let is_earlier = self.next.is_none_or(|next| due < next);
        if is_earlier {
            self.next = Some(due);
        }
        is_earlier
    }

    fn check_cost(&self) -> usize {
        TRAFFIC_PER_CHECK * usize::from(self.usable)
    }

    /// Advances the search, and returns the probes to send now.
    pub(crate) fn timeout(&mut self, rtt: Option<Duration>, now: Instant) -> Option<Round> {
        if self.next.is_none_or(|next| now < next) {
            return None;
        }
        match self.phase {
            Phase::Settled => self.check(now),
            _ if self.unsent().next().is_some() => {}
            Phase::Searching if self.tries >= TRIES || self.waiting.is_empty() => {
                self.end_round(now)
            }
            Phase::Checking if self.tries >= CHECK_TRIES || self.waiting.is_empty() => {
                self.end_round(now)
            }
            Phase::Searching | Phase::Checking => {}
        }
        if self.phase == Phase::Settled {
            return None;
        }

        if self.unsent().next().is_none() {
            self.tries += 1;
            self.unsent_below = u16::MAX;
        }
        // Retries can follow quickly, because a late ack for an earlier probe still counts. They
        // must be quick for a path with a 200 ms RTT to recover from an MTU reduction within three
        // seconds.
        let gap = rtt.map_or(FASTEST_TRY, |rtt| (rtt * 3 / 2).max(FASTEST_TRY));
        self.next = Some(now + gap.min(BUSY_CHECK));
        let mut sizes: Vec<_> = self.unsent().collect();
        if self.is_paced(now) {
            // Jumbo sizes go along, because they do not reach a thin line.
            let largest = sizes.iter().rposition(|size| *size <= 1500);
            sizes.drain(..largest.unwrap_or(0));
            self.next = Some(now + PACE);
        }
        self.unsent_below = sizes.first().copied().unwrap_or(0);
        Some(Round {
            number: self.round,
            sizes,
        })
    }

    fn unsent(&self) -> impl Iterator<Item = u16> {
        self.waiting
            .iter()
            .copied()
            .filter(|size| *size < self.unsent_below)
    }

    /// Handles the ack of a probe.
    pub(crate) fn handle_ack(&mut self, round: u32, size: u16, now: Instant) {
        if round != self.round || !self.waiting.contains(&size) {
            return;
        }
        // The ack also confirms all smaller sizes; keep probing the larger ones.
        self.waiting.retain(|waiting| *waiting > size);
        self.low = self.low.max(size);
        if self.waiting.is_empty() {
            self.next = Some(now);
        }
        self.usable = self.usable.max(size);
    }

    /// Handles `EMSGSIZE`: an IP packet of `size` bytes exceeded the interface MTU.
    pub(crate) fn handle_too_large(&mut self, size: u16, now: Instant) {
        // Probes exceed the path MTU on purpose, and their failure only bounds the search.
        if size <= self.usable {
            self.shrink(now);
        }
        self.waiting.retain(|waiting| *waiting < size);
        self.high = self.high.min(size);
        if self.waiting.is_empty() && self.phase != Phase::Settled {
            self.next = Some(now);
        }
    }

    /// Checks all sizes again after a brief outage, which may have made working sizes appear too
    /// large. A paced path leaves that to its next large datagram, unless its MTU is implausible.
    pub(crate) fn recheck(&mut self, now: Instant) {
        if self.is_paced(now) && (self.usable >= PLAUSIBLE || self.phase != Phase::Settled) {
            self.full_check_at = Some(now);
            return;
        }
        // This abandons the current round: `timeout` starts a check only from `Settled`.
        self.phase = Phase::Settled;
        self.full_check_at = Some(now);
        self.next = Some(now);
    }

    fn search(&mut self, low: u16, high: u16, now: Instant) {
        self.phase = Phase::Searching;
        self.low = low;
        self.high = high;
        self.full_check_at = Some(now + CHECK);
        let sizes = LADDER.iter().copied();
        self.begin_round(sizes.filter(|size| *size > low && *size < high), now);
    }

    fn begin_round(&mut self, sizes: impl Iterator<Item = u16>, now: Instant) {
        self.round = self.round.wrapping_add(1);
        self.waiting.clear();
        self.waiting.extend(sizes);
        self.tries = 0;
        self.unsent_below = 0;
        self.checked = now;
        self.next = Some(now);
    }

    /// Starts a round that confirms the current size and, once a minute, probes larger ones.
    fn check(&mut self, now: Instant) {
        let is_full_check = self.full_check_at.is_none_or(|full| now >= full);
        if is_full_check {
            self.full_check_at = Some(now + CHECK);
        }
        self.phase = Phase::Checking;
        self.credit = self.credit.saturating_sub(self.check_cost());
        let usable = self.usable;
        // The current size must be confirmed again: `end_round` shrinks if `low` stays below it.
        self.low = FLOOR;
        self.high = if is_full_check { u16::MAX } else { usable + 1 };
        let above = LADDER
            .iter()
            .copied()
            .filter(move |size| is_full_check && *size > usable);
        self.begin_round(std::iter::once(usable).chain(above), now);
    }

    /// Evaluates a round after all probes were acknowledged or the last try has timed out.
    fn end_round(&mut self, now: Instant) {
        if self.phase == Phase::Checking && self.low < self.usable {
            // Not even the current size was acknowledged.
            self.shrink(now);
            return;
        }
        if let Some(failed) = self.waiting.first() {
            self.high = self.high.min(*failed);
        }
        // No probe was acknowledged, so even `START` may be too large.
        if self.low == FLOOR && self.phase == Phase::Searching && self.usable > FLOOR {
            self.usable = FLOOR;
        }

        let gap = self.high.saturating_sub(self.low);
        // Stop if the search has converged or no probe has failed. Also stop if the MTU lies
        // between the Ethernet and jumbo frame sizes, since no common MTU is in that range.
        if gap <= STEP || (self.low >= 1500 && self.high >= 8896) || self.high == u16::MAX {
            self.settle(now);
            return;
        }

        self.phase = Phase::Searching;
        let low = self.low;
        let quarter = (gap / 4).max(1);
        self.begin_round((1..4).map(move |step| low + quarter * step), now);
    }

    fn settle(&mut self, now: Instant) {
        // The first large datagrams after a search get their check without having paid for it.
        if self.phase == Phase::Searching {
            self.credit = self.credit.max(self.check_cost());
        }
        self.phase = Phase::Settled;
        self.waiting.clear();
        self.full_check_at.get_or_insert(now + CHECK);
        self.next = None;
    }

    fn shrink(&mut self, now: Instant) {
        self.shrunk += 1;
        // Keep the old MTU within the search range, since its probes may have failed only because
        // of random loss.
        let high = self.usable.saturating_add(1);
        self.usable = START.min(self.usable);
        self.search(FLOOR, high, now);
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "virtual time starts somewhere")]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const RTT: Duration = Duration::from_millis(1);

    struct Path {
        mtu: PathMtu,
        now: Instant,
        sent: usize,
    }

    impl Path {
        fn new() -> Self {
            let now = Instant::now();
            Self {
                mtu: PathMtu::new(57, now),
                now,
                sent: 0,
            }
        }

        /// Advances virtual time on a path with an MTU of `limit` bytes.
        fn run(&mut self, limit: u16, time: Duration) {
            let end = self.now + time;
            while let Some(at) = self.mtu.deadline().filter(|at| *at < end) {
                self.now = self.now.max(at);
                let Some(probes) = self.mtu.timeout(Some(RTT), self.now) else {
                    continue;
                };
                self.sent += probes.sizes.len();
                for size in probes.sizes.into_iter().filter(|size| *size <= limit) {
                    self.mtu.handle_ack(probes.number, size, self.now + RTT);
                }
            }
            self.now = end;
        }

        /// Like `run`, while large datagrams are sent.
        fn busy(&mut self, limit: u16, time: Duration) {
            let end = self.now + time;
            while self.now < end {
                let size = self.mtu.usable().into();
                self.mtu.sent(size, size, self.now);
                self.run(limit, Duration::from_millis(100));
            }
        }
    }

    proptest! {
        #[test]
        fn a_paced_search_sends_a_probe_a_second_until_traffic_needs_it(
            limit in 1280_u16..1500,
            seconds in 0_u16..40,
        ) {
            let mut path = Path::new();
            path.mtu.pace_from(path.now);
            path.mtu.handle_too_large(8896, path.now);
            path.run(limit, Duration::from_secs(seconds.into()));
            // An ack of the largest size starts the next round at once.
            prop_assert!(path.sent <= usize::from(seconds) + 2, "{}", path.sent);
            let clamped = path.mtu.room_for_mss(true).unwrap() + usize::from(path.mtu.overhead);
            prop_assert!((1280..=limit.into()).contains(&clamped));
            path.busy(limit, Duration::from_secs(2));
            prop_assert!((limit - STEP..=limit).contains(&path.mtu.usable()));
        }

        #[test]
        fn any_path_mtu_is_found_within_three_seconds(limit in 300_u16..=1500) {
            let mut path = Path::new();
            path.run(limit, Duration::from_secs(3));
            prop_assert!(path.mtu.is_settled());
            prop_assert!(
                path.mtu.usable() <= limit && path.mtu.usable() + STEP >= limit,
                "{}",
                path.mtu.usable()
            );
        }

        #[test]
        fn a_path_that_changes_is_followed_both_ways(
            first in 300_u16..=1500,
            second in 300_u16..=1500,
        ) {
            let mut path = Path::new();
            path.run(first, Duration::from_secs(3));
            path.busy(second, Duration::from_secs(70));
            prop_assert!(
                path.mtu.usable() <= second && path.mtu.usable() + STEP >= second,
                "{}",
                path.mtu.usable()
            );
        }
    }

    #[test]
    fn ethernet_and_jumbo_paths_are_found_within_a_round_trip() {
        for limit in [1500, 9000] {
            let mut path = Path::new();
            path.run(limit, RTT * 3);
            assert_eq!(path.mtu.usable(), limit);
        }
    }

    #[test]
    fn while_large_datagrams_are_sent_a_shrunk_path_is_found_within_three_seconds() {
        let mut path = Path::new();
        path.run(1500, Duration::from_secs(3));
        path.busy(1300, Duration::from_secs(3));
        assert!(path.mtu.usable() <= 1300);
        path.run(1300, Duration::from_secs(2));
        assert_eq!(path.mtu.shrunk(), 1);
        assert!(path.mtu.usable() > 1300 - STEP);
    }

    #[test]
    fn a_path_that_shrinks_during_a_check_is_found_before_the_fourth_retransmission() {
        let mut path = Path::new();
        path.run(1500, Duration::from_secs(3));
        path.mtu.sent(64 << 10, 1500, path.now);
        path.mtu.recheck(path.now);
        let probes = path.mtu.timeout(Some(RTT), path.now).unwrap();
        // The probe gets through, then the MTU drops, and the busy peer's ack arrives after two TCP
        // retransmissions.
        for _ in 0..2 {
            path.now += Duration::from_millis(300);
            path.mtu.sent(1500, 1500, path.now);
        }
        path.mtu.handle_ack(probes.number, 1500, path.now);
        path.run(1300, Duration::from_millis(800));
        path.mtu.sent(1500, 1500, path.now);
        path.run(1300, Duration::from_millis(600));
        assert_eq!(path.mtu.shrunk(), 1);
    }

    #[test]
    fn a_settled_path_is_probed_only_while_large_datagrams_are_sent() {
        let mut path = Path::new();
        path.run(1500, Duration::from_secs(3));
        let before = path.sent;
        path.run(1500, Duration::from_secs(600));
        path.mtu.sent(100, 100, path.now);
        path.run(1500, Duration::from_secs(600));
        assert_eq!(path.sent, before);
        path.busy(1500, Duration::from_secs(60));
        assert!(
            (50..90).contains(&(path.sent - before)),
            "{}",
            path.sent - before
        );
    }

    #[test]
    fn a_size_that_exceeds_the_interface_mtu_is_not_retried() {
        let mut path = Path::new();
        let probes = path.mtu.timeout(None, path.now).unwrap();
        path.mtu.handle_too_large(8896, path.now);
        path.mtu.handle_ack(probes.number, 1500, path.now);
        path.run(1500, RTT);
        assert_eq!((path.mtu.usable(), path.mtu.is_settled()), (1500, true));
        path.mtu.handle_too_large(1500, path.now);
        assert_eq!(path.mtu.usable(), START);
        path.run(1400, Duration::from_secs(3));
        assert_eq!(path.mtu.usable(), 1400);
    }
}
