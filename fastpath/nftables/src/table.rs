//! The model of an nftables table: the subset of nftables that Weft uses.
//!
//! Desired and actual tables have the same type, so they can be compared. Unsupported constructs
//! decode as `Other`.
//!
//! In this module, "the register" is nftables register 1. Loading further fields after it builds a
//! concatenated key, in which each field is padded to a multiple of 4 bytes and an interface name
//! takes 16 bytes.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use crate::elements::Elements;
use crate::ip_version::IpVersion;
use crate::nat::{NatMap, Translation};
use crate::uapi::{NFT_SET_EVAL, NFT_SET_INTERVAL, NFT_SET_MAP, NFT_SET_TIMEOUT};

/// The name of an interface or a chain in an [`Element`]. Cloning it does not allocate, which
/// matters because each container has dozens of elements.
pub type Name = smol_str::SmolStr;

/// Identifies a table by family and name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TableId {
    /// The address family.
    pub family: Family,
    /// The table name, unique within the family.
    pub name: String,
    /// A description for log and error messages, such as "source filter".
    pub what: &'static str,
}

impl fmt::Display for TableId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "nftables table {} {}", self.family, self.name)
    }
}

/// The nftables address family, which determines the packets that a table sees.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Family {
    /// IPv4 and IPv6.
    Inet,
    /// IPv4.
    Ipv4,
    /// IPv6.
    Ipv6,
    /// Frames that traverse a bridge.
    Bridge,
    /// `netdev`: all traffic of one interface.
    Device,
    /// ARP packets to and from the host.
    Arp,
}

impl Family {
    /// All families.
    pub const ALL: [Self; 6] = [
        Self::Inet,
        Self::Ipv4,
        Self::Ipv6,
        Self::Bridge,
        Self::Device,
        Self::Arp,
    ];
}

impl fmt::Display for Family {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Inet => "inet",
            Self::Ipv4 => "ip",
            Self::Ipv6 => "ip6",
            Self::Bridge => "bridge",
            Self::Device => "netdev",
            Self::Arp => "arp",
        })
    }
}

/// The actual state of a table in the kernel, with its counters.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TableState {
    /// The table, or `None` if it does not exist.
    pub table: Option<Table>,
    /// The rule counters since the table was last replaced, keyed by chain and rule comment.
    pub counts: BTreeMap<(String, String), Count>,
}

/// The value of a `counter` expression.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Count {
    /// Packets.
    pub packets: u64,
    /// Bytes, from the network header on.
    pub bytes: u64,
}

impl Count {
    /// Adds two counters, saturating on overflow.
    pub fn plus(self, other: Self) -> Self {
        Self {
            packets: self.packets.saturating_add(other.packets),
            bytes: self.bytes.saturating_add(other.bytes),
        }
    }
}

/// A table.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Table {
    /// `NFT_TABLE_F_*` flags. 1 is `dormant`, which disables the table.
    pub flags: u32,
    /// The chains, by name.
    pub chains: BTreeMap<String, Chain>,
    /// The sets, by name.
    pub sets: BTreeMap<String, Set>,
}

impl Table {
    /// Adds a chain, or replaces the one with this name.
    pub fn add_chain(&mut self, name: impl Into<String>, chain: Chain) {
        self.chains.insert(name.into(), chain);
    }

    /// Adds a set, or replaces the one with this name.
    pub fn add_set(&mut self, name: impl Into<String>, set: Set) {
        self.sets.insert(name.into(), set);
    }

    /// Whether the table sees any packet. A new table gets its base chains in a second transaction,
    /// so a process that dies between the two leaves a table without them.
    pub fn has_base_chain(&self) -> bool {
        self.chains.values().any(|chain| chain.base.is_some())
    }
}

/// A chain of rules.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct Chain {
    /// The hook of a base chain. `None` for a regular chain, which is reached only by `jump` or
    /// `goto`.
    pub base: Option<Base>,
    /// The rules, in order.
    pub rules: Vec<Rule>,
}

impl Chain {
    /// Returns a chain without a hook.
    pub fn regular(rules: impl Into<Vec<Rule>>) -> Self {
        Self {
            base: None,
            rules: rules.into(),
        }
    }

    /// Whether adding this chain affects traffic at once: it has a hook, or a `ct` expression that
    /// enables conntrack.
    pub(crate) fn takes_effect(&self) -> bool {
        self.base.is_some() || self.uses_conntrack()
    }

