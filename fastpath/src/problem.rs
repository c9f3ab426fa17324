//! The problems of a host's kernel state, by component.

use std::collections::BTreeMap;

use weft_problem::{Code, Problem};

use crate::error::Error;

/// A component of the kernel state that Weft needs. When one fails, the others keep working.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Component {
    /// The bridge, its addresses, and all its ports except the VXLAN devices.
    Bridge,
    /// The deletion of container links that are no longer desired.
    Removal,
    /// The FDB and neighbour entries for remote endpoints.
    Fdb,
    /// The VXLAN device.
    Fastpath,
    /// The kernel's support for VXLAN devices.
    VxlanModule,
    /// Native routing.
    Native,
    /// The VXLAN source filter. It must be installed before a VXLAN device is created.
    SourceFilter,
    /// The nftables rules for local ports. They must be installed before a container with a spoof
    /// check is attached.
    PortRules,
    /// The rules that enforce network policies. They must be installed before an isolated container
    /// is attached.
    Policies,
    /// Masquerade between containers and external networks.
    Translation,
    /// The per-container limits that apply while the conntrack table is filling up.
    ConntrackLimits,
    /// The rules for published and reserved ports. They must be installed before a container that
    /// publishes a port is attached.
    HostPorts,
    /// The nftables rules for VIPs. They must be installed before this host claims a VIP.
    VipRules,
    /// The VIPs on the NICs, and the routes to their owners.
    VipAddresses,
    /// The nftables rules for routed subnets, and the forwarding filter.
    SubnetRules,
    /// The routes to the hosts that announce subnets.
    SubnetRoutes,
    /// The routes that keep packets for routed subnets in the overlay, even if the nftables rules
    /// are missing.
    SubnetGuard,
    /// The routes that keep packets for the container ranges off the default route.
    RangeGuard,
    /// The nftables rules that keep those packets off foreign routes.
    LeakFilter,
    /// The routes and routing rules that do the same.
    LeakRoutes,
    /// The nftables rules of the latch.
    Latch,
    /// Our tc filters.
    Filters,
    /// What those filters need of the kernel and of other programs.
    FilterSupport,
    /// The loading of the flow cache's programs.
    FlowCache,
    /// The routing rules and routes of other programs that compete with ours.
    OtherRoutingRules,
    /// The removal of nftables tables that another version of Weft has left.
    UnknownTables,
    /// Our rules in the FORWARD chains of iptables.
    OtherFirewalls,
    /// The chains of other programs that our packets must pass.
    OtherChains,
    /// Sysctls such as IP forwarding, and the capacity of the kernel's tables.
    Settings,
    /// The routes of the bridge, and foreign routes that conflict with them.
    Routes,
    /// Addresses that other programs have added to the bridge.
    OtherAddresses,
    /// The addresses and ports that the router listens on.
    Sockets,
    /// The MTU inside containers, which only an attach can change.
    InnerMtu,
}

impl Component {
    /// Returns the component's name, as shown in the log and in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Bridge | Self::Fdb | Self::OtherAddresses => "bridge",
            Self::Removal => "detach",
            Self::Fastpath | Self::VxlanModule => "fastpath",
            Self::HostPorts => "host-ports",
            Self::VipRules | Self::VipAddresses => "vips",
            Self::Native => "native",
            Self::Policies => "policies",
            Self::SourceFilter
            | Self::LeakFilter
            | Self::LeakRoutes
            | Self::Latch
            | Self::Filters
            | Self::FilterSupport
            | Self::PortRules
            | Self::ConntrackLimits
            | Self::Translation
            | Self::UnknownTables
            | Self::OtherFirewalls
            | Self::OtherChains => "firewall",
            Self::FlowCache => "flow-cache",
            Self::Settings => "settings",
            Self::Routes
            | Self::SubnetRules
            | Self::SubnetRoutes
            | Self::SubnetGuard
            | Self::RangeGuard
            | Self::OtherRoutingRules => "routes",
            Self::Sockets => "sockets",
            Self::InnerMtu => "mtu",
        }
    }

    /// Whether Weft manages this component itself. If so, a retry may fix a failure without the
    /// administrator's help.
    pub fn is_ours(self) -> bool {
        !matches!(
            self,
            Self::OtherFirewalls
                | Self::OtherChains
                | Self::Settings
                | Self::Routes
                | Self::OtherRoutingRules
                | Self::OtherAddresses
                | Self::Sockets
                | Self::VxlanModule
                | Self::InnerMtu
                | Self::FilterSupport
                | Self::FlowCache
        )
    }
}

impl From<Error> for Problem {
    fn from(error: Error) -> Self {
        Self::error(
            Code::KernelFailed,
            error.object(),
            error.to_string(),
            error.remedy(),
        )
    }
}

/// The problems of a host, by component.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Problems(BTreeMap<Component, Vec<Problem>>);

impl Problems {
    /// Replaces the problems of one component.
    pub fn set(
        &mut self,
        component: Component,
        problems: impl IntoIterator<Item = impl Into<Problem>>,
    ) {
        self.0
            .insert(component, problems.into_iter().map(Into::into).collect());
        self.0.retain(|_, problems| !problems.is_empty());
    }

    /// Returns the first problem of a component.
    pub fn of(&self, component: Component) -> Option<&Problem> {
        self.0.get(&component)?.first()
    }

    /// Returns all problems.
    pub fn iter(&self) -> impl Iterator<Item = (Component, &Problem)> {
        self.0
            .iter()
            .flat_map(|(component, problems)| problems.iter().map(|problem| (*component, problem)))
    }
}
