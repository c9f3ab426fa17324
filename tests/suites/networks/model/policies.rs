//! The meaning of `NetworkPolicy`.

use crate::flows::{Address, Local};
use crate::network::Network;
use crate::scenario::{Block, Container, Namespace, Peer, Rule, Service};

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Direction {
    Ingress,
    Egress,
}

/// Whether a container may have a connection with `other`, on this port of the server. It always
/// reaches itself.
pub(super) fn allows(
    network: &Network,
    container: Container,
    direction: Direction,
    other: Address,
    port: u16,
) -> bool {
    // `docker-proxy` stands for any client, so it may be the one that a block excepts.
    let is_proxy =
        direction == Direction::Ingress && matches!(other, Address::Local(_, Local::DockerGateway));
    let admits = |&Rule(peer, only): &Rule| {
        only.is_none_or(|only| only == port)
            && !(is_proxy && matches!(peer, Peer::Outside(_)))
            && matches(network, peer, container.service.1, other)
    };
    other == Address::Container(container.id)
        || !is_isolated(network, container, direction)
        || rules(network, container, direction).flatten().any(admits)
}

pub(super) fn is_isolated(network: &Network, container: Container, direction: Direction) -> bool {
    rules(network, container, direction).next().is_some()
}

pub(super) fn is_closed(network: &Network, container: Container) -> bool {
    is_isolated(network, container, Direction::Egress)
        && rules(network, container, Direction::Egress).all(Vec::is_empty)
}

/// Returns the rules of each policy that isolates a container.
fn rules(
    network: &Network,
    container: Container,
    direction: Direction,
) -> impl Iterator<Item = &Vec<Rule>> {
    let Service(name, namespace) = container.service;
    let all = network.policies.iter();
    all.filter(move |policy| {
        policy.namespace == namespace && policy.selects.is_none_or(|only| only == name)
    })
    .filter_map(move |policy| match direction {
        Direction::Ingress => policy.ingress.as_ref(),
        Direction::Egress => policy.egress.as_ref(),
    })
}

fn matches(network: &Network, peer: Peer, own: Namespace, address: Address) -> bool {
    let service = if let Address::Container(id) = address {
        Some(network.container(id).service)
    } else {
        None
    };
    match peer {
        Peer::Any => true,
        Peer::Named(name) => service == Some(Service(name, own)),
        Peer::Namespace(namespace) => service.is_some_and(|service| service.1 == namespace),
        Peer::Inside(block) => contains(block, address),
        Peer::Outside(block) => !contains(block, address),
    }
}

fn contains(block: Block, address: Address) -> bool {
    match block {
        Block::Overlay => address.is_overlay(),
        Block::Lan(lan) => address.lan() == Some(lan),
        Block::Machine(lan) => address == Address::Machine(lan),
    }
}