    pub(crate) fn uses_conntrack(&self) -> bool {
        let mut parts = self.rules.iter().flat_map(|rule| rule.expressions.iter());
        parts.any(|part| matches!(part, Expression::Ct(_)))
    }
}

/// The hook, priority and policy of a base chain.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Base {
    /// The chain type: `filter`, `nat` or `route`.
    pub kind: String,
    /// The netfilter hook number.
    pub hook: u32,
    /// The interface to hook. Only for tables of [`Family::Device`].
    pub device: Option<String>,
    /// The priority within the hook. Lower values run first.
    pub priority: i32,
    /// The chain policy: `accept` if true, otherwise `drop`.
    pub accepts: bool,
}

/// A rule. Its expressions are evaluated from left to right until one does not match.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct Rule {
    /// The expressions. Copies of a table share them.
    pub expressions: Arc<[Expression]>,
    /// The purpose of the rule, shown by `nft list table`.
    pub comment: Arc<str>,
}

/// One nftables expression. Loads write to the register, and matches read from it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Expression {
    /// Loads packet metadata (`meta`).
    Meta(Meta),
    /// Loads bytes of the packet (`payload`).
    Payload {
        /// The base header.
        header: Header,
        /// The offset from the start of the header, in bytes.
        offset: u32,
        /// The length in bytes.
        length: u32,
    },
    /// Appends bytes of the packet to the values already loaded, forming a concatenated key.
    ConcatPayload {
        /// The offset within the key, in bytes.
        at: u32,
        /// The base header.
        header: Header,
        /// The offset from the start of the header, in bytes.
        offset: u32,
        /// The length in bytes.
        length: u32,
    },
    /// Appends the packet mark to the values already loaded, at this offset within the key, in
    /// bytes.
    ConcatMark(u32),
    /// Loads the next value of a counter that cycles from 0 to N - 1 (`numgen inc mod N`).
    RoundRobin(u32),
    /// Loads the destination's address type (`fib daddr type`).
    DestinationType,
    /// Loads the source's address type (`fib saddr type`).
    SourceType,
    /// Loads the ifindex of the input interface if the route to the source leaves there, and else 0
    /// (`fib saddr . iif oif`).
    ReversePath,
    /// Loads 1 if the socket for the packet is bound to all addresses, and else 0
    /// (`socket wildcard`). The rule ends if there is no socket.
    SocketWildcard,
    /// Loads a field of the packet's conntrack entry (`ct`).
    Ct(CtKey),
    /// Loads the source address of the original or the reply tuple of the conntrack entry.
    CtSource {
        /// Whether to use the reply tuple.
        reply: bool,
        /// Whether the address is IPv6.
        ipv6: bool,
    },
    /// Loads the address to which the client has sent, before any DNAT.
    CtOriginalDestination {
        /// Whether the address is IPv6.
        ipv6: bool,
    },
    /// Loads a constant (`immediate`).
    Value(Vec<u8>),
    /// Stores the register in a field of the conntrack entry. For labels, it sets bits but never
    /// clears them.
    SetCt(CtKey),
    /// Stores the register in the packet's mark or priority.
    SetMeta(Meta),
    /// ANDs the register with this mask.
    Masked(Vec<u8>),
    /// ORs the register with these bits.
    Ored(Vec<u8>),
    /// Matches if the register equals these bytes.
    Is(Vec<u8>),
    /// Matches if the register differs from these bytes.
    IsNot(Vec<u8>),
    /// Matches if the register is at least this big-endian value.
    AtLeast(Vec<u8>),
    /// Matches if the register is at most this big-endian value.
    AtMost(Vec<u8>),
    /// Matches if the register is in the named set.
    In(String),
    /// Matches if the register is not in the named set.
    NotIn(String),
    /// Looks up the register in a verdict map and jumps to the resulting chain (`vmap`). A miss
    /// ends the rule.
    VerdictMap(String),
    /// Looks up the register in a map and loads the resulting value. A miss ends the rule.
    MapLookup(String),
    /// Overwrites bytes of the packet with the register, without updating checksums.
    Write {
        /// The base header.
        header: Header,
        /// The offset from the start of the header, in bytes.
        offset: u32,
        /// The length in bytes.
        length: u32,
    },
    /// Overwrites the TTL of an IPv4 packet with the register, and updates the header checksum.
    SetTtl,
    /// Loads the TCP MSS that fits the routes to both the destination and the source (`rt mtu`).
    RouteMss,
    /// Converts the two bytes in the register to network byte order.
    Htons,
    /// Lowers the MSS option of a TCP packet to the register. The kernel never raises it.
    SetMss,
    /// Matches if the packets with the key in the register exceed a rate limit (`limit rate over`).
    /// The named dynamic set holds one token bucket per key.
    OverRate(String, Limit),
    /// Matches if the key in the register has more open connections than the limit, counting this
    /// one (`ct count over`). The named set holds the counts, and must be created with
    /// [`Set::counting`].
    OverConnections(String, u32),
    /// Adds the key in the register to a dynamic set, or refreshes its timeout (`update @set`).
    UpdateSet(String),
    /// Counts the packet in the element of a dynamic set that has the key in the register. A full
    /// set ends the rule.
    CountIn(String),
    /// Counts the packet.
    Counter,
    /// Drops the packet. This verdict is final.
    Drop,
    /// Drops the packet and notifies the sender. It is written as ICMP's "port unreachable".
    Reject,
    /// Accepts the packet in this table. Other tables may still drop it.
    Accept,
    /// Replaces the register with an ifindex, as `jhash … mod 1 offset N`. `nft` would print a
    /// plain constant as the interface's name, and refuse that name while the interface does not
    /// exist.
    Ifindex(u32),
    /// Transmits the packet on the ifindex in the register (`fwd`). Only for tables of
    /// [`Family::Device`].
    Fwd,
    /// Continues in another chain and does not return.
    Goto(String),
    /// Continues in another chain, and returns from there.
    Jump(String),
    /// Returns to the calling chain.
    Return,
    /// Rewrites the source to the egress interface's address and a random port
    /// (`masquerade fully-random`).
    Masquerade,
    /// The same with a port between the one in the register and the one from the preceding
    /// [`Expression::Port`].
    MasqueradeToPorts {
        /// Whether each connection gets a random port. Otherwise those of one socket share theirs.
        is_random: bool,
    },
    /// Rewrites the destination to the address in the register (DNAT). No later chain can translate
    /// it again.
    Dnat {
        /// The IP version of the address.
        version: IpVersion,
        /// Whether a new port follows the address in the register.
        with_port: bool,
    },
    /// Loads a port for the following translation into a separate register.
    Port(u16),
    /// Rewrites the destination to the address in the register and the port from the preceding
    /// [`Expression::Port`].
    DnatToPort(IpVersion),
    /// Rewrites the source to the address in the register (SNAT). The source port is kept if it is
    /// free.
    Snat(IpVersion),
    /// The same with a random port (`fully-random`).
    SnatRandom(IpVersion),
    /// Rewrites the source to the address in the register and the port from the preceding
    /// [`Expression::Port`].
    SnatToPort(IpVersion),
    /// Matches `--ctstate RELATED,ESTABLISHED,DNAT`. Encoded as an xtables match, as iptables-nft
    /// does.
    Established,
    /// An unsupported expression, by name. Only decoded, never written.
    Other(String),
}

