//! Restricts what this host forwards from its other interfaces into the bridge.
//!
//! IP forwarding is a setting of the whole host. Without these rules, a host that forwards for one
//! published port, for its containers' default route or for another program would route its whole
//! LAN to every container of the cluster.
//!
//! ```text
//! chain inbound {                                   (the rules for IPv6 are left out)
//!   ip saddr <range> counter drop
//!   ct original ip saddr <range> ct reply ip saddr <range> counter drop
//!   ct direction reply accept
//!   ct status dnat accept                           VIPs, host ports and Kubernetes services
//!   ct state related accept
//!   meta mark <egress> accept                       from another bridge to the owner of an egress VIP
//!   ip saddr <routed subnet> accept
//!   counter drop
//! }
//! ```
//!
//! Network policies identify a container by its source address, so no other interface may deliver
//! such an address. Nor does a connection between two containers ever leave the overlay, so an ICMP
//! error about one is forged.
//!
//! The rules that use conntrack exist only on a host that has an address in the containers'
//! network. On any other host no container can get a reply from outside, and the rules would only
//! make conntrack track all traffic.
//!
//! The host's own packets, and those that IPVS resends, traverse the `output` hook and are not
//! affected.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use weft_nftables::builder::{IpVersion, accept, from, inside, is, is_dnat};
use weft_nftables::{Chain, CtKey, Expression, Meta, Rule, state};
use weft_problem::DropReason;

use crate::drops::Blame;
use crate::names::BridgeName;
use crate::pipeline::{BRIDGE_BITS, has_mark, marks_of, route_marks_of};

/// The name of the chain.
pub(super) const CHAIN: &str = "inbound";

/// What may enter the bridge from the host's other interfaces. The default admits nothing.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Inbound {
    pub(super) bridge: BridgeName,
    /// The networks of the containers.
    pub(super) ranges: Vec<IpNet>,
    /// Whether the host has an address in one of these networks, so that containers can route
    /// through it.
    pub(super) is_gateway: bool,
    pub(crate) routed: BTreeSet<IpNet>,
    /// Whether containers send to other hosts' subnets from their ports on other bridges (see
    /// `subnets`).
    pub has_subnet_clients: bool,
}

impl Inbound {
    /// Returns the restrictions for a bridge with the host's `addresses` on it, and with containers
    /// in `ranges`. Machines in the `routed` subnets may open connections to containers.
    pub fn new(
        bridge: &BridgeName,
        ranges: &BTreeSet<IpNet>,
        addresses: &BTreeSet<IpNet>,
        routed: &[IpNet],
    ) -> Self {
        // The address of the DNS server is link-local, and gives the host no route to containers.
        let is_routable =
            |net: &&IpNet| !matches!(net.addr(), IpAddr::V4(four) if four.is_link_local());
        let own: Vec<IpNet> = addresses.iter().filter(is_routable).copied().collect();
        Self {
            bridge: bridge.clone(),
            ranges: IpNet::aggregate(&ranges.iter().chain(&own).map(IpNet::trunc).collect()),
            is_gateway: !own.is_empty(),
            has_subnet_clients: false,
            routed: routed.iter().map(IpNet::trunc).collect(),
        }
    }

    /// Matches if this interface of the packet is the bridge.
    pub(super) fn is_bridge(&self, interface: Meta) -> Vec<Expression> {
        // Include the trailing NUL, so that the whole name is compared and not a prefix.
        vec![
            Expression::Meta(interface),
            is(&[self.bridge.as_str().as_bytes(), &[0]].concat()),
        ]
    }

    /// Builds the chain for packets that are forwarded to the bridge from another interface.
    pub(super) fn chain(&self) -> Chain {
        let mut rules = Vec::new();
        if self.has_subnet_clients {
            rules.push(accept(
                "to the announcer of a subnet",
                has_mark(route_marks_of(&self.bridge)),
            ));
        }
        rules.extend(
            self.ranges
                .iter()
                .map(|range| Blame::Destination.drop(DropReason::InboundSpoofed, from(*range))),
        );
        if self.is_gateway {
            rules.extend(self.ranges.iter().map(|range| {
                Blame::Destination.drop(DropReason::InboundSpoofed, is_connection_within(*range))
            }));
            rules.extend(self.requested());
        }
        rules.extend(
            self.routed
                .iter()
                .map(|subnet| accept("from a routed subnet", from(*subnet))),
        );
        rules.push(Blame::Destination.drop(DropReason::InboundNotRouted, Vec::new()));
        Chain { base: None, rules }
    }

    /// Returns the rules that accept the packets that a container or the administrator has asked
    /// for.
    fn requested(&self) -> [Rule; 4] {
        let masked = |bits: u32| Expression::Masked(bits.to_ne_bytes().into());
        let related = vec![
            Expression::Ct(CtKey::State),
            masked(state::RELATED),
            Expression::IsNot(vec![0; 4]),
        ];
        let egress = marks_of(&self.bridge).to_ne_bytes();
        [
            accept("reply", vec![Expression::Ct(CtKey::Direction), is(&[1])]),
            accept("DNAT", is_dnat()),
            accept("related to a connection", related),
            accept(
                "to the owner of a VIP",
                vec![
                    Expression::Meta(Meta::Mark),
                    masked(BRIDGE_BITS),
                    is(&egress),
                ],
            ),
        ]
    }
}

/// Matches packets that conntrack attributes to a connection with both ends in `range`.
fn is_connection_within(range: IpNet) -> Vec<Expression> {
    let end = |reply| {
        inside(
            Expression::CtSource {
                reply,
                ipv6: range.addr().is_ipv6(),
            },
            range,
        )
    };
    [IpVersion::of(range.addr()).only(), end(false), end(true)].concat()
}
