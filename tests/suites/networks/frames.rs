//! Builds and sends the raw frames of a flow.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4};
use std::os::fd::AsRawFd as _;

use anyhow::{Context as _, Result, bail};
use nix::sys::socket::{MsgFlags, sendto};
use weft_tests::frames::{BROADCAST, checksum, datagram};

use crate::flows::{Flow, Frame, Mac, Party, Source};
use crate::lab::Lab;
use crate::lab::station::Interface;
use crate::scenario::Version;

const ROUTER_ADVERTISEMENT: u8 = 134;
const VLAN_0: [u8; 4] = [0x81, 0, 0, 0];

/// Sends nothing if the container has no source address of the frame's kind.
pub(crate) fn send(lab: &Lab<'_>, flow: Flow, frame: Frame, port: u16, token: &[u8]) -> Result<()> {
    let Party::Container(id) = flow.client else {
        bail!("only containers send frames")
    };
    let is_meant = |interface: &&Interface| {
        !interface.addresses.is_empty()
            && interface.on_overlay(Version::V4).is_none() == frame.second_interface
    };
    let interface = lab.stations[&flow.client]
        .interfaces
        .values()
        .find(is_meant)
        .context("no such interface")?;
    let link = interface.link.context("no link")?;
    let own = link.addr().context("no MAC address")?;
    let Some(source) = source(interface, frame.source, flow.version) else {
        return Ok(());
    };
    let target = SocketAddr::new(lab.resolve(flow.to, flow.version)?, flow.port);
    let packet = match (source, target) {
        (IpAddr::V4(source), SocketAddr::V4(target)) => {
            datagram(own, own, SocketAddrV4::new(source, port), target, token)
                .split_off(2 * own.len())
        }
        (IpAddr::V6(source), SocketAddr::V6(target)) if frame.advertisement => {
            // The router lifetime is 0, so that an advertisement that arrives disturbs no other
            // flow.
            let message = [&[ROUTER_ADVERTISEMENT][..], &[0; 15], token].concat();
            ipv6([source, *target.ip()], libc::IPPROTO_ICMPV6, message, 2)?
        }
        (IpAddr::V6(source), SocketAddr::V6(target)) => {
            let header =
                [port, flow.port, u16::try_from(8 + token.len())?, 0].map(u16::to_be_bytes);
            ipv6(
                [source, *target.ip()],
                libc::IPPROTO_UDP,
                [header.as_flattened(), token].concat(),
                6,
            )?
        }
        _ => bail!("{source} cannot send to {target}"),
    };
    let own_host = Party::Host(lab.network.container(id).host);
    let host = &lab.stations[&own_host];
    let destinations = match frame.mac {
        Mac::Broadcast => vec![BROADCAST],
        Mac::Multicast if flow.version == Version::V4 => vec![[0x01, 0, 0x5e, 0, 0, 1]],
        Mac::Multicast => vec![[0x33, 0x33, 0, 0, 0, 1]],
        Mac::Reserved(last) => vec![[0x01, 0x80, 0xc2, 0, 0, last]],
        Mac::Host => host
            .interfaces
            .values()
            .filter_map(|interface| interface.link?.addr())
            .collect(),
        Mac::OtherHosts => {
            let others = lab.stations.iter().filter(|(party, _)| **party != own_host);
            others
                .filter_map(|(_, station)| station.interfaces.get("weft")?.link?.addr())
                .collect()
        }
    };
    let tag: &[u8] = if frame.tagged { &VLAN_0 } else { &[] };
    let socket = &lab.stations[&flow.client].frames;
    for destination in destinations {
        // A veth reports some drops to the sender.
        let _ = sendto(
            socket.as_raw_fd(),
            &[&destination, &own, tag, &packet].concat(),
            &link,
            MsgFlags::empty(),
        );
    }
    Ok(())
}

fn source(interface: &Interface, source: Source, version: Version) -> Option<IpAddr> {
    let mut own = interface.addresses.iter().copied();
    match (source, version) {
        (Source::Own | Source::LinkLocal, Version::V4) => own.find(IpAddr::is_ipv4),
        (Source::Own, Version::V6) => interface.on_overlay(version),
        (Source::LinkLocal, Version::V6) => {
            own.find(|own| matches!(own, IpAddr::V6(own) if own.is_unicast_link_local()))
        }
        (Source::Unspecified, Version::V4) => Some(Ipv4Addr::UNSPECIFIED.into()),
        (Source::Unspecified, Version::V6) => Some(Ipv6Addr::UNSPECIFIED.into()),
        (Source::Forged, Version::V4) => Some(Ipv4Addr::new(10, 32, 0, 99).into()),
        (Source::Forged, Version::V6) => Some(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0x99).into()),
    }
}

/// Returns the EtherType and an IPv6 packet (RFC 8200), with the checksum at this offset in the
/// message.
fn ipv6(
    ends: [Ipv6Addr; 2],
    protocol: i32,
    mut message: Vec<u8>,
    checksum_at: usize,
) -> Result<Vec<u8>> {
    let protocol = u8::try_from(protocol)?;
    let ends = ends.map(|end| end.octets()).concat();
    let length = u16::try_from(message.len())?.to_be_bytes();
    let sum = checksum(&[&ends[..], &length, &[0, protocol], &message].concat());
    message[checksum_at..][..2].copy_from_slice(&sum);
    Ok([
        &[0x86, 0xdd, 0x60, 0, 0, 0][..],
        &length,
        &[protocol, 255],
        &ends,
        &message,
    ]
    .concat())
}
