//! An nftables table: as much of the kernel's language as our tables are written in.
//!
//! A wanted table and one that was read have the same types, so they can be compared. What we do not know becomes `Other`,
//! which nobody wants. Expressions work on the kernel's register 1. Only [`Expression::Beside`] uses what follows it: the
//! values together are one key, in which each is padded to a multiple of 4 bytes. An interface name has 16.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use crate::nat::{NatMap, Translation};
use crate::number::{NFT_SET_EVAL, NFT_SET_INTERVAL, NFT_SET_MAP, NFT_SET_TIMEOUT, RTN_LOCAL};
use crate::words::IpVersion;

/// The family and name of a table, and what it is called in messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Place {
    /// Which packets it sees.
    pub family: Family,
    /// Its name in that family.
    pub name: String,
    /// Its name in messages, such as "source filter".
    pub what: &'static str,
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "nftables table {} {}", self.family, self.name)
    }
}

/// Which packets a table sees.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Family {
    /// IPv4 and IPv6.
    Inet,
    /// IPv4.
    Ipv4,
    /// IPv6.
    Ipv6,
    /// The frames of bridges.
    Bridge,
    /// Everything that one interface receives or sends.
    Device,
}

impl fmt::Display for Family {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Inet => "inet",
            Self::Ipv4 => "ip",
            Self::Ipv6 => "ip6",
            Self::Bridge => "bridge",
            Self::Device => "netdev",
        })
    }
}

/// An existing table, and what it has counted.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TableState {
    /// The table; None: there is none.
    pub table: Option<Table>,
    /// What its rules have counted since it was last written as a whole, by chain and comment.
    pub counts: BTreeMap<(String, String), Count>,
}

/// Packets and the bytes in them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Count {
    /// Packets.
    pub packets: u64,
    /// Bytes, from the network header on.
    pub bytes: u64,
}

impl Count {
    /// The sum of both.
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
    /// The kernel's flags. 1 means "dormant": the table does nothing.
    pub flags: u32,
    /// The chains, by name.
    pub chains: BTreeMap<String, Chain>,
    /// The sets, by name.
    pub sets: BTreeMap<String, Set>,
}

impl Table {
    /// The flag of a table that the kernel removes when the process ends that has made it (`NFT_TABLE_F_OWNER`, Linux 5.12).
    pub const ENDS_WITH_PROCESS: u32 = 2;
}

/// A chain of rules.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct Chain {
    /// Where packets enter it; None: only from another chain.
    pub base: Option<Base>,
    /// The rules, in order.
    pub rules: Vec<Rule>,
}

impl Chain {
    /// Whether something begins when this is written: packets enter it, or the kernel tracks connections, because a rule asks about them.
    pub(crate) fn takes_effect(&self) -> bool {
        let mut parts = self.rules.iter().flat_map(|rule| &rule.expressions);
        self.base.is_some() || parts.any(|part| matches!(part, Expression::Tracked(_)))
    }
}

/// The hook of a chain.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Base {
    /// The kind of chain: `filter` or `nat`.
    pub kind: String,
    /// The kernel's number of the hook.
    pub hook: u32,
    /// The interface whose packets it sees; only in tables of [`Family::Device`].
    pub device: Option<String>,
    /// Its priority among the chains of the hook. Lower ones come first.
    pub priority: i32,
    /// Whether packets are accepted that no rule has decided about; otherwise they are dropped.
    pub accepts: bool,
}

/// A rule: expressions from left to right, until one does not hold.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct Rule {
    /// The expressions.
    pub expressions: Vec<Expression>,
    /// What it is for, shown by `nft list table`.
    pub comment: String,
}

