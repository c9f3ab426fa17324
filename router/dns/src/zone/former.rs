//! Remembers the names of the containers that are gone, for a day.
//!
//! Many namespaces, such as `shop`, `app` and `dev`, are public top-level domains too. While `db`
//! is being replaced, `db.shop` would lead to a stranger, so it is *withheld* from the host's
//! resolvers. Nor may `db` lead to a host, a machine or a wildcard meanwhile. Both hold only for
//! the clients that could see the container.

use std::collections::BTreeMap;

use weft_api::{Registration, full_name, is_short_id};

use super::{Named, Zone};
use crate::scope::is_protected;
use crate::{Directory, Scope};

/// How long a name is remembered.
const HOURS: u32 = 24;
/// The most names that are remembered. Beyond that, the oldest are forgotten.
const LIMIT: usize = 1 << 14;

/// A name that a container has had, with all that decides who could see it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FormerName {
    /// The name or alias, without the namespace.
    pub name: String,
    /// The container's namespace.
    pub namespace: Option<String>,
    /// The container's network.
    pub network: Option<String>,
    /// Whether that network is private.
    pub is_private: bool,
    /// Whether the name resolved only on that network.
    pub is_alias: bool,
    /// For how many hours the container has been gone.
    pub hours: u32,
}

impl FormerName {
    /// Returns the names that a container leaves behind.
    pub fn all_of(container: &Named) -> impl Iterator<Item = Self> {
        let names = container.short_names().into_iter();
        let names = names.filter(|name| !container.is_host && !is_short_id(name));
        names.map(|name| Self::of(name, container))
    }

    fn of(name: &str, container: &Named) -> Self {
        Self {
            name: name.to_owned(),
            namespace: container.namespace().map(str::to_owned),
            network: container.network().map(str::to_owned),
            is_private: container.registration.is_private,
            is_alias: !container.is_called(name),
            hours: 0,
        }
    }

    /// Returns a container that the same clients see by this name.
    fn holder(&self) -> Named {
        let own = if self.is_alias { "" } else { &self.name };
        Named {
            names: [full_name(own, self.namespace.as_deref())].into(),
            registration: Registration {
                network: self.network.clone(),
                is_private: self.is_private,
                ..Registration::default()
            },
            ..Named::default()
        }
    }
}

/// The former names, each with its holders and the hours for which these have been gone.
#[derive(Debug, Default)]
pub(super) struct Former {
    by_name: BTreeMap<Box<str>, Vec<(Named, u32)>>,
    count: usize,
    has_changed: bool,
}

impl Former {
    fn add(&mut self, former: &FormerName) {
        self.remove(former);
        if self.count >= LIMIT {
            // An eighth goes at once, so that this is rare.
            let mut ages = Vec::from_iter(self.by_name.values().flatten().map(|(_, age)| *age));
            let (_, &mut oldest, _) = ages.select_nth_unstable(LIMIT - LIMIT / 8);
            self.retain(|hours| hours <= oldest);
            let mut excess = self.count.saturating_sub(LIMIT - LIMIT / 8);
            self.retain(|hours| {
                let goes = hours == oldest && excess > 0;
                excess -= usize::from(goes);
                !goes
            });
        }
        let holders = self.by_name.entry(former.name.as_str().into());
        let holders = holders.or_insert_with(|| Vec::with_capacity(1));
        holders.push((former.holder(), former.hours));
        self.count += 1;
        self.has_changed = true;
    }

    fn remove(&mut self, former: &FormerName) {
        self.remove_holders(&former.name, |holder| *holder == former.holder());
    }

    fn remove_holders(&mut self, name: &str, matches: impl Fn(&Named) -> bool) {
        let Some(holders) = self.by_name.get_mut(name) else {
            return;
        };
        let removed = holders
            .extract_if(.., |(holder, _)| matches(holder))
            .count();
        if holders.is_empty() {
            self.by_name.remove(name);
        }
        self.count -= removed;
        self.has_changed |= removed > 0;
    }

