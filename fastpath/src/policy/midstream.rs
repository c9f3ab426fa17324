//! Policy enforcement for connections that conntrack picks up mid-stream, whose initiator is
//! unknown.
//!
//! ```text
//! chain evaluate {
//!   ct state new tcp flags & (syn|ack) != syn ct label set 127
//!   ct state new meta l4proto @young sport 0-32767 dport 32768-65535 ct label set 127
//!   ct label 127 goto midstream                       the rules of both `ends-to` and `ends-back`
//! }
//! ```
//!
//! If conntrack has not seen the start of a connection, it assumes that the next packet comes from
//! the client. Port numbers prove nothing, because a client chooses its own. The connection is
//! therefore labelled, and passes only if the policies allow it in both directions. UDP has no
//! handshake, so a new flow is labelled if its ports look like those of a reply, and only in the
//! first seconds after the table was created (`@young`). The label only ever adds checks, so a
//! sender gains nothing by choosing its flags or ports.

use weft_nftables::builder::{goto, is_protocol, rule};
use weft_nftables::field::{META_L4PROTO, TCP_FLAGS};
use weft_nftables::protocol::{TCP, UDP};
use weft_nftables::{Element, Expression, Key, Rule, Set, Table, state};
use weft_policy::Direction;

use super::{End, add_chain, is_state, look_up};
use crate::pipeline;

/// The TCP flags SYN and ACK.
const SYN: u8 = 2;
const ACK: u8 = 16;
/// The first ephemeral port (the default of `net.ipv4.ip_local_port_range`).
const CLIENT_PORTS: u16 = 32_768;
/// For this many seconds after the table is created, a new UDP flow may be one that began before
/// conntrack was enabled.
const YOUNG: u64 = 10;
const MIDSTREAM: &str = "midstream";

/// Returns the rules of the chain `evaluate` that label mid-stream pickups and send them to the
/// chain `midstream`.
pub(super) fn dispatch_rules() -> Vec<Rule> {
    let mut rules = label_rules();
    rules.push(rule(
        "initiator unknown",
        [is_labelled(), vec![goto(MIDSTREAM)]].concat(),
    ));
    rules
}

/// Matches the packets of a connection that was picked up mid-stream.
pub(super) fn is_labelled() -> Vec<Expression> {
    pipeline::MIDSTREAM.is_set()
}

/// Returns the rules that label mid-stream pickups.
pub(super) fn label_rules() -> Vec<Rule> {
    let label = || pipeline::MIDSTREAM.set();
    let no_beginning = vec![
        TCP_FLAGS,
        Expression::Masked(vec![SYN | ACK]),
        Expression::IsNot(vec![SYN]),
    ];
    let young = META_L4PROTO.within("young");
    vec![
        rule(
            "TCP picked up mid-stream",
            [
                is_state(state::NEW),
                is_protocol(TCP),
                no_beginning,
                label(),
            ]
            .concat(),
        ),
        rule(
            "UDP picked up mid-stream",
            [is_state(state::NEW), young, looks_like_a_reply(), label()].concat(),
        ),
    ]
}

/// Adds the chain that evaluates connections picked up mid-stream, with each end as the client, and
/// its set.
pub(super) fn add_to(table: &mut Table) {
    let both_ways = End::ALL.map(|sender| {
        Direction::ALL
            .map(|direction| look_up(direction, sender))
            .concat()
    });
    add_chain(table, MIDSTREAM, both_ways.concat());
    let young = Set {
        elements: [Element::Protocol(UDP)].into(),
        ..Set::dynamic(Key::Protocol, YOUNG, 1)
    };
    table.sets.insert("young".to_owned(), young);
}

/// Matches packets from a non-ephemeral port to an ephemeral one.
fn looks_like_a_reply() -> Vec<Expression> {
    let [below, first] = [CLIENT_PORTS - 1, CLIENT_PORTS].map(|port| port.to_be_bytes().to_vec());
    let [source, destination] = End::ALL.map(|end| end.port(End::Client));
    vec![
        source,
        Expression::AtMost(below),
        destination,
        Expression::AtLeast(first),
    ]
}
