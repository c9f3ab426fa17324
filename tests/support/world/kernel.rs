//! A simulated kernel: interfaces, FDB entries, the VXLAN source filter and bridge forwarding.
//!
//! ```text
//!  containers ──┐          ┌── sleeve port ───► router
//!               ├─ bridge ─┤   (the two uplinks exchange no frames with each other)
//!  the host ────┘          └── VXLAN device ──► other kernels
//! ```
//!
//! Interfaces and entries are stored in fastpath's own model ([`Actual`]) and changed by its
//! planner. They survive the router's exit.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use weft_fastpath::link::{Flag, Owner};
use weft_fastpath::names::Role;
use weft_fastpath::{
    Actual, AttachedLink, BridgeName, Change, ContainerLink, ContainerPort, Desired, Enforcement,
    Entry, EntryChanges, MacAddr, NativeRouting, Plan, PortId, Underlay, UplinkPort, plan,
};
use weft_gossip::PeerName;
use weft_router::reconcile::{Changed, DesiredKernel};

use super::container::number;
use super::frame::{self, Arp};

/// The ageing time of learned and dynamic FDB entries.
const AGE: Duration = Duration::from_secs(300);
/// How often the bridge expires entries.
const AGING_INTERVAL: Duration = Duration::from_secs(10);

/// Where a frame comes into the bridge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Port {
    Container(usize),
    Uplink(UplinkPort),
    /// The bridge itself, for the network stack of the host.
    Host,
}

/// Where a frame goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EgressPort {
    Container(usize),
    Router,
    Vxlan(SocketAddr),
    Host,
}

/// The link of a container.
#[derive(Clone, Debug)]
struct ContainerEnd {
    /// The name of the host veth.
    port: String,
    address: IpAddr,
    /// Whether the container's interface is up, which is the last step of an attach.
    is_up: bool,
    /// The time in the alias of the host veth.
    leased_at: u64,
}

/// The kernel of one host.
#[derive(Debug)]
pub(super) struct Kernel {
    bridge: BridgeName,
    /// The Ethernet addresses of the bridge and of the VXLAN devices.
    pub(super) mac: MacAddr,
    pub(super) device: MacAddr,
    pub(super) actual: Actual,
    /// The hosts that VXLAN is accepted from.
    sources: BTreeSet<IpAddr>,
    /// The rules of native routing.
    pub(super) native: Option<NativeRouting>,
    /// The policy tables (see `policies.rs`).
    pub(super) enforcement: Arc<Enforcement>,
    /// Whether every container is closed, which only a sabotage causes.
    pub(super) ignores_permits: bool,
    /// The containers whose network namespace exists.
    pub(super) namespaces: BTreeSet<usize>,
    /// The container links.
    ends: BTreeMap<usize, ContainerEnd>,
    /// When an address was last heard on a local port, or its entry last written.
    refreshed: BTreeMap<MacAddr, Duration>,
    aged_at: Duration,
    /// MAC addresses learned (true) or expired (false) on local ports since the last report to the
    /// router.
    pub(super) learned: Vec<(MacAddr, bool)>,
}

impl Kernel {
    /// The kernel of a host that was just switched on.
    pub(super) fn new(name: PeerName) -> Self {
        Self {
            bridge: BridgeName::default(),
            mac: MacAddr::from_peer(name.as_u64()),
            device: MacAddr::vxlan_of(name.as_u64()),
            actual: Actual::default(),
            sources: BTreeSet::new(),
            native: None,
            enforcement: Arc::default(),
            ignores_permits: false,
            namespaces: BTreeSet::new(),
            ends: BTreeMap::new(),
            refreshed: BTreeMap::new(),
            aged_at: Duration::ZERO,
            learned: Vec::new(),
        }
    }

