//! The nftables table that marks packets for their announcer, and masquerades on the announcer.
//!
//! ```text
//! table inet weftsubnets-<bridge> {                              (an outline, without IPv6)
//!   chain prerouting {
//!     ip saddr != <range> iifgroup <ours> ct direction original jump arrival
//!     iifgroup != <ours> ip saddr @remote-4 jump by-nic
//!     ip daddr <range> accept
//!     ct direction reply goto replies
//!     iifgroup <ours> goto select
//!     iifname @bridges ip saddr @clients-4 goto select           Docker's second interface
//!     ip saddr <subnet of this host> iifname <its NIC> goto machine
//!   }
//!   chain own-replies { ct direction reply goto replies }
//!   chain by-nic  { ct direction original ct label set 124 }
//!   chain arrival { ct label set 125; ether saddr <announcer> ct label set <its number> }
//!   chain replies { ct label 125 goto back; ct label 124 goto underlay; … }
//!   chain back    { ct label <number> meta mark set <mark of that announcer> accept; goto select }
//!   chain select {                                               longest prefix first
//!     ip daddr <on-link network> iifname != @limited-4 accept
//!     ip daddr <subnet> meta mark set <mark of its announcer> accept
//!   }
//!   chain postrouting { meta mark <here> iifgroup <ours> masquerade }
//! }
//!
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
use weft_nftables::builder::{
    IpVersion, accept, destination_port, from, goto, inside, is_dnat, is_ethernet, is_original,
    is_protocol, is_reply, is_state, octets, outside, rule, to,
};
use weft_nftables::field::{ETHER_DADDR, ETHER_SADDR, IIFNAME, OIFNAME, TCP_FLAGS};
use weft_nftables::protocol::TCP;
use weft_nftables::{
    Chain, CtKey, Element, Expression, Family, Key, Meta, Rule, Set, Table, TableChange, TableId,
    state,
};
use weft_problem::DropReason;

use super::routing::HostRouting;
use super::{HERE, NOWHERE, NextHop, SubnetRoutes, mark};
use crate::MacAddr;
use crate::drops::drop;
use crate::names::{BridgeName, table_name};
use crate::nat::Reserved;
use crate::nat::rules::{is_not_ours, is_ours};
use crate::pipeline::{
    self, BY_ANNOUNCER, BY_NIC, Label, MARK_UNDERLAY, has_mark, is_mark, route_marks_of, set_mark,
};
use crate::vip::DesiredVips;
use crate::vip::egress::{is_not_unicast, marked, suppress_redirects};

const WHAT: &str = "subnet routes";
const BRIDGES: &str = "bridges";
/// The TCP flag.
const SYN: u8 = 2;

pub(crate) fn table_id(bridge: &BridgeName) -> TableId {
    TableId {
        family: Family::Inet,
        name: table_name("subnets", bridge),
        what: WHAT,
    }
}

/// The inputs of the table.
pub(crate) struct SubnetRules<'a> {
    pub(crate) subnets: &'a SubnetRoutes,
    pub(crate) vips: &'a DesiredVips,
    pub(crate) ports: &'a Reserved,
    pub(crate) host: &'a HostRouting,
    pub(crate) bridge: &'a BridgeName,
}

