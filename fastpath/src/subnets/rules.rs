//! Marks packets for their announcer, and masquerades on the announcer.
//!
//! An *announcer* is a host that offers to forward between the overlay and an external subnet. A
//! *machine* is a device in such a subnet. An announcement is *admitted* if the cluster follows it,
//! and *refused* otherwise. The *guard* is the routing table that keeps unmarked packets for remote
//! subnets in the overlay (see `io::guard`). `pipeline` lists the marks and the conntrack labels.
//!
//! ```text
//! ip rule add fwmark <mark> lookup <mark>
//! ip route add table <mark> default via <the announcer's address on the bridge>
//! ```
//!
//! A reply returns the way its connection came: through the same announcer, or outside the overlay.
//! If that announcer is gone, so is its rule, and the reply takes the route of the subnet.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use weft_nftables::field::{ETHER_DADDR, ETHER_SADDR, Field, TCP_FLAGS};
use weft_nftables::protocol::TCP;
use weft_nftables::{
    Chain, CtDirection, IpVersion, Label, Rule, RuleBuilder, Set, Table, state, status,
};
use weft_problem::DropReason;

use super::routing::HostRouting;
use super::{HERE, NOWHERE, NextHop, SubnetRoutes, mark};
use crate::names::{BridgeName, GROUP};
use crate::nat::Reserved;
use crate::pipeline::{
    self, BY_ANNOUNCER, BY_NIC, FROM_GUEST, MARK_UNDERLAY, MarkExt as _, route_marks_of,
};
use crate::vip::egress::{marked, suppress_redirects};
use crate::vip::{DesiredVips, Source};
use crate::{MacAddr, marking};

const BRIDGES: &str = "bridges";
/// The TCP flag.
const SYN: u8 = 2;

/// The inputs of the table.
pub(crate) struct SubnetRules<'a> {
    pub(crate) subnets: &'a SubnetRoutes,
    pub(crate) vips: &'a DesiredVips,
    pub(crate) ports: &'a Reserved,
    pub(crate) host: &'a HostRouting,
    pub(crate) bridge: &'a BridgeName,
}

