//! Invariants that must hold at all times, under any fault.
//!
//! The rules, each with when or where it is checked:
//!
//! - No address is used by two containers, unless one's host was removed while it ran (whenever a
//!   container link was made or switched).
//! - No two routers claim the same address, and a container uses only addresses that its router
//!   owns (whenever a router writes its state).
//! - An address is persisted before it is returned, and stays persisted (at every response, and
//!   whenever a router writes its state).
//! - No counter is used twice with the same key, and nothing is sent unencrypted that must not be
//!   (at every packet).
//! - The control plane settles in a bounded number of passes, no deadline stays due, and no
//!   incarnation is used twice (`host.rs`).
//! - Only gateways send to other sites, and never unencrypted (at every dial and packet).
//! - No router admits a peer that has neither the secret nor a token (`administrator.rs`).
//! - A router keeps no container closed that it could open (`availability.rs`).
//! - No frame is duplicated, loops, or reaches the wrong container (`traffic.rs`).

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use weft_gossip::{ClusterId, PeerName};
use weft_ipam::address::Span;
use weft_ipam::ring::Ring;
use weft_router::store::State;
use weft_sleeve::packet::{Header, Kind};
use weft_sleeve::relay::RelayHeader;

use super::World;
use super::container::id;
use super::events::HostId;
use super::frame::Arp;

/// The limits on pending events per host, and on connections per pair of hosts.
const EVENTS: usize = 20_000;
const CONNECTIONS: usize = 4;

/// The cluster-wide state that the invariants are checked against.
#[derive(Debug, Default)]
pub(super) struct Rules {
    /// The hosts that are removed while they run. They may share addresses with the others, but not
    /// with each other.
    pub(super) excused: Vec<HostId>,
    /// Every address in use, with the host and the container that use it.
    in_use: BTreeMap<IpAddr, (HostId, usize)>,
    /// The ring and the ranges that each router claims.
    owned: BTreeMap<PeerName, (ClusterId, Vec<Span>)>,
    /// The last counter used with each key, by sender, receiver and key index.
    counters: BTreeMap<(HostId, PeerName, u32), u64>,
}

impl Rules {
    /// A peer was removed from the cluster: others own its addresses now.
    pub(super) fn removed(&mut self, peer: PeerName) {
        self.owned.remove(&peer);
    }

    /// Another router that claims some of these addresses.
    fn rival(&self, me: PeerName, cluster_id: ClusterId, mine: &[Span]) -> Option<PeerName> {
        let overlap = |theirs: &[Span]| {
            theirs
                .iter()
                .any(|span| mine.iter().any(|own| own.intersection(*span).is_some()))
        };
        let others = self
            .owned
            .iter()
            .filter(|(peer, (of, _))| **peer != me && *of == cluster_id);
        others
            .filter(|(_, (_, theirs))| overlap(theirs))
            .map(|(peer, _)| *peer)
            .next()
    }
}

impl World {
    /// Checks that no address is used twice.
    pub(super) fn check_links(&mut self, host: HostId) {
        self.hosts[host].availability.links_changed();
        self.rules.in_use.retain(|_, (user, _)| *user != host);
        let connected: Vec<(usize, IpAddr)> = self.hosts[host].kernel.connected().collect();
        for (container, address) in connected {
            if let Some((other, rival)) = self.rules.in_use.insert(address, (host, container))
                && self.rules.excused.contains(&host) == self.rules.excused.contains(&other)
            {
                self.check(Err(format!(
                    "{address} is used by c{rival} on host{other} and by c{container} on host{host}"
                )));
            }
        }
    }

    /// Checks the state that a router begins to write.
    pub(super) fn check_state(&mut self, host: HostId) {
        let Some(router) = &self.hosts[host].router else {
            return;
        };
        let state = router.node.state();
        let result = self
            .validate_state(host, &state)
            .map_err(|error| format!("host{host}: {error}"));
        self.check(result);
    }

