//! Masquerade (SNAT): container traffic to external networks gets the host's address, and host
//! traffic to containers gets the host's address on the bridge.
//!
//! Packets between containers keep their source address, also across hosts. So do packets that
//! leave by the bridge for another network on it, and multicast, which needs no reply. Packets to
//! this host do not traverse this hook. TCP source ports are fully random: sequential ones can
//! be guessed, and when two CPUs pick the same port at once, the first packet of one connection
//! is lost. `nat::ephemeral` says how UDP differs.
//!
//! One rule is for a host process that connects to a service. Its source address is taken from
//! another interface before kube-proxy DNATs the service to a container. The reply would bypass the
//! mesh, unencrypted, and a host with strict `rp_filter` would drop it. Another does the same for
//! clients that this host DNATs to a container on another host, as a load balancer does. Packets
//! that are only routed to a container keep their source.
//!
//! IPv6 has the same rules. Neighbour discovery traverses this hook too, but the kernel does not
//! translate untracked packets.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use weft_nftables::{IpVersion, Rule, RuleBuilder, Set, Table, status};

use crate::names::BridgeName;
use crate::nat::ephemeral::EphemeralPorts;
use crate::pipeline::{MarkExt as _, route_marks_of};

/// The name of the nftables set that holds the addresses of this host's containers.
const HERE: &str = "here";
/// The name of the set for [`Masquerade::plain_bridges`].
const PLAIN: &str = "plain";
/// The comment of the rules for [`Masquerade::outward`].
const OUTWARD: &str = "containers to external networks";

/// The masquerade settings for one IP version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Masquerade {
    /// The container address range. It determines the IP version of the rules.
    pub range: IpNet,
    /// Former address ranges that containers of this host still use. Their traffic to external
    /// networks is also masqueraded.
    pub earlier: BTreeSet<IpNet>,
    /// Whether traffic from containers to external networks is masqueraded.
    pub outward: bool,
    /// Whether packets that take a subnet route must be exempted, because only their announcer may
    /// masquerade them.
    pub has_subnet_routes: bool,
    /// The addresses of the containers on this host. DNATed connections to these addresses are not
    /// masqueraded, so the containers see the real client address.
    pub here: BTreeSet<IpAddr>,
    /// The local bridges whose containers reply through this host, so that their published ports
    /// see a container's own address.
    pub plain_bridges: BTreeSet<String>,
}

impl Masquerade {
    /// Returns settings that masquerade both outbound and inbound traffic, with no local containers
    /// listed.
    pub fn new(range: IpNet) -> Self {
        Self {
            range,
            earlier: BTreeSet::new(),
            outward: true,
            has_subnet_routes: false,
            here: BTreeSet::new(),
            plain_bridges: BTreeSet::new(),
        }
    }

    /// Whether `table` was built with [`Self::outward`].
    pub(crate) fn is_outward_in(table: &Table) -> bool {
        let mut rules = table.chains.values().flat_map(|chain| &chain.rules);
        rules.any(|rule| &*rule.comment == OUTWARD)
    }

    /// Adds its set to the part, and returns its rules.
    pub(super) fn add_to(
        &self,
        table: &mut Table,
        bridge: &BridgeName,
        ports: EphemeralPorts,
    ) -> Vec<Rule> {
        let ip = IpVersion::of(self.range.addr());
        table.add_set(ip.name(HERE), Set::addresses(ip, &self.here));
        let mut rules = Vec::new();
        if !self.plain_bridges.is_empty() {
            table.add_set(ip.name(PLAIN), Set::interfaces(&self.plain_bridges));
            rules.push(
                Rule::new("to a port of a container outside Weft")
                    .inet_saddr(self.range)
                    .ct_status(status::DNAT)
                    .oifname_in(&ip.name(PLAIN))
                    .accept(),
            );
        }
        rules.extend(self.outward_rules(ip, bridge, ports));
        rules.extend(self.inward_rules(ip, bridge));
        rules
    }

    /// Returns the rules for connections from containers.
    fn outward_rules(
        &self,
        ip: IpVersion,
        bridge: &BridgeName,
        ports: EphemeralPorts,
    ) -> Vec<Rule> {
        let multicast = match ip {
            IpVersion::V4 => IpNet::new_assert(Ipv4Addr::new(224, 0, 0, 0).into(), 4),
            IpVersion::V6 => {
                IpNet::new_assert(Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0).into(), 8)
            }
        };
        let leaves = |range: IpNet| {
            move |rule: RuleBuilder| {
                rule.inet_saddr(range)
                    .ip_daddr_not(range)
                    .ip_daddr_not(multicast)
                    .oifname_not(bridge.as_str())
            }
        };

        let mut rules = Vec::new();
        if self.has_subnet_routes {
            rules.push(
                Rule::new("to a routed subnet")
                    .nfproto(ip)
                    .mark_prefix(route_marks_of(bridge))
                    .accept(),
            );
        }
        if self.outward {
            for range in self.ranges() {
                rules.extend(ports.masquerade(Rule::new(OUTWARD).with(leaves(range))));
            }
        } else {
            // The server would reply on its Weft interface, past the DNAT.
            rules.push(
                Rule::new("to a port that Docker publishes")
                    .ct_status(status::DNAT)
                    .with(leaves(self.range))
                    .masquerade(),
            );
        }
        rules
    }

    /// Returns the rules for connections to containers.
    fn inward_rules(&self, ip: IpVersion, bridge: &BridgeName) -> [Rule; 2] {
        let enters = |rule: RuleBuilder| {
            rule.nfproto(ip)
                .ip_saddr_not(self.range)
                .ip_daddr(self.range)
                .oifname(bridge.as_str())
        };
        [
            Rule::new("this host to containers")
                .with(enters)
                .fib_saddr_local()
                .masquerade(),
            Rule::new("DNATed clients to remote containers")
                .with(enters)
                .ct_status(status::DNAT)
                .ip_daddr_not_in(ip, &ip.name(HERE))
                .masquerade(),
        ]
    }

    /// Returns the current range, and then the earlier ones.
    pub(crate) fn ranges(&self) -> impl Iterator<Item = IpNet> {
        std::iter::once(&self.range).chain(&self.earlier).copied()
    }
}