impl SubnetRules<'_> {
    /// Returns the changes that bring the table in the kernel (`found`) to the desired state.
    pub(crate) fn plan(&self, found: Option<&Table>) -> Vec<TableChange> {
        let wanted = self.subnets.prefixes().next().map(|_| self.table());
        let summary = format!("{} subnets", self.subnets.routes.len());
        Table::plan_parts(
            wanted.as_ref().map(|table| (table, summary.as_str())),
            found,
            WHAT,
        )
    }

    fn table(&self) -> Table {
        let numbers = self.subnets.numbered();
        let mut arrival = vec![rule("through the overlay", BY_ANNOUNCER.set())];
        let mut back = Vec::new();
        for (mac, number) in numbers
            .iter()
            .filter(|(_, number)| **number < SubnetRoutes::SYMMETRIC)
        {
            let from_it = [is_ethernet(), ETHER_SADDR.is(mac.octets())].concat();
            arrival.push(rule(
                "from an announcer",
                [from_it, Label(*number).set()].concat(),
            ));
            back.push(accept(
                "to that announcer",
                [Label(*number).is_set(), self.mark_for(*number)].concat(),
            ));
        }
        back.push(branch("by the route", Vec::new(), "select"));
        let mut output = suppress_redirects();
        output.push(branch("reply", is_reply(), "replies"));
        let regular = |rules| Chain { base: None, rules };
        let chains = [
            ("prerouting", pipeline::ROUTE_MARK.with(self.prerouting())),
            ("own-replies", pipeline::ROUTE_REPLIES.with(output)),
            ("arrival", regular(arrival)),
            ("replies", regular(self.replies())),
            ("back", regular(back)),
            (
                "underlay",
                regular(to_remote(
                    "past the guard",
                    &[is_mark(0), set_mark(MARK_UNDERLAY)].concat(),
                )),
            ),
            (
                "refused",
                regular(to_remote("no route leads back", &self.mark_for(NOWHERE))),
            ),
            ("machine", regular(self.machine())),
            ("select", regular(self.select(&numbers))),
            ("forward", pipeline::ROUTE_FORWARD.with(self.forward())),
            ("by-nic", regular(by_nic())),
            ("inbound", regular(self.inbound())),
            ("deliver", regular(self.deliver())),
            (
                "postrouting",
                pipeline::ROUTE_SNAT.with(self.translations()),
            ),
            ("from-host", regular(self.host_translations())),
            ("unmark", pipeline::ROUTE_UNMARK.with(self.unmark())),
            ("unrouted", regular(self.unrouted())),
        ];
        let chains = chains
            .into_iter()
            .map(|(name, chain)| (name.to_owned(), chain))
            .collect();
        Table {
            chains,
            sets: self.sets(),
            ..Table::default()
        }
    }

    fn sets(&self) -> BTreeMap<String, Set> {
        let Self { subnets, host, .. } = self;
        let bridges = interfaces(subnets.other_bridges.iter().map(String::as_str));
        let mut sets = BTreeMap::from([(BRIDGES.to_owned(), bridges)]);
        let clients = subnets.clients.keys().copied().collect();
        let peers = &subnets.peers | &self.vips.closed;
        let targets = subnets.targets(host);
        for version in IpVersion::ALL {
            let has_version = |address: &IpAddr| IpVersion::of(*address) == version;
            for (name, addresses) in [("peers", &peers), ("clients", &clients)] {
                let elements = addresses
                    .iter()
                    .copied()
                    .filter(has_version)
                    .map(Element::Address);
                sets.insert(
                    version.name(name),
                    Set::new(version.key(), elements.collect()),
                );
            }
            let remote = targets
                .iter()
                .filter(|(prefix, target)| target.is_remote() && has_version(&prefix.addr()));
            let remote = intervals(remote.map(|(prefix, _)| *prefix));
            sets.insert(version.name("remote"), Set::ranges(version.key(), &remote));

            // Without subnet routes, the host forwards nothing from the limited interfaces, and
            // everything from the others.
            let mut limited: BTreeSet<&str> = host.opened(version).collect();
            limited.extend(subnets.is_confined.then(|| self.bridge.as_str()));
            let nics = subnets.own_links(host).map(|(_, nic)| nic);
            sets.insert(
                version.name("unlimited"),
                interfaces(nics.filter(|nic| !limited.contains(nic))),
            );
            sets.insert(version.name("limited"), interfaces(limited));
        }
        sets
    }

    /// Returns the rules that decide which packets may take a subnet route.
    fn prerouting(&self) -> Vec<Rule> {
        let mut rules = Vec::new();
        for version in IpVersion::ALL {
            let ranges = || {
                self.subnets
                    .ranges
                    .iter()
                    .filter(|range| IpVersion::of(range.addr()) == version)
            };
            let arrives = [
                version.only(),
                ranges()
                    .flat_map(|range| outside(version.source(), *range))
                    .collect(),
                is_ours(Meta::GroupIn),
                is_original(),
                BY_ANNOUNCER.is_unset(),
                jump("arrival"),
            ];
            rules.push(rule("connection from a subnet", arrives.concat()));
            let from_afar = version.source().within(&version.name("remote"));
            let by_nic = [
                is_not_ours(Meta::GroupIn),
                version.only(),
                from_afar,
                jump("by-nic"),
            ];
            rules.push(rule("from a remote subnet, by a NIC", by_nic.concat()));
            rules.extend(ranges().map(|range| accept("to a container", to(*range))));
        }
        rules.push(accept("local, broadcast or multicast", is_not_unicast()));
        rules.push(branch("reply", is_reply(), "replies"));
        rules.push(branch("from the overlay", is_ours(Meta::GroupIn), "select"));
        for version in IpVersion::ALL {
            let client = [
                version.only(),
                IIFNAME.within(BRIDGES),
                version.source().within(&version.name("clients")),
            ];
            rules.push(branch(
                "from a container's other interface",
                client.concat(),
                "select",
            ));
        }
        let mut links = Vec::from_iter(self.subnets.own_links(self.host));
        let bridged =
            bridged_frames(self.host).filter(|(name, _)| links.iter().any(|(_, nic)| nic == name));
        rules.extend(bridged.map(|(_, is_bridged)| accept("bridged", is_bridged)));
        let is_admitted = |subnet: &IpNet| self.subnets.own[subnet].is_admitted;
        links.sort_by_key(|(subnet, _)| !is_admitted(subnet));
        for (subnet, nic) in links {
            let chain = if is_admitted(&subnet) {
                "machine"
            } else {
                "refused"
            };
            rules.push(branch(
                "from a subnet of this host",
                [from(subnet), IIFNAME.is(nic)].concat(),
                chain,
            ));
        }
        rules
    }

    /// Returns the rules that send a reply the way its connection came.
    fn replies(&self) -> Vec<Rule> {
        let mut rules = vec![
            branch("through the overlay", BY_ANNOUNCER.is_set(), "back"),
            branch("by a NIC", BY_NIC.is_set(), "underlay"),
        ];
        // A connection without a label began before the table, or while it was replaced. If it can
        // have come through the overlay, the guard decides.
        for network in self.subnets.ranges.iter().chain(self.subnets.own.keys()) {
            rules.push(accept("of unknown origin", was_opened_to(*network)));
        }
        rules.push(branch("outside the overlay", Vec::new(), "underlay"));
        rules
    }

    /// Returns the rules for a machine's packets. A router behind this host must reach its peers
    /// without the overlay.
    fn machine(&self) -> Vec<Rule> {
        let between_routers = self.ports.mesh.iter().map(|port| {
            let to_it = [
                is_protocol(port.protocol as u8),
                destination_port().is(port.port),
            ];
            branch("between routers", to_it.concat(), "underlay")
        });
        between_routers
            .chain([branch("by the route", Vec::new(), "select")])
            .collect()
    }

    /// Returns the rules that mark a packet for its announcer.
    fn select(&self, numbers: &BTreeMap<MacAddr, u16>) -> Vec<Rule> {
        let mut rules = Vec::new();
        let egress = marked(self.vips, self.bridge);
        let mut targets = Vec::from_iter(self.subnets.targets(self.host));
        targets.sort_by_key(|(prefix, _)| Reverse(prefix.prefix_len()));
        for (prefix, target) in targets {
            let version = IpVersion::of(prefix.addr());
            let mut add =
                |why, rest: Vec<Expression>| rules.push(accept(why, [to(prefix), rest].concat()));
            let number = match target.hop {
                NextHop::Here => HERE,
                NextHop::Announcer(mac) => numbers.get(&mac).copied().unwrap_or(NOWHERE),
                NextHop::Nowhere => NOWHERE,
            };
            if target.is_on_link {
                add(
                    "on a link of this host",
                    IIFNAME.not_within(&version.name("limited")),
                );
                add("to a published port", is_dnat());
            }
            if number == HERE {
                add(
                    "routed by the host itself",
                    IIFNAME.within(&version.name("unlimited")),
                );
            }
            if number == HERE && self.subnets.is_uniform {
                add(
                    "for an egress VIP, or kube-proxy",
                    Expression::Meta(Meta::Mark).is_not([0; 4]),
                );
            }
            for (mark, _) in egress.iter().filter(|(_, (vip, _))| prefix.contains(vip)) {
                add("as an egress VIP in that subnet", is_mark(*mark));
            }
            add("to a routed subnet", self.mark_for(number));
        }
        rules
    }

    /// Returns the rules for what may enter and leave the overlay here.
    fn forward(&self) -> Vec<Rule> {
        let mut rules = vec![accept(
            "within the overlay",
            [is_ours(Meta::GroupIn), is_ours(Meta::GroupOut)].concat(),
        )];
        rules.extend([
            accept("to or from a published port", is_dnat()),
            branch("to the overlay", is_ours(Meta::GroupOut), "inbound"),
            branch(
                "to a subnet of this host",
                is_mark(mark(self.bridge, HERE)),
                "deliver",
            ),
        ]);
        for subnet in self.subnets.own.keys() {
            let reply = [is_ours(Meta::GroupIn), is_reply(), to(*subnet)];
            rules.push(branch(
                "reply to a subnet of this host",
                reply.concat(),
                "deliver",
            ));
        }
        if self.subnets.is_confined {
            rules.push(drop(
                DropReason::NoExternalAccess,
                [is_ours(Meta::GroupIn), is_original()].concat(),
            ));
        }
        rules
    }

    /// Returns the rules that accept a source in a subnet of this host only from the interfaces
    /// that lead there.
    fn inbound(&self) -> Vec<Rule> {
        let links = self.subnets.own_links(self.host);
        let mut rules: Vec<_> = links
            .map(|(subnet, nic)| accept("from its link", [from(subnet), IIFNAME.is(nic)].concat()))
            .collect();
        let related = Expression::Masked(state::RELATED.to_ne_bytes().into());
        rules.push(accept("reply", is_reply()));
        rules.push(accept(
            "related",
            vec![
                Expression::Ct(CtKey::State),
                related,
                Expression::IsNot(vec![0; 4]),
            ],
        ));
        rules.extend(
            self.subnets
                .own
                .keys()
                .map(|subnet| drop(DropReason::WrongInterface, from(*subnet))),
        );
        rules
    }

    /// Returns the rules that keep the packets for a subnet of this host off a default route that
    /// leads elsewhere.
    fn deliver(&self) -> Vec<Rule> {
        let links = self.subnets.own_links(self.host);
        let rules = links
            .map(|(subnet, nic)| accept("to its link", [to(subnet), OIFNAME.is(nic)].concat()));
        rules
            .chain([drop(DropReason::WrongInterface, Vec::new())])
            .collect()
    }

    fn translations(&self) -> Vec<Rule> {
        let mut rules = Vec::new();
        for (source, own) in self
            .subnets
            .clients
            .iter()
            .filter(|(source, own)| source != own)
        {
            let version = IpVersion::of(*own);
            let mut snat = |conditions: &[Vec<Expression>]| {
                let appear_as = vec![Expression::Value(octets(*own)), Expression::Snat(version)];
                let parts = [from((*source).into()), conditions.concat(), appear_as];
                rules.push(rule(
                    "SNAT to the container's overlay address",
                    parts.concat(),
                ));
            };
            snat(&[self.is_marked(), is_ours(Meta::GroupOut)]);
            if !self.subnets.masquerades {
                let to_a_machine = version.destination().not_within(&version.name("peers"));
                snat(&[
                    is_mark(mark(self.bridge, HERE)),
                    OIFNAME.not_within(BRIDGES),
                    to_a_machine,
                ]);
            }
        }
        // After a failover, the packet may belong to a connection that a machine opened through
        // another announcer.
        rules.push(accept(
            "in mid-stream",
            [is_protocol(TCP), TCP_FLAGS.has_bits(SYN, 0)].concat(),
        ));
        for version in IpVersion::ALL {
            // A socket may be bound to an address to which the announcer has no route.
            let to_afar = version.destination().within(&version.name("remote"));
            let from_host = vec![
                Expression::SourceType,
                Expression::this_host(),
                goto("from-host"),
            ];
            let conditions = [is_ours(Meta::GroupOut), version.only(), to_afar, from_host];
            rules.push(rule(
                "from this host to a remote subnet",
                conditions.concat(),
            ));
        }
        let mut masquerade = |why, conditions: &[Vec<Expression>]| {
            let leaves = [is_ours(Meta::GroupIn), is_not_ours(Meta::GroupOut)].concat();
            rules.push(rule(
                why,
                [leaves, conditions.concat(), vec![Expression::Masquerade]].concat(),
            ));
        };
        let is_for_here = || is_mark(mark(self.bridge, HERE));
        if self.subnets.masquerades {
            masquerade("to a subnet of this host", &[is_for_here()]);
        }
        for range in &self.subnets.ranges {
            let version = IpVersion::of(range.addr());
            let to_any = |set| version.destination().within(&version.name(set));
            masquerade(
                "to a host that runs Weft",
                &[is_for_here(), from(*range), to_any("peers")],
            );
        }
        rules
    }

    /// Returns the rules that give this host's own connections a source that the overlay routes.
    fn host_translations(&self) -> Vec<Rule> {
        let routed = self
            .subnets
            .ranges
            .iter()
            .copied()
            .chain(self.subnets.admitted());
        let mut rules =
            Vec::from_iter(routed.map(|network| accept("routed source", from(network))));
        rules.push(rule(
            "to the bridge's address",
            vec![Expression::Masquerade],
        ));
        rules
    }

    fn unmark(&self) -> Vec<Rule> {
        let is_not_for_here =
            Expression::Meta(Meta::Mark).is_not(mark(self.bridge, HERE).to_ne_bytes());
        let mut rules = vec![
            // A mark lacks its routing rule while the announcer changes, or after another program
            // has removed it.
            drop(
                DropReason::NoAnnouncer,
                [
                    self.is_marked(),
                    is_not_for_here,
                    is_not_ours(Meta::GroupOut),
                ]
                .concat(),
            ),
            // Otherwise the mark would also route the VXLAN packet.
            rule(
                "clear the mark after routing",
                [self.is_marked(), set_mark(0)].concat(),
            ),
        ];
        if !self.subnets.own.is_empty() {
            let leaves = [
                is_reply(),
                is_not_ours(Meta::GroupOut),
                BY_ANNOUNCER.is_set(),
                jump("unrouted"),
            ];
            rules.push(rule(
                "reply by a NIC, to a connection through the overlay",
                leaves.concat(),
            ));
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
        rules.extend(
            own()
                .chain(on_link)
                .map(|prefix| accept("to a machine on a NIC", to(prefix))),
        );
        // A refused subnet may overlap a range.
        rules.extend(
            self.subnets
                .ranges
                .iter()
                .map(|range| accept("of a container", has_server_in(*range))),
        );
        rules.extend(own().map(|subnet| drop(DropReason::WrongInterface, has_server_in(subnet))));
        rules
    }

    fn mark_for(&self, number: u16) -> Vec<Expression> {
        set_mark(mark(self.bridge, number))
    }

    fn is_marked(&self) -> Vec<Expression> {
        has_mark(route_marks_of(self.bridge))
    }
}

