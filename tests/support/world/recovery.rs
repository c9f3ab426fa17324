//! Checks convergence after the last fault: every container has an address and reaches every other,
//! all routers agree, and nothing has leaked.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use weft_api::Datapath;
use weft_fastpath::PortId;

use super::World;
use super::container::id;
use super::events::HostId;
use super::paths::pairs;

/// The interval between convergence checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The most pairs of containers that talk to each other in one check.
const MOST_PAIRS: usize = 600;
/// How long an answer may take. Between distant sites, resolving both neighbours first makes three
/// round trips.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

impl World {
    /// Advances time until the cluster has converged, and returns the elapsed time.
    pub(super) fn recover(&mut self, at_most: Duration) -> Result<Duration, String> {
        self.recover_until(at_most, |_| None)
    }

    /// Like [`Self::recover`], but also waits until `pending` returns no reason.
    pub(super) fn recover_until(
        &mut self,
        at_most: Duration,
        pending: impl Fn(&Self) -> Option<String>,
    ) -> Result<Duration, String> {
        let began = self.now();
        loop {
            self.run_for(CHECK_INTERVAL)?;
            let wrong = match self.wrong(None).or_else(|| pending(self)) {
                None => self.ask_each_other(ANSWER_TIMEOUT)?,
                wrong => wrong,
            };
            match wrong {
                None => return Ok(self.now() - began),
                Some(wrong) if self.now() - began > at_most => {
                    return Err(format!(
                        "not converged {at_most:?} after the last fault: {wrong}"
                    ));
                }
                Some(_) => {}
            }
        }
    }

    /// Names a router that still reports a host as unreachable. Probes through relays back off to
    /// once a minute.
    pub(super) fn unreached(&self) -> Option<String> {
        self.hosts.iter().enumerate().find_map(|(from, host)| {
            let mut peers = host.router.as_ref()?.node.status(host.time()).peers;
            peers.retain(|peer| !peer.reachable);
            let to = self
                .hosts
                .iter()
                .position(|to| peers.iter().any(|peer| peer.name == to.name.to_string()))?;
            Some(format!("host{from} does not reach host{to}"))
        })
    }

    /// The first reason why the cluster has not converged, ignoring the host `except`.
    pub(super) fn wrong(&self, except: Option<HostId>) -> Option<String> {
        let concerned = |host: &HostId| Some(*host) != except;
        let waiting = |(_, container): &(usize, &super::Container)| {
            concerned(&container.host) && container.is_alive && container.address.is_none()
        };
        if let Some((container, _)) = self.containers.iter().enumerate().find(waiting) {
            return Some(format!("c{container} has no address"));
        }
        let mut first_ring = None;
        for host in (0..self.hosts.len()).filter(concerned) {
            let Some(router) = &self.hosts[host].router else {
                return Some(format!("host{host} does not run"));
            };
            let state = router.node.state();
            let ring = state
                .ipam
                .as_ref()
                .map(|ipam| (ipam.cluster, ipam.ring.clone()));
            if *first_ring.get_or_insert_with(|| ring.clone()) != ring {
                return Some(format!(
                    "host{host} has the ring {ring:?}, but the first host has {first_ring:?}"
                ));
            }
            if let Some(wrong) = self
                .leftover(host, &state)
                .or_else(|| self.unsettled_policies(host, except))
                .or_else(|| self.unsettled_networks(host))
            {
                return Some(wrong);
            }
        }
        None
    }

    /// A container link without an attachment, or the other way round.
    fn leftover(&self, host: HostId, state: &weft_router::store::State) -> Option<String> {
        let known = |port: &PortId| {
            state
                .attachments
                .iter()
                .any(|entry| entry.key.id == port.id)
        };
        let links = self.hosts[host].kernel.attached_links();
        if let Some(link) = links.iter().find(|link| !known(&link.port)) {
            return Some(format!(
                "host{host} has a link for {}, which is not attached",
                link.port
            ));
        }
        let ended = |entry: &&weft_router::containers::attachments::Attachment| {
            let alive = (0..self.containers.len()).filter(|at| self.containers[*at].is_alive);
            !alive.map(id).any(|id| id == entry.key.id)
        };
        if let Some(entry) = state.attachments.iter().map(|one| &**one).find(ended) {
            return Some(format!(
                "{} has ended and is still attached to host{host}",
                entry.key.id
            ));
        }
        // A candidate of a VIP also has its SNAT address, as a /32 on the bridge.
        let is_snat = |address: Ipv4Addr| {
            let mut links = self.hosts[host].kernel.actual.links.values();
            links.any(|link| link.addresses.contains(&IpAddr::from(address).into()))
        };
        let leases = state.ipam.iter().flat_map(|ipam| &ipam.leases);
        let leases = leases.filter(|(address, _)| !is_snat(*address)).count();
        (leases != state.attachments.len() + state.host.exposed.len()).then(|| {
            format!(
                "host{host} holds {leases} addresses for {} links",
                state.attachments.len()
            )
        })
    }

