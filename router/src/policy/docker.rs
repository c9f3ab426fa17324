//! What policies need of Docker's gateway bridge and of its resolver.
//!
//! Both could bypass policies: `docker_gwbridge` gives a container a second interface for external
//! traffic, and Docker may forward a container's DNS queries from the host. `members` are the
//! containers that have a permit, by host veth.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;
use weft_fastpath::{Member, SecondaryInterfaces};
use weft_policy::{Connection, Direction, Policies, Protocol};

use super::{LocalContainer, Workloads, others};

const DNS_PORT: u16 = 53;

/// Returns the addresses that may use Docker's gateway bridge, by the host veth of their container.
pub(super) fn gateway_permits(
    members: &BTreeMap<String, Member>,
    others: &SecondaryInterfaces,
) -> BTreeMap<String, BTreeSet<IpAddr>> {
    let on_bridge = members
        .iter()
        .filter(|(host_veth, _)| others.gateway_port(host_veth).is_some());
    on_bridge
        .map(|(host_veth, member)| (host_veth.clone(), member.addresses.clone()))
        .collect()
}

/// Returns the addresses from which `docker-proxy` connects: those of the host on the bridges of
/// its Docker containers.
pub(super) fn proxies(workloads: &Workloads<'_>) -> BTreeSet<IpAddr> {
    let found = workloads.others;
    let of_docker = workloads.here.iter().filter(|one| one.is_docker);
    let aliases = of_docker.flat_map(|one| others::addresses(found, one.host_veth.clone()));
    let subnets = aliases.flat_map(|alias| {
        let all = found.host_addresses.iter();
        all.filter(move |net| net.contains(&alias))
            .max_by_key(|net| net.prefix_len())
    });
    let gateway = &found.gateway_bridge.subnets;
    subnets.chain(gateway).map(IpNet::addr).collect()
}

/// Returns the ids of the Docker containers that may not query every resolver. Any restriction
/// counts, because the router does not know to which resolvers Docker forwards.
pub(super) fn restricted_dns(
    here: &[LocalContainer<'_>],
    policies: &Policies,
    members: &BTreeMap<String, Member>,
) -> BTreeSet<String> {
    let is_unrestricted = |one: &LocalContainer<'_>| {
        let member = one
            .host_veth
            .as_ref()
            .and_then(|host_veth| members.get(host_veth));
        member
            .zip(one.addresses.first())
            .is_some_and(|(member, own)| may_query_all(policies, member, *own))
    };
    here.iter()
        .filter(|one| one.is_docker && !is_unrestricted(one))
        .map(|one| one.id.to_owned())
        .collect()
}

/// Whether a container's egress policies allow DNS to any address. 127.0.0.1 stands in for all of
/// them, provided that no `ipBlock` has an `except`.
fn may_query_all(policies: &Policies, member: &Member, client: IpAddr) -> bool {
    let about = policies.about(&member.endpoints, Direction::Egress);
    let rules = about
        .iter()
        .flat_map(|(_, policy)| policy.rules(Direction::Egress).unwrap_or_default());
    let mut blocks = rules
        .flat_map(|rule| &rule.peers)
        .flat_map(|peers| &peers.blocks);
    let query = Connection {
        client,
        server: Ipv4Addr::LOCALHOST.into(),
        port: Some((Protocol::Udp, DNS_PORT)),
    };
    query.evaluate(policies).is_ok() && blocks.all(|block| block.except.is_empty())
}
