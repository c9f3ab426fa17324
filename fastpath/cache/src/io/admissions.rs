//! Keeps conntrack right about the connections whose packets it mostly does not see.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use weft_nftables::{Conntrack, Tuple};

use crate::entry::{LEASE, Request};
use crate::packet::Ends;

const TIMEOUT_SETTING: &str = "/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_established";
/// The kernel's default for that setting: five days.
const DEFAULT_TIMEOUT: u32 = 432_000;

/// The admitted flows.
pub(super) struct Admissions {
    conntrack: Conntrack,
    /// For each flow as it arrives: how it leaves, and when its last packet may hit. The rate of
    /// requests bounds its size.
    leases: BTreeMap<Tuple, (Tuple, Instant)>,
    /// For how many seconds conntrack keeps an idle TCP connection.
    timeout: u32,
}

impl Admissions {
    pub(super) fn open() -> io::Result<Self> {
        Ok(Self {
            conntrack: Conntrack::open()?,
            leases: BTreeMap::new(),
            timeout: DEFAULT_TIMEOUT,
        })
    }

    pub(super) fn count(&self) -> usize {
        self.leases.len()
    }

    /// Returns whether the packets of a flow may bypass conntrack for one lease.
    pub(super) fn admit(&mut self, request: &Request, now: Instant) -> bool {
        if self.leases.is_empty() {
            self.read_timeout();
        }
        let before = tuple(&request.before);
        let after = tuple(&request.after);
        let is_admitted = self.allow_bypass(&before, &after);
        if is_admitted {
            let end = now + Duration::from_nanos(LEASE);
            self.leases.insert(before, (after, end));
        }
        is_admitted
    }

    /// Corrects conntrack a last time for the flows whose lease has ended, or for all.
    pub(super) fn end_leases(&mut self, now: Option<Instant>) {
        if !self.leases.is_empty() {
            self.read_timeout();
        }
        let has_ended = |end: Instant| now.is_none_or(|now| end <= now);
        let ended = Vec::from_iter(self.leases.extract_if(.., |_, (_, end)| has_ended(*end)));
        for (before, (after, _)) in ended {
            self.allow_bypass(&before, &after);
        }
    }

    fn allow_bypass(&self, before: &Tuple, after: &Tuple) -> bool {
        let result = self.conntrack.allow_bypass(before, after, self.timeout);
        result.unwrap_or_else(|error| {
            tracing::debug!(%error, "failed to prepare a conntrack entry for the flow cache");
            false
        })
    }

    fn read_timeout(&mut self) {
        let text = std::fs::read_to_string(TIMEOUT_SETTING).unwrap_or_default();
        self.timeout = text.trim().parse().unwrap_or(DEFAULT_TIMEOUT);
    }
}

fn tuple(ends: &Ends) -> Tuple {
    let words = ends.addresses.map(u32::to_ne_bytes);
    let [source, destination] = [0, 1].map(|at| {
        if ends.is_ipv6() {
            IpAddr::from(words.as_flattened().as_chunks::<16>().0[at])
        } else {
            IpAddr::from(words[at])
        }
    });
    let [a, b, c, d] = ends.ports.to_ne_bytes();
    Tuple {
        protocol: ends.protocol.to_le_bytes()[0],
        source: SocketAddr::new(source, u16::from_be_bytes([a, b])),
        destination: SocketAddr::new(destination, u16::from_be_bytes([c, d])),
    }
}
