//! Decides which of the host's resolvers to ask for one query, and which response to return.
//!
//! Every lookup tries the resolvers in the configured order, because the first may know names that
//! the others do not. Each resolver gets a head start before the next is asked as well, and the
//! first conclusive response (such as records or NXDOMAIN, but not SERVFAIL) wins. A resolver that
//! a later one has overtaken counts as silent, and has only a short head start until it responds
//! again.

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use crate::answer::is_conclusive;

/// The head start of a resolver. The third is asked before the client gives up after five seconds.
const HEAD_START: Duration = Duration::from_secs(2);
/// The head start of a silent resolver, which is enough for one in the LAN that has recovered.
const SILENT_HEAD_START: Duration = Duration::from_millis(50);

/// The silent resolvers, which all lookups share. `io/upstream.rs` removes one when it responds.
pub(crate) type Silent = BTreeSet<SocketAddr>;

/// What to do next for a lookup.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Query this resolver, and wait at most this long for the result of any pending query.
    Ask(SocketAddr, Duration),
    /// Wait for the result of any pending query.
    Wait,
    /// Return the conclusive response, or else the last error response; `None` if no resolver has
    /// responded.
    Done(Option<Vec<u8>>),
}

/// The state of one forwarded query.
pub(crate) struct Lookup {
    /// The resolvers that have not been asked yet.
    remaining: VecDeque<SocketAddr>,
    /// The resolvers that have no result yet, in the order in which they were asked.
    pending: Vec<SocketAddr>,
    /// The latest response.
    response: Option<Vec<u8>>,
}

impl Lookup {
    pub(crate) fn new(resolvers: &[SocketAddr]) -> Self {
        Self {
            remaining: resolvers.iter().copied().collect(),
            pending: Vec::new(),
            response: None,
        }
    }

    /// Returns the next step, at the start and after each wait.
    pub(crate) fn poll_step(&mut self, silent: &Silent) -> Step {
        if self.response.as_deref().is_some_and(is_conclusive) {
            return Step::Done(self.response.take());
        }
        if let Some(resolver) = self.remaining.pop_front() {
            self.pending.push(resolver);
            let head_start = if silent.contains(&resolver) {
                SILENT_HEAD_START
            } else {
                HEAD_START
            };
            return Step::Ask(resolver, head_start);
        }

        // With an error response in hand, the silent resolvers are not worth waiting for.
        let is_awaited = |resolver| self.response.is_none() || !silent.contains(resolver);
        if self.pending.iter().any(is_awaited) {
            Step::Wait
        } else {
            Step::Done(self.response.take())
        }
    }

    /// Handles the response of a resolver, which is `None` after a timeout or a socket error.
    pub(crate) fn handle_result(
        &mut self,
        resolver: SocketAddr,
        response: Option<Vec<u8>>,
        silent: &mut Silent,
    ) {
        if response.as_deref().is_some_and(is_conclusive) {
            let overtaken = self.pending.iter().take_while(|other| **other != resolver);
            silent.extend(overtaken);
        }
        self.pending.retain(|other| *other != resolver);
        if response.is_some() {
            self.response = response;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The fourth byte of a response: the RA bit and the response code.
    const FOUND: Option<u8> = Some(0x80);
    const SERVFAIL: Option<u8> = Some(0x82);
    const NXDOMAIN: Option<u8> = Some(0x83);
    const NOTIMP: Option<u8> = Some(0x84);
    const REFUSED: Option<u8> = Some(0x85);
    const REFERRAL: Option<u8> = Some(0);
    const DEAD: (u128, Option<u8>) = (5000, None);

    /// Asks resolvers that each have a result after some milliseconds. Returns the client's result
    /// and its time.
    fn run(silent: &mut Silent, resolvers: &[(u128, Option<u8>)]) -> (u128, Option<u8>) {
        let addresses = [0, 1, 2].map(|port| SocketAddr::from(([192, 0, 2, 1], port)));
        let (mut lookup, mut now, mut due) = (
            Lookup::new(&addresses[..resolvers.len()]),
            0,
            BTreeSet::new(),
        );
        loop {
            now = match lookup.poll_step(silent) {
                Step::Ask(resolver, head_start) => {
                    let (delay, code) = resolvers[usize::from(resolver.port())];
                    due.insert((now + delay, resolver, code));
                    now + head_start.as_millis()
                }
                Step::Wait => u128::MAX,
                Step::Done(response) => return (now, response.map(|response| response[3])),
            };
            if due.first().unwrap().0 <= now {
                let (time, resolver, code) = due.pop_first().unwrap();
                lookup.handle_result(
                    resolver,
                    code.map(|code| [[0, 0, 0x81, code], [0; 4], [0; 4]].concat()),
                    silent,
                );
                now = time;
            }
        }
    }

    #[test]
    fn the_next_resolver_is_asked_after_an_error_but_not_after_nxdomain() {
        let silent = &mut Silent::new();
        for code in [SERVFAIL, NOTIMP, REFUSED, REFERRAL, None] {
            assert_eq!(run(silent, &[(1, code), (1, code), (1, FOUND)]), (3, FOUND));
            assert_eq!(run(silent, &[(1, code), (1, None)]), (2, code));
        }
        assert_eq!(run(silent, &[(900, NXDOMAIN), (1, FOUND)]), (900, NXDOMAIN));
    }

    #[test]
    fn dead_resolvers_delay_only_the_first_lookup_and_keep_their_rank() {
        let silent = &mut Silent::new();
        assert_eq!(run(silent, &[DEAD, DEAD, (1, FOUND)]), (4001, FOUND));
        for code in [FOUND, NXDOMAIN, SERVFAIL] {
            assert_eq!(run(silent, &[DEAD, DEAD, (1, code)]), (101, code));
        }
        assert_eq!(
            run(silent, &[(10, FOUND), DEAD, (1, NXDOMAIN)]),
            (10, FOUND)
        );
    }

    #[test]
    fn a_slow_resolver_is_awaited_while_no_other_answers() {
        let silent = &mut Silent::new();
        assert_eq!(run(silent, &[(4500, FOUND), (1, REFUSED)]), (4500, FOUND));
        assert_eq!(run(silent, &[DEAD, DEAD]), (7000, None));
        assert!(
            silent.is_empty(),
            "a name that no resolver answers says nothing about them"
        );
    }
}
