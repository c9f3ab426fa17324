//! Traffic between isolated containers and their own host, where a process of the host may act for another client.
//!
//! `docker-proxy` accepts connections to a published port on every address of the host, and repeats them from the
//! host's address on a Docker bridge. So the host is not exempt at a container's addresses on other bridges, nor as the
//! destination of a Docker container.
//!
//! ```text
//! chain input {
//!   iifname @other-ports counter drop                 frames to 01:80:c2:00:00:0x skip the bridge's filters
//!   ip saddr @secondary-4 goto evaluate
//!   ip daddr 169.254.32.53 udp dport 53 accept        and TCP: the DNS server applies the policies itself
//!   ip saddr @docker-4 ct state new,established ct direction original jump ends-to
//! }
//! chain output { ip daddr @secondary-4 goto evaluate }
//! ```

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use weft_nftables::builder::{
    Hook, IpVersion, accept, destination_port, goto, is, is_protocol, rule, within,
};
use weft_nftables::{Element, Expression, Key, Meta, Rule, Set, Table};
use weft_policy::Protocol;
use weft_problem::DropReason;

use super::{EVALUATE, Isolated, PRIORITY, evaluate_client};
use crate::drops::Blame;

const SECONDARY: &str = "secondary";
const DOCKER: &str = "docker";
const OTHER_PORTS: &str = "other-ports";
const DNS_PORT: u16 = 53;

/// What exempts a container's connections to its own host from its egress policies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostAccess {
    /// Every connection from its Weft addresses is exempt.
    All,
    /// Only DNS queries to this address are.
    NameServer(Ipv4Addr),
}

/// Adds the chain `input` and its sets, if a container needs them. Returns the rules for the chain `output`.
pub(super) fn add_to(table: &mut Table, isolated: &[Isolated<'_>]) -> Vec<Rule> {
    let ports = || isolated.iter().flat_map(|one| &one.member.other_ports);
    let secondary: BTreeSet<IpAddr> = ports().flat_map(|port| &port.addresses).copied().collect();
    let mut docker = BTreeSet::new();
    let mut name_servers = BTreeSet::new();
    for one in isolated {
        if let HostAccess::NameServer(address) = one.member.host_access {
            docker.extend(&one.member.addresses);
            name_servers.insert(address);
        }
    }
    if secondary.is_empty() && docker.is_empty() {
        return Vec::new();
    }
    let names = ports().map(|port| Element::Interface(port.host_veth.clone()));
    table.sets.insert(OTHER_PORTS.to_owned(), Set::new(Key::Interface, names.collect()));
    for ip in IpVersion::ALL {
        for (stem, addresses) in [(SECONDARY, &secondary), (DOCKER, &docker)] {
            let own = addresses.iter().copied().filter(|address| IpVersion::of(*address) == ip);
            table.sets.insert(ip.name(stem), Set::new(ip.key(), own.map(Element::Address).collect()));
        }
    }
    let past_the_bridge = vec![Expression::Meta(Meta::InterfaceIn), within(OTHER_PORTS)];
    let mut input = vec![Blame::InputPort.drop(DropReason::PolicyUnknownSource, past_the_bridge)];
    input.extend(on_other_bridges(IpVersion::source));
    input.extend(name_servers.into_iter().flat_map(queries));
    input.extend(IpVersion::ALL.map(|ip| {
        let is_docker = vec![ip.source(), within(&ip.name(DOCKER))];
        ip.restrict(rule("from a Docker container", [is_docker, evaluate_client()].concat()))
    }));
    table.chains.insert("input".to_owned(), Hook::Input.filter(PRIORITY, input));
    on_other_bridges(IpVersion::destination).into()
}

/// Returns the rules that evaluate a packet if `address` loads a container's address on another bridge.
fn on_other_bridges(address: fn(IpVersion) -> Expression) -> [Rule; 2] {
    IpVersion::ALL.map(|ip| {
        ip.restrict(rule("on another bridge", vec![address(ip), within(&ip.name(SECONDARY)), goto(EVALUATE)]))
    })
}

fn queries(server: Ipv4Addr) -> [Rule; 2] {
    [Protocol::Udp, Protocol::Tcp].map(|protocol| {
        let address = vec![IpVersion::V4.destination(), is(&server.octets())];
        let port = vec![destination_port(), is(&DNS_PORT.to_be_bytes())];
        IpVersion::V4.restrict(accept("DNS query", [address, is_protocol(protocol.number()), port].concat()))
    })
}