impl SubnetRules<'_> {
    /// Builds the part.
    pub(crate) fn table(&self) -> Table {
        let numbers = self.subnets.numbered();
        let mut arrival = vec![
            Rule::new("through the overlay")
                .ct_label_set(BY_ANNOUNCER)
                .build(),
        ];
        let mut back = Vec::new();
        for (mac, &number) in &numbers {
            // There are no labels for higher numbers, so those replies take the route of their
            // subnet.
            if number >= SubnetRoutes::SYMMETRIC {
                continue;
            }
            arrival.push(
                Rule::new("from an announcer")
                    .iiftype_ether()
                    .eq(ETHER_SADDR, mac.octets())
                    .ct_label_set(Label(number))
                    .build(),
            );
            back.push(
                Rule::new("to that announcer")
                    .ct_label(Label(number))
                    .mark_set(self.mark(number))
                    .accept(),
            );
        }
        back.push(Rule::new("by the route").goto("select"));

        let mut output = suppress_redirects();
        output.push(Rule::new("reply").ct_reply().goto("replies"));
        let underlay = IpVersion::ALL.map(|ip| {
            Rule::new("past the guard")
                .with(is_to_remote(ip))
                .mark(0)
                .mark_set(MARK_UNDERLAY)
                .build()
        });
        let refused = IpVersion::ALL.map(|ip| {
            Rule::new("no route leads back")
                .with(is_to_remote(ip))
                .mark_set(self.mark(NOWHERE))
                .build()
        });

        let mut table = Table::default();
        self.add_sets(&mut table);
        let marked = [
            Rule::new("for an announcer").mark_prefix(route_marks_of(self.bridge)),
            Rule::new("reply from the bridge")
                .mark(MARK_UNDERLAY)
                .iifgroup(GROUP),
        ];
        marking::add_stage(&mut table, pipeline::ROUTE_MARK, self.prerouting(), marked);
        pipeline::ROUTE_REPLIES.add_to(&mut table, output);
        table.add_chain("arrival", Chain::regular(arrival));
        table.add_chain("by-nic", Chain::regular(by_nic()));
        table.add_chain("replies", Chain::regular(self.replies()));
        table.add_chain("back", Chain::regular(back));
        table.add_chain("underlay", Chain::regular(underlay));
        table.add_chain("refused", Chain::regular(refused));
        table.add_chain("machine", Chain::regular(self.machine()));
        table.add_chain("select", Chain::regular(self.select(&numbers)));

        pipeline::ROUTE_FORWARD.add_to(&mut table, self.forward());
        table.add_chain("inbound", Chain::regular(self.inbound()));
        table.add_chain("deliver", Chain::regular(self.deliver()));

        pipeline::ROUTE_SNAT.add_to(&mut table, self.translations());
        table.add_chain("from-host", Chain::regular(self.host_translations()));
        pipeline::ROUTE_UNMARK.add_to(&mut table, self.unmark());
        table.add_chain("unrouted", Chain::regular(self.unrouted()));
        table
    }

    fn add_sets(&self, table: &mut Table) {
        let Self { subnets, host, .. } = self;
        table.add_set(BRIDGES, Set::interfaces(&subnets.other_bridges));
        let peers = &subnets.peers | &self.vips.closed;
        let targets = subnets.targets(host);
        for ip in IpVersion::ALL {
            table.add_set(ip.name("peers"), Set::addresses(ip, &peers));
            table.add_set(
                ip.name("clients"),
                Set::addresses(ip, subnets.clients.keys()),
            );
            let (remote, mut near): (Vec<IpNet>, Vec<IpNet>) = targets
                .keys()
                .filter(|prefix| IpVersion::of(prefix.addr()) == ip)
                .partition(|prefix| targets[prefix].is_remote());
            // Keep the networks in which no remote subnet is the longest prefix match.
            near.retain(|network| !remote.iter().any(|subnet| network.contains(subnet)));
            for (name, networks) in [("remote", remote), ("near", near)] {
                let ranges = intervals(networks.into_iter());
                table.add_set(ip.name(name), Set::ranges(ip.key(), &ranges));
            }

            // Without subnet routes, the host forwards nothing from the limited interfaces, and
            // everything from the others.
            let mut limited: BTreeSet<&str> = host.opened(ip).collect();
            if subnets.is_confined {
                limited.insert(self.bridge.as_str());
            }
            let nics = subnets.own_links(host).map(|(_, nic)| nic);
            let unlimited = nics.filter(|nic| !limited.contains(nic));
            table.add_set(ip.name("unlimited"), Set::interfaces(unlimited));
            table.add_set(ip.name("limited"), Set::interfaces(limited));
        }
    }

    /// Returns the rules that decide which packets may take a subnet route.
    fn prerouting(&self) -> Vec<Rule> {
        let mut rules = Vec::new();
        for ip in IpVersion::ALL {
            let ranges = self.subnets.ranges.iter().copied();
            let ranges = ranges.filter(|range| IpVersion::of(range.addr()) == ip);
            let mut from_subnet = Rule::new("connection from a subnet").nfproto(ip);
            for range in ranges.clone() {
                from_subnet = from_subnet.ip_saddr_not(range);
            }
            rules.extend([
                from_subnet
                    .iifgroup(GROUP)
                    .ct_original()
                    .ct_label_not(BY_ANNOUNCER)
                    .jump("arrival"),
                Rule::new("from a remote subnet, by a NIC")
                    .iifgroup_not(GROUP)
                    .nfproto(ip)
                    .ip_saddr_in(ip, &ip.name("remote"))
                    .jump("by-nic"),
            ]);
            for range in ranges {
                rules.push(Rule::new("to a container").inet_daddr(range).accept());
            }
        }

        rules.extend([
            Rule::new("local, broadcast or multicast")
                .fib_daddr_not_unicast()
                .accept(),
            Rule::new("reply").ct_reply().goto("replies"),
            Rule::new("from the overlay").iifgroup(GROUP).goto("select"),
        ]);
        for ip in IpVersion::ALL {
            rules.push(
                Rule::new("from a container's other interface")
                    .nfproto(ip)
                    .iifname_in(BRIDGES)
                    .ip_saddr_in(ip, &ip.name("clients"))
                    .goto("select"),
            );
        }
        rules.extend(self.dispatch_machines());
        for (bridge, networks) in self.subnets.guests(self.host) {
            rules.extend(networks.iter().map(|network| label_guest(bridge, *network)));
        }
        rules.extend(IpVersion::ALL.map(label_port_forward));
        rules
    }

    /// Returns the rules of `prerouting` for packets from the subnets of this host.
    fn dispatch_machines(&self) -> Vec<Rule> {
        let mut rules = Vec::new();
        let mut links = Vec::from_iter(self.subnets.own_links(self.host));
        for (name, mac) in &self.host.bridges {
            if links.iter().any(|(_, nic)| nic == name) {
                rules.push(Rule::new("bridged").with(is_bridged(name, *mac)).accept());
            }
        }

        // The admitted subnets come first, so that they win where a refused one overlaps them.
        let is_admitted = |subnet: &IpNet| self.subnets.own[subnet].is_admitted;
        links.sort_by_key(|(subnet, _)| !is_admitted(subnet));
        for (subnet, nic) in links {
            let chain = if is_admitted(&subnet) {
                "machine"
            } else {
                "refused"
            };
            rules.push(
                Rule::new("from a subnet of this host")
                    .inet_saddr(subnet)
                    .iifname(nic)
                    .goto(chain),
            );
        }
        rules
    }

    /// Returns the rules that send a reply the way its connection came.
    fn replies(&self) -> Vec<Rule> {
        let mut rules = vec![
            Rule::new("through the overlay")
                .ct_label(BY_ANNOUNCER)
                .goto("back"),
            Rule::new("by a NIC").ct_label(BY_NIC).goto("underlay"),
        ];
        // A connection without a label began before the table, or while it was replaced. If it can
        // have come through the overlay, the guard decides.
        for network in self.subnets.ranges.iter().chain(self.subnets.own.keys()) {
            let ip = IpVersion::of(network.addr());
            rules.push(
                Rule::new("of unknown origin")
                    .nfproto(ip)
                    .eq(Field::ct_original_daddr(ip), *network)
                    .accept(),
            );
        }
        rules.push(Rule::new("outside the overlay").goto("underlay"));
        rules
    }

    /// Returns the rules for a machine's packets. A router behind this host must reach its peers
    /// without the overlay.
    fn machine(&self) -> Vec<Rule> {
        let mut rules = Vec::new();
        for port in &self.ports.mesh {
            rules.push(
                Rule::new("between routers")
                    .l4proto(port.protocol as u8)
                    .dport(port.port)
                    .goto("underlay"),
            );
        }
        rules.push(Rule::new("by the route").goto("select"));
        rules
    }

    /// Returns the rules that mark a packet for its announcer.
    fn select(&self, numbers: &BTreeMap<MacAddr, u16>) -> Vec<Rule> {
        let egress = marked(self.vips, self.bridge);
        // The first rule that matches decides, so the longest prefix must come first.
        let mut targets = Vec::from_iter(self.subnets.targets(self.host));
        targets.sort_by_key(|(prefix, _)| Reverse(prefix.prefix_len()));

        let mut rules = Vec::new();
        for (prefix, target) in targets {
            let ip = IpVersion::of(prefix.addr());
            let to_prefix = |why| Rule::new(why).inet_daddr(prefix);
            let number = match target.hop {
                NextHop::Here => HERE,
                NextHop::Announcer(mac) => numbers.get(&mac).copied().unwrap_or(NOWHERE),
                NextHop::Nowhere => NOWHERE,
            };

            // All rules but the last are exceptions, which leave the packet's mark as it is.
            if target.is_on_link {
                rules.extend([
                    to_prefix("on a link of this host")
                        .iifname_not_in(&ip.name("limited"))
                        .accept(),
                    to_prefix("to a published port")
                        .ct_status(status::DNAT)
                        .accept(),
                ]);
            }
            if number == HERE {
                rules.push(
                    to_prefix("routed by the host itself")
                        .iifname_in(&ip.name("unlimited"))
                        .accept(),
                );
            }
            if number == HERE && self.subnets.is_uniform {
                rules.push(
                    to_prefix("for an egress VIP, or kube-proxy")
                        .mark_not(0)
                        .accept(),
                );
            }
            let is_inside =
                |source: &Source| matches!(source, Source::Vip(vip) if prefix.contains(vip));
            for (mark, _) in egress.iter().filter(|(_, (source, _))| is_inside(source)) {
                rules.push(
                    to_prefix("as an egress VIP in that subnet")
                        .mark(*mark)
                        .accept(),
                );
            }
            rules.push(
                to_prefix("to a routed subnet")
                    .mark_set(self.mark(number))
                    .accept(),
            );
        }
        rules
    }

    /// Returns the rules for what may enter and leave the overlay here.
    fn forward(&self) -> Vec<Rule> {
        let mut rules = vec![
            Rule::new("within the overlay")
                .iifgroup(GROUP)
                .oifgroup(GROUP)
                .accept(),
            Rule::new("to or from a published port")
                .ct_status(status::DNAT)
                .accept(),
            Rule::new("to the overlay").oifgroup(GROUP).goto("inbound"),
            Rule::new("to a subnet of this host")
                .mark(self.mark(HERE))
                .goto("deliver"),
        ];
        for subnet in self.subnets.own.keys() {
            rules.push(
                Rule::new("reply to a subnet of this host")
                    .iifgroup(GROUP)
                    .ct_reply()
                    .inet_daddr(*subnet)
                    .goto("deliver"),
            );
        }
        if self.subnets.is_confined {
            rules.push(
                Rule::new(DropReason::NoExternalAccess)
                    .iifgroup(GROUP)
                    .ct_original()
                    .counter()
                    .drop(),
            );
        }
        rules
    }

    /// Returns the rules that accept a source in a subnet of this host only from the interfaces
    /// that lead there.
    fn inbound(&self) -> Vec<Rule> {
        let mut rules = Vec::new();
        for (subnet, nic) in self.subnets.own_links(self.host) {
            rules.push(
                Rule::new("from its link")
                    .inet_saddr(subnet)
                    .iifname(nic)
                    .accept(),
            );
        }
        rules.push(Rule::new("reply").ct_reply().accept());
        rules.push(Rule::new("related").ct_state(state::RELATED).accept());
        for subnet in self.subnets.own.keys() {
            rules.push(
                Rule::new(DropReason::WrongInterface)
                    .inet_saddr(*subnet)
                    .counter()
                    .drop(),
            );
        }
        rules
    }

    /// Returns the rules that keep the packets for a subnet of this host off a default route that
    /// leads elsewhere.
    fn deliver(&self) -> Vec<Rule> {
        let mut rules = Vec::new();
        for (subnet, nic) in self.subnets.own_links(self.host) {
            rules.push(
                Rule::new("to its link")
                    .inet_daddr(subnet)
                    .oifname(nic)
                    .accept(),
            );
        }
        rules.push(Rule::new(DropReason::WrongInterface).counter().drop());
        rules
    }

    /// Returns the rules that give a connection a source to which its replies can return.
    fn translations(&self) -> Vec<Rule> {
        let mut rules = self.client_translations();
        rules.push(
            Rule::new("from a guest")
                .ct_label(FROM_GUEST)
                .oifgroup(GROUP)
                .masquerade(),
        );
        // After a failover, the packet may belong to a connection that a machine opened through
        // another announcer.
        rules.push(
            Rule::new("in mid-stream")
                .l4proto(TCP)
                .bits_eq(TCP_FLAGS, SYN, 0)
                .accept(),
        );
        for ip in IpVersion::ALL {
            // A socket may be bound to an address to which the announcer has no route.
            rules.push(
                Rule::new("from this host to a remote subnet")
                    .oifgroup(GROUP)
                    .with(is_to_remote(ip))
                    .fib_saddr_local()
                    .goto("from-host"),
            );
        }

        let exits_here = |rule: RuleBuilder| {
            rule.iifgroup(GROUP)
                .oifgroup_not(GROUP)
                .mark(self.mark(HERE))
        };
        if self.subnets.masquerades {
            let rule = Rule::new("to a subnet of this host").with(exits_here);
            rules.extend(self.host.ephemeral_ports.masquerade(rule));
        }
        // A Weft host accepts no container's address from a NIC.
        for range in &self.subnets.ranges {
            let ip = IpVersion::of(range.addr());
            let rule = Rule::new("to a host that runs Weft")
                .with(exits_here)
                .inet_saddr(*range)
                .ip_daddr_in(ip, &ip.name("peers"));
            rules.extend(self.host.ephemeral_ports.masquerade(rule));
        }
        rules
    }

    /// Returns the rules that replace a container's address on another bridge with its Weft
    /// address.
    fn client_translations(&self) -> Vec<Rule> {
        let mut rules = Vec::new();
        for (&source, &own) in &self.subnets.clients {
            if source == own {
                continue;
            }
            let ip = IpVersion::of(own);
            let from_client = || {
                Rule::new("SNAT to the container's overlay address").inet_saddr(IpNet::from(source))
            };
            rules.push(
                from_client()
                    .mark_prefix(route_marks_of(self.bridge))
                    .oifgroup(GROUP)
                    .snat_to(own),
            );
            if !self.subnets.masquerades {
                rules.push(
                    from_client()
                        .mark(self.mark(HERE))
                        .oifname_not_in(BRIDGES)
                        .ip_daddr_not_in(ip, &ip.name("peers"))
                        .snat_to(own),
                );
            }
        }
        rules
    }

    /// Returns the rules that give this host's own connections a source that the overlay routes.
    fn host_translations(&self) -> Vec<Rule> {
        let mut rules = Vec::new();
        let ranges = self.subnets.ranges.iter().copied();
        for network in ranges.chain(self.subnets.admitted()) {
            rules.push(Rule::new("routed source").inet_saddr(network).accept());
        }
        rules.push(Rule::new("to the bridge's address").masquerade());
        rules
    }

    /// Returns the rules that check where routing has sent a packet, and clear its mark.
    fn unmark(&self) -> Vec<Rule> {
        let marks = route_marks_of(self.bridge);
        let mut rules = vec![
            // A mark lacks its routing rule while the announcer changes, or after another program
            // has removed it.
            Rule::new(DropReason::NoAnnouncer)
                .mark_prefix(marks)
                .mark_not(self.mark(HERE))
                .oifgroup_not(GROUP)
                .counter()
                .drop(),
        ];
        rules.extend(marking::clear(marks));
        if !self.subnets.own.is_empty() {
            rules.push(
                Rule::new("reply by a NIC, to a connection through the overlay")
                    .ct_reply()
                    .oifgroup_not(GROUP)
                    .ct_label(BY_ANNOUNCER)
                    .goto("unrouted"),
            );
        }
        rules
    }

    /// Returns the rules that keep the replies of this host's subnets off the default route. Peers
    /// send here as soon as they have the announcement, which may be before this host has written
    /// the rules for their subnets.
    fn unrouted(&self) -> Vec<Rule> {
        let own = || self.subnets.own.keys().copied();
        let targets = self.subnets.targets(self.host).into_iter();
        let on_link = targets
            .filter(|(_, target)| target.is_on_link)
            .map(|(prefix, _)| prefix);
        let mut rules = Vec::new();
        for prefix in own().chain(on_link) {
            rules.push(
                Rule::new("to a machine on a NIC")
                    .inet_daddr(prefix)
                    .accept(),
            );
        }
        // A refused subnet may overlap a range.
        for range in &self.subnets.ranges {
            rules.push(
                Rule::new("of a container")
                    .with(has_server_in(*range))
                    .accept(),
            );
        }
        for subnet in own() {
            rules.push(
                Rule::new(DropReason::WrongInterface)
                    .with(has_server_in(subnet))
                    .counter()
                    .drop(),
            );
        }
        rules
    }

    fn mark(&self, number: u16) -> u32 {
        mark(self.bridge, number)
    }
}