    fn retain(&mut self, mut keeps: impl FnMut(u32) -> bool) {
        self.by_name.retain(|_, holders| {
            holders.retain(|(_, hours)| keeps(*hours));
            !holders.is_empty()
        });
        self.count = self.by_name.values().map(Vec::len).sum();
    }

    /// Returns each name with each of its holders.
    pub(super) fn all(&self) -> impl Iterator<Item = (&str, &Named)> {
        let all = self.by_name.iter();
        all.flat_map(|(name, holders)| holders.iter().map(move |(holder, _)| (&**name, holder)))
    }

    /// Forgets the names that a container has again.
    pub(super) fn handle_started(&mut self, container: &Named) {
        for name in container.short_names() {
            if self.by_name.contains_key(name) && !container.is_host {
                self.remove(&FormerName::of(name, container));
            }
        }
    }

    /// Forgets a name for all clients, also in the form `NAME.NAMESPACE`.
    pub(super) fn forget(&mut self, name: &str) {
        self.remove_holders(name, |_| true);
        if let Some((name, namespace)) = name.split_once('.') {
            self.remove_holders(name, |holder| holder.namespace() == Some(namespace));
        }
    }

    /// Whether a name without the domain has led this client to a container that is gone.
    pub(super) fn has(&self, name: &str, scope: Scope<'_>) -> bool {
        scope.resolve(name, self).is_some()
    }
}

impl Directory for Former {
    fn holders(&self, name: &str) -> impl Iterator<Item = &Named> {
        let holders = self.by_name.get(name).into_iter().flatten();
        holders.map(|(holder, _)| holder)
    }

    /// [`Zone::withholds`] looks for `NAME.NAMESPACE`.
    fn has_namespace(&self, _: &str) -> bool {
        false
    }
}

impl Zone {
    /// Remembers the names that no container in the same place has.
    pub fn add_former(&mut self, names: impl IntoIterator<Item = FormerName>) {
        for former in names {
            let is_same = |holder: &Named| {
                holder.namespace() == former.namespace.as_deref()
                    && holder.network() == former.network.as_deref()
                    && !holder.is_host
            };
            if !self.holders(&former.name).any(is_same) {
                self.former.add(&former);
            }
        }
    }

    /// Returns all former names, if they have changed since the last call.
    pub fn take_former(&mut self) -> Option<Vec<FormerName>> {
        if !std::mem::take(&mut self.former.has_changed) {
            return None;
        }
        let all = self.former.by_name.iter().flat_map(|(name, holders)| {
            holders.iter().map(move |(holder, hours)| FormerName {
                hours: *hours,
                ..FormerName::of(name, holder)
            })
        });
        Some(all.collect())
    }

    /// Notes that an hour has passed, and forgets the names that have been gone for a day.
    pub fn handle_hour(&mut self) {
        let former = &mut self.former;
        former.has_changed |= former.count > 0;
        former.retain(|hours| hours < HOURS);
        for (_, hours) in former.by_name.values_mut().flatten() {
            *hours += 1;
        }
    }

    /// Whether a name that leads the client to no container must not be forwarded. Within its own
    /// namespace, a client's networks do not matter: it means no stranger by such a name.
    pub(super) fn withholds(&self, full: &str, scope: Scope<'_>) -> bool {
        let Some((name, namespace)) = full.split_once('.') else {
            return false;
        };
        // Docker's resolver would answer with an alias that has no right to this name.
        if scope.owner(full, self).is_some() && scope.unqualified(full, self).is_some() {
            return true;
        }
        if scope.namespace == Some(namespace) {
            let mut holders = self.holders(name).chain(self.former.holders(name));
            return holders.any(|holder| holder.namespace() == Some(namespace));
        }
        !namespace.contains('.')
            && !is_protected(namespace)
            && scope.resolve_in_domain(full, &self.former).is_some()
    }
}

#[cfg(test)]
mod tests {
    use weft_gossip::PeerName;

