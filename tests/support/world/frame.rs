//! The simulation's frame formats: real ARP, and test messages between containers.
//!
//! ```text
//! 0         6         12     14
//! to (MAC)  from (MAC) 0806  ARP (RFC 826): Ethernet, IPv4, request or reply,
//!                            sender (MAC, IP), target (MAC, IP)
//! to (MAC)  from (MAC) 9000  message: number, from, to (containers), 1 for a request, padding
//! ```
//!
//! A message over IPv6 has the type 9001. ARP with the protocol type of IPv6 stands for neighbour
//! discovery, which no bridge answers.

use std::net::Ipv4Addr;

use weft_fastpath::MacAddr;

const ARP: [u8; 2] = [0x08, 0x06];
const ETHERNET_AND_IPV4: [u8; 6] = [0, 1, 8, 0, 6, 4];
const ETHERNET_AND_IPV6: [u8; 6] = [0, 1, 0x86, 0xdd, 6, 4];
/// The ethertype of the Ethernet loopback test protocol.
const MESSAGE: [u8; 2] = [0x90, 0x00];
const MESSAGE_IPV6: [u8; 2] = [0x90, 0x01];
/// The receiver field of a broadcast.
const BROADCAST: u64 = u64::MAX;

/// The destination and source MAC addresses of a frame.
pub(super) fn addresses(frame: &[u8]) -> Option<(MacAddr, MacAddr)> {
    Some((
        MacAddr::from_slice(frame.get(..6)?)?,
        MacAddr::from_slice(frame.get(6..12)?)?,
    ))
}

fn frame(to: MacAddr, from: MacAddr, kind: [u8; 2], body: &[&[u8]]) -> Vec<u8> {
    [&to.octets()[..], &from.octets(), &kind, &body.concat()].concat()
}

/// An ARP message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Arp {
    pub(super) is_request: bool,
    pub(super) is_ipv6: bool,
    pub(super) sender: (MacAddr, Ipv4Addr),
    pub(super) target: (MacAddr, Ipv4Addr),
}

impl Arp {
    /// Creates an ARP request for `address`.
    pub(super) fn request(sender: (MacAddr, Ipv4Addr), address: Ipv4Addr) -> Self {
        Self {
            is_request: true,
            is_ipv6: false,
            sender,
            target: (MacAddr::ZERO, address),
        }
    }

    /// The reply that the requested address is at `mac`.
    pub(super) fn answer(&self, mac: MacAddr) -> Vec<u8> {
        let (_, address) = self.target;
        Self {
            is_request: false,
            sender: (mac, address),
            target: self.sender,
            ..*self
        }
        .frame(self.sender.0)
    }

    /// The message as a frame to this address.
    pub(super) fn frame(&self, to: MacAddr) -> Vec<u8> {
        let operation = [0, if self.is_request { 1 } else { 2 }];
        let [sender, target] =
            [self.sender, self.target].map(|(mac, address)| (mac.octets(), address.octets()));
        let form = if self.is_ipv6 {
            ETHERNET_AND_IPV6
        } else {
            ETHERNET_AND_IPV4
        };
        let body = [
            &form[..],
            &operation,
            &sender.0,
            &sender.1,
            &target.0,
            &target.1,
        ];
        frame(to, self.sender.0, ARP, &body)
    }

    /// Reads an ARP message.
    pub(super) fn parse(frame: &[u8]) -> Option<Self> {
        let body = frame.get(14..42).filter(|_| frame[12..14] == ARP)?;
        let station = |at: usize| {
            let address: [u8; 4] = body.get(at + 6..at + 10)?.try_into().ok()?;
            Some((
                MacAddr::from_slice(&body[at..at + 6])?,
                Ipv4Addr::from(address),
            ))
        };
        Some(Self {
            is_request: body[7] == 1,
            is_ipv6: body[..6] == ETHERNET_AND_IPV6,
            sender: station(8)?,
            target: station(18)?,
        })
    }
}

/// A test message from one container to another, or a broadcast.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Message {
    /// A request and its reply have the same number.
    pub(super) number: u64,
    pub(super) from: usize,
    /// `None` for a broadcast.
    pub(super) to: Option<usize>,
    pub(super) is_request: bool,
    pub(super) is_ipv6: bool,
    /// Bytes of the packet, without the Ethernet header.
    pub(super) size: usize,
}

impl Message {
    /// The message as a frame.
    pub(super) fn frame(&self, to: MacAddr, from: MacAddr) -> Vec<u8> {
        let receiver = self.to.map_or(BROADCAST, |to| to as u64);
        let numbers = [
            self.number,
            self.from as u64,
            receiver,
            u64::from(self.is_request),
        ];
        let kind = if self.is_ipv6 { MESSAGE_IPV6 } else { MESSAGE };
        let mut frame = frame(
            to,
            from,
            kind,
            &[numbers.map(u64::to_be_bytes).as_flattened()],
        );
        frame.resize(frame.len().max(14 + self.size), 0);
        frame
    }

    /// Reads a message.
    pub(super) fn parse(frame: &[u8]) -> Option<Self> {
        let body = frame
            .get(14..46)
            .filter(|_| frame[12..14] == MESSAGE || frame[12..14] == MESSAGE_IPV6)?;
        let mut numbers = body
            .as_chunks::<8>()
            .0
            .iter()
            .map(|bytes| u64::from_be_bytes(*bytes));
        let (number, from, to) = (numbers.next()?, numbers.next()?, numbers.next()?);
        Some(Self {
            number,
            from: usize::try_from(from).ok()?,
            to: usize::try_from(to).ok().filter(|_| to != BROADCAST),
            is_request: numbers.next()? == 1,
            is_ipv6: frame[12..14] == MESSAGE_IPV6,
            size: frame.len() - 14,
        })
    }
}
