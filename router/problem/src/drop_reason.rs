//! Why a frame was dropped, by a rule in the kernel, by sleeve or by the DNS server.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Defines [`DropReason`] from its table. A row has the variant, its code and its meaning.
macro_rules! drop_reasons {
    ($($variant:ident = $code:literal: $meaning:literal,)+) => {
        /// Why a frame was dropped.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        pub enum DropReason {
            $(#[doc = concat!("Dropped: ", $meaning, ".")] #[serde(rename = $code)] $variant,)+
            /// A reason of another version. It is not in [`DropReason::ALL`].
            #[serde(rename = "unknown", other)]
            Unknown,
        }

        impl DropReason {
            /// All reasons.
            pub const ALL: &[Self] = &[$(Self::$variant),+];

            /// The code in JSON, in metrics and in the comments of nftables rules.
            pub fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $code,)+ Self::Unknown => "unknown" }
            }

            /// The reason in words.
            pub fn meaning(self) -> &'static str {
                match self {
                    $(Self::$variant => $meaning,)+
                    Self::Unknown => "a reason of another version",
                }
            }
        }
    };
}

drop_reasons! {
    // Anti-spoofing.
    SpoofedMac = "spoofed-mac": "spoofed MAC address",
    SpoofedIpv4 = "spoofed-ipv4": "spoofed IPv4 address",
    SpoofedIpv6 = "spoofed-ipv6": "spoofed IPv6 address",
    SpoofedArp = "spoofed-arp": "spoofed ARP",
    SpoofedNdp = "spoofed-ndp": "spoofed neighbour discovery",
    NotIp = "not-ip": "neither IP nor ARP",
    RogueDhcp = "rogue-dhcp": "rogue DHCP server",
    RogueDhcpv6 = "rogue-dhcpv6": "rogue DHCPv6 server",
    RogueRouter = "rogue-router": "rogue router advertisement",
    RogueQuerier = "rogue-querier": "rogue IGMP or MLD query",
    IcmpRedirect = "icmp-redirect": "ICMP redirect",
    FromVxlanMac = "from-vxlan-mac": "from the MAC address of a VXLAN device",
    ToVxlanMac = "to-vxlan-mac": "to the MAC address of a VXLAN device",
    LoopbackAddress = "loopback-address": "loopback address from a container",
    AwaitingPermit = "awaiting-permit": "ARP for Docker's gateway, from a container that waits for \
                                         its permit",

    // Limits.
    BroadcastLimit = "broadcast-limit": "too many broadcasts",
    MulticastLimit = "multicast-limit": "too much multicast",
    ArpLimit = "arp-limit": "too many ARP or NDP requests",
    MacLimit = "mac-limit": "too many MAC addresses",
    DnsLimit = "dns-limit": "too many DNS queries",
    DnsPendingLimit = "dns-pending-limit": "too many pending DNS queries",
    ConnectionRateLimit = "connection-rate-limit": "too many new connections",
    ConnectionLimit = "connection-limit": "too many open connections",

    // The boundary of the overlay.
    NotFromPeer = "not-from-peer": "VXLAN that is not from a peer",
    ForwardedVxlan = "forwarded-vxlan": "forwarded VXLAN from a non-peer",
    UntrustedInterface = "untrusted-interface": "VXLAN, routed to an interface without a trusted \
                                                 address",
    UntrustedArrival = "untrusted-arrival": "VXLAN of a peer, arrived on an interface without a \
                                             trusted address",
    MeshPort = "mesh-port": "container to a mesh port",
    RemoteMeshPort = "remote-mesh-port": "container to a mesh port of another host",
    RemoteDnsQuery = "remote-dns-query": "DNS query from another host",
    InboundNotRouted = "inbound-not-routed": "inbound from outside --routed-subnets",
    InboundSpoofed = "inbound-spoofed": "inbound with a container's address",
    NotAnExit = "not-an-exit": "from another host, for a network that this host does not announce",
    NotExposed = "not-exposed": "for this host itself, without `weft expose`",
    ForeignRoute = "foreign-route": "for the overlay, but routed to another interface",
    InvalidReset = "invalid-reset": "TCP reset for an invalid packet",
    InvalidUntranslated = "invalid-untranslated": "invalid packet that NAT cannot translate",

    // Subnet routes and VIPs.
    NoAnnouncer = "no-announcer": "no route to the announcer",
    WrongInterface = "wrong-interface": "to or from a routed subnet, on an interface that does not \
                                         lead there",
    NotARouter = "not-a-router": "between two NICs, while net.ipv4.ip_forward is 0",
    NoExternalAccess = "no-external-access": "no external access",
    PortNotPublished = "port-not-published": "nothing is published at this port",
    SnatAddress = "snat-address": "from or to this host, at the address that is reserved for the \
                                   clients of VIPs",
    NoBackend = "no-backend": "no backend for this name",

    // Network policies. Alerts rely on the common prefix.
    PolicyDenied = "policy-denied": "denied by a rule of a policy",
    PolicyIsolated = "policy-isolated": "allowed by none of the policies that isolate the \
                                         container",
    PolicyPending = "policy-pending": "the container's policies are not known yet",
    PolicyBroadcast = "policy-broadcast": "a broadcast to an isolated container",
    PolicyNotIp = "policy-not-ip": "not untagged IP or ARP, on an isolated container",
    PolicyLinkLocal = "policy-link-local": "link-local ICMPv6 multicast, on an isolated container",
    PolicyLongArp = "policy-long-arp": "ARP with trailing data, on an isolated container",
    PolicyUnknownSource = "policy-unknown-source": "unknown source address of an isolated \
                                                    container",
    PolicyHairpin = "policy-hairpin": "from an isolated container to its own address",

    // Sleeve.
    Malformed = "malformed": "no complete Ethernet header",
    Oversized = "oversized": "larger than the maximum frame size",
    BadSource = "bad-source": "a source MAC address that is multicast or zero",
    LinkLocal = "link-local": "a destination MAC address that bridges do not forward",
    BadOffload = "bad-offload": "a forged checksum or segmentation offload",
    NoPath = "no-path": "no path to the peer",
    NoKey = "no-key": "no session keys for the peer yet",
    SiteLimit = "site-limit": "the queue of the link to other sites is full",
    Congestion = "congestion": "a standing queue, in a flow without ECN",
    QueueFull = "queue-full": "a queue of sleeve is full",
    InjectFailed = "inject-failed": "the bridge did not accept the frame",
}

impl DropReason {
    /// Whether the enforcement of network policies drops such frames by design.
    pub fn is_by_policy(self) -> bool {
        self.as_str().starts_with("policy-")
    }
}

impl fmt::Display for DropReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}
