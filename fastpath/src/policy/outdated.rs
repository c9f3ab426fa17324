//! Finds the containers whose policies or networks the kernel lacks after it has rejected them.
//!
//! A rejected part keeps its last rules. Those still hold for a container if it enters the chain
//! that it should, and every set which that chain consults is as desired. A chain of policies is
//! named after its content. All other restricted containers lose their permits.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use weft_nftables::{Element, Expression, Table};

use super::rules::Rules;
use super::{Enforcement, frames, networks};
use crate::nat::NatTarget;

impl Enforcement {
    /// Returns the same without the permits of the `containers`, by host veth, whose rules differ
    /// in the parts that the kernel has in its `inet` and its `bridge` table.
    pub(crate) fn without_outdated(
        &self,
        containers: &BTreeMap<String, NatTarget>,
        packets: &Table,
        frames: &Table,
    ) -> Self {
        let (Some(rules), Some(permits)) = (&self.packets, &self.permits) else {
            return self.clone();
        };
        let mut addresses = BTreeSet::new();
        let mut is_current = BTreeMap::new();
        for (name, map) in &rules.sets {
            for element in map.elements.iter() {
                let Element::Chain(address, chain) = &element else {
                    continue;
                };
                let chain_is_current = *is_current
                    .entry(chain.to_string())
                    .or_insert_with_key(|chain| rules.is_chain_in(packets, chain));
                if !chain_is_current || !has(packets, name, &element) {
                    addresses.insert(*address);
                }
            }
        }

        let mut permits = (**permits).clone();
        for (port, container) in containers {
            let element = Element::Interface(port.as_str().into());
            let is_lacking = |name: &str| {
                let desired = self.frame_set(name);
                desired.is_some_and(|all| all.contains(&element)) && !has(frames, name, &element)
            };
            let sets = [frames::PORTS, frames::SENDERS, networks::PRIVATE];
            if !container.addresses.is_disjoint(&addresses) || sets.into_iter().any(is_lacking) {
                permits.ports.remove(port);
                if let Some(gateway) = &mut permits.gateway {
                    gateway.remove(port);
                }
            }
        }
        self.clone().with_permits(Some(Arc::new(permits)))
    }
}

fn has(table: &Table, set: &str, element: &Element) -> bool {
    let found = table.sets.get(set);
    found.is_some_and(|set| set.elements.contains(element))
}

impl Rules {
    /// Whether the kernel has a chain, and all chains and static sets that it leads to.
    fn is_chain_in(&self, found: &Table, name: &str) -> bool {
        let Some(chain) = self.chains.get(name) else {
            return false;
        };
        let mut expressions = chain.rules.iter().flat_map(|rule| rule.expressions.iter());
        let is_current = |expression: &Expression| {
            if let Expression::Jump(next) | Expression::Goto(next) = expression {
                self.is_chain_in(found, next)
            } else if let Expression::In(set) | Expression::NotIn(set) = expression {
                // What a container may send to itself concerns no other container.
                let [desired, written] = [&self.sets, &found.sets].map(|sets| sets.get(set));
                set.starts_with(super::packets::ITSELF)
                    || desired.map(|set| &set.elements) == written.map(|set| &set.elements)
            } else {
                true
            }
        };
        found.chains.contains_key(name) && expressions.all(is_current)
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use serde_json::json;
    use weft_policy::{Kind, Networks, Object, Objects, Pod, labels};

    use super::*;
    use crate::names::BridgeName;
    use crate::policy::{Compiler, Fact, Marks, Member, Permits};

    const NAMES: [&str; 3] = ["web", "db", "free"];

    fn address(number: u8) -> IpAddr {
        [10, 32, 0, number].into()
    }

    /// Each policy names its server, the client that it admits, and the port. `remote` is the name
    /// of a container on another host.
    fn enforcement(policies: &[(&str, &str, u16)], remote: &str) -> Enforcement {
        let selector = |name: &str| json!({"matchLabels": {"name": name}});
        let policies = policies.iter().map(|(server, client, port)| Object {
            kind: Kind::NetworkPolicy,
            namespace: String::new(),
            name: (*server).to_owned(),
            spec: json!({"podSelector": selector(server), "ingress": [
                {"from": [{"podSelector": selector(client)}], "ports": [{"port": port}]}
            ]}),
        });
        let names = NAMES.into_iter().chain([remote]);
        let pods = (1..).zip(names).map(|(number, name)| Pod {
            name: format!("pod{number}"),
            labels: labels([("name", name)]),
            addresses: [address(number)].into(),
            ..Pod::default()
        });
        let objects = Objects {
            pods: pods.collect(),
            policies: policies.collect(),
            ..Objects::default()
        };
        let resolved = objects.resolve();
        let facts = (1..).zip(NAMES).map(|(number, name)| {
            let member = Member {
                addresses: [address(number)].into(),
                other_ports: Vec::new(),
                endpoints: resolved.at(address(number)),
            };
            Fact::Local(name.to_owned(), member)
        });
        let facts = Vec::from_iter(facts);
        let bridge = BridgeName::default();
        let networks = Networks::default();
        let compiler = Compiler::new(&bridge, &networks, &resolved, &facts, &Marks::new(0));
        let permits = Permits {
            ports: NAMES.map(str::to_owned).into(),
            ..Permits::default()
        };
        let rules = compiler.enforcement().clone();
        rules.with_permits(Some(permits.into()))
    }

    #[test]
    fn a_rejection_closes_only_the_containers_whose_rules_differ() {
        let web = ("web", "front", 80);
        let kernel = enforcement(&[web], "front");
        let [packets, frames] =
            [&kernel.packets, &kernel.frames].map(|rules| rules.as_ref().unwrap().whole(None));
        let containers = (1..).zip(NAMES).map(|(number, name)| {
            let target = NatTarget {
                addresses: [address(number)].into(),
                ports: Vec::new(),
            };
            (name.to_owned(), target)
        });
        let containers = BTreeMap::from_iter(containers);
        for (policies, remote, open) in [
            (&[web][..], "front", &["db", "free", "web"][..]),
            (&[web, ("db", "web", 5432)], "front", &["free", "web"]),
            (&[("web", "front", 443)], "front", &["db", "free"]),
            (&[web], "stranger", &["db", "free"]),
        ] {
            let rest =
                enforcement(policies, remote).without_outdated(&containers, &packets, &frames);
            let ports = &rest.permits.unwrap().ports;
            assert_eq!(Vec::from_iter(ports), open, "{policies:?}, {remote}");
        }
    }
}
