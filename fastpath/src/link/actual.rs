//! The actual kernel state: every interface in our namespace, ours or foreign, and the FDB of our
//! bridge.
//!
//! [`Actual::after`] simulates a change. The planner uses it, so that a step never relies on
//! something that an earlier step of the same plan has undone. The kernel tests check the
//! simulation against a real kernel.

use std::collections::{BTreeMap, BTreeSet};

use super::change::Change;
use super::fdb::{Entry, EntryChanges, Fdb};
use super::{Flag, Kind, Link, Owner};
use crate::MacAddr;
use crate::names::{BridgeName, HOST_VETH_PREFIX, Role};
use crate::uplink::{Underlay, UplinkPort};

/// The actual state of a network namespace.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Actual {
    /// Every interface, by name.
    pub links: BTreeMap<String, Link>,
    /// The FDB and neighbour entries for remote endpoints.
    pub fdb: Fdb,
    /// The addresses that the bridge has learned on local ports, with the name of the port.
    pub learned: BTreeMap<MacAddr, String>,
}

impl Actual {
    /// Returns the names of the interfaces that belong to this bridge's router, in the order in
    /// which `weft reset` deletes them. The bridge comes last.
    pub fn ours(&self, bridge: &BridgeName) -> Vec<String> {
        let [vxlan, vxlan6] = Underlay::ALL.map(|underlay| bridge.vxlan(underlay));
        let fixed = [
            bridge.capture(),
            bridge.sleeve_port(),
            vxlan,
            vxlan6,
            bridge.to_string(),
        ];
        let ours = |name: &String, link: &Link| match &link.owner {
            Owner::Ours(mark) => mark.bridge == *bridge,
            Owner::Unmarked => {
                // Only the alias (`IFLA_IFALIAS`) names the owning router, and this link has none.
                // A host veth on another bridge may belong to a second router on this host.
                let joined = link.bridge.as_deref();
                let is_elsewhere = joined.is_some_and(|joined| joined != bridge.as_str());
                fixed.contains(name) || (name.starts_with(HOST_VETH_PREFIX) && !is_elsewhere)
            }
            Owner::Foreign => false,
        };
        let mut names: Vec<String> = self
            .links
            .iter()
            .filter(|(name, link)| ours(name, link))
            .map(|(name, _)| name.clone())
            .collect();
        // The host veths have no position, and `None` sorts first.
        names.sort_by_key(|name| fixed.iter().position(|fixed| fixed == name));
        names
    }

