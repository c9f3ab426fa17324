//! What policies need of Docker's gateway bridge and of its resolver.
//!
//! Both could bypass policies: `docker_gwbridge` gives a container a second interface for external
//! traffic, and Docker may forward a container's DNS queries from the host.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;
use weft_fastpath::Member;
use weft_policy::{Connection, Direction, Policies, Protocol};

use super::Workloads;
use super::admitted::Admitted;
use crate::containers::snapshot::LocalContainer;

const DNS_PORT: u16 = 53;

/// Returns the addresses that may use Docker's gateway bridge, by the host veth of their container.
pub(super) fn gateway_permits<'a>(
    here: impl Iterator<Item = &'a Admitted>,
) -> BTreeMap<String, BTreeSet<IpAddr>> {
    let on_bridge = here.filter(|one| one.container.gateway_port().is_some());
    on_bridge
        .filter_map(|one| Some((one.host_veth.clone(), one.member()?.addresses.clone())))
        .collect()
}

/// Returns the addresses from which `docker-proxy` connects: those of the host on the bridges of
/// its Docker containers.
pub(super) fn proxies(workloads: &Workloads<'_>) -> BTreeSet<IpAddr> {
    let found = workloads.others;
    let here = workloads.here.iter();
    let of_docker = here.filter(|one| one.attachment.is_docker());
    let ports = of_docker.flat_map(|one| one.other_ports());
    let aliases = ports.flat_map(|port| &port.addresses).copied();
    let subnets = aliases.flat_map(|alias| {
        let all = found.host_addresses.iter();
        all.filter(move |net| net.contains(&alias))
            .max_by_key(|net| net.prefix_len())
    });
    let gateway = &found.gateway_bridge.subnets;
    subnets.chain(gateway).map(IpNet::addr).collect()
}

/// Whether this is a Docker container that may not query every resolver. Any restriction counts,
/// because the router does not know to which resolvers Docker forwards. `member` is its permit.
pub(super) fn restricts_dns(
    container: &LocalContainer,
    member: Option<&Member>,
    policies: &Policies,
) -> bool {
    let permitted = member.zip(container.addresses.first());
    container.attachment.is_docker()
        && !permitted.is_some_and(|(member, own)| may_query_all(policies, member, *own))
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
    // Another container may list the same address, and its policies do not count.
    let ends = [member.endpoints.clone(), Vec::new()];
    let verdict = query.evaluate_between(policies, &ends, Direction::Egress);
    verdict.is_ok() && blocks.all(|block| block.except.is_empty())
}
