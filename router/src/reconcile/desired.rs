//! The desired kernel state, as the reconciler keeps it.
//!
//! [`DesiredKernel`] is the result of all updates so far. Each update and each netlink notification
//! marks in [`Changed`] the parts that may be out of date, and the reconciler's `apply` writes
//! these:
//!
//! - `tables`, for the rules or policies of containers, and for a peer's address or permission to
//!   use fastpath: [`DesiredKernel::ruleset`], including [`DesiredKernel::filter`].
//! - `address_sets`, for a container whose labels a policy names: its elements in the policy table.
//! - `backends`, for a remote backend or egress client of a VIP: the same, and the VIP tables.
//! - `peers`, for anything about a peer: the FDB entries of this peer.
//! - `links`, for the bridge, as when the first policy enables netfilter on it: the tables, and
//!   [`DesiredKernel::interfaces`].
//! - `entries`, when another process removes an FDB or neighbour entry: what a dump of all entries
//!   lacks.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use weft_api::{Code, Problem};
use weft_fastpath::{
    ChangedRemotes, Desired, Entry, EntryChanges, Fdb, Filter, Hidden, Inbound, KernelNotification,
    Latch, MacAddr, NativeRouting, Needs, PortId, Remote, RemoteId, Ruleset, Vxlan,
};
use weft_gossip::PeerName;

use super::host::ContainerEntries;
use super::{DesiredContainer, DesiredHost, KernelUpdate, Remotes};
use crate::config::Ports;

/// The desired state of the kernel.
#[derive(Clone, Debug)]
pub struct DesiredKernel {
    /// The name of this router.
    pub me: PeerName,
    /// The router's mesh and VXLAN ports, which containers must not be able to reach.
    pub ports: Ports,
    /// The address to send VXLAN from and to listen on; `None` for all addresses.
    pub listen: Option<IpAddr>,
    /// The subnets in which frames may be unencrypted although the cluster has a secret.
    pub trusted_subnets: Vec<IpNet>,
    /// The VXLAN network identifier, the same on every host; `None` without fastpath.
    pub vni: Option<u32>,
    /// The links and the firewall.
    pub local: DesiredHost,
    /// The peers that have FDB entries.
    pub remotes: Remotes,
    /// The FDB entries left by the router's previous run for peers that this run does not know yet.
    pub inherited: Fdb,
    /// The native routing configuration, including the neighbours from which the previous run
    /// accepted packets; `None` without `--native-routing`.
    pub native: Option<NativeRouting>,
}

/// The parts of the kernel that may differ from the desired state, after an update or a change by
/// another process.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changed {
    /// Container links that must be removed.
    pub gone: BTreeSet<PortId>,
    /// Container links that must be taken down.
    pub down: BTreeSet<PortId>,
    /// See [`KernelUpdate::neighbours`].
    pub neighbours: BTreeMap<IpAddr, MacAddr>,
    /// The former neighbour entries of local containers, if they have changed.
    pub old_local_neighbours: Option<BTreeMap<IpAddr, MacAddr>>,
    /// Whether our nftables tables may differ.
    pub tables: bool,
    /// Whether the address sets of the policy table may differ.
    pub address_sets: bool,
    /// Whether the backends or the egress clients of VIPs may differ.
    pub backends: bool,
    /// Whether the firewall rules of other software may have changed.
    pub other_firewalls: bool,
    /// Whether all interfaces and addresses must be compared with the kernel.
    pub links: bool,
    /// The indexes of the interfaces that the kernel has reported a change of. Unless an attach or
    /// a detach explains each of them, all must be compared.
    pub interfaces: BTreeSet<u32>,
    /// Whether the applied policies have changed.
    pub policies: bool,
    /// Whether all FDB and neighbour entries must be compared with the kernel. The cost grows with
    /// the cluster.
    pub entries: bool,
    /// Whether to flush the host's dynamic ARP entries for all remote endpoints whose IP addresses
    /// can move unannounced (`DesiredKernel::unpinned_macs`).
    pub resolved: bool,
    /// Whether VIPs, or the routes to their owners or to the announcers of subnets, may differ.
    pub vips: bool,
    /// Whether the subnet routes have changed.
    pub subnets: bool,
    /// Whether routes that affect containers may have changed.
    pub routes: bool,
    /// Whether the leak filter has changed, and with it the severity of a foreign route.
    pub leaks: bool,
    /// Whether sysctls, or the occupancy of kernel tables, may have changed.
    pub settings: bool,
    /// Whether the MTU inside a container may have changed.
    pub inner_mtus: bool,
    /// The peers whose FDB entries must change, each with its old and new state.
    pub peers: ChangedRemotes,
}