    /// Reconciles interfaces, entries and the filter with the desired state. A second plan must be
    /// empty.
    pub(super) fn converge(
        &mut self,
        wanted: &DesiredKernel,
        has_vxlan: bool,
        now: Duration,
    ) -> Result<(), String> {
        self.sources = wanted.filter().sources;
        self.enforce(&wanted.local.enforcement);
        let desired = wanted.links(has_vxlan);
        let remotes = desired.remotes.iter().map(|(id, remote)| (*id, remote));
        let drift = wanted
            .remotes
            .entries()
            .changes_to(&weft_fastpath::Fdb::of(remotes, Some(desired.mac)));
        if drift != EntryChanges::default() {
            return Err(format!(
                "the index of remote entries differs from the full computation: {drift:?}"
            ));
        }
        let changes = plan(&desired, &self.actual).map_err(|error| error.to_string())?;
        changes
            .links
            .iter()
            .for_each(|change| self.actual.after(change));
        self.write_entries(&changes.entries, now);
        let rest = plan(&desired, &self.actual).map_err(|error| error.to_string())?;
        if rest == Plan::default() {
            Ok(())
        } else {
            Err(format!("the plan does not end: {rest:?}"))
        }
    }

    /// Applies the changes to FDB and neighbour entries. Returns false if a required interface is
    /// missing.
    pub(super) fn change_entries(
        &mut self,
        changed: &Changed,
        wanted: &DesiredKernel,
        now: Duration,
    ) -> bool {
        self.sources = wanted.filter().sources;
        let changes = wanted.entry_changes(changed);
        let mut possible = changes.clone();
        possible.retain(|entry| entry.port().is_none_or(|port| self.has_uplink(port)));
        self.write_entries(&possible, now);
        possible == changes
    }

    /// Refreshes the ageing entries that still match the desired state.
    pub(super) fn refresh(&mut self, desired: &Desired, now: Duration) {
        for entry in desired
            .fdb()
            .entries()
            .filter(|entry| self.actual.fdb.contains(entry))
        {
            if let Entry::Port { mac, .. } = entry {
                self.refreshed.insert(mac, now);
            }
        }
    }

    fn write_entries(&mut self, changes: &EntryChanges, now: Duration) {
        for entry in &changes.writes {
            if let Entry::Port { mac, .. } = entry {
                self.refreshed.insert(*mac, now);
            }
        }
        self.actual.after_entries(changes);
    }

    /// Makes a container link. It carries frames after [`Kernel::finish_link`].
    pub(super) fn make_link(&mut self, link: &ContainerLink) -> Result<(), String> {
        let container = number(&link.id);
        if !self.namespaces.contains(&container) {
            return Err("the namespace is gone".to_owned());
        }
        let id = PortId::new(&link.id, &link.ifname).map_err(|error| error.to_string())?;
        let address = link
            .addresses
            .first()
            .ok_or("the container has no address")?
            .addr();
        let port = self.bridge.host_veth(&id);
        if let Some(end) = self.ends.get_mut(&container) {
            end.address = address;
            return Ok(());
        }
        // Create the link exactly as a later plan expects it.
        let mut desired = Desired::new(self.bridge.clone(), self.mac, link.mtu);
        desired.ports.insert(
            id,
            ContainerPort {
                mtu: link.mtu,
                up: true,
                hairpin: link.hairpin,
            },
        );
        let made = desired.links().into_iter().find(|(name, _)| *name == port);
        let (_, mut made) = made.ok_or("the port is not among the wanted interfaces")?;
        made.mac = link.host_mac();
        self.actual.links.insert(port.clone(), made);
        self.ends.insert(
            container,
            ContainerEnd {
                port,
                address,
                leased_at: link.leased_at,
                is_up: false,
            },
        );
        Ok(())
    }

    /// Sets the container's end of its link up.
    pub(super) fn finish_link(&mut self, id: &str) {
        self.ends
            .get_mut(&number(id))
            .into_iter()
            .for_each(|end| end.is_up = true);
    }