/// A packet rate limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Limit {
    /// The number of packets allowed per period.
    pub packets: u64,
    /// The length of the period, in seconds.
    pub seconds: u64,
    /// The burst size, in packets.
    pub burst: u32,
}

impl Limit {
    /// `<packets>/second burst <burst> packets`
    pub const fn per_second(packets: u32, burst: u32) -> Self {
        Self {
            packets: packets as u64,
            seconds: 1,
            burst,
        }
    }
}

/// A `meta` key: packet metadata that is not part of any header.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Meta {
    /// The name of the input interface (`iifname`).
    InterfaceIn,
    /// The name of the output interface (`oifname`).
    InterfaceOut,
    /// The link group of the input interface (`iifgroup`).
    GroupIn,
    /// The link group of the output interface (`oifgroup`).
    GroupOut,
    /// The ifindex of the input interface, or 0 (`iif`).
    IndexIn,
    /// The driver of the input interface (`iifkind`). A physical NIC matches nothing.
    KindIn,
    /// The driver of the output interface (`oifkind`).
    KindOut,
    /// IPv4 or IPv6 (`nfproto`).
    Family,
    /// The EtherType behind any VLAN tag (`protocol`).
    EtherType,
    /// The hardware type of the input interface (`iiftype`), in host byte order.
    LinkType,
    /// The layer 4 protocol, such as UDP (`l4proto`).
    Protocol,
    /// The packet mark (fwmark), which rules can set and policy routing can match.
    Mark,
    /// The class for traffic control (`priority`), in host byte order.
    Priority,
    /// The user ID of the sending socket (`skuid`). A packet without a socket matches nothing.
    User,
    /// The length in bytes, from the network header on, in host byte order.
    Length,
    /// Whether the frame is for this host, for a group or for another host (`pkttype`), in one
    /// byte.
    PacketType,
}

