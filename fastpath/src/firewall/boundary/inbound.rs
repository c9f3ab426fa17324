//! Restricts what this host forwards from its other interfaces into the bridge.
//!
//! IP forwarding is a setting of the whole host. Without these rules, a host that forwards for one
//! published port, for its containers' default route or for another program would route its whole
//! LAN to every container of the cluster.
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
//!
//! The host's own servers must not take a machine of the LAN for a container either. Under a loose
//! `rp_filter` they would, and would send their replies to that container.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use weft_nftables::field::{Field, IIFNAME, OIFNAME};
use weft_nftables::{Chain, CtDirection, IpVersion, Key, Rule, Set, Table, state, status};
use weft_policy::DNS_ADDRESS;
use weft_problem::DropReason;

use crate::drops::{Blame, DropExt as _};
use crate::names::{BridgeName, GATEWAY_BRIDGE, GROUP};
use crate::pipeline::{self, FROM_GUEST, MarkExt as _, marks_of, route_marks_of};
use crate::vip::stand_in;

/// The name of the chain.
pub(super) const CHAIN: &str = "inbound";
const RANGE_SOURCE: &str = "range_source";
const SECONDARY: &str = "secondary";
const GATEWAY: &str = "gateway";
const BY_NIC: &str = "by_nic";
const SENT: &str = "sent";
/// How long replies may follow the last packet, in seconds. TCP's keepalive takes two hours.
const SENT_TIMEOUT: u64 = 3 * 60 * 60;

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
    /// Whether they answer other hosts' clients from there (see `vip::return_path`).
    pub has_remote_clients: bool,
    /// Other programs' interfaces that receive packets from our containers.
    pub secondary: BTreeSet<String>,
    /// The destinations on Docker's gateway bridge that only published ports and replies reach.
    /// Docker's own rules for that last only until the host's firewall is reloaded.
    pub behind_gateway: BTreeSet<IpNet>,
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
            has_remote_clients: false,
            secondary: BTreeSet::new(),
            behind_gateway: BTreeSet::new(),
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
        if self.has_remote_clients {
            rules.push(
                Rule::new("to a client of another host")
                    .mark_prefix(marks_of(&self.bridge))
                    .ct_reply()
                    .accept(),
            );
        }
        // The policies of a backend admit the stand-in, and the DNS server.
        let trusted = IpVersion::ALL.map(stand_in).into_iter();
        let trusted = trusted.chain([DNS_ADDRESS.into()]).map(IpNet::from);
        for range in self.ranges.iter().copied().chain(trusted) {
            rules.push(
                Rule::new(DropReason::InboundSpoofed)
                    .inet_saddr(range)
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

    /// Adds the chain for packets to this host with a container's address as their source. Returns
    /// the rules of `prerouting` that lead there.
    pub(super) fn add_range_source(&self, table: &mut Table) -> Vec<Rule> {
        if self.ranges.is_empty() {
            return Vec::new();
        }
        let mut rules = vec![
            Rule::new("from this host").iifname("lo").return_(),
            Rule::new("by the host's route")
                .has_reverse_path()
                .return_(),
            Rule::new("from a container")
                .iifname_in(SECONDARY)
                .return_(),
        ];
        rules.extend(IpVersion::ALL.map(|ip| {
            Rule::new("by a routing rule of the host")
                .nfproto(ip)
                .in_set([IIFNAME, ip.source()], &ip.name(SENT))
                .return_()
        }));
        self.add_sent(table);
        let routed = self.routed.iter();
        rules.extend(routed.map(|subnet| {
            Rule::new("to a routed subnet")
                .inet_daddr(*subnet)
                .return_()
        }));
        rules.extend([
            Rule::new("across another bridge")
                .iifkind_bridge()
                .fib_daddr_not_local()
                .return_(),
            Rule::new(DropReason::InboundSpoofed)
                .fib_daddr_not_unicast()
                .counter()
                .drop(),
        ]);
        table.add_chain(RANGE_SOURCE, Chain::regular(rules));
        table.add_set(SECONDARY, Set::interfaces(&self.secondary));

        let dispatch = self.ranges.iter().map(|range| {
            Rule::new("from the range, by another interface")
                .iifgroup_not(GROUP)
                .inet_saddr(*range)
                .jump(RANGE_SOURCE)
        });
        dispatch.collect()
    }

    /// Adds the stage that notes where the host has sent a packet for the range by a NIC. A lookup
    /// of the reverse path misses the routes that only a rule selects, as for the guests of a VPN.
    /// Conntrack would know the replies too, but not every host has it on.
    fn add_sent(&self, table: &mut Table) {
        let dispatch = self.ranges.iter().map(|range| {
            Rule::new("to the range, by another interface")
                .oifgroup_not(GROUP)
                .inet_daddr(*range)
                .jump(BY_NIC)
        });
        pipeline::RANGE_BY_NIC.add_to(table, dispatch.collect());

        let mut rules = vec![
            Rule::new("to this host").oifname("lo").return_(),
            Rule::new("not routed by this host").bridged().return_(),
        ];
        for (ip, key) in [
            (IpVersion::V4, Key::InterfaceIpv4),
            (IpVersion::V6, Key::InterfaceIpv6),
        ] {
            let set = ip.name(SENT);
            let rule = Rule::new("its replies may come that way").nfproto(ip);
            rules.push(rule.update(&set, [OIFNAME, ip.destination()]).build());
            table.add_set(set, Set::dynamic(key, SENT_TIMEOUT, Set::GROWING));
        }
        table.add_chain(BY_NIC, Chain::regular(rules));
    }

    /// Adds the chain for packets that are forwarded to Docker's gateway bridge. Returns the rule
    /// of `forward` that leads there.
    pub(super) fn add_gateway(&self, table: &mut Table) -> Option<Rule> {
        if self.behind_gateway.is_empty() {
            return None;
        }
        let mut rules = vec![
            Rule::new("reply").ct_reply().return_(),
            Rule::new("DNAT").ct_status(status::DNAT).return_(),
            Rule::new("related to a connection")
                .ct_state(state::RELATED)
                .return_(),
        ];
        rules.extend(self.behind_gateway.iter().map(|closed| {
            Rule::new(DropReason::PortNotPublished)
                .inet_daddr(*closed)
                .counter()
                .drop()
        }));
        table.add_chain(GATEWAY, Chain::regular(rules));
        let rule = Rule::new("into Docker's gateway bridge").oifname(GATEWAY_BRIDGE);
        Some(rule.jump(GATEWAY))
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
