//! Tracks the multicast groups that the local containers and the host have joined, so that other
//! sites send only those.
//!
//! ```text
//!  report ──► member ──(leave)──► queried again ──(no answer in 2 s)──► forgotten
//!               └──(has answered a query, and then misses two)───────► forgotten
//! ```
//!
//! Reports and queries are those of IGMP and MLD. If membership is uncertain, traffic is delivered.
//! The host wants all groups until its first queries are answered, after it has lost reports, and
//! beyond [`GROUP_LIMIT`]. A member whose own firewall drops queries stays until it leaves.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::{Duration, Instant};

use weft_fastpath::MacAddr;
use weft_fastpath::multicast::{Interest, Report};
use weft_sleeve::dataplane::is_always_flooded;

/// The most groups that a router announces, and that it tracks for one port.
const GROUP_LIMIT: usize = 1024;
/// How long reports are collected before the result is updated. It limits the rate of record
/// updates.
const COLLECT: Duration = Duration::from_millis(100);
/// The interval between queries after a change. It then quadruples, up to [`QUERY_INTERVAL`].
const FIRST_INTERVAL: Duration = Duration::from_secs(1);
const QUERY_INTERVAL: Duration = Duration::from_secs(60);
/// How long to wait for the answers to two queries that are [`FIRST_INTERVAL`] apart.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// Two query intervals, the ten seconds within which IGMPv1 answers, and five to spare.
const MEMBERSHIP_TIMEOUT: Duration = Duration::from_secs(135);
/// A member repeats its join within ten seconds (RFC 2236, section 8.10). A report after a longer
/// pause must therefore be the answer to a query.
const REPEAT_TIMEOUT: Duration = Duration::from_secs(12);

/// The group of all routers. A join beyond `GROUP_LIMIT` is recorded as a join of this group, which
/// makes the host want all groups.
const ALL_ROUTERS: IpAddr = IpAddr::V4(Ipv4Addr::new(224, 0, 0, 2));
/// The groups that a multicast router joins to hear reports. Their members want every group.
const ROUTER_GROUPS: [IpAddr; 3] = [
    ALL_ROUTERS,
    IpAddr::V4(Ipv4Addr::new(224, 0, 0, 22)),
    IpAddr::V6(Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0x16)),
];

/// The memberships of all local ports, by MAC address.
#[derive(Debug)]
pub(crate) struct Querier {
    ports: BTreeMap<MacAddr, Port>,
    /// Until when there may be members that have not been heard.
    incomplete_until: Option<Instant>,
    /// When [`Self::handle_timeout`] is due.
    due: Option<Instant>,
}

#[derive(Debug)]
struct Port {
    groups: BTreeMap<IpAddr, Membership>,
    query_at: Instant,
    /// The interval after the next query.
    interval: Duration,
}

#[derive(Debug)]
struct Membership {
    heard_at: Instant,
    /// Whether the member has answered a query, so that its silence means something.
    is_confirmed: bool,
    /// The end of the wait that a leave has started.
    leaves_at: Option<Instant>,
}

