//! The compiled policies of this host, with incremental updates for local and remote containers.
//!
//! [`Compilation::update`] lists the facts about the containers and addresses that have changed,
//! applies the change, and lists them again. The [`Compiler`] turns the difference into set
//! elements. Whatever takes more than that is left to [`Compilation::new`].

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use weft_fastpath::{BridgeName, Compiler, Enforcement, Fact, Marks, Member};
use weft_policy::{AddressMap, Membership, Networks, Policies, fit_into_kernel};

use super::admitted::Admitted;
use super::permits::Demand;
use super::resolved::Resolved;
use super::{Exemptions, Workloads, docker, others};
use crate::containers::attachments::LinkKey;

/// The inputs of the rules besides policies and containers.
#[derive(Clone, Copy)]
pub(super) struct Context<'a> {
    pub(super) workloads: &'a Workloads<'a>,
    pub(super) exemptions: &'a Exemptions,
    pub(super) demand: Demand,
}

/// The local containers that have changed, with `None` for one that has gone.
type LocalChanges = BTreeMap<LinkKey, Option<Admitted>>;

/// What has changed since the rules were last updated.
pub(super) struct Changes {
    /// `None` if nothing about this host has changed.
    pub(super) local: Option<LocalChanges>,
    /// The addresses that have other endpoints, or have become or ceased to be backends.
    pub(super) addresses: BTreeSet<IpAddr>,
    /// The networks that remote addresses have now.
    pub(super) networks: BTreeMap<IpAddr, Option<Arc<Membership>>>,
}

/// The compiled policies.
#[derive(Debug, Default)]
pub(super) struct Compilation {
    compiler: Compiler,
    pub(super) here: BTreeMap<LinkKey, Admitted>,
    /// The addresses that a local container shares with another, while there are networks.
    duplicates: BTreeSet<IpAddr>,
    /// The remote backends of VIPs, whose policies this host enforces too.
    pub(super) backends: BTreeMap<IpAddr, Member>,
    pub(super) resolved: Resolved,
    pub(super) enforcement: Arc<Enforcement>,
}

impl Compilation {
    /// Builds the rules. `networks` has only the remote containers.
    pub(super) fn new(
        mut policies: Policies,
        networks: Networks,
        here: BTreeMap<LinkKey, Admitted>,
        (bridge, marks): (&BridgeName, &Marks),
        context: Context<'_>,
    ) -> Self {
        let mut this = Self {
            here,
            ..Self::default()
        };
        this.resolved.networks = networks;
        if this.has_networks() || this.here.values().any(Admitted::is_private) {
            let members = &mut this.resolved.networks.members;
            let mut seen = BTreeSet::new();
            for one in this.here.values() {
                this.duplicates.extend(join_networks(one, members));
                let repeated = one.addresses().filter(|own| !seen.insert(*own));
                this.duplicates.extend(repeated);
            }
        }
        // The only private container may have lost its address to another.
        if !this.resolved.networks.has_private() {
            this.resolved.networks = Networks {
                ranges: std::mem::take(&mut this.resolved.networks.ranges),
                ..Networks::default()
            };
        }
        for address in &context.exemptions.backends {
            this.follow_backend(*address, &policies, context.exemptions);
        }

        // The rules of policies that exceed the size limits are omitted.
        let remote = this.backends.values().flat_map(|one| &one.endpoints);
        let local = this.here.values().filter_map(Admitted::member);
        let enforced = local.flat_map(|one| &one.endpoints);
        fit_into_kernel(&mut policies, enforced.chain(BTreeSet::from_iter(remote)));
        for one in this.here.values_mut() {
            one.evaluate(&policies);
        }

        // Only the kernel's copy of the policies gets the VIP exemptions, the proxies and the
        // aliases.
        this.follow_other_bridges(context.workloads);
        let members = this.here.values_mut().flat_map(|one| &mut one.permit);
        let mut open = context.exemptions.open(&policies, members.collect());
        if !this.resolved.proxies.is_empty() {
            open.to_mut().hide_proxies(&this.resolved.proxies);
        }
        if !this.resolved.aliases.is_empty() {
            open.to_mut().add_aliases(&this.resolved.aliases);
        }
        let has_networks = this.has_networks();
        let local = this.here.values().flat_map(|one| one.facts(has_networks));
        let backends = this.backends.values().cloned().map(Fact::Backend);
        let facts = Vec::from_iter(local.chain(backends));
        this.compiler = Compiler::new(bridge, &this.resolved.networks, &open, &facts, marks);

        this.resolved.policies = Arc::new(policies);
        this.summarise(context);
        this
    }

    /// Whether the cluster has a private network.
    pub(super) fn has_networks(&self) -> bool {
        !self.resolved.networks.members.is_empty()
    }