/// Returns the rule that admits a guest's connection to a remote subnet, if the host forwards for
/// that guest by itself.
fn label_guest(bridge: &str, network: IpNet) -> Rule {
    let ip = IpVersion::of(network.addr());
    Rule::new("from a guest")
        .ct_state(state::NEW)
        .inet_saddr(network)
        .iifname(bridge)
        .iifname_not_in(&ip.name("limited"))
        .ip_daddr_in(ip, &ip.name("remote"))
        .ct_label_set(FROM_GUEST)
        .build()
}

/// Returns the rule that treats the client of a port forward into a remote subnet as a guest. The
/// host's own masquerading does not cover the bridge.
fn label_port_forward(ip: IpVersion) -> Rule {
    Rule::new("by a port forward")
        .ct_state(state::NEW)
        .ct_status(status::DNAT)
        .with(is_to_remote(ip))
        .iifname_not_in(&ip.name("limited"))
        .ct_label_set(FROM_GUEST)
        .build()
}

/// Returns the rules for packets that come from a remote subnet by the underlay.
fn by_nic() -> Vec<Rule> {
    let in_transit = |ip: IpVersion| {
        Rule::new("in transit")
            .with(is_to_remote(ip))
            .ip_daddr_not_in(ip, &ip.name("near"))
            .return_()
    };
    vec![
        // An ICMP error must not label the connection that it is about.
        Rule::new("its replies take the underlay")
            .ct_state(state::NEW | state::ESTABLISHED)
            .ct_original()
            .ct_label_set(BY_NIC)
            .build(),
        in_transit(IpVersion::V4),
        in_transit(IpVersion::V6),
        Rule::new("for a strict rp_filter")
            .mark(0)
            .mark_set(MARK_UNDERLAY)
            .build(),
    ]
}

