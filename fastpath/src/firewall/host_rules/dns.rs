//! Restricts the DNS server to local containers. Queries are rate-limited per bridge port, so that one container cannot
//! fill the server's receive queue.
//!
//! ```text
//!   set dns_clients { type ifname; flags dynamic,timeout }        ports that send to the DNS server
//!
//!   chain input {
//!     ip daddr <server> iifname "weft-*" counter drop
//!     ip daddr <server> update @dns_clients { iifname limit rate over 5000/second burst 2000 packets } counter drop
//!   }
//! ```
//!
//! Network policies are known only on a container's own host, so an isolated container must not query the DNS server of
//! another host. The rules do not match on the EtherType, because a VLAN tag would hide it.

use std::net::Ipv4Addr;

use weft_nftables::builder::network;
use weft_nftables::{Expression, Limit, Meta, Rule};
use weft_problem::DropReason;

use crate::drops::Blame;
use crate::names::BridgeName;

/// The name of the nftables set that holds the DNS rate limiter of each port.
pub(super) const CLIENTS: &str = "dns_clients";

/// How many packets a port may send at once. They must fit into the server's socket buffer.
const BURST: u32 = 2_000;
/// The offset of the destination address in the IPv4 header.
const DESTINATION: u32 = 16;

/// Returns the rules for the `input` chain.
pub(super) fn rules(bridge: &BridgeName, name_server: Ipv4Addr, per_second: u32) -> [Rule; 2] {
    let limit = Limit { packets: per_second.into(), seconds: 1, burst: BURST };
    let from_port = |condition| {
        let to_server = Expression::Is(name_server.octets().to_vec());
        vec![network(DESTINATION, 4), to_server, Expression::Meta(Meta::InterfaceIn), condition]
    };
    [
        Blame::InputPort.drop(DropReason::RemoteDnsQuery, from_port(Expression::Is(bridge.uplinks()))),
        Blame::InputPort
            .drop(DropReason::DnsLimit, from_port(Expression::OverRate(CLIENTS.to_owned(), limit))),
    ]
}