/// Returns the rules for packets that come from a remote subnet by the underlay.
fn by_nic() -> Vec<Rule> {
    // An ICMP error must not label the connection that it is about.
    let opens = [
        is_state(state::NEW | state::ESTABLISHED),
        is_original(),
        BY_NIC.set(),
    ];
    let mut rules = vec![rule("its replies take the underlay", opens.concat())];
    rules.extend(to_remote("in transit", &[Expression::Return]));
    rules.push(rule(
        "for a strict rp_filter",
        [is_mark(0), set_mark(MARK_UNDERLAY)].concat(),
    ));
    rules
}

/// Returns, for each bridge of another program, a match for the frames that `br_netfilter` shows as
/// if they were routed.
pub(super) fn bridged_frames(host: &HostRouting) -> impl Iterator<Item = (&str, Vec<Expression>)> {
    host.bridges.iter().map(|(name, mac)| {
        (
            name.as_str(),
            [
                IIFNAME.is(name.as_str()),
                is_ethernet(),
                ETHER_DADDR.is_not(mac.octets()),
            ]
            .concat(),
        )
    })
}

pub(super) fn interfaces<'a>(names: impl IntoIterator<Item = &'a str>) -> Set {
    Set::new(
        Key::Interface,
        names
            .into_iter()
            .map(|name| Element::Interface(name.to_owned()))
            .collect(),
    )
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

fn to_remote(why: &str, rest: &[Expression]) -> Vec<Rule> {
    let rules = IpVersion::ALL.map(|version| {
        rule(
            why,
            [
                &version.only(),
                &version.destination().within(&version.name("remote")),
                rest,
            ]
            .concat(),
        )
    });
    rules.into()
}

fn branch(why: &str, conditions: Vec<Expression>, chain: &str) -> Rule {
    rule(why, [conditions, vec![goto(chain)]].concat())
}

fn jump(chain: &str) -> Vec<Expression> {
    vec![Expression::Jump(chain.to_owned())]
}

/// Matches the packets of a connection whose destination, before DNAT, is in `network`.
fn was_opened_to(network: IpNet) -> Vec<Expression> {
    let destination = Expression::CtOriginalDestination {
        ipv6: network.addr().is_ipv6(),
    };
    [
        IpVersion::of(network.addr()).only(),
        inside(destination, network),
    ]
    .concat()
}

/// Matches the packets of a connection whose server, after DNAT, is in `network`, and the ICMP
/// errors about them.
fn has_server_in(network: IpNet) -> Vec<Expression> {
    let server = Expression::CtSource {
        reply: true,
        ipv6: network.addr().is_ipv6(),
    };
    [
        IpVersion::of(network.addr()).only(),
        inside(server, network),
    ]
    .concat()
}
