//! The common matches, under the names that `nft` prints.

use super::RuleBuilder;
use crate::field::{
    CT_DIRECTION, CT_LABEL, CT_MARK, CT_STATE, CT_STATUS, ETHER_TYPE, FIB_DADDR_TYPE,
    FIB_SADDR_TYPE, ICMP_TYPE, IIF, IIFGROUP, IIFKIND, IIFNAME, IIFTYPE, META_L4PROTO, META_MARK,
    META_NFPROTO, META_PKTTYPE, META_PROTOCOL, OIFGROUP, OIFKIND, OIFNAME, TH_DPORT, TH_SPORT,
};
use crate::ip_version::IpVersion;
use crate::protocol::{ICMP, ICMPV6, IGMP};
use crate::table::{CtDirection, Expression};
use crate::uapi::{RTN_LOCAL, RTN_UNICAST, RTN_UNREACHABLE};
use crate::value::{IpPattern, Label, Value};

/// Interfaces and other metadata.
impl RuleBuilder {
    /// `iifname <name>`
    pub fn iifname(self, name: &str) -> Self {
        self.eq(IIFNAME, name)
    }

    /// `iifname != <name>`
    pub fn iifname_not(self, name: &str) -> Self {
        self.ne(IIFNAME, name)
    }

    /// `iifname @<set>`
    pub fn iifname_in(self, set: &str) -> Self {
        self.in_set(IIFNAME, set)
    }

    /// `iifname != @<set>`
    pub fn iifname_not_in(self, set: &str) -> Self {
        self.not_in_set(IIFNAME, set)
    }

    /// `iifgroup <group>`
    pub fn iifgroup(self, group: u32) -> Self {
        self.eq(IIFGROUP, group)
    }

    /// `iifgroup != <group>`
    pub fn iifgroup_not(self, group: u32) -> Self {
        self.ne(IIFGROUP, group)
    }

    /// `oifname <name>`
    pub fn oifname(self, name: &str) -> Self {
        self.eq(OIFNAME, name)
    }

    /// `oifname != <name>`
    pub fn oifname_not(self, name: &str) -> Self {
        self.ne(OIFNAME, name)
    }

    /// `oifname @<set>`
    pub fn oifname_in(self, set: &str) -> Self {
        self.in_set(OIFNAME, set)
    }

    /// `oifname != @<set>`
    pub fn oifname_not_in(self, set: &str) -> Self {
        self.not_in_set(OIFNAME, set)
    }

    /// `oifgroup <group>`
    pub fn oifgroup(self, group: u32) -> Self {
        self.eq(OIFGROUP, group)
    }

    /// `oifgroup != <group>`
    pub fn oifgroup_not(self, group: u32) -> Self {
        self.ne(OIFGROUP, group)
    }

    /// `iif 0 meta oifkind bridge fib saddr type != local`: in `postrouting`, a frame that
    /// `br_netfilter` shows. A routed packet has an input interface, or a local source.
    pub fn bridged(self) -> Self {
        self.eq(IIF, 0_u32)
            .eq(OIFKIND, "bridge")
            .ne(FIB_SADDR_TYPE, RTN_LOCAL)
    }

    /// `meta iifkind bridge`
    pub fn iifkind_bridge(self) -> Self {
        self.eq(IIFKIND, "bridge")
    }

    /// `meta iiftype ether`. Outside the bridge family, it must precede an Ethernet field.
    pub fn iiftype_ether(self) -> Self {
        self.eq(IIFTYPE, libc::ARPHRD_ETHER.to_ne_bytes())
    }

    /// `meta pkttype host`: the frame has the MAC address of this host as its destination.
    pub fn pkttype_host(self) -> Self {
        self.eq(META_PKTTYPE, libc::PACKET_HOST)
    }

    /// `meta mark <mark>`
    pub fn mark(self, mark: u32) -> Self {
        self.eq(META_MARK, mark)
    }

    /// `meta mark != <mark>`
    pub fn mark_not(self, mark: u32) -> Self {
        self.ne(META_MARK, mark)
    }

    /// `socket wildcard <= 1`: a local socket would receive the packet.
    pub fn has_socket(self) -> Self {
        self.push(Expression::SocketWildcard)
            .push(Expression::AtMost(vec![1]))
    }