/// A `ct` key: a field of the packet's conntrack entry. A packet without an entry has only a state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum CtKey {
    /// The conntrack state: one of the bits in [`state`].
    State,
    /// 0 for the original direction, 1 for the reply direction.
    Direction,
    /// The `IPS_*` status bits, which show for example whether NAT was applied.
    Status,
    /// The connection mark (connmark).
    Mark,
    /// The 128 connection label bits.
    Labels,
}

/// The values of [`CtKey::Direction`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CtDirection {
    /// From the client to the server.
    Original = 0,
    /// From the server to the client.
    Reply = 1,
}

/// The bits of [`CtKey::Status`] (`IPS_*`).
pub mod status {
    /// The connection is related to another, whose helper has expected it.
    pub const EXPECTED: u32 = 1;
    /// The entry is in the conntrack table, because its first packet has passed all hooks.
    pub const CONFIRMED: u32 = 1 << 3;
    /// The source of the connection is translated.
    pub const SNAT: u32 = 1 << 4;
    /// The destination of the connection is translated.
    pub const DNAT: u32 = 1 << 5;
}

/// The bits of [`CtKey::State`].
pub mod state {
    /// The packet belongs to no connection and cannot start one.
    pub const INVALID: u32 = 1;
    /// The connection has seen packets in both directions.
    pub const ESTABLISHED: u32 = 1 << 1;
    /// The packet starts a connection, or conntrack picked up the flow mid-stream.
    pub const NEW: u32 = 1 << 3;
    /// The packet is related to another connection, as an ICMP error is.
    pub const RELATED: u32 = 1 << 2;
    /// The packet is exempt from conntrack (`notrack`).
    pub const UNTRACKED: u32 = 1 << 6;
}

/// The header that a payload offset is relative to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Header {
    /// Ethernet.
    Link,
    /// IPv4, IPv6 or ARP.
    Network,
    /// TCP or UDP.
    Transport,
}

/// A named set or map.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Set {
    /// The type of the elements.
    pub key: Key,
    /// `NFT_SET_*` flags; 0 for a plain, mutable set.
    pub flags: u32,
    /// The element timeout in seconds; 0 for none.
    pub timeout: u64,
    /// The maximum number of elements; 0 for no limit.
    pub size: u32,
    /// The elements. For a dynamic set, only the initial ones.
    pub elements: Elements,
}

impl Set {
    const DYNAMIC: u32 = NFT_SET_TIMEOUT | NFT_SET_EVAL;

    /// The kernel's default size limit for a dynamic set. A set with this limit is created without
    /// a size attribute, so its hash table starts small and grows on demand.
    ///
    /// Given an explicit size, the kernel would allocate all buckets up front and scan them every
    /// second. For 65,535 elements, each scan costs five million instructions.
    pub const GROWING: u32 = 65_535;

    /// Returns a static set, whose elements are written by the caller and not by rules.
    pub fn new(key: Key, elements: Elements) -> Self {
        Self {
            key,
            flags: 0,
            timeout: 0,
            size: 0,
            elements,
        }
    }