impl Changed {
    /// Marks every part of the kernel state as changed, for the initial sync and the periodic
    /// resync.
    #[must_use]
    pub fn everything() -> Self {
        Self {
            tables: true,
            other_firewalls: true,
            links: true,
            entries: true,
            resolved: true,
            routes: true,
            settings: true,
            inner_mtus: true,
            leaks: true,
            ..Self::default()
        }
    }

    /// Whether the native routing rules may differ.
    #[must_use]
    pub fn native(&self) -> bool {
        let mut peers = self
            .peers
            .values()
            .flat_map(|(before, after)| [before, after])
            .flatten();
        self.links
            || self.entries
            || self.other_firewalls
            || peers.any(|remote| remote.native.is_some())
    }
}

impl DesiredKernel {
    /// Merges an update, and marks the affected parts in `changed`.
    pub fn add(&mut self, update: KernelUpdate, changed: &mut Changed) {
        changed.gone.extend(update.gone);
        changed.neighbours.extend(update.neighbours);
        if update.host.is_some() || !update.containers.is_empty() {
            self.change_local(update.host, update.containers, changed);
        }
        for (id, (before, after)) in self.remotes.update(update.remotes) {
            self.remote_changed(id, before, after, changed);
        }
    }

    fn change_local(
        &mut self,
        skeleton: Option<Arc<DesiredHost>>,
        containers: BTreeMap<PortId, Option<Arc<DesiredContainer>>>,
        changed: &mut Changed,
    ) {
        let needs = self.needs();
        let neighbours = std::mem::take(&mut self.local.links.neighbours);
        let routes_loopback = self.local.links.routes_loopback;
        if let Some(skeleton) = skeleton {
            self.replace_skeleton(Arc::unwrap_or_clone(skeleton), changed);
        }
        for (id, container) in containers {
            self.replace_container(id, container, changed);
        }
        self.local.index_addresses();
        changed.links |= routes_loopback != self.local.links.routes_loopback;
        changed.settings |= needs != self.needs();

        // The bridge would answer ARP requests for a local address with the MAC address of its
        // former, remote user.
        for address in &self.local.rules.local_addresses {
            let stale = self.inherited.neighbours.remove(&(*address).into());
            changed.entries |= stale.is_some();
        }
        if neighbours != self.local.links.neighbours {
            // Entries in `inherited` are kept in the kernel. Take those of local containers out, or
            // they would outlive their containers.
            self.inherited
                .neighbours
                .retain(|address, _| !neighbours.contains_key(address));
            changed.old_local_neighbours.get_or_insert(neighbours);
        }
    }

    fn replace_skeleton(&mut self, after: DesiredHost, changed: &mut Changed) {
        let mut containers = ContainerEntries::default();
        self.local.swap_containers(&mut containers);
        self.local.index_addresses();
        let mut before = std::mem::replace(&mut self.local, after);
        self.local.index_addresses();
        let after = &self.local;
        changed.links |= before.needs_other_bridge(after);

        // Used prefixes, backends and the policies' elements need only their own parts written.
        let (old, new) = (&mut before.rules, &after.rules);
        changed.leaks |= old.leaks != new.leaks;
        old.leaks.used = Arc::clone(&new.leaks.used);
        if old.vips != new.vips && old.vips.has_same_vips(&new.vips) {
            changed.backends = true;
            old.vips.clone_from(&new.vips);
        }
        if before.enforcement != after.enforcement {
            let is_small = before
                .enforcement
                .differs_only_in_elements(&after.enforcement);
            changed.address_sets |= is_small;
            changed.tables |= !is_small;
        }

        changed.policies |= before.policy_hash != after.policy_hash;
        changed.tables |= old != new || changed.policies;
        changed.vips |= old.vips != new.vips;
        changed.vips |= old.subnets.announcers != new.subnets.announcers;
        changed.vips |= old.subnets.routes != new.subnets.routes;
        changed.subnets |= old.subnets != new.subnets;
        self.local.swap_containers(&mut containers);
    }

