//! Checks on thousands of generated situations that Weft's policy model and its nftables rules
//! agree with the reference implementation. `WEFT_SEED=7` runs one situation, and
//! `WEFT_SEEDS=100000` that many.

mod updates;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::Range;

use rayon::prelude::*;
use weft_fastpath::{BridgeName, Compiler, Fact, Marks, Member};
use weft_nftables::{Table, state};
use weft_policy::{Connection, Kind, Object, Objects, Protocol};

use weft_tests::policies::firewall::{Packet, passes};
use weft_tests::policies::{PORTS, Situation, allowed, cluster};

const CLIENT_PORT: u16 = 40_000;

fn addresses(ipv4: bool) -> Vec<IpAddr> {
    let address = |at: u8| match ipv4 {
        true => Ipv4Addr::new(10, 32, 0, at).into(),
        false => Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, at.into()).into(),
    };
    (1..=9).map(address).collect()
}

fn seeds() -> Vec<u64> {
    weft_tests::seeds(0..2000).collect()
}

/// The policy tables of two hosts. The first five pods are on one host, and the rest on the other.
fn hosts(objects: &Objects, version: u64) -> [Option<Table>; 2] {
    let policies = objects.resolve();
    assert!(
        policies.is_sound() && policies.problems.is_empty(),
        "{:?}",
        policies.problems
    );
    [0..5, 5..9].map(|here| table(&policies, members(objects, here), [], version))
}

/// The table of the first host when it forwards clients of published addresses to the pods of the
/// other.
fn ingress(objects: &Objects) -> Option<Table> {
    let backends = members(objects, 5..9).into_values();
    table(&objects.resolve(), members(objects, 0..5), backends, 1)
}

/// The policy table of a host with these local containers and remote backends.
fn table(
    policies: &weft_policy::Policies,
    here: BTreeMap<String, Member>,
    backends: impl IntoIterator<Item = Member>,
    version: u64,
) -> Option<Table> {
    let local = here.into_iter().map(|(port, one)| Fact::Local(port, one));
    let facts = Vec::from_iter(local.chain(backends.into_iter().map(Fact::Backend)));
    let (bridge, networks) = (BridgeName::default(), weft_policy::Networks::default());
    let compiler = Compiler::new(&bridge, &networks, policies, &facts, &Marks::new(version));
    compiler.enforcement().packets_to_write()
}

/// The pods at these positions, by their host veths.
fn members(objects: &Objects, positions: Range<u32>) -> BTreeMap<String, Member> {
    let member = |at: u32| {
        let addresses = objects.pods[at as usize].addresses.clone();
        (
            format!("wv{at}"),
            Member {
                addresses,
                other_ports: Vec::new(),
                endpoints: vec![at],
            },
        )
    };
    positions.map(member).collect()
}

/// The first packet of a connection.
fn first(client: IpAddr, server: IpAddr, port: Option<(Protocol, u16)>) -> Packet {
    let (protocol, port) = port.map_or((1, 0), |(protocol, port)| (protocol.number(), port));
    let client_port = if port == 0 { 0 } else { CLIENT_PORT };
    Packet {
        source: client,
        destination: server,
        protocol,
        ports: [client_port, port],
        state: state::NEW,
        answers: false,
        labels: [0; 16],
        mark: [0; 4],
        flags: 2,
    }
}

/// A reply to this packet, on the same connection.
fn answer(to: Packet) -> Packet {
    let Packet {
        source,
        destination,
        ports: [client, server],
        ..
    } = to;
    Packet {
        source: destination,
        destination: source,
        ports: [server, client],
        state: state::ESTABLISHED,
        answers: true,
        ..to
    }
}

/// Whether a host lets a packet pass.
fn lets(host: &Option<Table>, packet: &mut Packet) -> bool {
    host.as_ref().is_none_or(|packets| passes(packets, packet))
}

/// Whether both hosts let a packet to the server pass, and one back to the client.
fn both_ways(hosts: &[Option<Table>; 2], to: Packet) -> [bool; 2] {
    [to, answer(to)].map(|packet| hosts.iter().all(|host| lets(host, &mut packet.clone())))
}

fn check(seed: u64, ipv4: bool) {
    let addresses = addresses(ipv4);
    let mut situation = Situation::new(seed, &addresses);
    // With many policies, containers share their chains.
    for more in (1..12).filter(|_| seed.is_multiple_of(10)) {
        let policies = Situation::new(seed + more, &addresses)
            .policies
            .into_iter()
            .filter(|one| one.kind == Kind::NetworkPolicy);
        situation.policies.extend(policies.map(|one| Object {
            name: format!("{}-{more}", one.name),
            ..one
        }));
    }
    let objects = Objects {
        policies: situation.policies.clone(),
        ..cluster(&addresses)
    };
    let (policies, hosts) = (objects.resolve(), hosts(&objects, seed));
    let ingress = ingress(&objects);
    for (position, client) in objects.pods.iter().enumerate() {
        for server in &objects.pods {
            for port in PORTS {
                let expected = allowed(&objects, &situation.policies, client, server, port);
                let [from, to] =
                    [client, server].map(|pod| *pod.addresses.first().expect("each has one"));
                let verdict = Connection {
                    client: from,
                    server: to,
                    port,
                }
                .evaluate(&policies);
                let what = || {
                    let (client, server) = (client.full_name(), server.full_name());
                    format!(
                        "WEFT_SEED={seed}: {client} to {server}, {port:?}: {:#?}",
                        situation.policies
                    )
                };
                assert_eq!(verdict.is_ok(), expected, "{verdict:?}: {}", what());
                assert_eq!(
                    both_ways(&hosts, first(from, to, port)),
                    [expected; 2],
                    "the kernel: {}",
                    what()
                );
                if position < 5 {
                    assert_eq!(
                        lets(&ingress, &mut first(from, to, port)),
                        expected,
                        "one host alone: {}",
                        what()
                    );
                }
            }
        }
    }
}

