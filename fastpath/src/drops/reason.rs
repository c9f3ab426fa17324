//! The drop reasons that an honest workload can meet, and what lifts each.

pub(crate) const SPOOFED_MAC: &str = "spoofed MAC address";
pub(crate) const SPOOFED_IPV4: &str = "spoofed IPv4 address";
pub(crate) const SPOOFED_IPV6: &str = "spoofed IPv6 address";
pub(crate) const SPOOFED_ARP: &str = "spoofed ARP";
pub(crate) const SPOOFED_NDP: &str = "spoofed neighbour discovery";
pub(crate) const NOT_IP: &str = "neither IP nor ARP";
pub(crate) const ROGUE_DHCP: &str = "rogue DHCP server";
pub(crate) const ROGUE_DHCPV6: &str = "rogue DHCPv6 server";
pub(crate) const ROGUE_ROUTER: &str = "rogue router advertisement";
pub(crate) const REDIRECT: &str = "ICMP redirect";

pub(crate) const FROM_VXLAN_MAC: &str = "from the MAC address of a VXLAN device";
pub(crate) const BROADCASTS: &str = "too many broadcasts";
pub(crate) const MULTICAST: &str = "too much multicast";
pub(crate) const ARP_REQUESTS: &str = "too many ARP or NDP requests";
pub(crate) const MACS: &str = "too many MAC addresses";
pub(crate) const DNS_QUERIES: &str = "too many DNS queries";
pub(crate) const NEW_CONNECTIONS: &str = "too many new connections";
pub(crate) const OPEN_CONNECTIONS: &str = "too many open connections";
pub(crate) const NOT_ROUTED: &str = "inbound from outside --routed-subnets";
pub(crate) const MESH_PORT: &str = "container to a mesh port";
pub(crate) const REMOTE_MESH_PORT: &str = "container to a mesh port of another host";
pub(crate) const FLOOD_TO_ISOLATED: &str = "a broadcast to an isolated container";

/// Advice on how to stop a kind of drop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Remedy {
    /// Permitted traffic has exceeded a limit.
    Limit(&'static str),
    /// The traffic is forbidden, which may well be intended.
    Rule(&'static str),
}

/// Returns the remedy for a drop reason; `None` if no setting lifts the rule, or if the reason names a policy.
pub fn remedy(reason: &str) -> Option<Remedy> {
    use Remedy::{Limit, Rule};
    Some(match reason {
        BROADCASTS => Limit("look for a loop, or raise --broadcast-limit; a storm pauses multicast too"),
        MULTICAST => Limit("raise --multicast-limit"),
        ARP_REQUESTS => Limit("look for a loop or a scan, or raise --arp-limit"),
        MACS => Limit("raise --mac-limit"),
        DNS_QUERIES => Limit("raise --dns-limit"),
        NEW_CONNECTIONS | OPEN_CONNECTIONS => Limit("raise the sysctl net.netfilter.nf_conntrack_max"),
        SPOOFED_MAC | SPOOFED_IPV4 | SPOOFED_IPV6 | SPOOFED_ARP | SPOOFED_NDP | NOT_IP | ROGUE_DHCP
        | ROGUE_DHCPV6 | ROGUE_ROUTER | REDIRECT => Rule(
            "if it is meant to bridge, route, serve DHCP or take other addresses, attach it with `weft attach --no-spoof-check`",
        ),
        FROM_VXLAN_MAC => Rule("use a MAC address that does not begin with 06:77"),
        NOT_ROUTED => Rule("publish its port, or add the sender's subnet to --routed-subnets"),
        MESH_PORT | REMOTE_MESH_PORT => {
            Rule("containers never reach the routers' ports; move those with --port and --vxlan-port")
        }
        FLOOD_TO_ISOLATED => Rule("if it needs broadcast or multicast, exclude it from all ingress policies"),
        _ => return None,
    })
}
