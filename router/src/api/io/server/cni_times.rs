//! Latency histograms of CNI calls for `/metrics`. These calls are on the critical path of pod
//! startup.

use std::collections::BTreeMap;
use std::time::Duration;

use weft_api::{CallTimes, Request};

/// The upper bounds of the histogram buckets, in seconds.
const BUCKETS: [f64; 9] = [0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0];

/// The latency histograms of all CNI calls since the router started, keyed by CNI verb.
#[derive(Debug)]
pub(super) struct CniTimes(BTreeMap<&'static str, CallTimes>);

impl Default for CniTimes {
    fn default() -> Self {
        // Create an empty histogram for every verb, so that Prometheus sees the first failure as an
        // increase from zero.
        let empty = |verb: &str| CallTimes {
            verb: verb.to_owned(),
            failures: 0,
            seconds: 0.0,
            buckets: BUCKETS.map(|longest| (longest, 0)).into(),
            overflow: 0,
        };
        let verbs = ["add", "check", "del", "gc"];
        Self(verbs.map(|verb| (verb, empty(verb))).into())
    }
}

/// Returns the CNI verb of a request; `None` if it is not one of the CNI plugin's per-pod requests.
#[expect(clippy::wildcard_enum_match_arm, reason = "no other request is timed")]
pub(super) fn verb(request: &Request) -> Option<&'static str> {
    match request {
        Request::CniAdd(_) => Some("add"),
        Request::CniDel(_) => Some("del"),
        Request::CniCheck(_) => Some("check"),
        Request::CniGc { .. } => Some("gc"),
        _ => None,
    }
}

impl CniTimes {
    /// Records a completed call. Every result of [`verb`] has a histogram.
    pub(super) fn add(&mut self, verb: &str, time: Duration, failed: bool) {
        let Some(calls) = self.0.get_mut(verb) else {
            return;
        };
        let seconds = time.as_secs_f64();
        calls.seconds += seconds;
        calls.failures += u64::from(failed);
        let mut buckets = calls.buckets.iter_mut();
        match buckets.find(|(longest, _)| seconds <= *longest) {
            Some((_, count)) => *count += 1,
            None => calls.overflow += 1,
        }
    }

    /// Returns one histogram per verb.
    pub(super) fn list(&self) -> Vec<CallTimes> {
        self.0.values().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_call_is_in_one_bucket() {
        let mut times = CniTimes::default();
        for (milliseconds, failed) in [(10, false), (11, false), (7000, true)] {
            times.add("add", Duration::from_millis(milliseconds), failed);
        }
        let calls = times.list().remove(0);
        let counts: Vec<u64> = calls.buckets.iter().map(|(_, count)| *count).collect();
        assert_eq!(counts, [1, 1, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(
            (calls.verb.as_str(), calls.overflow, calls.failures),
            ("add", 1, 1)
        );
        assert!((calls.seconds - 7.021).abs() < 1e-9);
    }
}
