//! Builds a sample flow for each kind of traffic that Weft needs, as netfilter would see its
//! packets.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use weft_nftables::trace::{Hook, Interface, Packet, Transport};

use super::{NeededTraffic, Purpose};
use crate::names::GROUP;

/// The TCP/UDP port numbers of the sample flows. Firewalls are unlikely to have specific rules for
/// these ports.
const CLIENT_PORT: u16 = 49_153;
const SERVER_PORT: u16 = 49_152;
const DNS_PORT: u16 = 53;
const HTTPS_PORT: u16 = 443;
/// Documentation addresses (RFC 5737, RFC 3849), used only to look up the default routes.
const FAR_IPV4: IpAddr = IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1));
const FAR_IPV6: IpAddr = IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1));

/// The output interface and source address for a destination.
pub(crate) struct Route {
    pub(crate) interface: Interface,
    pub(crate) source: IpAddr,
}

/// The host state that the flows depend on.
pub(crate) struct HostView<'a> {
    pub(crate) bridge: Interface,
    /// The sysctls `bridge-nf-call-iptables` and `bridge-nf-call-ip6tables`.
    pub(crate) netfilter: [bool; 2],
    pub(crate) route: &'a dyn Fn(IpAddr) -> Option<Route>,
}

/// One direction of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Flow {
    pub(super) purpose: Purpose,
    pub(super) packet: Packet,
}

impl Flow {
    /// Returns the netfilter hooks to trace the packet through. Hooks at which NAT may have
    /// rewritten the packet's addresses are omitted.
    pub(super) fn hooks(&self) -> &'static [Hook] {
        match (&self.packet.input, &self.packet.output) {
            (None, _) => &[Hook::Output, Hook::Postrouting],
            (_, None) => &[Hook::Prerouting, Hook::Input],
            // Trace only the forward hook: at prerouting and postrouting, NAT may give the packet
            // other addresses.
            _ if matches!(
                self.purpose,
                Purpose::External | Purpose::Published | Purpose::Subnets
            ) =>
            {
                &[Hook::Forward]
            }
            _ => &[Hook::Prerouting, Hook::Forward, Hook::Postrouting],
        }
    }
}

/// One end of a connection.
#[derive(Clone, Copy)]
struct End<'a> {
    /// Its address, if known.
    address: Option<IpAddr>,
    /// The interface that leads to it; `None` if it is this host.
    interface: Option<&'a Interface>,
}

impl<'a> End<'a> {
    fn this_host(address: IpAddr) -> Self {
        Self {
            address: Some(address),
            interface: None,
        }
    }

    fn behind(interface: &'a Interface, address: Option<IpAddr>) -> Self {
        Self {
            address,
            interface: Some(interface),
        }
    }
}

fn tcp(from: End<'_>, to: End<'_>, port: u16) -> Packet {
    packet(from, to, Transport::Tcp, port)
}

fn packet(from: End<'_>, to: End<'_>, transport: Transport, port: u16) -> Packet {
    let known_address = from.address.or(to.address);
    Packet {
        ipv6: known_address.is_some_and(|address| address.is_ipv6()),
        source: from.address,
        destination: to.address,
        transport,
        ports: [CLIENT_PORT, port],
        input: from.interface.cloned(),
        output: to.interface.cloned(),
        bridge: None,
        is_reply: false,
        later: None,
        translated: false,
        has_route_back: true,
        marked: false,
    }
}

