//! Clusters with machine churn. The Kubernetes cases run the real controllers (`weft_kube`), with a
//! map as the API server.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use weft_api::Request;
use weft_gossip::PeerName;
use weft_kube::cluster::Affiliation;
use weft_kube::controller::{Action, Controller};
use weft_kube::node::{Node, Nodes, Settings};
use weft_router::config::Ports;
use weft_sleeve::keys::KeyLimits;

use super::World;
use super::events::HostId;
use super::faults::key;
use super::features::Features;
use super::host::Host;
use super::network::Network;
use super::paths::{Paths, Traffic, pairs};
use super::router::Launch;
use super::scenario::epoch;
use super::workload::Operation;
use crate::Founding;

const LATENCY: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
/// The timeout for any step.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Containers that are started on each side of a partition.
const CROWD: usize = 12;

/// The Node objects, and the controllers of the routers that run.
struct Cluster {
    world: World,
    nodes: Nodes,
    controllers: BTreeMap<HostId, Controller>,
}

/// A world of this many identical machines, all switched off. The first founds the cluster once it
/// runs.
pub(super) fn machines(count: usize, range: &str) -> World {
    Cluster::new(count, range).world
}

fn node_name(host: HostId) -> String {
    format!("node{host}")
}

impl Cluster {
    /// A cluster without nodes, and machines for this many.
    fn new(machines: usize, range: &str) -> Self {
        let launch = Launch {
            range: range.parse().expect("this is a network"),
            founding: Founding::OneHost,
            voters: None,
            remove_after: None,
            secret: true,
            trusted: false,
            peers: Vec::new(),
            fastpath: true,
            sleeve: true,
            has_vxlan: true,
            ipv6: false,
            key_limits: KeyLimits::default(),
            real_keys: false,
            entropy: None,
            features: Features::default(),
        };
        let clock = epoch();
        let machine = |host: HostId| {
            let mut machine = Host::new(launch.clone(), node_name(host), key(host, 0), clock);
            machine.has_power = false;
            machine
        };
        let network = Network::new(Paths::new(machines, LATENCY..=LATENCY, 1), 2);
        let mut world = World::new((0..machines).map(machine).collect(), network, 3);
        world.run_operation(Operation::Found(0));
        Self {
            world,
            nodes: Nodes::new(),
            controllers: BTreeMap::new(),
        }
    }

    /// A machine is switched on and becomes a node. Its router knows the other nodes from the
    /// beginning.
    fn join(&mut self, host: HostId) {
        let machine = &mut self.world.hosts[host];
        machine.launch.peers = self.controllers.keys().copied().collect();
        let internal = Some(machine.launch.address(host).ip());
        self.nodes.insert(
            node_name(host),
            Node {
                internal,
                ..Node::labelled(|_| None)
            },
        );
        let Ports { mesh, .. } = Ports::default();
        let settings = Settings {
            port: mesh,
            site: "default".to_owned(),
            others: Vec::new(),
        };
        let controller = Controller::new(node_name(host), settings, String::new(), BTreeSet::new());
        self.controllers.insert(host, controller);
        self.world.power_on(host);
    }

    /// A node is deleted, and its machine is gone. Returns its peer.
    fn delete(&mut self, host: HostId) -> PeerName {
        self.nodes.remove(&node_name(host));
        self.controllers.remove(&host);
        self.world.power_off(host);
        let name = self.world.hosts[host].name;
        self.world.rules.removed(name);
        name
    }

    /// The fraction of a /12 that these hosts own.
    fn share_of(&self, hosts: impl Iterator<Item = HostId>) -> f64 {
        let own = |host: HostId| {
            self.owners(host)
                .get(&self.world.hosts[host].name.to_string())
                .copied()
        };
        f64::from(u32::try_from(hosts.filter_map(own).sum::<u64>()).unwrap_or(0))
            / f64::from(1 << 20)
    }

    /// Runs one reconcile pass of every controller.
    fn look(&mut self) {
        let Self {
            world,
            nodes,
            controllers,
        } = self;
        for (host, controller) in controllers {
            let machine = world.host(*host);
            let time = machine.time();
            let Some(status) = machine
                .router
                .as_ref()
                .map(|router| router.node.status(time))
            else {
                continue;
            };
            for action in controller.decide(nodes, &status, Affiliation::Ours, time) {
                match action {
                    Action::SetTargets(peers) => {
                        world.run_operation(Operation::SendRequest(
                            *host,
                            Request::PeerAdd {
                                peers,
                                replace: true,
                            },
                        ));
                    }
                    Action::RemoveLost(names) => {
                        let names = names.into_iter().collect();
                        world.run_operation(Operation::SendRequest(
                            *host,
                            Request::PeerRemoveLost { names },
                        ));
                    }
                    Action::RemoveByForce(name) => {
                        world.run_operation(Operation::SendRequest(
                            *host,
                            Request::PeerRemove {
                                name,
                                force: true,
                                may_return: false,
                            },
                        ));
                    }
                    Action::PatchNode { peer, network } => {
                        if let Some(node) = nodes.get_mut(&node_name(*host)) {
                            node.peer = Some(peer);
                            node.network = network;
                        }
                    }
                    Action::RestartRouter => world.check(Err(format!("host{host} is restarted"))),
                    Action::SaveSettings(_) | Action::SaveMembers(_) | Action::PrepareForPods => {}
                }
            }
        }
    }

