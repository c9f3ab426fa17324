//! The frames that routers use to find the owner of a VIP: ARP (RFC 826, RFC 5227) and neighbour
//! discovery (RFC 4861).
//!
//! The frames are ordinary requests, so any kernel replies for its own addresses, even if no router
//! runs there. The owner of a VIP also sends requests for it, to detect conflicts. The owner's
//! requests carry its election *term* in six bytes that other hosts ignore: the target hardware
//! address in ARP, or a nonce option (RFC 7527).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::MacAddr;
use crate::checksum::checksum;

/// EtherTypes.
pub(crate) const ARP: u16 = 0x0806;
pub(crate) const IPV6: u16 = 0x86dd;
/// The start of an ARP header for Ethernet and IPv4: hardware and protocol types and lengths.
const ARP_FORM: [u8; 6] = [0, 1, 8, 0, 6, 4];
const ARP_REQUEST: [u8; 2] = [0, 1];
/// `IPPROTO_ICMPV6`, and the types of neighbour solicitations and advertisements.
pub(crate) const ICMPV6: u8 = 58;
pub(crate) const SOLICITATION: u8 = 135;
pub(crate) const ADVERTISEMENT: u8 = 136;
/// The low bits of ff02::1, and of ff02::1:ff00:0/104, which the end of an address completes.
const ALL_NODES: u128 = 1;
const SOLICITED_NODES: u128 = 0x1_ff00_0000;
/// The hop limit of all neighbour discovery, which proves that it was not routed.
const HOP_LIMIT: u8 = 255;
/// The Override flag of a neighbour advertisement.
const OVERRIDE: u8 = 0x20;
/// The type and length of the options for the source link-layer address, the target link-layer
/// address, and a nonce.
const SENDER_OPTION: [u8; 2] = [1, 1];
const TARGET_OPTION: [u8; 2] = [2, 1];
const NONCE_OPTION: [u8; 2] = [14, 1];
/// The magic bytes that precede the election term in a router's claim.
const TERM_MARK: [u8; 2] = [0x02, b'w'];

/// A message that a router sends about a VIP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Message {
    /// An ARP request or neighbour solicitation: unicast to the given MAC address, or
    /// broadcast/multicast if `None`.
    Request(Option<MacAddr>),
    /// An ARP request or neighbour solicitation that also claims ownership of the VIP in the given
    /// election term.
    Claim(u32),
    /// Gratuitous ARP, or an unsolicited neighbour advertisement.
    Announcement,
}

/// A received ARP or NDP packet which shows that a machine on the LAN is using an IP address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AddressClaim {
    /// The claimed IP address.
    pub address: IpAddr,
    /// The MAC address of the machine that uses the address.
    pub mac: MacAddr,
    /// The election term if a Weft router sent the claim, or `None` for an ordinary ARP or NDP
    /// packet.
    pub term: Option<u32>,
}

impl Message {
    /// Builds the Ethernet frame for the VIP `address`. `mac` and `own` are the MAC and IP address
    /// of the sending NIC.
    pub fn frame(self, address: IpAddr, mac: MacAddr, own: Option<IpAddr>) -> Vec<u8> {
        match (address, own) {
            (IpAddr::V4(address), Some(IpAddr::V4(own))) => self.arp(address, mac, own),
            (IpAddr::V4(address), _) => self.arp(address, mac, Ipv4Addr::UNSPECIFIED),
            (IpAddr::V6(address), Some(IpAddr::V6(own))) => {
                self.neighbour_discovery(address, mac, own)
            }
            (IpAddr::V6(address), _) => self.neighbour_discovery(address, mac, mac.link_local()),
        }
    }

    fn arp(self, address: Ipv4Addr, mac: MacAddr, own: Ipv4Addr) -> Vec<u8> {
        let (to, sender, target_mac) = match self {
            Self::Request(to) => (to.map_or([0xff; 6], MacAddr::octets), own, vec![0; 6]),
            Self::Claim(term) => ([0xff; 6], own, marked(term)),
            Self::Announcement => ([0xff; 6], address, vec![0; 6]),
        };
        let ethernet = [&to[..], &mac.octets(), &ARP.to_be_bytes()].concat();
        [
            &ethernet[..],
            &ARP_FORM,
            &ARP_REQUEST,
            &mac.octets(),
            &sender.octets(),
            &target_mac,
            &address.octets(),
        ]
        .concat()
    }

