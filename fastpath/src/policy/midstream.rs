//! Policy enforcement for connections that conntrack picks up mid-stream, whose initiator is
//! unknown.
//!
//! If conntrack has not seen the start of a connection, it assumes that the next packet comes from
//! the client. Port numbers prove nothing, because a client chooses its own. The connection is
//! therefore labelled, and passes only if the policies allow it in both directions. UDP has no
//! handshake, so a new flow is labelled if its ports look like those of a reply, and only in the
//! first seconds after the first policy (`@young`). The label only ever adds checks, so a sender
//! gains nothing by choosing its flags or ports.

use weft_nftables::field::{META_L4PROTO, TCP_FLAGS, TH_DPORT, TH_SPORT};
use weft_nftables::protocol::{TCP, UDP};
use weft_nftables::{Chain, Element, Key, Rule, Set, Table, state};
use weft_policy::Direction;

use super::{End, Lookups};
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
    rules.push(
        Rule::new("initiator unknown")
            .ct_label(pipeline::MIDSTREAM)
            .goto(MIDSTREAM),
    );
    rules
}

/// Returns the rules that label mid-stream pickups.
pub(super) fn label_rules() -> Vec<Rule> {
    vec![
        Rule::new("TCP picked up mid-stream")
            .ct_state(state::NEW)
            .l4proto(TCP)
            .bits_ne(TCP_FLAGS, SYN | ACK, SYN)
            .ct_label_set(pipeline::MIDSTREAM)
            .build(),
        // A packet from a non-ephemeral port to an ephemeral one looks like a reply.
        Rule::new("UDP picked up mid-stream")
            .ct_state(state::NEW)
            .in_set(META_L4PROTO, "young")
            .le(TH_SPORT, CLIENT_PORTS - 1)
            .ge(TH_DPORT, CLIENT_PORTS)
            .ct_label_set(pipeline::MIDSTREAM)
            .build(),
    ]
}

/// Adds the chain that evaluates connections picked up mid-stream, with each end as the client, and
/// its set.
pub(super) fn add_to(table: &mut Table, lookups: Lookups) {
    let mut rules = Vec::new();
    for sender in End::ALL {
        for direction in Direction::ALL {
            rules.extend(lookups.rules(direction, sender));
        }
    }
    table.add_chain(MIDSTREAM, Chain::regular(rules));

    // The set is a timer: its only element expires, and no rule adds it again.
    let young = Set {
        elements: [Element::Protocol(UDP)].into(),
        ..Set::dynamic(Key::Protocol, YOUNG, 1)
    };
    table.add_set("young", young);
}
