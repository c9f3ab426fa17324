//! What a rule does to the packets that it matches.

use std::net::{IpAddr, SocketAddr};

use super::RuleBuilder;
use crate::field::{CT_LABEL, Field, IP_DADDR, META_L4PROTO, META_MARK, TH_DPORT};
use crate::ip_version::IpVersion;
use crate::nat::NatMap;
use crate::table::{Expression, Limit, Rule};
use crate::value::{Label, Value};

/// Statements after which the rule continues.
impl RuleBuilder {
    /// `counter`
    pub fn counter(self) -> Self {
        self.push(Expression::Counter)
    }

    /// `<field> set <value>`, for a header field or a mark. Only a change to
    /// [`IP_TTL`](crate::field::IP_TTL) updates a checksum.
    pub fn set(self, field: Field, value: impl Value) -> Self {
        self.push(Expression::Value(value.into_bytes()))
            .push(field.store())
    }

    /// `<field> set <source>`
    pub fn set_from(self, field: Field, source: Field) -> Self {
        self.load(source).push(field.store())
    }

    /// `<field> set <key> map @<map>`. A miss ends the rule.
    pub fn set_from_map(self, field: Field, key: impl AsRef<[Field]>, map: &str) -> Self {
        self.load(key)
            .push(Expression::MapLookup(map.to_owned()))
            .push(field.store())
    }

    /// `tcp option maxseg size set rt mtu`
    pub fn clamp_mss(self) -> Self {
        self.push(Expression::RouteMss)
            .push(Expression::Htons)
            .push(Expression::SetMss)
    }

    /// `meta mark set <mark>`
    pub fn mark_set(self, mark: u32) -> Self {
        self.set(META_MARK, mark)
    }

    /// `meta mark set meta mark | <bits>`
    pub fn mark_or(self, bits: u32) -> Self {
        self.or(META_MARK, bits)
    }

    /// `<field> set <field> | <bits>`
    pub fn or(self, field: Field, bits: u32) -> Self {
        self.load(field)
            .push(Expression::Ored(bits.into_bytes()))
            .push(field.store())
    }

    /// `meta mark set meta mark & <bits>`
    pub fn mark_and(self, bits: u32) -> Self {
        self.load(META_MARK)
            .push(Expression::Masked(bits.into_bytes()))
            .push(META_MARK.store())
    }

    /// `ct label set <label>`. The connection keeps its other labels.
    pub fn ct_label_set(self, label: Label) -> Self {
        self.set(CT_LABEL, label.bitmap())
    }
}

/// Statements that keep state for each key in a dynamic set. A full set ends the rule.
impl RuleBuilder {
    /// `update @<set> { <key> }`
    pub fn update(self, set: &str, key: impl AsRef<[Field]>) -> Self {
        self.load(key).push(Expression::UpdateSet(set.to_owned()))
    }

    /// `update @<set> { <key> counter }`
    pub fn update_counter(self, set: &str, key: impl AsRef<[Field]>) -> Self {
        self.load(key).push(Expression::CountIn(set.to_owned()))
    }

    /// `update @<set> { <key> limit rate over <limit> }`, which matches the excess packets.
    pub fn rate_over(self, set: &str, key: impl AsRef<[Field]>, limit: Limit) -> Self {
        self.load(key)
            .push(Expression::OverRate(set.to_owned(), limit))
    }

    /// `add @<set> { <key> ct count over <count> }`, which matches the excess connections.
    pub fn ct_count_over(self, set: &str, key: impl AsRef<[Field]>, count: u32) -> Self {
        self.load(key)
            .push(Expression::OverConnections(set.to_owned(), count))
    }
}

/// Verdicts, which end the rule.
impl RuleBuilder {
    /// `accept`. Other base chains may still drop the packet.
    pub fn accept(self) -> Rule {
        self.push(Expression::Accept).build()
    }

    /// `drop`
    pub fn drop(self) -> Rule {
        self.push(Expression::Drop).build()
    }

    /// `reject with icmp port-unreachable`, for IPv4.
    pub fn reject(self) -> Rule {
        self.push(Expression::Reject).build()
    }

    /// `jump <chain>`, which returns to the next rule.
    pub fn jump(self, chain: &str) -> Rule {
        self.push(Expression::Jump(chain.to_owned())).build()
    }

