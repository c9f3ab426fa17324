//! Lists the addresses at which other hosts may reach this one.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use netlink_packet_route::address::AddressScope;
use netlink_packet_route::link::{LinkAttribute, LinkFlags, LinkLayerType, LinkMessage};

use super::Prerequisites;
use crate::error::Error;
use crate::host::UnderlayAddress;
use crate::io::netlink::all;
use crate::io::routes::device_towards;
use crate::link::io::observe::{address_of, is_in_vrf, mtu_of, name_of};
use crate::names::GROUP;
use crate::vip::io::vip_mark;

/// The names that only container runtimes, kube-proxy and other container networks give to
/// interfaces, without their trailing digits.
const INTERNAL: [&str; 26] = [
    "cilium_host",
    "cilium_net",
    "cilium_wg",
    "cni",
    "cni-podman",
    "docker",
    "docker_gwbridge",
    "flannel",
    "flannel.",
    "flannel.ipip",
    "flannel-v6.",
    "flannel-wg",
    "flannel-wg-v",
    "kube-bridge",
    "kube-dummy-if",
    "kube-ipvs",
    "lxcbr",
    "lxdbr",
    "lxdfan",
    "nodelocaldns",
    "podman",
    "tunl",
    "virbr",
    "vxlan.calico",
    "vxlan-v6.calico",
    "weave",
];
/// Addresses that only a default route covers: the dummy addresses of RFC 7600 and RFC 9780.
const ANYWHERE: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(192, 0, 0, 8)),
    IpAddr::V6(Ipv6Addr::new(0x100, 0, 0, 1, 0, 0, 0, 1)),
];
/// The names of VPNs whose interfaces look like Ethernet.
const ETHERNET_TUNNELS: [&str; 2] = ["tap", "zt"];
/// A link with at most this MTU may be a tunnel. It is WireGuard's, in bytes. The NICs of most
/// clouds have more: 1442 on OpenStack, 1460 at Google.
const TUNNEL_MTU: u32 = 1420;

impl Prerequisites {
    /// Returns one address in each network of each working interface: NICs before tunnels, and IPv4
    /// before IPv6.
    ///
    /// # Errors
    /// Fails if a netlink request fails or times out.
    pub async fn underlay(&mut self) -> Result<Vec<UnderlayAddress>, Error> {
        let mut by_link: BTreeMap<u32, Vec<IpNet>> = BTreeMap::new();
        let request = || self.kernel.handle.address().dump().execute();
        for message in all("addresses", "list", request).await? {
            if message.header.scope == AddressScope::Universe && vip_mark(&message).is_none() {
                by_link
                    .entry(message.header.index)
                    .or_default()
                    .extend(address_of(&message));
            }
        }

        let mut outward = Vec::new();
        for address in ANYWHERE {
            outward.extend(device_towards(&self.kernel, address).await?);
        }

        let mut skipped = BTreeMap::new();
        let mut found: Vec<UnderlayAddress> = Vec::new();
        for (index, mut addresses) in by_link {
            let Some(link) = self.kernel.link_at(index).await?.filter(is_foreign) else {
                continue;
            };
            let interface = name_of(&link).unwrap_or_default();
            if let Some(reason) = reason_to_skip(&link, outward.contains(&interface)) {
                if self.skipped.get(&interface) != Some(&reason) {
                    tracing::info!(interface, reason, "interface skipped for paths to peers");
                }
                skipped.insert(interface, reason);
                continue;
            }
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
                        has_small_mtu: mtu_of(&link).is_some_and(|mtu| mtu <= TUNNEL_MTU),
                    });
                }
            }
        }
        self.skipped = skipped;
        found.sort_by_key(|one| {
            (
                one.is_tunnel,
                one.has_small_mtu,
                one.address.addr().is_ipv6(),
            )
        });
        Ok(found)
    }
}

/// Whether a link is neither loopback nor one of Weft's.
pub(super) fn is_foreign(link: &LinkMessage) -> bool {
    let is_ours = link.attributes.contains(&LinkAttribute::Group(GROUP));
    !is_ours && !link.header.flags.contains(LinkFlags::Loopback)
}

/// Returns why peers cannot reach this host by a link.
fn reason_to_skip(link: &LinkMessage, has_default_route: bool) -> Option<&'static str> {
    if !has_default_route && name_of(link).is_some_and(|name| is_internal(&name)) {
        Some("it belongs to another container network")
    } else if is_in_vrf(link) {
        Some("it is in a VRF")
    } else if !link.header.flags.contains(LinkFlags::LowerUp) {
        Some("it has no carrier")
    } else {
        None
    }
}

pub(super) fn is_internal(name: &str) -> bool {
    // Docker names a bridge after the ID of its network.
    if let Some(id) = name.strip_prefix("br-") {
        return id.len() == 12 && id.bytes().all(|digit| digit.is_ascii_hexdigit());
    }
    INTERNAL.contains(&name.trim_end_matches(|digit: char| digit.is_ascii_digit()))
}

/// Guesses from its type and name whether a link is a tunnel.
fn is_tunnel(link: &LinkMessage) -> bool {
    let is_physical = matches!(
        link.header.link_layer_type,
        LinkLayerType::Ether | LinkLayerType::Infiniband | LinkLayerType::Ppp
    );
    !is_physical || is_named(link, &ETHERNET_TUNNELS)
}

fn is_named(link: &LinkMessage, prefixes: &[&str]) -> bool {
    name_of(link).is_some_and(|name| prefixes.iter().any(|prefix| name.starts_with(prefix)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_names_that_a_runtime_makes_are_internal() {
        for name in "docker0 br-0123456789ab virbr12 flannel.1 flannel-wg-v6 kube-ipvs0".split(' ')
        {
            assert!(is_internal(name), "{name}");
        }
        for name in "br0 br-lan br-100 br-management01 docker-lan lxc-uplink kube-mgmt".split(' ') {
            assert!(!is_internal(name), "{name}");
        }
    }
}
