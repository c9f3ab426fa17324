//! Network policies in the simulated cluster: the administrator's changes, Docker's late names, and
//! the invariant.
//!
//! After every step, a container must be unreachable if a policy on its host's disk isolates it.
//! The check runs a packet through the nftables rules in the host's kernel. There are two
//! exceptions:
//!
//! - A policy that the administrator has asked to remove may be gone from the kernel before it is
//!   gone from the disk.
//! - Disk and kernel are written in parallel. So until the reconciler is idle for the first time
//!   after a policy was saved, the containers that are older than the save may still be open.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt as _;
use rand::seq::IteratorRandom as _;
use weft_api::{ContainerLabels, Request};
use weft_fastpath::{BridgeName, Enforcement, PortId};
use weft_gossip::ClusterEntry;
use weft_nftables::state;
use weft_policy::{Kind, Object};
use weft_router::policy::entries::AppliedPolicy;
use weft_router::store::State;

use super::World;
use super::container::{id, number};
use super::events::HostId;
use super::kernel::Kernel;
use super::workload::Operation;
use crate::policies::firewall::{Packet, passes};

/// The time between two changes of the policies, and between two scans of the Docker plugin, in
/// milliseconds.
const CHANGE_PAUSE: std::ops::Range<u64> = 100..4_000;
pub(super) const NAMING_PAUSE: std::ops::Range<u64> = 5..1_500;
/// How many containers that have not started yet a policy may select.
const FUTURE: usize = 6;

/// Whether a world has network policies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Policies {
    /// No policy is ever applied, so no host may keep a policy table.
    #[default]
    Never,
    /// Policies are applied and removed while faults occur, and every other container gets its name
    /// late.
    Changing,
    /// The same, but a kernel loses its policy tables when its router stops. This must violate the
    /// invariant.
    LostWithTheRouter,
    /// No policy is applied, but Docker's containers are on networks (`private_networks.rs`).
    Networks,
}

/// What the administrator has done, and what each host was last seen with.
#[derive(Debug, Default)]
pub(super) struct PolicyLog {
    pub(super) mode: Policies,
    /// The containers that each policy isolates, without the policies whose removal was requested.
    applied: BTreeMap<String, BTreeSet<usize>>,
    changes: u64,
    hosts: BTreeMap<HostId, Checked>,
}

/// The inputs of the last check of a host. Most steps change none of them.
#[derive(Debug, Default)]
struct Checked {
    disk: Vec<u8>,
    /// The policies on that disk, each with the number of the first container for which it must be
    /// in the kernel.
    saved: BTreeMap<String, usize>,
    enforcement: Arc<Enforcement>,
    connected: Vec<(usize, IpAddr)>,
    is_idle: bool,
}

impl PolicyLog {
    /// Whether Docker has started a container, so that its names come after the attach.
    pub(super) fn is_docker(&self, container: usize) -> bool {
        match self.mode {
            Policies::Never => false,
            Policies::Changing | Policies::LostWithTheRouter => container % 2 == 1,
            Policies::Networks => !container.is_multiple_of(4),
        }
    }
}

impl Kernel {
    /// Writes the policy tables.
    pub(super) fn enforce(&mut self, enforcement: &Arc<Enforcement>) {
        if !enforcement.is_inherited() {
            self.enforcement = Arc::clone(enforcement);
        }
    }

    /// Whether the port of a container is closed for lack of a permit.
    pub(super) fn is_closed(&self, container: usize) -> bool {
        self.ignores_permits
            || self.enforcement.permits().is_some_and(|permits| {
                let (bridge, port) = (BridgeName::default(), PortId::new(&id(container), "eth0"));
                permits.closes(
                    &bridge,
                    &bridge.host_veth(&port.expect("this is a valid ID")),
                )
            })
    }

    /// Whether the first packet of a connection reaches a container.
    fn lets_in(&self, container: usize, address: IpAddr) -> bool {
        let mut packet = first_packet([192, 0, 2, 1].into(), address);
        !self.is_closed(container)
            && self
                .enforcement
                .packets_to_write()
                .is_none_or(|table| passes(&table, &mut packet))
    }
}