    /// Returns the interfaces that are marked as Weft's but are not in `wanted`, such as those left
    /// after a crash.
    pub fn leftovers(&self, bridge: &BridgeName, wanted: &BTreeSet<String>) -> Vec<String> {
        let stray = |link: &Link| match &link.owner {
            Owner::Ours(mark) => {
                // The interfaces of another router count only if its bridge is gone.
                let is_orphan = mark.role != Role::Bridge && !self.has_bridge(&mark.bridge);
                mark.bridge == *bridge || is_orphan
            }
            Owner::Unmarked => true,
            Owner::Foreign => false,
        };
        self.links
            .iter()
            .filter(|(name, link)| !wanted.contains(*name) && stray(link))
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// Whether the Weft bridge with this name exists.
    fn has_bridge(&self, bridge: &BridgeName) -> bool {
        self.links
            .get(bridge.as_str())
            .is_some_and(|link| matches!(link.owner, Owner::Ours(_)))
    }

    /// Simulates an interface change.
    pub fn after(&mut self, change: &Change) {
        match change {
            Change::CreateBridge { link, mac } => {
                let mut bridge = created(
                    Kind::Bridge,
                    &[
                        Flag::SpanningTree,
                        Flag::MulticastSnooping,
                        Flag::LinkLocalLearning,
                        Flag::LldpToPort,
                        Flag::Netfilter,
                    ],
                );
                bridge.mac = Some(*mac);
                self.links.insert(link.clone(), bridge);
            }
            Change::CreatePair { link, peer } => {
                for (end, other) in [(link, peer), (peer, link)] {
                    let peer = Some(other.clone());
                    let veth = created(Kind::Veth { peer }, &[Flag::IgnoreIpv4]);
                    self.links.insert(end.clone(), veth);
                }
            }
            Change::CreateVxlan {
                link,
                settings,
                mac,
                ..
            } => {
                let mut device = created(Kind::Vxlan(*settings), &[]);
                device.mac = Some(*mac);
                self.links.insert(link.clone(), device);
            }
            Change::Delete { link } => self.remove(link),
            Change::Mark { .. }
            | Change::SetMac { .. }
            | Change::SetMtu { .. }
            | Change::Join { .. }
            | Change::Leave { .. }
            | Change::Set { .. }
            | Change::AddAddress { .. }
            | Change::RemoveAddress { .. }
            | Change::UpdateVxlan { .. } => {
                if let Some(found) = self.links.get_mut(change.link()) {
                    alter(found, change);
                }
            }
        }
    }

    /// Simulates changes to FDB and neighbour entries.
    pub fn after_entries(&mut self, changes: &EntryChanges) {
        for entry in &changes.writes {
            if let Entry::Port { mac, .. } = entry {
                self.learned.remove(mac);
            }
        }
        self.fdb.apply(changes);
    }

    /// Removes an interface. Deleting a veth also deletes its peer, and deleting a bridge releases
    /// its ports.
    fn remove(&mut self, name: &str) {
        let Some(removed) = self.links.remove(name) else {
            return;
        };
        if let Kind::Veth { peer: Some(peer) } = &removed.kind {
            self.links.remove(peer);
        }
        self.forget(name, &removed);
        for link in self.links.values_mut() {
            if link.bridge.as_deref() == Some(name) {
                leave(link);
            }
        }
    }

    /// Removes the FDB and neighbour entries that the kernel deletes together with an interface.
    fn forget(&mut self, name: &str, removed: &Link) {
        let Owner::Ours(mark) = &removed.owner else {
            return;
        };
        match &mark.role {
            Role::Bridge => self.fdb = Fdb::default(),
            Role::SleevePort | Role::Capture => self.forget_uplink(UplinkPort::Sleeve),
            Role::Vxlan(underlay) => self.forget_uplink(UplinkPort::Vxlan(*underlay)),
            Role::Container(_) => self.learned.retain(|_, port| port != name),
        }
    }

    fn forget_uplink(&mut self, port: UplinkPort) {
        self.fdb.retain(|entry| entry.port() != Some(port));
    }
}

/// Detaches an interface from its bridge, which clears its port flags.
fn leave(link: &mut Link) {
    link.bridge = None;
    link.flags.retain(|flag, _| !flag.is_of_port());
}

/// Returns the simulated state of a newly created interface, which is down and in our link group.
/// The flags listed in `off` are false, and all other flags are unknown.
fn created(kind: Kind, off: &[Flag]) -> Link {
    let mut link = Link::new(kind, Owner::Unmarked);
    link.flags
        .extend([(Flag::Grouped, true), (Flag::Up, false)]);
    link.flags.extend(off.iter().map(|flag| (*flag, false)));
    link
}

/// Simulates a change to one property of an interface.
fn alter(link: &mut Link, change: &Change) {
    match change {
        Change::Mark { mark, .. } => link.owner = Owner::Ours(mark.clone()),
        Change::SetMac { to, .. } => link.mac = Some(*to),
        Change::SetMtu { to, .. } => link.mtu = *to,
        Change::Join { bridge, .. } => {
            leave(link);
            link.bridge = Some(bridge.clone());
            // These are the kernel's defaults for a new port.
            link.flags.extend([
                (Flag::Learning, true),
                (Flag::Flood, true),
                (Flag::Isolated, false),
                (Flag::Hairpin, false),
                (Flag::ArpProxy, false),
            ]);
        }
        Change::Leave { .. } => leave(link),
        Change::Set { flag, on, .. } => {
            link.flags.insert(*flag, *on);
        }
        Change::AddAddress { address, .. } => {
            link.addresses.insert(*address);
        }
        Change::RemoveAddress { address, .. } => {
            link.addresses.remove(address);
        }
        Change::UpdateVxlan { to, .. } => link.kind = Kind::Vxlan(*to),
        Change::CreateBridge { .. }
        | Change::CreatePair { .. }
        | Change::CreateVxlan { .. }
        | Change::Delete { .. } => {}
    }
}