    fn validate_state(&mut self, host: HostId, state: &State) -> Result<(), String> {
        let Some(snapshot) = &state.ipam else {
            return Ok(());
        };
        let containers = self
            .containers
            .iter()
            .enumerate()
            .filter(|(_, container)| container.host == host);
        let promised: Vec<(usize, Ipv4Addr)> = containers
            .filter(|(_, container)| container.is_alive)
            .filter_map(|(at, container)| Some((at, container.address?)))
            .collect();
        let listed = &state.host.listed;
        if let Some((address, _)) = snapshot
            .leases
            .iter()
            .find(|(address, _)| !listed.contains_key(address))
        {
            return Err(format!("its record does not list {address}"));
        }
        for (container, address) in &promised {
            if !snapshot.leases.contains(&(*address, id(*container))) {
                return Err(format!(
                    "c{container} was given {address}, but the router has lost the lease"
                ));
            }
        }
        let Some(cluster_id) = snapshot.cluster else {
            return Ok(());
        };
        let me = self.hosts[host].name;
        let owned = Ring::from(snapshot.ring.as_slice()).owned(me);
        if !self.rules.excused.is_empty() {
            // Until the removed host has heard of its removal, it shares its addresses with its
            // heir.
            for excused in &self.rules.excused {
                self.rules.owned.remove(&self.hosts[*excused].name);
            }
            if self.rules.excused.contains(&host) {
                return Ok(());
            }
        } else if let Some((address, _)) = listed.iter().find(|(_, lease)| lease.has_yielded) {
            return Err(format!(
                "it has given up {address}, although no host was removed while it ran"
            ));
        }
        if let Some(rival) = self.rules.rival(me, cluster_id, &owned) {
            return Err(format!("it owns {owned:?}, and so does {rival}"));
        }
        for (container, address) in promised {
            let is_used = self.rules.excused.is_empty()
                && self.rules.in_use.contains_key(&IpAddr::V4(address));
            if is_used && !owned.iter().any(|span| span.contains(u32::from(address))) {
                return Err(format!(
                    "c{container} uses {address}, which another router owns"
                ));
            }
        }
        self.rules.owned.insert(me, (cluster_id, owned));
        Ok(())
    }

    /// Checks that an address was persisted before it was returned to a container.
    pub(super) fn check_promise(&mut self, container: usize, address: Ipv4Addr) {
        let host = self.containers[container].host;
        let state = self.hosts[host].disk.state().map(State::decode);
        let leases = state.and_then(Result::ok).and_then(|state| state.ipam);
        let is_written = leases.is_some_and(|ipam| ipam.leases.contains(&(address, id(container))));
        if !is_written {
            self.check(Err(format!(
                "c{container} was given {address} before it was persisted"
            )));
        }
    }

    /// Checks the counter of a datagram. Relays pass on what was checked when it was sent.
    pub(super) fn check_datagram(&mut self, from: HostId, to: Option<HostId>, bytes: &[u8]) {
        let me = self.hosts[from].name;
        let (receiver, inner) = match Kind::of(bytes) {
            Ok(Kind::Relayed) => match RelayHeader::parse(bytes) {
                Ok(header) if header.sender == me => (header.receiver, &bytes[header.length()..]),
                _ => return,
            },
            _ => match to.map(|host| &self.hosts[host]) {
                Some(host) => (host.name, bytes),
                None => return,
            },
        };
        if let (Ok(Kind::Data), Ok(Header { index, counter })) =
            (Kind::of(inner), Header::parse(inner))
        {
            let last = self.rules.counters.insert((from, receiver, index), counter);
            if last.is_some_and(|last| last >= counter) {
                self.check(Err(format!(
                    "host{from} uses counter {counter} after {last:?} with the same key"
                )));
            }
        }
    }

    /// Checks that a frame may travel unencrypted.
    pub(super) fn check_clear_text(&mut self, from: HostId, frame: &[u8]) {
        let is_probe = || {
            Arp::parse(frame).is_some_and(|arp| arp.sender.0.is_vxlan() || arp.target.0.is_vxlan())
        };
        if !self.hosts[from].launch.allows_clear_text() && !is_probe() {
            self.check(Err(format!(
                "host{from} sends a frame unencrypted although there is a secret"
            )));
        }
    }

    /// Checks that the event queue and the number of connections stay bounded.
    pub(super) fn check_sizes(&self) -> Result<(), String> {
        let (events, connections) = (self.network.events.len(), self.network.connections());
        if events > EVENTS * self.hosts.len() || connections > CONNECTIONS * self.hosts.len().pow(2)
        {
            return Err(format!(
                "{events} events wait, and there are {connections} connections"
            ));
        }
        Ok(())
    }
}