    fn neighbour_discovery(self, address: Ipv6Addr, mac: MacAddr, own: Ipv6Addr) -> Vec<u8> {
        // The MAC and IP address of the group in ff02::/16 with these low bits (RFC 2464).
        let group = |bits: u128| {
            let [.., a, b, c, d] = bits.to_be_bytes();
            (
                [0x33, 0x33, a, b, c, d],
                Ipv6Addr::from_bits(0xff02 << 112 | bits),
            )
        };
        let (to, destination) = match self {
            Self::Request(Some(to)) => (to.octets(), address),
            Self::Request(None) | Self::Claim(_) => {
                group(SOLICITED_NODES | address.to_bits() & 0xff_ffff)
            }
            Self::Announcement => group(ALL_NODES),
        };
        let (kind, flags, option) = if self == Self::Announcement {
            (ADVERTISEMENT, OVERRIDE, TARGET_OPTION)
        } else {
            (SOLICITATION, 0, SENDER_OPTION)
        };
        let mut message = [
            &[kind, 0, 0, 0, flags, 0, 0, 0][..],
            &address.octets(),
            &option,
            &mac.octets(),
        ]
        .concat();
        if let Self::Claim(term) = self {
            message.extend([&NONCE_OPTION[..], &marked(term)].concat());
        }
        let length = u8::try_from(message.len()).expect("an NDP message is at most 40 bytes");
        let ends = [own.octets(), destination.octets()].concat();
        // The checksum also covers a pseudo-header, whose zero words add nothing (RFC 8200).
        let sum = checksum(&[&ends[..], &[0, length, 0, ICMPV6], &message].concat());
        message[2..4].copy_from_slice(&sum);
        [
            &to[..],
            &mac.octets(),
            &IPV6.to_be_bytes(),
            &[0x60, 0, 0, 0, 0, length, ICMPV6, HOP_LIMIT],
            &ends,
            &message,
        ]
        .concat()
    }
}

impl AddressClaim {
    /// Parses an Ethernet frame. Returns `None` unless it is an ARP or NDP packet that claims an
    /// address.
    pub fn read(frame: &[u8]) -> Option<Self> {
        let mac = MacAddr::from_slice(frame.get(6..12)?)?;
        let (kind, packet) = frame.get(12..)?.split_first_chunk()?;
        match u16::from_be_bytes(*kind) {
            ARP if packet.starts_with(&ARP_FORM) => {
                let term = term(packet.get(18..24)?);
                // A router claims the target of its request. Any other packet claims its sender.
                let offset = if term.is_some() { 24 } else { 14 };
                let address: [u8; 4] = *packet.get(offset..)?.first_chunk()?;
                Some(Self {
                    address: address.into(),
                    mac,
                    term,
                })
            }
            IPV6 if packet.get(6..8)? == [ICMPV6, HOP_LIMIT] => {
                // The IPv6 header has 40 bytes. The target is at 48, and the second option at 72.
                let address: [u8; 16] = *packet.get(48..)?.first_chunk()?;
                let term = match *packet.get(40)? {
                    ADVERTISEMENT => None,
                    SOLICITATION => Some(term(packet.get(72..80)?.strip_prefix(&NONCE_OPTION)?)?),
                    _ => return None,
                };
                Some(Self {
                    address: address.into(),
                    mac,
                    term,
                })
            }
            _ => None,
        }
    }
}

fn marked(term: u32) -> Vec<u8> {
    [&TERM_MARK[..], &term.to_be_bytes()].concat()
}

fn term(bytes: &[u8]) -> Option<u32> {
    Some(u32::from_be_bytes(
        bytes.strip_prefix(&TERM_MARK)?.try_into().ok()?,
    ))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MAC: MacAddr = MacAddr::new([2, 0, 0, 0, 0, 7]);

    #[test]
    fn claims_and_announcements_reveal_the_owner_and_requests_do_not() {
        for (address, own) in [("192.0.2.50", "192.0.2.1"), ("2001:db8::50", "2001:db8::1")] {
            let (address, own) = (address.parse().unwrap(), own.parse().ok());
            let read = |message: Message| {
                AddressClaim::read(&message.frame(address, MAC, own))
                    .filter(|claim| claim.address == address)
            };
            assert_eq!(
                read(Message::Claim(7)),
                Some(AddressClaim {
                    address,
                    mac: MAC,
                    term: Some(7)
                })
            );
            assert_eq!(
                read(Message::Announcement),
                Some(AddressClaim {
                    address,
                    mac: MAC,
                    term: None
                })
            );
            assert_eq!(
                [None, Some(MAC)].map(|to| read(Message::Request(to))),
                [None, None]
            );
        }
    }

    proptest! {
        #[test]
        fn no_frame_causes_a_panic(
            is_arp: bool,
            length in 0_usize..100,
            at in 0_usize..100,
            byte: u8,
        ) {
            let address = if is_arp { "192.0.2.50" } else { "2001:db8::50" };
            let mut frame = Message::Claim(1).frame(address.parse().unwrap(), MAC, None);
            frame.truncate(length);
            frame.get_mut(at).into_iter().for_each(|old| *old = byte);
            AddressClaim::read(&frame);
        }
    }
}
