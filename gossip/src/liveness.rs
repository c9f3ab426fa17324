//! The failure detector of a session.
//!
//! The transport reports closed connections; this state machine detects silent ones. An idle
//! session is pinged every ten seconds. A session is *suspect* when the caller has a reason to
//! doubt it and calls `verify`. It must then answer a ping within 400 ms. Only a pong counts,
//! because only a pong proves that both directions work.
//!
//! A slow peer must not be declared dead, or an overloaded mesh would drop sessions and stay
//! overloaded with the new handshakes. So the timeout is extended in three cases: a peer with a
//! high RTT gets a multiple of it; a peer that keeps sending other messages gets 3 s; and if our
//! own timer fires late, the pong may be unread, so the deadline is renewed. Load extends the
//! timeout further (`load.rs`).

use std::time::{Duration, Instant};

/// Minimum timeout for the ping of a suspect session.
pub(crate) const VERIFY_TIMEOUT: Duration = Duration::from_millis(400);
/// The ping timeout is at least this multiple of the measured RTT.
const ROUND_TRIPS: u32 = 4;
/// Minimum ping timeout for a session between sites, where the ping and the pong may need
/// retransmission.
const BETWEEN_SITES: Duration = Duration::from_secs(2);
/// Ping timeout for a peer that has not sent the pong but keeps sending other messages.
const BUSY_TIMEOUT: Duration = Duration::from_secs(3);
/// If a timer fires this late, this router is assumed to be overloaded and renews the ping
/// deadline.
const LATE: Duration = Duration::from_millis(100);
/// Idle time after which a ping is sent.
pub(crate) const IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// Idle time after which the peer is declared dead.
const SILENCE_LIMIT: Duration = Duration::from_secs(15);
/// Idle time after which the peer is declared dead even if all timers of this router fire late.
const OVERLOADED_SILENCE_LIMIT: Duration = Duration::from_secs(60);

/// The result of checking a session's liveness timers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    Fine,
    /// Send a ping with this nonce.
    Ping(u64),
    /// The peer has timed out.
    Silent,
}

#[derive(Debug, Clone, Copy)]
struct Ping {
    nonce: u64,
    sent: Instant,
    /// When the pong must have arrived. Only set if the session is suspected to have failed.
    deadline: Option<Instant>,
}

/// The failure detector of one session.
#[derive(Debug)]
pub(crate) struct Liveness {
    shortest_timeout: Duration,
    heard: Instant,
    /// Silence does not end the session before this time, because this router has been late.
    grace_until: Instant,
    nonce: u64,
    ping: Option<Ping>,
    rtt: Option<Duration>,
}