    fn replace_container(
        &mut self,
        id: PortId,
        after: Option<Arc<DesiredContainer>>,
        changed: &mut Changed,
    ) {
        let before = self.local.remove(&id);
        let Some(after) = after else {
            changed.tables |= before.is_some();
            return;
        };
        changed.tables |= before
            .as_ref()
            .is_none_or(|one| !one.has_same_rules(&after));
        // A port comes back up in the link sync, after its rules. Going down is a step of its own.
        if after.port.up {
            changed.links |= before.is_some_and(|one| !one.port.up);
        } else {
            changed.down.insert(id.clone());
        }
        self.local.insert(id, after);
    }

    fn remote_changed(
        &mut self,
        id: RemoteId,
        before: Option<Remote>,
        after: Option<Remote>,
        changed: &mut Changed,
    ) {
        // The peer's record supersedes what the previous run left for it.
        if self.inherited != Fdb::default() {
            self.inherited.forget(&self.remotes.entries_of(&[id]));
        }
        // The VXLAN source filter in our nftables tables depends on each peer's address, port and
        // fastpath permission.
        let source = |one: &Remote| (one.allows_fastpath, one.address, one.port, one.source);
        changed.tables |= before.as_ref().map(source) != after.as_ref().map(source);
        let [old, new] = [&before, &after].map(|one| one.iter().flat_map(Remote::hidden_addresses));
        changed.tables |= self.local.rules.is_hidden && old.ne(new);

        // If a peer changes twice in one batch, the kernel still has its state before the first.
        let (_, newest) = changed.peers.entry(id).or_insert((before, None));
        *newest = after;
    }

    /// Marks in `changed` the parts that a netlink notification may have invalidated.
    pub fn handle_notification(&self, notification: KernelNotification, changed: &mut Changed) {
        match notification {
            KernelNotification::Links => changed.links = true,
            KernelNotification::Link(index) => _ = changed.interfaces.insert(index),
            // The filters have a comparison of their own (`Filters::observe`).
            KernelNotification::FilterRemoved(_) => {}
            KernelNotification::Firewall => {
                changed.tables = true;
                changed.other_firewalls = true;
            }
            KernelNotification::Route(destination) => {
                changed.routes |= self.needs().is_affected_by(destination);
                changed.routes |= self.local.rules.subnets.is_affected_by(destination);
            }
            KernelNotification::RoutingRule => {
                changed.routes = true;
                changed.vips = true;
            }
            // Resync only if the FDB entry is still needed: the reconciler itself removes entries
            // whenever a remote container is detached.
            KernelNotification::EntryRemoved(mac) => {
                changed.entries |= self.remotes.entries().ports.contains_key(&mac)
            }
            KernelNotification::VtepRemoved(mac, vtep) => {
                changed.entries |= self.remotes.needs_vtep(mac, vtep)
            }
            KernelNotification::NeighbourRemoved(address) => {
                changed.entries |= self.local.links.neighbours.contains_key(&address)
                    || self.remotes.entries().neighbours.contains_key(&address)
            }
            KernelNotification::Lost => *changed = Changed::everything(),
        }
    }

    /// Returns the remote MAC addresses whose IP addresses may have moved without notice: those of
    /// the peers whose uplink or unpinned endpoints have changed, or all in a resync.
    ///
    /// An endpoint is unpinned if it is announced without IP addresses, so that it has no permanent
    /// neighbour entries.
    #[must_use]
    pub fn unpinned_macs(&self, changed: &Changed) -> BTreeSet<MacAddr> {
        fn unpinned(remote: &Remote) -> impl Iterator<Item = MacAddr> {
            remote
                .endpoints
                .iter()
                .filter(|(_, addresses)| addresses.is_empty())
                .map(|(mac, _)| *mac)
        }
        if changed.resolved {
            return self.remotes.peers().values().flat_map(unpinned).collect();
        }

        let mut macs = BTreeSet::new();
        for (before, after) in changed.peers.values() {
            let Some(after) = after else { continue };
            let differs = before.as_ref().is_none_or(|before| {
                before.uplink != after.uplink || unpinned(before).ne(unpinned(after))
            });
            if differs {
                macs.extend(unpinned(after));
            }
        }
        macs
    }

