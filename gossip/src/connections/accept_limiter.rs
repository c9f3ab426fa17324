//! The accept limiter: caps concurrent inbound handshakes, and rate-limits new connections and
//! refusal reports.
//!
//! A handshake costs CPU time before the remote side is authenticated. So each source address has a
//! token bucket. A connection takes one token, and returns it if it becomes a session.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};
use std::time::{Duration, Instant};

use crate::event::ConnectionId;

/// Maximum number of concurrent inbound handshakes, in total and per source address. A handshake
/// uses about 1 KB.
const LIMIT: usize = 256;
const SOURCE_LIMIT: usize = 32;
/// Burst size of a source's token bucket, in connections.
const BURST: f64 = 128.0;
/// Refill rate of the bucket, in connections per second.
const RATE: f64 = 64.0;
/// Minimum interval between two reports of refused connections from one source address.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of tracked sources.
const TRACKED_SOURCES: usize = 4_096;

#[derive(Debug)]
struct Source {
    connections: BTreeSet<ConnectionId>,
    tokens: f64,
    /// When `tokens` was last refilled.
    updated: Instant,
    /// When a refusal was last reported.
    reported: Option<Instant>,
}

/// Tracks unauthenticated inbound connections by source address.
#[derive(Debug, Default)]
pub(super) struct AcceptLimiter {
    sources: BTreeMap<IpAddr, Source>,
    open: usize,
}

impl AcceptLimiter {
    /// Takes a token and returns true if a connection from this address may start a handshake.
    pub(super) fn allows(&mut self, address: IpAddr, now: Instant) -> bool {
        let source = self.source(address, now);
        let admitted = source.connections.len() < SOURCE_LIMIT && source.tokens >= 1.0;
        if admitted {
            source.tokens -= 1.0;
        }
        admitted
    }

    /// Registers an inbound handshake. If the total limit is exceeded, returns a connection to
    /// evict: the oldest one from the source with the most handshakes, so that a single address
    /// cannot lock out the others.
    pub(super) fn enter(
        &mut self,
        address: IpAddr,
        connection: ConnectionId,
        now: Instant,
    ) -> Option<ConnectionId> {
        self.source(address, now).connections.insert(connection);
        self.open += 1;
        if self.open <= LIMIT {
            return None;
        }

        let sources = self.sources.values();
        let fullest = sources.max_by_key(|source| source.connections.len())?;
        fullest.connections.first().copied()
    }

    /// Unregisters a connection whose handshake has finished or failed.
    pub(super) fn leave(&mut self, address: IpAddr, connection: ConnectionId, succeeded: bool) {
        let Some(source) = self.sources.get_mut(&key(address)) else {
            return;
        };
        if source.connections.remove(&connection) {
            self.open -= 1;
            if succeeded {
                source.tokens += 1.0;
            }
        }
    }

    /// Returns whether a refusal of this address should be reported now. That is true at most once
    /// per [`REPORT_INTERVAL`].
    pub(super) fn should_report(&mut self, address: IpAddr, now: Instant) -> bool {
        let source = self.source(address, now);
        let recent = source
            .reported
            .is_some_and(|then| now < then + REPORT_INTERVAL);
        if !recent {
            source.reported = Some(now);
        }
        !recent
    }

    /// Returns the state of a source with its bucket refilled. A full table drops all sources
    /// without a handshake in progress. That bounds memory, at the price of giving them a full
    /// bucket again.
    fn source(&mut self, address: IpAddr, now: Instant) -> &mut Source {
        let key = key(address);
        if self.sources.len() >= TRACKED_SOURCES && !self.sources.contains_key(&key) {
            self.sources
                .retain(|_, source| !source.connections.is_empty());
        }

        let fresh = || Source {
            connections: BTreeSet::new(),
            tokens: BURST,
            updated: now,
            reported: None,
        };
        let source = self.sources.entry(key).or_insert_with(fresh);

        let time = now.saturating_duration_since(source.updated).as_secs_f64();
        source.tokens = (source.tokens + time * RATE).min(BURST);
        source.updated = now;
        source
    }
}

/// The rate-limiting key of a source: its IPv4 address, or its IPv6 /64, since one host can use a
/// whole /64.
pub(crate) fn key(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V4(v4) => IpAddr::V4(v4),
        IpAddr::V6(v6) => {
            let [a, b, c, d, ..] = v6.segments();
            IpAddr::V6(Ipv6Addr::new(a, b, c, d, 0, 0, 0, 0))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[expect(clippy::disallowed_methods, reason = "an origin for virtual time")]
    fn origin() -> Instant {
        Instant::now()
    }

    fn address(host: u16) -> IpAddr {
        let [high, low] = host.to_be_bytes();
        IpAddr::from([10, 0, high, low])
    }

    #[test]
    fn a_source_is_rate_limited_until_its_bucket_refills() {
        let (mut limiter, now) = (AcceptLimiter::default(), origin());
        let admitted = |limiter: &mut AcceptLimiter, now| {
            (0..1_000)
                .filter(|_| limiter.allows(address(1), now))
                .count()
        };
        assert_eq!(admitted(&mut limiter, now), 128);
        assert_eq!(admitted(&mut limiter, now + Duration::from_secs(1)), 64);
        assert!(limiter.allows(address(2), now));
    }

    #[test]
    fn a_successful_handshake_returns_its_token() {
        let (mut limiter, now) = (AcceptLimiter::default(), origin());
        for number in 0..1_000 {
            assert!(limiter.allows(address(1), now));
            limiter.enter(address(1), ConnectionId(number), now);
            limiter.leave(address(1), ConnectionId(number), true);
        }
    }

    #[test]
    fn when_too_many_are_open_the_busiest_source_loses_its_oldest() {
        let (mut limiter, now) = (AcceptLimiter::default(), origin());
        let mut number = 0;
        let mut enter = |limiter: &mut AcceptLimiter, host| {
            number += 1;
            assert!(limiter.allows(address(host), now));
            limiter.enter(address(host), ConnectionId(number), now)
        };
        assert!((0..SOURCE_LIMIT).all(|_| enter(&mut limiter, 1).is_none()));
        assert!(!limiter.allows(address(1), now));
        let rest = u16::try_from(LIMIT - SOURCE_LIMIT).unwrap();
        assert!((0..rest).all(|host| enter(&mut limiter, 100 + host).is_none()));
        assert_eq!(enter(&mut limiter, 2), Some(ConnectionId(1)));
    }

    #[test]
    fn a_refused_source_is_reported_once_a_minute_and_memory_is_limited() {
        let (mut limiter, now) = (AcceptLimiter::default(), origin());
        assert!(
            limiter.should_report(address(1), now)
                && !limiter.should_report(address(1), now + REPORT_INTERVAL / 2)
        );
        assert!(limiter.should_report(address(1), now + REPORT_INTERVAL));
        for host in 0..20_000 {
            limiter.allows(address(host), now);
        }
        assert!(limiter.sources.len() <= TRACKED_SOURCES);
    }

    #[test]
    fn all_addresses_of_an_ipv6_host_are_one_source() {
        let (one, two) = ("fd00::1".parse().unwrap(), "fd00::2:0:1".parse().unwrap());
        assert_eq!(key(one), key(two));
    }
}
