//! Restricts the DNS server to local containers. Queries are rate-limited per bridge port, so that
//! one container cannot fill the server's receive queue.
//!
//! Network policies are known only on a container's own host, so an isolated container must not
//! query the DNS server of another host. The rules also match behind a VLAN tag.

use std::net::Ipv4Addr;

use weft_nftables::ether_type::IPV4;
use weft_nftables::field::IIFNAME;
use weft_nftables::{Limit, Rule};
use weft_problem::DropReason;

use crate::drops::{Blame, DropExt as _};
use crate::names::BridgeName;

/// The name of the nftables set that holds the DNS rate limiter of each port.
pub(super) const CLIENTS: &str = "dns_clients";

/// How many packets a port may send at once. They must fit into the server's socket buffer.
const BURST: u32 = 2_000;

/// Returns the rules for the `input` chain.
pub(super) fn rules(bridge: &BridgeName, name_server: Ipv4Addr, per_second: u32) -> [Rule; 2] {
    [
        Rule::new(DropReason::RemoteDnsQuery)
            .meta_protocol(IPV4)
            .ip_daddr(name_server)
            .starts_with(IIFNAME, bridge.uplinks())
            .drop_counted(Blame::InputPort),
        Rule::new(DropReason::DnsLimit)
            .meta_protocol(IPV4)
            .ip_daddr(name_server)
            .rate_over(CLIENTS, IIFNAME, Limit::per_second(per_second, BURST))
            .drop_counted(Blame::InputPort),
    ]
}
