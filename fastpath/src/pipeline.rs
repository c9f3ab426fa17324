//! Every hook, priority, mark, conntrack label and routing rule of Weft, in the order in which a
//! packet meets them. `docs/reference/host.md` is generated from this file.
//!
//! The kernel runs all `nat` chains of a hook together, at priority -100 or 100. Their own
//! priorities order them only among each other.

use weft_nftables::field::META_MARK;
use weft_nftables::{Chain, Family, Hook, Label, Rule, RuleBuilder, Table, TableId};

use crate::names::{BridgeName, RULESET, stable_hash, table_name};

/// One of Weft's tables in the bridge and IP families.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OwnTable {
    family: Family,
    /// The purpose in its [name](table_name).
    purpose: &'static str,
    /// What messages call it.
    pub(crate) what: &'static str,
}

/// The two tables that all features share.
pub const PACKETS: OwnTable = OwnTable::new(Family::Inet, RULESET, "rules for packets");
/// See [`PACKETS`].
pub const FRAMES: OwnTable = OwnTable::new(Family::Bridge, RULESET, "rules for frames");
/// It is written early in a boot, and is never locked.
pub(crate) const AT_BOOT: OwnTable = OwnTable::new(Family::Inet, "leaks", "leak filter");
/// These two are correct only while the router runs, so the kernel deletes them when it exits.
pub(crate) const VIA_SLEEVE: OwnTable = OwnTable::new(Family::Inet, "viasleeve", "VIP ingress");
pub(crate) const UNKNOWN: OwnTable = OwnTable::new(
    Family::Bridge,
    "unknown",
    "filter for new ports of Docker's gateway bridge",
);
/// All of them.
pub const TABLES: [OwnTable; 5] = [AT_BOOT, VIA_SLEEVE, UNKNOWN, FRAMES, PACKETS];

/// A base chain. It holds only jumps to its stages, so a host has it only if it has one of these.
#[derive(Debug, Clone, Copy)]
pub struct BaseChain {
    /// Its table.
    pub table: OwnTable,
    /// Its name.
    pub name: &'static str,
    /// Its hook.
    pub hook: Hook,
    /// `filter`, `nat` or `route`.
    pub kind: &'static str,
    /// Lower priorities run first.
    pub priority: i32,
    /// Whether a packet with the latch's mark skips all stages: a bridged frame, or its VXLAN.
    pub(crate) skips_judged: bool,
    /// Its stages, in the order in which they run.
    pub stages: &'static [Stage],
}

/// The place at which a base chain enters the rules of one feature. The `ruleset` module says more.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stage {
    pub(crate) table: OwnTable,
    /// The name of the stage and of its chain. It starts with the prefix of the feature's part.
    pub name: &'static str,
    /// What it does.
    pub summary: &'static str,
}

