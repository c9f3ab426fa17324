//! The firewalls and NATs of the sites: where a UDP datagram arrives, and from which address.

use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use weft_gossip::DEFAULT_PORT;

use super::events::HostId;
use super::sites::{Edge, Sites, public};

/// How long an edge remembers a flow. Only outbound datagrams refresh it (RFC 4787, REQ-6).
const FLOW_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of the first public address that the hosts of a site share.
const FIRST_SHARED: u16 = 1_000;

/// A host and one of its UDP ports.
pub(super) type Socket = (HostId, u16);

/// A conntrack entry of an edge.
#[derive(Debug)]
struct Flow {
    inside: Socket,
    outside: SocketAddr,
    remote: SocketAddr,
    expires: Duration,
}

/// The edges of all sites.
#[derive(Debug)]
pub(super) struct Nat {
    sites: Rc<Sites>,
    flows: Vec<Flow>,
    /// The number of each site's shared public address.
    shared: Vec<u16>,
    rng: StdRng,
}

impl Nat {
    pub(super) fn new(sites: Rc<Sites>, seed: u64) -> Self {
        let shared = (FIRST_SHARED..).take(sites.all.len()).collect();
        Self {
            sites,
            flows: Vec::new(),
            shared,
            rng: StdRng::seed_from_u64(seed),
        }
    }

    /// Returns the socket that a datagram reaches and the source that it has there; `None` if an
    /// edge drops it.
    pub(super) fn route(
        &mut self,
        from: Socket,
        to: SocketAddr,
        now: Duration,
    ) -> Option<(Socket, SocketAddr)> {
        let (host, port) = from;
        if let Some(neighbour) = self.sites.neighbour(host, to.ip()) {
            let source = SocketAddr::new(self.sites.address(host, to.is_ipv6()), port);
            return Some(((neighbour, to.port()), source));
        }
        self.flows.retain(|flow| now < flow.expires);
        let source = self.leave(from, to, now)?;
        let socket = self
            .enter(source, to)
            .filter(|(other, _)| self.sites.are_apart(host, *other))?;
        Some((socket, source))
    }

    fn leave(&mut self, inside: Socket, remote: SocketAddr, now: Duration) -> Option<SocketAddr> {
        let (host, mut port) = inside;
        let (address, expires) = (
            self.outside_address(host, remote.is_ipv6()),
            now + FLOW_TIMEOUT,
        );
        if let Some(flow) = self
            .flows
            .iter_mut()
            .find(|flow| (flow.inside, flow.remote) == (inside, remote))
        {
            flow.expires = expires;
            // The provider drops what comes from an address that the site no longer has.
            return Some(flow.outside).filter(|outside| outside.ip() == address);
        }
        let is_taken = |port| {
            let outside = SocketAddr::new(address, port);
            self.flows
                .iter()
                .any(|flow| (flow.outside, flow.remote) == (outside, remote))
        };
        let mut is_random = self.sites.of(host).edge == Edge::Symmetric;
        while std::mem::take(&mut is_random) || is_taken(port) {
            port = self.rng.random_range(1024..=u16::MAX);
        }
        let outside = SocketAddr::new(address, port);
        self.flows.push(Flow {
            inside,
            outside,
            remote,
            expires,
        });
        Some(outside)
    }

    fn enter(&self, source: SocketAddr, to: SocketAddr) -> Option<Socket> {
        if let Some(flow) = self
            .flows
            .iter()
            .find(|flow| (flow.outside, flow.remote) == (to, source))
        {
            let (host, _) = flow.inside;
            return (self.outside_address(host, to.is_ipv6()) == to.ip()).then_some(flow.inside);
        }
        let mut gateways = self.sites.all.iter().flat_map(|site| site.gateways.clone());
        let gateway = gateways
            .find(|host| self.sites.public_address(*host, to.is_ipv6()) == Some(to.ip()))?;
        (to.port() == DEFAULT_PORT).then_some((gateway, DEFAULT_PORT))
    }

    fn outside_address(&self, host: HostId, ipv6: bool) -> IpAddr {
        let shared = || public(self.shared[self.sites.number(host)], ipv6);
        self.sites.public_address(host, ipv6).unwrap_or_else(shared)
    }

    /// The edge of a site loses its flows, as when it restarts.
    pub(super) fn forget(&mut self, site: usize) {
        self.flows
            .retain(|flow| self.sites.number(flow.inside.0) != site);
    }

    /// A site gets another shared address. Its flows keep the old one, and are useless, until they
    /// expire.
    pub(super) fn renumber(&mut self, site: usize) {
        self.shared[site] = self
            .shared
            .iter()
            .max()
            .map_or(FIRST_SHARED, |highest| highest + 1);
    }
}
