//! The rule that ranks the paths between two hosts.
//!
//! Before a dial, the cost is an estimate from the peer's record. In the handshake, each side
//! states the cost of its own end, and the higher one counts, so both rank their sessions alike.
//! Between sites, a path that the operator has named goes before cheaper ones ([`Rank`]).

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use super::{MeshAddresses, Nic, link_of};
use crate::event::Connected;

/// The kinds of paths, best first. The numbers are part of the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    PrivateLan = 10,
    PublicLan = 20,
    PrivateRoute = 30,
    PublicRoute = 40,
    Nat = 50,
    /// By a NIC that may be a tunnel, to its own subnet and beyond.
    SmallMtu = 54,
    SmallMtuRoute = 56,
    Tunnel = 60,
    /// To an address beyond the tunnel's own subnet. For a router that is bound to the tunnel, the
    /// kernel may send such packets by another NIC.
    TunnelRoute = 70,
}

const KINDS: [Kind; 9] = [
    Kind::PrivateLan,
    Kind::PublicLan,
    Kind::PrivateRoute,
    Kind::PublicRoute,
    Kind::Nat,
    Kind::SmallMtu,
    Kind::SmallMtuRoute,
    Kind::Tunnel,
    Kind::TunnelRoute,
];

/// What is known about a path that works. An earlier field counts for more than all later ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Class {
    /// A path in a trusted subnet wins, because it allows fastpath.
    is_untrusted: bool,
    kind: Kind,
    /// IPv4 wins, because the default MTU leaves no room for VXLAN over IPv6.
    is_ipv6: bool,
}

/// The cost of a path. The lowest is the best.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Cost {
    /// A session with a router that ranks no paths, as in a cluster without a secret. No cost is
    /// lower, so the session never moves to another path.
    #[default]
    Unranked,
    Ranked(Class),
    /// An address that is worth a dial only if no other works.
    LastResort,
    /// A path that carries gossip but loses the containers' frames, as when only TCP is open.
    Broken,
}

impl Cost {
    /// The lowest cost of a ranked path.
    pub(crate) const LOWEST: Self = Self::of(Kind::PrivateLan, true, false);
    /// The lowest cost of a path on which an address is translated.
    pub(crate) const NAT: Self = Self::of(Kind::Nat, false, false);

    const fn of(kind: Kind, is_trusted: bool, is_ipv6: bool) -> Self {
        Self::Ranked(Class {
            is_untrusted: !is_trusted,
            kind,
            is_ipv6,
        })
    }

    /// Returns the number in the handshake. Numbers have the order of their costs.
    pub(crate) fn to_wire(self) -> u32 {
        match self {
            Self::Unranked => 0,
            Self::Ranked(class) => {
                100 * u32::from(class.is_untrusted) + class.kind as u32 + u32::from(class.is_ipv6)
            }
            Self::LastResort => 1000,
            Self::Broken => 1001,
        }
    }

    /// A number that this version does not know counts as the next higher cost.
    pub(crate) fn from_wire(number: u32) -> Self {
        let classes = [(true, false), (true, true), (false, false), (false, true)]
            .map(|(is_trusted, is_ipv6)| KINDS.map(|kind| Self::of(kind, is_trusted, is_ipv6)));
        let all = classes
            .into_iter()
            .flatten()
            .chain([Self::Unranked, Self::LastResort]);
        let higher = all.filter(|cost| cost.to_wire() >= number);
        higher.min().unwrap_or(Self::Broken)
    }

    /// Whether the path is known to work, and to take no tunnel. A small MTU is no proof of one.
    pub(crate) fn avoids_tunnels(self) -> bool {
        matches!(self, Self::Ranked(class) if class.kind < Kind::Tunnel)
    }

    pub(crate) fn is_untrusted_tunnel(self) -> bool {
        matches!(self, Self::Ranked(class) if class.is_untrusted && class.kind >= Kind::Tunnel)
    }

    /// Combines the costs of a session's two ends.
    pub(crate) fn of_session(ours: Self, theirs: Self, is_translated: bool) -> Self {
        if ours.min(theirs) == Self::Unranked {
            return Self::Unranked;
        }
        // A NAT shows only when the views of both ends are compared, so neither cost includes it.
        let lowest = if is_translated { Self::NAT } else { ours };
        // The cap keeps a working session ahead of a broken one, whatever the peer states.
        ours.max(theirs).max(lowest).min(Self::LastResort)
    }
}

/// The place of a path in the order of preference. The lowest is the best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rank {
    /// The cost, lowered if the path is named.
    preference: Cost,
    cost: Cost,
}

impl Rank {
    /// A named path beats every discovered one, but one that may be a tunnel beats only its like.
    pub(crate) fn new(cost: Cost, is_named: bool) -> Self {
        let preference = match cost {
            Cost::Ranked(class) if is_named && class.kind >= Kind::SmallMtu => cost.min(Cost::NAT),
            Cost::Ranked(_) if is_named => Cost::Unranked,
            Cost::Ranked(_) | Cost::Unranked | Cost::LastResort | Cost::Broken => cost,
        };
        Self { preference, cost }
    }
}

impl fmt::Display for Cost {
    /// Names the kind of path.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self::Ranked(class) = self else {
            return formatter.write_str("unranked");
        };
        formatter.write_str(match class.kind {
            Kind::PrivateLan | Kind::PublicLan => "lan",
            Kind::PrivateRoute => "private-route",
            Kind::PublicRoute => "public-route",
            Kind::Nat => "nat",
            Kind::SmallMtu | Kind::SmallMtuRoute | Kind::Tunnel | Kind::TunnelRoute => "tunnel",
        })
    }
}