    use super::*;
    use crate::Reach;

    const PEER: PeerName = PeerName::from_u64(1);

    /// The client is on one private network.
    fn is_forwarded(zone: &Zone, name: &str, namespace: &str, network: &str) -> bool {
        let scope = Scope {
            namespace: Some(namespace),
            networks: &[network.to_owned()],
            reach: Reach::Private,
        };
        zone.find(name, scope).is_none()
    }

    fn container(name: &str) -> Named {
        Named {
            names: [name.to_owned()].into(),
            addresses: [[10, 32, 0, 1].into()].into(),
            registration: Registration {
                network: Some("back".to_owned()),
                is_private: true,
                ..Registration::default()
            },
            ..Named::default()
        }
    }

    fn zone_after(name: &str) -> Zone {
        let mut zone = Zone::default();
        zone.replace(PEER, vec![container(name)]);
        zone.replace(PEER, Vec::<Named>::new());
        zone
    }

    #[test]
    fn a_name_is_withheld_for_a_day_from_those_who_could_see_it_also_after_a_restart() {
        let mut zone = zone_after("db.shop");
        for _ in 0..=HOURS {
            let saved = zone.take_former().unwrap();
            zone = Zone::default();
            zone.add_former(saved);
            assert!(!is_forwarded(&zone, "db.shop", "blog", "back"));
            assert!(!is_forwarded(&zone, "db.shop", "shop", "front"));
            assert!(is_forwarded(&zone, "db.shop", "blog", "front"));
            zone.handle_hour();
        }
        assert!(is_forwarded(&zone, "db.shop", "shop", "back"));
    }

    #[test]
    fn a_name_that_no_container_has_had_is_forwarded() {
        let mut zone = Zone::default();
        zone.replace(PEER, vec![container("web.ai"), container("web.dev")]);
        assert!(is_forwarded(&zone, "openrouter.ai", "ai", "back"));
        assert!(is_forwarded(&zone, "web.dev", "blog", "front"));
        assert!(is_forwarded(&zone_after("a.com"), "a.com", "shop", "back"));
    }

    #[test]
    fn an_alias_in_another_namespace_is_not_left_to_docker() {
        let mut thief = container("web.blog");
        thief.registration.aliases = vec!["db.shop".to_owned()];
        let mut zone = Zone::default();
        zone.replace(PEER, vec![thief, container("app.shop")]);
        assert!(!is_forwarded(&zone, "db.shop", "shop", "back"));
        assert!(is_forwarded(&zone, "db.shop", "shop", "front"));
    }

    #[test]
    fn only_the_last_replica_leaves_a_name_behind_and_the_next_takes_it_back() {
        let mut zone = Zone::default();
        zone.replace(PEER, vec![container("db.shop"), container("db.shop")]);
        zone.replace(PEER, vec![container("db.shop")]);
        assert_eq!(zone.take_former(), None);
        let mut zone = zone_after("db.shop");
        zone.replace(PEER, vec![container("db.shop")]);
        assert_eq!(zone.take_former(), Some(Vec::new()));
    }

    #[test]
    fn the_oldest_names_give_way() {
        let mut zone = zone_after("old.shop");
        zone.handle_hour();
        zone.add_former((0..2 * LIMIT).map(|number| FormerName {
            name: format!("c{number}"),
            ..FormerName::default()
        }));
        let kept = zone.take_former().unwrap();
        assert!((LIMIT / 2..=LIMIT).contains(&kept.len()));
        assert!(kept.iter().all(|former| former.hours == 0));
    }

    #[test]
    fn a_namespace_exists_in_the_domain_while_a_name_below_it_does() {
        let mut zone = Zone::default();
        zone.replace(PEER, vec![container("web.shop")]);
        let exists = |name| zone.find(name, Scope::default()).unwrap().exists;
        assert!(exists("shop.weft.internal"));
        assert!(!exists("blog.weft.internal") && !exists("db.shop.weft.internal"));
    }
}