/// One part of a rule.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Expression {
    /// Takes a fact about the packet.
    Meta(Meta),
    /// Takes bytes of the packet.
    Payload {
        /// From the start of which header.
        header: Header,
        /// The first byte.
        offset: u32,
        /// How many.
        length: u32,
    },
    /// Takes bytes of the packet beside what was taken before; together they are one key.
    Beside {
        /// Where they are in the key, in bytes.
        at: u32,
        /// From the start of which header.
        header: Header,
        /// The first byte.
        offset: u32,
        /// How many.
        length: u32,
    },
    /// Takes the next of the numbers below this one, in turn.
    InTurn(u32),
    /// Takes the kind of the destination address; [`Expression::this_host`] is one.
    DestinationKind,
    /// Takes the kind of the source address; [`Expression::this_host`] is one.
    SourceKind,
    /// Takes a fact about the connection of the packet.
    Tracked(Tracked),
    /// Takes the source address that the packets of the connection have in one direction.
    TrackedSource {
        /// Whether it is the direction of the answers.
        reply: bool,
        /// Whether it is an IPv6 address.
        ipv6: bool,
    },
    /// Takes these bytes.
    Value(Vec<u8>),
    /// Writes what was taken into this fact about the connection. Of labels, it only sets those that are set in what was taken.
    Track(Tracked),
    /// Makes what was taken the mark of the packet.
    SetMark,
    /// Keeps of what was taken the bits that are set here.
    Masked(Vec<u8>),
    /// Holds when what was taken are these bytes.
    Is(Vec<u8>),
    /// Holds when what was taken are not these bytes.
    IsNot(Vec<u8>),
    /// Holds when what was taken is this number or larger. All bytes are compared, the first one first.
    AtLeast(Vec<u8>),
    /// Holds when what was taken is this number or smaller.
    AtMost(Vec<u8>),
    /// Holds when what was taken is in the set.
    In(String),
    /// Holds when what was taken is not in the set.
    NotIn(String),
    /// Continues in the chain that the map has for what was taken, and returns from there. Holds when there is one.
    ChainOf(String),
    /// Takes the value that the map has for what was taken. Holds when there is one.
    ValueOf(String),
    /// Writes what was taken over bytes of the packet. No checksum is changed.
    Write {
        /// From the start of which header.
        header: Header,
        /// The first byte.
        offset: u32,
        /// How many.
        length: u32,
    },
    /// Holds when packets with the key that was taken come more often than this. The kernel keeps a counter for each key
    /// in the set, which must be dynamic.
    Above(String, Limit),
    /// Counts the connection for the key that was taken, and holds when that key has more open ones than this. The set must be
    /// made by [`Set::counting`].
    MoreConnections(String, u32),
    /// Puts the key that was taken into the set, which must be dynamic. If it is there already, its timeout starts again.
    Remember(String),
    /// Counts the packet.
    Counter,
    /// Drops the packet for good.
    Drop,
    /// Drops the packet and tells its sender. We never write it.
    Reject,
    /// Accepts the packet in this table. Other tables may still drop it.
    Accept,
    /// Sends the packet out of the interface whose index was taken. Only in tables of [`Family::Device`].
    SendBy,
    /// Continues in another chain and does not return.
    Goto(String),
    /// Continues in another chain, and returns from there.
    Jump(String),
    /// Returns to the chain from which this one was entered.
    Return,
    /// Gives the packet the address of the interface by which it leaves, and a random port.
    Masquerade,
    /// Makes the address that was taken the destination of the connection. No later chain can translate it again.
    Dnat {
        /// The version of the address.
        version: IpVersion,
        /// Whether a new port follows the address.
        with_port: bool,
    },
    /// Takes this port for [`Expression::DnatToPort`].
    Port(u16),
    /// Makes the address and the [`Expression::Port`] that were taken the destination of the connection.
    DnatToPort(IpVersion),
    /// Makes the address that was taken the source of the connection. The port stays if it is free.
    Snat(IpVersion),
    /// Holds for packets of connections that were accepted before, or whose destination was translated. Written as `iptables` writes it.
    Established,
    /// Something we never write.
    Other(String),
}

impl Expression {
    /// Holds when the kind of address that was taken is "an address of this host".
    pub fn this_host() -> Self {
        Self::Is(RTN_LOCAL.to_ne_bytes().to_vec())
    }
}

/// How often packets may come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Limit {
    /// This many packets ...
    pub packets: u64,
    /// ... in this many seconds.
    pub seconds: u64,
    /// How many may come at once after a pause.
    pub burst: u32,
}

