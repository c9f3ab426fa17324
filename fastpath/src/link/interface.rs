//! One network interface. Desired and actual state use the same type.
//!
//! Desired state omits the properties that may have any value (the MAC address is `None`, or a flag
//! is absent from the map), and actual state omits the properties that could not be read. So one
//! comparison shows whether an interface has converged, and all properties are observed, planned,
//! printed and applied in the same way.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use ipnet::IpNet;

use crate::MacAddr;
use crate::names::{BridgeName, Mark};
use crate::vxlan::VxlanSettings;

/// One network interface.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Link {
    /// The link type.
    pub kind: Kind,
    /// The program that created the interface.
    pub owner: Owner,
    /// Its MAC address. In desired state, `None` accepts any.
    pub mac: Option<MacAddr>,
    /// Its MTU, in bytes.
    pub mtu: u32,
    /// The bridge that it is a port of. In desired state, `None` accepts any bridge or none.
    pub bridge: Option<String>,
    /// The interface's boolean settings.
    pub flags: BTreeMap<Flag, bool>,
    /// The IP addresses on the interface that are marked as Weft's.
    pub addresses: BTreeSet<IpNet>,
}

/// The link types that this crate distinguishes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// An Ethernet bridge.
    Bridge,
    /// One end of a veth pair.
    Veth {
        /// The name of the other end, if it is in the same namespace.
        peer: Option<String>,
    },
    /// A VXLAN device.
    Vxlan(VxlanSettings),
    /// Any other type, by its `IFLA_INFO_KIND` (empty for physical devices).
    Other(String),
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Bridge => f.write_str("a bridge"),
            Self::Veth { .. } => f.write_str("a veth"),
            Self::Vxlan(settings) => write!(f, "a VXLAN device with {settings}"),
            Self::Other(kind) if kind.is_empty() => f.write_str("a network device"),
            Self::Other(kind) => write!(f, "a {kind} device"),
        }
    }
}

/// Which program created an interface, judged by its alias and its link group (see `names.rs`).
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Owner {
    /// Another program. Weft never changes the interface.
    Foreign,
    /// A Weft router created the interface: it is in our link group, but its alias was never set or
    /// was removed.
    Unmarked,
    /// A Weft router created the interface, and its alias names the bridge and the role.
    Ours(Mark),
}

impl Owner {
    /// Whether the router that owns `bridge` created the interface. An interface in our link group
    /// without an alias always counts as ours, so call this only for interface names that this
    /// router would use.
    pub fn is_of(&self, bridge: &BridgeName) -> bool {
        match self {
            Self::Foreign => false,
            Self::Unmarked => true,
            Self::Ours(mark) => mark.bridge == *bridge,
        }
    }
}

