//! Random histories of containers on this host and on another. After each step, the rules that have
//! followed them must equal those that are computed from nothing.

use std::collections::BTreeSet;

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};
use weft_api::{DockerAttach, PolicyUpdate, Registration};
use weft_fastpath::{BridgePort, Fdb, MacAddr, SecondaryInterface};
use weft_gossip::schema::{Message as _, Schema as _};
use weft_gossip::{codec, schema};
use weft_policy::{Kind, Object, Objects, Pod, labels};
use weft_schema::record as wire;

use super::policies::{apply, named, remove};
use super::serving::{VIP, backends_as_owner, published};
use super::vips::{Peer, exchange};
use super::*;
use crate::config::Ports;
use crate::reconcile::Remotes;
use crate::vip::election::{Candidate, CandidateState};

const STEPS: usize = 300;
const NAMES: [&str; 3] = ["web", "db", "cache"];
const LOCAL: u8 = 8;

/// A router with one peer.
struct History {
    bench: Bench,
    peers: [Peer; 1],
    random: StdRng,
    others: SecondaryInterfaces,
}

impl History {
    fn new(seed: u64) -> Self {
        let has_vip = seed.is_multiple_of(2);
        let mut bench = Bench::with(if has_vip {
            published()
        } else {
            State::default()
        });
        bench.attached("first");
        if has_vip {
            backends_as_owner(&mut bench);
        }
        let local = bench.node.desired_host();
        bench.sent = Some(DesiredKernel {
            me: bench.node.local.settings.me,
            ports: Ports::default(),
            listen: None,
            trusted_subnets: Vec::new(),
            vni: Some(1),
            remotes: Remotes::new(BTreeMap::new(), local.links.mac),
            local,
            inherited: Fdb::default(),
            native: None,
        });
        let mut peers = [Peer::new(2, &bench)];
        if seed.is_multiple_of(4) {
            forward_clients(&mut peers[0]);
        }
        peers[0].connect(&mut bench);
        let mut history = Self {
            bench,
            peers,
            random: StdRng::seed_from_u64(seed),
            others: SecondaryInterfaces::default(),
        };
        history.settle();
        history
    }

    fn settle(&mut self) {
        let bench = &mut self.bench;
        bench.now += Duration::from_secs(1);
        bench.node.handle_timeout(bench.now);
        exchange(bench, &mut self.peers);
    }

