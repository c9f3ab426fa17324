//! The names and addresses of all containers, indexed for forward and reverse lookups.

pub(crate) mod former;
mod listing;
pub(crate) mod machines;
pub(crate) mod nearest;
mod tasks;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use weft_api::{DNS_DOMAIN, Registration, best_name_first, dns_name, full_name, split_name};
use weft_gossip::PeerName;

use super::{Directory, FormerName, Reach, Scope, reverse};

/// A container that has DNS names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Named {
    /// The container's full names (`NAME.NAMESPACE` or `NAME`), in lowercase and sorted.
    pub names: Box<[String]>,
    /// The container's aliases, network and health.
    pub registration: Registration,
    /// The container's IP addresses, sorted.
    pub addresses: Box<[IpAddr]>,
    /// The container's host.
    pub peer: PeerName,
    /// The site of the container's host.
    pub site: nearest::SiteId,
    /// Whether this is no container, but a host that has an overlay address (`weft expose`). A
    /// container with the same name hides it.
    pub is_host: bool,
}

impl Named {
    /// Returns the container's namespace.
    #[must_use]
    pub fn namespace(&self) -> Option<&str> {
        let (_, namespace) = split_name(self.names.first()?);
        namespace
    }

    /// Returns the container's names and aliases, without the namespace.
    #[must_use]
    pub fn short_names(&self) -> BTreeSet<&str> {
        let aliases = self.registration.aliases.iter().map(String::as_str);
        self.names
            .iter()
            .map(|full| split_name(full).0)
            .chain(aliases)
            .collect()
    }

    /// Returns a name that no other container has, such as `ip-10-32-0-7`.
    fn address_name(&self) -> Option<String> {
        Some(format!("ip-{}", self.addresses.first()?).replace(['.', ':'], "-"))
    }

    /// Returns the name of the container's network.
    #[must_use]
    pub fn network(&self) -> Option<&str> {
        self.registration.network.as_deref()
    }

    /// Returns the scope of the container's own queries.
    #[must_use]
    pub fn scope(&self) -> Scope<'_> {
        Scope {
            namespace: self.namespace(),
            networks: self.registration.container_networks(),
            reach: Reach::of(&self.registration),
        }
    }

    /// Whether the container has this name outside its network too.
    #[must_use]
    pub fn is_called(&self, name: &str) -> bool {
        let network_only = &self.registration.network_only;
        let has_name = self.names.iter().any(|full| split_name(full).0 == name);
        has_name && !network_only.iter().any(|alias| alias == name)
    }
}

/// The containers that have a name or an address.
type Holders = Vec<Arc<Named>>;

/// The DNS data of all named containers in the cluster.
#[derive(Debug, Default)]
pub struct Zone {
    /// The ranges of the containers' addresses.
    ranges: Vec<IpNet>,
    /// The sites, nearest first.
    sites: Vec<nearest::SiteId>,
    of_peer: BTreeMap<PeerName, Vec<Arc<Named>>>,
    /// The hosts that no datapath reaches.
    unreachable: BTreeSet<PeerName>,
    /// By name or alias, without the namespace.
    by_name: BTreeMap<Box<str>, Holders>,
    by_namespace: BTreeMap<Box<str>, Holders>,
    /// Two hosts announce the same address while it moves.
    by_address: BTreeMap<IpAddr, Holders>,
    former: former::Former,
    /// `None` until they are known.
    machines: Option<machines::Machines>,
}

/// The result of looking up a name in one of this server's zones.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Found<'a> {
    /// The zone that contains the name.
    pub(super) zone: &'a str,
    /// Whether the name or any of its subdomains exists. If not, the response is NXDOMAIN.
    pub(super) exists: bool,
    /// The addresses of the containers with this name.
    pub(super) addresses: BTreeSet<IpAddr>,
    /// For a reverse name: a domain name that resolves to the container with that address, and to
    /// no other.
    pub(super) name: Option<String>,
}

impl<'a> Found<'a> {
    /// The result for a name that exists if it has addresses.
    fn forward(zone: &'a str, addresses: BTreeSet<IpAddr>) -> Self {
        Self {
            zone,
            exists: !addresses.is_empty(),
            addresses,
            name: None,
        }
    }
}

impl Zone {
    /// Creates an empty zone for containers with addresses in these ranges.
    #[must_use]
    pub fn new(ranges: Vec<IpNet>) -> Self {
        Self {
            ranges,
            ..Self::default()
        }
    }