/// Returns the first packet of a TCP connection.
pub(super) fn first_packet(source: IpAddr, destination: IpAddr) -> Packet {
    Packet {
        source,
        destination,
        protocol: 6,
        ports: [40_000, 80],
        state: state::NEW,
        answers: false,
        labels: [0; 16],
        mark: [0; 4],
        flags: 2,
    }
}

impl World {
    /// Starts the administrator and the Docker plugins.
    pub(super) fn begin_policies(&mut self, mode: Policies) {
        self.policies.mode = mode;
        if mode == Policies::Networks {
            self.network
                .after(Duration::from_secs(1), Self::describe_containers);
        } else if mode != Policies::Never {
            self.network
                .after(Duration::from_secs(1), Self::change_policies);
            self.network
                .after(Duration::from_secs(1), Self::name_containers);
        }
    }

    /// Applies a new policy on a random admin, or removes one. A policy is never changed, so no
    /// conflict can loosen it.
    fn change_policies(&mut self) {
        if self.now() >= self.faults.until {
            return;
        }
        let removed = self.policies.applied.keys().choose(&mut self.rng).cloned();
        if let Some(name) = removed.filter(|_| self.rng.random_ratio(1, 3)) {
            self.policies.applied.remove(&name);
            let host = self.draw_admin();
            self.write_policy(host, &name, None);
        } else {
            let all = 0..self.containers.len() + FUTURE;
            let selected = all
                .filter(|at| *at == 0 || self.rng.random_ratio(1, 4))
                .collect();
            let host = self.draw_admin();
            self.apply_policy(host, &selected);
        }
        let pause = Duration::from_millis(self.rng.random_range(CHANGE_PAUSE));
        self.network.after(pause, Self::change_policies);
    }

    /// Applies a new policy that isolates these containers.
    pub(super) fn apply_policy(&mut self, host: HostId, selected: &BTreeSet<usize>) {
        let name = format!("isolate{}", self.policies.changes + 1);
        let id = AppliedPolicy::id_of("", &name);
        self.policies.applied.insert(id.clone(), selected.clone());
        self.write_policy(host, &id, Some(&isolate(name, selected)));
    }

    fn write_policy(&mut self, host: HostId, name: &String, policy: Option<&AppliedPolicy>) {
        self.policies.changes += 1;
        self.write_entry(host, &ClusterEntry::new(name, policy));
    }

    pub(super) fn write_entry(&mut self, host: HostId, entry: &ClusterEntry) {
        let hex = entry
            .encode()
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect();
        let request = Request::SetClusterEntries { entries: vec![hex] };
        self.run_operation(Operation::SendRequest(host, request));
    }

    /// Sends the names of the containers that have none, as `weft-docker` does.
    fn name_containers(&mut self) {
        for host in 0..self.hosts.len() {
            let state = self.hosts[host]
                .router
                .as_ref()
                .map(|router| router.node.state());
            for attachment in state.into_iter().flat_map(|state| state.attachments) {
                if attachment.names.is_empty() {
                    let id = attachment.key.id.clone();
                    let names = super::vips::names(number(&id));
                    let request = Request::SetNames {
                        id,
                        names,
                        labels: ContainerLabels::new(),
                        image_labels: [].into(),
                    };
                    self.run_operation(Operation::SendRequest(host, request));
                }
            }
        }
        let pause = Duration::from_millis(self.rng.random_range(NAMING_PAUSE));
        self.network.after(pause, Self::name_containers);
    }

    /// Checks that no container is less restricted than the policies that its router has saved.
    pub(super) fn check_policies(&mut self) {
        for host in (0..self.hosts.len())
            .filter(|_| self.policies.changes > 0)
            .collect::<Vec<_>>()
        {
            if self.policies.mode == Policies::LostWithTheRouter
                && self.hosts[host].router.is_none()
            {
                self.hosts[host].kernel.enforcement = Arc::default();
            }
            let result = self.check_host(host);
            self.check(result);
        }
    }