    /// Returns the MAC address of the container that has an IPv4 address, on any host.
    #[must_use]
    pub fn mac_of(&self, address: IpAddr) -> Option<MacAddr> {
        let here = self
            .local
            .rules
            .spoof_checks
            .values()
            .find(|own| own.addresses.contains(&address));
        here.map(|own| own.mac)
            .or_else(|| self.remotes.entries().neighbours.get(&address).copied())
    }

    /// Returns the changes to the FDB and neighbour entries of the peers and local containers in
    /// `changed`.
    #[must_use]
    pub fn entry_changes(&self, changed: &Changed) -> EntryChanges {
        let local = &self.local.links.neighbours;
        let mut changes = Fdb::changes_for(&changed.peers, self.local.links.mac);
        // An address that has moved to this host or away from it keeps the entry of its new
        // container.
        changes.retain(|entry| {
            let Entry::Neighbour { address, .. } = entry else {
                return true;
            };
            !local.contains_key(address)
        });
        if let Some(old) = &changed.old_local_neighbours {
            let [mut before, after] = [old, local].map(|all| Fdb {
                neighbours: all.clone(),
                ..Fdb::default()
            });
            for entry in &changes.writes {
                if let Entry::Neighbour { address, .. } = entry {
                    before.neighbours.remove(address);
                }
            }
            let EntryChanges { writes, removals } = before.changes_to(&after);
            changes.writes.extend(writes);
            changes.removals.extend(removals);
        }
        // Peers with the same underlay address share a flood entry, so an unchanged one may still
        // need it.
        changes
            .removals
            .retain(|entry| !self.remotes.entries().contains(entry));
        changes
    }

    /// Returns the problem that VXLAN is unavailable because of this `cause`.
    pub(super) fn vxlan_problem(&self, cause: Problem) -> Problem {
        let host = &self.local.host;
        let port = self.ports.vxlan;
        let mut remedy = format!(
            "the router keeps trying; if something else needs UDP {port}, choose another port with \
             {}",
            host.setting("vxlan-port")
        );
        // A router needs at least one datapath.
        if self.local.links.sleeve.is_some() {
            remedy = format!(
                "{remedy}; to stay with sleeve, set {}",
                host.setting("no-fastpath")
            );
        }
        Problem::error(
            Code::VxlanFailed,
            format!("UDP {port}"),
            cause.message,
            remedy,
        )
    }

    /// Returns the problem that the kernel has no VXLAN devices.
    pub(super) fn vxlan_module_problem(&self) -> Problem {
        // The kernel loads the module on demand, so `modprobe` alone would fail too.
        let mut remedy =
            "install and allow the module vxlan; after an upgrade of the kernel, reboot".to_owned();
        if self.local.links.sleeve.is_some() {
            let setting = self.local.host.setting("no-fastpath");
            remedy = format!("{remedy}; to stay with sleeve, set {setting}");
        }
        let text = "the kernel does not support VXLAN devices";
        Problem::error(Code::VxlanFailed, "vxlan", text, remedy)
    }

    /// Returns the host prerequisites of this state.
    #[must_use]
    pub fn needs(&self) -> Needs {
        Needs::of(&self.local.host, &self.local.links, &self.local.rules)
    }

    /// Discards the FDB entries and native routing neighbours that the previous run left for still
    /// unknown peers.
    pub fn forget_inherited(&mut self, changed: &mut Changed) {
        changed.entries |= self.inherited != Fdb::default();
        self.inherited = Fdb::default();
        if let Some(native) = &mut self.native {
            changed.entries |= !native.neighbours.is_empty();
            native.neighbours.clear();
        }
    }

    /// Returns the desired [interfaces](Self::interfaces) and FDB entries.
    #[must_use]
    pub fn links(&self, guarded: bool) -> Desired {
        Desired {
            remotes: self.remotes.peers().clone(),
            ..self.interfaces(guarded)
        }
    }

