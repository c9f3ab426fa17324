//! Closes Docker's gateway bridge to every address without a permit.
//!
//! Docker adds a container's port to that bridge without telling its network driver, so the router
//! finds the port only afterwards. Rules of the `bridge` family cannot name a port's bridge on most
//! kernels, and so could not tell that port from one of another Docker network. These rules name
//! the bridge, and are in place before the port exists.
//!
//! A container gets its *permit* once its network policies are in place (see `policy::permits`).
//!
//! Anti-spoofing keeps a new port from using the address of a known one.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weft_nftables::field::{IIFNAME, OIFNAME};
use weft_nftables::{Element, IpVersion, Rule, Set, Table, TableChange};
use weft_problem::DropReason;

use super::{Grant, icmp};
use crate::drops::{Blame, DropExt as _, with_counters};
use crate::names::GATEWAY_BRIDGE;
use crate::pipeline;

const PERMITS: &str = "permits";

/// Builds the part. `wanted` has the addresses of each container by its host veth, `needs_rules`
/// tells whether one needs rules before its permit, and `found` is the part in the kernel.
pub(super) fn part(
    wanted: &BTreeMap<String, BTreeSet<IpAddr>>,
    needs_rules: impl Fn(&str) -> bool,
    grant: Grant,
    found: Option<&Table>,
) -> Table {
    let is_open = |address: IpAddr| {
        // Without the table every address is open, so creating it opens none.
        let Some(found) = found else { return true };
        let permits = found.sets.get(&IpVersion::of(address).name(PERMITS));
        permits.is_some_and(|set| set.elements.contains(&Element::Address(address)))
    };

    let mut addresses = BTreeSet::new();
    for (port, own) in wanted {
        let may_add = match grant {
            Grant::Nothing => false,
            Grant::Unrestricted => !needs_rules(port),
            Grant::OnlyUnrestricted if needs_rules(port) => continue,
            Grant::OnlyUnrestricted | Grant::All => true,
        };
        addresses.extend(
            own.iter()
                .copied()
                .filter(|address| may_add || is_open(*address)),
        );
    }
    table(&addresses)
}

/// Whether these changes to the table give a permit to one of the `addresses`.
pub(crate) fn opens(changes: &[TableChange], addresses: &BTreeSet<IpAddr>) -> bool {
    changes.iter().any(|change| {
        let TableChange::Add { elements, .. } = change else {
            return false;
        };
        addresses
            .iter()
            .any(|address| elements.contains(&Element::Address(*address)))
    })
}

fn table(addresses: &BTreeSet<IpAddr>) -> Table {
    let mut from = vec![icmp::accept_neighbour_discovery()];
    let mut to = from.clone();

    let mut table = Table::default();
    for ip in IpVersion::ALL {
        let permits = ip.name(PERMITS);
        from.push(
            Rule::new(DropReason::PolicyPending)
                .nfproto(ip)
                .ip_saddr_not_in(ip, &permits)
                .drop_counted(Blame::Source),
        );
        to.push(
            Rule::new(DropReason::PolicyPending)
                .nfproto(ip)
                .ip_daddr_not_in(ip, &permits)
                .drop_counted(Blame::Destination),
        );
        table.add_set(permits, Set::addresses(ip, addresses));
    }
    let by = |interface| [Rule::new("Docker's gateway bridge").eq(interface, GATEWAY_BRIDGE)];
    pipeline::GATEWAY_PERMITS_IN.add_for(&mut table, by(IIFNAME), from);
    pipeline::GATEWAY_PERMITS_OUT.add_for(&mut table, by(OIFNAME), to);
    with_counters(table)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_opens_only_after_its_rules_are_in_effect() {
        let mut kernel = None;
        let mut write = |containers: &[u8], grant| {
            let own = |last: &u8| (last.to_string(), [IpAddr::from([172, 18, 0, *last])].into());
            let wanted = containers.iter().map(own).collect();
            let part = part(&wanted, |port| port == "5", grant, kernel.as_ref());
            kernel.insert(part).sets["permits-4"]
                .elements
                .iter()
                .count()
        };
        assert_eq!(
            write(&[2, 3], Grant::Nothing),
            2,
            "the first policy interrupts no container"
        );
        assert_eq!(write(&[2, 4, 5], Grant::Nothing), 1);
        assert_eq!(write(&[2, 4, 5], Grant::Unrestricted), 2);
        assert_eq!(write(&[2, 4, 5], Grant::All), 3);
        assert_eq!(write(&[2, 4, 5], Grant::OnlyUnrestricted), 2);
    }
}
