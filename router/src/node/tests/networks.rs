//! Tests of Docker's private networks: when a container may start, and what `status` reports.

use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use weft_api::{DockerAttach, Registration};
use weft_fastpath::{BridgePort, MacAddr, SecondaryInterface, SecondaryInterfaces};
use weft_gossip::schema::{Message as _, Schema as _};
use weft_gossip::{ClusterEntry, codec};
use weft_schema::{Kind, record as wire};

use super::vips::{Peer, exchange};
use super::*;
use crate::vip::entries::Egress;

fn register(id: &str, is_private: bool) -> Request {
    let registration = Registration {
        network: Some("back".into()),
        is_private,
        ..Registration::default()
    };
    let id = id.to_owned();
    Request::Register { id, registration }
}

fn set_name(id: &str, name: &str) -> Request {
    Request::SetNames {
        id: id.into(),
        names: vec![name.into()],
        labels: [].into(),
        image_labels: [].into(),
    }
}

fn attach_endpoint(bench: &mut Bench, id: &str) {
    let call = bench.call(Request::DockerAttach(DockerAttach::new(id, id)));
    bench.quiet();
    let attached = KernelReport::Attached(call, Ok(()));
    bench.node.handle_kernel(attached, bench.now);
    bench.quiet();
}

fn is_open(bench: &Bench) -> bool {
    let enforcement = bench.node.desired_host().enforcement;
    enforcement
        .permits()
        .is_none_or(|permits| !permits.ports.is_empty())
}

/// Returns a router with a shared container and one on the private network `back`, and its peer.
fn beside_peer() -> (Bench, [Peer; 1]) {
    let mut bench = Bench::new();
    bench.attached("shared");
    bench.attached("web");
    bench.call(register("web", true));
    bench.quiet();
    let mut peers = [Peer::new(2, &bench)];
    peers[0].connect(&mut bench);
    exchange(&mut bench, &mut peers);
    (bench, peers)
}

/// Starts or changes a container of the peer, or stops it if it has no registration.
fn set_remote(
    bench: &mut Bench,
    peers: &mut [Peer; 1],
    number: u8,
    registration: Option<wire::Registration>,
) {
    let address = Ipv4Addr::new(10, 32, 2, number);
    let endpoint = wire::Endpoint {
        addresses: vec![address.to_wire()],
        attached: true,
        ..Default::default()
    };
    let container = wire::Container {
        names: vec!["db".into()],
        ..Default::default()
    };
    let runs = registration.is_some();
    let host = &mut peers[0].host;
    for (kind, value) in [
        (Kind::Endpoint, runs.then(|| endpoint.encode_to_vec())),
        (Kind::Container, runs.then(|| container.encode_to_vec())),
        (
            Kind::Registration,
            registration.map(|one| one.encode_to_vec()),
        ),
    ] {
        let id = codec::encode(&MacAddr::from_ip(address));
        host.set(kind as u16, id, value);
    }
    host.publish();
    bench.now += Duration::from_secs(1);
    bench.node.handle_timeout(bench.now);
    exchange(bench, peers);
    assert_eq!(bench.node.local.names.at(address.into()).is_some(), runs);
}

#[test]
fn a_container_starts_on_a_private_network_only_once_the_kernel_enforces_it() {
    let mut bench = Bench::new();
    attach_endpoint(&mut bench, "c1");
    bench.call(register("c1", true));
    assert!(!words(&bench.quiet()).contains(&"yes"));
    bench.applied(Some((Component::Policies, "br_netfilter is missing")));
    let outputs = bench.quiet();
    assert!(outputs.iter().any(|one| is_error_with(one, "br_netfilter")));

    bench.call(register("c1", true));
    bench.quiet();
    bench.applied(None);
    assert!(words(&bench.quiet()).contains(&"yes"));
    assert!(is_open(&bench), "Docker may not describe it for minutes");

    // Its aliases do not wait for the kernel.
    let registration = Registration {
        aliases: vec!["sql".into()],
        network: Some("back".into()),
        is_private: true,
        ..Registration::default()
    };
    let id = "c1".into();
    bench.call(Request::Register { id, registration });
    assert!(words(&bench.quiet()).contains(&"yes"));
}

