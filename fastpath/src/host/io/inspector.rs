//! Detects what the kernel lacks, and the MTU that containers can use.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use netlink_packet_route::link::LinkAttribute;
use netlink_packet_route::route::{RouteAttribute, RouteMessage, RouteMetric, RouteType};

use super::trial;
use crate::error::Error;
use crate::host::support::{KERNEL_OPTIONS, KernelOption, Support};
use crate::io::netlink::{Kernel, all};
use crate::io::routes;
use crate::link::Owner;
use crate::link::desired::Desired;
use crate::link::io::observe::{self, Seen, mtu_of};
use crate::names::{BridgeName, Mark, PortId, Role};
use crate::uplink::Underlay;

/// The standard Ethernet MTU in bytes, used when no route provides an MTU.
const ETHERNET_MTU: u32 = 1500;

/// Runs read-only queries about the capabilities of this host.
pub struct Inspector<'a> {
    pub(crate) bridge: &'a BridgeName,
    pub(crate) kernel: &'a Kernel,
}

impl Inspector<'_> {
    /// Detects the missing kernel options, and lists Weft interfaces that are not in `desired` as
    /// leftovers. If `desired` is `None`, all Weft interfaces are leftovers.
    ///
    /// # Errors
    /// Fails if a netlink request fails or times out.
    pub async fn support(&self, desired: Option<&Desired>) -> Result<Support, Error> {
        let wanted: BTreeSet<String> = desired
            .map(Desired::links)
            .into_iter()
            .flatten()
            .map(|(name, _)| name)
            .collect();
        Ok(Support {
            missing: self.missing_options().await?,
            leftovers: observe::links(self.kernel, self.bridge)
                .await?
                .actual
                .leftovers(self.bridge, &wanted),
        })
    }

    /// Tries each kernel option, and returns those that are missing.
    ///
    /// # Errors
    /// Fails without `CAP_NET_ADMIN`, or if a netlink request times out.
    pub async fn missing_options(&self) -> Result<Vec<KernelOption>, Error> {
        let mut missing = Vec::new();
        for option in KERNEL_OPTIONS {
            if !trial::passes(self.kernel, option.trial).await? {
                missing.push(option);
            }
        }
        Ok(missing)
    }

    /// Returns the MTU in bytes that each link has inside its container. The router can read this
    /// MTU by the ID of the namespace (nsid), but cannot correct it: that takes a socket in the
    /// namespace, which it has only during an attach.
    ///
    /// # Errors
    /// Fails if a netlink request fails or times out. Containers that have just exited are skipped.
    pub async fn inner_mtus(&self) -> Result<BTreeMap<PortId, u32>, Error> {
        let host = observe::interfaces(self.kernel).await?;
        let mut mtus = BTreeMap::new();
        for (name, link) in host.actual.links {
            if let Owner::Ours(Mark { bridge, role }) = link.owner
                && let Role::Container(port) = role
                && bridge == *self.bridge
                && let Some(seen) = host.seen.get(&name)
                && let Some(mtu) = self.inner_mtu(&port, seen).await?
            {
                mtus.insert(port, mtu);
            }
        }
        Ok(mtus)
    }

    /// Returns the MTU of the other end of a host veth; `None` if that is in no container.
    async fn inner_mtu(&self, port: &PortId, host_veth: &Seen) -> Result<Option<u32>, Error> {
        let (Some(index), Some(namespace)) = (host_veth.below, host_veth.namespace) else {
            return Ok(None);
        };
        let request = || {
            let mut request = self.kernel.handle.link().dump().match_ifindex(index);
            let attributes = &mut request.message_mut().attributes;
            attributes.push(LinkAttribute::IfNetNsId(namespace));
            request.execute()
        };
        let object = format!("container link {port}");
        match all(&object, "read the MTU of", request).await {
            // The link or its namespace has gone since the dump.
            Err(error) if error.is(&[libc::ENODEV, libc::EINVAL]) => Ok(None),
            found => Ok(found?.first().and_then(mtu_of)),
        }
    }

    /// Returns the largest container MTU, in bytes, that VXLAN can carry to all addresses in
    /// `towards` without fragmentation. If `towards` has no usable address, the calculation uses
    /// the MTU of the default route (IPv4 first, then IPv6), or 1500 if there is no default route.
    ///
    /// # Errors
    /// Fails if a netlink request times out. Addresses that are local or have no route are ignored.
    pub async fn container_mtu(&self, towards: &[IpAddr]) -> Result<u32, Error> {
        let inside = |mtu: u32, underlay: Underlay| mtu.saturating_sub(underlay.overhead().into());
        let mut smallest = None;
        for address in towards {
            if let Some(mtu) = self.path_mtu(*address).await? {
                let mtu = inside(mtu, Underlay::of(*address));
                smallest = Some(smallest.map_or(mtu, |least: u32| least.min(mtu)));
            }
        }
        if let Some(mtu) = smallest {
            return Ok(mtu);
        }
        let default = self.default_mtu().await?;
        let (mtu, underlay) = default.unwrap_or((ETHERNET_MTU, Underlay::V4));
        Ok(inside(mtu, underlay))
    }

    async fn path_mtu(&self, towards: IpAddr) -> Result<Option<u32>, Error> {
        match routes::look_up(self.kernel, towards).await? {
            // A local address is routed over loopback, whose MTU of 65,536 says nothing about the
            // network.
            Some(route) if route.header.kind != RouteType::Local => self.route_mtu(&route).await,
            Some(_) | None => Ok(None),
        }
    }

    async fn default_mtu(&self) -> Result<Option<(u32, Underlay)>, Error> {
        for (any, underlay) in [
            (IpAddr::from(Ipv4Addr::UNSPECIFIED), Underlay::V4),
            (IpAddr::from(Ipv6Addr::UNSPECIFIED), Underlay::V6),
        ] {
            let found = routes::overlapping(&[any.into()])?;
            for route in found.iter().filter(|route| routes::is_default(route)) {
                if let Some(mtu) = self.route_mtu(route).await? {
                    return Ok(Some((mtu, underlay)));
                }
            }
        }
        Ok(None)
    }

    /// Returns the smaller of the route's MTU metric and the MTU of its interface.
    async fn route_mtu(&self, route: &RouteMessage) -> Result<Option<u32>, Error> {
        let mut attributes = route.attributes.iter();
        let own = attributes.find_map(|attribute| match attribute {
            RouteAttribute::Metrics(metrics) => metrics.iter().find_map(|metric| match metric {
                RouteMetric::Mtu(mtu) if *mtu > 0 => Some(*mtu),
                _ => None,
            }),
            _ => None,
        });
        let Some(index) = routes::interface(route) else {
            return Ok(own);
        };
        let device = self.kernel.link_at(index).await?.as_ref().and_then(mtu_of);
        Ok(match (own, device) {
            (Some(own), Some(device)) => Some(own.min(device)),
            (own, device) => own.or(device),
        })
    }
}
