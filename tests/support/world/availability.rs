//! The invariant that a router causes no outage of its own, whatever its peers do.
//!
//! The rules, each with when or where it is checked:
//!
//! - An attach that has succeeded leaves the container open, unless Docker has yet to send its
//!   names (at every response).
//! - On a host that has policies, a container whose identity is known is open within [`BOUND`]
//!   (whenever a host has acted).
//! - A host that has had policies for [`BOUND`] and owns free addresses answers no attach with "not
//!   now" (at every response).
//!
//! The router is asked nothing. A host *has policies* from the moment at which its kernel has a
//! container open and its disk is up to date, until it loses its state. A container's *identity is
//! known* once the calls that told it have succeeded. The bound counts only time in which the
//! router runs and its kernel is not slowed down.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use weft_api::{ApiError, ErrorCode};
use weft_fastpath::Enforcement;
use weft_ipam::address::Span;
use weft_ipam::ring::Ring;
use weft_router::store::State;

use super::World;
use super::events::HostId;
use super::host::Host;

/// A router that starts waits two seconds for its peers, and then goes on without them.
pub(super) const BOUND: Duration = Duration::from_millis(2_500);
/// How many addresses of a host may be neither leased nor free, such as the first and the last of
/// the range.
const UNUSABLE: u64 = 8;

/// What the simulator has seen of one host since that host last lost its state.
#[derive(Debug, Default)]
pub(super) struct Availability {
    /// The containers whose attach has succeeded.
    attached: BTreeSet<usize>,
    /// The containers whose names the router has accepted from Docker.
    named: BTreeSet<usize>,
    has_policies: bool,
    /// The bound counts from this time, which may be in the future.
    counts_from: Duration,
    /// The run of the router that was seen last.
    starts: u32,
    /// The containers that should be open and are not, with the times at which that began.
    closed: BTreeMap<usize, Duration>,
    /// The policy tables at the last look; `None` if links or identities have changed since.
    seen: Option<Arc<Enforcement>>,
}

impl Availability {
    /// Notes that container links have changed.
    pub(super) fn links_changed(&mut self) {
        self.seen = None;
    }

    /// Notes that the router has accepted the names of a container.
    pub(super) fn named(&mut self, container: usize) {
        self.named.insert(container);
        self.seen = None;
    }

    /// Notes that an attach is sent, which replaces the names of the container.
    pub(super) fn attaches(&mut self, container: usize) {
        self.named.remove(&container);
    }

    fn count_from(&mut self, time: Duration) {
        self.counts_from = self.counts_from.max(time);
    }
}

impl World {
    /// Checks a container whose attach has just succeeded.
    pub(super) fn check_attached(&mut self, container: usize) {
        let host = self.containers[container].host;
        let availability = &mut self.hosts[host].availability;
        availability.attached.insert(container);
        availability.links_changed();
        if !self.policies.is_docker(container) && !self.is_open(container) {
            self.check(Err(format!(
                "c{container} is closed, although its attach has succeeded"
            )));
        }
    }

    /// Checks that a host which refuses an attach lacks something that it needs for it.
    pub(super) fn check_refusal(&mut self, container: usize, error: &ApiError) {
        let at = self.containers[container].host;
        let host = &self.hosts[at];
        let is_due =
            host.availability.has_policies && self.now() > host.availability.counts_from + BOUND;
        // A host that was removed while it ran has lost its addresses.
        let is_able = is_due && !host.disk.is_behind() && self.rules.excused.is_empty();
        if error.code == ErrorCode::NotNow && is_able && has_free_addresses(host) {
            self.check(Err(format!(
                "host{at} has policies and addresses, but refuses c{container}: {error}"
            )));
        }
    }

    /// Checks that no container of a host has been closed for too long.
    pub(super) fn check_availability(&mut self, at: HostId) {
        let now = self.now();
        let Host {
            availability,
            router,
            kernel,
            starts,
            stopped_until,
            kernel_delay,
            ..
        } = &mut self.hosts[at];
        if router.is_none() {
            return;
        }
        if std::mem::replace(&mut availability.starts, *starts) != *starts {
            availability.count_from(now);
        }
        availability.count_from(*stopped_until);
        if !kernel_delay.is_zero() {
            availability.count_from(now + *kernel_delay);
        }
        let is_unchanged = availability
            .seen
            .as_ref()
            .is_some_and(|seen| Arc::ptr_eq(seen, &kernel.enforcement));
        if is_unchanged && availability.has_policies && availability.closed.is_empty() {
            return;
        }
        self.look_at_containers(at);
        let Availability {
            has_policies,
            counts_from,
            closed,
            ..
        } = &self.hosts[at].availability;
        let overdue = closed
            .iter()
            .find(|(_, since)| *has_policies && now > *counts_from.max(since) + BOUND);
        if let Some((container, since)) = overdue {
            self.check(Err(format!(
                "c{container} has been closed since {since:?}, although host{at} has policies and \
                 knows its identity"
            )));
        }
    }

    /// Notes which containers with a known identity are closed, and whether the host has policies.
    fn look_at_containers(&mut self, at: HostId) {
        let now = self.now();
        let Availability {
            attached, named, ..
        } = &self.hosts[at].availability;
        let is_identified = |container: &usize| {
            self.containers[*container].is_alive
                && (!self.policies.is_docker(*container) || named.contains(container))
        };
        let (open, closed): (Vec<usize>, Vec<usize>) = attached
            .iter()
            .copied()
            .filter(is_identified)
            .partition(|container| self.is_open(*container));

        let Host {
            availability,
            disk,
            kernel,
            ..
        } = &mut self.hosts[at];
        let since = |container: usize| availability.closed.get(&container).copied().unwrap_or(now);
        availability.closed = closed
            .into_iter()
            .map(|container| (container, since(container)))
            .collect();
        availability.seen = Some(Arc::clone(&kernel.enforcement));
        if !availability.has_policies && !open.is_empty() && !disk.is_behind() {
            availability.has_policies = true;
            availability.count_from(now);
        }
    }

    /// Whether a container has a link and needs no further permit. Where duplicate addresses are
    /// provoked, the link may be down.
    fn is_open(&self, container: usize) -> bool {
        let kernel = &self.hosts[self.containers[container].host].kernel;
        let is_connected = kernel
            .connected()
            .any(|(connected, _)| connected == container);
        (is_connected || !self.rules.excused.is_empty()) && !kernel.is_closed(container)
    }
}

/// Whether the state on a host's disk gives it addresses for which it needs no peer.
fn has_free_addresses(host: &Host) -> bool {
    let state = host
        .disk
        .state()
        .and_then(|bytes| State::decode(bytes).ok());
    state.and_then(|state| state.ipam).is_some_and(|ipam| {
        let owned: u64 = Ring::from(ipam.ring.as_slice())
            .owned(host.name)
            .into_iter()
            .map(Span::size)
            .sum();
        owned > ipam.leases.len() as u64 + UNUSABLE
    })
}
