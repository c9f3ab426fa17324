//! Large policies, and state files that cannot be written or read: the router keeps running and
//! reports the problem.

use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use weft_api::Client;
use weft_policy::{Kind, Object, Objects, Pod, labels};
use weft_tests::disk::Disk;
use weft_tests::policies::file::{WEB, apply};
use weft_tests::policies::kube;
use weft_tests::problems::{Code, in_status, wait_problem};
use weft_tests::traffic::{Echo, reaches, udp_round_trip, wait_reaches};
use weft_tests::{Container, Fabric, Host, deadline, scenario};

const LIMIT: Duration = Duration::from_secs(10);

/// Launches a router, and attaches the containers `web`, `front` and `other`.
pub(super) fn launch(fabric: &Fabric, host: &mut Host) -> Result<[Container; 3]> {
    host.launch(&[])?;
    host.wait_ready()?;
    let mut containers = [
        fabric.container("web")?,
        fabric.container("front")?,
        fabric.container("other")?,
    ];
    for (container, name) in containers.iter_mut().zip(["web", "front", "other"]) {
        host.attach_with(container, &["--name", name])?;
    }
    Ok(containers)
}

fn file(ingress: &[Value]) -> String {
    let spec = json!({"podSelector": {"matchLabels": {"name": "web"}}, "ingress": ingress});
    json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"name": "big"},
        "spec": spec,
    })
    .to_string()
}

fn udp(port: u32) -> Value {
    json!({"port": port, "protocol": "UDP"})
}

#[test]
fn many_peers_and_ports_are_one_rule_and_too_many_rules_allow_nothing() -> Result<()> {
    scenario(|fabric| {
        let mut host = fabric.host("host1")?;
        let [web, front, other] = launch(fabric, &mut host)?;
        let _echo = Echo::start(web.netns())?;
        let asks = |from: &Container| udp_round_trip(from.netns(), web.address(), b"hello");
        let names = (0..300)
            .map(|at| format!("n{at}"))
            .chain(["front".to_owned()]);
        let from: Vec<Value> = names
            .map(|name| json!({"podSelector": {"matchLabels": {"name": name}}}))
            .collect();
        // The server listens at port 7007.
        for (first, allowed) in [(7000, false), (7001, true)] {
            let ports: Vec<Value> = (0..300)
                .map(|at| udp(first + 2 * at))
                .chain([udp(65_535)])
                .collect();
            apply(
                fabric,
                &host,
                &file(&[json!({"from": from, "ports": ports})]),
            )?;
            ensure!(asks(&front)? == allowed && !asks(&other)?);
            ensure!(
                super::policy_gaps::shell(&host, "nft list table inet weft_latch-weft")?
                    .matches("comment \"big\"")
                    .count()
                    == 2,
                "one rule for each direction"
            );
            ensure!(
                !host.expect(&["doctor", "--plan"])?.contains("rules for"),
                "the table is read as it was written"
            );
        }
        let rules: Vec<Value> = (7000..8000)
            .map(|port| json!({"ports": [udp(port)]}))
            .collect();
        let said = apply(fabric, &host, &file(&rules))?;
        ensure!(said.contains("policy big allows nothing"), "{said}");
        ensure!(wait_problem(&host, Code::PolicyInvalid)?.severity == weft_api::Severity::Error);
        ensure!(
            !asks(&front)?
                && host
                    .weft(&["policy", "test", "front", "web", "7007/udp"])?
                    .code
                    == 1
        );
        apply(fabric, &host, &file(&rules[..700]))?;
        wait_problem(&host, Code::PolicyNearLimit)?;
        ensure!(asks(&front)?, "with fewer rules, the policy works again");
        Ok(())
    })
}

#[test]
fn thousands_of_policies_in_one_namespace_cost_only_that_namespace() -> Result<()> {
    scenario(|fabric| {
        let mut host = fabric.host("host1")?;
        let [web, front, other] = launch(fabric, &mut host)?;
        let pod = |namespace: &str, address: Ipv4Addr| Pod {
            namespace: namespace.to_owned(),
            name: address.to_string(),
            addresses: [address.into()].into(),
            ..Pod::default()
        };
        let policy = |namespace: &str, at: u32, rule: Value| Object {
            kind: Kind::NetworkPolicy,
            namespace: namespace.to_owned(),
            name: format!("p{at}"),
            spec: json!({"ingress": [rule]}),
        };
        let mut pods = vec![
            pod("modest", web.address()),
            pod("modest", front.address()),
            pod("greedy", other.address()),
        ];
        pods.extend((0..1000).map(|at| pod("greedy", Ipv4Addr::from_bits(0x0a2f_0000 + at))));
        let shapes: [fn(u32) -> Value; 3] = [
            |at| json!({"ports": [udp(at), udp(at + 2)]}),
            |at| {
                json!({
                    "from": [
                        {
                            "podSelector": {
                                "matchExpressions": [
                                    {"key": format!("k{at}"), "operator": "DoesNotExist"},
                                ],
                            },
                        },
                    ],
                })
            },
            |at| {
                let except: Vec<String> = (0..50)
                    .map(|hole| format!("fd00:{at}:{}::/48", 2 * hole))
                    .collect();
                json!({"from": [{"ipBlock": {"cidr": "::/0", "except": except}}]})
            },
        ];
        for shape in shapes {
            let modest = policy("modest", 0, json!({"from": [{"podSelector": {}}]}));
            let objects = Objects {
                pods: pods.clone(),
                namespaces: ["modest", "greedy"]
                    .map(|name| (name.to_owned(), labels([("name", name)])))
                    .into(),
                policies: (1..5000)
                    .map(|at| policy("greedy", at, shape(at)))
                    .chain([modest])
                    .collect(),
                ..Objects::default()
            };
            let (policies, before) = (objects.resolve(), host.running()?.cpu_time()?);
            // The request costs about a second of CPU time, so a starved router misses its timeout.
            // Like weft-kube, send it again.
            let request = kube::replace(policies);
            deadline::until("the policies are enforced", LIMIT, || {
                Ok(Some(Client::new(host.socket()).call(&request)?))
            })?;
            let (time, bytes) = (
                host.running()?.cpu_time()? - before,
                host.running()?.resident_bytes()?,
            );
            println!("{time:?} of CPU time, {} MiB", bytes >> 20);
            ensure!(bytes < 128 << 20, "{bytes} bytes");
            wait_reaches(front.netns(), web.address(), LIMIT)?;
            ensure!(!reaches(other.netns(), web.address())?);
        }
        let said = format!("{:?}", in_status(&host)?);
        ensure!(
            said.contains("policy greedy/") && !said.contains("policy modest/"),
            "{said}"
        );
        Ok(())
    })
}

#[test]
fn a_policy_that_was_confirmed_after_a_full_disk_outlives_its_router() -> Result<()> {
    scenario(|fabric| {
        let mut host = fabric.host("host1")?;
        let disk = Disk::mount(&host.state_dir(), 256)?;
        let [web, _front, other] = launch(fabric, &mut host)?;
        for (policies, open) in [(WEB, false), ("", true)] {
            disk.fill()?;
            ensure!(apply(fabric, &host, policies).is_err());
            disk.free()?;
            deadline::until("it is confirmed", LIMIT, || {
                apply(fabric, &host, policies).map(Some)
            })?;
            host.kill()?;
            host.launch(&[])?;
            host.wait_ready()?;
            ensure!(reaches(other.netns(), web.address())? == open);
        }
        host.kill()
    })
}
