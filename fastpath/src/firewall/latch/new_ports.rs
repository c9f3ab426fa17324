//! Sends the fragments of a new pod to the `ifb` device while its port may have no tc filters yet.
//! Under an egress policy, it sends all its IP packets.
//!
//! ```text
//! table netdev weftnew-<bridge> {
//!   chain <port> {
//!     type filter hook ingress device <port> priority 0; policy accept;
//!     meta protocol ip ip frag-off & 0x3fff == 0 accept
//!     meta protocol ip fwd to <ifb>
//!     meta protocol ip6 ip6 nexthdr <extension header> fwd to <ifb>
//!   }
//! }
//! ```

use weft_nftables::ether_type::{IPV4, IPV6};
use weft_nftables::field::{IP_FRAG_OFF, IP6_NEXTHDR};
use weft_nftables::{Base, Chain, Family, Rule, Table, TableChange, TableId};

use super::programs::{EXTENSION_HEADERS, FRAGMENT_BITS};
use crate::names::{BridgeName, table_name};

const WHAT: &str = "checksums of new pods";

/// Plans the table for these ports, each with whether it is under an egress policy. `detour` is the
/// index of the `ifb` device, if there is one.
pub(crate) fn plan(
    ports: &[(&String, bool)],
    detour: Option<u32>,
    found: Option<&Table>,
) -> Vec<TableChange> {
    let Some(detour) = detour.filter(|_| !ports.is_empty()) else {
        return Table::plan_removal(found, WHAT);
    };
    let mut table = Table::default();
    for &(port, is_sender) in ports {
        let base = Base {
            kind: "filter".to_owned(),
            hook: libc::NF_NETDEV_INGRESS.cast_unsigned(),
            device: Some(port.to_string()),
            priority: 0,
            accepts: true,
        };
        let chain = Chain {
            base: Some(base),
            rules: rules(detour, is_sender),
        };
        table.add_chain(port.as_str(), chain);
    }
    Table::plan_parts(Some(&table), found, WHAT, "for fragments")
}

fn rules(detour: u32, is_sender: bool) -> Vec<Rule> {
    if is_sender {
        let all = |version| Rule::new("any").meta_protocol(version).fwd_to(detour);
        return [IPV4, IPV6].map(all).into();
    }
    let mut rules = vec![
        Rule::new("whole")
            .meta_protocol(IPV4)
            .bits_eq(IP_FRAG_OFF, FRAGMENT_BITS, 0)
            .accept(),
        Rule::new("a fragment").meta_protocol(IPV4).fwd_to(detour),
    ];
    rules.extend(EXTENSION_HEADERS.map(|header| {
        Rule::new("perhaps a fragment")
            .meta_protocol(IPV6)
            .eq(IP6_NEXTHDR, header)
            .fwd_to(detour)
    }));
    rules
}

pub(crate) fn table_id(bridge: &BridgeName) -> TableId {
    TableId {
        family: Family::Device,
        name: table_name("new", bridge),
        what: WHAT,
    }
}
