//! Records the connections that policies deny, so that the router can report them.
//!
//! A denied connection stays in the set while its client keeps retrying, so it is reported only
//! once. A flood of denied packets does not wake the router: each costs one lookup, and the
//! per-client rate limit keeps the set from filling.

use weft_nftables::field::{Field, META_L4PROTO};
use weft_nftables::{Chain, IpVersion, Key, Limit, Rule, Set, Table};
use weft_policy::Direction;

use super::{End, PacketKind};
use crate::drops;

/// How long a connection stays in the set, in seconds. It exceeds the longest interval between two
/// TCP SYN retries.
const TIMEOUT: u64 = 70;
/// The capacity of each set.
const SIZE: u32 = 4096;
/// The per-client rate limit for recording denied packets.
const LIMIT: Limit = Limit::per_second(10, 20);

/// Returns the name and the key type of the set of denied connections of one family.
fn set(ip: IpVersion) -> (&'static str, Key) {
    let name = match ip {
        IpVersion::V4 => "denied-4",
        IpVersion::V6 => "denied-6",
    };
    (name, Key::Connection(ip))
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
    let ip = kind.ip;
    let (denied, key) = set(ip);
    let rates = ip.name("deny-rate");
    table.add_set(denied, Set::dynamic(key, TIMEOUT, SIZE));
    table.add_set(&rates, Set::dynamic(ip.key(), TIMEOUT, SIZE));

    let rules = [
        drops::count_by_address(ip, kind.address(End::own(direction))),
        Rule::new("rate limit for recording")
            .nfproto(ip)
            .rate_over(&rates, kind.address(End::Client), LIMIT)
            .drop(),
        Rule::new("record the denied connection")
            .nfproto(ip)
            .update(denied, connection(kind))
            .build(),
        // This is a rule of its own, because a full set ends the previous one.
        Rule::new("denied").drop(),
    ];
    table.add_chain(chain(direction, kind), Chain::regular(rules));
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
