//! The return path: sends a backend's replies to the host through which their connection came.
//!
//! That host, the *entrance*, has changed only the destination (`vip/ingress.rs`), so the backend
//! and its policies see the client's own address. The backend answers by its default route, which
//! leads to its own host. That host knows the entrance by the source of the frames:
//!
//! ```text
//! ip daddr @backends tcp dport 25 ether saddr <entrance> ct mark set <its mark>
//! ct direction reply meta mark set ct mark
//!
//! ip rule add fwmark <mark> lookup <mark>
//! ip route add table <mark> default via <the entrance's address on the bridge>
//! ```
//!
//! Each datagram sets the conntrack mark again, so a UDP client is answered by the entrance that it
//! has used last, as after a VIP's failover. A label could not be replaced like that.
//!
//! A backend without a default route can answer only its own subnet and the DNS server. Its clients
//! therefore get the address of the DNS server, after the policies have judged their own.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weft_nftables::field::{CT_MARK, ETHER_DADDR, ETHER_SADDR, META_MARK, TH_DPORT};
use weft_nftables::protocol::TCP;
use weft_nftables::{Chain, IpVersion, Rule, RuleBuilder, Set, Table, state, status};
use weft_policy::DNS_ADDRESS;
use weft_problem::DropReason;

use super::{DesiredVips, egress, network_set};
use crate::names::{BridgeName, GROUP};
use crate::nat::Protocol;
use crate::pipeline::{self, BRIDGE_BITS, BY_ENTRANCE, MarkExt as _, marks_of};
use crate::{MacAddr, marking};

const ARRIVAL: &str = "arrival";
const ENTRANCE: &str = "entrance";
const REPLY: &str = "reply";
const BACKENDS: &str = "backends";
const BRIDGES: &str = "bridges";
const NETWORKS: &str = "networks";
const ROUTELESS: &str = "routeless";
/// The bit that a conntrack mark lacks of its packet mark. With it, the policies would take the
/// mark for a cached verdict.
const PACKET_BIT: u32 = 0x1000_0000;

/// What a host needs for its own backends. The default is that of a host without any.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ReturnPath {
    /// The local backends of each published name.
    pub services: BTreeMap<String, Service>,
    /// The bridge addresses of the other hosts that may forward to them, by the bridge's MAC.
    pub entrances: BTreeMap<MacAddr, Vec<IpAddr>>,
    /// The sources that stand for many clients, which their entrance has judged and limited.
    pub shared_sources: BTreeSet<IpAddr>,
    /// The IPv4 addresses of the backends without a default route.
    pub routeless: BTreeSet<IpAddr>,
    /// Whether IPv6 replies are bridged to their entrance, because the host cannot forward them.
    pub bridges_ipv6: bool,
    /// Whether containers may have a default route through this host only for their replies.
    pub is_confined: bool,
}

/// The local backends with one name.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Service {
    /// Their addresses.
    pub addresses: BTreeSet<IpAddr>,
    /// The first and the last port of each range that is published to them.
    pub ports: BTreeSet<(Protocol, u16, u16)>,
}

impl ReturnPath {
    /// Whether the host has a backend.
    pub fn has_backends(&self) -> bool {
        !self.services.is_empty()
    }

    /// Returns the addresses of all backends.
    pub fn backends(&self) -> impl Iterator<Item = &IpAddr> {
        let services = self.services.values();
        services.flat_map(|service| &service.addresses)
    }
}

/// Assigns a mark to each entrance. It is a hash, so it is stable when other entrances change.
pub(crate) fn marked(vips: &DesiredVips, bridge: &BridgeName) -> BTreeMap<MacAddr, u32> {
    let mut taken = BTreeSet::from_iter(egress::marked(vips, bridge).into_keys());
    let mut marked = BTreeMap::new();
    for mac in vips.return_path.entrances.keys() {
        if let Some(mark) = egress::marks_for(&mac.octets(), bridge).find(|new| taken.insert(*new))
        {
            marked.insert(*mac, mark);
        }
    }
    marked
}

/// Builds the part; `None` if the host needs none.
pub(crate) fn table(vips: &DesiredVips, bridge: &BridgeName) -> Option<Table> {
    let path = &vips.return_path;
    let mut table = Table::default();
    if path.has_backends() {
        for ip in IpVersion::ALL {
            table.add_set(ip.name(NETWORKS), network_set(ip, &vips.ranges));
        }
    }
    if !path.entrances.is_empty() {
        add_marking(&mut table, vips, bridge);
    }
    if !path.routeless.is_empty() {
        add_routeless(&mut table, path, bridge);
    }
    if path.is_confined {
        let leaving = Rule::new("from a container").oifgroup_not(GROUP);
        let rules = vec![
            Rule::new("reply").ct_reply().return_(),
            Rule::new("DNAT").ct_status(status::DNAT).return_(),
            Rule::new(DropReason::NoExternalAccess).counter().drop(),
        ];
        let leaving = [leaving.iifname(bridge.as_str())];
        pipeline::RETURN_FORWARD.add_for(&mut table, leaving, rules);
    }
    (!table.chains.is_empty()).then_some(table)
}

