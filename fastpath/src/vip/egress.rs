//! VIP egress: external traffic of selected containers is routed to the owner of a VIP, and SNATed
//! to that VIP.
//!
//! The *owner* is the host that currently has the VIP on its NIC.
//!
//! ```text
//! ip rule add fwmark <mark> lookup <mark>
//! ip route add table <mark> default via <the owner's address on the bridge>
//!                           or: throw default, or: blackhole default
//! ```
//!
//! Only the route depends on who owns the VIP. On the owner, `throw` continues the lookup in the
//! regular tables, and without an owner the traffic is black-holed. The owner sends replies
//! directly to the container, so the bridge of the container's host must pass them through
//! conntrack.
//!
//! One rule clears the mark after routing, so that the encapsulating VXLAN packet is not routed by
//! it. One drops ICMP redirects, which would make a container keep using a failed owner.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use weft_nftables::{Element, IpVersion, Rule, RuleBuilder, Set, Table, octets, status};
use weft_problem::DropReason;

use super::ingress::name_for;
use super::{DesiredVips, Egress, Source, VipOwner, senders, through_host};
use crate::marking;
use crate::names::{BridgeName, GROUP, stable_hash};
use crate::pipeline::{self, MarkExt as _, marks_of};

pub(super) const BRIDGES: &str = "bridges";
/// The bits of a packet mark that identify the egress VIP. They exclude 0x4000 and 0x8000, which
/// kube-proxy uses.
const NUMBER: u32 = 0x3fff;

/// Assigns a mark to each egress VIP and egress host. The mark is a hash of the source, so it is
/// stable when others change.
pub(crate) fn marked<'a>(
    vips: &'a DesiredVips,
    bridge: &BridgeName,
) -> BTreeMap<u32, (&'a Source, &'a Egress)> {
    let mut marked = BTreeMap::new();
    for (source, egress) in &vips.egress {
        // Routing rules outlive the router, so every version must hash the same bytes.
        let name = match source {
            Source::Vip(vip) => octets(*vip),
            Source::Host(IpVersion::V4, host) => [[0; 4].as_slice(), host.as_bytes()].concat(),
            Source::Host(IpVersion::V6, host) => [[0; 16].as_slice(), host.as_bytes()].concat(),
        };
        if let Some(mark) = marks_for(&name, bridge).find(|mark| !marked.contains_key(mark)) {
            marked.insert(mark, (source, egress));
        }
    }
    marked
}

/// Returns all marks, beginning with a hash of `name`.
pub(super) fn marks_for(name: &[u8], bridge: &BridgeName) -> impl Iterator<Item = u32> + use<> {
    let first = u32::from(stable_hash(name));
    let prefix = marks_of(bridge);
    (first..=first + NUMBER).map(move |number| prefix | number & NUMBER)
}

/// Returns the name of the set that has the containers of an egress.
pub(super) fn client_set(mark: u32, source: &Source) -> String {
    match source {
        Source::Vip(vip) => name_for("as", *vip),
        Source::Host(..) => format!("through-{mark:x}"),
    }
}

/// Whether a name is from [`client_set`].
pub(super) fn is_client_set(name: &str) -> bool {
    name.starts_with("as-") || name.starts_with("through-")
}

/// Starts a rule for the external traffic of the containers in the set `clients`.
pub(super) fn to_external(egress: &Egress, clients: &str) -> RuleBuilder {
    let ip = IpVersion::of(egress.range.addr());
    Rule::new("to an external network")
        .nfproto(ip)
        .ip_saddr_in(ip, clients)
        .ip_daddr_not(egress.range)
}

