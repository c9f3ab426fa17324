//! Subnet routes: what this host forwards to a routed subnet goes through a host that announces it, without NAT.
//!
//! ```text
//! table inet weftsubnets-<bridge> {                              (the rules for IPv6 are left out)
//!   chain prerouting {
//!     ct state new iifgroup <ours> ip saddr != <range> jump arrival
//!     ip daddr <range> accept
//!     ip daddr @peers-4 accept
//!     fib daddr type != { unicast, unreachable } accept
//!     iifgroup <ours> goto select
//!     iifname @bridges ip saddr @clients-4 goto select           Docker's second interface
//!     ip saddr <subnet of this host> goto select
//!   }
//!   chain arrival { ether saddr <announcer> ct label set <its number> }
//!   chain back    { ct label <number> meta mark set <mark of that announcer> accept }
//!   chain select {
//!     ct direction reply jump back
//!     ct status snat ct label != 125 accept                      masqueraded before there was a route
//!     ct direction reply ct status dnat accept                   to the client of a published port
//!     ip daddr <subnet> meta mark set <mark of its announcer> goto routed        longest prefix first
//!   }
//!   chain routed { ct label set 125 }
//!   chain forward { meta mark <of an announcer> oifgroup != <ours> drop }
//! }
//!
//! ip rule add fwmark <mark> lookup <mark>
//! ip route add table <mark> default via <the announcer's address on the bridge>
//! ```
//!
//! The host's own packets never pass `prerouting`, and the main routing table does not change, so no announcement can
//! redirect them. A subnet of this host has a mark without a routing rule, which only exempts it from masquerade.
//!
//! A reply returns through the announcer that delivered its connection, so that a stateful firewall there sees both
//! directions. If that announcer is gone, so is its rule, and the reply takes the route of the subnet.

pub(crate) mod io;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use weft_nftables::builder::{
    Hook, IpVersion, accept, goto, inside, is, is_dnat, is_ethernet, octets, outside, rule, within,
};
use weft_nftables::field::ETHER_SADDR;
use weft_nftables::{
    Chain, CtKey, Element, Expression, Family, Key, Meta, Rule, Set, Table, TableChange, TableId, state,
};
use weft_problem::DropReason;

use crate::MacAddr;
use crate::drops::drop;
use crate::names::{BridgeName, has_mark, marks_of, route_marks_of, stable_hash, table_name};
use crate::nat::rules::is_ours;
use crate::vip::DesiredVips;
use crate::vip::egress::{is_not_ours, is_not_unicast, set_mark, suppress_redirects};

const WHAT: &str = "subnet routes";
const BRIDGES: &str = "bridges";
/// Chain priorities: just after the marks of VIP egress, just before `NF_IP_PRI_NAT_SRC`, and just after it.
const AFTER_EGRESS: i32 = -89;
const BEFORE_MASQUERADE: i32 = 98;
const AFTER_MASQUERADE: i32 = 110;
/// `IPS_SRC_NAT`.
const IS_SNAT: u32 = 1 << 4;
/// The conntrack label of the connections that have taken a subnet route. Masquerade has 126, and policies have 127.
const ROUTED: u16 = 125;
/// The number in the mark of this host's own subnets. Those of announcers are lower. None has the bits of kube-proxy.
const HERE: u16 = 0x3fff;

/// The desired subnet routes of this host. The default has none.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SubnetRoutes {
    /// The bridge MAC address of the announcer of each subnet, which is a key of `announcers`; `None` for this host.
    pub routes: BTreeMap<IpNet, Option<MacAddr>>,
    /// The bridge addresses of the other hosts that packets may be sent to, at most one of each IP version.
    pub announcers: BTreeMap<MacAddr, Vec<IpAddr>>,
    /// The networks of the containers.
    pub ranges: Vec<IpNet>,
    /// The underlay addresses of peers, which no route covers.
    pub peers: BTreeSet<IpAddr>,
    /// The bridges of other programs on which our containers have ports.
    pub other_bridges: BTreeSet<String>,
    /// Maps each source address that our containers use on those bridges to their Weft address.
    pub clients: BTreeMap<IpAddr, IpAddr>,
    /// Whether containers may reach only these subnets through this host, because it gives them no external access.
    pub is_confined: bool,
    /// Whether connections to the subnets of this host are masqueraded all the same, so that their replies return here.
    pub masquerades_own: bool,
}

pub(crate) fn table_id(bridge: &BridgeName) -> TableId {
    TableId { family: Family::Inet, name: table_name("subnets", bridge), what: WHAT }
}

impl SubnetRoutes {
    /// How many announcers can get the replies to their own connections. Each needs a conntrack label.
    pub const SYMMETRIC: u16 = 96;