/// Returns a sample flow for each kind of traffic that the host's firewalls must allow.
pub(crate) fn flows(needs: &NeededTraffic, host: &HostView<'_>) -> Vec<Flow> {
    let mut flows = Vec::new();
    for (purpose, packet) in needs
        .networks
        .iter()
        .flat_map(|network| of_containers(needs, host, *network))
    {
        if matches!(purpose, Purpose::Published | Purpose::Subnets) {
            // No reply flow is needed: the replies are checked as outbound container traffic.
            flows.push(Flow { purpose, packet });
            continue;
        }
        let mut seen = Vec::new();
        if purpose != Purpose::External {
            seen.push(on_bridge(needs, &packet));
        }
        // Packets between containers are bridged, and reach the IP chains only by `br_netfilter`.
        let has_bridge_netfilter = needs.netfilter || host.netfilter[usize::from(packet.ipv6)];
        if purpose != Purpose::Containers || has_bridge_netfilter {
            seen.push(packet);
        }
        let both_ways = seen.into_iter().flat_map(|packet| [packet.reply(), packet]);
        flows.extend(both_ways.map(|packet| Flow { purpose, packet }));
    }

    for (transport, used) in [
        (Transport::Tcp, needs.mesh),
        (Transport::Udp, needs.sleeve),
        (Transport::Udp, needs.vxlan),
    ] {
        let Some((port, peer)) = used else { continue };
        let Some(route) = (host.route)(peer) else {
            continue;
        };
        let here = End::this_host(route.source);
        let there = End::behind(&route.interface, Some(peer));
        let both_ways = [
            packet(here, there, transport, port),
            packet(there, here, transport, port),
        ];
        flows.extend(both_ways.map(|packet| Flow {
            purpose: Purpose::Routers,
            packet,
        }));
    }
    flows
}

/// Returns the first packet of each kind of connection that containers in `network` need.
fn of_containers(
    needs: &NeededTraffic,
    host: &HostView<'_>,
    network: IpNet,
) -> Vec<(Purpose, Packet)> {
    // Use the last addresses of the network as sample containers: they are the least likely to have
    // specific firewall rules.
    let mut last = network.hosts().rev();
    let container = End::behind(&host.bridge, last.next());
    let other = End::behind(&host.bridge, last.next());
    let is_ipv4 = network.addr().is_ipv4();

    let mut packets = vec![(Purpose::Containers, tcp(container, other, SERVER_PORT))];
    if is_ipv4 && let Some(server) = needs.name_server {
        for transport in [Transport::Udp, Transport::Tcp] {
            let query = packet(container, End::this_host(server), transport, DNS_PORT);
            packets.push((Purpose::Dns, query));
        }
    }

    let mut addresses = needs.addresses.iter().map(IpNet::addr);
    let Some(own) = addresses.find(|own| network.contains(own)) else {
        // Without an address in the network, the host has no route to it.
        for (_, packet) in &mut packets {
            packet.has_route_back = false;
        }
        return packets;
    };
    let from_host = tcp(End::this_host(own), container, SERVER_PORT);
    packets.push((Purpose::Host, from_host));

    let subnets = needs
        .subnets
        .iter()
        .filter(|subnet| subnet.addr().is_ipv4() == is_ipv4);
    for address in subnets.filter_map(|subnet| subnet.hosts().next_back()) {
        let Some(route) = (host.route)(address).filter(|route| route.source != address) else {
            continue;
        };
        let machine = End::behind(&route.interface, Some(address));
        packets.push((Purpose::External, tcp(container, machine, HTTPS_PORT)));
        packets.push((Purpose::Subnets, tcp(machine, container, HTTPS_PORT)));
    }

    let default_route = (host.route)(if is_ipv4 { FAR_IPV4 } else { FAR_IPV6 });
    if let Some(route) = default_route
        && !needs.is_confined
    {
        let external = End::behind(&route.interface, None);
        packets.push((Purpose::External, tcp(container, external, HTTPS_PORT)));
        if needs.published {
            let mut inward = tcp(external, container, HTTPS_PORT);
            inward.translated = true;
            packets.push((Purpose::Published, inward));
        }
    }
    packets
}

/// Returns the packet as bridge-family tables see it, on the host veth of a hypothetical container.
fn on_bridge(needs: &NeededTraffic, packet: &Packet) -> Packet {
    let port = |_: &Interface| Interface {
        name: "wv00000000000".to_owned(),
        index: u32::MAX,
        group: Some(GROUP),
    };
    Packet {
        input: packet.input.as_ref().map(port),
        output: packet.output.as_ref().map(port),
        bridge: Some(needs.bridge.to_string()),
        ..packet.clone()
    }
}