impl Liveness {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            shortest_timeout: VERIFY_TIMEOUT,
            heard: now,
            grace_until: now,
            nonce: 0,
            ping: None,
            rtt: None,
        }
    }

    pub(crate) fn between_sites(now: Instant) -> Self {
        Self {
            shortest_timeout: BETWEEN_SITES,
            ..Self::new(now)
        }
    }

    /// The latest RTT sample.
    pub(crate) fn rtt(&self) -> Option<Duration> {
        self.rtt
    }

    /// When bytes were last received.
    pub(crate) fn last_heard(&self) -> Instant {
        self.heard
    }

    /// Records that bytes were received.
    pub(crate) fn heard(&mut self, now: Instant) {
        self.heard = now;
    }

    /// Starts a ping without a deadline, to measure the RTT. Returns its nonce.
    pub(crate) fn measure(&mut self, now: Instant) -> u64 {
        self.start_ping(now, None)
    }

    /// Starts a ping with a deadline, and returns its nonce. If an outstanding ping has an earlier
    /// deadline, that deadline is kept.
    pub(crate) fn verify(&mut self, extra_timeout: Duration, now: Instant) -> u64 {
        self.verify_by(now + self.timeout() + extra_timeout, now)
    }

    /// Like [`Self::verify`], for a peer that has most likely restarted. The `BETWEEN_SITES`
    /// minimum does not apply, because the peer's new connection is held until this ping times out.
    pub(crate) fn verify_after_restart(&mut self, now: Instant) -> u64 {
        self.verify_by(now + self.timeout_of_at_least(VERIFY_TIMEOUT), now)
    }

    fn verify_by(&mut self, deadline: Instant, now: Instant) -> u64 {
        let deadline = self
            .ping
            .and_then(|ping| ping.deadline)
            .map_or(deadline, |before| before.min(deadline));
        self.start_ping(now, Some(deadline))
    }

    /// Whether a ping with a deadline is outstanding.
    pub(crate) fn is_suspect(&self) -> bool {
        self.ping.is_some_and(|ping| ping.deadline.is_some())
    }

    /// Handles a pong. Returns true if it answers the latest ping.
    pub(crate) fn pong(&mut self, nonce: u64, now: Instant) -> bool {
        let Some(ping) = self.ping.filter(|ping| ping.nonce == nonce) else {
            return false;
        };
        self.rtt = Some(now.saturating_duration_since(ping.sent));
        self.ping = None;
        true
    }

    /// When `handle_timeout` must be called next.
    pub(crate) fn due(&self) -> Instant {
        let Some(ping) = self.ping else {
            return self.heard + IDLE_INTERVAL;
        };
        let silent_at = self.grace_until.max(self.heard + SILENCE_LIMIT);
        ping.deadline
            .map_or(silent_at, |deadline| deadline.min(silent_at))
    }

    /// The timeout for the ping of a suspect session.
    pub(crate) fn timeout(&self) -> Duration {
        self.timeout_of_at_least(self.shortest_timeout)
    }

    fn timeout_of_at_least(&self, shortest: Duration) -> Duration {
        (self.rtt.unwrap_or_default() * ROUND_TRIPS).clamp(shortest, SILENCE_LIMIT)
    }

    /// Checks the timers and returns the action to take.
    pub(crate) fn handle_timeout(&mut self, now: Instant) -> Verdict {
        if now < self.due() {
            return Verdict::Fine;
        }

        // If this router was not scheduled, the peer's bytes may wait unread in the socket. The
        // peer then gets another 5 s, the time that an idle session has to answer its ping.
        let is_late = now > self.due() + LATE && now < self.heard + OVERLOADED_SILENCE_LIMIT;
        if is_late {
            self.grace_until = now + SILENCE_LIMIT.saturating_sub(IDLE_INTERVAL);
        }
        let Some(ping) = &mut self.ping else {
            return Verdict::Ping(self.start_ping(now, None));
        };

        // The pong may be queued behind the messages that are still arriving.
        let is_busy = self.heard > ping.sent && now < ping.sent + BUSY_TIMEOUT;
        if !is_late && !is_busy {
            return Verdict::Silent;
        }
        ping.deadline = ping
            .deadline
            .map(|deadline| deadline.max(now + VERIFY_TIMEOUT));
        Verdict::Fine
    }

    fn start_ping(&mut self, now: Instant, deadline: Option<Instant>) -> u64 {
        self.nonce += 1;
        self.ping = Some(Ping {
            nonce: self.nonce,
            sent: now,
            deadline,
        });
        self.nonce
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[expect(clippy::disallowed_methods, reason = "an origin for virtual time")]
    fn origin() -> Instant {
        Instant::now()
    }

    #[test]
    fn an_idle_session_is_pinged_after_ten_seconds_and_closed_after_fifteen() {
        let start = origin();
        let mut liveness = Liveness::new(start);
        assert_eq!(liveness.handle_timeout(start + 9 * SECOND), Verdict::Fine);
        assert_eq!(
            liveness.handle_timeout(start + 10 * SECOND),
            Verdict::Ping(1)
        );
        assert_eq!(liveness.handle_timeout(start + 14 * SECOND), Verdict::Fine);
        assert_eq!(
            liveness.handle_timeout(start + 15 * SECOND),
            Verdict::Silent
        );
    }

    #[test]
    fn a_suspect_session_must_answer_soon() {
        let start = origin();
        let mut liveness = Liveness::new(start);
        liveness.verify(Duration::ZERO, start);
        assert_eq!(liveness.due(), start + VERIFY_TIMEOUT);
        liveness.verify(Duration::ZERO, start + VERIFY_TIMEOUT / 2);
        assert_eq!(
            liveness.due(),
            start + VERIFY_TIMEOUT,
            "asking again gives no more time"
        );
        assert_eq!(
            liveness.handle_timeout(start + VERIFY_TIMEOUT),
            Verdict::Silent
        );
    }

    #[test]
    fn a_restart_shortens_the_timeout_between_sites() {
        let start = origin();
        let mut liveness = Liveness::between_sites(start);
        liveness.verify(Duration::ZERO, start);
        assert_eq!(liveness.due(), start + BETWEEN_SITES);
        liveness.verify_after_restart(start);
        assert_eq!(liveness.due(), start + VERIFY_TIMEOUT);
    }

    #[test]
    fn a_peer_with_a_high_rtt_gets_a_longer_timeout() {
        let start = origin();
        let mut liveness = Liveness::new(start);
        let nonce = liveness.measure(start);
        assert!(liveness.pong(nonce, start + SECOND));
        liveness.verify(Duration::ZERO, start + 2 * SECOND);
        assert_eq!(liveness.due(), start + 6 * SECOND);
    }

    #[test]
    fn a_peer_that_sends_other_messages_gets_three_seconds() {
        let start = origin();
        let mut liveness = Liveness::new(start);
        liveness.verify(Duration::ZERO, start);
        let mut now = start;
        while now < start + BUSY_TIMEOUT {
            assert_eq!(liveness.handle_timeout(now), Verdict::Fine);
            liveness.heard(now + VERIFY_TIMEOUT / 2);
            now = liveness.due();
        }
        assert_eq!(liveness.handle_timeout(now), Verdict::Silent);
    }

    #[test]
    fn a_late_timer_renews_the_deadline() {
        let start = origin();
        let mut liveness = Liveness::new(start);
        liveness.verify(Duration::ZERO, start);
        let late = start + VERIFY_TIMEOUT + 2 * LATE;
        assert_eq!(
            liveness.handle_timeout(late),
            Verdict::Fine,
            "the answer may wait unread"
        );
        assert_eq!(
            liveness.handle_timeout(late + VERIFY_TIMEOUT),
            Verdict::Silent
        );
    }

    #[test]
    fn only_the_pong_for_the_latest_ping_counts() {
        let start = origin();
        let mut liveness = Liveness::new(start);
        let old = liveness.measure(start);
        let new = liveness.verify(Duration::ZERO, start);
        assert!(!liveness.pong(old, start));
        assert!(liveness.pong(new, start + SECOND / 10));
        assert_eq!(liveness.rtt(), Some(SECOND / 10));
        assert_eq!(liveness.handle_timeout(start + SECOND), Verdict::Fine);
    }

    #[test]
    fn a_stalled_router_gives_its_peer_time_to_answer_but_not_for_ever() {
        let start = origin();
        let mut liveness = Liveness::new(start);
        assert_eq!(
            liveness.handle_timeout(start + 16 * SECOND),
            Verdict::Ping(1)
        );
        assert_eq!(liveness.due(), start + 21 * SECOND);
        assert_eq!(
            liveness.handle_timeout(start + 30 * SECOND),
            Verdict::Fine,
            "the answer may wait unread"
        );
        assert_eq!(
            liveness.handle_timeout(start + OVERLOADED_SILENCE_LIMIT),
            Verdict::Silent
        );
    }
}