/// A fact about a packet that is not in it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Meta {
    /// The name of the interface it came in by.
    InterfaceIn,
    /// The name of the interface it will leave by.
    InterfaceOut,
    /// The link group of the interface it came in by.
    GroupIn,
    /// The link group of the interface it will leave by.
    GroupOut,
    /// IPv4 or IPv6.
    Family,
    /// The protocol in it, such as UDP.
    Protocol,
    /// A number that rules can set, and by which a route can be chosen.
    Mark,
}

/// A fact about the connection of a packet, from the kernel's connection tracking. A packet without a connection has only a
/// state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Tracked {
    /// How the packet belongs to its connection: one bit of [`state`].
    State,
    /// 0 for a packet from the one who began the connection, 1 for an answer to it.
    Direction,
    /// What has happened to the connection, such as a translation of its addresses (the bits `IPS_*`).
    Status,
    /// A number that rules can set.
    Mark,
    /// 128 bits that rules can set.
    Labels,
}

/// The bits of [`Tracked::State`].
pub mod state {
    /// The packet belongs to no connection, and cannot begin one.
    pub const INVALID: u32 = 1;
    /// The packet belongs to a connection in which both sides have already sent packets.
    pub const ESTABLISHED: u32 = 1 << 1;
    /// The packet begins a connection, or a flow that looks like one.
    pub const NEW: u32 = 1 << 3;
    /// The packet is about another connection: an error message, for example.
    pub const RELATED: u32 = 1 << 2;
    /// Connections of such packets are not tracked.
    pub const UNTRACKED: u32 = 1 << 6;
}

/// A header of a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Header {
    /// Ethernet.
    Link,
    /// IPv4, IPv6 or ARP.
    Network,
    /// TCP or UDP.
    Transport,
}

/// A set that rules use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Set {
    /// What its elements are.
    pub key: Key,
    /// The kernel's flags; 0: a plain set whose elements may change.
    pub flags: u32,
    /// After how many seconds the kernel removes an element; 0: never.
    pub timeout: u64,
    /// How many elements it may have; 0: any number.
    pub size: u32,
    /// The elements; for a dynamic set those that it begins with.
    pub elements: BTreeSet<Element>,
}

impl Set {
    const DYNAMIC: u32 = NFT_SET_TIMEOUT | NFT_SET_EVAL;

    /// The size that the kernel gives a set to which rules add elements, if it is told none. Such a set begins small and grows.
    /// One that is told its size has all its buckets from the start, and the kernel looks through them every second: that is five
    /// million instructions for this size.
    pub const GROWING: u32 = 65_535;

    /// A set whose elements the caller writes.
    pub fn new(key: Key, elements: BTreeSet<Element>) -> Self {
        Self { key, flags: 0, timeout: 0, size: 0, elements }
    }

    /// A map from keys to chains; its elements are [`Element::Chain`].
    pub fn chains(key: Key, elements: BTreeSet<Element>) -> Self {
        Self { flags: NFT_SET_MAP, ..Self::new(key, elements) }
    }

    /// Returns a map that gives a MAC address for an IPv4 address together with its MAC address. The elements are
    /// [`Element::NextMac`].
    pub fn next_macs(elements: BTreeSet<Element>) -> Self {
        Self { flags: NFT_SET_MAP, ..Self::new(Key::Ipv4Mac, elements) }
    }

    /// A set of ranges of addresses, given by their first and last ones. No two ranges may touch each other.
    pub fn ranges(key: Key, ranges: &[(IpAddr, IpAddr)]) -> Self {
        let after = |last: IpAddr| match last {
            IpAddr::V4(four) => four.to_bits().checked_add(1).map(|bits| Ipv4Addr::from_bits(bits).into()),
            IpAddr::V6(six) => six.to_bits().checked_add(1).map(|bits| Ipv6Addr::from_bits(bits).into()),
        };
        let ends = |(first, last): &(IpAddr, IpAddr)| {
            // A range up to the last address that there is has no end.
            let end = after(*last).map(|address| Element::Bound(address, Bound::End));
            [Some(Element::Bound(*first, Bound::Begin)), end].into_iter().flatten()
        };
        Self { flags: NFT_SET_INTERVAL, ..Self::new(key, ranges.iter().flat_map(ends).collect()) }
    }