/// Builds the part for these VIPs. `resolvers` are the host's, and `found` is the part in the
/// kernel.
pub(crate) fn table(
    vips: &DesiredVips,
    bridge: &BridgeName,
    resolvers: &BTreeSet<IpAddr>,
    found: Option<&Table>,
) -> Table {
    let mut table = Table::default();
    let mut replies = Vec::new();
    let mut outward = Vec::new();
    let mut postrouting = Vec::new();
    let mut unmark = Vec::new();
    for (mark, (source, egress)) in marked(vips, bridge) {
        let ip = source.version();
        let set = client_set(mark, source);
        let is_host = matches!(source, Source::Host(..));
        if is_host && egress.owner != VipOwner::Here {
            let own = (mark, egress);
            outward.extend(through_host::outward(
                &mut table, own, &set, resolvers, found,
            ));
            replies.push(through_host::earlier_replies(mark, ip, &set));
            unmark.push(through_host::astray(mark));
        } else {
            outward.push(to_external(egress, &set).mark_set(mark).build());
            if is_host {
                unmark.extend(through_host::refusals(&mut table, mark, ip));
            }
        }
        if let Source::Vip(vip) = *source {
            let leaving = || by_nic(senders::FROM_PORT, mark);
            postrouting.extend(senders::rules_for(&mut table, vips, Some(vip), leaving));
            // Until its conntrack entry is deleted, a flow keeps the source of its former egress.
            let outdated = by_nic(DropReason::NoExternalAccess, mark).inet_saddr(egress.range);
            unmark.push(outdated.counter().drop());
        }
        postrouting.extend(translations(mark, source, egress));
        let clients = egress.clients.keys().copied().map(Element::Address);
        table.add_set(set, Set::new(ip.key(), clients.collect()));
    }
    let mut prerouting = not_outward(replies);
    prerouting.extend(outward);
    unmark.extend(marking::clear(marks_of(bridge)));

    let is_marked = Rule::new("for an egress IP").mark_prefix(marks_of(bridge));
    marking::add_stage(&mut table, pipeline::EGRESS_MARK, prerouting, [is_marked]);
    pipeline::EGRESS_REDIRECTS.add_to(&mut table, suppress_redirects());
    pipeline::EGRESS_SNAT.add_to(&mut table, postrouting);
    pipeline::EGRESS_UNMARK.add_to(&mut table, unmark);
    table.add_set(BRIDGES, Set::interfaces(&vips.other_bridges));
    table
}

/// Returns the rules that drop the ICMP redirects of this host to containers.
pub(crate) fn suppress_redirects() -> Vec<Rule> {
    IpVersion::ALL
        .map(|ip| icmp_redirect(ip).oifgroup(GROUP).drop())
        .into()
}

/// Starts a rule that matches ICMP redirects (RFC 792, RFC 4861).
pub(crate) fn icmp_redirect(ip: IpVersion) -> RuleBuilder {
    let rule = Rule::new("ICMP redirect");
    match ip {
        IpVersion::V4 => rule.icmp_type(5),
        IpVersion::V6 => rule.icmpv6_type(137),
    }
}

/// Returns the rules that exempt packets from VIP egress, but for the marks that `replies` set.
pub(super) fn not_outward(replies: Vec<Rule>) -> Vec<Rule> {
    let mut rules = vec![
        // Any machine in the LAN can send with a container's address.
        Rule::new("not from a container")
            .iifgroup_not(GROUP)
            .iifname_not_in(BRIDGES)
            .accept(),
    ];
    rules.extend(replies);
    rules.extend([
        Rule::new("reply").ct_reply().accept(),
        Rule::new("to a service or a published port")
            .ct_status(status::DNAT)
            .accept(),
        Rule::new("local, broadcast or multicast")
            .fib_daddr_not_unicast()
            .accept(),
    ]);
    rules
}

/// Starts a rule for the packets with this mark that leave the host.
fn by_nic(comment: impl fmt::Display, mark: u32) -> RuleBuilder {
    let rule = Rule::new(comment).mark(mark);
    rule.oifgroup_not(GROUP).oifname_not_in(BRIDGES)
}

fn translations(mark: u32, source: &Source, egress: &Egress) -> Vec<Rule> {
    let ip = source.version();
    let mut rules = Vec::new();
    if let Source::Vip(vip) = source {
        rules.push(
            Rule::new("SNAT to the VIP")
                .mark(mark)
                .nfproto(ip)
                .oifgroup_not(GROUP)
                .oifname_not_in(BRIDGES)
                .snat_to(*vip),
        );
    }
    // The owner could not reply to an address on another bridge of this host.
    for (source, own) in egress.clients.iter().filter(|(source, own)| source != own) {
        rules.push(
            Rule::new("SNAT to the container's overlay address")
                .mark(mark)
                .nfproto(ip)
                .oifgroup(GROUP)
                .ip_saddr(*source)
                .snat_to(*own),
        );
    }
    rules
}
