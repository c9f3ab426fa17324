//! Keeps a host from becoming a router because Weft needs IP forwarding.
//!
//! Weft never sets `net.ipv4.ip_forward`, which thus still says whether this host is meant to
//! route. While it is 0, Weft enables forwarding on single interfaces, after it has restricted
//! them.
//!
//! When Docker or an administrator sets `ip_forward`, the restriction ends.

use weft_nftables::{IpVersion, Rule, Set, Table, status};
use weft_problem::DropReason;

use super::routing::HostRouting;
use super::rules::is_bridged;
use super::{HERE, SubnetRoutes, mark};
use crate::names::{BridgeName, GROUP};
use crate::pipeline;
use crate::vip::egress::icmp_redirect;

/// The forwarding of one IP version on one interface.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Forwarding {
    pub(crate) interface: String,
    pub(crate) is_ipv6: bool,
}

impl Forwarding {
    /// Returns the sysctl. Unlike `forwarding`, that for IPv6 keeps the routes from router
    /// advertisements.
    pub(crate) fn path(&self) -> String {
        let (version, name) = if self.is_ipv6 {
            (6, "force_forwarding")
        } else {
            (4, "forwarding")
        };
        format!("net/ipv{version}/conf/{}/{name}", self.interface)
    }
}

impl HostRouting {
    pub(super) fn opened(&self, version: IpVersion) -> impl Iterator<Item = &str> {
        let opened = self
            .opened
            .iter()
            .filter(move |nic| nic.is_ipv6 == (version == IpVersion::V6));
        opened.map(|nic| nic.interface.as_str())
    }
}

/// Builds the part.
pub(crate) fn table(
    subnets: &SubnetRoutes,
    has_kube_proxy: bool,
    host: &HostRouting,
    bridge: &BridgeName,
) -> Table {
    let mut forward = vec![
        Rule::new("to the overlay").oifgroup(GROUP).accept(),
        Rule::new("from the overlay").iifgroup(GROUP).accept(),
    ];
    for (name, mac) in &host.bridges {
        forward.push(
            Rule::new("bridged")
                .with(is_bridged(name, *mac))
                .oifname(name)
                .accept(),
        );
    }
    if has_kube_proxy {
        // A node port may lead to a pod on another node's host network.
        forward.push(
            Rule::new("Kubernetes service")
                .ct_status(status::DNAT)
                .accept(),
        );
    }
    if !subnets.own.is_empty() {
        forward.extend([
            Rule::new("between subnets of this host")
                .mark(mark(bridge, HERE))
                .accept(),
            Rule::new("reply").ct_reply().accept(),
        ]);
    }

    let mut table = Table::default();
    let mut output = Vec::new();
    for ip in IpVersion::ALL {
        let opened = ip.name("opened");
        forward.push(
            Rule::new(DropReason::NotARouter)
                .nfproto(ip)
                .iifname_in(&opened)
                .counter()
                .drop(),
        );
        // The kernel sends a redirect before the packet is filtered, and the sender would then
        // bypass this host.
        output.push(icmp_redirect(ip).oifname_in(&opened).drop());
        table.add_set(opened, Set::interfaces(host.opened(ip)));
    }
    pipeline::NOT_A_ROUTER.add_to(&mut table, forward);
    pipeline::NIC_REDIRECTS.add_to(&mut table, output);
    table
}
