//! Tests FORWARD chains that drop, on both iptables backends, with and without our rules.
//!
//! ```text
//!  c1 10.32.0.1 -- weft 10.32.0.254 (host) u0 192.0.2.1/24 -- p0 192.0.2.2/24 (world)
//!  c2 10.32.0.2 --/                 br_netfilter on
//! ```

use std::time::Duration;

use weft_fastpath::firewall::host_rules::ForwardBackend;
use weft_fastpath::{BridgeName, Fastpath, HostRules};

use crate::filter::run;
use crate::masquerade::{World, asks, converge, policy};
use crate::world::{Namespace, fastpath};

const SOON: Duration = Duration::from_secs(20);
const NEVER: Duration = Duration::from_millis(200);
const BOTH: [&str; 2] = ["iptables-nft", "iptables-legacy"];

/// Returns rules with masquerade and FORWARD accepts, so that containers can reach external
/// networks.
fn desired_state() -> HostRules {
    HostRules {
        forward: true,
        ..policy()
    }
}

/// Returns a host whose bridged frames traverse FORWARD, as with Docker and Kubernetes.
fn world() -> World {
    let world = World::new();
    world.host.run(|| {
        crate::firewall::switch_forwarding_on();
        std::fs::write("/proc/sys/net/bridge/bridge-nf-call-iptables", "1")
            .expect("these tests need a kernel with br_netfilter");
    });
    converge(&world.host, &policy());
    world
}

/// Returns the rules of the chain as `iptables -S` lists them.
fn rules(host: &Namespace, program: &str) -> Vec<String> {
    let shown = host.run(|| run(program, "-S FORWARD"));
    shown.lines().map(|line| line.replace('"', "")).collect()
}

fn ours() -> Vec<String> {
    let end = "-m comment --comment weft/weft -j ACCEPT";
    vec![
        format!("-A FORWARD -i weft {end}"),
        format!("-A FORWARD -o weft -m conntrack --ctstate RELATED,ESTABLISHED,DNAT {end}"),
    ]
}

fn has_ours(host: &Namespace, program: &str) -> bool {
    let rules = rules(host, program);
    ours()
        .iter()
        .all(|rule| rules.iter().filter(|found| *found == rule).count() == 1)
}

/// Whether containers can exchange packets with each other, and with the external host.
fn works(world: &World, wait: Duration) -> (bool, bool) {
    let bridged = asks(&world.one, &world.two, "10.32.0.2", wait);
    let routed = asks(&world.one, &world.world, "192.0.2.2", wait);
    (
        bridged.is_some_and(|(_, answered)| answered),
        routed.is_some_and(|(_, answered)| answered),
    )
}

#[test]
fn containers_pass_a_dropping_chain_only_with_our_rules() {
    for program in BOTH {
        let world = world();
        assert_eq!(
            works(&world, SOON),
            (true, true),
            "{program}: nothing is in the way yet"
        );
        world.host.run(|| run(program, "-P FORWARD DROP"));
        assert_eq!(works(&world, NEVER), (false, false), "{program}");

        assert_eq!(
            converge(&world.host, &desired_state()).len(),
            2,
            "{program}"
        );
        assert_eq!(works(&world, SOON), (true, true), "{program}");
        assert!(
            has_ours(&world.host, program),
            "{:?}",
            rules(&world.host, program)
        );
        assert_eq!(
            converge(&world.host, &desired_state()),
            Vec::<String>::new(),
            "{program}: a restart finds it right"
        );

        // The rules do not let external hosts connect to a container.
        world
            .world
            .run(|| run("ip", "route add 10.32.0.0/12 via 192.0.2.1"));
        assert_eq!(
            asks(&world.world, &world.two, "10.32.0.2", NEVER),
            None,
            "{program}"
        );

        assert_eq!(
            converge(&world.host, &policy()).len(),
            2,
            "{program}: no longer wanted"
        );
        assert_eq!(rules(&world.host, program), ["-P FORWARD DROP"]);
        assert_eq!(works(&world, NEVER), (false, false), "{program}");
    }
}

#[test]
fn our_rules_precede_a_final_drop_and_foreign_rules_are_unchanged() {
    for program in BOTH {
        let world = world();
        world.host.run(|| {
            run(
                program,
                "-A FORWARD -s 198.51.100.7 -m comment --comment theirs -j ACCEPT",
            )
        });
        world.host.run(|| run(program, "-A FORWARD -j DROP"));
        let theirs = rules(&world.host, program);
        assert_eq!(theirs[0], "-P FORWARD ACCEPT", "{program}");
        converge(&world.host, &desired_state());
        assert_eq!(works(&world, SOON), (true, true), "{program}");

        // Rules that are deleted, duplicated or modified are restored.
        for command in [
            "-D FORWARD 2",
            "-D FORWARD 3",
            "-I FORWARD -i weft -m comment --comment weft/weft -j ACCEPT",
            "-I FORWARD -i weft -p udp -m comment --comment weft/weft -j DROP",
        ] {
            world.host.run(|| run(program, command));
            assert_eq!(
                converge(&world.host, &desired_state()).len(),
                1,
                "{program} {command}"
            );
            assert!(
                has_ours(&world.host, program),
                "{:?}",
                rules(&world.host, program)
            );
            assert_eq!(
                rules(&world.host, program).len(),
                theirs.len() + 2,
                "{program} {command}"
            );
            assert_eq!(works(&world, SOON), (true, true), "{program} {command}");
        }
        let done = world
            .host
            .block_on(|| async { fastpath().teardown().await });
        assert_eq!(done.errors, [], "{program}");
        let removed = done
            .removed
            .iter()
            .filter(|line| line.starts_with("rule in the FORWARD chain of"));
        assert_eq!(removed.count(), 2, "{:?}", done.removed);
        assert_eq!(rules(&world.host, program), theirs);
    }
}

