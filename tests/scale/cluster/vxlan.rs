//! The fastpath of a scripted host: it answers probes, and sends datagrams from its containers.

use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};

use anyhow::Result;
use etherparse::PacketBuilder;
use weft_mac::MacAddr;

pub(crate) const PORT: u16 = 6784;
pub(crate) const VNI: u32 = 42;
/// The source ports of probe replies and of datagrams. A router accepts VXLAN only from privileged ports.
const REPLY_PORT: u16 = 1000;
const DATA_PORT: u16 = 1001;
/// The VXLAN header (RFC 7348): the flag for a valid VNI, and the VNI.
const HEADER: [u8; 8] = (0x08 << 56 | (VNI as u64) << 8).to_be_bytes();
/// The EtherType of ARP, and the fixed fields of a reply (RFC 826).
const ARP_REPLY: [u8; 10] = [8, 6, 0, 1, 8, 0, 6, 4, 0, 2];

/// Answers the ARP requests to the VXLAN device of the host whose bridge has this MAC address.
pub(crate) async fn answer_probes(host: Ipv4Addr, bridge: MacAddr) -> Result<()> {
    let requests = tokio::net::UdpSocket::bind((host, PORT)).await?;
    let replies = UdpSocket::bind((host, REPLY_PORT))?;
    let own = bridge.octets();
    let mut packet = [0; HEADER.len() + 42];
    loop {
        let (_, router) = requests.recv_from(&mut packet).await?;
        let frame = &packet[HEADER.len()..];
        if MacAddr::from_slice(&frame[..6]) == bridge.vxlan_beside_bridge() {
            let asker = &frame[6..12];
            let asked = &frame[38..];
            let reply = [&HEADER, asker, &own, &ARP_REPLY, &own, asked, asker, &[0; 4]].concat();
            let _ = replies.send_to(&reply, (router.ip(), PORT));
        }
    }
}

/// Sends an empty datagram from a container on the scripted `host` to a container on the real `router`.
pub(crate) fn send(host: Ipv4Addr, from: SocketAddrV4, router: Ipv4Addr, to: SocketAddrV4) -> Result<()> {
    let mut packet = HEADER.to_vec();
    PacketBuilder::ethernet2(MacAddr::from_ip(*from.ip()).octets(), MacAddr::from_ip(*to.ip()).octets())
        .ipv4(from.ip().octets(), to.ip().octets(), 64)
        .udp(from.port(), to.port())
        .write(&mut packet, &[])?;
    UdpSocket::bind((host, DATA_PORT))?.send_to(&packet, (router, PORT))?;
    Ok(())
}
