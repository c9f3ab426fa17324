//! Extends policies to the containers' non-Weft interfaces, and reports the interfaces where that
//! is not possible.
//!
//! `members` are the local containers that have a permit, by their host veth on the Weft bridge. A
//! container is *isolated* if a policy selects it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use weft_fastpath::{Enforcement, Member, SecondaryInterface, SecondaryInterfaces};

use super::LocalContainer;

/// A path to or from an isolated container on which its policies are not enforced.
#[derive(Debug)]
pub(super) struct Gap {
    pub(super) container: String,
    /// The container's addresses on the Weft network.
    pub(super) addresses: BTreeSet<IpAddr>,
    pub(super) kind: GapKind,
}

/// Where policies are not enforced.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum GapKind {
    /// An interface. The text names it, and the reason.
    Interface(String),
    /// Docker's gateway bridge is open to new ports, because another program uses it too.
    SharedGateway,
}

impl Gap {
    pub(super) fn new(container: &LocalContainer<'_>, kind: GapKind) -> Self {
        Self {
            container: container.shown(),
            addresses: container.addresses.clone(),
            kind,
        }
    }

    /// Says what closes the gap.
    pub(super) fn advice(&self) -> String {
        match self.kind {
            GapKind::Interface(_) => {
                "remove that interface or filter it yourself; docs/network-policy.md says where \
                 policies are enforced"
                    .to_owned()
            }
            GapKind::SharedGateway => {
                "run Swarm, and the containers that `docker network inspect docker_gwbridge` lists \
                 outside Weft networks, on other hosts"
                    .to_owned()
            }
        }
    }
}

impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let place = match &self.kind {
            GapKind::Interface(interface) => interface,
            GapKind::SharedGateway => {
                "docker_gwbridge in the moment after each start (Swarm or another container shares \
                 that bridge)"
            }
        };
        write!(
            f,
            "policies are not enforced for {} on {}",
            self.container, place
        )
    }
}

/// Adds each container's ports and addresses on non-Weft bridges to `members`. An address that two
/// ports claim is given to neither, so that one container's policies never apply to another.
pub(super) fn add_ports(members: &mut BTreeMap<String, Member>, others: &SecondaryInterfaces) {
    let mut claims = BTreeMap::<IpAddr, BTreeSet<&str>>::new();
    for (host_veth, member) in members.iter_mut() {
        for interface in others.containers.get(host_veth).into_iter().flatten() {
            let SecondaryInterface::Bridged(port) = interface else {
                continue;
            };
            for address in &port.addresses {
                claims.entry(*address).or_default().insert(&port.host_veth);
            }
            member.other_ports.push(port.clone());
        }
    }
    for member in members.values_mut() {
        for port in &mut member.other_ports {
            port.addresses.retain(|address| claims[address].len() == 1);
            member.addresses.extend(&port.addresses);
        }
    }
}

/// Returns a container's host veths on non-Weft bridges.
pub(super) fn ports(others: &SecondaryInterfaces, host_veth: &str) -> impl Iterator<Item = String> {
    others
        .containers
        .get(host_veth)
        .into_iter()
        .flatten()
        .filter_map(|interface| match interface {
            SecondaryInterface::Bridged(port) => Some(port.host_veth.clone()),
            SecondaryInterface::Weft(_) | SecondaryInterface::Unenforced(_) => None,
        })
}

/// Returns a container's addresses on non-Weft bridges.
pub(super) fn addresses(
    others: &SecondaryInterfaces,
    host_veth: Option<String>,
) -> impl Iterator<Item = IpAddr> {
    let interfaces = host_veth.and_then(|host_veth| others.containers.get(&host_veth));
    let ports = interfaces
        .into_iter()
        .flatten()
        .filter_map(|interface| match interface {
            SecondaryInterface::Bridged(port) => Some(port),
            SecondaryInterface::Weft(_) | SecondaryInterface::Unenforced(_) => None,
        });
    ports.flat_map(|port| &port.addresses).copied()
}

/// Maps the addresses of `members` on non-Weft bridges to their Weft addresses, of the same IP
/// version if possible.
pub(super) fn aliases(
    here: &[LocalContainer<'_>],
    members: &BTreeMap<String, Member>,
) -> BTreeMap<IpAddr, IpAddr> {
    let mut aliases = BTreeMap::new();
    for container in here {
        let member = container
            .host_veth
            .as_ref()
            .and_then(|host_veth| members.get(host_veth));
        let ports = member.into_iter().flat_map(|member| &member.other_ports);
        for alias in ports.flat_map(|port| &port.addresses) {
            // `false` sorts first, so an address of the same version wins.
            let own = container
                .addresses
                .iter()
                .min_by_key(|own| own.is_ipv4() != alias.is_ipv4());
            aliases.extend(own.map(|own| (*alias, *own)));
        }
    }
    aliases
}

/// Lists the interfaces of these containers on which policies are not enforced.
pub(super) fn gaps(
    here: &[LocalContainer<'_>],
    enforcement: &Enforcement,
    others: &SecondaryInterfaces,
) -> Vec<Gap> {
    let mut gaps = Vec::new();
    for one in here {
        let Some(host_veth) = &one.host_veth else {
            continue;
        };
        if !enforcement.isolates(host_veth) {
            continue;
        }
        for interface in others.containers.get(host_veth).into_iter().flatten() {
            let interface = match interface {
                SecondaryInterface::Unenforced(interface) => interface.clone(),
                SecondaryInterface::Weft(end) if !enforcement.isolates(end) => {
                    format!("its link to {end} (no policy selects its names and labels)")
                }
                SecondaryInterface::Weft(_) | SecondaryInterface::Bridged(_) => continue,
            };
            gaps.push(Gap::new(one, GapKind::Interface(interface)));
        }
        if others.gateway_bridge.is_shared && others.gateway_port(host_veth).is_some() {
            gaps.push(Gap::new(one, GapKind::SharedGateway));
        }
    }
    gaps
}
