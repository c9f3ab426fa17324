//! Extends policies to the containers' non-Weft interfaces, and reports the interfaces where that
//! is not possible.
//!
//! A container is *isolated* if a policy selects it.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

use weft_fastpath::{Enforcement, Member, SecondaryInterface, SecondaryInterfaces};

use super::admitted::Admitted;
use crate::containers::snapshot::LocalContainer;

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
    pub(super) fn new(container: &LocalContainer, kind: GapKind) -> Self {
        Self {
            container: container.attachment.name(),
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

/// Adds a container's ports and addresses on non-Weft bridges to its `member`. A `disputed`
/// address, which two ports claim, is given to neither, so that one container's policies never
/// apply to another.
pub(super) fn add_ports(
    member: &mut Member,
    container: &LocalContainer,
    disputed: &BTreeSet<IpAddr>,
) {
    for mut port in container.other_ports().cloned() {
        port.addresses.retain(|one| !disputed.contains(one));
        member.addresses.extend(&port.addresses);
        member.other_ports.push(port);
    }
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
        .filter_map(SecondaryInterface::bridge_port);
    ports.flat_map(|port| &port.addresses).copied()
}

/// Lists the interfaces of these containers on which policies are not enforced.
pub(super) fn gaps<'a>(
    here: impl Iterator<Item = &'a Admitted>,
    enforcement: &Enforcement,
    others: &SecondaryInterfaces,
) -> Vec<Gap> {
    let mut gaps = Vec::new();
    for one in here {
        let container = &one.container;
        let mut add = |kind| {
            if enforcement.isolates(&one.host_veth) {
                gaps.push(Gap::new(container, kind));
            }
        };
        for interface in &container.interfaces {
            let interface = match interface {
                SecondaryInterface::Unenforced(interface) => interface.clone(),
                SecondaryInterface::Weft(end) if !enforcement.isolates(end) => {
                    format!("its link to {end} (no policy selects its names and labels)")
                }
                SecondaryInterface::Weft(_) | SecondaryInterface::Bridged(_) => continue,
            };
            add(GapKind::Interface(interface));
        }
        if others.gateway_bridge.is_shared && container.gateway_port().is_some() {
            add(GapKind::SharedGateway);
        }
    }
    gaps
}
