//! The paths between hosts: blocking, latency, loss and MTU.
//!
//! Each direction between two hosts is a path of its own. Several faults may block the same path at
//! the same time.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::events::HostId;

/// The largest IP packet of every network interface, in bytes.
pub(super) const INTERFACE_MTU: usize = 1500;
/// How long TCP waits before it sends a lost segment again. The time doubles with each loss.
const RETRANSMISSION: Duration = Duration::from_millis(200);

/// What travels between hosts. Firewalls treat each kind differently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Traffic {
    /// Sessions of the mesh.
    Tcp,
    /// Encrypted datagrams of the routers, and QUIC on the same port.
    Sleeve,
    /// VXLAN packets of the kernels.
    Vxlan,
    /// Natively routed packets of containers.
    Native,
}

impl Traffic {
    pub(super) const ALL: &[Self] = &[Self::Tcp, Self::Sleeve, Self::Vxlan, Self::Native];
    pub(super) const UDP: &[Self] = &[Self::Sleeve, Self::Vxlan];
}

/// How well a path works.
#[derive(Clone, Copy, Debug)]
pub(super) struct Quality {
    /// The maximum extra delay of a packet, which can reorder packets.
    pub(super) jitter: Duration,
    /// How many of a thousand packets are lost, and how many arrive twice.
    pub(super) lost: u32,
    pub(super) doubled: u32,
    /// The largest IP packet, in bytes.
    pub(super) mtu: usize,
}

impl Quality {
    pub(super) const GOOD: Self = Self {
        jitter: Duration::from_micros(200),
        lost: 0,
        doubled: 0,
        mtu: INTERFACE_MTU,
    };
}

#[derive(Clone, Copy, Debug)]
struct Path {
    /// How many faults block each kind of traffic.
    blocked: [u32; 4],
    latency: Duration,
    quality: Quality,
    /// The quality without a fault.
    usual: Quality,
}

/// All paths.
#[derive(Debug)]
pub(super) struct Paths {
    hosts: usize,
    paths: Vec<Path>,
    rng: StdRng,
}

impl Paths {
    /// Makes open paths. Each pair of hosts gets a latency of its own from this range.
    pub(super) fn new(
        hosts: usize,
        latency: std::ops::RangeInclusive<Duration>,
        seed: u64,
    ) -> Self {
        let path = Path {
            blocked: [0; 4],
            latency: *latency.start(),
            quality: Quality::GOOD,
            usual: Quality::GOOD,
        };
        let mut all = Self {
            hosts,
            paths: vec![path; hosts * hosts],
            rng: StdRng::seed_from_u64(seed),
        };
        for (from, to) in pairs(hosts).filter(|(from, to)| from < to) {
            let drawn = all.rng.random_range(latency.clone());
            all.path(from, to).latency = drawn;
            all.path(to, from).latency = drawn;
        }
        all
    }

    fn path(&mut self, from: HostId, to: HostId) -> &mut Path {
        &mut self.paths[from * self.hosts + to]
    }

    /// Blocks some traffic from one host to another, until [`Paths::unblock`] has been called as
    /// often.
    pub(super) fn block(&mut self, (from, to): (HostId, HostId), traffic: &[Traffic]) {
        let path = self.path(from, to);
        traffic
            .iter()
            .for_each(|kind| path.blocked[*kind as usize] += 1);
    }

    pub(super) fn unblock(&mut self, (from, to): (HostId, HostId), traffic: &[Traffic]) {
        let path = self.path(from, to);
        traffic
            .iter()
            .for_each(|kind| path.blocked[*kind as usize] -= 1);
    }

    /// Gives a path its permanent properties.
    pub(super) fn lay(&mut self, (from, to): (HostId, HostId), latency: Duration, usual: Quality) {
        let path = self.path(from, to);
        *path = Path {
            latency,
            quality: usual,
            usual,
            ..*path
        };
    }

    /// Lets a path lose this many of a thousand packets for good.
    pub(super) fn set_loss(&mut self, (from, to): (HostId, HostId), lost: u32) {
        let path = self.path(from, to);
        (path.quality.lost, path.usual.lost) = (lost, lost);
    }

    pub(super) fn latency(&self, (from, to): (HostId, HostId)) -> Duration {
        self.paths[from * self.hosts + to].latency
    }

    pub(super) fn usual(&self, (from, to): (HostId, HostId)) -> Quality {
        self.paths[from * self.hosts + to].usual
    }

    pub(super) fn set_quality(&mut self, (from, to): (HostId, HostId), quality: Quality) {
        self.path(from, to).quality = quality;
    }

    /// Whether this traffic gets from one host to another.
    pub(super) fn passes(&self, from: HostId, to: HostId, traffic: Traffic) -> bool {
        self.paths[from * self.hosts + to].blocked[traffic as usize] == 0
    }

    /// The delay of each copy of a packet of `size` bytes, including its IP header. Empty if the
    /// packet is lost.
    pub(super) fn packet(
        &mut self,
        from: HostId,
        to: HostId,
        traffic: Traffic,
        size: usize,
    ) -> Vec<Duration> {
        let Quality {
            lost, doubled, mtu, ..
        } = self.path(from, to).quality;
        if !self.passes(from, to, traffic) || size > mtu || self.happens(lost) {
            return Vec::new();
        }
        let copies = if self.happens(doubled) { 2 } else { 1 };
        (0..copies).map(|_| self.delay(from, to)).collect()
    }

    /// The delay of a TCP segment on an open path, including retransmissions.
    pub(super) fn segment(&mut self, from: HostId, to: HostId) -> Duration {
        let lost = self.path(from, to).quality.lost;
        let repeated = (0..4_u32).take_while(|_| self.happens(lost)).count();
        let waited: Duration = (0..repeated).map(|time| RETRANSMISSION * (1 << time)).sum();
        waited + self.delay(from, to)
    }

    fn delay(&mut self, from: HostId, to: HostId) -> Duration {
        let Path {
            latency, quality, ..
        } = *self.path(from, to);
        latency + self.rng.random_range(Duration::ZERO..=quality.jitter)
    }

    fn happens(&mut self, of_a_thousand: u32) -> bool {
        of_a_thousand > 0 && self.rng.random_ratio(of_a_thousand, 1000)
    }
}

/// All ordered pairs of this many hosts.
pub(super) fn pairs(hosts: usize) -> impl Iterator<Item = (HostId, HostId)> {
    (0..hosts).flat_map(move |from| {
        (0..hosts)
            .filter(move |to| *to != from)
            .map(move |to| (from, to))
    })
}

/// The address of a host: all hosts of a world use the same Internet protocol.
pub(super) fn address(host: HostId, ipv6: bool) -> IpAddr {
    let number = u32::try_from(host + 1).unwrap_or(u32::MAX);
    let v4 = Ipv4Addr::from(u32::from_be_bytes([10, 99, 0, 0]) + number);
    if ipv6 {
        IpAddr::V6(Ipv6Addr::from((0xfd99 << 112) + u128::from(number)))
    } else {
        IpAddr::V4(v4)
    }
}

/// The host that has this address.
pub(super) fn host_at(address: IpAddr) -> Option<HostId> {
    let number = match address {
        IpAddr::V4(v4) => u32::from(v4) & 0xffff,
        IpAddr::V6(v6) => u32::try_from(u128::from(v6) & 0xffff).unwrap_or_default(),
    };
    usize::try_from(number).ok()?.checked_sub(1)
}
