//! The stages of the `inet` table, which dispatch each packet to the chains of its client and its
//! server.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weft_nftables::{Chain, Element, Elements, IpVersion, Rule, RuleBuilder, Set, Table, state};
use weft_policy::{Direction, Networks};

use super::elements::Placed;
use super::facts::{self, Needs};
use super::networks::{self, Layout};
use super::{BRIDGES, EVALUATE, End, Isolated, Lookups, PacketKind};
use super::{aliases, denied, hairpin, host, icmp, midstream};
use crate::drops::with_counters;
use crate::names::BridgeName;
use crate::pipeline;

/// The set of (source, destination) pairs that belong to the same isolated container.
pub(super) const ITSELF: &str = "itself";

/// Builds the `inet` table by adding the stages, maps and sets to `table`, which holds the
/// per-container chains.
pub(super) fn table(
    bridge: &BridgeName,
    networks: &Networks,
    needs: &Needs,
    layout: &Layout,
    mut table: Table,
) -> Table {
    let lookups = Lookups {
        has_networks: layout.has_packets(),
    };
    if lookups.has_networks {
        layout.add_to_packets(&mut table, networks, needs);
    }

    let mut forward = vec![
        Rule::new("another network")
            .iifname_not_in(BRIDGES)
            .oifname_not_in(BRIDGES)
            .accept(),
    ];
    forward.extend(aliases::add_to(&mut table, needs));
    forward.push(Rule::new("no cached verdict").jump(EVALUATE));
    pipeline::POLICY_FORWARD.add_to(&mut table, forward);
    let bridges = facts::bridges(needs).chain([bridge.as_str()]);
    table.add_set(BRIDGES, Set::interfaces(bridges));

    table.add_chain(EVALUATE, Chain::regular(evaluate()));
    for sender in End::ALL {
        let mut rules = lookups.rules(Direction::Egress, sender);
        rules.extend(lookups.rules(Direction::Ingress, sender));
        table.add_chain(sender.chain(), Chain::regular(rules));
    }
    for kind in PacketKind::ALL {
        for direction in Direction::ALL {
            let map = Set::chains(kind.ip.key(), Elements::default());
            table.add_set(kind.name(direction.as_str()), map);
            denied::add_to(&mut table, direction, kind);
        }
    }
    for ip in IpVersion::ALL {
        table.add_set(ip.name(ITSELF), Set::new(ip.pair(), Elements::default()));
    }
    hairpin::add_to(&mut table);
    icmp::add_to(&mut table, &networks.ranges, lookups);
    midstream::add_to(&mut table, lookups);

    let mut output = host::add_to(&mut table, needs);
    if facts::classes(needs).any(|class| class.is_remote) {
        output.push(
            Rule::new("to a VIP's backend on another host")
                .ct_label(pipeline::FORWARDED)
                .with(is_from_client)
                .jump(&End::Client.chain()),
        );
    }
    output.extend(ipvs_rules());
    pipeline::POLICY_OUTPUT.add_to(&mut table, output);
    with_counters(table)
}

/// Adds the elements of an isolated container.
pub(super) fn place(isolated: &Isolated<'_>, placed: &mut Placed) {
    host::place(isolated, placed);

    // Through DNAT, a container may leave by one bridge and return to itself by another.
    let member = isolated.member;
    let others: BTreeSet<IpAddr> = member.aliases().collect();
    let mut pairs = Vec::from_iter(member.addresses.iter().map(|own| (*own, *own)));
    for own in member.addresses.difference(&others) {
        for other in &others {
            pairs.extend([(*own, *other), (*other, *own)]);
        }
    }
    for (from, to) in pairs {
        let element = match (from, to) {
            (IpAddr::V4(from), IpAddr::V4(to)) => Element::Ipv4Pair(from, to),
            (IpAddr::V6(from), IpAddr::V6(to)) => Element::Ipv6Pair(from, to),
            _ => continue,
        };
        placed.packets(IpVersion::of(from).name(ITSELF), element);
    }
}

/// Returns the rules of the chain `evaluate`, which dispatch on the kind of packet.
fn evaluate() -> Vec<Rule> {
    let mut rules = hairpin::dispatch_rules();
    rules.extend(icmp::dispatch_rules());
    rules.extend(midstream::dispatch_rules());
    rules.push(Rule::new("reply").ct_reply().goto(&End::Server.chain()));
    rules.push(Rule::new("to the server").goto(&End::Client.chain()));
    rules
}

/// Returns the keys of the `inet` table's ingress maps for policies.
pub(crate) fn isolated_addresses(table: &Table) -> impl Iterator<Item = IpAddr> {
    keys(table, Direction::Ingress.as_str().to_owned())
}

/// Returns the keys of its ingress maps for private networks.
pub(crate) fn private_addresses(table: &Table) -> impl Iterator<Item = IpAddr> {
    keys(table, networks::map(Direction::Ingress))
}

fn keys(table: &Table, map: String) -> impl Iterator<Item = IpAddr> {
    let names = PacketKind::ALL.into_iter().map(move |kind| kind.name(&map));
    let maps = names.filter_map(|name| table.sets.get(&name));
    let elements = maps.flat_map(|map| map.elements.iter());
    elements.filter_map(|element| {
        let Element::Chain(address, _) = element else {
            return None;
        };
        Some(address)
    })
}

/// Returns the `output` chain's rules for packets that IPVS forwards. Replies need no rules there,
/// because IPVS sends them through the `forward` hook.
fn ipvs_rules() -> Vec<Rule> {
    vec![
        Rule::new("from this host").fib_saddr_local().accept(),
        Rule::new("forwarded by IPVS")
            .with(is_from_client)
            .jump(&End::Client.chain()),
    ]
}

/// Matches the packets that the client of a connection sends, but no ICMP errors about it.
fn is_from_client(rule: RuleBuilder) -> RuleBuilder {
    rule.ct_state(state::NEW | state::ESTABLISHED).ct_original()
}
