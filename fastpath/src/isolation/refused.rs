//! Notes which connections the policies refuse, so that the router can say who was refused.
//!
//! ```text
//! set refused-4  { type inet_proto . inet_service . inet_service . ipv4_addr . ipv4_addr; flags dynamic,timeout }
//! set refusing-4 { type ipv4_addr; flags dynamic,timeout }
//!
//! chain refuse-4-to {                              every rule that denies a connection continues here
//!   update @refusing-4 { ip saddr limit rate over 10/second burst 20 packets } drop
//!   update @refused-4 { meta l4proto . th sport . th dport . ip saddr . ip daddr }
//!   drop
//! }
//! ```
//!
//! A connection stays in the set while its client keeps trying, so it is noted once. A flood wakes nobody: it costs one look-up for
//! each packet, and takes only its share of the set.

use weft_nftables::words::{IpVersion, rule};
use weft_nftables::{Chain, Expression, Key, Limit, Meta, Set, Table};

use super::chains::{End, Ip, PacketDirection, full_name};
use super::conditions::port;
use super::packets::is_family;

/// How long a connection is remembered, in seconds: longer than the longest pause between two attempts of TCP.
const TIMEOUT: u64 = 70;
/// How many connections are remembered.
const SIZE: u32 = 4096;
/// How many packets of one client are noted.
const LIMIT: Limit = Limit { packets: 10, seconds: 1, burst: 20 };

/// The chain that notes and drops a packet.
pub(super) fn chain_name(ip: Ip, way: PacketDirection) -> String {
    full_name("refuse", ip, way)
}

/// The names and keys of the sets of refused connections.
pub(crate) fn sets() -> [(&'static str, Key); 2] {
    [("refused-4", Key::Connection(IpVersion::V4)), ("refused-6", Key::Connection(IpVersion::V6))]
}

/// Adds the chains and the sets to the table that judges packets.
pub(super) fn add_to(table: &mut Table) {
    for (ip, (refused, key)) in Ip::ALL.into_iter().zip(sets()) {
        let refusing = format!("refusing-{}", ip.number());
        table.sets.insert(refused.to_owned(), Set::dynamic(key, TIMEOUT, SIZE));
        table.sets.insert(refusing.clone(), Set::dynamic(ip.key(), TIMEOUT, SIZE));
        for way in PacketDirection::ALL {
            let too_many = vec![
                ip.address(End::Client, way),
                Expression::Above(refusing.clone(), LIMIT),
                Expression::Drop,
            ];
            let note = [is_family(ip), connection(ip, way), vec![Expression::Remember(refused.to_owned())]];
            let rules = vec![
                rule("too many to note", [is_family(ip), too_many].concat()),
                rule("who was refused", note.concat()),
                rule("refused", vec![Expression::Drop]),
            ];
            table.chains.insert(chain_name(ip, way), Chain { base: None, rules });
        }
    }
}

/// Takes the connection of a packet as one key.
fn connection(ip: Ip, way: PacketDirection) -> Vec<Expression> {
    let (mut key, mut at) = (vec![Expression::Meta(Meta::Protocol)], 4);
    for part in [
        port(End::Client, way),
        port(End::Server, way),
        ip.address(End::Client, way),
        ip.address(End::Server, way),
    ] {
        if let Expression::Payload { header, offset, length } = part {
            key.push(Expression::Beside { at, header, offset, length });
            at += length.next_multiple_of(4);
        }
    }
    key
}