    /// A static set of those `addresses` that have this IP version.
    pub fn addresses<'a>(
        version: IpVersion,
        addresses: impl IntoIterator<Item = &'a IpAddr>,
    ) -> Self {
        let elements = addresses
            .into_iter()
            .filter(|address| IpVersion::of(**address) == version)
            .map(|address| Element::Address(*address));
        Self::new(version.key(), elements.collect())
    }

    /// A static set of interface names.
    pub fn interfaces(names: impl IntoIterator<Item = impl Into<Name>>) -> Self {
        let elements = names
            .into_iter()
            .map(|name| Element::Interface(name.into()));
        Self::new(Key::Interface, elements.collect())
    }

    /// A static set of ports.
    pub fn ports(ports: impl IntoIterator<Item = u16>) -> Self {
        Self::new(Key::Port, ports.into_iter().map(Element::Port).collect())
    }

    /// A verdict map that jumps to chains. Its elements are [`Element::Chain`] or
    /// [`Element::MarkChain`].
    pub fn chains(key: Key, elements: Elements) -> Self {
        Self {
            flags: NFT_SET_MAP,
            ..Self::new(key, elements)
        }
    }

    /// A map from an (IPv4 address, MAC) pair to a next-hop MAC. Its elements are
    /// [`Element::NextMac`].
    pub fn next_macs(elements: Elements) -> Self {
        Self {
            flags: NFT_SET_MAP,
            ..Self::new(Key::Ipv4Mac, elements)
        }
    }

    /// An interval set of inclusive address ranges, which must not overlap or be adjacent.
    pub fn ranges(key: Key, ranges: &[(IpAddr, IpAddr)]) -> Self {
        let after = |last: IpAddr| match last {
            IpAddr::V4(four) => four
                .to_bits()
                .checked_add(1)
                .map(|bits| Ipv4Addr::from_bits(bits).into()),
            IpAddr::V6(six) => six
                .to_bits()
                .checked_add(1)
                .map(|bits| Ipv6Addr::from_bits(bits).into()),
        };
        let mut elements = Elements::default();
        for &(first, last) in ranges {
            elements.insert(Element::Bound(first, Bound::Begin));
            // A range that ends at the highest address has no end element.
            if let Some(end) = after(last) {
                elements.insert(Element::Bound(end, Bound::End));
            }
        }
        Self {
            flags: NFT_SET_INTERVAL,
            ..Self::new(key, elements)
        }
    }

    /// An interval set of inclusive port ranges, which must not overlap or be adjacent.
    pub fn port_ranges(ranges: &[(u16, u16)]) -> Self {
        let mut elements = Elements::default();
        for &(first, last) in ranges {
            elements.insert(Element::PortBound(first, Bound::Begin));
            if let Some(end) = last.checked_add(1) {
                elements.insert(Element::PortBound(end, Bound::End));
            }
        }
        Self {
            flags: NFT_SET_INTERVAL,
            ..Self::new(Key::Port, elements)
        }
    }

    /// A set to which rules add up to `size` elements, each expiring after `timeout` seconds.
    pub fn dynamic(key: Key, timeout: u64, size: u32) -> Self {
        Self {
            key,
            flags: Self::DYNAMIC,
            timeout,
            size,
            elements: Elements::default(),
        }
    }

    /// A set in which rules count connections. The kernel removes an element when its last
    /// connection has ended.
    pub fn counting(key: Key, size: u32) -> Self {
        Self {
            flags: NFT_SET_EVAL,
            ..Self::dynamic(key, 0, size)
        }
    }

    /// The definition of the set without its elements: key, flags, timeout and size.
    pub fn kind(&self) -> (Key, u32, u64, u32) {
        (self.key, self.flags, self.timeout, self.size)
    }

    /// Whether the set is dynamic: rules add its elements as packets arrive.
    pub fn is_dynamic(&self) -> bool {
        self.flags & Self::DYNAMIC != 0
    }
}

/// The type of a set's keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Key {
    /// IPv4 addresses.
    Ipv4,
    /// IPv6 addresses.
    Ipv6,
    /// Interface names.
    Interface,
    /// TCP or UDP ports.
    Port,
    /// IP protocol numbers.
    Protocol,
    /// Connection marks.
    Mark,
    /// MAC addresses.
    Mac,
    /// (IPv4 address, MAC) pairs in [`Set::next_macs`], for lookups of both destinations in an
    /// egress hook.
    Ipv4Mac,
    /// Pairs of IPv4 addresses.
    Ipv4Pair,
    /// Pairs of IPv6 addresses.
    Ipv6Pair,
    /// (Interface name, MAC) pairs.
    InterfaceMac,
    /// (Interface name, IPv4 address) pairs.
    InterfaceIpv4,
    /// (Interface name, MAC, IPv4 address) triples.
    InterfaceMacIpv4,
    /// (Interface name, IPv6 address) pairs.
    InterfaceIpv6,
    /// IPv6 addresses, for lookups of [`NDP_TARGET`](crate::field::NDP_TARGET).
    NdpTarget,
    /// (Interface name, IPv6 address) pairs, for lookups of
    /// [`NDP_TARGET`](crate::field::NDP_TARGET).
    InterfaceNdpTarget,
    /// (Interface name, MAC) pairs, for lookups of [`NDP_MAC`](crate::field::NDP_MAC).
    InterfaceNdpMac,
    /// (Interface name, packet mark) pairs.
    InterfaceMark,
    /// (Address, packet mark) pairs.
    AddressMark(IpVersion),
    /// 5-tuples: protocol, client port, server port, client address and server address.
    Connection(IpVersion),
    /// The original destinations in a DNAT map.
    Nat(NatMap),
    /// An unsupported type.
    Other,
}