macro_rules! base_chains {
    ($($table:ident $name:literal = $hook:ident $kind:ident $priority:literal
        $(skips_judged $skips:literal)? { $($stage:ident = $chain:literal, $summary:literal;)+ })+
    ) => {
        $($(pub(crate) const $stage: Stage = Stage {
            table: $table,
            name: $chain,
            summary: $summary,
        };)+)+

        /// The base chains of the bridge and IP families.
        pub const BASE_CHAINS: &[BaseChain] = &[$(BaseChain {
            table: $table,
            name: $name,
            hook: Hook::$hook,
            kind: stringify!($kind),
            priority: $priority,
            skips_judged: false $(|| $skips)?,
            stages: &[$($stage),+],
        }),+];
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

// Each base chain costs every packet on its hook some 300 instructions. Add a stage instead, unless
// the rules must run on the other side of conntrack, NAT or another program.
base_chains! {
    // A frame arrives on a port of a bridge. `br_netfilter` (priority -1 or 0) may divert it to the
    // IP stack.
    FRAMES "filter-prerouting" = Prerouting filter -300 {
        PORTS_IN = "ports/prerouting",
            "Anti-spoofing and rate limits; marks frames from the overlay for this host";
        SECONDARY_FRAMES = "other/prerouting", "Checks containers' ports on other bridges";
        PERMITS_IN = "permit/prerouting",
            "Silences containers whose policies are not in effect yet";
        POLICY_FRAMES_IN = "prerouting", "Policies for frames on containers' other ports";
    }
    UNKNOWN "filter-prerouting" = Prerouting filter -300 {
        UNKNOWN_PORTS = "prerouting",
            "Checks the ports on Docker's gateway bridge that the router has not found yet";
    }
    FRAMES "filter-prerouting-late" = Prerouting filter 400 {
        LATCH_UNICAST = "latch/prerouting",
            "With `br_netfilter`, marks frames to the bridge's address, which DNAT may divert";
    }
    FRAMES "filter-input" = Input filter 400 {
        PORTS_TO_HOST = "ports/input", "Limits DNS queries, and drops link-local frames";
        LATCH_ARRIVAL = "latch/input",
            "Marks frames for this host, which the bridge's tc filter would otherwise drop";
    }
    FRAMES "filter-forward" = Forward filter -200 {
        POLICY_FRAMES = "forward", "Policies for broadcasts and for frames that are not IP";
    }

    // A packet enters the IP stack. Conntrack has priority -200, and ordinary DNAT has -100.
    PACKETS "filter-prerouting" = Prerouting filter -310 {
        FILTER_PREROUTING = "boundary/prerouting",
            "Drops loopback addresses from containers, and containers' addresses from NICs";
        SECONDARY_PACKETS = "other/prerouting",
            "Keeps containers' other interfaces from the mesh ports";
        GATEWAY_PERMITS_IN = "permit/prerouting", "Permits, by address on Docker's gateway bridge";
        LATCH_UNMARK = "latch/prerouting", "Without `br_netfilter`, clears the latch's mark";
    }
    PACKETS "filter-prerouting-tracked" = Prerouting filter -180 {
        CONNTRACK_LIMITS = "limits/prerouting", "Limits each container's conntrack entries";
        OVERLAY_LABEL = "boundary/origin",
            "Turns the mark of the overlay into a label; closes an unexposed host before DNAT";
    }
    VIA_SLEEVE "nat-prerouting" = Prerouting nat -199 {
        SLEEVE_VIPS_IN = "prerouting", "DNAT from VIPs to all backends, while the router runs";
    }
    PACKETS "nat-prerouting" = Prerouting nat -198 {
        RESERVED_IN = "hostports/reserved-in", "Keeps all other DNAT off the router's ports";
        VIPS_IN = "published/prerouting",
            "DNAT from VIPs, before other programs' ports on all addresses";
    }
    PACKETS "nat-prerouting-late" = Prerouting nat -99 {
        HOST_PORTS_IN = "hostports/prerouting",
            "DNAT from published ports, after kube-proxy's services";
    }
    PACKETS "filter-prerouting-late" = Prerouting filter -90 {
        EGRESS_MARK = "egress/prerouting", "Marks packets for the owner of their egress IP";
        EGRESS_GUARD = "guard/prerouting", "Closes an egress while the kernel rejects its rules";
        ROUTE_MARK = "subnets/prerouting",
            "Marks packets for their announcer, which overrides an egress IP";
        RETURN_MARK = "return/prerouting",
            "Marks a backend's replies for the host through which their connection came";
    }

    // It is for this host. IPVS takes its services at 99.
    PACKETS "filter-input" = Input filter -300 {
        FILTER_INPUT = "boundary/input",
            "Admits VXLAN only from peers; closes the mesh ports and an unexposed host";
        CLOSED_VIPS = "published/input", "Closes the ports of a VIP that are not published";
        POLICY_INPUT = "input", "Policies for containers' addresses on other bridges";
    }
    PACKETS "filter-input-late" = Input filter 110 {
        POLICY_TO_HOST = "to-host", "Egress policies towards the host, after IPVS";
        LATCH_INPUT = "latch/input",
            "Clears the mark of a frame for this host, or drops it during a flush";
    }

    // Or it is forwarded.
    PACKETS "filter-forward" = Forward filter -300 {
        FILTER_FORWARD = "boundary/forward",
            "Decides what enters and leaves the overlay through this host";
        POLICY_FORWARD = "forward", "Network policies";
        NOT_A_ROUTER = "forwarding/forward",
            "Forwards nothing between NICs while `ip_forward` is 0";
        ROUTE_FORWARD = "subnets/forward", "Keeps this host's subnets on their own NICs";
        RETURN_FORWARD = "return/forward",
            "Lets containers without external access use their default route only for replies";
    }

    // Or this host sends it.
    VIA_SLEEVE "nat-output" = Output nat -199 {
        SLEEVE_VIPS_OUT = "output", "DNAT from VIPs to all backends, while the router runs";
    }
    PACKETS "nat-output" = Output nat -198 {
        RESERVED_OUT = "hostports/reserved-out", "Keeps all other DNAT off the mesh ports";
        VIPS_OUT = "published/output", "DNAT from VIPs";
    }
    PACKETS "nat-output-late" = Output nat -99 {
        HOST_PORTS_OUT = "hostports/output", "DNAT from published ports";
    }
    PACKETS "route-output" = Output route -89 skips_judged true {
        FILTER_OUTPUT = "boundary/output",
            "Keeps this host's programs from forging a source address";
        HIDDEN_OUTPUT = "boundary/dialling",
            "Refuses new connections from one unexposed host to another";
        ROUTE_REPLIES = "subnets/own-replies", "Returns replies the way their connection came";
        POLICY_OUTPUT = "output", "Policies for what the host and IPVS send";
        EGRESS_REDIRECTS = "egress/output", "Suppresses ICMP redirects to containers";
        RETURN_REDIRECTS = "return/output", "Suppresses ICMP redirects to backends";
        NIC_REDIRECTS = "forwarding/output", "Suppresses ICMP redirects on NICs";
    }

    // It leaves the IP stack. Ordinary SNAT has priority 100.
    AT_BOOT "filter-postrouting" = Postrouting filter -10 {
        LEAKS = "postrouting",
            "With a secret, drops packets for containers that a foreign route sends elsewhere";
    }
    PACKETS "filter-postrouting" = Postrouting filter 0 {
        FILTER_POSTROUTING = "boundary/postrouting",
            "With a secret, keeps sent and routed VXLAN on the interfaces with a trusted address";
        GATEWAY_PERMITS_OUT = "permit/postrouting",
            "Permits, by address on Docker's gateway bridge";
        INVALID = "invalid/postrouting", "Drops invalid packets, which NAT cannot translate";
    }
    PACKETS "nat-postrouting" = Postrouting nat 99 {
        ROUTE_SNAT = "subnets/postrouting", "Masquerades towards routed subnets";
        EGRESS_SNAT = "egress/postrouting", "SNAT to an egress IP";
        VIP_SNAT = "published/postrouting",
            "Keeps a client's address, or translates it; keeps the public port of a backend's UDP";
        RETURN_SNAT = "return/postrouting",
            "Gives the clients of a backend without a default route the DNS server's address";
    }
    PACKETS "nat-postrouting-late" = Postrouting nat 100 {
        HOST_PORT_HAIRPIN = "hostports/postrouting",
            "Masquerades hairpin connections to published ports";
        MASQUERADE = "masquerade/postrouting",
            "Masquerades between containers and external networks";
    }
    PACKETS "filter-postrouting-late" = Postrouting filter 400 skips_judged true {
        RANGE_BY_NIC = "boundary/sent",
            "Notes the addresses in the range that the host's own routes lead to by a NIC";
        RETURN_UNMARK = "return/unmark",
            "Clears the mark of a backend's reply, and drops one that would leave by a NIC";
        EGRESS_UNMARK = "egress/unmark",
            "Clears the mark, which would also route the VXLAN packet";
        ROUTE_UNMARK = "subnets/unmark",
            "The same, and drops replies that have no route into the overlay";
        LATCH_BRIDGE = "latch/postrouting",
            "Marks packets for the bridge, which its tc filter would otherwise drop";
    }

    // A frame leaves by a port of a bridge.
    FRAMES "filter-postrouting" = Postrouting filter 400 {
        PORTS_OUT = "ports/postrouting", "Keeps flooded frames from the wrong ports";
        PERMITS_OUT = "permit/postrouting",
            "Delivers nothing to containers whose policies are not in effect yet";
        LATCH_PORTS = "latch/postrouting",
            "Marks frames that the port's tc filter would otherwise drop";
    }
}

/// The priority of Weft's tc filters.
pub const FILTER_PRIORITY: u16 = 7;

numbers! {
    /// The priorities of routing rules. Those for subnets precede a VPN's, which would take all.
    ROUTING_RULES: u32;
    RULE_VRF = 675, "Packets in a VRF skip all of these rules";
    RULE_FROM_CONTAINERS = 676, "Packets from containers skip the next rule";
    RULE_REVERSE_PATH = 677, "`rp_filter` ignores the announcer's mark on a machine's packet";
    RULE_MARKED = 678, "A marked packet goes to its announcer, its egress or its entrance";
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
    MARKS_OF_EGRESS = 0x7700_0000, "Plus bridge and number: an egress or entrance, and its table";
    MARK_JUDGED = 0x8000_0000, "One bit, beside any other mark: all rules have passed the frame";
}

/// The bit in `skb->priority` that replaces `MARK_ARRIVED` on a frame that already has a mark.
pub const PRIORITY_ARRIVED: u32 = 0x4000_0000;

/// The bits that those marks can leave on a frame between two ports of the bridge.
pub const MARKS_OF_FRAMES: u32 = MARK_FROM_OVERLAY | MARK_ARRIVED | MARK_JUDGED;

/// The top four bits of the conntrack marks that cache the verdicts of policies.
pub const VERDICT_MARKS: u32 = 0x7000_0000;

/// Each conntrack label below this stands for the announcer through which a connection came.
pub const ANNOUNCER_LABELS: u16 = 96;

numbers! {
    /// The other conntrack labels.
    LABELS: Label;
    BY_ENTRANCE = Label(120), "Another host has forwarded it from a published port, without SNAT";
    FORWARDED = Label(121), "A VIP rule has sent the connection to a backend on another host";
    FROM_GUEST = Label(122), "The connection goes from a guest of this host to a remote subnet";
    FROM_OVERLAY = Label(123), "It came from another host, through the overlay";
    BY_NIC = Label(124), "It came from a remote subnet, by a NIC";
    BY_ANNOUNCER = Label(125), "It came from a routed subnet, through the overlay";
    HAIRPIN = Label(126), "It is masqueraded, so that its replies pass the DNAT";
    MIDSTREAM = Label(127), "Policies picked it up in mid-stream";
}

impl OwnTable {
    const fn new(family: Family, purpose: &'static str, what: &'static str) -> Self {
        Self {
            family,
            purpose,
            what,
        }
    }

    /// Returns its family and name for a bridge.
    pub fn id(self, bridge: &BridgeName) -> TableId {
        TableId {
            family: self.family,
            name: table_name(self.purpose, bridge),
            what: self.what,
        }
    }

    pub(crate) fn base_chains(self) -> impl Iterator<Item = &'static BaseChain> {
        BASE_CHAINS.iter().filter(move |chain| chain.table == self)
    }
}

/// The name suffix of the chain that holds the rules of [`Stage::add_for`].
pub(crate) const CONDITIONAL: &str = "-rules";

impl Stage {
    /// Returns the prefix of all names in its part, with the slash.
    pub(crate) fn prefix(self) -> &'static str {
        &self.name[..self.name.find('/').map_or(0, |slash| slash + 1)]
    }

    /// Returns the name that its feature uses for the chain.
    pub(crate) fn chain(self) -> &'static str {
        &self.name[self.prefix().len()..]
    }

    /// Gives a part this stage, with these rules.
    pub(crate) fn add_to(self, part: &mut Table, rules: Vec<Rule>) {
        part.add_chain(self.chain(), Chain::regular(rules));
    }

    /// The same for rules that concern only the packets which meet one of the `conditions`. Other
    /// packets pay for no jump. No packet may meet two.
    pub(crate) fn add_for(
        self,
        part: &mut Table,
        conditions: impl IntoIterator<Item = RuleBuilder>,
        rules: Vec<Rule>,
    ) {
        let name = format!("{}{CONDITIONAL}", self.chain());
        let jumps = conditions.into_iter().map(|rule| rule.jump(&name));
        self.add_to(part, jumps.collect());
        part.add_chain(name, Chain::regular(rules));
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
        let place = |chain: &BaseChain| (chain.table.family == Family::Bridge, chain.hook);
        let turn = |chain: &BaseChain| match (chain.kind, chain.hook) {
            ("nat", Hook::Postrouting) => (100, chain.priority),
            ("nat", _) => (-100, chain.priority),
            _ => (chain.priority, 0),
        };
        for chains in BASE_CHAINS.chunk_by(|one, other| place(one) == place(other)) {
            assert!(chains.is_sorted_by_key(turn), "{chains:#?}");
        }
        assert!(BASE_CHAINS.len() <= 24, "every packet pays for each");
    }
}
