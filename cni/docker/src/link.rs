//! A container's interface on one Weft network, and the endpoint that Docker has for it.

use std::net::Ipv4Addr;

use ipnet::{IpNet, Ipv4Net};
use weft_api::{Attachment, DNS_ADDRESS, DOCKER_NETNS, DockerNetwork};
use weft_mac::MacAddr;

/// Where a container sends through its Weft interface, besides the range, and not to its default
/// gateway: multicast, broadcast and the router's DNS server.
pub(crate) const ON_LINK_ROUTES: [Ipv4Net; 3] = [
    Ipv4Net::new_assert(Ipv4Addr::new(224, 0, 0, 0), 4),
    Ipv4Net::new_assert(Ipv4Addr::BROADCAST, 32),
    Ipv4Net::new_assert(DNS_ADDRESS, 32),
];

/// A container's interface on one Weft network.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Link {
    /// Docker's ID of the endpoint, in its short form.
    pub(crate) endpoint: String,
    /// The router's id of the attachment.
    pub(crate) attachment: String,
    /// The MAC address that the router expects. It is Docker's, unless that [`is_reserved`].
    pub(crate) mac: String,
    /// The IPv4 address, and then the IPv6 one if there is any.
    pub(crate) addresses: Vec<IpNet>,
}

/// A container's interface, and its network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Endpoint {
    pub(crate) link: Link,
    pub(crate) network: DockerNetwork,
    pub(crate) placement: Placement,
}

/// Who puts an interface into its container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Placement {
    /// Docker is about to.
    Awaited,
    /// Docker has done so.
    Docker,
    /// The plugin does, if the interface is still on the host. Before version 28, Docker can
    /// configure only a starting container's first Weft interface, and not the *further* ones.
    Plugin,
}

/// Whether Weft keeps a MAC address for its own interfaces. Since version 28, Docker draws such an
/// address for about one endpoint in 5,000, and lets no driver choose another.
pub(crate) fn is_reserved(mac: &str) -> bool {
    mac.parse().is_ok_and(|mac: MacAddr| !mac.may_be_endpoint())
}

impl Link {
    pub(crate) fn of(attachment: &Attachment) -> Self {
        Self {
            endpoint: attachment.netns.replace(DOCKER_NETNS, ""),
            attachment: attachment.id.clone(),
            mac: attachment.mac.clone(),
            addresses: attachment.addresses.clone(),
        }
    }

    /// Returns the name of the interface before it moves into the container. Linux limits names to
    /// 15 bytes.
    pub(crate) fn host_ifname(&self) -> String {
        format!("wd{}", self.endpoint)
    }

    /// Returns the MAC address that the router gives an interface without one of its own.
    pub(crate) fn derived_mac(&self) -> Option<MacAddr> {
        Some(MacAddr::from_ip(self.ipv4()?.addr()))
    }

    /// Whether that address takes the place of Docker's.
    pub(crate) fn has_derived_mac(&self) -> bool {
        self.derived_mac() == self.mac.parse().ok()
    }

    pub(crate) fn ipv4(&self) -> Option<Ipv4Net> {
        match self.addresses.first()? {
            IpNet::V4(address) => Some(*address),
            IpNet::V6(_) => None,
        }
    }
}

impl Endpoint {
    /// Docker's ID of the endpoint, in its short form.
    pub(crate) fn id(&self) -> &str {
        &self.link.endpoint
    }

    /// Returns the key of Docker's order: by the network's name, and the internal ones last.
    pub(crate) fn rank(&self) -> (bool, String) {
        (self.network.is_internal, self.network.name.clone())
    }
}
