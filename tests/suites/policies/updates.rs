//! Changes a Kubernetes cluster at random. After each batch of changes, the rules that a node has
//! built from the updates of `weft-kube` must equal those of a full computation, which knows no
//! identities and keeps no state.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use rayon::prelude::*;
use weft_api::{PolicyUpdate, SentPolicies};
use weft_fastpath::{BridgeName, Compiler, Fact, Marks, Member};
use weft_kube::confirmation::Namespace;
use weft_kube::pods::CachedPod;
use weft_kube::policies::{CachedNode, Cluster, Updates};
use weft_policy::{
    Endpoint, Leases, Lessee, Networks, Object, Objects, PackedLabels, Pod, PodIndex, Policies,
    labels,
};
use weft_tests::policies::{Situation, cluster};

use super::{addresses, seeds};

/// The first node is the one under test.
const NODES: [&str; 3] = ["here", "left", "right"];
const PEERS: [&str; 3] = ["p0", "p1", "p2"];
const BATCHES: usize = 60;

/// What the API server and the routers say. Nine addresses serve all pods, so they are often reused
/// or disputed.
#[derive(Default)]
struct World {
    pods: BTreeMap<String, Option<Box<CachedPod>>>,
    namespaces: BTreeMap<String, Namespace>,
    nodes: BTreeMap<String, CachedNode>,
    policies: Vec<Object>,
    leases: BTreeMap<IpAddr, (&'static str, Lessee)>,
    unreachable: BTreeSet<&'static str>,
}

fn pick<T: Clone>(rng: &mut StdRng, all: &[T]) -> T {
    all.choose(rng).expect("no list is empty").clone()
}

impl World {
    fn change(&mut self, rng: &mut StdRng, updates: &mut Updates) {
        let address = pick(rng, &addresses(true));
        let template = pick(rng, &cluster(&addresses(true)).pods);
        let name = format!("{}/pod{}", template.namespace, rng.random_range(0..5));
        let node = pick(rng, &NODES);
        let peer = pick(rng, &PEERS);
        match rng.random_range(0..40) {
            0..15 => {
                let own = [
                    ("pod", template.name),
                    ("in", template.namespace),
                    ("serial", address.to_string()),
                ];
                let own = own.into_iter().filter(|_| rng.random_ratio(9, 10));
                let pod = CachedPod {
                    labels: PackedLabels::new(
                        &own.map(|(key, value)| (key.to_owned(), value)).collect(),
                    ),
                    addresses: rng
                        .random_bool(0.5)
                        .then_some(address)
                        .into_iter()
                        .collect(),
                    ports: template.ports.into(),
                    node: node.into(),
                    local_uid: (node == NODES[0]).then(|| name.clone()),
                    fixed: None,
                    is_shaped: false,
                };
                updates.pod_changed(name.clone(), Some(&pod));
                self.pods.insert(name, Some(Box::new(pod)));
            }
            15..19 => {
                self.pods.remove(&name);
                updates.pod_changed(name, None);
            }
            19..26 => _ = self.leases.insert(address, (peer, Lessee::Pod(name))),
            26 => _ = self.leases.insert(address, (peer, Lessee::Unnamed)),
            27..31 => _ = self.leases.remove(&address),
            31 => self.unreachable = &self.unreachable ^ &[peer].into(),
            32 => updates.start_over(),
            33..36 => {
                let endpoint = Pod {
                    name: format!("node {node}"),
                    ..Pod::default()
                };
                let peer = rng.random_ratio(5, 6).then(|| peer.to_owned());
                self.nodes
                    .insert(node.to_owned(), CachedNode { endpoint, peer });
                updates.objects_changed();
            }
            36 | 37 => {
                let labels = labels([
                    ("ns", template.namespace.as_str()),
                    ("team", pick(rng, &["red", "blue"])),
                ]);
                self.namespaces.insert(
                    template.namespace,
                    Namespace {
                        labels,
                        ..Namespace::default()
                    },
                );
                updates.objects_changed();
            }
            _ => {
                self.policies = Situation::new(rng.random(), &addresses(true)).policies;
                self.policies.truncate(rng.random_range(0..10));
                updates.objects_changed();
            }
        }
    }

    fn pods(&self) -> impl Iterator<Item = (&String, &CachedPod)> {
        self.pods
            .iter()
            .filter_map(|(name, pod)| Some((name, pod.as_deref()?)))
    }

    fn leases_of(&self, peer: &str) -> Leases {
        let own = self
            .leases
            .iter()
            .filter(|(_, (lessor, _))| *lessor == peer);
        let addresses = own
            .map(|(address, (_, lessee))| (*address, lessee.clone()))
            .collect();
        Leases {
            is_current: !self.unreachable.contains(peer),
            addresses,
        }
    }

    /// Returns the pods that have an address. A status counts unless a reachable router contradicts
    /// it, and otherwise the lease does, if it is from the router of the pod's node.
    fn users(&self, address: IpAddr) -> Vec<&String> {
        let (mut by_status, mut by_lease) = (Vec::new(), Vec::new());
        for (name, pod) in self.pods() {
            let router = self
                .nodes
                .get(&*pod.node)
                .and_then(|node| node.peer.as_deref());
            let mut is_contradicted = false;
            if let Some((peer, lessee)) = self.leases.get(&address) {
                let names_it = *lessee == Lessee::Pod(name.clone());
                let names_another = !names_it && *lessee != Lessee::Unnamed;
                let is_elsewhere = router.is_some() && router != Some(peer);
                is_contradicted =
                    !self.unreachable.contains(peer) && (names_another || is_elsewhere);
                by_lease.extend((names_it && router == Some(peer)).then_some(name));
            }
            by_status
                .extend((pod.addresses.contains(&address) && !is_contradicted).then_some(name));
        }
        if by_status.is_empty() {
            by_lease
        } else {
            by_status
        }
    }

