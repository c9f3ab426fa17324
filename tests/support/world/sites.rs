//! The sites of a world: their hosts, gateways and addresses, and which site dials which.
//!
//! ```text
//!  site 1 ── QUIC ──► site 0 ◄── QUIC ── site 2       the first one or two hosts of a site
//!     ▲                                    │          are its gateways
//!     └────────── in some worlds ──────────┘
//! ```

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::Range;

use rand::RngExt as _;
use rand::rngs::StdRng;

use super::events::HostId;
use super::paths;

/// What lies between a site and the Internet. Every kind lets in the replies to what has gone out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Edge {
    /// A firewall that admits UDP to the mesh port of the gateways.
    Routed,
    /// The same with 1:1 NAT, as in a cloud.
    OneToOne,
    /// All hosts share one public address. The NAT keeps a source port if it is free, as Linux
    /// does.
    Masquerade,
    /// All hosts share one public address, and each flow gets a random port.
    Symmetric,
}

impl Edge {
    pub(super) fn accepts_dials(self) -> bool {
        matches!(self, Self::Routed | Self::OneToOne)
    }
}

/// One site.
#[derive(Clone, Debug)]
pub(super) struct Site {
    pub(super) hosts: Range<HostId>,
    pub(super) gateways: Range<HostId>,
    pub(super) edge: Edge,
    /// The sites whose gateways are the targets of this site's gateways.
    dials: Range<usize>,
}

/// All sites. The default is one site without gateways.
#[derive(Clone, Debug)]
pub(super) struct Sites {
    pub(super) all: Vec<Site>,
    /// Whether all sites use the same private addresses.
    overlap: bool,
}

impl Default for Sites {
    fn default() -> Self {
        let site = Site {
            hosts: 0..HostId::MAX,
            gateways: 0..0,
            edge: Edge::Routed,
            dials: 0..0,
        };
        Self {
            all: vec![site],
            overlap: false,
        }
    }
}

impl Sites {
    /// Divides at least three hosts among two or three sites.
    pub(super) fn draw(hosts: usize, rng: &mut StdRng) -> Self {
        let mut sizes = vec![1; rng.random_range(2..=3)];
        for _ in sizes.len()..hosts {
            let site = rng.random_range(0..sizes.len());
            sizes[site] += 1;
        }
        let mut all: Vec<Site> = Vec::new();
        for size in sizes {
            let first = all.last().map_or(0, |site| site.hosts.end);
            let edges = [
                Edge::Routed,
                Edge::OneToOne,
                Edge::Masquerade,
                Edge::Symmetric,
            ];
            let edge = edges[rng.random_range(0..if all.is_empty() { 2 } else { edges.len() })];
            let dialable = all
                .iter()
                .take_while(|site| site.edge.accepts_dials())
                .count();
            all.push(Site {
                hosts: first..first + size,
                gateways: first..first + size.min(rng.random_range(1..=2)),
                edge,
                dials: 0..dialable.min(rng.random_range(1..=2)),
            });
        }
        let overlap = all.iter().all(|site| site.edge != Edge::Routed) && rng.random_ratio(2, 3);
        Self { all, overlap }
    }

    /// Makes sites without NAT, each from its number of hosts and of gateways. All dial the first.
    pub(super) fn routed(sizes: &[(usize, usize)]) -> Self {
        let mut all: Vec<Site> = Vec::new();
        for (hosts, gateways) in sizes {
            let first = all.last().map_or(0, |site| site.hosts.end);
            all.push(Site {
                hosts: first..first + hosts,
                gateways: first..first + gateways,
                edge: Edge::Routed,
                dials: 0..all.len().min(1),
            });
        }
        Self {
            all,
            overlap: false,
        }
    }

    /// The number of a host's site.
    pub(super) fn number(&self, host: HostId) -> usize {
        self.all
            .iter()
            .take_while(|site| site.hosts.end <= host)
            .count()
    }

    pub(super) fn of(&self, host: HostId) -> &Site {
        &self.all[self.number(host)]
    }

    pub(super) fn are_apart(&self, one: HostId, two: HostId) -> bool {
        !self.of(one).hosts.contains(&two)
    }

    pub(super) fn is_gateway(&self, host: HostId) -> bool {
        self.of(host).gateways.contains(&host)
    }

    /// Whether this is the first host of its site. These hosts alone can connect all others.
    pub(super) fn is_first(&self, host: HostId) -> bool {
        self.of(host).hosts.start == host
    }

    /// Whether the other hosts stay connected without this one.
    pub(super) fn can_spare(&self, host: HostId) -> bool {
        !self.is_gateway(host) || self.of(host).gateways.len() > 1
    }

    /// The gateways of other sites that a host has as targets.
    pub(super) fn dialled_by(&self, host: HostId) -> impl Iterator<Item = HostId> {
        let sites = self.all[self.of(host).dials.clone()]
            .iter()
            .filter(move |_| self.is_gateway(host));
        sites.flat_map(|site| site.gateways.clone())
    }

    /// The address of a host's NIC.
    pub(super) fn address(&self, host: HostId, ipv6: bool) -> IpAddr {
        paths::address(host - self.offset(host), ipv6)
    }

    /// The host that has this address in the site of `from`.
    pub(super) fn neighbour(&self, from: HostId, address: IpAddr) -> Option<HostId> {
        let host = paths::host_at(address)? + self.offset(from);
        (!self.are_apart(from, host) && self.address(host, address.is_ipv6()) == address)
            .then_some(host)
    }

    fn offset(&self, host: HostId) -> usize {
        if self.overlap {
            self.of(host).hosts.start
        } else {
            0
        }
    }

    /// The address at which other sites dial a gateway, if its site accepts dials.
    pub(super) fn public_address(&self, host: HostId, ipv6: bool) -> Option<IpAddr> {
        match self.of(host).edge {
            Edge::Routed => Some(self.address(host, ipv6)),
            Edge::OneToOne => Some(public(u16::try_from(host).ok()?, ipv6)),
            Edge::Masquerade | Edge::Symmetric => None,
        }
    }
}

/// Whether an address is one of [`public`].
pub(super) fn is_public(address: IpAddr) -> bool {
    let number = match address {
        IpAddr::V4(address) => u16::from_be_bytes([address.octets()[2], address.octets()[3]]),
        IpAddr::V6(address) => address.segments()[7],
    };
    public(number, address.is_ipv6()) == address
}

/// The public address with this number. Those below 1,000 belong to the hosts with the same
/// numbers.
pub(super) fn public(number: u16, ipv6: bool) -> IpAddr {
    let [high, low] = number.to_be_bytes();
    if ipv6 {
        Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 1, number).into()
    } else {
        Ipv4Addr::new(198, 18, high, low).into()
    }
}