    /// `socket wildcard 1`: a socket that is bound to all addresses would receive the packet.
    pub fn has_wildcard_socket(self) -> Self {
        self.push(Expression::SocketWildcard)
            .push(Expression::Is(vec![1]))
    }

    /// `numgen inc mod <count> 0`: one in every `count` packets that get this far.
    pub fn one_in(self, count: u32) -> Self {
        self.push(Expression::RoundRobin(count))
            .push(Expression::Is(0_u32.into_bytes()))
    }
}

/// Protocols and ports.
impl RuleBuilder {
    /// `ether type <ether_type>`. A frame with a VLAN tag has the type of that tag.
    pub fn ether_type(self, ether_type: u16) -> Self {
        self.eq(ETHER_TYPE, ether_type)
    }

    /// `ether type != <ether_type>`
    pub fn ether_type_not(self, ether_type: u16) -> Self {
        self.ne(ETHER_TYPE, ether_type)
    }

    /// `meta protocol <ether_type>`, which also matches behind a VLAN tag.
    pub fn meta_protocol(self, ether_type: u16) -> Self {
        self.eq(META_PROTOCOL, ether_type)
    }

    /// `meta nfproto <version>`, for `inet` tables. `nft` omits it before a field of that version.
    pub fn nfproto(self, version: IpVersion) -> Self {
        self.eq(META_NFPROTO, version.family())
    }

    /// `meta l4proto <protocol>`
    pub fn l4proto(self, protocol: u8) -> Self {
        self.eq(META_L4PROTO, protocol)
    }

    /// `meta l4proto != <protocol>`
    pub fn l4proto_not(self, protocol: u8) -> Self {
        self.ne(META_L4PROTO, protocol)
    }

    /// `th sport <port>`
    pub fn sport(self, port: u16) -> Self {
        self.eq(TH_SPORT, port)
    }

    /// `th dport <port>`. After [`Self::l4proto`], `nft` prints both as in `tcp dport <port>`.
    pub fn dport(self, port: u16) -> Self {
        self.eq(TH_DPORT, port)
    }

    /// `th dport @<set>`
    pub fn dport_in(self, set: &str) -> Self {
        self.in_set(TH_DPORT, set)
    }

    /// `th dport != @<set>`
    pub fn dport_not_in(self, set: &str) -> Self {
        self.not_in_set(TH_DPORT, set)
    }

    /// `meta l4proto icmp icmp type <kind>`
    pub fn icmp_type(self, kind: u8) -> Self {
        self.l4proto(ICMP).eq(ICMP_TYPE, kind)
    }

    /// `meta l4proto ipv6-icmp icmpv6 type <kind>`
    pub fn icmpv6_type(self, kind: u8) -> Self {
        self.l4proto(ICMPV6).eq(ICMP_TYPE, kind)
    }

    /// `meta l4proto igmp igmp type <kind>`
    pub fn igmp_type(self, kind: u8) -> Self {
        self.l4proto(IGMP).eq(ICMP_TYPE, kind)
    }
}

/// IP addresses. An `address` may also be a network.
impl RuleBuilder {
    /// `ip saddr <address>`, or the same with `ip6`.
    pub fn ip_saddr(self, address: impl IpPattern) -> Self {
        self.eq(address.version().source(), address)
    }

    /// `ip saddr != <address>`, or the same with `ip6`.
    pub fn ip_saddr_not(self, address: impl IpPattern) -> Self {
        self.ne(address.version().source(), address)
    }

    /// `ip saddr @<set>`, or the same with `ip6`.
    pub fn ip_saddr_in(self, version: IpVersion, set: &str) -> Self {
        self.in_set(version.source(), set)
    }

    /// `ip saddr != @<set>`, or the same with `ip6`.
    pub fn ip_saddr_not_in(self, version: IpVersion, set: &str) -> Self {
        self.not_in_set(version.source(), set)
    }

    /// `meta nfproto <its version> ip saddr <address>`, for a table that sees both IP versions.
    pub fn inet_saddr(self, address: impl IpPattern) -> Self {
        self.nfproto(address.version()).ip_saddr(address)
    }

    /// `ip daddr <address>`, or the same with `ip6`.
    pub fn ip_daddr(self, address: impl IpPattern) -> Self {
        self.eq(address.version().destination(), address)
    }

