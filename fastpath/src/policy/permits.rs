//! Closes every container port without a permit.
//!
//! The other parts of the policies list the containers that policies restrict, so they cannot tell
//! an unrestricted container from one that the router knows nothing about. This part lists the
//! containers whose policies are in place, including the unrestricted ones. It exists once a
//! cluster has had a policy, and while a container waits for its policies.
//!
//! **Permits are revoked first and granted last** (see [`Grant`]), so a port is never open while
//! its rules are missing, whichever step fails.
//!
//! **ARP.** Docker starts a container a moment before it reveals the container's names. The
//! container's first packets wait in its own kernel for an ARP reply, which would be requested
//! again only after a second. The router therefore answers the requests in `asked` when it opens
//! the port, and no packet is lost.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weft_nftables::ether_type::ARP;
use weft_nftables::field::{ARP_DADDR_IP, IIFNAME, OIFNAME};
use weft_nftables::{Chain, Element, Key, Rule, Set, Table, TableChange};
use weft_problem::DropReason;

use crate::drops::{Blame, DropExt as _, with_counters};
use crate::names::{BridgeName, GROUP};
use crate::pipeline;

const PERMITS: &str = "permits";
const CLOSED: &str = "closed";
const FROM_CLOSED: &str = "from-closed";
/// The names and key types of the sets that the router reads.
pub(crate) const STAMP: (&str, Key) = ("stamp", Key::Mark);
pub(crate) const ASKED: (&str, Key) = ("asked", Key::InterfaceIpv4);
/// How long a dropped ARP request is remembered, in seconds, and how many are.
const ASKED_TIMEOUT: u64 = 30;
const ASKED_SIZE: u32 = 1024;

/// The container ports that may send and receive frames. All other container ports of the bridge
/// are closed.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Permits {
    /// The host veths of the containers whose policies are known.
    pub ports: BTreeSet<String>,
    /// The ports that containers without a permit have on other programs' bridges.
    pub closed_elsewhere: BTreeSet<String>,
    /// The addresses that may use Docker's gateway bridge, by the host veth of their container.
    /// `None` leaves that bridge open.
    pub gateway: Option<BTreeMap<String, BTreeSet<IpAddr>>>,
    /// A number that identifies the policies. A router that finds it at startup knows that the
    /// cluster has had a policy, even if its state is lost.
    pub stamp: Option<u32>,
}

/// Which of the desired permits to add to the kernel. Permits that are no longer desired are always
/// removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Grant {
    /// None, because the rules are about to be written.
    Nothing,
    /// Those of the containers that need no rules, because the rules could not be written.
    Unrestricted,
    /// The same, and the others lose theirs, because the kernel has no earlier rules either.
    OnlyUnrestricted,
    /// All, because the rules are in effect.
    All,
}

impl Permits {
    /// Whether a port is closed, on our bridge or on another.
    pub fn closes(&self, bridge: &BridgeName, port: &str) -> bool {
        self.closed_elsewhere.contains(port)
            || port.starts_with(&bridge.host_veths()) && !self.ports.contains(port)
    }

    fn table(&self, bridge: &BridgeName) -> Table {
        let (stamp, stamp_key) = STAMP;
        let (asked, asked_key) = ASKED;
        let stamps = self.stamp.into_iter().map(Element::Mark);
        let mut table = Table::default();
        table.add_set(PERMITS, Set::interfaces(&self.ports));
        table.add_set(CLOSED, Set::interfaces(&self.closed_elsewhere));
        table.add_set(stamp, Set::new(stamp_key, stamps.collect()));
        table.add_set(asked, Set::dynamic(asked_key, ASKED_TIMEOUT, ASKED_SIZE));

        let mut from = vec![
            Rule::new("closed port")
                .starts_with(IIFNAME, bridge.host_veths())
                .iifname_not_in(PERMITS)
                .iifgroup(GROUP)
                .jump(FROM_CLOSED),
        ];
        let mut to = vec![
            Rule::new("closed port")
                .starts_with(OIFNAME, bridge.host_veths())
                .oifname_not_in(PERMITS)
                .oifgroup(GROUP),
        ];
        // Every frame would pay for a lookup in the empty set.
        if !self.closed_elsewhere.is_empty() {
            from.push(
                Rule::new("closed port")
                    .iifname_in(CLOSED)
                    .jump(FROM_CLOSED),
            );
            to.push(Rule::new("closed port").oifname_in(CLOSED));
        }
        let from_closed = [
            Rule::new("record the ARP request")
                .ether_type(ARP)
                .update(asked, [IIFNAME, ARP_DADDR_IP])
                .build(),
            Rule::new(DropReason::PolicyPending).drop_counted(Blame::InputPort),
        ];

        pipeline::PERMITS_IN.add_to(&mut table, from);
        let to_closed = Rule::new(DropReason::PolicyPending).drop_counted(Blame::OutputPort);
        pipeline::PERMITS_OUT.add_for(&mut table, to, vec![to_closed]);
        table.add_chain(FROM_CLOSED, Chain::regular(from_closed));
        with_counters(table)
    }