    /// Checks that each router reaches every other, and uses native routing exactly where that is
    /// possible.
    pub(super) fn check_datapaths(&self) -> Result<(), String> {
        for (from, to) in pairs(self.hosts.len()) {
            let (host, name) = (&self.hosts[from], self.hosts[to].name.to_string());
            let status = host
                .router
                .as_ref()
                .map(|router| router.node.status(host.time()));
            let peer = status
                .into_iter()
                .flat_map(|status| status.peers)
                .find(|peer| peer.name == name);
            let datapath = peer
                .as_ref()
                .filter(|peer| peer.reachable)
                .and_then(|peer| peer.datapath);
            if datapath
                .is_none_or(|used| (used == Datapath::Native) != self.can_route_natively(from, to))
            {
                return Err(format!(
                    "without any fault, host{from} has this of host{to}: {peer:?}"
                ));
            }
        }
        Ok(())
    }

    /// Sends requests between pairs of containers. Describes the first one that gets no reply.
    pub(super) fn ask_each_other(&mut self, timeout: Duration) -> Result<Option<String>, String> {
        let talkers = self.talkers();
        let pairs = talkers
            .iter()
            .flat_map(|from| talkers.iter().map(move |to| (*from, *to)));
        let pairs: Vec<(usize, usize)> = pairs.filter(|(from, to)| from != to).collect();
        let began = self.now();
        let asked: Vec<(usize, usize)> = pairs.sample(&mut self.rng, MOST_PAIRS).copied().collect();
        for (from, to) in asked {
            let size = if self.rng.random_ratio(1, 4) {
                self.hosts[0].launch.mtu()
            } else {
                60
            };
            self.say(from, Some(to), size);
            self.run_for(Duration::from_micros(300))?;
        }
        let sent = began..self.now();
        self.run_for(timeout)?;
        let mut unanswered = self.traffic.unanswered(sent);
        // Some containers may have ended since.
        unanswered.retain(|(_, request)| {
            let talks = |container: usize| self.containers[container].talks();
            talks(request.from) && request.to.is_some_and(talks)
        });
        let number = unanswered.len();
        let first = unanswered
            .first()
            .and_then(|(_, request)| Some((request.from, request.to?)));
        Ok(first.map(|(from, to)| {
            format!(
                "{number} requests got no reply; {}",
                self.describe(from, to)
            )
        }))
    }

    /// Describes the path between two containers, in both directions.
    pub(super) fn describe(&self, from: usize, to: usize) -> String {
        let ends = [(from, to), (to, from)].map(|(from, to)| {
            let (host, other) = (self.containers[from].host, self.containers[to].host);
            let (state, name) = (&self.hosts[host], self.hosts[other].name.to_string());
            let status = state
                .router
                .as_ref()
                .map(|router| router.node.status(state.time()));
            let peer = status
                .into_iter()
                .flat_map(|status| status.peers)
                .find(|peer| peer.name == name);
            let reached = peer.map(|peer| {
                let reason = peer.reason.unwrap_or_default();
                format!("{:?} through {:?}: {reason}", peer.datapath, peer.path)
            });
            let mac = self.containers[to]
                .address
                .map(weft_fastpath::MacAddr::from_ip)
                .unwrap_or_default();
            let leads = state.kernel.describe(mac);
            format!(
                "\n  c{from} on host{host} to c{to} on host{other}: {}; {leads}",
                reached.unwrap_or_default()
            )
        });
        ends.concat()
    }
}