    /// Removes the link of a container.
    pub(super) fn remove_link(&mut self, id: &str) {
        if let Some(ContainerEnd { port, .. }) = self.ends.remove(&number(id)) {
            let learned = self
                .actual
                .learned
                .iter()
                .filter(|(_, behind)| **behind == port);
            self.learned.extend(learned.map(|(mac, _)| (*mac, false)));
            self.actual.after(&Change::Delete { link: port });
        }
    }

    /// Sets the port of a container up or down.
    pub(super) fn set_port(&mut self, id: &str, up: bool) {
        if let Some(end) = self.ends.get(&number(id))
            && let Some(link) = self.actual.links.get_mut(&end.port)
        {
            link.flags.insert(Flag::Up, up);
        }
    }

    /// The containers whose links carry frames, and their addresses.
    pub(super) fn connected(&self) -> impl Iterator<Item = (usize, IpAddr)> {
        let connected = self
            .ends
            .iter()
            .filter(|(_, end)| end.is_up && self.forwards(&end.port));
        connected.map(|(container, end)| (*container, end.address))
    }

    fn forwards(&self, name: &str) -> bool {
        let link = self.actual.links.get(name);
        link.is_some_and(|link| link.bridge.is_some() && link.flags.get(&Flag::Up) == Some(&true))
    }

    fn has_uplink(&self, port: UplinkPort) -> bool {
        self.forwards(&self.bridge.uplink(port))
    }

    /// The container links that exist, as a router finds them.
    pub(super) fn attached_links(&self) -> Vec<AttachedLink> {
        let standing = |(container, end): (&usize, &ContainerEnd)| {
            let link = self.actual.links.get(&end.port)?;
            let Owner::Ours(mark) = &link.owner else {
                return None;
            };
            let Role::Container(port) = &mark.role else {
                return None;
            };
            Some(AttachedLink {
                port: port.clone(),
                host_veth: end.port.clone(),
                ifindex: u32::try_from(*container).unwrap_or(u32::MAX),
                joined: link.bridge.is_some(),
                up: link.flags.get(&Flag::Up) == Some(&true),
                carrier: end.is_up,
                mtu: link.mtu,
                address: link.mac.and_then(MacAddr::container_ipv4),
                plain_spoof_check: link.mac.is_some_and(MacAddr::has_plain_spoof_check),
                leased_at: Some(end.leased_at),
            })
        };
        self.ends.iter().filter_map(standing).collect()
    }

    /// Whether the filter lets VXLAN from this host in, and there is a device for it.
    pub(super) fn accepts(&self, from: IpAddr) -> bool {
        self.sources.contains(&from) && self.has_uplink(UplinkPort::Vxlan(Underlay::of(from)))
    }

    /// Forwards a frame through the bridge. Returns the resulting frames with their egress ports.
    pub(super) fn forward(
        &mut self,
        from: Port,
        frame: &[u8],
        now: Duration,
    ) -> Vec<(EgressPort, Vec<u8>)> {
        let Some((to, source)) = frame::addresses(frame) else {
            return Vec::new();
        };
        self.age(now);
        if let Port::Container(container) = from {
            self.learn(source, container, now);
        }
        if to == self.mac || to == self.device {
            return vec![(EgressPort::Host, frame.to_vec())];
        }
        let answer = self.answer(frame);
        let mut egress_ports = Vec::new();
        match self.port_of(to) {
            Some(port) => self.leave(port, from, to, &mut egress_ports),
            None => {
                let containers = self
                    .connected()
                    .map(|(container, _)| Port::Container(container));
                // A request that the bridge has answered stays on this host.
                let uplinks = UplinkPort::ALL
                    .map(Port::Uplink)
                    .into_iter()
                    .filter(|_| answer.is_none());
                let host = to.is_multicast().then_some(Port::Host);
                for port in containers
                    .chain(uplinks)
                    .chain(host)
                    .filter(|port| *port != from)
                {
                    self.leave(port, from, to, &mut egress_ports);
                }
            }
        }
        let mut out: Vec<(EgressPort, Vec<u8>)> = egress_ports
            .into_iter()
            .map(|egress_port| (egress_port, frame.to_vec()))
            .collect();
        if let Some(answer) = answer {
            let mut egress_ports = Vec::new();
            self.leave(from, Port::Host, source, &mut egress_ports);
            out.extend(
                egress_ports
                    .into_iter()
                    .map(|egress_port| (egress_port, answer.clone())),
            );
        }
        out
    }