/// Adds the stages that note the entrance of a connection, and route its replies.
fn add_marking(table: &mut Table, vips: &DesiredVips, bridge: &BridgeName) {
    let path = &vips.return_path;
    let marks = marked(vips, bridge);
    let has_entrance =
        |rule: RuleBuilder| rule.bits_eq(CT_MARK, BRIDGE_BITS, marks_of(bridge) ^ PACKET_BIT);

    let mut prerouting = vec![
        Rule::new("to a client")
            .ct_reply()
            .with(has_entrance)
            .goto(REPLY),
        // Another connection with the same ports must not take this one's replies.
        Rule::new("its entrance is known")
            .l4proto(TCP)
            .ct_state(state::ESTABLISHED)
            .with(has_entrance)
            .return_(),
    ];
    for ip in IpVersion::ALL {
        table.add_set(ip.name(BACKENDS), Set::addresses(ip, path.backends()));
        prerouting.push(
            Rule::new("from a client")
                .nfproto(ip)
                .ip_daddr_in(ip, &ip.name(BACKENDS))
                .ip_saddr_not_in(ip, &ip.name(NETWORKS))
                .iifname(bridge.as_str())
                .ct_state(state::NEW | state::ESTABLISHED)
                .ct_original()
                .goto(ARRIVAL),
        );
    }
    let arrival = arrival(table, path);
    table.add_chain(ARRIVAL, Chain::regular(arrival));
    let entrances = marks.iter().map(|(mac, mark)| {
        Rule::new("from an entrance")
            .iiftype_ether()
            .eq(ETHER_SADDR, mac.octets())
            .set(CT_MARK, mark ^ PACKET_BIT)
            .ct_label_set(BY_ENTRANCE)
            .return_()
    });
    table.add_chain(ENTRANCE, Chain::regular(Vec::from_iter(entrances)));
    table.add_chain(REPLY, Chain::regular(reply(path, &marks)));
    table.add_set(BRIDGES, Set::interfaces(&vips.other_bridges));

    let marked = || {
        let rule = Rule::new("for an entrance");
        rule.mark_prefix(marks_of(bridge)).ct_reply()
    };
    marking::add_stage(table, pipeline::RETURN_MARK, prerouting, [marked()]);
    // The mark of an entrance that has left the cluster has no routing rule.
    let astray = Rule::new(DropReason::NotAnExit).oifgroup_not(GROUP);
    let mut unmark = vec![astray.counter().drop()];
    unmark.extend(marking::clear(marks_of(bridge)));
    pipeline::RETURN_UNMARK.add_for(table, [marked()], unmark);
    pipeline::RETURN_REDIRECTS.add_to(table, egress::suppress_redirects());
}

/// Returns the rules that let only the published ports count, and adds their sets. An entrance may
/// also route a subnet, whose machines are strangers to a private network on all other ports.
fn arrival(table: &mut Table, path: &ReturnPath) -> Vec<Rule> {
    let mut rules = vec![Rule::new("known").ct_label(BY_ENTRANCE).goto(ENTRANCE)];
    for (number, service) in path.services.values().enumerate() {
        for ip in IpVersion::ALL {
            let addresses = Set::addresses(ip, &service.addresses);
            if addresses.elements.is_empty() {
                continue;
            }
            let set = ip.name(&format!("service{number}"));
            rules.extend(service.ports.iter().map(|&(protocol, first, last)| {
                Rule::new("a published port")
                    .nfproto(ip)
                    .l4proto(protocol as u8)
                    .between(TH_DPORT, first, last)
                    .ip_daddr_in(ip, &set)
                    .goto(ENTRANCE)
            }));
            table.add_set(set, addresses);
        }
    }
    rules
}

/// Returns the rules for the replies of a connection that has an entrance.
fn reply(path: &ReturnPath, marks: &BTreeMap<MacAddr, u32>) -> Vec<Rule> {
    let mut rules = vec![
        // Any machine in the LAN can send with a container's address.
        Rule::new("not from a container")
            .iifgroup_not(GROUP)
            .iifname_not_in(BRIDGES)
            .return_(),
    ];
    // `br_netfilter` shows the frame before the bridge has looked its destination up.
    for (mac, mark) in marks.iter().filter(|_| path.bridges_ipv6) {
        rules.push(
            Rule::new("bridged to its entrance")
                .nfproto(IpVersion::V6)
                .iifgroup(GROUP)
                .ct_mark(mark ^ PACKET_BIT)
                .iiftype_ether()
                .set(ETHER_DADDR, mac.octets())
                .mark_set(0)
                .return_(),
        );
    }
    let routed = Rule::new("routed to its entrance").set_from(META_MARK, CT_MARK);
    rules.push(routed.mark_or(PACKET_BIT).build());
    rules
}

/// Adds the stage that gives the clients of the backends without a default route an address which
/// those can answer.
fn add_routeless(table: &mut Table, path: &ReturnPath, bridge: &BridgeName) {
    let ip = IpVersion::V4;
    let stranger = || {
        Rule::new("to a backend without a default route")
            .nfproto(ip)
            .ip_daddr_in(ip, ROUTELESS)
            .ip_saddr_not_in(ip, &ip.name(NETWORKS))
            .oifname(bridge.as_str())
    };
    let published = [
        stranger().ct_label(BY_ENTRANCE),
        stranger().ct_status(status::DNAT),
    ];
    let rules = published.map(|rule| rule.snat_random_to(DNS_ADDRESS.into()));
    pipeline::RETURN_SNAT.add_to(table, rules.into());
    table.add_set(ROUTELESS, Set::addresses(ip, &path.routeless));
}
