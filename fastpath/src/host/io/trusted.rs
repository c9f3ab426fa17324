//! Finds the interfaces on which VXLAN may travel in a cluster with a secret.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use netlink_packet_route::address::AddressScope;
use netlink_packet_route::link::{InfoKind, LinkAttribute, LinkFlags};

use super::Prerequisites;
use super::underlay::is_internal;
use crate::error::Error;
use crate::io::netlink::all;
use crate::link::io::observe::{address_of, kind_of, name_of};
use crate::names::GROUP;

/// An address of this host in a trusted subnet.
struct TrustedAddress {
    net: IpNet,
    interface: String,
    /// Whether it is on `lo` or on a dummy interface, so that its packets use other interfaces.
    is_loopback: bool,
}

impl Prerequisites {
    /// Returns the names of the interfaces that have an address in one of the trusted `subnets`.
    /// Returns `None` if no interface can be ruled out: without such subnets, or if the host's
    /// address in them is on a loopback interface, as with BGP to the host.
    ///
    /// # Errors
    /// Fails if a netlink request fails or times out.
    pub async fn trusted_interfaces(
        &self,
        subnets: &[IpNet],
    ) -> Result<Option<BTreeSet<String>>, Error> {
        if subnets.is_empty() {
            return Ok(None);
        }
        // One link may have thousands of addresses, as `kube-ipvs0` does.
        let mut by_link = BTreeMap::<u32, Vec<(IpNet, AddressScope)>>::new();
        let request = || self.kernel.handle.address().dump().execute();
        for message in all("addresses", "list", request).await? {
            let is_trusted = |net: &IpNet| subnets.iter().any(|one| one.contains(&net.addr()));
            if let Some(net) = address_of(&message).filter(is_trusted) {
                let addresses = by_link.entry(message.header.index).or_default();
                addresses.push((net, message.header.scope));
            }
        }

        let mut found = Vec::new();
        for (index, addresses) in by_link {
            let Some(link) = self.kernel.link_at(index).await? else {
                continue;
            };
            let interface = name_of(&link).unwrap_or_default();
            let is_loopback = link.header.flags.contains(LinkFlags::Loopback)
                || kind_of(&link) == Some(&InfoKind::Dummy);
            // The service addresses of kube-proxy and 127.0.0.1 are no peer's destination.
            if link.attributes.contains(&LinkAttribute::Group(GROUP))
                || is_loopback && is_internal(&interface)
            {
                continue;
            }
            let reachable = addresses
                .into_iter()
                .filter(|(_, scope)| !is_loopback || *scope != AddressScope::Host);
            found.extend(reachable.map(|(net, _)| TrustedAddress {
                net,
                interface: interface.clone(),
                is_loopback,
            }));
        }
        Ok(interfaces(found))
    }
}

fn interfaces(mut on_nics: Vec<TrustedAddress>) -> Option<BTreeSet<String>> {
    let on_loopback = Vec::from_iter(on_nics.extract_if(.., |one| one.is_loopback));
    // A loopback address in a NIC's network, such as a load balancer's VIP, belongs to that NIC.
    for TrustedAddress { net, .. } in on_loopback {
        on_nics.iter().find(|nic| nic.net.contains(&net.addr()))?;
    }
    Some(on_nics.into_iter().map(|nic| nic.interface).collect())
}
