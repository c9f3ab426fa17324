//! Reads the interfaces and routes that Weft did not create.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use netlink_packet_route::address::AddressScope;
use netlink_packet_route::link::{InfoKind, LinkAttribute, LinkFlags, LinkInfo, LinkMessage};
use netlink_packet_route::route::{RouteHeader, RouteMessage, RouteProtocol, RouteType};

use crate::MacAddr;
use crate::error::Error;
use crate::io::netlink::{Kernel, all};
use crate::io::routes::{destination, dump_matching, interface, next_hops};
use crate::link::io::observe::{address_of, controller_of, is_in_vrf, kind_of, mac_of, name_of};
use crate::names::GROUP;
use crate::subnets::SubnetRoutes;
use crate::subnets::routing::Route;
use crate::vip::io::vip_mark;

/// How runtimes and hypervisors name the veths of their guests. Any other veth may lead to a LAN,
/// as `eth0` does on a host that is itself a container.
const GUEST_VETHS: [&str; 5] = ["veth", "vnet", "tap", "vb-", "fwpr"];

/// An interface on which the host has an address.
#[derive(PartialEq, Eq)]
pub(super) struct Interface {
    index: u32,
    flags: LinkFlags,
    addresses: BTreeSet<IpNet>,
    /// Its MAC address, if it is a bridge.
    pub(super) bridge_mac: Option<MacAddr>,
}

pub(super) async fn interfaces(kernel: &Kernel) -> Result<BTreeMap<String, Interface>, Error> {
    let mut addresses = BTreeMap::<u32, BTreeSet<IpNet>>::new();
    let dump = || kernel.handle.address().dump().execute();
    for message in all("addresses", "list", dump).await? {
        if message.header.scope == AddressScope::Universe && vip_mark(&message).is_none() {
            addresses
                .entry(message.header.index)
                .or_default()
                .extend(address_of(&message));
        }
    }
    let mut found = BTreeMap::new();
    for (index, addresses) in addresses {
        let Some((name, link)) = foreign_link(kernel, index).await? else {
            continue;
        };
        let is_bridge = link.attributes.iter().any(|attribute| match attribute {
            LinkAttribute::LinkInfo(infos) => infos.contains(&LinkInfo::Kind(InfoKind::Bridge)),
            _ => false,
        });
        let bridge_mac = mac_of(&link).filter(|_| is_bridge);
        found.insert(
            name,
            Interface {
                index,
                flags: link.header.flags,
                addresses,
                bridge_mac,
            },
        );
    }
    Ok(found)
}

/// Returns the networks of each bridge among `interfaces` that holds no NIC.
pub(super) async fn guests(
    kernel: &Kernel,
    interfaces: &BTreeMap<String, Interface>,
) -> Result<BTreeMap<String, BTreeSet<IpNet>>, Error> {
    let links = kernel.links().await?;
    let with_nic: BTreeSet<u32> = links
        .iter()
        .filter(|link| is_nic(link))
        .filter_map(controller_of)
        .collect();
    let bridges = interfaces
        .iter()
        .filter(|(_, one)| one.bridge_mac.is_some() && !with_nic.contains(&one.index))
        .map(|(name, one)| (name.clone(), one.addresses.clone()));
    Ok(bridges.collect())
}

/// Returns the names of the VRF devices and of their ports.
pub(super) async fn vrfs(kernel: &Kernel) -> Result<BTreeSet<String>, Error> {
    let links = kernel.links().await?;
    let in_vrfs = links.iter().filter(|link| is_in_vrf(link));
    Ok(in_vrfs.filter_map(name_of).collect())
}

/// Whether a bridge port may lead to other machines.
fn is_nic(port: &LinkMessage) -> bool {
    let name = name_of(port).unwrap_or_default();
    match kind_of(port) {
        Some(InfoKind::Veth) => !GUEST_VETHS.iter().any(|prefix| name.starts_with(prefix)),
        // ZeroTier's TAP devices are no virtual machines.
        Some(InfoKind::Tun) => name.starts_with("zt"),
        Some(InfoKind::Dummy) => false,
        _ => true,
    }
}

/// Returns the routes that overlap a subnet.
pub(super) fn dump(subnets: &SubnetRoutes) -> Result<Vec<RouteMessage>, Error> {
    dump_matching(|route| subnets.is_affected_by(route.destination))
}

/// Returns the destinations that the main table discards.
pub(super) fn blackholes(messages: &[RouteMessage]) -> BTreeSet<IpNet> {
    let kinds = [
        RouteType::BlackHole,
        RouteType::Unreachable,
        RouteType::Prohibit,
    ];
    messages
        .iter()
        .filter(|route| route.header.table == RouteHeader::RT_TABLE_MAIN)
        .filter(|route| kinds.contains(&route.header.kind))
        .filter_map(destination)
        .collect()
}

/// Returns the unicast routes among `messages` that leave by an interface which is not Weft's.
/// Those of a VRF are left out, because no packet of the overlay takes them.
pub(super) async fn foreign_routes(
    kernel: &Kernel,
    messages: &[RouteMessage],
) -> Result<BTreeSet<Route>, Error> {
    let unicast = messages
        .iter()
        .filter(|message| message.header.kind == RouteType::Unicast);
    let default_hops: Vec<_> = unicast
        .clone()
        .filter(|message| message.header.destination_prefix_length == 0)
        .flat_map(next_hops)
        .collect();
    let mut links = BTreeMap::new();
    let mut routes = BTreeSet::new();
    for message in unicast {
        let Some(destination) = destination(message) else {
            continue;
        };
        let is_main = message.header.table == RouteHeader::RT_TABLE_MAIN;
        let is_dhcp_host_route = message.header.protocol == RouteProtocol::Dhcp
            && destination.prefix_len() == destination.max_prefix_len();
        for (index, gateway) in next_hops(message) {
            if let Entry::Vacant(entry) = links.entry(index) {
                entry.insert(foreign_link(kernel, index).await?);
            }
            let Some((name, link)) = &links[&index] else {
                continue;
            };
            if !is_main && is_in_vrf(link) {
                continue;
            }
            routes.insert(Route {
                destination,
                interface: name.clone(),
                is_on_link: is_main && gateway.is_none() && interface(message).is_some(),
                is_static: is_main && message.header.protocol != RouteProtocol::Kernel,
                repeats_default: is_dhcp_host_route
                    && gateway.is_some()
                    && default_hops.contains(&(index, gateway)),
                has_carrier: link.header.flags.contains(LinkFlags::LowerUp),
            });
        }
    }
    Ok(routes)
}

/// Returns an interface with its name, unless it is gone or is one of Weft's.
async fn foreign_link(kernel: &Kernel, index: u32) -> Result<Option<(String, LinkMessage)>, Error> {
    let link = kernel
        .link_at(index)
        .await?
        .filter(|link| !link.attributes.contains(&LinkAttribute::Group(GROUP)));
    Ok(link.and_then(|link| Some((name_of(&link)?, link))))
}