/// Whether the internet has no route to an address: RFC 1918, RFC 6598 and RFC 4193.
pub fn is_private(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(four) => four.is_private() || matches!(four.octets(), [100, 64..128, ..]),
        IpAddr::V6(six) => six.is_unique_local(),
    }
}

/// The interfaces from which this router dials.
#[derive(Debug, Default)]
pub(crate) struct LocalNics {
    pub(crate) all: Vec<Nic>,
    /// Whether the operator has bound the router to one address.
    pub(crate) is_bound: bool,
}

impl LocalNics {
    /// Returns the cost of this end of a connection.
    pub(crate) fn cost_of(&self, connected: &Connected) -> Cost {
        let remote = connected.remote.ip().to_canonical();
        let nic = link_of(&self.all, connected.local_ip().unwrap_or(remote));
        let is_on_link = nic.is_some_and(|nic| nic.address.contains(&remote));
        let kind = kind(nic, remote, is_on_link);
        Cost::of(
            kind,
            nic.is_some_and(|nic| nic.is_trusted),
            remote.is_ipv6(),
        )
    }

    /// Returns the addresses of a peer with their estimated costs.
    pub(crate) fn rank(&self, peer: &MeshAddresses) -> Vec<(SocketAddr, Cost)> {
        let all = peer.all().into_iter();
        all.map(|address| (address, self.estimate(address.ip(), peer)))
            .collect()
    }

    fn estimate(&self, address: IpAddr, peer: &MeshAddresses) -> Cost {
        let theirs = link_of(&peer.nics, address);
        let ours = link_of(&self.all, address);
        // Hosts in different networks may have the same private address.
        let is_own = ours.is_some_and(|nic| nic.address.addr() == address);
        let has_family = self
            .all
            .iter()
            .any(|nic| nic.address.addr().is_ipv4() == address.is_ipv4());
        if is_own || !has_family || (self.is_bound && ours.is_none()) {
            return Cost::LastResort;
        }

        let kind = kind(theirs, address, ours.is_some());
        if peer.observed.contains(&address) {
            return Cost::NAT;
        }
        let is_trusted =
            theirs.is_some_and(|nic| nic.is_trusted) && self.all.iter().any(|nic| nic.is_trusted);
        if kind == Kind::PublicRoute && address.is_ipv4() && !is_trusted && self.is_behind_nat() {
            return Cost::NAT;
        }
        Cost::of(kind, is_trusted, address.is_ipv6())
    }

    /// Whether the host has IPv4, but no address at which the internet reaches it.
    pub(crate) fn is_behind_nat(&self) -> bool {
        let mut addresses = self
            .all
            .iter()
            .map(|nic| nic.address.addr())
            .filter(IpAddr::is_ipv4)
            .peekable();
        !self.is_bound && addresses.peek().is_some() && addresses.all(is_private)
    }
}

fn kind(nic: Option<&Nic>, remote: IpAddr, is_on_link: bool) -> Kind {
    let is_tunnel = nic.is_some_and(|nic| nic.is_tunnel);
    let has_small_mtu = nic.is_some_and(|nic| nic.has_small_mtu);
    match (is_on_link, is_private(remote)) {
        (true, _) if is_tunnel => Kind::Tunnel,
        (false, _) if is_tunnel => Kind::TunnelRoute,
        (true, _) if has_small_mtu => Kind::SmallMtu,
        (false, _) if has_small_mtu => Kind::SmallMtuRoute,
        (true, true) => Kind::PrivateLan,
        (true, false) => Kind::PublicLan,
        (false, true) => Kind::PrivateRoute,
        (false, false) => Kind::PublicRoute,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every number that a router of protocol version 12 may send.
    fn numbers() -> Vec<u32> {
        let kinds = [10, 20, 30, 40, 50, 54, 56, 60, 70];
        let ranked = [0, 1, 100, 101].map(|extra| kinds.map(|kind| kind + extra));
        [&ranked.concat()[..], &[0, 1000, 1001]].concat()
    }

    #[test]
    fn costs_have_the_order_of_their_numbers() {
        for number in numbers() {
            assert_eq!(Cost::from_wire(number).to_wire(), number);
        }
        assert!((0..1100).chain([u32::MAX]).map(Cost::from_wire).is_sorted());
        assert_eq!(Cost::from_wire(1), Cost::LOWEST);
    }

    #[test]
    fn a_name_puts_a_path_first_but_a_tunnel_only_before_other_tunnels() {
        let rank = |(number, is_named)| Rank::new(Cost::from_wire(number), is_named);
        let best_first = [
            (10, true),
            (150, true),
            (10, false),
            (60, true),
            (110, false),
            (150, false),
            (154, true),
            (171, true),
            (154, false),
            (1000, true),
            (1001, true),
        ];
        assert!(best_first.map(rank).is_sorted_by(|one, next| one < next));
    }

    #[test]
    fn a_router_that_is_bound_to_a_tunnel_leaves_an_address_beyond_it() {
        let nic = |address: &str| Nic {
            address: address.parse().unwrap(),
            is_tunnel: true,
            has_small_mtu: false,
            is_trusted: false,
        };
        let local = LocalNics {
            all: vec![nic("10.9.0.2/24")],
            is_bound: true,
        };
        let peer = MeshAddresses {
            nics: vec![nic("10.9.0.1/24")],
            ..MeshAddresses::default()
        };
        let by_lan = Connected::tcp(
            "192.168.0.1:6783".parse().unwrap(),
            "10.9.0.2:40000".parse().ok(),
        );
        assert!(local.rank(&peer)[0].1 < local.cost_of(&by_lan));
    }
}