    fn resolve_in_full(&self) -> Policies {
        let users: Vec<_> = addresses(true)
            .into_iter()
            .map(|address| (address, self.users(address)))
            .collect();
        let pod = |(name, pod): (&String, &CachedPod)| {
            let own = users.iter().filter(|(_, users)| users.contains(&name));
            Pod {
                addresses: own.map(|(address, _)| *address).collect(),
                ..pod.expand(name)
            }
        };
        let objects = Objects {
            pods: self.pods().map(pod).collect(),
            nodes: Vec::new(),
            node_networks: [].into(),
            namespaces: self
                .namespaces
                .iter()
                .map(|(name, namespace)| (name.clone(), namespace.labels.clone()))
                .collect(),
            policies: self.policies.clone(),
        };
        let mut policies = objects.resolve();
        if let Some(group) = policies
            .groups
            .iter_mut()
            .find(|group| group.name == "unknown pods")
        {
            let unused = users
                .iter()
                .filter(|(_, users)| users.is_empty())
                .map(|(address, _)| *address);
            let unknown = unused
                .filter(|address| matches!(self.leases.get(address), Some((_, Lessee::Pod(_)))));
            group
                .members
                .extend(u32::try_from(policies.endpoints.len()));
            policies.endpoints.push(Endpoint {
                name: String::new(),
                addresses: unknown.collect(),
            });
        }
        policies
    }

    /// Builds the rules for the local pods.
    fn enforce(&self, policies: &Policies) -> Compiler {
        let local = self.pods().filter(|(_, pod)| pod.local_uid.is_some());
        let members = local.zip(0..).map(|((name, _), number)| {
            let own = policies
                .endpoints
                .iter()
                .zip(0..)
                .filter(|(endpoint, _)| endpoint.name == *name);
            let member = Member {
                addresses: [[10, 33, 0, number].into()].into(),
                other_ports: Vec::new(),
                endpoints: own.map(|(_, index)| index).collect(),
            };
            Fact::Local(format!("wv{number}"), member)
        });
        Compiler::new(
            &BridgeName::default(),
            &Networks::default(),
            policies,
            &Vec::from_iter(members),
            &Marks::new(1),
        )
    }
}

/// The incremental state of a router.
#[derive(Default)]
struct Router {
    index: PodIndex,
    policies: Policies,
    compiler: Compiler,
    /// How many set elements have changed without a rebuild.
    moves: usize,
}

impl Router {
    fn handle(&mut self, update: &PolicyUpdate, world: &World) {
        if let Some(SentPolicies::Readable(policies)) = &update.policies {
            self.policies = Policies::clone(policies);
            self.index.set_endpoints(policies, &update.nodes);
        }
        match update.since {
            Some(_) => self.index.update(&update.pods),
            None => self.index.replace(&update.pods.updated),
        };
        for peer in PEERS {
            self.index.set_leases(peer, world.leases_of(peer));
        }
        if update.policies.is_some() {
            self.index.fill(&mut self.policies, &update.nodes);
            self.compiler = world.enforce(&self.policies);
        }
        let moved: BTreeSet<IpAddr> = self.index.addresses.changes().collect();
        let facts = |policies: &Policies| {
            Vec::from_iter(
                moved
                    .iter()
                    .map(|one| Fact::Endpoints(*one, policies.at(*one))),
            )
        };
        let before = facts(&self.policies);
        self.index.addresses.apply_changes(&mut self.policies);
        let elements = self.compiler.update(&before, &facts(&self.policies));
        self.moves += elements.expect("an IPv4 address needs no new rule");
    }
}

/// Returns how many set elements have changed without a rebuild.
fn check(seed: u64) -> usize {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut world = World::default();
    let mut updates = Updates::new(seed);
    let mut router = Router::default();
    for batch in 0..BATCHES {
        let changes = if batch == 0 {
            100
        } else {
            rng.random_range(1..3)
        };
        (0..changes).for_each(|_| world.change(&mut rng, &mut updates));
        let World {
            pods,
            namespaces,
            nodes,
            policies,
            ..
        } = &world;
        let cluster = Cluster {
            pods,
            namespaces,
            nodes,
            policies: policies.iter().collect(),
        };
        let update = updates.poll(&cluster, BTreeSet::new());
        assert!(
            !policies.is_empty() || update.pods.count() == 0,
            "pods are sent without a policy"
        );
        router.handle(&update, &world);
        let full = world.resolve_in_full();
        assert!(
            router
                .compiler
                .enforcement()
                .has_same_tables(world.enforce(&full).enforcement()),
            "WEFT_SEED={seed}, batch {batch}: {:?} is not {full:?}",
            router.policies
        );
    }
    router.moves
}

#[test]
fn updates_lead_to_the_rules_of_a_full_computation() {
    let moves: Vec<usize> = seeds().into_par_iter().step_by(16).map(check).collect();
    assert!(
        moves.iter().sum::<usize>() >= moves.len() / 2,
        "hardly any change was applied in place"
    );
}
