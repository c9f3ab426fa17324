//! `tasks.NAME`: all replicas of `NAME`, as in Docker Swarm. Monitoring needs those that are not
//! ready or not reachable too, which the answer for `NAME` leaves out.

use weft_api::DNS_DOMAIN;

use super::{Found, Named, Zone};
use crate::Scope;
use crate::scope::is_protected;

impl Zone {
    /// Like [`Zone::find_nearest`], but also handles `tasks.NAME`. An ordinary meaning of the name
    /// comes first, because `tasks` is a common name for a service.
    pub(crate) fn find_tasks<'a>(&self, name: &'a str, scope: Scope<'_>) -> Option<Found<'a>> {
        let ordinary = self.find_nearest(name, scope);
        let Some(service) = name.strip_prefix("tasks.") else {
            return ordinary;
        };
        let bare = without_domain(name).unwrap_or(name);
        let is_taken = ordinary.as_ref().is_some_and(|found| found.exists)
            || self.former.has(bare, scope)
            || scope.resolve_in_domain(bare, &self.former).is_some()
            || self.find_addresses(name, scope).is_some();
        if is_taken {
            return ordinary;
        }
        let Some(replicas) = self.replicas(service, scope) else {
            return ordinary;
        };
        let addresses = replicas.iter().flat_map(|replica| &replica.addresses);
        let zone = ordinary.map_or(name, |found| found.zone);
        Some(Found::forward(zone, addresses.copied().collect()))
    }

    /// Returns the containers of a service, which are none while it is stopped. Returns `None` if
    /// `tasks.SERVICE` may be a public name.
    fn replicas(&self, service: &str, scope: Scope<'_>) -> Option<Vec<&Named>> {
        let holders = match without_domain(service) {
            Some(service) => scope.resolve_in_domain(service, self),
            None if is_protected(service) => return None,
            None => scope.resolve(service, self),
        };
        let Some(mut holders) = holders else {
            let was_service = if service.contains('.') {
                self.withholds(service, scope)
            } else {
                self.former.has(service, scope)
            };
            return was_service.then(Vec::new);
        };
        // The alias `example.com` does not take `tasks.example.com`.
        let first_label = service.split('.').next()?;
        holders.retain(|holder| !holder.is_host && holder.short_names().contains(first_label));
        (!holders.is_empty()).then_some(holders)
    }
}

fn without_domain(name: &str) -> Option<&str> {
    name.strip_suffix(DNS_DOMAIN)?.strip_suffix('.')
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use weft_api::Health;
    use weft_gossip::PeerName;

    use super::*;
    use crate::Reach;

    const HOST: PeerName = PeerName::from_u64(1);
    const UNREACHABLE: PeerName = PeerName::from_u64(2);
    const CLIENT: Scope<'_> = Scope {
        namespace: Some("shop"),
        networks: &[],
        reach: Reach::Shared,
    };

    fn container(name: &str, number: u8) -> Named {
        Named {
            names: [name.to_owned()].into(),
            addresses: [IpAddr::from([10, 32, 0, number])].into(),
            ..Named::default()
        }
    }

    fn answer(zone: &Zone, name: &str) -> Option<String> {
        let found = zone.find_tasks(name, CLIENT)?;
        Some(format!("{:?}", found.addresses).replace("10.32.0.", ""))
    }

    #[test]
    fn every_form_of_a_name_has_all_replicas_that_the_client_may_reach() {
        let mut all = [1, 2, 3, 4].map(|number| container("web.shop", number));
        all[1].registration.health = Health::Unhealthy;
        all[2].peer = UNREACHABLE;
        all[3].registration.network = Some("other".to_owned());
        all[3].registration.is_private = true;
        let mut zone = Zone::default();
        zone.set_reachable(UNREACHABLE, false);
        zone.replace(HOST, all.to_vec());

        assert_eq!(answer(&zone, "web").unwrap(), "{1}");
        let forms = [
            "web",
            "web.shop",
            "web.weft.internal",
            "web.shop.weft.internal",
        ];
        for form in forms {
            let found = answer(&zone, &format!("tasks.{form}"));
            assert_eq!(found.unwrap(), "{1, 2, 3}", "{form}");
        }

        zone.replace(HOST, Vec::<Named>::new());
        for form in forms {
            let found = answer(&zone, &format!("tasks.{form}"));
            assert_eq!(found.unwrap(), "{}", "{form} is not forwarded");
        }
    }

    #[test]
    fn a_container_called_tasks_keeps_its_name_also_while_it_is_stopped() {
        let mut zone = Zone::default();
        let service = container("shop.shop", 1);
        zone.replace(HOST, vec![service.clone(), container("tasks.shop", 2)]);
        let forms = ["tasks.shop", "tasks.shop.weft.internal"];
        assert_eq!(forms.map(|form| answer(&zone, form).unwrap()), ["{2}"; 2]);
        zone.replace(HOST, vec![service]);
        assert_eq!(forms.map(|form| answer(&zone, form).unwrap()), ["{}"; 2]);
    }

    #[test]
    fn the_prefix_hides_no_public_name() {
        let mut aliased = container("org.shop", 1);
        aliased.registration.aliases = vec!["example.com".to_owned()];
        let mut zone = Zone::default();
        zone.replace(HOST, vec![aliased]);
        for name in ["tasks.example.com", "tasks.org", "tasks.other"] {
            assert_eq!(answer(&zone, name), None, "{name}");
        }
    }
}