/// Matches the frames that only cross another program's bridge, which has this MAC address.
/// `br_netfilter` shows them as if they were routed.
pub(super) fn is_bridged(bridge: &str, mac: MacAddr) -> impl Fn(RuleBuilder) -> RuleBuilder {
    move |rule| {
        rule.iifname(bridge)
            .iiftype_ether()
            .ne(ETHER_DADDR, mac.octets())
    }
}

/// Returns the first and last address of each run of networks. These are sorted, and have one IP
/// version.
fn intervals(networks: impl Iterator<Item = IpNet>) -> Vec<(IpAddr, IpAddr)> {
    let number = |address: IpAddr| match address {
        IpAddr::V4(four) => four.to_bits().into(),
        IpAddr::V6(six) => six.to_bits(),
    };
    let mut runs: Vec<(IpAddr, IpAddr)> = Vec::new();
    for network in networks {
        match runs.last_mut() {
            Some((_, last))
                if number(network.network()) <= u128::saturating_add(number(*last), 1) =>
            {
                *last = network.broadcast().max(*last);
            }
            _ => runs.push((network.network(), network.broadcast())),
        }
    }
    runs
}

/// Matches the packets for a subnet behind another host.
fn is_to_remote(ip: IpVersion) -> impl Fn(RuleBuilder) -> RuleBuilder {
    move |rule| rule.nfproto(ip).ip_daddr_in(ip, &ip.name("remote"))
}

/// Matches the packets of a connection whose server, after DNAT, is in `network`, and the ICMP
/// errors about them.
fn has_server_in(network: IpNet) -> impl Fn(RuleBuilder) -> RuleBuilder {
    let ip = IpVersion::of(network.addr());
    let server = Field::ct_saddr(CtDirection::Reply, ip);
    move |rule| rule.nfproto(ip).eq(server, network)
}