#[test]
fn foreign_reject_rules_stay_effective_when_added_later() {
    for program in BOTH {
        let world = world();
        world.host.run(|| run(program, "-P FORWARD DROP"));
        converge(&world.host, &desired_state());
        assert_eq!(works(&world, SOON), (true, true), "{program}");
        // Like kube-proxy, which refuses connections to a service without endpoints.
        world
            .host
            .run(|| run(program, "-A FORWARD -d 192.0.2.2 -p udp -j REJECT"));
        assert_eq!(
            converge(&world.host, &desired_state()).len(),
            4,
            "{program}: both are moved"
        );
        assert_eq!(works(&world, NEVER), (true, false), "{program}");
        assert_eq!(
            converge(&world.host, &desired_state()),
            Vec::<String>::new(),
            "{program}"
        );
    }
}

#[test]
fn a_chain_that_drops_nothing_is_left_alone_and_none_is_made() {
    let world = world();
    assert_eq!(
        converge(&world.host, &desired_state()),
        Vec::<String>::new()
    );
    let tables = world.host.run(|| run("nft", "list tables"));
    assert_eq!(tables.trim(), "table inet weft_latch-weft");
    let in_use = || std::fs::read_to_string("/proc/thread-self/net/ip_tables_names").unwrap();
    assert_eq!(
        world.host.run(in_use),
        "",
        "looking does not bring the older tables to life"
    );

    for program in BOTH {
        world.host.run(|| run(program, "-P FORWARD ACCEPT"));
    }
    let state = world
        .host
        .block_on(|| async { fastpath().firewall.forward.chains().await })
        .unwrap();
    assert_eq!(
        Vec::from_iter(state.into_keys().filter(|one| one.chain() == "FORWARD")),
        [ForwardBackend::Nftables, ForwardBackend::Legacy]
    );
    assert_eq!(
        converge(&world.host, &desired_state()),
        Vec::<String>::new(),
        "open chains without rules"
    );
    world.host.run(|| run("iptables-nft", "-P FORWARD DROP"));
    assert_eq!(converge(&world.host, &desired_state()).len(), 2);
    world.host.run(|| run("iptables-nft", "-P FORWARD ACCEPT"));
    assert_eq!(
        converge(&world.host, &desired_state()).len(),
        2,
        "not needed any more"
    );
    assert_eq!(rules(&world.host, "iptables-nft"), ["-P FORWARD ACCEPT"]);
}

#[test]
fn the_chains_of_ipv6_get_the_same_rules_when_containers_have_such_addresses() {
    for program in ["ip6tables-nft", "ip6tables-legacy"] {
        let host = Namespace::new();
        host.run(|| run(program, "-P FORWARD DROP"));
        assert_eq!(
            converge(
                &host,
                &HostRules {
                    forward: true,
                    ..HostRules::default()
                }
            ),
            Vec::<String>::new()
        );
        let desired_state = HostRules {
            forward6: true,
            ..HostRules::default()
        };
        assert_eq!(converge(&host, &desired_state).len(), 2, "{program}");
        assert!(has_ours(&host, program), "{:?}", rules(&host, program));
        assert_eq!(
            converge(&host, &desired_state),
            Vec::<String>::new(),
            "{program}"
        );
        let done = host.block_on(|| async { fastpath().teardown().await });
        assert_eq!(
            (done.removed.len(), done.errors),
            (2, Vec::new()),
            "{program}"
        );
        assert_eq!(rules(&host, program), ["-P FORWARD DROP"]);
    }
}

#[test]
fn two_bridges_of_one_host_have_rules_of_their_own() {
    let world = world();
    world.host.run(|| run("iptables-nft", "-P FORWARD DROP"));
    converge(&world.host, &desired_state());
    let other: BridgeName = "other".parse().unwrap();
    let forward = HostRules {
        forward: true,
        ..HostRules::default()
    };
    world.host.block_on(|| async {
        let mut second = Fastpath::new(other).unwrap();
        assert_eq!(
            second
                .firewall
                .forward
                .converge(&forward)
                .await
                .changes
                .len(),
            2
        );
        assert_eq!(second.teardown().await.removed.len(), 2);
    });
    assert!(has_ours(&world.host, "iptables-nft"));
    assert_eq!(rules(&world.host, "iptables-nft").len(), 3);
}
