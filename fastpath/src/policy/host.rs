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

use std::net::{IpAddr, Ipv6Addr};

use weft_nftables::protocol::{TCP, UDP};
use weft_nftables::{Chain, IpVersion, Rule, Table, state};
use weft_policy::{DNS_ADDRESS, Direction};
use weft_problem::DropReason;

use super::conditions::add_addresses;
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
pub(super) fn add_to(table: &mut Table, isolated: &[Isolated<'_>]) -> Vec<Rule> {
    let mut output = add_other_bridges(table, isolated);
    output.extend(add_egress(table, isolated));
    output
}

fn add_other_bridges(table: &mut Table, isolated: &[Isolated<'_>]) -> Vec<Rule> {
    let ports = isolated
        .iter()
        .flat_map(|container| &container.member.other_ports);
    let addresses: Vec<IpAddr> = ports.flat_map(|port| &port.addresses).copied().collect();
    if addresses.is_empty() {
        return Vec::new();
    }
    let mut input = Vec::new();
    let mut output = Vec::new();
    for ip in IpVersion::ALL {
        let set = add_addresses(&mut table.sets, SECONDARY, ip, &addresses);
        let rule = || Rule::new("on another bridge").nfproto(ip);
        input.push(rule().ip_saddr_in(ip, &set).goto(EVALUATE));
        output.push(rule().ip_daddr_in(ip, &set).goto(EVALUATE));
    }
    pipeline::POLICY_INPUT.add_to(table, input);
    output
}

fn add_egress(table: &mut Table, isolated: &[Isolated<'_>]) -> Option<Rule> {
    let restricted: Vec<_> = isolated
        .iter()
        .filter(|container| container.is_enforced(Direction::Egress))
        .map(|container| container.member)
        .collect();
    if restricted.is_empty() {
        return None;
    }

    let mut input = Vec::new();
    for ip in IpVersion::ALL {
        let addresses = restricted.iter().flat_map(|member| &member.addresses);
        let set = add_addresses(&mut table.sets, RESTRICTED, ip, addresses);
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

    if restricted.iter().all(|one| one.other_ports.is_empty()) {
        let from_bridge = Rule::new("from a container").iifgroup(GROUP);
        pipeline::POLICY_TO_HOST.add_for(table, [from_bridge], input);
    } else {
        pipeline::POLICY_TO_HOST.add_to(table, input);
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