    /// `goto <chain>`, which does not return to this chain.
    pub fn goto(self, chain: &str) -> Rule {
        self.push(Expression::Goto(chain.to_owned())).build()
    }

    /// `return`
    pub fn return_(self) -> Rule {
        self.push(Expression::Return).build()
    }

    /// `<key> vmap @<map>`
    pub fn vmap(self, key: impl AsRef<[Field]>, map: &str) -> Rule {
        self.load(key)
            .push(Expression::VerdictMap(map.to_owned()))
            .build()
    }

    /// `<field> & <mask> vmap @<map>`
    pub fn bits_vmap(self, field: Field, mask: impl Value, map: &str) -> Rule {
        self.load_masked(field, Some(mask.into_bytes()))
            .push(Expression::VerdictMap(map.to_owned()))
            .build()
    }

    /// `fwd to jhash ip daddr mod 1 offset <ifindex>`. That hash is always `ifindex`;
    /// [`Expression::Ifindex`] says why it is not a plain constant.
    pub fn fwd_to(self, ifindex: u32) -> Rule {
        self.load(IP_DADDR)
            .push(Expression::Ifindex(ifindex))
            .push(Expression::Fwd)
            .build()
    }
}

/// Address translations, which end the rule and accept the packet.
impl RuleBuilder {
    /// `masquerade fully-random`
    pub fn masquerade(self) -> Rule {
        self.push(Expression::Masquerade).build()
    }

    /// `masquerade to :<first>-<last> [fully-random]`. `nft` can load it only after
    /// [`Self::l4proto`].
    pub fn masquerade_to_ports(self, first: u16, last: u16, is_random: bool) -> Rule {
        self.push(Expression::Value(first.into_bytes()))
            .push(Expression::Port(last))
            .push(Expression::MasqueradeToPorts { is_random })
            .build()
    }

    /// `snat to <address>`
    pub fn snat_to(self, address: IpAddr) -> Rule {
        self.push(Expression::Value(address.into_bytes()))
            .push(Expression::Snat(IpVersion::of(address)))
            .build()
    }

    /// `snat to <address>:<port>`
    pub fn snat_to_port(self, to: SocketAddr) -> Rule {
        self.push(Expression::Value(to.ip().into_bytes()))
            .push(Expression::Port(to.port()))
            .push(Expression::SnatToPort(IpVersion::of(to.ip())))
            .build()
    }

    /// `snat to ip saddr`. It changes nothing, but no later chain can translate the source.
    pub fn snat_to_saddr(self, version: IpVersion) -> Rule {
        self.load(version.source())
            .push(Expression::Snat(version))
            .build()
    }

    /// `snat to <address> fully-random`
    pub fn snat_random_to(self, address: IpAddr) -> Rule {
        self.push(Expression::Value(address.into_bytes()))
            .push(Expression::SnatRandom(IpVersion::of(address)))
            .build()
    }

    /// `dnat to <address>`
    pub fn dnat_to(self, address: IpAddr) -> Rule {
        let dnat = Expression::Dnat {
            version: IpVersion::of(address),
            with_port: false,
        };
        self.push(Expression::Value(address.into_bytes()))
            .push(dnat)
            .build()
    }

    /// `dnat to <address>:<port>`. `nft` can load it only after [`Self::l4proto`].
    pub fn dnat_to_port(self, to: SocketAddr) -> Rule {
        self.push(Expression::Value(to.ip().into_bytes()))
            .push(Expression::Port(to.port()))
            .push(Expression::DnatToPort(IpVersion::of(to.ip())))
            .build()
    }

    /// `dnat to ip daddr`. It changes nothing, but no later chain can translate the connection.
    pub fn dnat_to_daddr(self, version: IpVersion) -> Rule {
        let dnat = Expression::Dnat {
            version,
            with_port: false,
        };
        self.load(version.destination()).push(dnat).build()
    }

    /// `dnat to meta l4proto . th dport [. ip daddr] map @<map>`. A miss translates nothing.
    pub fn dnat_to_map(self, kind: NatMap, map: &str) -> Rule {
        let key: &[Field] = if kind.by_address {
            &[META_L4PROTO, TH_DPORT, kind.version.destination()]
        } else {
            &[META_L4PROTO, TH_DPORT]
        };
        let dnat = Expression::Dnat {
            version: kind.version,
            with_port: true,
        };
        self.load(key)
            .push(Expression::MapLookup(map.to_owned()))
            .push(dnat)
            .build()
    }
}
