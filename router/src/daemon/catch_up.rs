//! Holds the calls of `weft status` until the reconciler has looked at the kernel.
//!
//! The reconciler collects notifications for a while before it acts. A status that is asked for
//! right after `ip route add` would describe the host as it was before.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// How long a call waits for a busy reconciler. It is then answered from the last report.
const LIMIT: Duration = Duration::from_secs(1);

/// The calls that wait, each for the reconciler's answer with its number.
pub(super) struct CatchUp<Call> {
    /// The number of the last request, and of the last answer.
    asked: u64,
    answered: u64,
    /// The number of the last call that has waited in vain.
    expired: u64,
    waiting: VecDeque<(u64, Instant, Call)>,
}

impl<Call> CatchUp<Call> {
    pub(super) fn new() -> Self {
        Self {
            asked: 0,
            answered: 0,
            expired: 0,
            waiting: VecDeque::new(),
        }
    }

    /// Whether the reconciler is still busy with what another call has waited for in vain.
    pub(super) fn is_behind(&self) -> bool {
        self.answered < self.expired
    }

    /// Holds a call. Returns the number to ask the reconciler with.
    pub(super) fn hold(&mut self, call: Call, now: Instant) -> u64 {
        self.asked += 1;
        self.waiting.push_back((self.asked, now + LIMIT, call));
        self.asked
    }

    pub(super) fn handle_answer(&mut self, number: u64) {
        self.answered = number;
    }

    /// Returns the next call whose wait has ended.
    pub(super) fn poll_call(&mut self, now: Instant) -> Option<Call> {
        let (number, deadline, _) = self.waiting.front()?;
        if *number > self.answered {
            if now < *deadline {
                return None;
            }
            self.expired = *number;
        }
        self.waiting.pop_front().map(|(_, _, call)| call)
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.waiting.front().map(|(_, deadline, _)| *deadline)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_waits_for_its_own_answer_but_not_for_a_stuck_reconciler() {
        #[expect(clippy::disallowed_methods, reason = "virtual time starts somewhere")]
        let start = Instant::now();
        let mut calls = CatchUp::new();
        let first = calls.hold("first", start);
        let second = calls.hold("second", start);
        calls.handle_answer(first);
        assert_eq!(calls.poll_call(start), Some("first"));
        assert_eq!(calls.poll_call(start), None);

        assert_eq!(calls.poll_timeout(), Some(start + LIMIT));
        assert_eq!(calls.poll_call(start + LIMIT), Some("second"));
        assert!(calls.is_behind());
        calls.handle_answer(second);
        assert!(!calls.is_behind());
    }
}