    fn run_for(&mut self, time: Duration) -> Result<(), String> {
        let end = self.world.now() + time;
        while self.world.now() < end {
            self.look();
            self.world.run_for(SECOND.min(end - self.world.now()))?;
        }
        Ok(())
    }

    /// Advances time until `done` holds, and returns the elapsed time.
    fn run_until(&mut self, what: &str, done: impl Fn(&Self) -> bool) -> Result<Duration, String> {
        let began = self.world.now();
        while !done(self) {
            if self.world.now() > began + TIMEOUT {
                let running = self
                    .world
                    .hosts
                    .iter()
                    .filter_map(|host| Some((host.router.as_ref()?, host.time())));
                let all: Vec<_> = running
                    .map(|(router, time)| router.node.status(time).ipam.reason)
                    .collect();
                return Err(format!(
                    "{what}: not within {TIMEOUT:?}; the routers say: {all:?}"
                ));
            }
            self.run_for(SECOND / 10)?;
        }
        Ok(self.world.now() - began)
    }

    /// Starts containers on a host.
    fn start_containers(&mut self, host: HostId, count: usize) {
        (0..count).for_each(|_| self.world.run_operation(Operation::Create(host)));
    }

    fn all_have_addresses(&self) -> bool {
        self.world
            .containers
            .iter()
            .all(|container| !container.is_alive || container.address.is_some())
    }

    /// The number of addresses that each owner has, as one host knows it.
    fn owners(&self, host: HostId) -> BTreeMap<String, u64> {
        let machine = &self.world.hosts[host];
        let status = machine
            .router
            .as_ref()
            .map(|router| router.node.status(machine.time()));
        let owners = status.into_iter().flat_map(|status| status.ipam.owners);
        owners.map(|owner| (owner.peer, owner.addresses)).collect()
    }

    /// Whether some of these hosts believe that a peer owns addresses.
    fn is_owner(&self, hosts: impl IntoIterator<Item = HostId>, peer: PeerName) -> bool {
        hosts
            .into_iter()
            .any(|host| self.owners(host).contains_key(&peer.to_string()))
    }

    /// The current nodes.
    fn live(&self) -> Vec<HostId> {
        self.controllers.keys().copied().collect()
    }
}

/// Replaces the machines of a three-node cluster one at a time, `count` times. Returns the longest
/// time until all routers saw a deleted node's addresses reassigned.
///
/// # Errors
/// When an invariant is violated, or addresses leak.
pub fn replaced_machines(count: usize) -> Result<Duration, String> {
    let mut cluster = Cluster::new(count + 3, "10.32.0.0/16");
    (0..3).for_each(|host| cluster.join(host));
    let mut longest = Duration::ZERO;
    for gone in 0..count {
        cluster.start_containers(gone, 1);
        cluster.run_until("the containers have addresses", Cluster::all_have_addresses)?;
        cluster.join(gone + 3);
        cluster.start_containers(gone + 3, 1);
        cluster.run_until(
            "the first container of a new node has an address",
            Cluster::all_have_addresses,
        )?;
        cluster.run_for(5 * SECOND)?;
        let peer = cluster.delete(gone);
        let freed = cluster.run_until("the addresses are free", |now| {
            !now.is_owner(now.live(), peer)
        })?;
        longest = longest.max(freed);
    }
    let owners = cluster.owners(count);
    let owned: u64 = owners.values().sum();
    if owned != 1 << 16 || owners.len() != 3 {
        return Err(format!("of 65536 addresses, these are left: {owners:?}"));
    }
    Ok(longest)
}

