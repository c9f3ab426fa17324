//! Records the connections that policies deny, so that the router can report them.
//!
//! ```text
//! set denied-4    { type inet_proto . inet_service . inet_service . ipv4_addr . ipv4_addr; flags dynamic,timeout }
//! set deny-rate-4 { type ipv4_addr; flags dynamic,timeout }
//!
//! chain deny-ingress-4-to {                        every rule that denies a connection continues here
//!   update @dropped-4 { ip daddr . meta mark counter }                   see `drops`
//!   update @deny-rate-4 { ip saddr limit rate over 10/second burst 20 packets } drop
//!   update @denied-4 { meta l4proto . th sport . th dport . ip saddr . ip daddr }
//!   drop
//! }
//! ```
//!
//! A denied connection stays in the set while its client keeps retrying, so it is reported only
//! once. A flood of denied packets does not wake the router: each costs one lookup, and the
//! per-client rate limit keeps the set from filling.

use weft_nftables::builder::{IpVersion, rule};
use weft_nftables::field::{Field, META_L4PROTO, concat};
use weft_nftables::{Expression, Key, Limit, Set, Table};
use weft_policy::Direction;

use super::{End, PacketKind, add_chain};
use crate::drops;

/// How long a connection stays in the set, in seconds. It exceeds the longest interval between two
/// TCP SYN retries.
const TIMEOUT: u64 = 70;
/// The capacity of each set.
const SIZE: u32 = 4096;
/// The per-client rate limit for recording denied packets.
const LIMIT: Limit = Limit {
    packets: 10,
    seconds: 1,
    burst: 20,
};

/// Returns the name and the key type of the set of denied connections of one family.
fn set(ip: IpVersion) -> (&'static str, Key) {
    (
        if ip == IpVersion::V4 {
            "denied-4"
        } else {
            "denied-6"
        },
        Key::Connection(ip),
    )
}

/// Returns the names and key types of the IPv4 and IPv6 sets of denied connections.
pub(crate) fn sets() -> [(&'static str, Key); 2] {
    IpVersion::ALL.map(set)
}

/// Returns the name of the chain that records and drops denied packets.
pub(super) fn chain(direction: Direction, kind: PacketKind) -> String {
    kind.name(&format!("deny-{}", direction.as_str()))
}

/// Adds that chain and its sets to the table.
pub(super) fn add_to(table: &mut Table, direction: Direction, kind: PacketKind) {
    let (denied, key) = set(kind.ip);
    let rate_set = kind.ip.name("deny-rate");
    table
        .sets
        .insert(denied.to_owned(), Set::dynamic(key, TIMEOUT, SIZE));
    table
        .sets
        .insert(rate_set.clone(), Set::dynamic(kind.ip.key(), TIMEOUT, SIZE));
    let too_many = vec![
        kind.address(End::Client),
        Expression::OverRate(rate_set, LIMIT),
        Expression::Drop,
    ];
    let remember = concat(connection(kind), Expression::UpdateSet(denied.to_owned()));
    let rules = vec![
        drops::count_by_address(kind.ip, kind.address(End::own(direction))),
        kind.ip.restrict(rule("rate limit for recording", too_many)),
        kind.ip
            .restrict(rule("record the denied connection", remember)),
        rule("denied", vec![Expression::Drop]),
    ];
    add_chain(table, &chain(direction, kind), rules);
}

/// Returns the fields of a packet's 5-tuple.
fn connection(kind: PacketKind) -> [Field; 5] {
    let [client_port, server_port] = End::ALL.map(|end| end.port(kind.sender));
    [
        META_L4PROTO,
        client_port,
        server_port,
        kind.address(End::Client),
        kind.address(End::Server),
    ]
}