    /// A set of ranges of ports, given by their first and last ones. No two ranges may touch each other.
    pub fn port_ranges(ranges: &[(u16, u16)]) -> Self {
        let ends = |(first, last): &(u16, u16)| {
            let end = last.checked_add(1).map(|port| Element::PortBound(port, Bound::End));
            [Some(Element::PortBound(*first, Bound::Begin)), end].into_iter().flatten()
        };
        Self { flags: NFT_SET_INTERVAL, ..Self::new(Key::Port, ranges.iter().flat_map(ends).collect()) }
    }

    /// A set to which rules add elements. The kernel removes each after this many seconds.
    pub fn dynamic(key: Key, timeout: u64, size: u32) -> Self {
        Self { key, flags: Self::DYNAMIC, timeout, size, elements: BTreeSet::new() }
    }

    /// A set in which rules count connections. The kernel removes an element when its last connection has ended.
    pub fn counting(key: Key, size: u32) -> Self {
        Self { flags: NFT_SET_EVAL, ..Self::dynamic(key, 0, size) }
    }

    /// Everything about it but its elements.
    pub fn kind(&self) -> (Key, u32, u64, u32) {
        (self.key, self.flags, self.timeout, self.size)
    }

    /// Whether rules add its elements.
    pub fn is_dynamic(&self) -> bool {
        self.flags & Self::DYNAMIC != 0
    }
}

/// What the elements of a set are.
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
    /// Protocols in IP packets, by their numbers.
    Protocol,
    /// Marks of connections.
    Mark,
    /// MAC addresses.
    Mac,
    /// IPv4 addresses with a MAC address each.
    Ipv4Mac,
    /// Pairs of IPv4 addresses.
    Ipv4Pair,
    /// Pairs of IPv6 addresses.
    Ipv6Pair,
    /// Interface names with a MAC address each.
    InterfaceMac,
    /// Interface names with an IPv4 address each.
    InterfaceIpv4,
    /// Interface names with a MAC address and an IPv4 address each.
    InterfaceMacIpv4,
    /// Interface names with an IPv6 address each.
    InterfaceIpv6,
    /// Connections: the protocol, the ports of client and server, and their addresses.
    Connection(IpVersion),
    /// Destinations, in a map that gives a new one for each.
    Nat(NatMap),
    /// Something else.
    Other,
}

/// An element of a set.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Element {
    /// An address.
    Address(IpAddr),
    /// Two addresses.
    Ipv4Pair(Ipv4Addr, Ipv4Addr),
    /// Two addresses.
    Ipv6Pair(Ipv6Addr, Ipv6Addr),
    /// A MAC address.
    Mac([u8; 6]),
    /// An address with its MAC address, and the MAC address that a map has for both.
    NextMac(Ipv4Addr, [u8; 6], [u8; 6]),
    /// An address and the chain that a map has for it.
    Chain(IpAddr, String),
    /// The first address of a range, or the first one after it.
    Bound(IpAddr, Bound),
    /// The first port of a range, or the first one after it.
    PortBound(u16, Bound),
    /// A protocol.
    Protocol(u8),
    /// A mark.
    Mark(u32),
    /// An interface name.
    Interface(String),
    /// A port.
    Port(u16),
    /// An interface name and a MAC address.
    InterfaceMac(String, [u8; 6]),
    /// An interface name and an address.
    InterfaceAddress(String, IpAddr),
    /// An interface name and both addresses.
    InterfaceMacIpv4(String, [u8; 6], Ipv4Addr),
    /// The protocol, the client and the server of a connection.
    Connection(u8, SocketAddr, SocketAddr),
    /// A destination, and the new one that a map has for it.
    Translation(Translation),
    /// Bytes that are none of these.
    Other(Vec<u8>),
}

/// One end of a range.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Bound {
    /// The first address in it.
    Begin,
    /// The first address after it.
    End,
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
    /// Whether no packet passes this rule.
    pub fn drops_everything(&self) -> bool {
        let mut parts = self.expressions.iter().filter(|part| **part != Expression::Counter);
        matches!((parts.next(), parts.next()), (Some(Expression::Drop | Expression::Reject), None))
    }
}
