//! Traffic between isolated containers and their own host.
//!
//! A container's egress rules apply to its host as to any other machine. The host may always
//! connect to a container's Weft addresses, as the kubelet does for its probes.
//!
//! ```text
//! chain to-host {                                     the input hook, after IPVS
//!   iifgroup != <ours> accept                         unless a container has a port on another bridge
//!   ip saddr @restricted-4 goto egress-to-host
//! }
//! chain egress-to-host {
//!   ip daddr 169.254.32.53 udp dport 53 accept        and TCP: the DNS server applies the policies itself
//!   …                                                 neighbour discovery and ICMP errors (see `icmp`)
//!   ct label 127 goto ends-to                         the container may be the client (see `midstream`)
//!   ct direction reply accept
//!   goto ends-to                                      also untracked and invalid packets
//! }
//! chain output { oifgroup <ours> jump pickup }        sets that label
//! ```
//!
//! `docker-proxy` accepts connections to a published port on every address of the host, and repeats
//! them from the host's address on a Docker bridge. So the host is not exempt at a container's
//! addresses on other bridges:
//!
//! ```text
//! chain input  { ip saddr @secondary-4 goto evaluate }
//! chain output { ip daddr @secondary-4 goto evaluate }
//! ```

use std::net::{IpAddr, Ipv6Addr};

use weft_nftables::builder::{IpVersion, accept, goto, is, is_protocol, rule, within};
use weft_nftables::field::{Field, IP_DADDR, TH_DPORT};
use weft_nftables::protocol::{TCP, UDP};
use weft_nftables::{CtKey, Expression, Meta, Rule, Table, state};
use weft_policy::{DNS_ADDRESS, Direction};
use weft_problem::DropReason;

use super::conditions::add_addresses;
use super::{EVALUATE, End, Isolated, add_chain, icmp, is_state, midstream};
use crate::drops::Blame;
use crate::nat::rules::{is_not_ours, is_ours};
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
    let mut evaluate = |address: fn(IpVersion) -> Field| {
        Vec::from(IpVersion::ALL.map(|ip| {
            let set = add_addresses(&mut table.sets, SECONDARY, ip, &addresses);
            ip.restrict(rule(
                "on another bridge",
                vec![address(ip), within(&set), goto(EVALUATE)],
            ))
        }))
    };
    table.chains.insert(
        "input".to_owned(),
        pipeline::POLICY_INPUT.with(evaluate(IpVersion::source)),
    );
    evaluate(IpVersion::destination)
}

fn add_egress(table: &mut Table, isolated: &[Isolated<'_>]) -> Option<Rule> {
    let restricted = || {
        isolated
            .iter()
            .filter(|container| container.is_enforced(Direction::Egress))
    };
    restricted().next()?;
    let mut input = Vec::new();
    if restricted().all(|container| container.member.other_ports.is_empty()) {
        input.push(accept("not from a container", is_not_ours(Meta::GroupIn)));
    }
    for ip in IpVersion::ALL {
        let addresses = restricted().flat_map(|container| &container.member.addresses);
        let set = add_addresses(&mut table.sets, RESTRICTED, ip, addresses);
        input.push(ip.restrict(rule(
            "restricted egress",
            vec![ip.source(), within(&set), goto(EGRESS)],
        )));
    }
    // Anti-spoofing lets every container send address probes and MLD reports from `::`.
    let anonymous = [
        is_ours(Meta::GroupIn),
        IpVersion::V6.source().is(Ipv6Addr::UNSPECIFIED),
        vec![goto(EGRESS)],
    ];
    input.push(IpVersion::V6.restrict(rule("from any container", anonymous.concat())));
    table
        .chains
        .insert("to-host".to_owned(), pipeline::POLICY_TO_HOST.with(input));
    add_chain(table, EGRESS, egress());
    add_chain(table, PICKUP, midstream::label_rules());
    Some(rule(
        "to a container",
        [
            is_ours(Meta::GroupOut),
            vec![Expression::Jump(PICKUP.to_owned())],
        ]
        .concat(),
    ))
}

fn egress() -> Vec<Rule> {
    let evaluate = || vec![goto(&End::Client.chain())];
    let query = |protocol| {
        let conditions = [
            IP_DADDR.is(DNS_ADDRESS),
            is_protocol(protocol),
            TH_DPORT.is(DNS_PORT),
        ];
        IpVersion::V4.restrict(accept("DNS query", conditions.concat()))
    };
    let is_link_local = [
        icmp::is_to_link_local_group(),
        is_state(state::UNTRACKED | state::INVALID),
    ]
    .concat();
    let mut rules = vec![
        query(UDP),
        query(TCP),
        IpVersion::V6.restrict(accept(
            "neighbour discovery",
            icmp::is_neighbour_discovery(),
        )),
        IpVersion::V6.restrict(Blame::Source.drop(DropReason::PolicyLinkLocal, is_link_local)),
    ];
    rules.extend(icmp::error_rules());
    rules.extend([
        rule(
            "initiator unknown",
            [midstream::is_labelled(), evaluate()].concat(),
        ),
        accept("reply", vec![Expression::Ct(CtKey::Direction), is(&[1])]),
        rule("to this host", evaluate()),
    ]);
    rules
}
