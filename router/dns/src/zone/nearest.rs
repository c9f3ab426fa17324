//! `nearest.NAME`: the answer for `NAME`, narrowed to the nearest site in it.
//!
//! The other addresses are left out, not put last, because clients sort an answer by their own
//! rules (RFC 6724).

use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::net::IpAddr;

use super::{Found, Zone};
use crate::Scope;

/// A site, as a hash of its name, so that a container needs no copy of that.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct SiteId(u64);

impl SiteId {
    /// Returns the ID of the site with this name. It is valid only within this process.
    #[must_use]
    pub fn of(name: &str) -> Self {
        Self(BuildHasherDefault::<DefaultHasher>::new().hash_one(name))
    }
}

impl Zone {
    /// Sets the order of the sites, nearest first. Any other site comes after these.
    pub fn set_sites(&mut self, sites: Vec<SiteId>) {
        self.sites = sites;
    }

    /// Like [`Zone::find`], but also handles `nearest.NAME`. `NAME` is tried first, so a container
    /// called `nearest` in a namespace `NAME` cannot capture the query.
    pub(crate) fn find_nearest<'a>(&self, name: &'a str, scope: Scope<'_>) -> Option<Found<'a>> {
        let Some(service) = name.strip_prefix("nearest.") else {
            return self.find(name, scope);
        };
        match self.find(service, scope) {
            Some(mut found) if !found.addresses.is_empty() => {
                self.keep_nearest(&mut found.addresses);
                Some(found)
            }
            // `NAME` is ours but does not exist, so try `nearest.NAME` as an ordinary name. If that
            // is not ours, keep the NXDOMAIN, because `None` would forward the query upstream.
            Some(found) if !found.exists => self.find(name, scope).or(Some(found)),
            // `NAME` is not ours, or exists without addresses, as the zone apex does. `nearest` is
            // then an ordinary label, such as the name of a container.
            Some(_) | None => self.find(name, scope),
        }
    }

    fn keep_nearest(&self, addresses: &mut BTreeSet<IpAddr>) {
        let distances = addresses.iter().map(|address| self.distance(*address));
        let nearest = distances.min();
        addresses.retain(|address| Some(self.distance(*address)) == nearest);
    }

    /// Returns the rank of the site that has an address.
    fn distance(&self, address: IpAddr) -> usize {
        let ranks = self
            .at(address)
            .filter_map(|holder| self.sites.iter().position(|site| *site == holder.site));
        ranks.min().unwrap_or(usize::MAX)
    }
}

#[cfg(test)]
mod tests {
    use weft_api::Health;
    use weft_gossip::PeerName;

    use super::*;
    use crate::Named;

    const UNREACHABLE: PeerName = PeerName::from_u64(2);

    fn container(name: &str, site: &str, number: u8) -> Named {
        let addresses = [IpAddr::from([10, 32, 0, number])].into();
        Named {
            names: [name.to_owned()].into(),
            addresses,
            site: SiteId::of(site),
            ..Named::default()
        }
    }

    fn answer(containers: &[Named], name: &str) -> Option<String> {
        let mut zone = Zone::default();
        zone.set_reachable(UNREACHABLE, false);
        zone.set_sites(["paris", "lyon"].map(SiteId::of).into());
        zone.replace(PeerName::from_u64(1), containers.to_vec());
        let scope = Scope {
            namespace: Some("shop"),
            ..Scope::default()
        };
        zone.find_nearest(name, scope)
            .map(|found| format!("{:?}", found.addresses).replace("10.32.0.", ""))
    }

    #[test]
    fn the_nearest_site_that_serves_answers_for_every_form_of_a_name() {
        let mut all = [("tokyo", 1), ("lyon", 2), ("paris", 3), ("paris", 4)]
            .map(|(site, number)| container("web.shop", site, number));
        assert_eq!(answer(&all, "web").unwrap(), "{1, 2, 3, 4}");
        for name in [
            "nearest.web",
            "nearest.web.shop",
            "nearest.web.shop.weft.internal",
        ] {
            assert_eq!(answer(&all, name).unwrap(), "{3, 4}", "{name}");
        }
        all[2].peer = UNREACHABLE;
        all[3].registration.health = Health::Unhealthy;
        assert_eq!(answer(&all, "nearest.web").unwrap(), "{2}");
        assert_eq!(answer(&all[..1], "nearest.web").unwrap(), "{1}");
    }

    #[test]
    fn the_prefix_takes_no_other_name_and_cannot_be_captured() {
        let all = [
            container("nearest.web", "paris", 1),
            container("web.shop", "lyon", 2),
        ];
        assert_eq!(answer(&all, "nearest.web").unwrap(), "{2}");
        assert_eq!(
            answer(&all[..1], "nearest.web.weft.internal").unwrap(),
            "{1}"
        );
        assert_eq!(answer(&all, "nearest.example.org"), None);
    }
}