    fn check_host(&mut self, at: HostId) -> Result<(), String> {
        let (host, last) = (&self.hosts[at], self.policies.hosts.entry(at).or_default());
        let (disk, kernel) = (host.disk.state().unwrap_or_default(), &host.kernel);
        let is_idle = host
            .router
            .as_ref()
            .is_some_and(|router| !router.kernel_is_busy);
        if last.disk != disk {
            let first = |name: &String| {
                last.saved
                    .get(name)
                    .copied()
                    .unwrap_or(self.containers.len())
            };
            last.saved = saved_policies(disk)
                .into_iter()
                .map(|name| (name.clone(), first(&name)))
                .collect();
            last.disk = disk.to_vec();
        } else if Arc::ptr_eq(&last.enforcement, &kernel.enforcement)
            && last.is_idle == is_idle
            && kernel.connected().eq(last.connected.iter().copied())
        {
            return Ok(());
        }
        (last.enforcement, last.is_idle) = (Arc::clone(&kernel.enforcement), is_idle);
        last.connected = kernel.connected().collect();
        if is_idle {
            last.saved.values_mut().for_each(|first| *first = 0);
        }
        for &(container, address) in &last.connected {
            let selects = |name| {
                self.policies
                    .applied
                    .get(name)
                    .is_some_and(|all| all.contains(&container))
            };
            let isolating = last
                .saved
                .iter()
                .find(|(name, first)| container >= **first && selects(*name));
            if let Some((name, _)) = isolating.filter(|_| kernel.lets_in(container, address)) {
                return Err(format!(
                    "c{container} is open, although host{at} has saved the policy {name}"
                ));
            }
        }
        Ok(())
    }

    /// Describes a living host that lags, or that has a policy table in a world without policies.
    pub(super) fn unsettled_policies(&self, at: HostId, dead: Option<HostId>) -> Option<String> {
        let host = &self.hosts[at];
        if self.policies.mode == Policies::Never {
            return host
                .kernel
                .enforcement
                .has_tables()
                .then(|| format!("host{at} has a policy table"));
        }
        let mut status = host.router.as_ref()?.node.status(host.time()).policies;
        status
            .lagging
            .retain(|nickname| dead.is_none_or(|dead| self.hosts[dead].nickname != *nickname));
        let is_settled =
            status.hash.is_some() && status.lagging.is_empty() && status.closed.is_empty();
        (!is_settled).then(|| format!("host{at} reports {status:?}"))
    }
}

/// Returns a policy that isolates these containers. It opens only ports that no traffic uses, so
/// that the rules have address sets: one with all containers, and one with the selected ones.
fn isolate(name: String, containers: &BTreeSet<usize>) -> AppliedPolicy {
    let names: Vec<String> = containers.iter().copied().map(id).collect();
    let selector = serde_json::json!({
        "matchExpressions": [{"key": "name", "operator": "In", "values": names}],
    });
    let ingress = serde_json::json!([
        {"from": [{"namespaceSelector": {}}], "ports": [{"port": 81}]},
        {"from": [{"podSelector": selector}], "ports": [{"port": 82}]},
    ]);
    let policy = Object {
        kind: Kind::NetworkPolicy,
        namespace: String::new(),
        name,
        spec: serde_json::json!({"podSelector": selector, "ingress": ingress}),
    };
    AppliedPolicy::from(&policy)
}

/// Returns the names of the policies in a state file.
fn saved_policies(disk: &[u8]) -> Vec<String> {
    let entries = State::decode(disk)
        .map(|state| state.cluster_entries)
        .unwrap_or_default();
    let policies = entries
        .iter()
        .filter_map(ClusterEntry::read::<AppliedPolicy>);
    policies
        .filter_map(|(name, policy)| policy.readable().map(|_| name))
        .collect()
}
