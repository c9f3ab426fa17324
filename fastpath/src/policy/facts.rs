//! What the rules must know about containers, and which rules that takes.
//!
//! A container has several [`Fact`]s, and each becomes set elements. Some also have [`Need`]s:
//! chains and sets that all containers of a kind share. The *skeleton* is built from the needs
//! alone, so a further container of a known kind changes no rule.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use weft_nftables::IpVersion;
use weft_policy::{Direction, Membership};

use super::networks::Reach;
use super::secondary::BridgePort;
use super::selectors::{Class, Selectors};

/// One thing that is true of one container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fact {
    /// It runs behind this host veth, and has a permit.
    Local(String, Member),
    /// It is a VIP's backend on another host. This host enforces its ingress policies on the
    /// connections that it forwards, because SNAT hides the client from the backend's host.
    Backend(Member),
    /// This host veth is on a private network.
    Private(String, PrivatePort),
    /// It runs on this host, and is on the shared network, while the cluster has a private one.
    Shared,
    /// This address, on any host, belongs to these `Policies::endpoints`, and to no others.
    Endpoints(IpAddr, Vec<u32>),
    /// This address, on any host, is on these networks.
    Networks(IpAddr, Arc<Membership>),
}

/// A container whose policies this host enforces.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// All addresses of the container, including its addresses on other bridges.
    pub addresses: BTreeSet<IpAddr>,
    /// The container's ports on other bridges of this host.
    pub other_ports: Vec<BridgePort>,
    /// The container's indices in `Policies::endpoints`, one per policy source (Kubernetes or
    /// `weft policy apply`).
    pub endpoints: Vec<u32>,
}

impl Member {
    /// Returns its addresses on other bridges.
    pub fn aliases(&self) -> impl Iterator<Item = IpAddr> {
        let ports = self.other_ports.iter();
        ports.flat_map(|port| &port.addresses).copied()
    }
}

/// A local container's port on a private network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PrivatePort {
    /// Its addresses, including the link-local one.
    pub addresses: BTreeSet<IpAddr>,
    /// Its networks.
    pub membership: Arc<Membership>,
}

/// A piece of the skeleton. It exists while at least one container needs it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Need {
    /// The chains of the policies that select a container.
    Policies(Class),
    /// The check that aliases of this version come from their own bridge.
    Aliases(IpVersion),
    /// The rules for an isolated container's port on this other bridge.
    Bridge(String),
    /// Those between the host and an isolated container's alias.
    IsolatedAlias,
    /// Those for egress to the host through another bridge.
    EgressByOtherBridge,
    /// The sets of this network.
    Network(String),
    /// The chains that keep a port to its networks.
    Reach(Reach),
    /// The rules that keep private networks' broadcasts from the shared one.
    Shared,
}

/// The needs of all containers.
pub(super) type Needs = BTreeSet<Need>;

impl Fact {
    /// Whether this fact assigns an IPv6 address to an endpoint. IPv6 group rules require one.
    pub fn has_ipv6_endpoint(&self) -> bool {
        matches!(self, Self::Endpoints(address, all) if address.is_ipv6() && !all.is_empty())
    }

    /// Returns the host veth that it is about.
    pub(super) fn port(&self) -> Option<&str> {
        match self {
            Self::Local(port, _) | Self::Private(port, _) => Some(port),
            Self::Backend(_) | Self::Shared | Self::Endpoints(..) | Self::Networks(..) => None,
        }
    }

    pub(super) fn needs(&self, selectors: &Selectors) -> Vec<Need> {
        match self {
            Self::Local(_, member) => local_needs(member, selectors.local(&member.endpoints)),
            Self::Backend(member) => {
                Vec::from_iter(selectors.backend(&member.endpoints).map(Need::Policies))
            }
            Self::Private(_, PrivatePort { membership, .. }) => {
                let networks = membership.networks.iter().cloned().map(Need::Network);
                networks
                    .chain(Reach::of(membership).map(Need::Reach))
                    .collect()
            }
            Self::Shared => vec![Need::Shared],
            Self::Endpoints(..) | Self::Networks(..) => Vec::new(),
        }
    }
}

fn local_needs(member: &Member, classes: Vec<Class>) -> Vec<Need> {
    let versions = member.aliases().map(IpVersion::of);
    let mut needs = Vec::from_iter(versions.map(Need::Aliases));
    if classes.is_empty() {
        return needs;
    }

    needs.extend(member.aliases().map(|_| Need::IsolatedAlias));
    let has_egress = classes.iter().any(|one| one.direction == Direction::Egress);
    for port in &member.other_ports {
        needs.push(Need::Bridge(port.bridge.clone()));
        needs.extend(has_egress.then_some(Need::EgressByOtherBridge));
    }
    needs.extend(classes.into_iter().map(Need::Policies));
    needs
}

/// Returns the classes of the isolated containers.
pub(super) fn classes(needs: &Needs) -> impl Iterator<Item = &Class> {
    needs.iter().filter_map(|need| {
        let Need::Policies(class) = need else {
            return None;
        };
        Some(class)
    })
}

/// Returns the other bridges on which isolated containers have ports.
pub(super) fn bridges(needs: &Needs) -> impl Iterator<Item = &str> {
    needs.iter().filter_map(|need| {
        let Need::Bridge(name) = need else {
            return None;
        };
        Some(name.as_str())
    })
}
