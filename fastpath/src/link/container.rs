//! A container link (the veth pair between a container and the bridge), as requested and as
//! observed.
//!
//! ```text
//! container's namespace                      host's namespace
//! [lo up]  eth0  0a:58:...  addresses        wvBBBXXXXXXXXXX  no address, port of the bridge
//!            routes: the range, 224.0.0.0/4, optionally default
//! ```

use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;

use crate::MacAddr;
use crate::error::Error;
use crate::names::PortId;

/// The desired configuration of a link between a container and the bridge.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerLink {
    /// The ID of the attachment.
    pub id: String,
    /// The name of the interface in the container.
    pub ifname: String,
    /// The MAC address of the interface in the container.
    pub mac: MacAddr,
    /// The container's IP addresses. The prefix lengths determine the connected routes.
    pub addresses: Vec<IpNet>,
    /// The MTU of the link, in bytes.
    pub mtu: u32,
    /// The container's default routes, at most one per address family. A route is skipped if
    /// another interface of the container already has a default route in that family.
    pub default_routes: Vec<ContainerRoute>,
    /// The container's routes other than the default routes.
    pub routes: Vec<ContainerRoute>,
    /// Whether hairpin mode is enabled on the bridge port.
    pub hairpin: bool,
    /// Whether the spoof check (the nftables rules on the container's source addresses) allows only
    /// one IPv4 address and the MAC address derived from it. A router that has lost its state can
    /// rebuild this kind of spoof check from the host veth's MAC address.
    pub plain_spoof_check: bool,
    /// When the addresses were leased, in milliseconds since the Unix epoch. The alias of the host
    /// veth keeps this for a router that loses its state, because the older lease wins an address
    /// conflict.
    pub leased_at: u64,
}

/// A route in a container: a prefix and its gateway. Without a gateway, the prefix is on-link.
pub type ContainerRoute = (IpNet, Option<IpAddr>);

/// A container link as observed in the kernel.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct AttachedLink {
    /// Which container it belongs to.
    pub port: PortId,
    /// The name of the host veth.
    pub host_veth: String,
    /// The ifindex of the host veth.
    pub ifindex: u32,
    /// Whether the host veth is a port of our bridge.
    pub joined: bool,
    /// Whether the host veth is administratively up.
    pub up: bool,
    /// Whether the link has carrier, which means that the container's end is up too.
    pub carrier: bool,
    /// The MTU of the host veth, in bytes.
    pub mtu: u32,
    /// The first IPv4 address that the container was given when the link was created.
    pub address: Option<Ipv4Addr>,
    /// Whether it was attached with [`ContainerLink::plain_spoof_check`].
    pub plain_spoof_check: bool,
    /// Its [`ContainerLink::leased_at`]; `None` if the alias was rewritten.
    pub leased_at: Option<u64>,
}

impl ContainerLink {
    /// Returns the MAC address of the host veth, or `None` unless the container's first address is
    /// an IPv4 address.
    pub fn host_mac(&self) -> Option<MacAddr> {
        let IpAddr::V4(address) = self.addresses.first()?.addr() else {
            return None;
        };
        Some(MacAddr::for_host_veth(address, self.plain_spoof_check))
    }

    /// Validates the fields without asking the kernel, and returns the port ID.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] if a field is invalid. The message names the value and the
    /// constraint.
    pub(crate) fn port(&self) -> Result<PortId, Error> {
        let port = PortId::new(&self.id, &self.ifname)?;
        let refuse = |cause: String| Err(Error::refused(format!("attachment of {port}"), cause));
        if self.mac.is_multicast() {
            return refuse(format!("{} is a multicast MAC address", self.mac));
        }
        if self.addresses.len() > 16 {
            return refuse("too many IP addresses; the limit is 16".to_owned());
        }
        if !(576..=65_535).contains(&self.mtu) {
            return refuse(format!("MTU {} is not between 576 and 65535", self.mtu));
        }
        for net in &self.addresses {
            if net.addr().is_multicast() || net.addr().is_unspecified() {
                return refuse(format!("{net} is not a unicast address"));
            }
        }
        Ok(port)
    }
}
