//! The desired links and firewall of this host: a *skeleton*, and the entries of each container.
//!
//! The control plane sends the skeleton when it changes, and otherwise only the containers that
//! have come, gone or changed. The reconciler merges both into one [`DesiredHost`].

use std::collections::{BTreeMap, BTreeSet};
use std::mem::swap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use weft_api::{Code, Host, Installation, Problem};
use weft_fastpath::nat::{NatTarget, PublishedPort};
use weft_fastpath::{ContainerPort, Desired, Enforcement, HostRules, MacAddr, PortId, SpoofCheck};

/// The desired links and firewall of this host. Without containers, it is the skeleton.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DesiredHost {
    /// The host, for remedies.
    pub host: Host,
    /// Bridge, sleeve port, container ports and addresses.
    pub links: Desired,
    /// The MTU of a new container. `links` has a larger one while an older container needs it.
    pub container_mtu: u32,
    /// The IPv4 addresses at which containers reach the host itself.
    pub own_addresses: BTreeSet<Ipv4Addr>,
    /// The containers whose entries are in `links` and `rules`.
    pub containers: BTreeMap<PortId, Arc<DesiredContainer>>,
    /// The host firewall rules for containers: forwarding, NAT and anti-spoofing.
    pub rules: HostRules,
    /// The rules that enforce network policies.
    pub enforcement: Arc<Enforcement>,
    /// The hash of the applied policies that these rules enforce; `None` while they are not known.
    pub policy_hash: Option<u64>,
}

/// What the kernel must have for one link of a local container, apart from its policies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DesiredContainer {
    /// The container's name, for messages.
    pub name: String,
    /// The name of its host veth.
    pub host_veth: String,
    /// Its bridge port. While that is down, its addresses belong to another container.
    pub port: ContainerPort,
    /// Its MAC address.
    pub mac: MacAddr,
    /// Its IPv4 and IPv6 addresses.
    pub addresses: BTreeSet<IpAddr>,
    /// Whether it may send only from those addresses.
    pub has_spoof_check: bool,
    /// Whether a CNI runtime attaches it, so that other plugins may follow.
    pub is_chained: bool,
    /// The ports that it publishes on the host.
    pub published: Vec<PublishedPort>,
    /// Its port on Docker's gateway bridge, with the addresses that it may use there.
    pub gateway: Option<(String, SpoofCheck)>,
}

impl DesiredContainer {
    /// Whether both have the same entries in the firewall.
    pub(super) fn has_same_rules(&self, other: &Self) -> bool {
        let port = ContainerPort {
            up: self.port.up,
            ..other.port
        };
        let name = other.name.clone();
        let renamed = Self {
            name,
            port,
            ..self.clone()
        };
        renamed == *other
    }
}

/// The entries of a [`DesiredHost`] that belong to one container each.
#[derive(Default)]
pub(super) struct ContainerEntries {
    containers: BTreeMap<PortId, Arc<DesiredContainer>>,
    ports: BTreeMap<PortId, ContainerPort>,
    rules: HostRules,
}

impl DesiredHost {
    /// Adds containers to a skeleton.
    #[must_use]
    pub fn with_containers(
        mut self,
        all: impl IntoIterator<Item = (PortId, Arc<DesiredContainer>)>,
    ) -> Self {
        for (id, container) in all {
            self.insert(id, container);
        }
        self.index_addresses();
        self
    }

    /// Adds the entries of a new container. [`Self::index_addresses`] must follow.
    pub(super) fn insert(&mut self, id: PortId, container: Arc<DesiredContainer>) {
        let rules = &mut self.rules;
        let host_veth = || container.host_veth.clone();
        let addresses = || container.addresses.clone();
        if container.has_spoof_check {
            let check = SpoofCheck {
                mac: container.mac,
                addresses: addresses(),
            };
            rules.spoof_checks.insert(host_veth(), check);
        } else {
            rules.unchecked.insert(host_veth(), container.mac);
        }
        if container.is_chained {
            rules.chained.insert(host_veth());
        }
        if container.port.up {
            let target = NatTarget {
                addresses: addresses(),
                ports: container.published.clone(),
            };
            rules.nat.containers.insert(host_veth(), target);
        }
        if let Some(gateway) = &container.gateway {
            add_gateway_check(rules, gateway);
        }
        self.links.ports.insert(id.clone(), container.port);
        self.containers.insert(id, container);
    }

