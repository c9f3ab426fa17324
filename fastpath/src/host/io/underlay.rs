//! Lists the addresses at which other hosts may reach this one.

use std::collections::BTreeMap;

use ipnet::IpNet;
use netlink_packet_route::address::AddressScope;
use netlink_packet_route::link::{LinkAttribute, LinkFlags, LinkLayerType, LinkMessage};

use super::inspector::Inspector;
use crate::error::Error;
use crate::host::UnderlayAddress;
use crate::io::netlink::all;
use crate::link::io::observe::{address_of, mtu_of, name_of};
use crate::names::GROUP;
use crate::vip::io::vip_mark;

/// How container runtimes, kube-proxy and other container networks name their interfaces.
const INTERNAL: [&str; 15] = [
    "docker",
    "br-",
    "cni",
    "podman",
    "virbr",
    "lxc",
    "lxd",
    "kube-",
    "nodelocaldns",
    "flannel",
    "cilium",
    "vxlan.calico",
    "vxlan-v6.calico",
    "tunl",
    "weave",
];
/// The names of VPNs whose interfaces look like Ethernet.
const ETHERNET_TUNNELS: [&str; 2] = ["tap", "zt"];
/// A link with at most this MTU counts as a tunnel. It is WireGuard's, in bytes. The NICs of clouds
/// have more: 1442 on OpenStack, 1460 at Google.
const TUNNEL_MTU: u32 = 1420;

impl Inspector<'_> {
    /// Returns one address in each network of each working interface: NICs before tunnels, and IPv4
    /// before IPv6.
    ///
    /// # Errors
    /// Fails if a netlink request fails or times out.
    pub async fn underlay(&self) -> Result<Vec<UnderlayAddress>, Error> {
        let mut by_link: BTreeMap<u32, Vec<IpNet>> = BTreeMap::new();
        let request = || self.kernel.handle.address().get().execute();
        for message in all("addresses", "list", request).await? {
            if message.header.scope == AddressScope::Universe && vip_mark(&message).is_none() {
                by_link
                    .entry(message.header.index)
                    .or_default()
                    .extend(address_of(&message));
            }
        }

        let mut found: Vec<UnderlayAddress> = Vec::new();
        for (index, mut addresses) in by_link {
            let Some(link) = self.kernel.link_at(index).await?.filter(leads_outside) else {
                continue;
            };
            // A further address in a network is often a VIP, which may move to another host.
            // Shorter prefixes go first, so that a /32 is skipped in favour of the address whose
            // network contains it.
            addresses.sort_by_key(IpNet::prefix_len);
            let first = found.len();
            for address in addresses {
                let mut of_this_link = found[first..].iter();
                if of_this_link.all(|known| !known.address.contains(&address)) {
                    found.push(UnderlayAddress {
                        address,
                        is_tunnel: is_tunnel(&link),
                    });
                }
            }
        }
        found.sort_by_key(|one| (one.is_tunnel, one.address.addr().is_ipv6()));
        Ok(found)
    }
}

/// Whether a link has a carrier, and is neither loopback nor part of a container network.
fn leads_outside(link: &LinkMessage) -> bool {
    let flags = link.header.flags;
    let is_ours = link.attributes.contains(&LinkAttribute::Group(GROUP));
    flags.contains(LinkFlags::LowerUp)
        && !flags.contains(LinkFlags::Loopback)
        && !is_ours
        && !is_named(link, &INTERNAL)
}

/// Guesses from its type, name and MTU whether a link is a tunnel.
fn is_tunnel(link: &LinkMessage) -> bool {
    let is_physical = matches!(
        link.header.link_layer_type,
        LinkLayerType::Ether | LinkLayerType::Infiniband | LinkLayerType::Ppp
    );
    !is_physical
        || is_named(link, &ETHERNET_TUNNELS)
        || mtu_of(link).is_some_and(|mtu| mtu <= TUNNEL_MTU)
}

fn is_named(link: &LinkMessage, prefixes: &[&str]) -> bool {
    name_of(link).is_some_and(|name| prefixes.iter().any(|prefix| name.starts_with(prefix)))
}