    /// The FDB lookup of a MAC address.
    fn port_of(&self, mac: MacAddr) -> Option<Port> {
        if let Some(port) = self.actual.learned.get(&mac) {
            return self
                .ends
                .iter()
                .find(|(_, end)| end.port == *port)
                .map(|(at, _)| Port::Container(*at));
        }
        self.actual
            .fdb
            .ports
            .get(&mac)
            .map(|port| Port::Uplink(*port))
    }

    /// Resolves a bridge port to its destinations. Frames never pass from one uplink to another.
    fn leave(&self, port: Port, from: Port, to: MacAddr, egress_ports: &mut Vec<EgressPort>) {
        match port {
            Port::Container(container) => egress_ports.push(EgressPort::Container(container)),
            Port::Host => egress_ports.push(EgressPort::Host),
            Port::Uplink(uplink) if matches!(from, Port::Uplink(_)) || !self.has_uplink(uplink) => {
            }
            Port::Uplink(UplinkPort::Sleeve) => egress_ports.push(EgressPort::Router),
            Port::Uplink(UplinkPort::Vxlan(underlay)) => {
                let fdb = &self.actual.fdb;
                match fdb.hosts.get(&(underlay, to)) {
                    Some(host) => egress_ports.push(EgressPort::Vxlan(*host)),
                    None => {
                        let floods = fdb
                            .floods
                            .iter()
                            .filter(|host| Underlay::of(host.ip()) == underlay);
                        egress_ports.extend(floods.map(|host| EgressPort::Vxlan(*host)));
                    }
                }
            }
        }
    }

    /// ARP suppression: the bridge replies itself if the target is a known neighbour behind an
    /// uplink.
    fn answer(&self, frame: &[u8]) -> Option<Vec<u8>> {
        let request = Arp::parse(frame).filter(|arp| arp.is_request && !arp.is_ipv6)?;
        let mac = *self.actual.fdb.neighbours.get(&request.target.1.into())?;
        matches!(self.port_of(mac), Some(Port::Uplink(_))).then(|| request.answer(mac))
    }

    fn learn(&mut self, mac: MacAddr, container: usize, now: Duration) {
        let Some(end) = self.ends.get(&container).filter(|_| !mac.is_multicast()) else {
            return;
        };
        self.refreshed.insert(mac, now);
        if self.actual.learned.get(&mac) != Some(&end.port) {
            self.actual.fdb.ports.remove(&mac);
            self.actual.learned.insert(mac, end.port.clone());
            self.learned.push((mac, true));
        }
    }

    /// Expires stale FDB entries. Those for VXLAN devices, which probes use, never expire.
    fn age(&mut self, now: Duration) {
        if now < self.aged_at + AGING_INTERVAL {
            return;
        }
        self.aged_at = now;
        let old = self
            .refreshed
            .iter()
            .filter(|(mac, at)| now >= **at + AGE && !mac.is_vxlan());
        for mac in old.map(|(mac, _)| *mac).collect::<Vec<_>>() {
            self.refreshed.remove(&mac);
            self.actual.fdb.ports.remove(&mac);
            self.actual.fdb.hosts.retain(|(_, known), _| *known != mac);
            if self.actual.learned.remove(&mac).is_some() {
                self.learned.push((mac, false));
            }
        }
    }

    /// Describes the FDB entries of a MAC address, for failure messages.
    pub(super) fn describe(&self, mac: MacAddr) -> String {
        let host = self
            .actual
            .fdb
            .hosts
            .iter()
            .find(|((_, known), _)| *known == mac);
        format!(
            "{mac} behind {:?}, VXLAN remote {:?}",
            self.port_of(mac),
            host.map(|(_, host)| host)
        )
    }
}