impl Querier {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            ports: BTreeMap::new(),
            incomplete_until: Some(now + ANSWER_TIMEOUT),
            due: Some(now),
        }
    }

    /// Replaces the ports. A new one is queried at once.
    pub(crate) fn set_ports(&mut self, macs: &BTreeSet<MacAddr>, now: Instant) {
        self.ports.retain(|mac, _| macs.contains(mac));
        for mac in macs {
            let new = || Port {
                groups: BTreeMap::new(),
                query_at: now,
                interval: FIRST_INTERVAL,
            };
            self.ports.entry(*mac).or_insert_with(new);
        }
        self.due = Some(now);
    }

    /// Handles a report. Those from other hosts are ignored.
    pub(crate) fn handle_report(&mut self, report: &Report, now: Instant) {
        let Some(port) = self.ports.get_mut(&report.sender) else {
            return;
        };
        let matters = |group: &IpAddr| !is_always_flooded(*group) || ROUTER_GROUPS.contains(group);
        for (group, interest) in report.groups.iter().filter(|(group, _)| matters(group)) {
            match interest {
                Interest::Joined | Interest::Confirmed => port.join(*group, *interest, now),
                Interest::Left => port.leave(*group, now),
            }
            let latest = now + COLLECT;
            self.due = Some(self.due.map_or(latest, |due| due.min(latest)));
        }
    }

    /// Handles the loss of reports. It waits for the regular queries, because asking all ports at
    /// once could cause the next loss.
    pub(crate) fn handle_loss(&mut self, now: Instant) {
        self.incomplete_until = Some(now + QUERY_INTERVAL + ANSWER_TIMEOUT);
        self.due = Some(now);
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.due
    }

    /// Expires memberships, and returns the ports to query now. [`Self::wanted`] may have changed
    /// afterwards.
    pub(crate) fn handle_timeout(&mut self, now: Instant) -> Vec<MacAddr> {
        self.incomplete_until.take_if(|until| *until <= now);
        let mut queried = Vec::new();
        for (mac, port) in &mut self.ports {
            port.groups
                .retain(|_, member| member.expiry().is_none_or(|expiry| expiry > now));
            if port.query_at <= now {
                port.query_at = now + port.interval;
                port.interval = QUERY_INTERVAL.min(4 * port.interval);
                queried.push(*mac);
            }
        }

        let expiries = self
            .ports
            .values()
            .flat_map(|port| port.groups.values())
            .filter_map(Membership::expiry);
        let queries = self.ports.values().map(|port| port.query_at);
        self.due = expiries
            .chain(queries)
            .chain(self.incomplete_until)
            .min()
            .map(|due| due.max(now + COLLECT));
        queried
    }

    /// Returns the groups that this host wants; `None` if it wants all.
    pub(crate) fn wanted(&self) -> Option<BTreeSet<IpAddr>> {
        let mut groups = BTreeSet::new();
        for group in self.ports.values().flat_map(|port| port.groups.keys()) {
            groups.insert(*group);
            if groups.len() > GROUP_LIMIT || ROUTER_GROUPS.contains(group) {
                return None;
            }
        }
        self.incomplete_until.is_none().then_some(groups)
    }
}

impl Port {
    fn join(&mut self, group: IpAddr, interest: Interest, now: Instant) {
        let fits = self.groups.len() < GROUP_LIMIT || self.groups.contains_key(&group);
        let group = if fits { group } else { ALL_ROUTERS };
        // Before IGMPv3 and MLDv2, an answer looks like a join, so only its timing tells. After a
        // leave, it may be a new join.
        let has_answered = self.groups.get(&group).is_some_and(|before| {
            before.is_confirmed
                || (before.leaves_at.is_none() && now > before.heard_at + REPEAT_TIMEOUT)
        });
        let is_confirmed = has_answered || interest == Interest::Confirmed;
        let membership = Membership {
            heard_at: now,
            is_confirmed,
            leaves_at: None,
        };
        let previous = self.groups.insert(group, membership);
        if previous.is_none() {
            // Find out soon whether the new member answers queries.
            self.query_by(now + FIRST_INTERVAL);
        }
    }

    /// Asks the port again, because it may still want another source of the group, or other groups
    /// beyond the limit.
    fn leave(&mut self, group: IpAddr, now: Instant) {
        let group = if self.groups.contains_key(&group) {
            group
        } else {
            ALL_ROUTERS
        };
        if let Some(member) = self.groups.get_mut(&group)
            && member.leaves_at.is_none()
        {
            member.leaves_at = Some(now + ANSWER_TIMEOUT);
            self.query_by(now);
        }
    }

    fn query_by(&mut self, time: Instant) {
        self.query_at = self.query_at.min(time);
        self.interval = FIRST_INTERVAL;
    }
}

impl Membership {
    fn expiry(&self) -> Option<Instant> {
        let silent_at = self
            .is_confirmed
            .then(|| self.heard_at + MEMBERSHIP_TIMEOUT);
        self.leaves_at.or(silent_at)
    }
}

#[cfg(test)]
mod tests;
