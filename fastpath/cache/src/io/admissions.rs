//! Keeps conntrack right about the connections whose packets it mostly does not see.
//!
//! An admission pins the conntrack entry of a TCP connection. Once the leases of both directions
//! have ended, it is released. A router that exits leaves its pins to the next one.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use weft_nftables::{Conntrack, Tuple, protocol};

use super::programs::Maps;
use crate::entry::{self, Request};
use crate::packet::Ends;

const LEASE: Duration = Duration::from_nanos(entry::LEASE);
const SETTINGS: &str = "/proc/sys/net/netfilter/nf_conntrack_";

/// The two directions of a connection as they arrive, in ascending order.
pub(super) type Directions = [Tuple; 2];

/// A connection that has packets which may bypass conntrack, or has had some.
pub(super) struct Connection {
    /// When it is released.
    due: Instant,
    was_reset: bool,
}

/// The admitted flows. The rate of requests bounds their number.
pub(super) struct Admissions {
    /// `None` on a kernel without netfilter.
    conntrack: Option<Conntrack>,
    /// For each flow as it arrives, when its last packet may hit.
    leases: BTreeMap<Tuple, Instant>,
    pinned: BTreeMap<Directions, Connection>,
    /// The sysctls that were read since the last tick.
    timeouts: RefCell<BTreeMap<&'static str, u32>>,
}

impl Admissions {
    pub(super) fn open() -> Self {
        Self {
            conntrack: Conntrack::open().ok(),
            leases: BTreeMap::new(),
            pinned: BTreeMap::new(),
            timeouts: RefCell::default(),
        }
    }

    pub(super) fn count(&self) -> usize {
        self.leases.len()
    }

    /// Whether no connection waits for its release.
    pub(super) fn is_empty(&self) -> bool {
        self.pinned.is_empty()
    }

    /// Takes over the pins of an earlier router. Its leases may still run.
    pub(super) fn adopt(&mut self, now: Instant) {
        let has_entries = read_setting("count").is_ok_and(|count| count > 0);
        let Some(conntrack) = self.conntrack.as_ref().filter(|_| has_entries) else {
            return;
        };
        match conntrack.pinned() {
            Ok(found) => found.into_iter().for_each(|both| self.keep(both, now)),
            Err(error) => tracing::debug!(%error, "failed to list the pinned conntrack entries"),
        }
    }

    /// Returns whether the packets of a flow may bypass conntrack for one lease.
    pub(super) fn admit(&mut self, request: &Request, needs_reply: bool, now: Instant) -> bool {
        let Some(conntrack) = &self.conntrack else {
            return false;
        };
        let flow = [&request.before, &request.after].map(tuple);
        let result = conntrack.allow_bypass(flow, needs_reply, &|name| self.timeout(name));
        let is_admitted = result.unwrap_or_else(|error| {
            tracing::debug!(%error, "failed to prepare a conntrack entry for the flow cache");
            false
        });
        if is_admitted {
            self.leases.insert(flow[0], now + LEASE);
            if flow[0].protocol == protocol::TCP {
                self.keep(directions(request), now);
            }
        }
        is_admitted
    }

    pub(super) fn note_reset(&mut self, request: &Request) {
        if let Some(connection) = self.pinned.get_mut(&directions(request)) {
            connection.was_reset = true;
        }
    }

    /// Ends the leases that have run out. Returns the connections for [`Self::release`].
    pub(super) fn end_leases(&mut self, now: Instant) -> Vec<(Directions, Connection)> {
        self.timeouts.get_mut().clear();
        self.leases.retain(|_, end| now < *end);
        let is_due = |_: &_, connection: &mut Connection| connection.due <= now;
        self.pinned.extract_if(.., is_due).collect()
    }

    /// Gives a connection an ordinary conntrack entry again. `holder` can drop its packets
    /// meanwhile.
    pub(super) fn release(
        &mut self,
        (both, connection): (Directions, Connection),
        holder: Option<&Maps>,
        now: Instant,
    ) {
        let Some(conntrack) = &self.conntrack else {
            return;
        };
        let mut held = None;
        let hold = || {
            held = holder.map(|maps| maps.hold(both.each_ref().map(ports)));
            held.is_some()
        };
        let timeouts = |name| self.timeout(name);
        let result = conntrack.end_bypass(&both[0], connection.was_reset, &timeouts, hold);
        drop(held);
        match result {
            Ok(true) => {}
            Ok(false) => {
                let due = now + LEASE;
                self.pinned.insert(both, Connection { due, ..connection });
            }
            Err(error) => tracing::debug!(%error, "failed to release a conntrack entry"),
        }
    }

    fn keep(&mut self, mut both: Directions, now: Instant) {
        both.sort();
        let connection = Connection {
            due: now + LEASE,
            was_reset: false,
        };
        self.pinned.insert(both, connection);
    }

    fn timeout(&self, name: &'static str) -> io::Result<u32> {
        if let Some(seconds) = self.timeouts.borrow().get(name) {
            return Ok(*seconds);
        }
        let seconds = read_setting(&format!("tcp_timeout_{name}"))?;
        self.timeouts.borrow_mut().insert(name, seconds);
        Ok(seconds)
    }
}

fn read_setting(name: &str) -> io::Result<u32> {
    let text = std::fs::read_to_string(format!("{SETTINGS}{name}"))?;
    text.trim().parse().map_err(io::Error::other)
}

fn directions(request: &Request) -> Directions {
    let mut both = [tuple(&request.before), tuple(&request.after).reversed()];
    both.sort();
    both
}

/// Returns the ports as [`Ends::ports`] has them.
fn ports(tuple: &Tuple) -> u32 {
    (u32::from(tuple.source.port()) << 16 | u32::from(tuple.destination.port())).to_be()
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
