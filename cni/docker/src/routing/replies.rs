//! The NAT in a container that lets its Weft address and its address on Docker's gateway bridge act
//! as the one address that it has on a bridge network.
//!
//! - Docker forwards a published port to the gateway bridge. If no socket listens there, the
//!   connection goes to the Weft address, which is that of the container's host name.
//! - A datagram through a VIP or from a routed subnet arrives at a Weft address, but a server on
//!   all addresses answers from that of its default route. So the datagram goes to that address,
//!   and conntrack gives the answer the one that was asked.
//!
//! The translation depends on how the server is bound, and lasts as long as its flow. A datagram
//! that finds no server is therefore rejected before conntrack keeps its flow.

use std::net::IpAddr;

use weft_nftables::protocol::{TCP, UDP};
use weft_nftables::{Flow, Hook, Rule, Set, Table, status};

use super::{Desired, Observed};

/// The priorities of the chains, which follow the container's own NAT.
const DNAT: i32 = -90;
const SNAT: i32 = 110;

/// A port of a container, and its IP protocol number.
pub(crate) type Port = (u16, u8);

impl Desired {
    /// Whether a UDP flow has reached a published port without the translation of the table.
    pub(crate) fn is_untranslated(&self, flow: &Flow, found: &Observed) -> bool {
        let to = flow.destination;
        let is_published = self.connections.ports.contains(&(to.port(), UDP));
        let by_gateway = found.addresses.get(&to.ip()).copied() == found.default_route;
        flow.protocol == UDP && flow.server == to && is_published && by_gateway
    }

    /// Returns the table; `None` unless the default route leaves by an interface of another driver.
    pub(crate) fn replies(&self, found: &Observed) -> Option<Table> {
        let ifindex = found.default_route?;
        let mut addresses = found.addresses.iter();
        let (&gateway, _) = addresses.find(|(one, at)| one.is_ipv4() && **at == ifindex)?;
        let own = self.links().filter_map(|link| link.addresses.first());
        let own = Vec::from_iter(own.filter(|own| found.addresses.contains_key(&own.addr())));
        let first: IpAddr = own.first()?.addr();
        if own.iter().any(|own| own.addr() == gateway) {
            return None;
        }

        let mut table = Table::default();
        let to_gateway = |comment| Rule::new(comment).ip_daddr(gateway);
        let mut prerouting = vec![to_gateway("a server listens").has_socket().accept()];
        for (protocol, set) in [(TCP, "published-tcp"), (UDP, "published-udp")] {
            let ports = self.connections.ports.iter();
            let ports = ports.filter(|(_, of)| *of == protocol);
            table.add_set(set, Set::ports(ports.map(|(port, _)| *port)));
            let published = to_gateway("published").l4proto(protocol).dport_in(set);
            prerouting.push(published.dnat_to(first));
        }
        prerouting.extend([
            Rule::new("not UDP").l4proto_not(UDP).accept(),
            Rule::new("answered by the same interface")
                .has_reverse_path()
                .accept(),
        ]);

        let mut input = vec![
            Rule::new("not UDP").l4proto_not(UDP).accept(),
            Rule::new("from the container").iifname("lo").accept(),
            Rule::new("a server listens").has_socket().accept(),
            Rule::new("no server")
                .ip_daddr(first)
                .ct_status(status::DNAT)
                .reject(),
        ];
        for own in own {
            let external = |comment| {
                let rule = Rule::new(comment).ip_daddr(own.addr());
                rule.ip_saddr_not(own.trunc())
            };
            let unbound = external("to a server on all addresses").has_wildcard_socket();
            prerouting.push(unbound.dnat_to(gateway));
            input.push(external("no server").reject());
        }
        table.add_chain("prerouting", Hook::Prerouting.nat(DNAT, prerouting));
        table.add_chain("input", Hook::Input.nat(SNAT, input));
        Some(table)
    }
}
