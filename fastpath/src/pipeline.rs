//! Every hook, priority, mark, conntrack label and routing rule of Weft, in the order in which a
//! packet meets them. `docs/reference/host.md` is generated from this file.
//!
//! The kernel runs all `nat` chains of a hook together, at priority -100 or 100. Their own
//! priorities order them only among each other.

use weft_nftables::field::META_MARK;
use weft_nftables::{Chain, Family, Hook, Label, Rule, RuleBuilder};

use crate::names::{BridgeName, stable_hash};

/// Where one of Weft's base chains is attached.
#[derive(Debug, Clone, Copy)]
pub struct BaseChain {
    /// The family of its table.
    pub family: Family,
    /// The purpose in its [table's name](crate::names::table_name).
    pub table: &'static str,
    /// Its hook.
    pub hook: Hook,
    /// `filter`, `nat` or `route`.
    pub kind: &'static str,
    /// Lower priorities run first.
    pub priority: i32,
    /// What it does.
    pub summary: &'static str,
}

macro_rules! base_chains {
    ($($name:ident = $family:ident $table:literal, $hook:ident $kind:ident $priority:literal,
        $summary:literal;)+) => {
        $(pub(crate) const $name: BaseChain = BaseChain {
            family: Family::$family,
            table: $table,
            hook: Hook::$hook,
            kind: stringify!($kind),
            priority: $priority,
            summary: $summary,
        };)+

        /// The base chains of the bridge and IP families.
        pub const BASE_CHAINS: &[BaseChain] = &[$($name),+];
    };
}