#[test]
fn a_call_for_the_members_is_answered_when_one_joins_a_followed_network() {
    let (mut bench, mut peers) = beside_peer();
    let registration = Registration {
        network: Some("back".into()),
        networks: vec!["back".into(), "front".into()],
        is_private: true,
        ..Registration::default()
    };
    let id = "web".into();
    bench.call(Request::Register { id, registration });
    // Time passes here, while the peer receives all that is sent to it.
    set_remote(&mut bench, &mut peers, 1, None);
    let local = &mut bench.node.local;
    let known = Some(
        local
            .members
            .answer(&local.containers, &local.names)
            .version,
    );
    bench.call(Request::DockerMembers { known });

    for (number, network, is_answered) in [(1, "other", false), (2, "front", true)] {
        let registration = wire::Registration {
            network: Some(network.into()),
            is_private: true,
            ..Default::default()
        };
        set_remote(&mut bench, &mut peers, number, Some(registration));
        assert_eq!(bench.node.waiting.is_empty(), is_answered, "{network}");
    }
    let local = &mut bench.node.local;
    let members = local.members.answer(&local.containers, &local.names);
    assert_eq!(Vec::from_iter(members.networks.keys()), ["back", "front"]);
}

/// Adds an egress IP, which may select any container whose names are still unknown.
fn hold_unnamed_containers(bench: &mut Bench) {
    let egress = Egress([192, 0, 2, 51].into());
    let entry = ClusterEntry::new(&("job".to_owned(), false), Some(&egress));
    let mesh = &mut bench.node.peers.network.mesh;
    mesh.set_cluster_entry(entry, bench.now).unwrap();
    bench.quiet();
}

fn count_updates(outputs: &[Output]) -> usize {
    let is_update = |output: &&Output| matches!(output, Output::KernelUpdate(_));
    outputs.iter().filter(is_update).count()
}

#[test]
fn a_batch_is_one_update_and_a_failure_keeps_only_its_own_container_closed() {
    let mut bench = Bench::new();
    hold_unnamed_containers(&mut bench);
    let ids = ["c0", "c1", "c2"];
    for id in ids {
        attach_endpoint(&mut bench, id);
        bench.call(register(id, true));
    }
    bench.quiet();

    let mut sequences = Vec::from(ids.map(|id| vec![register(id, true), set_name(id, id)]));
    sequences[1][0] = register("gone", true);
    let call = bench.call(Request::Batch { sequences });
    let outputs = bench.quiet();
    assert_eq!(count_updates(&outputs), 1);
    let errors = outputs.iter().find_map(|output| {
        let Output::Reply(id, Ok(Response::Batch(errors))) = output else {
            return None;
        };
        (*id == call).then(|| Vec::from_iter(errors.iter().map(Option::is_some)))
    });
    assert_eq!(errors.unwrap(), [false, true, false]);
    let enforcement = bench.node.desired_host().enforcement;
    assert_eq!(enforcement.permits().unwrap().ports.len(), 2);

    let sequences = vec![vec![set_name("c1", "c1"), Request::Stop]];
    bench.call(Request::Batch { sequences });
    let outputs = bench.quiet();
    assert_eq!((words(&outputs), count_updates(&outputs)), (vec!["no"], 0));
}

#[test]
fn starts_that_arrive_together_share_one_update_which_no_stop_overtakes() {
    let mut bench = Bench::new();
    bench.attached("early");
    let starts = ["a", "b", "c"].map(|id| Request::Attach(attach(id)));
    let stops = ["a", "b"].map(|id| Request::Detach {
        id: Some(id.into()),
        netns: String::new(),
        netns_inode: None,
    });
    for (call, request) in (100..).zip(starts.into_iter().chain(stops)) {
        bench.node.handle_call(CallId(call), request, bench.now);
    }
    let outputs = bench.drain();
    assert_eq!(count_updates(&outputs), 2);
    let mut steps = words(&outputs);
    steps.retain(|word| *word != "persist");
    assert_eq!(steps, ["attach", "attach", "attach", "detach"]);
    let is_job = |one: &&Output| matches!(one, Output::KernelUpdate(_) | Output::Connect(..));
    assert!(matches!(
        outputs.iter().find(is_job),
        Some(Output::KernelUpdate(_))
    ));
}

