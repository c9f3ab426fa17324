//! The drop reasons that an honest workload can meet, and what lifts each. A reason is the comment of its rule, and
//! identifies it in the status and in the metrics.

use weft_problem::{Code, Host};

pub(crate) const SPOOFED_MAC: &str = "spoofed MAC address";
pub(crate) const SPOOFED_IPV4: &str = "spoofed IPv4 address";
pub(crate) const SPOOFED_IPV6: &str = "spoofed IPv6 address";
pub(crate) const SPOOFED_ARP: &str = "spoofed ARP";
pub(crate) const SPOOFED_NDP: &str = "spoofed neighbour discovery";
pub(crate) const NOT_IP: &str = "neither IP nor ARP";
pub(crate) const ROGUE_DHCP: &str = "rogue DHCP server";
pub(crate) const ROGUE_DHCPV6: &str = "rogue DHCPv6 server";
pub(crate) const ROGUE_ROUTER: &str = "rogue router advertisement";
pub(crate) const ROGUE_QUERIER: &str = "rogue IGMP or MLD query";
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
pub(crate) const NOT_PLAIN: &str = "not untagged IP or ARP, on an isolated container";
/// Every interface sends a few such packets when it comes up.
pub(crate) const LINK_LOCAL_MULTICAST: &str = "link-local ICMPv6 multicast, on an isolated container";
pub(crate) const LONG_ARP: &str = "ARP with trailing data, on an isolated container";
pub(crate) const UNKNOWN_SOURCE: &str = "unknown source address of an isolated container";
pub(crate) const TO_ITSELF: &str = "from an isolated container to its own address";
pub(crate) const NO_PERMIT: &str = "the container's policies are not known yet";
/// The names of policies follow these two.
pub(crate) const DENIED_BY: &str = "denied by";
pub(crate) const ISOLATED_BY: &str = "isolated by";

/// Whether the enforcement of network policies drops such frames by design.
pub fn is_by_policy(reason: &str) -> bool {
    [FLOOD_TO_ISOLATED, NOT_PLAIN, LINK_LOCAL_MULTICAST, LONG_ARP, UNKNOWN_SOURCE, TO_ITSELF, NO_PERMIT]
        .contains(&reason)
        || [DENIED_BY, ISOLATED_BY].iter().any(|prefix| reason.starts_with(prefix))
}

/// Returns the problem code of a drop reason, and what stops such drops on `host`; `None` if no setting lifts the rule.
pub fn remedy(reason: &str, host: &Host) -> Option<(Code, String)> {
    let limit = |text: String| (Code::LimitExceeded, text);
    let rule = |text: String| (Code::FramesForbidden, text);
    let raise = |key| format!("raise {} and restart the router", host.setting(key));
    Some(match reason {
        BROADCASTS => limit(format!("look for a loop, or {}; a storm pauses multicast too", raise("broadcast-limit"))),
        MULTICAST => limit(raise("multicast-limit")),
        ARP_REQUESTS => limit(format!("look for a loop or a scan, or {}", raise("arp-limit"))),
        MACS => limit(raise("mac-limit")),
        DNS_QUERIES => limit(raise("dns-limit")),
        NEW_CONNECTIONS | OPEN_CONNECTIONS => limit("raise the sysctl net.netfilter.nf_conntrack_max".to_owned()),
        SPOOFED_MAC | SPOOFED_IPV4 | SPOOFED_IPV6 | SPOOFED_ARP | SPOOFED_NDP | NOT_IP | ROGUE_DHCP
        | ROGUE_DHCPV6 | ROGUE_ROUTER | ROGUE_QUERIER | REDIRECT => rule(
            "stop it from sending them; only a container that `weft attach --no-spoof-check` has attached may \
             bridge, route, serve DHCP or take other addresses"
                .to_owned(),
        ),
        FROM_VXLAN_MAC => rule("use a MAC address that does not begin with 06:77".to_owned()),
        NOT_ROUTED => rule(format!(
            "if the sender should reach it, publish its port, or add the sender's subnet to {}",
            host.setting("routed-subnets")
        )),
        MESH_PORT | REMOTE_MESH_PORT => rule(format!(
            "containers never reach the routers' ports: use another port, or change {} and {} on all hosts",
            host.setting("port"),
            host.setting("vxlan-port")
        )),
        _ => return None,
    })
}
