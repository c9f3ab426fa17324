//! The settings of a VXLAN device as netlink messages.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use netlink_packet_route::link::{InfoVxlan, LinkMessage, VxlanDf};
use rtnetlink::{LinkMessageBuilder, LinkVxlan};

use crate::MacAddr;
use crate::names::GROUP;
use crate::uplink::Underlay;
use crate::vxlan::VxlanSettings;

/// Returns the message that creates a VXLAN device. The MTU is set in a later request. The IPv6
/// checksum flags are omitted for an IPv4 device, because VXLAN devices can share a UDP port only
/// if their checksum flags match.
pub(crate) fn create(
    name: &str,
    underlay: Underlay,
    settings: &VxlanSettings,
    mac: MacAddr,
) -> LinkMessage {
    let device = change(name, underlay, settings)
        .link_group(GROUP)
        .address(mac.octets().to_vec())
        .port(settings.port)
        .port_range(settings.source_ports.0, settings.source_ports.1)
        .udp_csum(settings.checksum);
    match underlay {
        Underlay::V4 => device.build(),
        Underlay::V6 => device
            .udp_zero_csum6_tx(!settings.checksum)
            .udp_zero_csum6_rx(!settings.checksum)
            .build(),
    }
}

/// Returns the message that updates a VXLAN device's mutable settings. It always includes the
/// source address, even an unspecified one. The kernel infers the IP version from that address, and
/// rejects a change of version.
pub(crate) fn change(
    name: &str,
    underlay: Underlay,
    settings: &VxlanSettings,
) -> LinkMessageBuilder<LinkVxlan> {
    let df = if settings.unfragmented {
        VxlanDf::Set
    } else {
        VxlanDf::Unset
    };
    let message = LinkVxlan::new(name, settings.vni)
        .ttl(settings.ttl)
        .learning(settings.learning)
        .df(df);
    match (underlay, settings.local) {
        (Underlay::V4, Some(IpAddr::V4(local))) => message.local(local),
        (Underlay::V4, _) => message.local(Ipv4Addr::UNSPECIFIED),
        (Underlay::V6, Some(IpAddr::V6(local))) => message.local6(local),
        (Underlay::V6, _) => message.local6(Ipv6Addr::UNSPECIFIED),
    }
}

/// Parses the settings of a device. A device in `external` (collect metadata) mode has VNI 0.
pub(crate) fn read(options: &[InfoVxlan]) -> VxlanSettings {
    let mut settings = VxlanSettings {
        vni: 0,
        port: 0,
        source_ports: (0, 0),
        local: None,
        ttl: 0,
        unfragmented: false,
        learning: false,
        checksum: false,
    };
    for option in options {
        match option {
            InfoVxlan::Id(vni) => settings.vni = *vni,
            InfoVxlan::Port(port) => settings.port = *port,
            InfoVxlan::PortRange(ports) => settings.source_ports = (ports.low, ports.high),
            InfoVxlan::Local(local) => settings.local = Some(IpAddr::V4(*local)),
            InfoVxlan::Local6(local) => settings.local = Some(IpAddr::V6(*local)),
            InfoVxlan::Ttl(ttl) => settings.ttl = *ttl,
            InfoVxlan::Df(df) => settings.unfragmented = *df == VxlanDf::Set,
            InfoVxlan::Learning(on) => settings.learning = *on,
            InfoVxlan::UdpCsum(on) => settings.checksum = *on,
            _ => {}
        }
    }
    settings
}