    /// Returns the permits to write while the policy rules are not in effect. A desired port stays
    /// open if the kernel already has its permit, and is newly opened only if `may_add` allows it.
    /// A new stamp is withheld, because its policies are not in force yet.
    fn limited(&self, found: Option<&Table>, may_add: impl Fn(&str) -> bool) -> Self {
        // Without the table every port is open, so creating it opens none.
        let Some(found) = found else {
            return Self {
                stamp: None,
                ..self.clone()
            };
        };
        let has = |set: &str, element| {
            found
                .sets
                .get(set)
                .is_some_and(|set| set.elements.contains(&element))
        };
        let mut limited = self.clone();
        limited
            .ports
            .retain(|port| may_add(port) || has(PERMITS, Element::Interface(port.into())));
        limited.stamp = self
            .stamp
            .filter(|stamp| has(STAMP.0, Element::Mark(*stamp)));
        // Removing a port from `closed` would open it too.
        let closed = found.sets.get(CLOSED).into_iter();
        for element in closed.flat_map(|set| set.elements.iter()) {
            if let Element::Interface(port) = element {
                limited.closed_elsewhere.insert(port.into());
            }
        }
        limited
    }
}

/// Whether these changes to the table open a port.
pub(crate) fn opens(changes: &[TableChange], port: &str) -> bool {
    let port = Element::Interface(port.into());
    let is = |set: &str, name| set.strip_prefix(pipeline::PERMITS_IN.prefix()) == Some(name);
    changes.iter().any(|change| {
        if let TableChange::Add { set, elements, .. } = change {
            is(set, PERMITS) && elements.contains(&port)
        } else if let TableChange::Remove { set, elements, .. } = change {
            is(set, CLOSED) && elements.contains(&port)
        } else {
            false
        }
    })
}

/// Builds the part. `needs_rules` tells whether the container behind a host veth needs rules before
/// its permit, and `found` is the part in the kernel.
pub(super) fn table(
    wanted: &Permits,
    needs_rules: impl Fn(&str) -> bool,
    grant: Grant,
    bridge: &BridgeName,
    found: Option<&Table>,
) -> Table {
    let mut permits = match grant {
        Grant::Nothing => wanted.limited(found, |_| false),
        Grant::Unrestricted | Grant::OnlyUnrestricted => {
            wanted.limited(found, |port| !needs_rules(port))
        }
        Grant::All => return wanted.table(bridge),
    };
    if grant == Grant::OnlyUnrestricted {
        permits.ports.retain(|port| !needs_rules(port));
    }
    permits.table(bridge)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(names: &[&str]) -> BTreeSet<String> {
        names.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_port_opens_only_after_its_rules_are_in_effect() {
        let bridge = BridgeName::default();
        let mut kernel = None;
        let mut write = |ports: &[&str], grant| {
            let wanted = Permits {
                ports: names(ports),
                stamp: Some(7),
                ..Permits::default()
            };
            let isolated = |port: &str| port == "isolated";
            let part = table(&wanted, isolated, grant, &bridge, kernel.as_ref());
            let sets = &kernel.insert(part).sets;
            (
                sets[PERMITS].elements.iter().count(),
                sets[STAMP.0].elements.iter().count(),
            )
        };
        assert_eq!(
            write(&["stays", "goes"], Grant::Nothing),
            (2, 0),
            "the first policy interrupts no port"
        );
        let next = ["stays", "free", "isolated"];
        assert_eq!(write(&next, Grant::Nothing), (1, 0));
        assert_eq!(write(&next, Grant::Unrestricted), (2, 0));
        assert_eq!(write(&next, Grant::All), (3, 1));
        assert_eq!(write(&next, Grant::Nothing), (3, 1));
        assert_eq!(write(&next, Grant::OnlyUnrestricted), (2, 1));
    }
}
