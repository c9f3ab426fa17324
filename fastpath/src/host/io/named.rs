//! Examines the interfaces that the settings name as the underlay.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use netlink_packet_route::address::AddressScope;
use netlink_packet_route::link::{InfoKind, LinkMessage};

use super::Inspector;
use super::underlay::{is_foreign, is_internal};
use crate::error::Error;
use crate::io::netlink::all;
use crate::io::routes::look_up;
use crate::link::io::observe::{address_of, is_in_vrf, kind_of, mtu_of, name_of};
use crate::uplink::Underlay;

/// An interface that may lead to other hosts.
struct Nic {
    name: String,
    link: LinkMessage,
    addresses: Vec<IpAddr>,
}

impl Inspector<'_> {
    /// Returns the largest container MTU, in bytes, that VXLAN can carry on `interface`, and on all
    /// interfaces with an address in `networks`. Returns `None` if there are none.
    ///
    /// # Errors
    /// Fails if a netlink request fails or times out.
    pub async fn container_mtu_on(
        &self,
        networks: &[IpNet],
        interface: Option<&str>,
    ) -> Result<Option<u32>, Error> {
        let mut mtus = Vec::new();
        for nic in self.nics().await? {
            // Packets for an address on a dummy interface use other interfaces.
            if is_in_vrf(&nic.link) || kind_of(&nic.link) == Some(&InfoKind::Dummy) {
                continue;
            }
            let is_named = |address: &IpAddr| {
                networks.iter().any(|network| network.contains(address))
                    || (address.is_ipv4() && interface == Some(nic.name.as_str()))
            };
            for address in nic.addresses.iter().copied().filter(is_named) {
                let overhead = Underlay::of(address).overhead().into();
                mtus.extend(mtu_of(&nic.link).map(|mtu| mtu.saturating_sub(overhead)));
            }
        }
        Ok(mtus.into_iter().min())
    }

    /// Returns the interface in a VRF by which a router would have to reach its `peers`, or listen
    /// on `listen`; `None` if it needs none.
    ///
    /// # Errors
    /// Fails if a netlink request fails or times out.
    pub async fn underlay_in_vrf(
        &self,
        listen: Option<IpAddr>,
        peers: &[IpAddr],
    ) -> Result<Option<String>, Error> {
        let mut outside = self.nics().await?;
        outside.retain(|nic| listen.is_none_or(|address| nic.addresses.contains(&address)));
        let Some(inside) = outside.extract_if(.., |nic| is_in_vrf(&nic.link)).last() else {
            return Ok(None);
        };
        let mut has_route = peers.is_empty();
        for peer in peers {
            has_route |= look_up(self.kernel, *peer).await?.is_some();
        }
        Ok((outside.is_empty() || !has_route).then_some(inside.name))
    }

    async fn nics(&self) -> Result<Vec<Nic>, Error> {
        let mut by_link: BTreeMap<u32, Vec<IpAddr>> = BTreeMap::new();
        let request = || self.kernel.handle.address().dump().execute();
        for message in all("addresses", "list", request).await? {
            if message.header.scope == AddressScope::Universe {
                let addresses = by_link.entry(message.header.index).or_default();
                addresses.extend(address_of(&message).map(|net| net.addr()));
            }
        }
        let mut nics = Vec::new();
        for (index, addresses) in by_link {
            if let Some(link) = self.kernel.link_at(index).await?.filter(is_foreign)
                && let Some(name) = name_of(&link).filter(|name| !is_internal(name))
            {
                nics.push(Nic {
                    name,
                    link,
                    addresses,
                });
            }
        }
        Ok(nics)
    }
}
