//! The rules that egress through a host needs beyond those of a VIP (`vip/egress.rs`).
//!
//! That host masquerades the traffic like its own containers'. If it is in another site, it cannot
//! reach this site's private networks or resolvers, so the containers' own host goes on routing
//! those.
//!
//! ```text
//! chain prerouting {                                              on the container's host
//!   ip saddr @through-<mark> ip daddr @resolvers-<mark> th dport 53 return
//!   ip saddr @through-<mark> ip daddr != @direct-<mark> meta mark set <mark>
//! }
//! chain unmark {                                                  on the egress host, after SNAT
//!   meta mark <mark> ip daddr 169.254.0.0/16 drop
//!   meta mark <mark> ip saddr != @private ip daddr @private drop
//! }
//! ```

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use weft_nftables::protocol::{TCP, UDP};
use weft_nftables::{IpVersion, Rule, Set, Table};
use weft_policy::Block;
use weft_problem::DropReason;

use super::egress::to_external;
use super::{Egress, LINK_LOCAL, block_set, network_set, whole};
use crate::names::GROUP;
use crate::pipeline::BY_ENTRANCE;

pub(super) const DNS_PORT: u16 = 53;

/// RFC 1918, RFC 6598 and RFC 4193.
const PRIVATE: [IpNet; 5] = [
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(10, 0, 0, 0)), 8),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(100, 64, 0, 0)), 10),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(172, 16, 0, 0)), 12),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(192, 168, 0, 0)), 16),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xfc00, 0, 0, 0, 0, 0, 0, 0)), 7),
];

/// Where an egress is, seen from the containers' host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Site {
    /// In this site, so it gets all external traffic.
    Same,
    /// In another site, with these networks on its own links.
    Other(BTreeSet<IpNet>),
    /// The egress host's record is missing. The kernel keeps the exceptions that it has.
    Unknown,
}

impl Egress {
    /// Whether the containers may reach an external address as if they had no egress.
    pub(super) fn is_direct(&self, address: IpAddr) -> bool {
        let is_private = PRIVATE.iter().any(|net| net.contains(&address));
        let stays_in_site = match &self.site {
            Site::Same => false,
            Site::Other(links) => is_private && !links.iter().any(|net| net.contains(&address)),
            Site::Unknown => is_private,
        };
        stays_in_site || self.direct.iter().any(|net| net.contains(&address))
    }
}

/// Returns the rules that mark the packets for another egress host, and adds their sets. `clients`
/// has the containers, and `found` is the part in the kernel.
pub(super) fn outward(
    table: &mut Table,
    (mark, egress): (u32, &Egress),
    clients: &str,
    host_resolvers: &BTreeSet<IpAddr>,
    found: Option<&Table>,
) -> Vec<Rule> {
    let ip = IpVersion::of(egress.range.addr());
    let mut blocks = Vec::from_iter(egress.direct.iter().map(whole));
    let mut addresses = Set::addresses(ip, []);
    if let Site::Other(links) = &egress.site {
        blocks.extend(PRIVATE.map(|net| Block {
            net,
            except: links.iter().copied().collect(),
        }));
        addresses = Set::addresses(ip, host_resolvers);
    }
    let [direct, resolvers] = ["direct", "resolvers"].map(|stem| format!("{stem}-{mark:x}"));
    let inherited = found.filter(|_| egress.site == Site::Unknown);
    for (name, desired) in [(&direct, block_set(ip, &blocks)), (&resolvers, addresses)] {
        let kept = inherited.and_then(|found| found.sets.get(name));
        table.add_set(name, kept.cloned().unwrap_or(desired));
    }

    let queries = [UDP, TCP].map(|protocol| {
        let rule = Rule::new("to a resolver of this host").l4proto(protocol);
        let rule = rule.dport(DNS_PORT).nfproto(ip).ip_daddr_in(ip, &resolvers);
        rule.ip_saddr_in(ip, clients).return_()
    });
    let external = to_external(egress, clients).ip_daddr_not_in(ip, &direct);
    let external = external.mark_set(mark);
    queries.into_iter().chain([external.build()]).collect()
}

/// Returns the rule for the replies of a connection that 0.3.0 has labelled, and whose client has
/// not sent since. The return path overrides it for all others.
pub(super) fn earlier_replies(mark: u32, ip: IpVersion, set: &str) -> Rule {
    Rule::new("to a client of the egress host")
        .ct_reply()
        .ct_label(BY_ENTRANCE)
        .nfproto(ip)
        .ip_saddr_in(ip, set)
        .mark_set(mark)
        .build()
}

/// Returns the rule against a packet that has found no routing rule for its mark, as while its
/// container moves to another egress.
pub(super) fn astray(mark: u32) -> Rule {
    let rule = Rule::new(DropReason::NoExternalAccess).mark(mark);
    rule.oifgroup_not(GROUP).counter().drop()
}

/// Returns the egress host's rules against what must not leave it. Its provider's metadata service
/// is not for other hosts' containers, and providers lock servers that send to private addresses.
pub(super) fn refusals(table: &mut Table, mark: u32, ip: IpVersion) -> Vec<Rule> {
    let private = ip.name("private");
    table.add_set(&private, network_set(ip, &PRIVATE.into()));
    let leaving = || {
        Rule::new(DropReason::NotAnExit)
            .mark(mark)
            .oifgroup_not(GROUP)
            .nfproto(ip)
    };
    let mut rules = vec![
        leaving()
            .ip_saddr_not_in(ip, &private)
            .ip_daddr_in(ip, &private),
    ];
    // The kernel forwards nothing to a link-local IPv6 address.
    rules.extend((ip == IpVersion::V4).then(|| leaving().ip_daddr(LINK_LOCAL)));
    let dropping = rules.into_iter().map(|rule| rule.counter().drop());
    dropping.collect()
}