    /// Replaces all containers of a peer. They are compared by `Arc` pointer, so one that is passed
    /// in the same `Arc` as before is not indexed again.
    pub fn replace(&mut self, peer: PeerName, containers: Vec<impl Into<Arc<Named>>>) {
        let containers: Vec<Arc<Named>> = containers.into_iter().map(Into::into).collect();
        let before = self.of_peer.remove(&peer).into_iter().flatten();
        let mut gone: BTreeMap<_, _> = before.map(|old| (Arc::as_ptr(&old), old)).collect();
        for new in &containers {
            let is_indexed = gone.remove(&Arc::as_ptr(new)).is_some();
            if !is_indexed {
                self.index(new);
            }
        }
        for old in gone.values() {
            self.unindex(old);
        }
        self.add_former(gone.values().flat_map(|old| FormerName::all_of(old)));
        if !containers.is_empty() {
            self.of_peer.insert(peer, containers);
        }
    }

    fn index(&mut self, container: &Arc<Named>) {
        self.former.handle_started(container);
        for name in container.short_names() {
            insert(&mut self.by_name, name.into(), container);
        }
        if let Some(namespace) = container.namespace() {
            insert(&mut self.by_namespace, namespace.into(), container);
        }
        for address in &container.addresses {
            insert(&mut self.by_address, *address, container);
        }
    }

    fn unindex(&mut self, container: &Arc<Named>) {
        for name in container.short_names() {
            remove(&mut self.by_name, &name.into(), container);
        }
        if let Some(namespace) = container.namespace() {
            remove(&mut self.by_namespace, &namespace.into(), container);
        }
        for address in &container.addresses {
            remove(&mut self.by_address, address, container);
        }
    }

    /// Sets whether frames reach the containers of a peer. By default they do.
    pub fn set_reachable(&mut self, peer: PeerName, is_reachable: bool) {
        if is_reachable {
            self.unreachable.remove(&peer);
        } else {
            self.unreachable.insert(peer);
        }
    }

    /// Returns the containers that have this address.
    fn at(&self, address: IpAddr) -> impl Iterator<Item = &Named> {
        self.by_address
            .get(&address)
            .into_iter()
            .flatten()
            .map(Arc::as_ref)
    }

    /// Looks up a name such as `ip-10-32-0-7`.
    fn by_address_name(&self, name: &str) -> Option<Vec<&Named>> {
        let holders = self.at(address_in(name)?);
        // Only the first address of a container gives it such a name.
        let found: Vec<&Named> = holders
            .filter(|holder| holder.address_name().as_deref() == Some(name))
            .collect();
        (!found.is_empty()).then_some(found)
    }

    /// Looks up the part of a name before [`DNS_DOMAIN`].
    fn in_domain(&self, name: &str, scope: Scope<'_>) -> Option<Vec<&Named>> {
        self.by_address_name(name)
            .or_else(|| scope.resolve_in_domain(name, self))
    }

    /// Looks up a name that lacks the domain.
    fn without_domain(&self, name: &str, scope: Scope<'_>) -> Option<Vec<&Named>> {
        self.by_address_name(name)
            .or_else(|| scope.resolve(name, self))
    }

    /// Returns the first of a container's names that leads the client back to that container alone.
    fn reverse_name(&self, container: &Named, scope: Scope<'_>) -> Option<String> {
        let aliases = container
            .registration
            .aliases
            .iter()
            .filter(|alias| !alias.starts_with('*'))
            .map(|alias| full_name(alias, container.namespace()));
        let mut names = aliases
            .chain(best_name_first(&container.names))
            .chain(container.address_name());
        let leads_back = |found: Vec<&Named>| {
            !found.is_empty()
                && found
                    .iter()
                    .all(|holder| holder.addresses == container.addresses)
        };
        names.find_map(|name| {
            if self.in_domain(&name, scope).is_some_and(leads_back) {
                return dns_name(&format!("{name}.{DNS_DOMAIN}"));
            }
            // Under the domain, the last label of a dotted name is read as a namespace. For a
            // container without one, only the bare name can resolve.
            self.without_domain(&name, scope)
                .is_some_and(leads_back)
                .then_some(name)
        })
    }