    /// `ip daddr != <address>`, or the same with `ip6`.
    pub fn ip_daddr_not(self, address: impl IpPattern) -> Self {
        self.ne(address.version().destination(), address)
    }

    /// `ip daddr @<set>`, or the same with `ip6`.
    pub fn ip_daddr_in(self, version: IpVersion, set: &str) -> Self {
        self.in_set(version.destination(), set)
    }

    /// `ip daddr != @<set>`, or the same with `ip6`.
    pub fn ip_daddr_not_in(self, version: IpVersion, set: &str) -> Self {
        self.not_in_set(version.destination(), set)
    }

    /// `meta nfproto <its version> ip daddr <address>`, for a table that sees both IP versions.
    pub fn inet_daddr(self, address: impl IpPattern) -> Self {
        self.nfproto(address.version()).ip_daddr(address)
    }

    /// `fib saddr type local`: the source is an address of this host.
    pub fn fib_saddr_local(self) -> Self {
        self.eq(FIB_SADDR_TYPE, RTN_LOCAL)
    }

    /// `fib saddr type != local`
    pub fn fib_saddr_not_local(self) -> Self {
        self.ne(FIB_SADDR_TYPE, RTN_LOCAL)
    }

    /// `fib saddr . iif oif != 0`: the route to the source leaves by the input interface. Only for
    /// `prerouting`.
    pub fn has_reverse_path(self) -> Self {
        self.push(Expression::ReversePath)
            .push(Expression::IsNot(0_u32.into_bytes()))
    }

    /// `fib daddr type local`: the destination is an address of this host.
    pub fn fib_daddr_local(self) -> Self {
        self.eq(FIB_DADDR_TYPE, RTN_LOCAL)
    }

    /// `fib daddr type != local`
    pub fn fib_daddr_not_local(self) -> Self {
        self.ne(FIB_DADDR_TYPE, RTN_LOCAL)
    }

    /// `fib daddr type != unicast fib daddr type != unreachable`: a local, broadcast or multicast
    /// destination. An IPv6 unicast address is "unreachable" if the main table has no route to it.
    pub fn fib_daddr_not_unicast(self) -> Self {
        self.ne(FIB_DADDR_TYPE, RTN_UNICAST)
            .push(Expression::IsNot(RTN_UNREACHABLE.into_bytes()))
    }
}

/// The packet's conntrack entry. Any of these matches enables conntrack for all traffic.
impl RuleBuilder {
    /// `ct state <states>`: any of these [states](crate::state).
    pub fn ct_state(self, states: u32) -> Self {
        self.bits_ne(CT_STATE, states, 0)
    }

    /// `ct state ! <states>`: none of them.
    pub fn ct_state_not(self, states: u32) -> Self {
        self.bits_eq(CT_STATE, states, 0)
    }

    /// `ct status <bits>`: any of these [status bits](crate::status).
    pub fn ct_status(self, bits: u32) -> Self {
        self.bits_ne(CT_STATUS, bits, 0)
    }

    /// `ct status ! <bits>`: none of them.
    pub fn ct_status_not(self, bits: u32) -> Self {
        self.bits_eq(CT_STATUS, bits, 0)
    }

    /// `ct direction <direction>`
    pub fn ct_direction(self, direction: CtDirection) -> Self {
        self.eq(CT_DIRECTION, direction as u8)
    }

    /// `ct direction original`: the packet is from the client.
    pub fn ct_original(self) -> Self {
        self.ct_direction(CtDirection::Original)
    }

    /// `ct direction reply`: the packet is from the server.
    pub fn ct_reply(self) -> Self {
        self.ct_direction(CtDirection::Reply)
    }

    /// `ct mark <mark>`
    pub fn ct_mark(self, mark: u32) -> Self {
        self.eq(CT_MARK, mark)
    }

    /// `ct label <label>`
    pub fn ct_label(self, label: Label) -> Self {
        self.bits_ne(CT_LABEL, label.bitmap(), [0; 16])
    }

    /// `ct label ! <label>`
    pub fn ct_label_not(self, label: Label) -> Self {
        self.bits_eq(CT_LABEL, label.bitmap(), [0; 16])
    }

    /// `-m conntrack --ctstate RELATED,ESTABLISHED,DNAT`, for a chain that iptables must still
    /// parse.
    pub fn xt_established_or_dnat(self) -> Self {
        self.push(Expression::Established)
    }
}
