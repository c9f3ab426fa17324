//! Keeps `NAME.NAMESPACE` from the host's resolvers while no container has that name.
//!
//! Many namespaces, such as `shop`, `app` and `dev`, are public top-level domains too. While `db`
//! is being replaced, `db.shop` would lead to a stranger. So the name is withheld from the clients
//! of that namespace always, and from all others for a day after a container had it.

use std::collections::BTreeMap;

use weft_api::{full_name, is_short_id};

use super::{Named, Zone};
use crate::scope::is_protected;
use crate::{Directory as _, Scope};

/// How long the name of a container that is gone is remembered.
const HOURS: u64 = 24;
/// The most names that are remembered. Beyond that, those of the earliest hour are forgotten.
const LIMIT: usize = 1 << 16;

/// The full names that containers have had.
#[derive(Debug, Default)]
pub(super) struct Departed {
    /// The hour in which each was last given up.
    names: BTreeMap<Box<str>, u64>,
    hour: u64,
}

impl Departed {
    pub(super) fn add(&mut self, container: &Named) {
        let Some(namespace) = container.namespace() else {
            return;
        };
        if self.names.len() >= LIMIT {
            let earliest = self.names.values().min().copied();
            self.names.retain(|_, hour| Some(*hour) != earliest);
        }
        let names = container.short_names().into_iter();
        for name in names.filter(|name| !is_short_id(name) && !name.contains('.')) {
            let name = full_name(name, Some(namespace));
            self.names.insert(name.into(), self.hour);
        }
    }
}

impl Zone {
    /// Notes that an hour has passed, and forgets the names that have been gone for a day.
    pub fn handle_hour(&mut self) {
        let Departed { names, hour } = &mut self.departed;
        *hour += 1;
        names.retain(|_, since| *hour - *since <= HOURS);
    }

    /// Whether a name that leads the client to no container must not be forwarded.
    pub(super) fn withholds(&self, name: &str, scope: Scope<'_>) -> bool {
        name.split_once('.').is_some_and(|(_, namespace)| {
            scope.namespace == Some(namespace) || (!is_protected(namespace) && self.has_had(name))
        })
    }

    /// Whether a name is withheld from a client only because of the client's namespace, so that it
    /// may be meant as an external one.
    pub(crate) fn hides(&self, name: &str, scope: Scope<'_>) -> bool {
        self.withholds(name, scope) && !self.has_had(name)
    }

    fn has_had(&self, full: &str) -> bool {
        let has_holder = full.split_once('.').is_some_and(|(name, namespace)| {
            let mut holders = self.holders(name);
            holders.any(|holder| holder.namespace() == Some(namespace))
        });
        has_holder || self.departed.names.contains_key(full)
    }
}

#[cfg(test)]
mod tests {
    use weft_gossip::PeerName;

    use super::*;

    const PEER: PeerName = PeerName::from_u64(1);

    fn is_forwarded(zone: &Zone, name: &str, namespace: Option<&str>) -> bool {
        let scope = Scope {
            namespace,
            ..Scope::default()
        };
        zone.find(name, scope).is_none()
    }

    fn zone_with(name: &str) -> Zone {
        let container = Named {
            names: [name.to_owned()].into(),
            addresses: [[10, 32, 0, 1].into()].into(),
            ..Named::default()
        };
        let mut zone = Zone::default();
        zone.replace(PEER, vec![container]);
        zone
    }

    #[test]
    fn a_stopped_containers_name_stays_inside_for_a_day_and_for_its_namespace_always() {
        let mut zone = zone_with("db.shop");
        zone.replace(PEER, Vec::<Named>::new());
        for _ in 0..=HOURS {
            assert!(!is_forwarded(&zone, "db.shop", None));
            zone.handle_hour();
        }
        assert!(is_forwarded(&zone, "db.shop", None));
        assert!(!is_forwarded(&zone, "db.shop", Some("shop")));
    }

    #[test]
    fn a_namespace_hides_external_names_only_from_itself_and_only_those_of_two_labels() {
        let zone = zone_with("web.dev");
        assert!(is_forwarded(&zone, "go.dev", Some("shop")));
        assert!(!is_forwarded(&zone, "go.dev", Some("dev")));
        assert!(is_forwarded(&zone, "pkg.go.dev", Some("dev")));
        assert!(is_forwarded(&zone_with("a.com"), "a.com", Some("shop")));
    }

    #[test]
    fn a_namespace_exists_in_the_domain_while_a_name_below_it_does() {
        let zone = zone_with("web.shop");
        let exists = |name| zone.find(name, Scope::default()).unwrap().exists;
        assert!(exists("shop.weft.internal"));
        assert!(!exists("blog.weft.internal") && !exists("db.shop.weft.internal"));
    }
}
