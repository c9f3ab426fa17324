//! The names of machines, which `weft name` sets, and wildcards.
//!
//! A wildcard, or a machine's name with dots, may well lie in a public zone. So these answer only
//! queries for addresses, and that zone keeps its mail servers and its ACME challenges.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::{Found, Zone, best_addresses};
use crate::Scope;

/// The addresses of machines, by their names or wildcards.
pub type Machines = BTreeMap<String, BTreeSet<IpAddr>>;

impl Zone {
    /// Replaces the names of machines. After the first call, a new one takes the name of a stopped
    /// container, as when a database moves to a machine.
    pub fn set_machines(&mut self, machines: Machines) {
        if let Some(known) = &self.machines {
            for name in machines.keys().filter(|name| !known.contains_key(*name)) {
                self.former.forget(name);
            }
        }
        self.machines = Some(machines);
    }

    pub(super) fn machine(&self, name: &str) -> Option<&BTreeSet<IpAddr>> {
        self.machines.as_ref()?.get(name)
    }

    /// Looks up the addresses of a name that [`Zone::find`] would forward. The longest match wins,
    /// and of two equal ones the container's.
    pub(crate) fn find_addresses<'a>(&self, name: &'a str, scope: Scope<'_>) -> Option<Found<'a>> {
        let dots = name.match_indices('.');
        let wildcards = dots.map(|(at, _)| format!("*{}", &name[at..]));
        let patterns = Vec::from_iter([name.to_owned()].into_iter().chain(wildcards));
        patterns.iter().enumerate().find_map(|(at, pattern)| {
            let is_alias = self.by_name.contains_key(pattern.as_str());
            let containers = is_alias.then(|| scope.resolve(pattern, self)).flatten();
            let (mut addresses, better) = match containers {
                Some(all) => (best_addresses(&all, &self.unreachable), &patterns[..at]),
                None => (self.machine(pattern)?.clone(), &patterns[..=at]),
            };
            if better.iter().any(|name| self.former.has(name, scope)) {
                addresses.clear();
            }
            Some(Found::forward(name, addresses))
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_set, vec};
    use proptest::prelude::*;
    use proptest::sample::select;
    use weft_api::Registration;
    use weft_gossip::PeerName;

    use super::*;
    use crate::{Named, Reach, Reply, Transport, reply};

    const PEER: PeerName = PeerName::from_u64(1);
    /// Longest first.
    const NAMES: [&str; 5] = ["x.y.a.org", "*.y.a.org", "y.a.org", "*.a.org", "nas"];
    const ASKED: [&str; 7] = [
        "x.y.a.org",
        "z.y.a.org",
        "y.a.org",
        "z.z.a.org",
        "a.org",
        "nas",
        "xy.a.org",
    ];
    const NETWORKS: [&str; 2] = ["own", "other"];
    const A: u8 = 1;
    const TXT: u8 = 16;

    fn number(name: &str) -> u8 {
        let position = NAMES.iter().position(|one| *one == name);
        u8::try_from(position.unwrap()).unwrap()
    }

    fn container(&(alias, network, _): &(&str, &str, bool)) -> Named {
        Named {
            names: ["c".to_owned()].into(),
            addresses: [[10, 32, 0, number(alias)].into()].into(),
            registration: Registration {
                aliases: vec![alias.to_owned()],
                network: Some(network.to_owned()),
                is_private: true,
                ..Registration::default()
            },
            ..Named::default()
        }
    }

    /// Returns the one address in the response, if it has any; `None` if the query is forwarded.
    fn ask(zone: &Zone, name: &str, kind: u8) -> Option<Option<[u8; 4]>> {
        let mut query = vec![0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
        for label in name.split('.') {
            query.push(u8::try_from(label.len()).unwrap());
            query.extend(label.bytes());
        }
        query.extend([0, 0, kind, 0, 1]);
        let scope = Scope {
            namespace: None,
            networks: &["own".to_owned()],
            reach: Reach::Private,
        };
        let Reply::Answer(response) = reply(zone, scope, &query, Transport::Udp) else {
            return None;
        };
        Some(response.last_chunk().copied().filter(|_| response[7] == 1))
    }

    proptest! {
        /// Each container has an alias and a network, and may have stopped.
        #[test]
        fn the_longest_match_wins_and_no_name_falls_through(
            containers in vec((select(&NAMES[..]), select(&NETWORKS[..]), any::<bool>()), 0..5),
            machines in btree_set(select(&NAMES[..]), 0..4),
        ) {
            let mut zone = Zone::default();
            let address = |name: &str| [IpAddr::from([192, 0, 2, number(name)])].into();
            let named = machines.iter().map(|name| ((*name).to_owned(), address(name)));
            zone.set_machines(named.collect());
            zone.replace(PEER, containers.iter().map(container).collect());
            zone.replace(PEER, containers.iter().filter(|one| one.2).map(container).collect());

            for asked in ASKED {
                let matches = |name: &&str| match name.strip_prefix('*') {
                    Some(end) => asked.ends_with(end),
                    None => asked == *name,
                };
                let mut has_stopped = false;
                let mut expected = None;
                for name in NAMES.into_iter().filter(matches) {
                    if containers.contains(&(name, "own", true)) {
                        expected = Some([10, 32, 0, number(name)]);
                        break;
                    }
                    has_stopped |= containers.contains(&(name, "own", false));
                    if machines.contains(name) {
                        expected = Some([192, 0, 2, number(name)]);
                        break;
                    }
                }
                let expected = expected.map(|address| (!has_stopped).then_some(address));
                prop_assert_eq!(ask(&zone, asked, A), expected, "{}", asked);
                if asked.contains('.') {
                    prop_assert_eq!(ask(&zone, asked, TXT), None, "{}", asked);
                }
            }
        }
    }

    #[test]
    fn a_new_name_replaces_a_stopped_container_and_resolves_in_the_domain() {
        let mut zone = Zone::default();
        zone.set_machines(Machines::new());
        zone.replace(PEER, vec![container(&("nas", "own", true))]);
        zone.replace(PEER, Vec::<Named>::new());
        let address = [192, 0, 2, 1];
        zone.set_machines([("nas".to_owned(), [address.into()].into())].into());
        for name in ["nas", "nas.weft.internal"] {
            assert_eq!(ask(&zone, name, A), Some(Some(address)));
        }
    }
}
