//! The simulated packet, with the fields that rules can match.

use std::net::IpAddr;

use crate::ether_type::{IPV4, IPV6};
use crate::table::state;

/// A byte string in which `None` stands for an unknown byte.
pub(super) type Bytes = Vec<Option<u8>>;

pub(super) fn known(bytes: &[u8]) -> Bytes {
    bytes.iter().copied().map(Some).collect()
}

/// A protocol with ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Transport {
    /// TCP.
    Tcp = 6,
    /// UDP.
    Udp = 17,
}

/// A network interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Interface {
    /// Its name. With a final `*`, it stands for all interfaces whose names begin like that.
    pub name: String,
    /// Its index.
    pub index: u32,
    /// Its link group, if known.
    pub group: Option<u32>,
}

/// What a packet carries after the start of its connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Later {
    /// Some data.
    Data,
    /// Only TCP's acknowledgement.
    Acknowledgement,
}

impl Interface {
    pub(super) fn known_index(&self) -> Option<u32> {
        (!self.name.ends_with('*')).then_some(self.index)
    }

    /// Whether it may be the interface with this name.
    pub(super) fn may_be(&self, name: &str) -> bool {
        let prefix = self.name.strip_suffix('*');
        prefix.map_or(self.name == name, |prefix| name.starts_with(prefix))
    }
}

/// The first packet of a connection, the reply to it, or any later one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Packet {
    /// Whether the packet is IPv6.
    pub ipv6: bool,
    /// The source address, if known.
    pub source: Option<IpAddr>,
    /// The destination address, if known.
    pub destination: Option<IpAddr>,
    /// The transport protocol.
    pub transport: Transport,
    /// The source port and the destination port; 0 if unknown.
    pub ports: [u16; 2],
    /// The input interface; `None` for a locally generated packet.
    pub input: Option<Interface>,
    /// The output interface; `None` for local delivery.
    pub output: Option<Interface>,
    /// For a bridged packet, the name of the bridge: `bridge` family chains are traced. If `None`,
    /// IP chains are.
    pub bridge: Option<String>,
    /// Whether the packet is the reply to the first packet of the connection.
    pub is_reply: bool,
    /// Set if the packet stands for all later ones of any connection. `is_reply` then says only
    /// that the connection is established, and its direction and its NAT are unknown.
    pub later: Option<Later>,
    /// Whether DNAT was applied to the packet's connection.
    pub translated: bool,
    /// Whether the packet passes a strict reverse-path check: the route to its source uses the
    /// input interface.
    pub has_route_back: bool,
    /// Whether an earlier rule may have set a mark on the packet.
    pub marked: bool,
}

impl Packet {
    /// Returns the reply to this packet.
    #[must_use]
    pub fn reply(&self) -> Self {
        Self {
            source: self.destination,
            destination: self.source,
            ports: [self.ports[1], self.ports[0]],
            input: self.output.clone(),
            output: self.input.clone(),
            is_reply: true,
            ..self.clone()
        }
    }

    /// Returns the packet's `ct state` bit: `established` for a reply, otherwise `new`.
    pub(super) fn state(&self) -> u32 {
        if self.is_reply {
            state::ESTABLISHED
        } else {
            state::NEW
        }
    }

    /// Returns the TCP flags: SYN for the first packet, SYN-ACK for the reply, and then ACK.
    pub(super) fn tcp_flags(&self) -> u8 {
        match self.later {
            Some(Later::Data) => 0x18,
            Some(Later::Acknowledgement) => 0x10,
            None if self.is_reply => 0x12,
            None => 0x02,
        }
    }

    /// Returns the two ports, unless one is unknown.
    pub(super) fn known_ports(&self) -> Option<[u16; 2]> {
        Some(self.ports).filter(|ports| !ports.contains(&0))
    }

    pub(super) fn ether_type(&self) -> [u8; 2] {
        let ether_type = if self.ipv6 { IPV6 } else { IPV4 };
        ether_type.to_be_bytes()
    }

    /// The address types (`RTN_*`) of the source and the destination.
    pub(super) fn address_types(&self) -> [u8; 2] {
        [&self.input, &self.output].map(|side| {
            if side.is_some() {
                libc::RTN_UNICAST
            } else {
                libc::RTN_LOCAL
            }
        })
    }

    pub(super) fn address(&self, address: Option<IpAddr>) -> Bytes {
        match address {
            Some(IpAddr::V4(address)) => known(&address.octets()),
            Some(IpAddr::V6(address)) => known(&address.octets()),
            None => vec![None; if self.ipv6 { 16 } else { 4 }],
        }
    }

    pub(super) fn link_header(&self) -> Bytes {
        [vec![None; 12], known(&self.ether_type())].concat()
    }

    pub(super) fn network_header(&self) -> Bytes {
        // Of the bytes before the addresses, only that of the protocol is known.
        let (before_addresses, protocol) = if self.ipv6 { (8, 6) } else { (12, 9) };
        let mut start = vec![None; before_addresses];
        start[protocol] = Some(self.transport as u8);
        [
            start,
            self.address(self.source),
            self.address(self.destination),
        ]
        .concat()
    }

    pub(super) fn transport_header(&self) -> Bytes {
        // The sequence numbers and the header length lie between the ports and TCP's flags.
        let flags = (self.transport == Transport::Tcp).then(|| self.tcp_flags());
        let bytes = |ports: [u16; 2]| known(ports.map(u16::to_be_bytes).as_flattened());
        [
            self.known_ports().map_or(vec![None; 4], bytes),
            vec![None; 9],
            vec![flags],
        ]
        .concat()
    }
}

/// An interface name, zero-padded to `IFNAMSIZ`. All zeros without an interface.
pub(super) fn name_of(interface: Option<&Interface>) -> Bytes {
    padded(interface.map_or("", |interface| &interface.name))
}

pub(super) fn padded(name: &str) -> Bytes {
    let prefix = name.strip_suffix('*');
    let mut bytes = known(prefix.unwrap_or(name).as_bytes());
    bytes.resize(libc::IFNAMSIZ, prefix.is_none().then_some(0));
    bytes
}
