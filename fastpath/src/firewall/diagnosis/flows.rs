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

/// One end of a connection: its IP address, if known, and the interface that leads to it. The
/// interface is `None` if the endpoint is this host.
type End<'a> = (Option<IpAddr>, Option<&'a Interface>);

fn packet(from: End<'_>, to: End<'_>, transport: Transport, port: u16) -> Packet {
    Packet {
        ipv6: from.0.or(to.0).is_some_and(|address| address.is_ipv6()),
        source: from.0,
        destination: to.0,
        transport,
        ports: [CLIENT_PORT, port],
        input: from.1.cloned(),
        output: to.1.cloned(),
        bridge: None,
        is_reply: false,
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
        if purpose != Purpose::Containers
            || needs.netfilter
            || host.netfilter[usize::from(packet.ipv6)]
        {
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
        let (here, there) = (
            (Some(route.source), None),
            (Some(peer), Some(&route.interface)),
        );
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
    let (one, other) = (
        (last.next(), Some(&host.bridge)),
        (last.next(), Some(&host.bridge)),
    );
    let is_ipv4 = network.addr().is_ipv4();
    let mut packets = vec![(
        Purpose::Containers,
        packet(one, other, Transport::Tcp, SERVER_PORT),
    )];
    if is_ipv4 && needs.name_server.is_some() {
        for transport in [Transport::Udp, Transport::Tcp] {
            packets.push((
                Purpose::Dns,
                packet(one, (needs.name_server, None), transport, DNS_PORT),
            ));
        }
    }
    let Some(own) = needs
        .addresses
        .iter()
        .map(IpNet::addr)
        .find(|own| network.contains(own))
    else {
        packets
            .iter_mut()
            .for_each(|(_, packet)| packet.has_route_back = false);
        return packets;
    };
    packets.push((
        Purpose::Host,
        packet((Some(own), None), one, Transport::Tcp, SERVER_PORT),
    ));
    let subnets = needs
        .subnets
        .iter()
        .filter(|subnet| subnet.addr().is_ipv4() == is_ipv4);
    for address in subnets.filter_map(|subnet| subnet.hosts().next_back()) {
        let Some(route) = (host.route)(address).filter(|route| route.source != address) else {
            continue;
        };
        let machine = (Some(address), Some(&route.interface));
        packets.push((
            Purpose::External,
            packet(one, machine, Transport::Tcp, HTTPS_PORT),
        ));
        packets.push((
            Purpose::Subnets,
            packet(machine, one, Transport::Tcp, HTTPS_PORT),
        ));
    }
    if let Some(route) =
        (host.route)(if is_ipv4 { FAR_IPV4 } else { FAR_IPV6 }).filter(|_| !needs.is_confined)
    {
        packets.push((
            Purpose::External,
            packet(
                one,
                (None, Some(&route.interface)),
                Transport::Tcp,
                HTTPS_PORT,
            ),
        ));
        if needs.published {
            let inward = packet(
                (None, Some(&route.interface)),
                one,
                Transport::Tcp,
                HTTPS_PORT,
            );
            packets.push((
                Purpose::Published,
                Packet {
                    translated: true,
                    ..inward
                },
            ));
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
