//! Network policies between real containers on two hosts.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::json;
use weft_api::Client;
use weft_policy::{Kind, Object, Objects, Pod, Policies, labels};
use weft_tests::policies::probe::Reached;
use weft_tests::policies::{Kube, PORTS, Prober, Situation, allowed, cluster, kube};
use weft_tests::timing::median;
use weft_tests::traffic::reaches;
use weft_tests::{Container, Fabric, Host, deadline, ensure_in_time, host, scenario};

/// Nine containers on two hosts, which act as the pods of the generated situations.
struct Cluster {
    hosts: Vec<Host>,
    kubes: [Kube; 2],
    probers: Vec<Prober>,
    _containers: Vec<Container>,
}

impl Cluster {
    fn new(fabric: &Fabric) -> Result<Self> {
        let mut hosts = fabric.hosts(2)?;
        host::mesh(&mut hosts, &[])?;
        let mut containers = Vec::new();
        for at in 0..9 {
            let mut container = fabric.container(&format!("c{at}"))?;
            hosts[usize::from(at >= 5)].attach(&mut container)?;
            containers.push(container);
        }
        let probers = containers.iter().map(Prober::new).collect::<Result<_>>()?;
        Ok(Self {
            hosts,
            kubes: Default::default(),
            probers,
            _containers: containers,
        })
    }

    fn addresses(&self) -> Vec<IpAddr> {
        self.probers
            .iter()
            .map(|prober| prober.address().into())
            .collect()
    }

    /// Sends the policies to both routers, as weft-kube does.
    fn enforce(&mut self, objects: &Objects) -> Result<()> {
        let mut routers = self.kubes.iter_mut().zip(&self.hosts);
        routers.try_for_each(|(kube, host)| kube.send(host, objects))
    }

    /// Probes which servers each client reaches, and waits for the expected connections.
    fn probe(&self, expected: &[Reached]) -> Result<Vec<Reached>> {
        let targets: Vec<Ipv4Addr> = self.probers.iter().map(Prober::address).collect();
        std::thread::scope(|scope| {
            let probes: Vec<_> = self
                .probers
                .iter()
                .zip(expected)
                .map(|(prober, expected)| {
                    let others: Vec<Ipv4Addr> = targets
                        .iter()
                        .copied()
                        .filter(|one| *one != prober.address())
                        .collect();
                    scope.spawn(move || prober.probe(&others, expected))
                })
                .collect();
            probes
                .into_iter()
                .map(|probe| probe.join().expect("a probe does not panic"))
                .collect()
        })
    }
}

/// What the reference allows, by client.
fn expected(objects: &Objects) -> Vec<Reached> {
    let address = |pod: &Pod| match pod.addresses.first() {
        Some(IpAddr::V4(address)) => *address,
        other => panic!("{other:?} is no IPv4 address"),
    };
    let of = |client: &Pod| {
        let others = objects
            .pods
            .iter()
            .filter(|server| server.full_name() != client.full_name());
        let ports = others.flat_map(|server| {
            PORTS
                .iter()
                .enumerate()
                .map(move |(at, port)| (server, at, *port))
        });
        let allowed = ports
            .filter(|(server, _, port)| allowed(objects, &objects.policies, client, server, *port));
        allowed
            .map(|(server, at, _)| (address(server), at))
            .collect()
    };
    objects.pods.iter().map(of).collect()
}

/// The differences between what was seen and what should be, in words.
fn differences(objects: &Objects, seen: &[Reached], expected: &[Reached]) -> Vec<String> {
    let names: BTreeMap<IpAddr, String> = objects
        .pods
        .iter()
        .flat_map(|pod| {
            pod.addresses
                .iter()
                .map(|address| (*address, pod.full_name()))
        })
        .collect();
    let mut lines = Vec::new();
    for ((client, seen), expected) in objects.pods.iter().zip(seen).zip(expected) {
        for (server, at) in seen.symmetric_difference(expected) {
            let word = if seen.contains(&(*server, *at)) {
                "reaches"
            } else {
                "does not reach"
            };
            lines.push(format!(
                "{} {word} {} at {:?}",
                client.full_name(),
                names[&IpAddr::V4(*server)],
                PORTS[*at]
            ));
        }
    }
    lines
}