#[test]
fn a_container_that_may_have_an_egress_ip_is_held_until_it_has_its_names() {
    let mut bench = Bench::new();
    hold_unnamed_containers(&mut bench);
    attach_endpoint(&mut bench, "c1");
    assert!(!is_open(&bench));
    bench.call(set_name("c1", "job"));
    assert!(is_open(&bench));
}

#[test]
fn a_container_with_two_networks_is_one_backend() {
    let mut bench = Bench::new();
    for id in ["back", "front"] {
        attach_endpoint(&mut bench, id);
        let registration = Registration {
            network: Some(id.into()),
            networks: vec!["front".into(), "back".into()],
            container: Some("one".into()),
            ..Registration::default()
        };
        bench.call(Request::Register {
            id: id.into(),
            registration,
        });
        bench.call(set_name(id, "web"));
    }
    bench.quiet();
    let local = &bench.node.local;
    let backends = local.containers.serving("web").map(|one| &one.key.id);
    assert_eq!(Vec::from_iter(backends), ["front"]);
    assert_eq!(local.names.called("web").count(), 1);
}

#[test]
fn a_container_with_two_networks_may_reply_from_both_addresses_through_dockers_gateway() {
    let mut bench = Bench::new();
    attach_endpoint(&mut bench, "back");
    attach_endpoint(&mut bench, "front");
    let port = BridgePort {
        bridge: "docker_gwbridge".into(),
        host_veth: "veth1".into(),
        addresses: [[172, 18, 0, 2].into()].into(),
        pinned_mac: Some(MacAddr::from_ip(Ipv4Addr::new(172, 18, 0, 2))),
    };
    let mut expected = port.addresses.clone();
    let mut others = SecondaryInterfaces::default();
    let local = &bench.node.local;
    for attachment in local.containers.iter() {
        expected.extend(local.containers.all_addresses(attachment));
        let host_veth = attachment.key.host_veth(&local.settings).unwrap();
        let interface = SecondaryInterface::Bridged(port.clone());
        others.containers.insert(host_veth, vec![interface]);
    }
    assert!(expected.len() >= 3);

    bench.node.handle_other_interfaces(&others);
    bench.quiet();
    let checks = bench.node.desired_host().rules.gateway_checks;
    assert_eq!(checks["veth1"].addresses, expected);
}

#[test]
fn a_cluster_has_rules_for_networks_only_while_one_is_private() {
    let mut bench = Bench::new();
    bench.attached("c1");
    for is_private in [false, true, false] {
        bench.call(register("c1", is_private));
        bench.quiet();
        let enforcement = bench.node.desired_host().enforcement;
        assert_eq!(enforcement.has_tables(), is_private);
        // Only these count towards the limits of policies.
        let resolved = bench.node.local.policies.resolved().policies();
        assert!(resolved.policies.is_empty() && resolved.groups.is_empty());
    }
}

#[test]
fn rules_that_follow_remote_containers_equal_those_computed_from_nothing() {
    let (mut bench, mut peers) = beside_peer();
    let mut random = StdRng::seed_from_u64(1);
    let mut changes = 0;
    for step in 0..200 {
        let mut networks = ["back", "front", "weft"].map(str::to_owned);
        networks.shuffle(&mut random);
        let registration = wire::Registration {
            network: Some(networks[0].clone()),
            is_private: networks[0] != "weft",
            networks: networks[..random.random_range(1..=3)].to_vec(),
            ..Default::default()
        };
        let before = bench.node.desired_host().enforcement;
        let registration = random.random_bool(0.7).then_some(registration);
        set_remote(
            &mut bench,
            &mut peers,
            random.random_range(1..4),
            registration,
        );

        let local = &bench.node.local;
        let bridge = &local.settings.kernel.bridge;
        let policies = &local.policies;
        let is_equal = policies.matches_full_computation(
            bridge,
            &bench.node.peers.network,
            &local.workloads(),
        );
        assert!(is_equal, "step {step}");
        changes += usize::from(!before.has_same_tables(&policies.enforcement()));
    }
    assert!(changes > 50, "the rules have changed only {changes} times");
}