    fn name(&mut self) -> &'static str {
        NAMES.choose(&mut self.random).unwrap()
    }

    fn registration(&mut self) -> Registration {
        let mut networks = ["back", "back", "front", "weft"].map(str::to_owned);
        networks.shuffle(&mut self.random);
        let all = BTreeSet::from_iter(&networks[..self.random.random_range(1..=2)]);
        Registration {
            network: Some(networks[0].clone()),
            is_private: networks[0] != "weft",
            networks: all.into_iter().cloned().collect(),
            container: self.random.random_bool(0.2).then(|| "both".to_owned()),
            ..Registration::default()
        }
    }

    fn policy(&mut self, namespace: &str) -> Object {
        let [own, other] = [(); 2].map(|()| json!({"matchLabels": {"name": self.name()}}));
        let pods = json!([{"podSelector": other}]);
        let many = Vec::from_iter((1..12).map(|port| json!({"ports": [{"port": port}]})));
        let block = |cidr| json!([{"to": [{"ipBlock": {"cidr": cidr}}]}]);
        let specs: [Value; 6] = [
            json!({"podSelector": own, "ingress": [{"from": pods}]}),
            json!({"podSelector": own, "egress": [{"to": pods}]}),
            json!({"podSelector": {}, "ingress": [{"from": pods}]}),
            json!({"podSelector": {}, "ingress": many}),
            json!({"podSelector": own, "egress": block("0.0.0.0/0")}),
            json!({"podSelector": own, "egress": block("10.32.0.0/24")}),
        ];
        Object {
            kind: Kind::NetworkPolicy,
            namespace: namespace.to_owned(),
            name: self.name().to_owned(),
            spec: specs.choose(&mut self.random).unwrap().clone(),
        }
    }

    fn attach(&mut self, request: Request) {
        let call = self.bench.call(request);
        self.settle();
        let attached = KernelReport::Attached(call, Ok(()));
        self.bench.node.handle_kernel(attached, self.bench.now);
    }

    /// Starts, describes or stops a local container.
    fn change_local(&mut self) {
        let id = format!("c{}", self.random.random_range(0..LOCAL));
        let request = match self.random.random_range(0..10) {
            0 | 1 => return self.attach(Request::DockerAttach(DockerAttach::new(&id, &id))),
            2 => return self.attach(Request::CniAdd(Box::new(named("shop", &id)))),
            3 => Request::Detach {
                id: Some(id),
                netns: String::new(),
                netns_inode: None,
            },
            4 | 5 => Request::Register {
                id,
                registration: self.registration(),
            },
            6 | 7 => return self.change_gateway_port(id),
            _ => Request::SetNames {
                id,
                names: vec![self.name().to_owned()],
                labels: [].into(),
                image_labels: [].into(),
            },
        };
        self.bench.call(request);
    }

    /// Several links may have one port, and two ports may claim one address.
    fn change_gateway_port(&mut self, id: String) {
        let key = LinkKey {
            id,
            ifname: "eth0".to_owned(),
        };
        let host_veth = key.host_veth(&self.bench.node.local.settings).unwrap();
        let number: u8 = self.random.random_range(2..9);
        let address = Ipv4Addr::new(172, 18, 0, number.min(7));
        let ipv6 = (number < 4).then(|| IpAddr::from([0xfd01, 0, 0, 0, 0, 0, 0, number.into()]));
        let port = BridgePort {
            bridge: "docker_gwbridge".into(),
            host_veth: format!("veth{number}"),
            addresses: ipv6.into_iter().chain([address.into()]).collect(),
            pinned_mac: Some(MacAddr::from_ip(address)),
        };
        if self.others.containers.remove(&host_veth).is_none() {
            let interfaces = vec![SecondaryInterface::Bridged(port)];
            self.others.containers.insert(host_veth, interfaces);
        }
        self.bench.node.handle_other_interfaces(&self.others);
    }

    /// Starts or stops a remote container, whose addresses may duplicate local or remote ones.
    fn change_remote(&mut self) {
        let usual = Ipv4Addr::new(10, 32, 2, self.random.random_range(1..5));
        let local = &self.bench.sent.as_ref().unwrap().local.rules;
        let mut taken = Vec::from_iter(local.local_addresses.iter().copied());
        taken.push(Ipv4Addr::new(10, 32, 2, 1));
        let address = if self.random.random_bool(0.15) {
            *taken.choose(&mut self.random).unwrap()
        } else {
            usual
        };
        let mut addresses = BTreeSet::from([IpAddr::from(address)]);
        if self.random.random_bool(0.2) {
            addresses.insert(usual.into());
            addresses.insert((*taken.choose(&mut self.random).unwrap()).into());
        }
        if self.random.random_bool(0.1) {
            let last = usual.octets()[3].into();
            addresses.insert([0xfd00, 0, 0, 0, 0, 0, 0, last].into());
        }
        let endpoint = wire::Endpoint {
            addresses: addresses.iter().map(IpAddr::to_wire).collect(),
            attached: true,
            ..Default::default()
        };
        let container = wire::Container {
            names: vec![self.name().to_owned()],
            ..Default::default()
        };
        let own = self.registration();
        let registration = wire::Registration {
            network: own.network,
            is_private: own.is_private,
            networks: own.networks,
            ..Default::default()
        };
        let registration = self.random.random_bool(0.8).then_some(registration);
        let registration = registration.unwrap_or_default();
        let runs = self.random.random_bool(0.7);
        let host = &mut self.peers[0].host;
        for (kind, value) in [
            (weft_schema::Kind::Endpoint, endpoint.encode_to_vec()),
            (weft_schema::Kind::Container, container.encode_to_vec()),
            (
                weft_schema::Kind::Registration,
                registration.encode_to_vec(),
            ),
        ] {
            let id = codec::encode(&MacAddr::from_ip(usual));
            host.set(kind as u16, id, runs.then_some(value));
        }
        host.publish();
    }

    fn change_applied_policies(&mut self) {
        let policy = self.policy("");
        let request = if self.random.random_bool(0.8) {
            apply(&[policy])
        } else {
            remove(&policy.name)
        };
        self.bench.call(request);
    }

    /// The status of a pod may have an address that a local container gets.
    fn change_kubernetes_policies(&mut self) {
        let pods = (0..LOCAL).map(|number| Pod {
            namespace: "shop".to_owned(),
            name: format!("c{number}"),
            labels: labels([("name", NAMES[usize::from(number % 3)])]),
            addresses: [[10, 32, 0, self.random.random_range(1..60)].into()].into(),
            ..Pod::default()
        });
        let objects = Objects {
            pods: pods.collect(),
            policies: vec![self.policy("shop"), self.policy("shop")],
            ..Objects::default()
        };
        let update = PolicyUpdate {
            policies: Some(objects.resolve().into()),
            ..PolicyUpdate::default()
        };
        self.bench.call(Request::UpdatePolicies(Box::new(update)));
    }

    /// Runs the history. Returns how many local and remote changes altered only set elements.
    fn run(&mut self, has_kubernetes: bool, seed: u64) -> [usize; 2] {
        let mut in_place = [0; 2];
        for step in 0..STEPS {
            let before = self.bench.node.local.policies.enforcement();
            let choice = self.random.random_range(0..40);
            match choice {
                0 => self.change_applied_policies(),
                1 if has_kubernetes => self.change_kubernetes_policies(),
                1..10 => self.change_remote(),
                _ => self.change_local(),
            }
            self.settle();

            let node = &mut self.bench.node;
            let divergence = node.find_divergence(self.bench.sent.as_ref().unwrap());
            assert_eq!(divergence, None, "seed {seed}, step {step}");
            let after = node.local.policies.enforcement();
            let is_in_place = after.has_skeleton_of(&before) && !after.has_same_tables(&before);
            in_place[usize::from(choice < 10)] += usize::from(is_in_place);

            // `find_divergence` does not cover the policies of Kubernetes.
            if has_kubernetes && step % 5 == 0 {
                node.local.policies.forget_rules();
                self.settle();
                let compiled = self.bench.node.local.policies.enforcement();
                assert_eq!(after, compiled, "seed {seed}, step {step}");
            }
        }
        in_place
    }
}