/// A boolean setting of an interface. Changes are planned in this order: first the flags that must
/// be set before traffic flows, then the bridge port flags, and `Up` last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Flag {
    /// The interface is in Weft's link group. The nftables rules match on this group to recognise
    /// Weft's interfaces.
    Grouped,
    /// Bridge: the spanning tree protocol runs.
    SpanningTree,
    /// Bridge: IGMP and MLD snooping.
    MulticastSnooping,
    /// Bridge: MAC learning from link-local frames. They bypass anti-spoofing, so a container could
    /// use one to take over another container's MAC address.
    LinkLocalLearning,
    /// Bridge: a frame to the address of LLDP skips all bridge hooks, and enters the host's stack
    /// on its port. That is the kernel's default. If off (`group_fwd_mask`), such a frame is
    /// filtered like any multicast.
    LldpToPort,
    /// Bridge: bridged IP packets traverse netfilter like routed packets. Network policies require
    /// this. It is the per-bridge equivalent of the sysctl `net.bridge.bridge-nf-call-iptables`.
    Netfilter,
    /// The kernel generates an IPv6 link-local address (`addr_gen_mode`). On the bridge, a
    /// link-local address would expose the host's services to containers, so the bridge gets one
    /// only if it already has another IPv6 address.
    AddressGeneration,
    /// The host accepts IPv6 router advertisements on the interface (`accept_ra`). This is a risk,
    /// because any container could send one.
    RouterAdvertisements,
    /// The host's IPv4 stack ignores the interface (`NOARP` and strict `rp_filter`). This is set on
    /// the capture end of the sleeve veth pair, which receives flooded frames. Otherwise the host
    /// would answer each ARP request twice, with two MAC addresses.
    ///
    /// If `net.ipv4.conf.all.rp_filter` is 2 (loose mode), the host's sockets still receive
    /// container broadcasts twice.
    IgnoreIpv4,
    /// Strict reverse path filtering (`rp_filter` is 1).
    StrictSources,
    /// Routing of loopback addresses (`route_localnet`).
    RoutesLoopback,
    /// Transmit checksum and TCP segmentation offload. If off, the kernel checksums and segments
    /// every frame before it passes it to this device, wherever the frame came from.
    Offloads,
    /// Bridge port: MAC learning.
    Learning,
    /// Bridge port: flooding of broadcast, multicast and unknown unicast.
    Flood,
    /// Bridge port: it exchanges frames only with ports that are not isolated.
    Isolated,
    /// Bridge port: hairpin mode, in which a frame may leave by the port that it arrived on.
    Hairpin,
    /// Bridge port (`proxy_arp_wifi`): the bridge answers ARP requests for known addresses behind
    /// the port, and does not forward these requests to the port. Unlike with `neigh_suppress`,
    /// gratuitous ARP is still forwarded.
    ArpProxy,
    /// Administratively up.
    Up,
}

impl Flag {
    /// Whether this flag is a bridge port setting, which is reset when the interface joins a
    /// bridge.
    pub fn is_of_port(self) -> bool {
        matches!(
            self,
            Self::Learning | Self::Flood | Self::Isolated | Self::Hairpin | Self::ArpProxy
        )
    }

    /// Returns the flags of an uplink: a bridge port towards other hosts. Uplinks are isolated from
    /// each other, so that a flooded frame cannot loop between hosts. They do not learn, because
    /// their FDB entries come from gossip.
    pub(crate) fn of_uplink() -> BTreeMap<Self, bool> {
        BTreeMap::from([
            (Self::Grouped, true),
            (Self::AddressGeneration, false),
            (Self::Learning, false),
            (Self::Flood, true),
            (Self::Isolated, true),
            (Self::Hairpin, false),
            (Self::ArpProxy, true),
            (Self::Up, true),
        ])
    }
}

impl fmt::Display for Flag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Grouped => "link group",
            Self::SpanningTree => "spanning tree",
            Self::MulticastSnooping => "multicast snooping",
            Self::LldpToPort => "unfiltered LLDP",
            Self::LinkLocalLearning => "learning from link-local frames",
            Self::Netfilter => "bridge netfilter",
            Self::AddressGeneration => "IPv6 address generation",
            Self::RouterAdvertisements => "IPv6 router advertisements",
            Self::IgnoreIpv4 => "NOARP and rp_filter",
            Self::StrictSources => "strict reverse path filter",
            Self::RoutesLoopback => "routing of loopback addresses",
            Self::Offloads => "transmit offloads",
            Self::Learning => "learning",
            Self::Flood => "flooding",
            Self::Isolated => "isolation",
            Self::Hairpin => "hairpin",
            Self::ArpProxy => "proxy ARP",
            Self::Up => "link",
        })
    }
}

impl Link {
    /// Returns a device with MTU 1500 and no other properties.
    pub(crate) fn new(kind: Kind, owner: Owner) -> Self {
        Self {
            kind,
            owner,
            mac: None,
            mtu: 1500,
            bridge: None,
            flags: BTreeMap::new(),
            addresses: BTreeSet::new(),
        }
    }
}
