//! Values that are fixed while the router runs, and that every feature reads.

use std::net::Ipv4Addr;

use ipnet::{IpNet, Ipv4Net};
use weft_api::{Host, Response};
use weft_fastpath::nat::Reserved;
use weft_fastpath::{BridgeName, MacAddr, PortLimits};
use weft_gossip::PeerName;

use super::{Ipv6Addresses, Mtu};

/// The parts of the desired kernel state that do not change while the router runs.
#[derive(Clone, Debug)]
pub struct KernelConfig {
    /// The name of the bridge.
    pub bridge: BridgeName,
    /// The MTU in bytes that this router proposes for the containers, unless its cluster has one.
    pub mtu: u32,
    /// Whether the administrator has set `mtu`. The router then keeps it, whatever the cluster has.
    pub is_mtu_configured: bool,
    /// Whether sleeve's capture backend supports checksum offload and GSO frames.
    pub offloads: bool,
    /// Whether the bridge has a port for sleeve.
    pub sleeve: bool,
    /// Whether the DNS server's address is assigned to the host, and containers get a route to it.
    pub dns: bool,
    /// The ports that the router itself listens on. Containers cannot publish them.
    pub reserved: Reserved,
    /// How much each container may send.
    pub limits: PortLimits,
    /// The subnets that this host announces.
    pub routed_subnets: Vec<IpNet>,
    /// Whether connections from the overlay to these subnets are masqueraded.
    pub route_masquerade: bool,
    /// The host's boot ID; `None` if it cannot be read.
    pub host_boot: Option<String>,
}

/// Settings that are constant while the router runs, with helpers that depend only on them.
#[derive(Debug)]
pub(crate) struct Settings {
    pub(crate) kernel: KernelConfig,
    pub(crate) ipv6: Option<Ipv6Addresses>,
    /// The range that containers get addresses from; `None` with `--range none`.
    pub(crate) range: Option<Ipv4Net>,
    pub(crate) version: String,
    pub(crate) me: PeerName,
    pub(crate) nickname: String,
    /// How Weft is installed here, so that the commands suggested by `weft status` fit this host.
    pub(crate) host: Host,
    pub(crate) site: String,
    pub(crate) gateway: bool,
}

impl Settings {
    /// Returns the smallest MTU, in bytes, with which the containers keep all their addresses.
    pub(crate) fn smallest_mtu(&self) -> u32 {
        if self.ipv6.is_some() {
            Ipv6Addresses::SMALLEST_MTU
        } else {
            *Mtu::VALID.start()
        }
    }

    /// Returns the MAC address of the bridge. It is derived from the peer name, so that a restart
    /// does not change it.
    pub(crate) fn bridge_mac(&self) -> MacAddr {
        MacAddr::from_peer(self.me.as_u64())
    }

    /// Converts `addresses` to CIDR form, using the prefix length of the IPAM range (/32 without a
    /// range).
    pub(crate) fn with_length(&self, addresses: &[Ipv4Addr]) -> Vec<Ipv4Net> {
        let length = self.range.map_or(32, |range| range.prefix_len());
        addresses
            .iter()
            .filter_map(|address| Ipv4Net::new(*address, length).ok())
            .collect()
    }

    /// Returns the IPv4 addresses in `nets`, followed by the IPv6 addresses derived from them.
    pub(crate) fn with_ipv6(&self, nets: &[Ipv4Net]) -> Vec<IpNet> {
        let ipv6 = nets
            .iter()
            .filter_map(|net| Some(IpNet::V6(self.ipv6?.of(*net)?)));
        nets.iter().map(|net| IpNet::V4(*net)).chain(ipv6).collect()
    }

    /// Builds an API response that lists the IPv4 addresses in `nets` and the IPv6 addresses
    /// derived from them.
    pub(crate) fn addresses_reply(&self, nets: &[Ipv4Net]) -> Response {
        let all = self.with_ipv6(nets);
        Response::Addresses(all.iter().map(ToString::to_string).collect())
    }
}