/// Makes a peer a candidate for the VIP, so that the local backends have a policy exemption.
fn forward_clients(peer: &mut Peer) {
    let candidate = Candidate {
        mac: MacAddr::from_peer(peer.host.record().name.as_u64()),
        state: CandidateState::Silent,
        has_container: false,
        lacks_rules: false,
        snat_address: Some([10, 32, 1, 2].into()),
    };
    peer.host.set(
        weft_schema::Kind::Candidate as u16,
        codec::encode(&IpAddr::from(VIP)),
        Some(schema::encode(&candidate)),
    );
    peer.host.publish();
}

fn check(has_kubernetes: bool) {
    let mut in_place = [0; 2];
    for seed in 0..12 {
        let [local, remote] = History::new(seed).run(has_kubernetes, seed);
        in_place[0] += local;
        in_place[1] += remote;
    }
    assert!(
        in_place.iter().all(|count| *count > 100),
        "few local or remote changes were followed in place: {in_place:?}"
    );
}

#[test]
fn the_rules_of_a_plain_host_follow_local_and_remote_containers() {
    check(false);
}

#[test]
fn the_rules_of_a_kubernetes_node_follow_local_and_remote_containers() {
    check(true);
}

#[test]
fn a_further_replica_is_one_container_in_the_update_and_no_new_rule() {
    let mut bench = Bench::new();
    bench.call(apply(&[policies::deny_all()]));
    bench.attached("first");
    let before = bench.node.local.policies.enforcement();

    bench.attach("second");
    let mut updates = bench.quiet().into_iter().filter_map(|output| {
        let Output::KernelUpdate(update) = output else {
            return None;
        };
        Some(update)
    });
    let update = updates.next().unwrap();
    let ids = Vec::from_iter(update.containers.keys().map(|port| &port.id));
    assert_eq!(ids, ["second"]);
    let host = update.host.unwrap();
    assert!(host.containers.is_empty() && host.enforcement.has_skeleton_of(&before));
    assert_eq!(host.enforcement.count(), 2);
}