/// Deletes a node and, after `delay`, partitions the first `side` hosts from the rest. Both sides
/// then need more addresses. Returns whether either side reclaimed the deleted node's addresses
/// before the partition healed.
///
/// # Errors
/// When an invariant such as exclusive ownership of addresses is violated, or the cluster does not
/// converge.
pub fn deleted_node_and_partition(
    nodes: usize,
    side: usize,
    delay: Duration,
) -> Result<bool, String> {
    let mut cluster = Cluster::new(nodes + 1, "10.32.0.0/24");
    for host in 0..=nodes {
        cluster.join(host);
        cluster.start_containers(host, 1);
    }
    cluster.run_until("the containers have addresses", Cluster::all_have_addresses)?;
    cluster.run_for(10 * SECOND)?;
    let peer = cluster.delete(nodes);
    cluster.run_for(delay)?;
    let apart: Vec<_> = pairs(nodes)
        .filter(|(from, to)| (*from < side) != (*to < side))
        .collect();
    apart
        .iter()
        .for_each(|path| cluster.world.network.paths.block(*path, Traffic::ALL));
    cluster.run_for(20 * SECOND)?;
    let taken = [0..side, side..nodes]
        .into_iter()
        .any(|hosts| !cluster.is_owner(hosts, peer));
    for host in [0, nodes - 1] {
        cluster.start_containers(host, CROWD);
    }
    cluster.run_for(20 * SECOND)?;
    for (from, to) in apart {
        cluster
            .world
            .network
            .paths
            .unblock((from, to), Traffic::ALL);
        cluster.world.network.retransmit(from, to);
    }
    cluster.run_until("the addresses are free", |now| {
        !now.is_owner(now.live(), peer)
    })?;
    cluster.run_until("all containers have addresses", Cluster::all_have_addresses)?;
    Ok(taken)
}

/// Replaces plain hosts, one per minute, without `weft peer remove`. Of the initial `size` hosts,
/// `staying` are never replaced. Returns the fraction of the range that the live hosts own after
/// each replacement.
///
/// # Errors
/// When an invariant is violated, or a container gets no address.
pub fn replaced_plain_hosts(
    count: usize,
    size: usize,
    staying: usize,
    remove_after: Option<Duration>,
) -> Result<Vec<f64>, String> {
    let mut cluster = Cluster::new(count + size, "10.32.0.0/12");
    let mut living: VecDeque<HostId> = VecDeque::new();
    let mut shares = Vec::new();
    for host in 0..count + size {
        let began = cluster.world.now();
        if living.len() == size
            && let Some(gone) = living.remove(staying)
        {
            cluster.world.power_off(gone);
            cluster.world.rules.removed(cluster.world.hosts[gone].name);
        }
        let launch = &mut cluster.world.hosts[host].launch;
        (launch.peers, launch.remove_after) =
            (living.back().copied().into_iter().collect(), remove_after);
        cluster.world.power_on(host);
        living.push_back(host);
        cluster.start_containers(host, 2);
        cluster.run_until(
            &format!("the containers of host {host} have addresses"),
            Cluster::all_have_addresses,
        )?;
        cluster.run_for((began + 60 * SECOND).saturating_sub(cluster.world.now()))?;
        shares.push(cluster.share_of(living.iter().copied()));
    }
    if let Some(after) = remove_after {
        cluster.run_for(after)?;
        shares.push(cluster.share_of(living.iter().copied()));
    }
    Ok(shares)
}

/// Partitions five hosts with `--remove-after` for longer than that time. Then each host starts
/// containers, including those that have never had one.
///
/// # Errors
/// When a container gets no address, the minority removes a host, or an invariant is violated.
pub fn partition_beyond_remove_after() -> Result<(), String> {
    let mut cluster = Cluster::new(5, "10.32.0.0/12");
    for host in 0..5 {
        let launch = &mut cluster.world.hosts[host].launch;
        (launch.peers, launch.remove_after) = ((0..host.min(1)).collect(), Some(30 * SECOND));
        cluster.world.power_on(host);
        cluster.start_containers(host, usize::from(host == 0));
        cluster.run_for(5 * SECOND)?;
    }
    let names: Vec<PeerName> = cluster.world.hosts.iter().map(|host| host.name).collect();
    let apart: Vec<_> = pairs(5)
        .filter(|(from, to)| (*from < 3) != (*to < 3))
        .collect();
    apart
        .iter()
        .for_each(|path| cluster.world.network.paths.block(*path, Traffic::ALL));
    cluster.world.rules.excused = vec![3, 4];
    cluster.run_for(120 * SECOND)?;
    if names[3..].iter().any(|name| cluster.is_owner(0..3, *name)) {
        return Err("the majority has not removed the minority".to_owned());
    }
    if !names.iter().all(|name| cluster.is_owner(3..5, *name)) {
        return Err("the minority has removed a host".to_owned());
    }
    (0..5).for_each(|host| cluster.start_containers(host, 3));
    cluster
        .run_until("both sides have addresses", Cluster::all_have_addresses)
        .map(drop)
}
