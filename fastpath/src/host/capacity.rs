//! Detects that the neighbour table or the conntrack table is full.
//!
//! All network namespaces share one neighbour table per IP version, with 1,024 entries by default,
//! so 33 containers that all talk to each other fill it. The entry count is a poor indicator,
//! because permanent entries do not count against the limit. The kernel's overflow counter
//! (`table_fulls`) is used instead.

use std::time::{Duration, Instant};

use weft_problem::{Code, Problem};

use super::settings::remedy;
use crate::firewall::conntrack_limits::conntrack_problem;

/// How long a table is reported as full after its last overflow. A longer time bridges the gaps
/// between overflows, but keeps a solved problem on display.
const REMEMBERED: Duration = Duration::from_secs(60);

/// The kernel's default for `gc_thresh3`.
const DEFAULT_LIMIT: u32 = 1024;

/// One sample of the statistics of a neighbour table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Reading {
    /// The maximum number of entries (`gc_thresh3`).
    pub(crate) limit: u32,
    /// The number of overflows since boot.
    pub(crate) overflows: u64,
}

/// Tracks the overflows of one neighbour table.
#[derive(Debug, Default)]
pub(crate) struct NeighbourTable {
    last: Option<Reading>,
    full_until: Option<Instant>,
}

impl NeighbourTable {
    /// Records a sample, and returns a problem if the table is full. `protocol` is `ipv4` or
    /// `ipv6`.
    pub(crate) fn update(
        &mut self,
        protocol: &str,
        reading: Reading,
        now: Instant,
    ) -> Option<Problem> {
        // The counter runs since boot, so the first sample says nothing about the present.
        let last = self.last.replace(reading)?;
        if reading.limit > last.limit {
            // The limit was raised, as the remedy asks, so earlier overflows no longer count.
            self.full_until = None;
        } else if reading.overflows > last.overflows {
            self.full_until = Some(now + REMEMBERED);
        }
        if self.full_until.is_none_or(|until| until <= now) {
            return None;
        }

        let limit = reading.limit;
        let larger = u64::from(limit.max(DEFAULT_LIMIT)) * 8;
        let name = format!("net.{protocol}.neigh.default.gc_thresh3");
        Some(Problem::error(
            Code::Sysctl,
            &name,
            format!(
                "the kernel's neighbour table is full ({limit} entries, {protocol}): containers \
                 lose packets"
            ),
            remedy(&name, larger),
        ))
    }
}

/// Returns a problem if the conntrack table is at least 99 % full. A limit of 0 means unlimited.
pub(crate) fn connections(count: u64, limit: u64) -> Option<Problem> {
    if limit == 0 || count * 100 < limit * 99 {
        return None;
    }
    let text = format!("the conntrack table is full ({limit} entries): new connections may fail");
    Some(conntrack_problem(limit, text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_is_full_for_a_minute_after_an_overflow_unless_it_is_enlarged() {
        #[expect(
            clippy::disallowed_methods,
            reason = "any instant will do, time is moved by hand"
        )]
        let start = Instant::now();
        let mut table = NeighbourTable::default();
        let mut is_full = |second, limit, overflows| {
            table
                .update(
                    "ipv4",
                    Reading { limit, overflows },
                    start + Duration::from_secs(second),
                )
                .is_some()
        };
        assert!(
            !is_full(0, 1024, 7) && !is_full(1, 1024, 7),
            "these were refused before the router began"
        );
        assert!(is_full(2, 1024, 8) && is_full(61, 1024, 8) && !is_full(62, 1024, 8));
        assert!(is_full(63, 1024, 9) && !is_full(64, 8192, 10));
    }

    #[test]
    fn the_conntrack_table_is_full_shortly_before_its_limit() {
        assert!(
            connections(990, 1000).is_some()
                && connections(989, 1000).is_none()
                && connections(5, 0).is_none()
        );
    }
}