    /// Applies the changes, with those of the endpoints' addresses in `sources`. Returns how many
    /// set elements were touched. After `None`, the rules must be built anew.
    pub(super) fn update(
        &mut self,
        changes: Changes,
        sources: [&mut AddressMap; 2],
        context: Context<'_>,
    ) -> Option<usize> {
        let has_networks = self.has_networks();
        let is_local = changes.local.is_some();
        let local = changes.local.unwrap_or_default();
        let keys = Vec::from_iter(local.keys().cloned());
        let mut addresses = changes.addresses;
        addresses.extend(changes.networks.keys().filter(|_| has_networks));
        self.add_addresses(&local, &mut addresses);
        let is_special =
            |address| self.duplicates.contains(address) || context.exemptions.is_trusting(*address);
        if addresses.iter().any(is_special) || self.is_also_remote(&local, context.workloads) {
            return None;
        }

        let before = self.facts(&keys, &addresses);
        self.follow_networks(&local, changes.networks)?;
        for source in sources {
            if source.changes().next().is_some() {
                source.apply_changes(Arc::make_mut(&mut self.resolved.policies));
            }
        }
        if is_local {
            self.replace_local(local, context)?;
        }
        let policies = Arc::clone(&self.resolved.policies);
        for address in &addresses {
            self.follow_backend(*address, &policies, context.exemptions);
        }
        if before.iter().any(Fact::has_ipv6_endpoint) && !self.has_ipv6() {
            return None;
        }
        let after = self.facts(&keys, &addresses);
        let elements = self.compiler.update(&before, &after)?;

        if is_local {
            self.summarise(context);
        } else if elements > 0 {
            let enforcement = self.compiler.enforcement().clone();
            self.enforcement = Arc::new(enforcement.with_permits_of(&self.enforcement));
        }
        Some(elements)
    }

    /// Whether an endpoint has an IPv6 address or alias.
    fn has_ipv6(&self) -> bool {
        let policies = &self.resolved.policies;
        let mut aliases = self.resolved.aliases.iter();
        aliases.any(|(alias, own)| alias.is_ipv6() && !policies.at(*own).is_empty())
            || policies.has_ipv6()
    }

    /// Returns the changed local containers, as they were and as they will be.
    fn old_and_new<'a>(&'a self, local: &'a LocalChanges) -> impl Iterator<Item = &'a Admitted> {
        let old = local.keys().filter_map(|key| self.here.get(key));
        old.chain(local.values().flatten())
    }

    /// Whether a container on another host lists an address of a changed local one.
    fn is_also_remote(&self, local: &LocalChanges, workloads: &Workloads<'_>) -> bool {
        let mut addresses = self.old_and_new(local).flat_map(Admitted::addresses);
        addresses.any(|own| workloads.names.is_elsewhere(own))
    }

    /// Adds the old and new addresses of local containers, and the aliases of all `addresses`.
    fn add_addresses(&self, local: &LocalChanges, addresses: &mut BTreeSet<IpAddr>) {
        for one in self.old_and_new(local) {
            addresses.extend(one.addresses());
            addresses.extend(one.aliases().map(|(alias, _)| alias));
        }
        for (alias, own) in &self.resolved.aliases {
            if addresses.contains(own) {
                addresses.insert(*alias);
            }
        }
    }

    /// Returns the facts about some local containers and some addresses.
    fn facts(&self, keys: &[LinkKey], addresses: &BTreeSet<IpAddr>) -> Vec<Fact> {
        let local = keys.iter().filter_map(|key| self.here.get(key));
        let mut facts = Vec::from_iter(local.flat_map(|one| one.facts(self.has_networks())));
        let Resolved {
            policies,
            networks,
            aliases,
            ..
        } = &self.resolved;
        for &address in addresses {
            let mut endpoints = policies.at(address);
            endpoints.extend(
                aliases
                    .get(&address)
                    .into_iter()
                    .flat_map(|own| policies.at(*own)),
            );
            facts.push(Fact::Endpoints(address, endpoints));
            let membership = networks.members.get(&address).cloned();
            facts.extend(membership.map(|one| Fact::Networks(address, one)));
            facts.extend(self.backends.get(&address).cloned().map(Fact::Backend));
        }
        facts
    }