    /// Returns the desired links, without the endpoints of peers. Without a source filter
    /// (`guarded` is false) there is no VXLAN device, because an open VXLAN port would accept
    /// frames from any sender.
    #[must_use]
    pub fn interfaces(&self, guarded: bool) -> Desired {
        let vxlan = self.vni.filter(|_| guarded).map(|vni| Vxlan {
            local: self.listen,
            ..Vxlan::new(self.ports.vxlan, vni, MacAddr::vxlan_of(self.me.as_u64()))
        });
        // The peers matter here only in that one with an IPv6 address may need the second VXLAN
        // device.
        let over_ipv6 = self
            .remotes
            .peers()
            .iter()
            .filter(|(_, remote)| remote.address.is_ipv6());
        let remotes = over_ipv6.map(|(id, remote)| {
            let without_endpoints = Remote {
                endpoints: BTreeMap::new(),
                ..*remote
            };
            (*id, without_endpoints)
        });
        Desired {
            vxlan,
            // Enable loopback routing only with the source filter, which keeps containers away from
            // 127.0.0.0/8.
            routes_loopback: guarded && self.local.links.routes_loopback,
            remotes: remotes.collect(),
            inherited: self.inherited.clone(),
            ..self.local.links.clone()
        }
    }

    /// Returns the native routing rules.
    #[must_use]
    pub fn native(&self) -> Option<NativeRouting> {
        let mut native = self.native.clone()?;
        for (id, remote) in self.remotes.peers() {
            native.add(*id, remote);
        }
        Some(native)
    }

    /// Returns the native routing rules for only the peers in `changed`, before and after the
    /// change.
    pub(super) fn native_change(&self, changed: &Changed) -> Option<[NativeRouting; 2]> {
        let NativeRouting {
            interface,
            range,
            device,
            ..
        } = self.native.as_ref()?;
        let mut old = NativeRouting::new(interface.clone(), *range, *device);
        let mut new = old.clone();
        for (id, (before, after)) in &changed.peers {
            if let Some(remote) = before {
                old.add(*id, remote);
            }
            if let Some(remote) = after {
                new.add(*id, remote);
            }
        }
        Some([old, new])
    }

    /// Returns our nftables rules, given the source [`Self::filter`] and the latch.
    #[must_use]
    pub fn ruleset<'a>(&'a self, filter: &'a Filter, latch: &'a Latch) -> Ruleset<'a> {
        Ruleset {
            bridge: &self.local.links.bridge,
            filter: Some(filter),
            rules: &self.local.rules,
            enforcement: &self.local.enforcement,
            latch: Some(latch),
        }
    }

    /// Returns the source filter, which accepts VXLAN only from peers that may send unencrypted
    /// frames.
    #[must_use]
    pub fn filter(&self) -> Filter {
        let ports = self.ports;
        let DesiredHost { links, rules, .. } = &self.local;

        let mut filter = Filter::new(ports.vxlan);
        if self.vni.is_none() {
            filter.vxlan_port = None;
        }
        filter.mesh_tcp.insert(ports.mesh);
        filter.mesh_udp.extend([ports.mesh, ports.vxlan]);
        filter.sources = weft_fastpath::sources(self.remotes.peers().values(), &self.inherited);
        filter.destination = self.listen;
        filter.snat_addresses.clone_from(&rules.vips.snat_addresses);
        filter.interfaces.clone_from(&rules.vxlan_interfaces);
        let vteps = self.remotes.peers().values().filter_map(Remote::socket);
        let vteps = vteps.chain(self.inherited.hosts.values().copied());
        filter.peer_ports = vteps.map(|vtep| vtep.port()).chain([ports.vxlan]).collect();

        filter.outbound.exits = rules.subnets.admitted().collect();
        filter.outbound.hidden = rules.is_hidden.then(|| Hidden {
            name_server: rules.local_ports.and_then(|ports| ports.name_server),
            subnets: rules.subnets.of_this_site().collect(),
            vips: rules.vips.closed.clone(),
            others: self
                .remotes
                .peers()
                .values()
                .flat_map(Remote::hidden_addresses)
                .copied()
                .collect(),
            serves_containers: rules
                .masquerade
                .as_ref()
                .is_some_and(|masquerade| masquerade.outward),
        });

        let approved = Vec::from_iter(rules.subnets.approved());
        filter.inbound = Inbound::new(&links.bridge, &links.ranges, &links.addresses, &approved);
        filter.inbound.has_subnet_clients = !rules.subnets.clients.is_empty();
        filter.inbound.has_remote_clients = rules.vips.has_remote_clients();
        filter.inbound.secondary.clone_from(&rules.other_ingress);
        filter.inbound.behind_gateway = rules.behind_gateway();
        filter
    }
}

#[cfg(test)]
mod tests;