    /// Numbers the announcers by a hash, so that a number is stable when others come and go.
    fn numbered(&self) -> BTreeMap<MacAddr, u16> {
        let mut taken = BTreeSet::new();
        let numbered = self.announcers.keys().filter_map(|mac| {
            let first = stable_hash(&mac.octets()) % Self::SYMMETRIC;
            let mut numbers = (first..Self::SYMMETRIC).chain(0..HERE);
            Some((*mac, numbers.find(|number| taken.insert(*number))?))
        });
        numbered.collect()
    }

    /// Returns the changes that bring the table in the kernel (`found`) to the desired state.
    pub(crate) fn plan(
        &self,
        vips: &DesiredVips,
        bridge: &BridgeName,
        found: Option<&Table>,
    ) -> Vec<TableChange> {
        let wanted = (!self.routes.is_empty()).then(|| self.table(vips, bridge));
        let summary = format!("{} subnets", self.routes.len());
        Table::plan_parts(wanted.as_ref().map(|table| (table, summary.as_str())), found, WHAT)
    }

    fn table(&self, vips: &DesiredVips, bridge: &BridgeName) -> Table {
        let numbers = self.numbered();
        let mut arrival = Vec::new();
        let mut back = Vec::new();
        for (mac, number) in numbers.iter().filter(|(_, number)| **number < Self::SYMMETRIC) {
            arrival.push(rule(
                "from an announcer",
                [is_ethernet(), ETHER_SADDR.is(mac.octets()), set_label(*number)].concat(),
            ));
            back.push(accept(
                "to that announcer",
                [has_label(*number, true), set_mark(mark(bridge, *number))].concat(),
            ));
        }
        let is_marked = has_mark(route_marks_of(bridge));
        // Otherwise the mark would also route the VXLAN packet.
        let unmark = rule("clear the mark after routing", [is_marked, set_mark(0)].concat());
        let regular = |rules| Chain { base: None, rules };
        let chains = [
            ("prerouting", Hook::Prerouting.filter(AFTER_EGRESS, self.prerouting())),
            ("arrival", regular(arrival)),
            ("back", regular(back)),
            ("select", regular(self.select(&numbers, vips, bridge))),
            ("routed", regular(vec![rule("remember the connection", set_label(ROUTED))])),
            ("forward", Hook::Forward.filter(0, self.forward(bridge))),
            ("output", Hook::Output.filter(0, suppress_redirects())),
            ("postrouting", Hook::Postrouting.nat(BEFORE_MASQUERADE, self.translations(bridge))),
            ("unmark", Hook::Postrouting.filter(AFTER_MASQUERADE, vec![unmark])),
        ];
        let chains = chains.into_iter().map(|(name, chain)| (name.to_owned(), chain)).collect();
        Table { chains, sets: self.sets(), ..Table::default() }
    }

    fn sets(&self) -> BTreeMap<String, Set> {
        let bridges = self.other_bridges.iter().cloned().map(Element::Interface);
        let mut sets = BTreeMap::from([(BRIDGES.to_owned(), Set::new(Key::Interface, bridges.collect()))]);
        let clients = self.clients.keys().copied().collect();
        for version in IpVersion::ALL {
            for (name, addresses) in [("peers", &self.peers), ("clients", &clients)] {
                let addresses =
                    addresses.iter().copied().filter(|address| IpVersion::of(*address) == version);
                sets.insert(
                    version.name(name),
                    Set::new(version.key(), addresses.map(Element::Address).collect()),
                );
            }
        }
        sets
    }

    /// Returns the rules that decide which packets may take a subnet route.
    fn prerouting(&self) -> Vec<Rule> {
        let mut rules = Vec::new();
        for version in IpVersion::ALL {
            let ranges = || self.ranges.iter().filter(|range| IpVersion::of(range.addr()) == version);
            let mut arrives =
                vec![Expression::Ct(CtKey::State), masked(state::NEW), Expression::IsNot(vec![0; 4])];
            arrives.extend(is_ours(Meta::GroupIn));
            arrives.extend(ranges().flat_map(|range| outside(version.source(), *range)));
            arrives.push(Expression::Jump("arrival".to_owned()));
            rules.push(version.restrict(rule("new connection from a subnet", arrives)));
            rules.extend(ranges().map(|range| accept("to a container", has(IpVersion::destination, *range))));
            rules.push(
                version.restrict(accept(
                    "to a peer",
                    vec![version.destination(), within(&version.name("peers"))],
                )),
            );
        }
        let select =
            |why, conditions: Vec<Expression>| rule(why, [conditions, vec![goto("select")]].concat());
        rules.push(accept("local, broadcast or multicast", is_not_unicast()));
        rules.push(select("from the overlay", is_ours(Meta::GroupIn)));
        for version in IpVersion::ALL {
            let client = vec![
                Expression::Meta(Meta::InterfaceIn),
                within(BRIDGES),
                version.source(),
                within(&version.name("clients")),
            ];
            rules.push(version.restrict(select("from a container's other interface", client)));
        }
        let own = self.routes.iter().filter(|(_, via)| via.is_none());
        rules.extend(
            own.map(|(subnet, _)| select("from a subnet of this host", has(IpVersion::source, *subnet))),
        );
        rules
    }