    /// Updates who is on which network. Fails for the first private network and after the last,
    /// and if a local container and another have the same address.
    fn follow_networks(
        &mut self,
        local: &LocalChanges,
        remote: BTreeMap<IpAddr, Option<Arc<Membership>>>,
    ) -> Option<()> {
        let mut new = local.values().flatten();
        if !self.has_networks() {
            let is_private = |one: &Arc<Membership>| one.is_private;
            let has_first =
                new.any(Admitted::is_private) || remote.values().flatten().any(is_private);
            return (!has_first).then_some(());
        }

        let mut claimed = BTreeSet::new();
        let mut arriving = new.clone().flat_map(Admitted::addresses);
        let unchanged = self.here.iter().filter(|(key, _)| !local.contains_key(key));
        let mut held = unchanged.flat_map(|(_, one)| one.addresses());
        if arriving.any(|own| !claimed.insert(own))
            || held.any(|own| claimed.contains(&own) || remote.contains_key(&own))
        {
            return None;
        }

        let members = &mut self.resolved.networks.members;
        let old = local.keys().filter_map(|key| self.here.get(key));
        for address in old.flat_map(Admitted::addresses) {
            members.remove(&address);
        }
        for (address, membership) in remote {
            members.remove(&address);
            members.extend(membership.map(|one| (address, one)));
        }
        let is_unique = new.all(|one| join_networks(one, members).is_empty());
        (is_unique && self.resolved.networks.has_private()).then_some(())
    }

    /// Replaces local containers. Fails if that changes the address blocks of a rule, or the
    /// aliases of a container with a VIP exemption.
    fn replace_local(&mut self, local: LocalChanges, context: Context<'_>) -> Option<()> {
        for (key, after) in local {
            let before = self.here.remove(&key);
            if let Some(mut after) = after {
                after.evaluate(&self.resolved.policies);
                after.log(before.as_ref());
                self.here.insert(key, after);
            }
        }

        let proxies = std::mem::take(&mut self.resolved.proxies);
        let old = std::mem::take(&mut self.resolved.aliases);
        self.follow_other_bridges(context.workloads);
        let Resolved {
            policies, aliases, ..
        } = &self.resolved;
        let gone = old
            .iter()
            .filter(|(alias, own)| aliases.get(alias) != Some(own));
        let new = aliases
            .iter()
            .filter(|(alias, own)| old.get(alias) != Some(own));
        let changes_rules = gone.chain(new).any(|(alias, own)| {
            policies.tell_apart(*alias, *own) || context.exemptions.is_trusting(*own)
        });
        (proxies == self.resolved.proxies && !changes_rules).then_some(())
    }

    fn follow_other_bridges(&mut self, workloads: &Workloads<'_>) {
        self.resolved.proxies = docker::proxies(workloads);
        // Of several links with one alias, the last host veth decides, as it does for jumps.
        let all = self.here.values();
        let mut links = Vec::from_iter(all.filter(|one| one.aliases().next().is_some()));
        links.sort_unstable_by_key(|one| &one.host_veth);
        self.resolved.aliases = links.into_iter().flat_map(Admitted::aliases).collect();
    }

    fn follow_backend(&mut self, address: IpAddr, policies: &Policies, exemptions: &Exemptions) {
        self.backends.remove(&address);
        let mut local = self.here.values().filter_map(Admitted::member);
        if exemptions.backends.contains(&address)
            && !local.any(|one| one.addresses.contains(&address))
        {
            let backend = Member {
                addresses: [address].into(),
                other_ports: Vec::new(),
                endpoints: policies.at(address),
            };
            self.backends.insert(address, backend);
        }
    }

    /// Collects the permits, and the results that the CLI and `weft doctor` report.
    fn summarise(&mut self, context: Context<'_>) {
        let here = self.here.values();
        let enforcement = self.compiler.enforcement().clone();
        let has_networks = self.has_networks();
        let resolved = &mut self.resolved;
        resolved.private = here.clone().filter(|one| one.is_private()).count();
        resolved.restricts_egress = here.clone().any(|one| one.restricts_egress);
        let restricted = here.clone().filter(|one| one.restricts_dns);
        let ids = restricted.map(|one| one.container.attachment.key.id.clone());
        resolved.restricted_dns = ids.collect();
        resolved.closed = here.clone().filter_map(Admitted::closed).collect();
        resolved.gaps = others::gaps(here.clone(), &enforcement, context.workloads.others);

        let demand = context.demand;
        let permits = demand.permits(here, context.workloads).map(Arc::new);
        // `nft flush ruleset` must close the ports even if no container here is isolated, because
        // the policies on other hosts rely on this host's anti-spoofing.
        let is_protected = has_networks
            || (demand.had_policy && (demand.has_policies || !resolved.closed.is_empty()));
        let enforcement = enforcement.with_permits(permits);
        self.enforcement = Arc::new(enforcement.with_protection(is_protected));
    }
}

/// Puts a local container on its networks, and returns those of its addresses that another one had.
fn join_networks(one: &Admitted, members: &mut BTreeMap<IpAddr, Arc<Membership>>) -> Vec<IpAddr> {
    let mut taken = Vec::new();
    for address in one.addresses() {
        taken.extend(members.remove(&address).map(|_| address));
        members.extend(one.membership.clone().map(|own| (address, own)));
    }
    taken
}
