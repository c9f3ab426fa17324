//! Finds a rule of another firewall that must see every packet which the flow cache would forward.

use std::io;

use weft_nftables::trace::{Hook, Interface, Later, Packet, Transport, Volatile};

use super::{HostView, NeededTraffic, advice};
use crate::names::GROUP;
use crate::vxlan::SOURCE_PORTS;

const BRIDGED: &[Hook] = &[Hook::Prerouting, Hook::Forward, Hook::Postrouting];
const SENT: &[Hook] = &[Hook::Output, Hook::Postrouting];
const RECEIVED: &[Hook] = &[Hook::Prerouting, Hook::Input];

/// The rules of other firewalls whose verdict can differ between the packets of one flow.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct VolatileRules {
    /// Describes one that an established packet between containers, or VXLAN, can reach.
    pub established: Option<String>,
    /// Whether datagrams can reach one while their flow has no reply, and so counts as new.
    pub unanswered: bool,
}

/// Looks for such rules. `find` returns one that a packet can reach on some hooks.
pub(crate) fn volatile_rules(
    needs: &NeededTraffic,
    host: &HostView<'_>,
    mut find: impl FnMut(&Packet, &[Hook]) -> io::Result<Option<Volatile>>,
) -> io::Result<VolatileRules> {
    let mut found = VolatileRules::default();
    let frames = between_ports(needs, host);
    for packet in &frames {
        if let Some(rule) = find(packet, BRIDGED)? {
            found.unanswered |= !packet.is_reply;
            if packet.is_reply {
                found.established = Some(describe(&rule));
                return Ok(found);
            }
        }
    }
    for (packet, hooks) in outer(needs, host).into_iter().flatten() {
        if let Some(rule) = find(&packet, hooks)? {
            found.established = Some(describe(&rule));
            break;
        }
    }
    Ok(found)
}

fn describe(rule: &Volatile) -> String {
    let chain = advice::chain_of(&rule.base, &rule.chain);
    let Volatile {
        position, cause, ..
    } = rule;
    format!("rule {position} of {chain} depends on {cause}")
}

/// Returns the packets between any two ports of the bridge, as each family of tables sees them.
fn between_ports(needs: &NeededTraffic, host: &HostView<'_>) -> Vec<Packet> {
    let port = |prefix: &str| Interface {
        name: format!("{prefix}*"),
        index: 0,
        group: Some(GROUP),
    };
    let container = port(&needs.bridge.host_veths());
    let uplink = port(&String::from_utf8_lossy(&needs.bridge.uplinks()));
    let ways = [
        (&container, &container),
        (&container, &uplink),
        (&uplink, &container),
    ];
    let kinds = [
        (Transport::Tcp, Later::Data, true),
        (Transport::Tcp, Later::Acknowledgement, true),
        (Transport::Udp, Later::Data, true),
        (Transport::Udp, Later::Data, false),
    ];
    let has_ipv6 = needs.networks.iter().any(|range| range.addr().is_ipv6());

    let mut packets = Vec::new();
    for ipv6 in [false].into_iter().chain(has_ipv6.then_some(true)) {
        for (transport, later, is_reply) in kinds {
            let packet = Packet {
                ipv6,
                transport,
                later: Some(later),
                is_reply,
                input: Some(host.bridge.clone()),
                output: Some(host.bridge.clone()),
                ..any_datagram()
            };
            packets.extend(ways.map(|(input, output)| Packet {
                input: Some(input.clone()),
                output: Some(output.clone()),
                bridge: Some(needs.bridge.to_string()),
                ..packet.clone()
            }));
            if needs.netfilter || host.netfilter[usize::from(ipv6)] {
                packets.push(packet);
            }
        }
    }
    packets
}

/// Returns the VXLAN packets to and from one peer. No reply has their ports, so they count as new.
fn outer(needs: &NeededTraffic, host: &HostView<'_>) -> Option<[(Packet, &'static [Hook]); 2]> {
    let (port, peer) = needs.vxlan.filter(|(_, peer)| peer.is_ipv4())?;
    let route = (host.route)(peer)?;
    let packet = Packet {
        ports: [SOURCE_PORTS.0, port],
        ..any_datagram()
    };
    let sent = Packet {
        source: Some(route.source),
        destination: Some(peer),
        output: Some(route.interface.clone()),
        ..packet.clone()
    };
    let received = Packet {
        source: Some(peer),
        destination: Some(route.source),
        input: Some(route.interface),
        marked: false,
        ..packet
    };
    Some([(sent, SENT), (received, RECEIVED)])
}

fn any_datagram() -> Packet {
    Packet {
        ipv6: false,
        source: None,
        destination: None,
        transport: Transport::Udp,
        ports: [0; 2],
        input: None,
        output: None,
        bridge: None,
        is_reply: false,
        later: Some(Later::Data),
        translated: false,
        has_route_back: true,
        marked: true,
    }
}