#[test]
fn the_model_and_the_rules_of_the_kernel_agree_with_the_reference() {
    seeds()
        .into_par_iter()
        .for_each(|seed| check(seed, seed % 8 != 0));
}

#[test]
fn a_connection_that_was_allowed_is_evaluated_again_after_every_change() {
    let addresses = addresses(true);
    let situation = |seed| {
        let policies = Situation::new(seed, &addresses).policies;
        let objects = Objects {
            policies,
            ..cluster(&addresses)
        };
        let hosts = hosts(&objects, seed);
        (objects, hosts)
    };
    let mut marked = 0;
    for seed in 0..200 {
        let ((_, before), (objects, after)) = (situation(seed), situation(seed + 1));
        for (client, server) in objects
            .pods
            .iter()
            .flat_map(|one| objects.pods.iter().map(move |two| (one, two)))
        {
            let expected = allowed(&objects, &objects.policies, client, server, PORTS[0]);
            let [from, to] =
                [client, server].map(|pod| *pod.addresses.first().expect("each has one"));
            let goes_on = before.iter().zip(&after).all(|(before, after)| {
                let mut packet = first(from, to, PORTS[0]);
                lets(before, &mut packet);
                marked += usize::from(packet.mark != [0; 4]);
                lets(after, &mut answer(packet))
            });
            assert_eq!(
                goes_on,
                expected,
                "{} to {}, {seed}",
                client.full_name(),
                server.full_name()
            );
        }
    }
    assert!(marked > 1000, "{marked}");
}

#[test]
fn some_situations_forbid_something_and_none_forbids_all() {
    let addresses = addresses(true);
    let mut counts = [0, 0];
    for seed in 0..200 {
        let situation = Situation::new(seed, &addresses);
        let objects = cluster(&addresses);
        for client in &objects.pods {
            let server = &objects.pods[0];
            counts[usize::from(allowed(
                &objects,
                &situation.policies,
                client,
                server,
                PORTS[0],
            ))] += 1;
        }
    }
    assert!(counts.iter().all(|count| *count > 300), "{counts:?}");
}

#[test]
fn a_connection_picked_up_mid_stream_continues_only_if_it_is_certainly_allowed() {
    let addresses = addresses(true);
    let [isolated, other] = [addresses[0], addresses[1]];
    for (types, ports, expected) in [
        (&["Ingress"][..], [80, 40_000], true),
        (&["Ingress"], [80, 20_000], true),
        (&["Ingress", "Egress"], [80, 40_000], false),
        (&["Ingress"], [81, 40_000], false),
        (&["Ingress"], [81, 80], false),
        (&["Ingress"], [50_051, 20_000], false),
        (&["Ingress"], [50_000, 40_000], false),
        (&["Egress"], [80, 40_000], false),
    ] {
        let spec = serde_json::json!({
            "podSelector": {"matchLabels": {"pod": "a"}},
            "policyTypes": types,
            "ingress": [{"ports": [{"port": 80}]}],
        });
        let policy = Object {
            kind: Kind::NetworkPolicy,
            namespace: "x".to_owned(),
            name: "web".to_owned(),
            spec,
        };
        let [host, _] = hosts(
            &Objects {
                policies: vec![policy],
                ..cluster(&addresses)
            },
            1,
        );
        let sent = Packet {
            ports,
            flags: 16,
            ..first(isolated, other, PORTS[0])
        };
        // It does not matter whose packet the kernel sees first.
        for mut seen in [
            sent,
            Packet {
                state: state::NEW,
                answers: false,
                ..answer(sent)
            },
        ] {
            assert_eq!(lets(&host, &mut seen), expected, "{types:?} {seen:?}");
            assert_eq!(
                lets(
                    &host,
                    &mut Packet {
                        mark: [0; 4],
                        ..answer(seen)
                    }
                ),
                expected,
                "{types:?} {seen:?}"
            );
        }
    }
}

#[test]
fn link_local_addresses_do_not_bypass_a_rule_that_denies() {
    let link_local = |at: u16| IpAddr::from([0xfe80, 0, 0, 0, 0, 0, 0, at]);
    for (tier, direction, other_end) in [
        ("Admin", "ingress", "from"),
        ("Admin", "egress", "to"),
        ("Baseline", "ingress", "from"),
    ] {
        for (ipv4, action) in [(true, "Deny"), (false, "Deny"), (true, "Accept")] {
            let all = serde_json::json!({"namespaces": {}});
            let spec = serde_json::json!({
                "tier": tier,
                "priority": 1,
                "subject": all,
                direction: [{"action": action, other_end: [all]}],
            });
            let policy = Object {
                kind: Kind::ClusterNetworkPolicy,
                namespace: String::new(),
                name: "all".to_owned(),
                spec,
            };
            let objects = Objects {
                policies: vec![policy],
                ..cluster(&addresses(ipv4))
            };
            let mut here = members(&objects, 0..2);
            for (at, member) in (1..).zip(here.values_mut()) {
                member.addresses.insert(link_local(at));
            }
            let host = table(&objects.resolve(), here, [], 1);
            let passes = lets(&host, &mut first(link_local(1), link_local(2), PORTS[0]));
            assert_eq!(passes, action == "Accept", "{tier} {direction} {action}");
        }
    }
}