/// `make e2e-policies` runs more situations, and new ones.
#[test]
fn real_connections_are_what_the_policies_say_in_every_situation() -> Result<()> {
    scenario(|fabric| {
        let mut cluster_of = Cluster::new(fabric)?;
        let addresses = cluster_of.addresses();
        for seed in weft_tests::seeds(0..50) {
            let situation = Situation::new(seed, &addresses);
            let objects = Objects {
                policies: situation.policies,
                ..cluster(&addresses)
            };
            let expected = expected(&objects);
            cluster_of.enforce(&objects)?;
            let seen = cluster_of.probe(&expected)?;
            let wrong = differences(&objects, &seen, &expected);
            ensure!(
                wrong.is_empty(),
                "WEFT_SEED={seed}: {wrong:#?}\n{:#?}",
                objects.policies
            );
        }
        cluster_of.enforce(&Objects::default())?;
        let left = cluster_of.hosts[0].netns().filters()?;
        ensure!(
            !left.contains("jump forward"),
            "without policies there must be no rules of them:\n{left}"
        );
        Ok(())
    })
}

/// One policy selects a thousand of five thousand containers, and a thousand more select five each.
/// (`fastpath/src/policy/tests.rs` checks that one more container costs only a few set elements.)
fn thousands_of_containers(fabric: &Fabric) -> Result<()> {
    // On an idle machine it takes a tenth of this.
    const LIMIT: Duration = Duration::from_secs(1);
    let mut hosts = fabric.hosts(1)?;
    host::mesh(&mut hosts, &[])?;
    let (mut here, mut other) = (fabric.container("here")?, fabric.container("other")?);
    hosts[0].attach(&mut here)?;
    hosts[0].attach(&mut other)?;
    ensure!(reaches(here.netns(), other.address())?);
    let pod = |at: u32| {
        let address = if at == 0 {
            here.address()
        } else {
            Ipv4Addr::from_bits(0x0a2f_0000 + at)
        };
        let kind = if at < 1000 { "few" } else { "many" };
        Pod {
            namespace: format!("n{}", at / 5),
            name: format!("p{at}"),
            labels: labels([("kind", kind)]),
            addresses: [address.into()].into(),
            ..Pod::default()
        }
    };
    let object = |kind, namespace: String, spec| Object {
        kind,
        namespace,
        name: "some".to_owned(),
        spec,
    };
    let few =
        json!({"pods": {"namespaceSelector": {}, "podSelector": {"matchLabels": {"kind": "few"}}}});
    let among = json!([
        {"action": "Accept", "to": [few]},
        {"action": "Deny", "to": [{"networks": ["0.0.0.0/0"]}]},
    ]);
    let all = json!({"tier": "Admin", "priority": 1, "subject": few, "egress": among});
    let own = json!({"podSelector": {}, "ingress": [{"from": [{"podSelector": {}}]}]});
    let namespaces = || (0..1000).map(|at| format!("n{at}"));
    let policies = namespaces().map(|name| object(Kind::NetworkPolicy, name, own.clone()));
    let objects = Objects {
        pods: (0..5000).map(pod).collect(),
        namespaces: namespaces()
            .map(|name| (name, labels([("a", "b")])))
            .collect(),
        policies: policies
            .chain([object(Kind::ClusterNetworkPolicy, String::new(), all)])
            .collect(),
        ..Objects::default()
    };
    let client = Client::new(hosts[0].socket());
    let is_local = |pod: &Pod| pod.addresses.contains(&here.address().into());
    let update = Kube::default().update(&objects, is_local);
    let mut times = Vec::new();
    for _ in 0..5 {
        client.call(&kube::replace(Policies::default()))?;
        let begin = deadline::now();
        client.call(&update)?;
        times.push(begin.elapsed());
    }
    ensure!(
        !reaches(here.netns(), other.address())?,
        "the policies are not in force"
    );
    ensure_in_time!(median(&times) < LIMIT, "in force after {times:?}");
    Ok(())
}

#[test]
fn policies_for_thousands_of_containers_are_in_force_at_once() -> Result<()> {
    scenario(thousands_of_containers)
}