    /// Returns the rules that mark a packet for its announcer.
    fn select(&self, numbers: &BTreeMap<MacAddr, u16>, vips: &DesiredVips, bridge: &BridgeName) -> Vec<Rule> {
        let is_reply = || vec![Expression::Ct(CtKey::Direction), is(&[1])];
        let is_snat = vec![Expression::Ct(CtKey::Status), masked(IS_SNAT), Expression::IsNot(vec![0; 4])];
        let mut rules = vec![
            rule("reply", [is_reply(), vec![Expression::Jump("back".to_owned())]].concat()),
            accept("masqueraded before there was a route", [is_snat, has_label(ROUTED, false)].concat()),
            accept("to the client of a published port", [is_reply(), is_dnat()].concat()),
        ];
        let mut routes = Vec::from_iter(&self.routes);
        routes.sort_by_key(|(subnet, _)| Reverse(subnet.prefix_len()));
        for (subnet, via) in routes {
            let Some(number) = via.map_or(Some(HERE), |mac| numbers.get(&mac).copied()) else { continue };
            let to_it = || has(IpVersion::destination, *subnet);
            if via.is_none() && self.masquerades_own {
                rules.push(accept("to a subnet of this host, with masquerade", to_it()));
                continue;
            }
            if vips.egress.keys().any(|vip| subnet.contains(vip)) {
                rules.push(accept(
                    "as an egress VIP in that subnet",
                    [to_it(), has_mark(marks_of(bridge))].concat(),
                ));
            }
            rules.push(rule(
                "to a routed subnet",
                [to_it(), set_mark(mark(bridge, number)), vec![goto("routed")]].concat(),
            ));
        }
        rules
    }

    /// Returns the rules for what may leave the overlay here. While the announcer changes, a mark can briefly lack its
    /// routing rule, and the packet must not take the default route then.
    fn forward(&self, bridge: &BridgeName) -> Vec<Rule> {
        let is_for_here = vec![Expression::Meta(Meta::Mark), is(&mark(bridge, HERE).to_ne_bytes())];
        let has_strayed = [has_mark(route_marks_of(bridge)), is_not_ours(Meta::GroupOut)].concat();
        let mut rules =
            vec![accept("to a subnet of this host", is_for_here), drop(DropReason::NoAnnouncer, has_strayed)];
        if self.is_confined {
            let begins = vec![Expression::Ct(CtKey::Direction), is(&[0])];
            let leaves = [is_ours(Meta::GroupIn), is_not_ours(Meta::GroupOut), begins].concat();
            rules.push(drop(DropReason::NoExternalAccess, leaves));
        }
        rules
    }

    /// Returns the rules that give a container its Weft address when it sends from another interface.
    fn translations(&self, bridge: &BridgeName) -> Vec<Rule> {
        let translation = |(source, own): (&IpAddr, &IpAddr)| {
            let appear_as = vec![Expression::Value(octets(*own)), Expression::Snat(IpVersion::of(*own))];
            let from_it = has(IpVersion::source, IpNet::from(*source));
            rule(
                "SNAT to the container's overlay address",
                [has_mark(route_marks_of(bridge)), is_ours(Meta::GroupOut), from_it, appear_as].concat(),
            )
        };
        self.clients.iter().filter(|(source, own)| source != own).map(translation).collect()
    }
}

fn mark(bridge: &BridgeName, number: u16) -> u32 {
    route_marks_of(bridge) | u32::from(number)
}

fn masked(bits: u32) -> Expression {
    Expression::Masked(bits.to_ne_bytes().into())
}

/// Matches packets that have this address in `network`.
fn has(address: fn(IpVersion) -> Expression, network: IpNet) -> Vec<Expression> {
    let version = IpVersion::of(network.addr());
    [version.only(), inside(address(version), network)].concat()
}

fn label(bit: u16) -> Vec<u8> {
    (1_u128 << bit).to_le_bytes().into()
}

fn set_label(bit: u16) -> Vec<Expression> {
    vec![Expression::Value(label(bit)), Expression::SetCt(CtKey::Labels)]
}

fn has_label(bit: u16, is_set: bool) -> Vec<Expression> {
    let compare = if is_set { Expression::IsNot } else { Expression::Is };
    vec![Expression::Ct(CtKey::Labels), Expression::Masked(label(bit)), compare(vec![0; 16])]
}