/// Declares some constants, and a public list of their values and summaries.
macro_rules! numbers {
    ($(#[$doc:meta])* $list:ident: $kind:ty; $($name:ident = $value:expr, $summary:literal;)+) => {
        $(pub(crate) const $name: $kind = $value;)+

        $(#[$doc])*
        pub const $list: &[($kind, &str)] = &[$(($name, $summary)),+];
    };
}

/// The priority of native routing's two `netdev` chains, which come first and last of all.
pub const NATIVE_PRIORITY: i32 = 0;
/// `NF_NETDEV_INGRESS` on the NIC, and `NF_NETDEV_EGRESS` on the VXLAN device.
pub(crate) const NATIVE_ARRIVE: u32 = 0;
pub(crate) const NATIVE_LEAVE: u32 = 1;

base_chains! {
    // A frame arrives on a port of a bridge. These chains run before `br_netfilter` (priority -1
    // or 0), which may divert it to the IP stack.
    PORTS_IN = Bridge "", Prerouting filter -300,
        "Anti-spoofing and rate limits; marks frames from the overlay for this host";
    SECONDARY_FRAMES = Bridge "other", Prerouting filter -300,
        "Checks containers' ports on other bridges";
    UNKNOWN_PORTS = Bridge "unknown", Prerouting filter -300,
        "Checks the ports on Docker's gateway bridge that the router has not found yet";
    PERMITS_IN = Bridge "permit", Prerouting filter -290,
        "Silences containers whose policies are not in effect yet";
    POLICY_FRAMES_IN = Bridge "policy", Prerouting filter -200,
        "Policies for frames on containers' other ports";
    LATCH_UNICAST = Bridge "_latch", Prerouting filter 400,
        "With `br_netfilter`, marks frames to the bridge's address, which DNAT may divert";
    PORTS_TO_HOST = Bridge "", Input filter -300,
        "Limits DNS queries, and drops link-local frames";
    LATCH_ARRIVAL = Bridge "_latch", Input filter 400,
        "Marks frames for this host, which the bridge's tc filter would otherwise drop";
    POLICY_FRAMES = Bridge "policy", Forward filter -200,
        "Policies for broadcasts and for frames that are not IP";

    // A packet enters the IP stack. Conntrack has priority -200, and ordinary DNAT has -100.
    LATCH_UNMARK = Inet "_latch", Prerouting filter -450,
        "Without `br_netfilter`, clears that mark";
    FILTER_PREROUTING = Inet "", Prerouting filter -300,
        "Drops loopback addresses from containers, and containers' addresses from NICs";
    SECONDARY_PACKETS = Inet "other", Prerouting filter -300,
        "Keeps containers' other interfaces from the mesh ports";
    GATEWAY_PERMITS_IN = Inet "permit", Prerouting filter -290,
        "Permits, by address on Docker's gateway bridge";
    CONNTRACK_LIMITS = Inet "limits", Prerouting filter -190,
        "Limits each container's conntrack entries";
    OVERLAY_LABEL = Inet "", Prerouting filter -180,
        "Turns the mark of the overlay into a label; closes an unexposed host before DNAT";
    RESERVED_IN = Inet "ports", Prerouting nat -199,
        "Keeps all other DNAT off the router's ports";
    SLEEVE_VIPS_IN = Inet "viasleeve", Prerouting nat -102,
        "DNAT from VIPs to all backends, while the router runs";
    VIPS_IN = Inet "published", Prerouting nat -101,
        "DNAT from VIPs, before other programs' ports on all addresses";
    HOST_PORTS_IN = Inet "ports", Prerouting nat -99,
        "DNAT from published ports, after kube-proxy's services";
    EGRESS_MARK = Inet "egress", Prerouting filter -90,
        "Marks packets for the owner of their egress IP";
    ROUTE_MARK = Inet "subnets", Prerouting filter -89,
        "Marks packets for their announcer, which overrides an egress IP";

    // It is for this host.
    FILTER_INPUT = Inet "", Input filter -300,
        "Admits VXLAN only from peers; closes the mesh ports and an unexposed host to containers";
    CLOSED_VIPS = Inet "published", Input filter 0,
        "Closes the ports of a VIP that are not published";
    POLICY_INPUT = Inet "policy", Input filter 0,
        "Policies for containers' addresses on other bridges";
    POLICY_TO_HOST = Inet "policy", Input filter 110,
        "Egress policies towards the host, after IPVS has taken its services at 99";
    LATCH_INPUT = Inet "_latch", Input filter 400,
        "Clears the mark of a frame for this host, or drops it during a flush";

    // Or it is forwarded.
    FILTER_FORWARD = Inet "", Forward filter -300,
        "Decides what enters and leaves the overlay through this host";
    POLICY_FORWARD = Inet "policy", Forward filter 0,
        "Network policies";
    NOT_A_ROUTER = Inet "forwarding", Forward filter 0,
        "Forwards nothing between NICs while `ip_forward` is 0";
    ROUTE_FORWARD = Inet "subnets", Forward filter 0,
        "Keeps this host's subnets on their own NICs";

    // Or this host sends it.
    FILTER_OUTPUT = Inet "", Output filter -300,
        "Keeps this host's programs from forging a source address";
    HIDDEN_OUTPUT = Inet "", Output filter -150,
        "Refuses new connections from one unexposed host to another";
    RESERVED_OUT = Inet "ports", Output nat -199,
        "Keeps all other DNAT off the mesh ports";
    SLEEVE_VIPS_OUT = Inet "viasleeve", Output nat -102,
        "DNAT from VIPs to all backends, while the router runs";
    VIPS_OUT = Inet "published", Output nat -101,
        "DNAT from VIPs";
    HOST_PORTS_OUT = Inet "ports", Output nat -99,
        "DNAT from published ports";
    ROUTE_REPLIES = Inet "subnets", Output route -89,
        "Returns replies the way their connection came";
    POLICY_OUTPUT = Inet "policy", Output filter 0,
        "Policies for what the host and IPVS send";
    EGRESS_REDIRECTS = Inet "egress", Output filter 0,
        "Suppresses ICMP redirects to containers";
    NIC_REDIRECTS = Inet "forwarding", Output filter 0,
        "Suppresses ICMP redirects on NICs";

    // It leaves the IP stack. Ordinary SNAT has priority 100.
    FILTER_POSTROUTING = Inet "", Postrouting filter -300,
        "With a secret, keeps sent and routed VXLAN on the interfaces with a trusted address";
    GATEWAY_PERMITS_OUT = Inet "permit", Postrouting filter -290,
        "Permits, by address on Docker's gateway bridge";
    LEAKS = Inet "leaks", Postrouting filter -10,
        "With a secret, drops packets for containers that a foreign route sends elsewhere";
    INVALID = Inet "invalid", Postrouting filter 0,
        "Drops invalid packets, which NAT cannot translate";
    ROUTE_SNAT = Inet "subnets", Postrouting nat 98,
        "Masquerades towards routed subnets";
    EGRESS_SNAT = Inet "egress", Postrouting nat 99,
        "SNAT to an egress IP";
    VIP_SNAT = Inet "published", Postrouting nat 99,
        "SNAT of a VIP's clients to this host's SNAT address; masquerades hairpin connections";
    HOST_PORT_HAIRPIN = Inet "ports", Postrouting nat 100,
        "Masquerades hairpin connections to published ports";
    MASQUERADE4 = Ipv4 "", Postrouting nat 100,
        "Masquerades between containers and external networks";
    MASQUERADE6 = Ipv6 "", Postrouting nat 100,
        "The same for IPv6";
    EGRESS_UNMARK = Inet "egress", Postrouting filter 110,
        "Clears the mark, which would also route the VXLAN packet";
    ROUTE_UNMARK = Inet "subnets", Postrouting filter 110,
        "The same, and drops replies that have no route into the overlay";
    LATCH_BRIDGE = Inet "_latch", Postrouting filter 400,
        "Marks packets for the bridge, which its tc filter would otherwise drop";

    // A frame leaves by a port of a bridge.
    PORTS_OUT = Bridge "", Postrouting filter -300,
        "Keeps flooded frames from the wrong ports";
    PERMITS_OUT = Bridge "permit", Postrouting filter -290,
        "Delivers nothing to containers whose policies are not in effect yet";
    LATCH_PORTS = Bridge "_latch", Postrouting filter 400,
        "Marks frames that the port's tc filter would otherwise drop";
}

/// The priority of Weft's tc filters.
pub const FILTER_PRIORITY: u16 = 7;

numbers! {
    /// The priorities of routing rules. Those for subnets precede a VPN's, which would take all.
    ROUTING_RULES: u32;
    RULE_VRF = 675, "Packets in a VRF skip all of these rules";
    RULE_FROM_CONTAINERS = 676, "Packets from containers skip the next rule";
    RULE_REVERSE_PATH = 677, "`rp_filter` ignores the announcer's mark on a machine's packet";
    RULE_MARKED = 678, "A marked packet goes to its announcer, or to the owner of its egress IP";
    RULE_BYPASS = 679, "The mesh, the API server, replies to a NIC and narrower routes skip 680";
    RULE_GUARD = 680, "All else for a remote subnet goes into the overlay, or nowhere";
    RULE_END = 681, "Does nothing; the host's own rules follow";
    RULE_LEAKS = 32_765, "With a secret: a container's address leads to the bridge, or nowhere";
}

numbers! {
    /// The packet marks. A dropped packet is also marked, with a hash of the reason.
    MARKS: u32;
    MARK_FROM_OVERLAY = 0x7300_0000, "A frame has arrived on an uplink";
    MARK_UNDERLAY = 0x7400_0000, "The packet takes the host's own routes, even to a remote subnet";
    MARK_ARRIVED = 0x7500_0000, "A frame for this host has passed the rules of the bridge";
    MARKS_OF_ROUTES = 0x7600_0000, "Plus bridge and announcer: a subnet route, and its table";
    MARKS_OF_EGRESS = 0x7700_0000, "Plus bridge and address: an egress IP, and its table";
    MARK_JUDGED = 0x8000_0000, "One bit, beside any other mark: all rules have passed the frame";
}

/// The top four bits of the conntrack marks that cache the verdicts of policies.
pub const VERDICT_MARKS: u32 = 0x7000_0000;

/// Each conntrack label below this stands for the announcer through which a connection came.
pub const ANNOUNCER_LABELS: u16 = 96;

numbers! {
    /// The other conntrack labels.
    LABELS: Label;
    BY_EGRESS_HOST = Label(120), "It came from a client of a container's egress host";
    FORWARDED = Label(121), "A VIP rule has sent the connection to a backend on another host";
    FROM_GUEST = Label(122), "The connection goes from a guest of this host to a remote subnet";
    FROM_OVERLAY = Label(123), "It came from another host, through the overlay";
    BY_NIC = Label(124), "It came from a remote subnet, by a NIC";
    BY_ANNOUNCER = Label(125), "It came from a routed subnet, through the overlay";
    HAIRPIN = Label(126), "It is masqueraded, so that its replies pass the DNAT";
    MIDSTREAM = Label(127), "Policies picked it up in mid-stream";
}

impl BaseChain {
    /// Returns the chain with these rules, and the policy `accept`.
    pub(crate) fn with(self, rules: Vec<Rule>) -> Chain {
        self.hook.chain(self.kind, self.priority, rules)
    }
}

/// The bits of a mark that say what it is for, and on which bridge.
pub(crate) const BRIDGE_BITS: u32 = 0xffff_0000;

/// Returns the 16-bit prefix of a bridge's marks for egress IPs. It is also the metric of its VIPs.
pub(crate) fn marks_of(bridge: &BridgeName) -> u32 {
    MARKS_OF_EGRESS | hash_of(bridge)
}

/// Returns the 16-bit prefix of a bridge's marks for routed subnets. The metrics of the routes that
/// guard its ranges have it too.
pub(crate) fn route_marks_of(bridge: &BridgeName) -> u32 {
    MARKS_OF_ROUTES | hash_of(bridge)
}

/// The first byte of the numbers of a bridge's routing tables for the used parts of its ranges.
pub(crate) const LEAK_TABLES: u8 = 0x78;

/// Returns the number of the table against leaks.
pub(crate) fn leak_routes_of(bridge: &BridgeName) -> u32 {
    u32::from(LEAK_TABLES) << 24 | hash_of(bridge)
}

/// Returns the number of the table that precedes a VPN's.
pub(crate) fn vpn_routes_of(bridge: &BridgeName) -> u32 {
    leak_routes_of(bridge) + 1
}

/// Returns the second byte of a bridge's marks, which lets two clusters share a host.
fn hash_of(bridge: &BridgeName) -> u32 {
    u32::from(stable_hash(bridge.as_str().as_bytes()).to_be_bytes()[1]) << 16
}

/// Lets a rule match the marks of one bridge.
pub(crate) trait MarkExt {
    /// `meta mark & 0xffff0000 == <prefix>`, for a prefix from [`marks_of`] or [`route_marks_of`].
    fn mark_prefix(self, prefix: u32) -> Self;
}

impl MarkExt for RuleBuilder {
    fn mark_prefix(self, prefix: u32) -> Self {
        self.bits_eq(META_MARK, BRIDGE_BITS, prefix)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_chains_of_a_hook_are_listed_in_the_order_in_which_they_run() {
        let place = |chain: &BaseChain| (chain.family == Family::Bridge, chain.hook);
        let turn = |chain: &BaseChain| match (chain.kind, chain.hook) {
            ("nat", Hook::Postrouting) => (100, chain.priority),
            ("nat", _) => (-100, chain.priority),
            _ => (chain.priority, 0),
        };
        for chains in BASE_CHAINS.chunk_by(|one, other| place(one) == place(other)) {
            assert!(chains.is_sorted_by_key(turn), "{chains:#?}");
        }
    }
}
