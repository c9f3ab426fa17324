//! Real routers under random faults (`tests/support/chaos.rs`), and under an operator's random
//! tasks (`operator.rs`).
//!
//! | variable | what it does |
//! |---|---|
//! | `WEFT_SEED=7` | begins with this seed |
//! | `WEFT_SECONDS=60` | lets the faults of a seed last this long |
//! | `WEFT_TASKS=12` | gives the operator this many tasks for each seed |
//! | `WEFT_MINUTES=60` | begins one seed after the other for this long |

mod operator;

use std::time::Duration;

use anyhow::{Result, ensure};
use weft_tests::chaos::{self, Check, Cluster, Interface, Setup};
use weft_tests::{Fabric, Founding, deadline, scenario};

/// A policy that no client has applied.
const POLICY: &str = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: \
                      red}, spec: {podSelector: {matchExpressions: [{key: stray, operator: \
                      DoesNotExist}]}, ingress: [{}]}}";

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// Runs one seed after the other, and prints the summary of each.
fn for_each_seed(run: impl Fn(&Fabric, u64) -> Result<String>) -> Result<()> {
    let end = deadline::now() + Duration::from_secs(60 * number("WEFT_MINUTES").unwrap_or(0));
    for seed in number("WEFT_SEED").unwrap_or(1).. {
        scenario(|fabric| run(fabric, seed).map(|summary| println!("{summary}")))?;
        if deadline::now() >= end {
            break;
        }
    }
    Ok(())
}

#[test]
fn a_cluster_keeps_its_promises_under_random_faults() -> Result<()> {
    let length = Duration::from_secs(number("WEFT_SECONDS").unwrap_or(20));
    for_each_seed(|fabric, seed| chaos::run(fabric, seed, length))
}

#[test]
fn an_operator_does_no_harm_with_random_tasks() -> Result<()> {
    for_each_seed(|fabric, seed| operator::run(fabric, seed, number("WEFT_TASKS").unwrap_or(4)))
}

/// Shows that a check holds before a sabotage, and fails with these words after it.
fn detects<T>(
    cluster: &Cluster<'_>,
    check: Check,
    words: &str,
    sabotage: impl FnOnce() -> Result<T>,
) -> Result<()> {
    cluster.wait_for(check)?;
    sabotage()?;
    fails(cluster, check, words)
}

fn fails(cluster: &Cluster<'_>, check: Check, words: &str) -> Result<()> {
    let has_failed = || {
        let error = cluster.check(check).err().map(|error| format!("{error:#}"));
        ensure!(
            error.as_ref().is_some_and(|error| error.contains(words)),
            "the check says {error:?}"
        );
        Ok(true)
    };
    deadline::until_true(
        &format!("{check:?} fails with {words:?}"),
        Duration::from_secs(15),
        has_failed,
    )
    .map(drop)
}

#[test]
fn every_check_detects_its_sabotage() -> Result<()> {
    scenario(|fabric| {
        let setup = Setup {
            has_sites: false,
            is_encrypted: false,
            founding: Founding::OneHost,
        };
        let cluster = &Cluster::start(fabric, setup)?;
        let weft = |machine, words: &[&str]| cluster.on(machine, |host| host.expect(words));
        let ip = |words: &str| cluster.on(0, |host| host.netns().ip(words));
        detects(cluster, Check::Kernel, "wv0123456789a", || {
            ip("link add wv0123456789a type bridge")
        })?;
        ip("link del wv0123456789a")?;
        cluster.wait_for(Check::Kernel)?;
        let (named, _) = cluster.start_container(0, Interface::Cli, &[])?;
        let (pod, _) = cluster.start_container(1, Interface::Cni, &[])?;
        fails(cluster, Check::Kernel, "0a:58:0a:20")?;
        cluster.expose_all()?;

        let ignore_pings = || {
            Ok(std::fs::write(
                "/proc/sys/net/ipv4/icmp_echo_ignore_all",
                "1",
            )?)
        };
        detects(cluster, Check::Ping, "no answer", || pod.run(ignore_pings))?;
        detects(cluster, Check::Names, "wrong", || {
            weft(0, &["attach", "--name", "wrong", named.name()])
        })?;
        detects(cluster, Check::Leak, "no host can allocate", || {
            weft(2, &["ipam", "allocate", "--id", "lost"])
        })?;
        cluster.guard()?;
        detects(cluster, Check::Kept, "lacks the VIP", || {
            weft(1, &["egress", "--remove", "nobody"])
        })?;
        let file = fabric.home().join("stray.yaml");
        std::fs::write(&file, POLICY)?;
        let apply = ["policy", "apply", &file.to_string_lossy()];
        detects(cluster, Check::Policies, "stray", || weft(3, &apply))?;
        detects(cluster, Check::Alive, "is disconnected", || {
            pod.ip("addr flush dev eth0")
        })?;

        // A host is removed while it runs, and its heir gives out one of its addresses again.
        let (_, address) = cluster.start_container(4, Interface::Cli, &[])?;
        [Check::Unique, Check::Settled, Check::Ring]
            .into_iter()
            .try_for_each(|check| cluster.wait_for(check))?;
        detects(cluster, Check::Healthy, "host4", || {
            cluster.on(4, |host| fabric.silence(host))
        })?;
        weft(0, &["peer", "remove", "--force", "host4"])?;
        fails(cluster, Check::Ring, "host4 has")?;
        cluster.start_container(0, Interface::Cli, &["--address", &format!("{address}/27")])?;
        fails(cluster, Check::Unique, "given out twice")?;
        fails(cluster, Check::Settled, "both connected")
    })
}