/// An element of a set.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Element {
    /// An address.
    Address(IpAddr),
    /// A pair of IPv4 addresses.
    Ipv4Pair(Ipv4Addr, Ipv4Addr),
    /// A pair of IPv6 addresses.
    Ipv6Pair(Ipv6Addr, Ipv6Addr),
    /// A MAC address.
    Mac([u8; 6]),
    /// An (IPv4 address, MAC) key and the next-hop MAC that it maps to.
    NextMac(Ipv4Addr, [u8; 6], [u8; 6]),
    /// An address and the chain that a verdict map jumps to for it.
    Chain(IpAddr, Name),
    /// The same for a mark.
    MarkChain(u32, Name),
    /// The start (inclusive) or end (exclusive) of an address interval.
    Bound(IpAddr, Bound),
    /// The start (inclusive) or end (exclusive) of a port interval.
    PortBound(u16, Bound),
    /// An IP protocol number.
    Protocol(u8),
    /// A connection mark.
    Mark(u32),
    /// An interface name.
    Interface(Name),
    /// A port.
    Port(u16),
    /// An interface name and a MAC address.
    InterfaceMac(Name, [u8; 6]),
    /// An interface name and an address.
    InterfaceAddress(Name, IpAddr),
    /// An interface name, a MAC address and an IPv4 address.
    InterfaceMacIpv4(Name, [u8; 6], Ipv4Addr),
    /// An interface name and a packet mark.
    InterfaceMark(Name, u32),
    /// An address and a packet mark.
    AddressMark(IpAddr, u32),
    /// The protocol, the client and the server of a connection.
    Connection(u8, SocketAddr, SocketAddr),
    /// An entry of a DNAT map.
    Translation(Translation),
    /// The raw key of an unsupported element.
    Other(Vec<u8>),
}

/// One end of an interval. Where two intervals touch, the end of the first sorts before the start
/// of the second.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Bound {
    /// The first value after the interval.
    End,
    /// The first value in the interval.
    Begin,
}

impl fmt::Display for Element {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => write!(f, "{address}"),
            Self::Ipv4Pair(first, second) if first == second => write!(f, "{first}"),
            Self::Ipv4Pair(first, second) => write!(f, "{first} with {second}"),
            Self::Ipv6Pair(first, second) if first == second => write!(f, "{first}"),
            Self::Ipv6Pair(first, second) => write!(f, "{first} with {second}"),
            Self::Mac(mac) => f.write_str(&colons(mac)),
            Self::NextMac(address, mac, next) => {
                write!(f, "{address} with {} to {}", colons(mac), colons(next))
            }
            Self::Chain(address, chain) => write!(f, "{address} to {chain}"),
            Self::MarkChain(mark, chain) => write!(f, "{mark:#x} to {chain}"),
            Self::Bound(address, Bound::Begin) => write!(f, "from {address}"),
            Self::Bound(address, Bound::End) => write!(f, "before {address}"),
            Self::PortBound(port, Bound::Begin) => write!(f, "from {port}"),
            Self::PortBound(port, Bound::End) => write!(f, "before {port}"),
            Self::Protocol(number) => write!(f, "{number}"),
            Self::Mark(number) => write!(f, "{number:#x}"),
            Self::Interface(name) => f.write_str(name),
            Self::Port(port) => write!(f, "{port}"),
            Self::InterfaceMac(name, mac) => write!(f, "{name} with {}", colons(mac)),
            Self::InterfaceAddress(name, address) => write!(f, "{name} with {address}"),
            Self::InterfaceMacIpv4(name, _, address) => write!(f, "{name} with {address}"),
            Self::InterfaceMark(name, mark) => write!(f, "{name} with {mark:#x}"),
            Self::AddressMark(address, mark) => write!(f, "{address} with {mark:#x}"),
            Self::Connection(protocol, client, server) => {
                write!(f, "{client} to {server} by protocol {protocol}")
            }
            Self::Translation(translation) => translation.fmt(f),
            Self::Other(bytes) => write!(f, "{bytes:02x?}"),
        }
    }
}

fn colons([a, b, c, d, e, f]: &[u8; 6]) -> String {
    format!("{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{f:02x}")
}

impl Rule {
    /// Whether this rule drops or rejects unconditionally.
    pub fn drops_everything(&self) -> bool {
        let mut parts = self
            .expressions
            .iter()
            .filter(|part| **part != Expression::Counter);
        matches!(
            (parts.next(), parts.next()),
            (Some(Expression::Drop | Expression::Reject), None)
        )
    }
}
