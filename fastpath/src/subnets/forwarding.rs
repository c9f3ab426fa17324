//! Keeps a host from becoming a router because Weft needs IP forwarding.
//!
//! Weft never sets `net.ipv4.ip_forward`, which thus still says whether this host is meant to
//! route. While it is 0, Weft enables forwarding on single interfaces, after it has restricted
//! them:
//!
//! ```text
//! table inet weftforwarding-<bridge> {                           (the rules for IPv6 are left out)
//!   chain forward {
//!     oifgroup <ours> accept                                     see `vxlan::filter::inbound`
//!     iifgroup <ours> accept
//!     ct status dnat accept                                      only on a Kubernetes node
//!     meta mark <here> accept                                    between two subnets of this host
//!     iifname @opened-4 counter drop
//!   }
//!   chain output { icmp type redirect oifname @opened-4 drop }
//! }
//! ```
//!
//! When Docker or an administrator sets `ip_forward`, the restriction ends.

use weft_nftables::builder::{IpVersion, accept, is_dnat, is_message, is_reply, suppress};
use weft_nftables::field::{IIFNAME, OIFNAME};
use weft_nftables::protocol::{ICMP, ICMPV6};
use weft_nftables::{Family, Meta, Table, TableChange, TableId};
use weft_problem::DropReason;

use super::routing::HostRouting;
use super::rules::{bridged_frames, interfaces};
use super::{HERE, SubnetRoutes, mark};
use crate::drops::drop;
use crate::names::{BridgeName, table_name};
use crate::nat::rules::is_ours;
use crate::pipeline::{self, is_mark};

const WHAT: &str = "forwarding filter";
/// The IP protocols and ICMP types of redirects (RFC 792, RFC 4861).
const REDIRECTS: [(IpVersion, u8, u8); 2] =
    [(IpVersion::V4, ICMP, 5), (IpVersion::V6, ICMPV6, 137)];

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

pub(crate) fn table_id(bridge: &BridgeName) -> TableId {
    TableId {
        family: Family::Inet,
        name: table_name("forwarding", bridge),
        what: WHAT,
    }
}

/// Returns the changes that bring the table in the kernel (`found`) to the desired state.
pub(crate) fn plan(
    subnets: &SubnetRoutes,
    has_kube_proxy: bool,
    host: &HostRouting,
    bridge: &BridgeName,
    found: Option<&Table>,
) -> Vec<TableChange> {
    let wanted = (!host.opened.is_empty()).then(|| table(subnets, has_kube_proxy, host, bridge));
    let summary = format!("{} interfaces", host.opened.len());
    Table::plan(
        wanted.as_ref().map(|table| (table, summary.as_str())),
        found,
        WHAT,
    )
}

fn table(
    subnets: &SubnetRoutes,
    has_kube_proxy: bool,
    host: &HostRouting,
    bridge: &BridgeName,
) -> Table {
    let mut table = Table::default();
    let mut output = Vec::new();
    let mut forward = vec![
        accept("to the overlay", is_ours(Meta::GroupOut)),
        accept("from the overlay", is_ours(Meta::GroupIn)),
    ];
    for (name, is_bridged) in bridged_frames(host) {
        forward.push(accept("bridged", [is_bridged, OIFNAME.is(name)].concat()));
    }
    if has_kube_proxy {
        // A node port may lead to a pod on another node's host network.
        forward.push(accept("Kubernetes service", is_dnat()));
    }
    if !subnets.own.is_empty() {
        forward.push(accept(
            "between subnets of this host",
            is_mark(mark(bridge, HERE)),
        ));
        forward.push(accept("reply", is_reply()));
    }
    for (version, protocol, redirect) in REDIRECTS {
        let set = version.name("opened");
        forward.push(version.restrict(drop(DropReason::NotARouter, IIFNAME.within(&set))));
        // The kernel sends a redirect before the packet is filtered, and the sender would then
        // bypass this host.
        output.push(suppress(
            "ICMP redirect",
            [is_message(protocol, redirect), OIFNAME.within(&set)].concat(),
        ));
        table.sets.insert(set, interfaces(host.opened(version)));
    }
    table
        .chains
        .insert("forward".to_owned(), pipeline::NOT_A_ROUTER.with(forward));
    table
        .chains
        .insert("output".to_owned(), pipeline::NIC_REDIRECTS.with(output));
    table
}