    /// Removes the entries of a container, and returns it. [`Self::index_addresses`] must follow.
    pub(super) fn remove(&mut self, id: &PortId) -> Option<Arc<DesiredContainer>> {
        let container = self.containers.remove(id)?;
        self.links.ports.remove(id);
        let rules = &mut self.rules;
        rules.spoof_checks.remove(&container.host_veth);
        rules.unchecked.remove(&container.host_veth);
        rules.chained.remove(&container.host_veth);
        rules.nat.containers.remove(&container.host_veth);
        if let Some((port, _)) = &container.gateway {
            rules.gateway_checks.remove(port);
            let all = self.containers.values().flat_map(|one| &one.gateway);
            for sibling in all.filter(|(other, _)| other == port) {
                add_gateway_check(rules, sibling);
            }
        }
        Some(container)
    }

    /// Exchanges the containers and their entries. [`Self::index_addresses`] must follow.
    pub(super) fn swap_containers(&mut self, other: &mut ContainerEntries) {
        swap(&mut self.containers, &mut other.containers);
        swap(&mut self.links.ports, &mut other.ports);
        let (rules, other) = (&mut self.rules, &mut other.rules);
        swap(&mut rules.spoof_checks, &mut other.spoof_checks);
        swap(&mut rules.unchecked, &mut other.unchecked);
        swap(&mut rules.chained, &mut other.chained);
        swap(&mut rules.nat.containers, &mut other.nat.containers);
        swap(&mut rules.gateway_checks, &mut other.gateway_checks);
    }

    /// Derives the entries that go by address. Several containers may have the same one, so these
    /// are not edited in place.
    pub(super) fn index_addresses(&mut self) {
        let connected = self.containers.values().filter(|one| one.port.up);
        // Only a spoof check ties a container's addresses to its MAC address.
        let pinned = connected.clone().filter(|one| one.has_spoof_check);
        let pinned = pinned.flat_map(|one| one.addresses.iter().map(|own| (*own, one.mac)));
        self.links.neighbours = pinned.collect();

        let rules = &mut self.rules;
        let ipv4 = self.links.neighbours.keys().filter_map(|own| match own {
            IpAddr::V4(own) => Some(own),
            IpAddr::V6(_) => None,
        });
        rules.local_addresses = ipv4.chain(&self.own_addresses).copied().collect();
        for masquerade in rules.masquerade.iter_mut().chain(&mut rules.masquerade6) {
            let all = connected.clone().flat_map(|one| &one.addresses);
            let in_range = all.filter(|own| masquerade.range.contains(*own));
            masquerade.here = in_range.copied().collect();
        }
        self.links.routes_loopback = rules.nat.uses_loopback();
    }

    /// Names the containers whose `actual` MTU differs from the desired one, in one error per pair
    /// of values.
    pub(super) fn mtu_problems(&self, actual: &BTreeMap<PortId, u32>) -> Vec<Problem> {
        let mut stale = BTreeMap::<_, Vec<&str>>::new();
        for (id, port) in &self.links.ports {
            let wanted = port.mtu.min(self.container_mtu);
            if let Some(found) = actual.get(id).filter(|found| **found != wanted) {
                stale
                    .entry((&id.ifname, found, wanted))
                    .or_default()
                    .push(self.containers.get(id).map_or(&id.id, |one| &one.name));
            }
        }
        let remedy = match self.host.installation {
            Installation::DaemonSet { .. } => "recreate these pods",
            Installation::Service | Installation::Manual { .. } => {
                "restart a Docker container, or repeat `weft attach` for a namespace"
            }
        };
        let mut problems = Vec::new();
        for ((ifname, found, wanted), mut names) in stale {
            names.sort_unstable();
            let names = names.join(", ");
            let text = format!(
                "MTU {found} instead of {wanted} on {ifname} of {names}: large packets are lost"
            );
            problems.push(Problem::error(Code::ContainerMtu, names, text, remedy));
        }
        problems
    }

    /// Whether another skeleton has a different bridge, bridge addresses or bridge settings.
    pub(super) fn needs_other_bridge(&self, other: &Self) -> bool {
        // VIPs need the containers' non-Weft interfaces, which are discovered with the links.
        self.links != other.links
            || self.rules.vips.has_ingress_or_egress() != other.rules.vips.has_ingress_or_egress()
    }
}

/// A container with several networks has one port on the gateway bridge, for the addresses of all
/// its links.
fn add_gateway_check(rules: &mut HostRules, (port, check): &(String, SpoofCheck)) {
    let known = rules.gateway_checks.entry(port.clone());
    known
        .and_modify(|known| known.addresses.extend(&check.addresses))
        .or_insert_with(|| check.clone());
}
