//! Traffic between isolated containers and their own host.
//!
//! A container's egress rules apply to its host as to any other machine. The host may always
//! connect to a container's Weft addresses, as the kubelet does for its probes.
//!
//! A container is *isolated* if a network policy selects it.
//!
//! `docker-proxy` accepts connections to a published port on every address of the host, and repeats
//! them from the host's address on a Docker bridge. So the host is not exempt at a container's
//! addresses on other bridges.

use std::net::Ipv6Addr;

use weft_nftables::protocol::{TCP, UDP};
use weft_nftables::{Chain, Element, IpVersion, Rule, Set, Table, state};
use weft_policy::{DNS_ADDRESS, Direction};
use weft_problem::DropReason;

use super::elements::Placed;
use super::facts::{self, Need, Needs};
use super::{EVALUATE, End, Isolated, icmp, midstream};
use crate::drops::{Blame, DropExt as _};
use crate::names::GROUP;
use crate::pipeline;

const SECONDARY: &str = "secondary";
const RESTRICTED: &str = "restricted";
const EGRESS: &str = "egress-to-host";
const PICKUP: &str = "pickup";
const DNS_PORT: u16 = 53;

/// Adds the chains of the input hook that the containers need. Returns the rules for the chain
/// `output`.
pub(super) fn add_to(table: &mut Table, needs: &Needs) -> Vec<Rule> {
    let mut output = add_other_bridges(table, needs);
    output.extend(add_egress(table, needs));
    output
}

/// Adds the elements of an isolated container.
pub(super) fn place(isolated: &Isolated<'_>, placed: &mut Placed) {
    let mut add = |set, address| {
        placed.packets(IpVersion::of(address).name(set), Element::Address(address));
    };
    for alias in isolated.member.aliases() {
        add(SECONDARY, alias);
    }
    if isolated.egress {
        for address in &isolated.member.addresses {
            add(RESTRICTED, *address);
        }
    }
}

fn add_other_bridges(table: &mut Table, needs: &Needs) -> Vec<Rule> {
    if !needs.contains(&Need::IsolatedAlias) {
        return Vec::new();
    }
    let mut input = Vec::new();
    let mut output = Vec::new();
    for ip in IpVersion::ALL {
        let set = ip.name(SECONDARY);
        table.add_set(&set, Set::addresses(ip, []));
        let rule = || Rule::new("on another bridge").nfproto(ip);
        input.push(rule().ip_saddr_in(ip, &set).goto(EVALUATE));
        output.push(rule().ip_daddr_in(ip, &set).goto(EVALUATE));
    }
    pipeline::POLICY_INPUT.add_to(table, input);
    output
}

fn add_egress(table: &mut Table, needs: &Needs) -> Option<Rule> {
    if facts::classes(needs).all(|class| class.direction != Direction::Egress) {
        return None;
    }

    let mut input = Vec::new();
    for ip in IpVersion::ALL {
        let set = ip.name(RESTRICTED);
        table.add_set(&set, Set::addresses(ip, []));
        input.push(
            Rule::new("restricted egress")
                .nfproto(ip)
                .ip_saddr_in(ip, &set)
                .goto(EGRESS),
        );
    }
    // Anti-spoofing lets every container send address probes and MLD reports from `::`.
    input.push(
        Rule::new("from any container")
            .nfproto(IpVersion::V6)
            .iifgroup(GROUP)
            .ip_saddr(Ipv6Addr::UNSPECIFIED)
            .goto(EGRESS),
    );

    if needs.contains(&Need::EgressByOtherBridge) {
        pipeline::POLICY_TO_HOST.add_to(table, input);
    } else {
        let from_bridge = Rule::new("from a container").iifgroup(GROUP);
        pipeline::POLICY_TO_HOST.add_for(table, [from_bridge], input);
    }
    table.add_chain(EGRESS, Chain::regular(egress()));
    table.add_chain(PICKUP, Chain::regular(midstream::label_rules()));
    Some(Rule::new("to a container").oifgroup(GROUP).jump(PICKUP))
}

fn egress() -> Vec<Rule> {
    let from_client = End::Client.chain();
    // The DNS server applies the policies itself.
    let query = |protocol| {
        Rule::new("DNS query")
            .inet_daddr(DNS_ADDRESS)
            .l4proto(protocol)
            .dport(DNS_PORT)
            .accept()
    };
    let mut rules = vec![
        query(UDP),
        query(TCP),
        icmp::accept_neighbour_discovery(),
        Rule::new(DropReason::PolicyLinkLocal)
            .nfproto(IpVersion::V6)
            .with(icmp::is_to_link_local_group)
            .ct_state(state::UNTRACKED | state::INVALID)
            .drop_counted(Blame::Source),
    ];
    rules.extend(icmp::error_rules());
    rules.extend([
        Rule::new("initiator unknown")
            .ct_label(pipeline::MIDSTREAM)
            .goto(&from_client),
        Rule::new("reply").ct_reply().accept(),
        Rule::new("to this host").goto(&from_client),
    ]);
    rules
}
