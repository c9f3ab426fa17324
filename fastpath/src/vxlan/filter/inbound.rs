//! Restricts what this host forwards from its other interfaces into the bridge.
//!
//! IP forwarding is a setting of the whole host. Without these rules, a host that forwards for one
//! published port, for its containers' default route or for another program would route its whole
//! LAN to every container of the cluster.
//!
//! ```text
//! chain inbound {                              # the rules for IPv6 are left out
//!   ip saddr <range> counter drop
//!   ct original ip saddr <range> ct reply ip saddr <range> counter drop
//!   ct direction reply accept
//!   ct status dnat accept                      # VIPs, host ports and Kubernetes services
//!   ct state related accept
//!   meta mark <egress> accept                  # from another bridge to the owner of an egress VIP
//!   ct label 122 accept                        # from a guest of the host to a remote subnet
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
use weft_nftables::field::Field;
use weft_nftables::{Chain, CtDirection, IpVersion, Rule, state, status};
use weft_problem::DropReason;

use crate::drops::{Blame, DropExt as _};
use crate::names::BridgeName;
use crate::pipeline::{FROM_GUEST, MarkExt as _, marks_of, route_marks_of};

/// The name of the chain.
pub(super) const CHAIN: &str = "inbound";

/// What may enter the bridge from the host's other interfaces. The default admits nothing.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Inbound {
    pub(super) bridge: BridgeName,
    /// The networks of the containers.
    pub(super) ranges: Vec<IpNet>,
    /// Whether the host has an address in one of these networks, so that containers can route
    /// through it. This is unrelated to the gateways between sites.
    pub(super) is_gateway: bool,
    /// The approved subnet routes: external networks whose machines may connect to containers.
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

    /// Builds the chain for packets that are forwarded to the bridge from another interface.
    pub(super) fn chain(&self) -> Chain {
        let mut rules = Vec::new();
        if self.has_subnet_clients {
            rules.push(
                Rule::new("to the announcer of a subnet")
                    .mark_prefix(route_marks_of(&self.bridge))
                    .accept(),
            );
        }
        for range in &self.ranges {
            rules.push(
                Rule::new(DropReason::InboundSpoofed)
                    .inet_saddr(*range)
                    .drop_counted(Blame::Destination),
            );
        }
        if self.is_gateway {
            rules.extend(self.ranges.iter().copied().map(drop_forged_errors));
            rules.extend(self.requested());
        }
        for subnet in &self.routed {
            rules.push(
                Rule::new("from a routed subnet")
                    .inet_saddr(*subnet)
                    .accept(),
            );
        }
        rules.push(Rule::new(DropReason::InboundNotRouted).drop_counted(Blame::Destination));
        Chain::regular(rules)
    }

    /// Returns the rules that accept the packets that a container or the administrator has asked
    /// for.
    fn requested(&self) -> [Rule; 5] {
        [
            Rule::new("reply").ct_reply().accept(),
            Rule::new("DNAT").ct_status(status::DNAT).accept(),
            Rule::new("related to a connection")
                .ct_state(state::RELATED)
                .accept(),
            Rule::new("to the owner of a VIP")
                .mark_prefix(marks_of(&self.bridge))
                .accept(),
            Rule::new("from a guest to a remote subnet")
                .ct_label(FROM_GUEST)
                .accept(),
        ]
    }
}

/// Returns the rule that drops what conntrack attributes to a connection with both ends in `range`.
fn drop_forged_errors(range: IpNet) -> Rule {
    let ip = IpVersion::of(range.addr());
    Rule::new(DropReason::InboundSpoofed)
        .nfproto(ip)
        .eq(Field::ct_saddr(CtDirection::Original, ip), range)
        .eq(Field::ct_saddr(CtDirection::Reply, ip), range)
        .drop_counted(Blame::Destination)
}
