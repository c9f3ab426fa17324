//! Keeps an egress closed while the kernel rejects its rules (`vip/egress.rs`).
//!
//! A rejected part keeps its last sets. A container that those lack would leave by its own host,
//! and one that has taken over an address in them by the egress of another. This part drops the
//! external traffic of the former, and clears the mark of the latter. Otherwise its stage is empty.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weft_nftables::{Element, IpVersion, Rule, Set, Table};
use weft_problem::DropReason;

use super::{DesiredVips, egress, network_set};
use crate::names::BridgeName;
use crate::pipeline::{self, MarkExt as _, marks_of};

/// Builds the part for a transaction that also writes the egress.
pub(crate) fn idle(vips: &DesiredVips) -> Option<Table> {
    let mut table = Table::default();
    pipeline::EGRESS_GUARD.add_to(&mut table, Vec::new());
    (!vips.egress.is_empty()).then_some(table)
}

/// Builds the part for the egress part that the kernel has (`found`).
pub(crate) fn table(
    vips: &DesiredVips,
    bridge: &BridgeName,
    found: Option<&Table>,
) -> Option<Table> {
    let mut desired = BTreeSet::new();
    for (mark, (source, egress)) in egress::marked(vips, bridge) {
        let set = egress::client_set(mark, source);
        desired.extend(egress.clients.keys().map(|client| (set.clone(), *client)));
    }
    let mut written = BTreeSet::new();
    let sets = found.iter().flat_map(|found| &found.sets);
    for (name, set) in sets.filter(|(name, _)| egress::is_client_set(name)) {
        for element in set.elements.iter() {
            if let Element::Address(client) = element {
                written.insert((name.clone(), client));
            }
        }
    }
    if written == desired {
        return idle(vips);
    }

    let addresses = |all: &BTreeSet<(String, IpAddr)>, except: &BTreeSet<_>| {
        Vec::from_iter(all.difference(except).map(|(_, client)| *client))
    };
    let mut table = Table::default();
    let mut rules = egress::not_outward(Vec::new());
    for ip in IpVersion::ALL {
        let [lacking, former, ranges] = ["lacking", "former", "ranges"].map(|stem| ip.name(stem));
        rules.extend([
            Rule::new(DropReason::NoExternalAccess)
                .nfproto(ip)
                .ip_saddr_in(ip, &lacking)
                .ip_daddr_not_in(ip, &ranges)
                .counter()
                .drop(),
            Rule::new("no longer has this egress")
                .nfproto(ip)
                .ip_saddr_in(ip, &former)
                .mark_prefix(marks_of(bridge))
                .mark_set(0)
                .build(),
        ]);
        table.add_set(lacking, Set::addresses(ip, &addresses(&desired, &written)));
        table.add_set(former, Set::addresses(ip, &addresses(&written, &desired)));
        table.add_set(ranges, network_set(ip, &vips.ranges));
    }
    table.add_set(egress::BRIDGES, Set::interfaces(&vips.other_bridges));
    pipeline::EGRESS_GUARD.add_to(&mut table, rules);
    Some(table)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vip::{Egress, Site, Source, VipOwner};

    /// Gives the container with each number the egress host beside it.
    fn vips(clients: &[(u8, &str)]) -> DesiredVips {
        let mut vips = DesiredVips::default();
        for &(number, host) in clients {
            let address = IpAddr::from([10, 32, 0, number]);
            let source = Source::Host(IpVersion::V4, host.to_owned());
            let egress = vips.egress.entry(source).or_insert_with(|| Egress {
                range: "10.32.0.0/12".parse().unwrap(),
                clients: [].into(),
                owner: VipOwner::None,
                site: Site::Same,
                direct: BTreeSet::new(),
            });
            egress.clients.insert(address, address);
        }
        vips
    }

    #[test]
    fn the_guard_has_the_containers_whose_egress_differs_in_the_kernel() {
        let bridge = BridgeName::default();
        let before = vips(&[(1, "vps"), (2, "vps"), (3, "vps")]);
        let found = egress::table(&before, &bridge, &BTreeSet::new(), None);
        assert_eq!(table(&before, &bridge, Some(&found)), idle(&before));

        let now = vips(&[(1, "vps"), (3, "other"), (4, "vps")]);
        let guard = table(&now, &bridge, Some(&found)).unwrap();
        for (set, numbers) in [("lacking-4", [3, 4]), ("former-4", [2, 3])] {
            let addresses = numbers.map(|number| IpAddr::from([10, 32, 0, number]));
            assert_eq!(guard.sets[set], Set::addresses(IpVersion::V4, &addresses));
        }
    }
}