    /// Looks up a lowercase name for a client; `None` if this server is not authoritative for it.
    pub(super) fn find<'a>(&self, name: &'a str, scope: Scope<'_>) -> Option<Found<'a>> {
        if name == DNS_DOMAIN {
            return Some(Found {
                zone: DNS_DOMAIN,
                exists: true,
                addresses: BTreeSet::new(),
                name: None,
            });
        }

        if let Some(prefix) = name.strip_suffix(DNS_DOMAIN)
            && let Some(name) = prefix.strip_suffix('.')
        {
            let addresses =
                self.addresses(name, self.in_domain(name, scope), self.machine(name), scope);
            let mut found = Found::forward(DNS_DOMAIN, addresses.unwrap_or_default());
            // NXDOMAIN would deny all the names below it (RFC 8020).
            found.exists = found.exists || self.has_names_below(name);
            return Some(found);
        }
        if let Some(network) = reverse::network(name) {
            return self.find_reverse(name, network, scope);
        }

        // Any other name is ours only if a container or a machine has it, or if it is withheld.
        let withheld = || self.withholds(name, scope).then(BTreeSet::new);
        let machine = self.machine(name).filter(|_| !name.contains('.'));
        let addresses = self.addresses(name, self.without_domain(name, scope), machine, scope);
        Some(Found::forward(name, addresses.or_else(withheld)?))
    }

    /// Chooses among the holders of a name: containers come first, then a machine, then hosts.
    /// Neither of these stands in for a stopped container.
    fn addresses(
        &self,
        name: &str,
        holders: Option<Vec<&Named>>,
        machine: Option<&BTreeSet<IpAddr>>,
        scope: Scope<'_>,
    ) -> Option<BTreeSet<IpAddr>> {
        let is_hosts = holders.iter().flatten().any(|holder| holder.is_host);
        let addresses = holders.map(|all| best_addresses(&all, &self.unreachable));
        if addresses.is_some() && !is_hosts {
            return addresses;
        }
        let mut addresses = machine.cloned().or(addresses)?;
        if self.former.has(name, scope) {
            addresses.clear();
        }
        Some(addresses)
    }

    /// Whether the part of a name before [`DNS_DOMAIN`] is a namespace, or the end of an alias in
    /// one.
    fn has_names_below(&self, name: &str) -> bool {
        let Some((end, namespace)) = name.rsplit_once('.') else {
            return self.has_namespace(name);
        };
        let containers = self.by_namespace.get(namespace).into_iter().flatten();
        let mut aliases = containers.flat_map(|one| &one.registration.aliases);
        aliases.any(|alias| {
            alias
                .strip_suffix(end)
                .is_some_and(|rest| rest.ends_with('.'))
        })
    }

    /// Looks up the reverse `name` of an address or a prefix, which is `network`.
    fn find_reverse<'a>(
        &self,
        name: &'a str,
        network: IpNet,
        scope: Scope<'_>,
    ) -> Option<Found<'a>> {
        let is_address = network.prefix_len() == network.max_prefix_len();
        let target = if is_address {
            self.at(network.addr())
                .find_map(|container| self.reverse_name(container, scope))
        } else {
            None
        };
        let zone = match self.ranges.iter().find(|range| range.contains(&network)) {
            Some(range) => reverse::zone(name, *range),
            None if target.is_none() => return None,
            // A container has this address, although it is outside the ranges.
            None => name,
        };
        Some(Found {
            zone,
            // NXDOMAIN for a prefix would deny all the addresses below it (RFC 8020).
            exists: !is_address || target.is_some(),
            addresses: BTreeSet::new(),
            name: target,
        })
    }
}

impl Directory for Zone {
    fn holders(&self, name: &str) -> impl Iterator<Item = &Named> {
        self.by_name
            .get(name)
            .into_iter()
            .flatten()
            .map(Arc::as_ref)
    }

    fn has_namespace(&self, namespace: &str) -> bool {
        self.by_namespace.contains_key(namespace)
    }
}

/// Returns the addresses of containers that share a name. Those on unreachable hosts, and then
/// those that are not ready, are omitted unless no others exist: clients cope better with a timeout
/// than with NXDOMAIN, and the members of a clustered application must find each other before they
/// become healthy.
fn best_addresses(containers: &[&Named], unreachable: &BTreeSet<PeerName>) -> BTreeSet<IpAddr> {
    let rank = |one: &Named| {
        let is_reachable = !unreachable.contains(&one.peer);
        (is_reachable, one.registration.health.is_ready())
    };
    let best = containers.iter().map(|one| rank(one)).max();
    let chosen = containers.iter().filter(|one| Some(rank(one)) == best);
    chosen.flat_map(|one| &one.addresses).copied().collect()
}

/// The inverse of [`Named::address_name`].
fn address_in(name: &str) -> Option<IpAddr> {
    let digits = name.strip_prefix("ip-")?;
    [".", ":"]
        .into_iter()
        .find_map(|separator| digits.replace('-', separator).parse().ok())
}

fn insert<K: Ord>(index: &mut BTreeMap<K, Holders>, key: K, container: &Arc<Named>) {
    // Most keys have one holder, and a `Vec` would allocate for four.
    index
        .entry(key)
        .or_insert_with(|| Vec::with_capacity(1))
        .push(Arc::clone(container));
}

