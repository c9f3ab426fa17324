//! Whether the other side of a session still answers.
//!
//! A closed connection is reported at once; this machine finds out about silence. An idle session is asked every ten
//! seconds. When somebody doubts a session (`verify`), it must answer within 400 ms, and only an answer counts, because
//! only that proves both directions.
//!
//! A slow peer is not a dead one. Otherwise an overloaded mesh would lose one session after the other, and the
//! handshakes of new ones would keep it overloaded. So there are three exceptions: a peer with a long round trip gets a
//! multiple of that; one that sends other messages meanwhile gets 3 s; and when this router itself comes late to look,
//! the answer may be waiting unread, so it looks once more. Under load, all of this takes longer (`load.rs`).

use std::time::{Duration, Instant};

/// A doubted session must answer within this time…
pub(crate) const VERIFY_TIMEOUT: Duration = Duration::from_millis(400);
/// …or within this many of its round trips, if that is longer.
const ROUND_TRIPS: u32 = 4;
/// Between sites packets get lost, so there must be time to repeat the question and the answer.
const BETWEEN_SITES: Duration = Duration::from_secs(2);
/// A peer that sends other messages meanwhile must answer within this time.
const BUSY_TIMEOUT: Duration = Duration::from_secs(3);
/// Who looks this much after a deadline was late itself.
const LATE: Duration = Duration::from_millis(100);
/// After this much silence a question is sent…
pub(crate) const IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// …and after this much the peer is considered gone.
const SILENCE_LIMIT: Duration = Duration::from_secs(15);

/// What has to be done about a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    Fine,
    /// Send this ping.
    Ping(u64),
    /// The other side is gone.
    Silent,
}

#[derive(Debug, Clone, Copy)]
struct Ping {
    nonce: u64,
    sent: Instant,
    /// Set if the session is doubted.
    deadline: Option<Instant>,
}

/// Watches one session.
#[derive(Debug)]
pub(crate) struct Liveness {
    shortest_timeout: Duration,
    heard: Instant,
    nonce: u64,
    ping: Option<Ping>,
    rtt: Option<Duration>,
}

impl Liveness {
    pub(crate) fn new(now: Instant) -> Self {
        Self { shortest_timeout: VERIFY_TIMEOUT, heard: now, nonce: 0, ping: None, rtt: None }
    }

    pub(crate) fn between_sites(now: Instant) -> Self {
        Self { shortest_timeout: BETWEEN_SITES, ..Self::new(now) }
    }

    /// The last measured round trip.
    pub(crate) fn rtt(&self) -> Option<Duration> {
        self.rtt
    }

    /// When something was last received.
    pub(crate) fn last_heard(&self) -> Instant {
        self.heard
    }

    /// Something was received.
    pub(crate) fn heard(&mut self, now: Instant) {
        self.heard = now;
    }

    /// Asks without a deadline, to measure the round trip.
    pub(crate) fn measure(&mut self, now: Instant) -> u64 {
        self.ask(now, None)
    }

    /// Asks for an answer soon. If the session is doubted already, the earlier deadline counts.
    pub(crate) fn verify(&mut self, patience: Duration, now: Instant) -> u64 {
        let deadline = now + self.timeout() + patience;
        let deadline =
            self.ping.and_then(|ping| ping.deadline).map_or(deadline, |before| before.min(deadline));
        self.ask(now, Some(deadline))
    }

    /// Whether a question with a deadline is under way.
    pub(crate) fn is_doubted(&self) -> bool {
        self.ping.is_some_and(|ping| ping.deadline.is_some())
    }

    /// Takes an answer; true if it is the one to the last question.
    pub(crate) fn pong(&mut self, nonce: u64, now: Instant) -> bool {
        let answered = self.ping.filter(|ping| ping.nonce == nonce);
        if let Some(ping) = answered {
            self.rtt = Some(now.saturating_duration_since(ping.sent));
            self.ping = None;
        }
        answered.is_some()
    }

    /// When to look again.
    pub(crate) fn due(&self) -> Instant {
        let silence = if self.ping.is_some() { SILENCE_LIMIT } else { IDLE_INTERVAL };
        let deadline = self.ping.and_then(|ping| ping.deadline);
        deadline.map_or(self.heard + silence, |deadline| deadline.min(self.heard + silence))
    }

    /// How long an answer may take.
    pub(crate) fn timeout(&self) -> Duration {
        (self.rtt.unwrap_or_default() * ROUND_TRIPS).clamp(self.shortest_timeout, SILENCE_LIMIT)
    }

    /// Looks whether anything is due.
    pub(crate) fn handle_timeout(&mut self, now: Instant) -> Verdict {
        if now < self.due() {
            return Verdict::Fine;
        }
        let Some(ping) = &mut self.ping else { return Verdict::Ping(self.ask(now, None)) };
        if let Some(deadline) = &mut ping.deadline {
            let late = now > *deadline + LATE && now < self.heard + SILENCE_LIMIT;
            let busy = self.heard > ping.sent && now < ping.sent + BUSY_TIMEOUT;
            if late || busy {
                *deadline = now + VERIFY_TIMEOUT;
                return Verdict::Fine;
            }
        }
        Verdict::Silent
    }

    fn ask(&mut self, now: Instant, deadline: Option<Instant>) -> u64 {
        self.nonce += 1;
        self.ping = Some(Ping { nonce: self.nonce, sent: now, deadline });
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
    fn an_idle_session_is_asked_after_ten_seconds_and_given_up_after_fifteen() {
        let start = origin();
        let mut liveness = Liveness::new(start);
        assert_eq!(liveness.handle_timeout(start + 9 * SECOND), Verdict::Fine);
        assert_eq!(liveness.handle_timeout(start + 10 * SECOND), Verdict::Ping(1));
        assert_eq!(liveness.handle_timeout(start + 14 * SECOND), Verdict::Fine);
        assert_eq!(liveness.handle_timeout(start + 15 * SECOND), Verdict::Silent);
    }

    #[test]
    fn a_doubted_session_must_answer_soon() {
        let start = origin();
        let mut liveness = Liveness::new(start);
        liveness.verify(Duration::ZERO, start);
        assert_eq!(liveness.due(), start + VERIFY_TIMEOUT);
        liveness.verify(Duration::ZERO, start + VERIFY_TIMEOUT / 2);
        assert_eq!(liveness.due(), start + VERIFY_TIMEOUT, "asking again gives no more time");
        assert_eq!(liveness.handle_timeout(start + VERIFY_TIMEOUT), Verdict::Silent);
    }

    #[test]
    fn a_peer_with_a_long_round_trip_gets_longer() {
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
    fn a_router_that_looks_late_looks_once_more() {
        let start = origin();
        let mut liveness = Liveness::new(start);
        liveness.verify(Duration::ZERO, start);
        let late = start + VERIFY_TIMEOUT + 2 * LATE;
        assert_eq!(liveness.handle_timeout(late), Verdict::Fine, "the answer may wait unread");
        assert_eq!(liveness.handle_timeout(late + VERIFY_TIMEOUT), Verdict::Silent);
    }

    #[test]
    fn only_the_answer_to_the_last_question_counts() {
        let start = origin();
        let mut liveness = Liveness::new(start);
        let old = liveness.measure(start);
        let new = liveness.verify(Duration::ZERO, start);
        assert!(!liveness.pong(old, start));
        assert!(liveness.pong(new, start + SECOND / 10));
        assert_eq!(liveness.rtt(), Some(SECOND / 10));
        assert_eq!(liveness.handle_timeout(start + SECOND), Verdict::Fine);
    }
}
