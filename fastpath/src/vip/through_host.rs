//! The rules that egress through a host needs beyond those of a VIP (`vip/egress.rs`).
//!
//! That host masquerades the traffic like its own containers'. If it also publishes a port for such
//! a container, it leaves the client's address as it is. The container's host knows these
//! connections by the frames' source, and routes their replies like the egress traffic:
//!
//! ```text
//! chain prerouting {                                              on the container's host
//!   ip daddr @through-<mark> ip saddr != <range> ether saddr <egress host> ct label set 120
//!   ct direction reply ct label 120 ip saddr @through-<mark> meta mark set <mark>
//! }
//! chain unmark {                                                  on the egress host, after SNAT
//!   meta mark <mark> ip daddr 169.254.0.0/16 drop
//!   meta mark <mark> ip saddr != @private ip daddr @private drop
//! }
//! ```

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use weft_nftables::field::ETHER_SADDR;
use weft_nftables::{IpVersion, Rule, Table};
use weft_problem::DropReason;

use super::{Egress, LINK_LOCAL, network_set};
use crate::names::GROUP;
use crate::pipeline::BY_EGRESS_HOST;

/// RFC 1918, RFC 6598 and RFC 4193.
const PRIVATE: [IpNet; 5] = [
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(10, 0, 0, 0)), 8),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(100, 64, 0, 0)), 10),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(172, 16, 0, 0)), 12),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(192, 168, 0, 0)), 16),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xfc00, 0, 0, 0, 0, 0, 0, 0)), 7),
];

/// Returns the rules that send replies back to the egress host. `set` has the containers.
pub(super) fn replies(mark: u32, egress: &Egress, set: &str) -> Vec<Rule> {
    let ip = IpVersion::of(egress.range.addr());
    let arrival = egress.owner_mac.map(|mac| {
        Rule::new("from a client of the egress host")
            .iifgroup(GROUP)
            .nfproto(ip)
            .ip_daddr_in(ip, set)
            .ip_saddr_not(egress.range)
            .ct_original()
            .iiftype_ether()
            .eq(ETHER_SADDR, mac.octets())
            .ct_label_set(BY_EGRESS_HOST)
            .build()
    });
    let reply = Rule::new("to a client of the egress host")
        .ct_reply()
        .ct_label(BY_EGRESS_HOST)
        .nfproto(ip)
        .ip_saddr_in(ip, set)
        .mark_set(mark);
    arrival.into_iter().chain([reply.build()]).collect()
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