fn remove<K: Ord>(index: &mut BTreeMap<K, Holders>, key: &K, container: &Arc<Named>) {
    if let Some(holders) = index.get_mut(key) {
        holders.retain(|holder| !Arc::ptr_eq(holder, container));
        if holders.is_empty() {
            index.remove(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use weft_api::Health;

    use super::*;

    const ONE: PeerName = PeerName::from_u64(1);
    const TWO: PeerName = PeerName::from_u64(2);

    fn container(names: &[&str], address: &str) -> Named {
        Named {
            names: names.iter().map(ToString::to_string).collect(),
            addresses: [address.parse().unwrap()].into(),
            ..Named::default()
        }
    }

    fn within(namespace: Option<&str>) -> Scope<'_> {
        Scope {
            namespace,
            ..Scope::default()
        }
    }

    fn in_docker(names: &[&str], aliases: &[&str], health: Health, address: &str) -> Named {
        let aliases = aliases.iter().map(ToString::to_string).collect();
        let registration = Registration {
            aliases,
            network: Some("front".to_owned()),
            health,
            ..Registration::default()
        };
        Named {
            registration,
            ..container(names, address)
        }
    }

    #[test]
    fn a_container_that_is_not_ready_keeps_only_the_names_that_no_ready_one_has() {
        let mut zone = Zone::default();
        zone.replace(
            ONE,
            vec![in_docker(&["web", "a"], &[], Health::Starting, "10.32.0.1")],
        );
        assert_eq!(addresses(&zone, "web"), ["10.32.0.1"]);
        zone.replace(TWO, vec![container(&["web"], "10.40.0.1")]);
        assert_eq!(addresses(&zone, "web"), ["10.40.0.1"]);
        assert_eq!(addresses(&zone, "a"), ["10.32.0.1"]);
    }

    #[test]
    fn an_alias_resolves_in_its_namespace_and_on_its_network_and_captures_nothing_elsewhere() {
        let mut zone = Zone::default();
        let aliases = ["example.com", "db.bank"];
        zone.replace(
            ONE,
            vec![in_docker(
                &["web.shop"],
                &aliases,
                Health::Ready,
                "10.32.0.1",
            )],
        );
        zone.replace(TWO, vec![container(&["db.bank"], "10.40.0.1")]);
        let found = |name, scope| {
            zone.find(name, scope)
                .map(|found| format!("{:?}", found.addresses))
        };
        let neighbour = Scope {
            namespace: Some("blog"),
            networks: &["front".to_owned()],
            reach: Reach::Shared,
        };
        for name in ["example.com", "web", "web.front", "example.com.front"] {
            assert_eq!(found(name, neighbour).unwrap(), "{10.32.0.1}", "{name}");
            assert_eq!(found(name, within(Some("blog"))), None, "{name}");
        }
        assert_eq!(
            found("example.com", within(Some("shop"))).unwrap(),
            "{10.32.0.1}"
        );
        assert_eq!(
            found("example.com.shop.weft.internal", within(None)).unwrap(),
            "{10.32.0.1}"
        );
        assert_eq!(found("db.bank", neighbour).unwrap(), "{10.40.0.1}");
    }

    #[test]
    fn a_reverse_name_leads_back_to_its_container_alone() {
        let mut zone = Zone::default();
        let node =
            |own, address| in_docker(&["node.shop", own], &["twin"], Health::Starting, address);
        let master = in_docker(&["m.shop"], &["master.example"], Health::Ready, "10.32.0.3");
        zone.replace(
            ONE,
            vec![
                node("first.shop", "10.32.0.1"),
                container(&["web"], "10.32.0.2"),
                master,
            ],
        );
        zone.replace(
            TWO,
            vec![
                node("second.shop", "10.40.0.1"),
                container(&["web"], "10.40.0.2"),
            ],
        );
        for (last, expected) in [
            (1, "first.shop"),
            (2, "ip-10-32-0-2"),
            (3, "master.example.shop"),
        ] {
            let name = zone
                .find(&format!("{last}.0.32.10.in-addr.arpa"), within(None))
                .unwrap()
                .name
                .unwrap();
            assert_eq!(name, format!("{expected}.weft.internal"));
            assert_eq!(addresses(&zone, &name), [format!("10.32.0.{last}")]);
        }
    }

    fn addresses(zone: &Zone, name: &str) -> Vec<String> {
        zone.find(name, within(None))
            .unwrap()
            .addresses
            .iter()
            .map(ToString::to_string)
            .collect()
    }

    #[test]
    fn containers_of_several_hosts_share_a_name_until_they_are_gone() {
        let mut zone = Zone::new(vec!["10.32.0.0/12".parse().unwrap()]);
        zone.replace(
            ONE,
            vec![
                container(&["web", "a"], "10.32.0.1"),
                container(&["web"], "10.32.0.2"),
            ],
        );
        zone.replace(TWO, vec![container(&["web"], "10.40.0.1")]);
        assert_eq!(
            addresses(&zone, "web.weft.internal"),
            ["10.32.0.1", "10.32.0.2", "10.40.0.1"]
        );
        assert_eq!(addresses(&zone, "a"), ["10.32.0.1"], "without the domain");
        assert_eq!(
            zone.find("1.0.32.10.in-addr.arpa", within(None))
                .unwrap()
                .name
                .unwrap(),
            "a.weft.internal"
        );
        zone.replace(ONE, vec![container(&["a"], "10.32.0.1")]);
        assert_eq!(addresses(&zone, "web.weft.internal"), ["10.40.0.1"]);
        zone.replace(TWO, Vec::<Named>::new());
        assert!(!zone.find("web.weft.internal", within(None)).unwrap().exists);
        assert!(
            !zone
                .find("1.0.40.10.in-addr.arpa", within(None))
                .unwrap()
                .exists
        );
    }

    #[test]
    fn an_address_that_moves_to_another_host_keeps_its_name_while_both_announce_it() {
        let mut zone = Zone::default();
        zone.replace(ONE, vec![container(&["web"], "10.32.0.1")]);
        zone.replace(TWO, vec![container(&["web"], "10.32.0.1")]);
        zone.replace(ONE, Vec::<Named>::new());
        assert_eq!(addresses(&zone, "web.weft.internal"), ["10.32.0.1"]);
        assert_eq!(
            zone.find("1.0.32.10.in-addr.arpa", within(None))
                .unwrap()
                .zone,
            "1.0.32.10.in-addr.arpa"
        );
    }

    #[test]
    fn a_namespace_cannot_shadow_other_namespaces_or_external_names() {
        let mut zone = Zone::default();
        zone.replace(
            ONE,
            vec![
                container(&["db.shop"], "10.32.0.1"),
                container(&["db"], "10.32.0.2"),
            ],
        );
        zone.replace(
            TWO,
            vec![container(&["db.com", "example.com"], "10.40.0.1")],
        );
        let found = |name, namespace| {
            zone.find(name, within(namespace))
                .map(|found| format!("{:?}", found.addresses))
        };
        assert_eq!(found("db", Some("shop")).unwrap(), "{10.32.0.1}");
        assert_eq!(
            found("db.shop.weft.internal", Some("com")).unwrap(),
            "{10.32.0.1}"
        );
        assert_eq!(found("db", None).unwrap(), "{10.32.0.2}");
        assert_eq!(found("example", Some("shop")), None);
        assert_eq!(found("example.com", Some("shop")), None);
    }

    #[test]
    fn a_name_with_its_namespace_resolves_without_the_domain() {
        let mut zone = Zone::default();
        let names = ["web.shop", "docker.io", "vault.internal"];
        zone.replace(
            ONE,
            names.map(|name| container(&[name], "10.32.0.1")).to_vec(),
        );
        let finds = |name, namespace| {
            zone.find(name, within(namespace))
                .is_some_and(|found| found.addresses.len() == 1)
        };
        assert!(
            [None, Some("shop"), Some("blog")]
                .into_iter()
                .all(|namespace| finds("web.shop", namespace))
        );
        assert!(finds("docker.io", Some("io")));
        for external in ["other.blog", "www.web.shop", "docker.io", "vault.internal"] {
            assert_eq!(
                zone.find(external, within(Some("shop"))),
                None,
                "{external}"
            );
        }
    }

    #[test]
    fn the_zone_is_not_authoritative_for_other_names() {
        let zone = Zone::new(vec!["10.32.0.0/12".parse().unwrap()]);
        for other in [
            "example.com",
            "web",
            "myweft.internal",
            "internal",
            "10.in-addr.arpa",
            "1.0.0.127.in-addr.arpa",
        ] {
            assert_eq!(zone.find(other, within(None)), None, "{other}");
        }
        assert!(zone.find("weft.internal", within(None)).unwrap().exists);
        assert!(
            zone.find("32.10.in-addr.arpa", within(None))
                .unwrap()
                .exists,
            "there are names below it"
        );
        assert!(!zone.find("a.b.weft.internal", within(None)).unwrap().exists);
    }
}
