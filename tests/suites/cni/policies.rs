//! Kubernetes policies match the addresses that routers gossip. The test sends what `weft-kube`
//! would, and no pod ever has an address in its status.
//!
//! ```text
//!   server ── host1 ──┬── host2 ── client         the nodes of this cluster
//!                     └── host3 ── client         a node of another
//! ```

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use weft_api::{Client, PolicyUpdate, Request};
use weft_policy::{Kind, Node, Object, Objects, Pod, labels};
use weft_tests::cni::{Attachment, addresses, network, runtime};
use weft_tests::deadline::until_true;
use weft_tests::traffic::{reaches, wait_reaches};
use weft_tests::{Container, Fabric, Host, host, scenario};

const SOON: Duration = Duration::from_secs(30);
const FLAGS: [&str; 2] = ["--ipv6-prefix", "fd00:32::/96"];

/// Starts the pod `shop/NAME`, and returns it with its IPv4 and IPv6 address.
fn start(fabric: &Fabric, host: &Host, name: &str) -> Result<(Container, Vec<IpAddr>)> {
    let id = format!("{name}-{}", host.name());
    let container = fabric.container(&id)?;
    let attachment = Attachment::new(&id, container.netns());
    let attachment = attachment
        .arg("K8S_POD_NAMESPACE", "shop")
        .arg("K8S_POD_NAME", name);
    let added = runtime(fabric, host)?.add(&network(host, "1.0.0")?, &attachment)?;
    let given = addresses(&added.result)?
        .into_iter()
        .map(|(address, _)| address)
        .collect();
    Ok((container, given))
}

/// Gives the first host one policy.
fn enforce(hosts: &[Host], kind: Kind, spec: Value) -> Result<()> {
    let namespace = if kind == Kind::NetworkPolicy {
        "shop"
    } else {
        ""
    }
    .to_owned();
    let mut objects = Objects {
        namespaces: [("shop".to_owned(), labels([("team", "shop")]))].into(),
        policies: vec![Object {
            kind,
            namespace,
            name: "test".to_owned(),
            spec,
        }],
        ..Objects::default()
    };
    let mut nodes = Vec::new();
    for (host, pod) in hosts.iter().zip(["server", "client"]) {
        let name = format!("node {}", host.name());
        let addresses = [host.address().into()].into();
        objects.nodes.push(Pod {
            name: name.clone(),
            addresses,
            ..Pod::default()
        });
        objects.pods.push(Pod {
            namespace: "shop".to_owned(),
            name: pod.to_owned(),
            ..Pod::default()
        });
        nodes.push(Node {
            name,
            peer: host.peer_name()?,
            pods: [format!("shop/{pod}")].into(),
        });
    }
    let request = Request::UpdatePolicies(Box::new(PolicyUpdate {
        policies: Some(objects.resolve().into()),
        nodes,
        ..PolicyUpdate::default()
    }));
    Client::new(hosts[0].socket()).call(&request)?;
    Ok(())
}

fn admit(hosts: &[Host], peer: &Value) -> Result<()> {
    enforce(
        hosts,
        Kind::NetworkPolicy,
        json!({"podSelector": {}, "ingress": [{"from": [peer]}]}),
    )
}

#[test]
fn a_pod_is_known_by_gossip_but_only_on_the_node_that_it_is_scheduled_on() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(3)?;
        host::mesh(&mut hosts, &FLAGS)?;
        let (_server, server) = start(fabric, &hosts[0], "server")?;
        let (foreign, _) = start(fabric, &hosts[2], "client")?;
        wait_reaches(foreign.netns(), server[0], SOON)?;

        admit(&hosts, &json!({"podSelector": {}}))?;
        let (client, _) = start(fabric, &hosts[1], "client")?;
        ensure!(server.iter().any(IpAddr::is_ipv6));
        for address in &server {
            wait_reaches(client.netns(), *address, SOON)?;
            ensure!(
                !reaches(foreign.netns(), *address)?,
                "a pod of the same name on another host is allowed"
            );
        }

        hosts[0].terminate()?;
        hosts[0].launch(&FLAGS)?;
        hosts[0].wait_ready()?;
        until_true(
            "the restarted router knows the client without weft-kube",
            SOON,
            || {
                Ok(hosts[0]
                    .weft(&["policy", "test", "shop/client", "shop/server", "80"])?
                    .code
                    == 0)
            },
        )?;

        let test = |to: &str, port| {
            anyhow::Ok(
                hosts[0]
                    .weft(&["policy", "test", "shop/client", to, port])?
                    .code,
            )
        };
        ensure!(
            test("192.0.2.1", "80")? == 2,
            "any address may be a service until the service CIDR is known"
        );
        let ranges = vec!["10.96.0.0/16".parse()?];
        Client::new(hosts[0].socket()).call(&Request::SetServiceRanges { ranges })?;
        let node = hosts[2].address().to_string();
        ensure!(
            [
                test("192.0.2.1", "80")?,
                test("10.96.0.10", "80")?,
                test(&node, "30080")?
            ] == [0, 2, 2]
        );

        let ingress = json!([{"action": "Deny", "from": [{"namespaces": {}}]}]);
        let spec = json!({
            "tier": "Admin",
            "priority": 1,
            "subject": {"namespaces": {}},
            "ingress": ingress,
        });
        enforce(&hosts, Kind::ClusterNetworkPolicy, spec)?;
        wait_reaches(hosts[2].netns(), server[0], SOON)?;
        for pod in [&client, &foreign] {
            ensure!(
                !reaches(pod.netns(), server[0])?,
                "{} passes a rule that denies all pods",
                pod.name()
            );
        }
        Ok(())
    })
}

#[test]
fn a_block_that_matches_a_node_admits_its_bridge_address_but_not_its_pods() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(3)?;
        host::mesh(&mut hosts, &FLAGS)?;
        let (_server, server) = start(fabric, &hosts[0], "server")?;
        hosts[2].expect(&["expose"])?;
        wait_reaches(hosts[2].netns(), server[0], SOON)?;

        // The second node gets its bridge address after the policy.
        admit(&hosts, &json!({"ipBlock": {"cidr": "10.99.0.0/24"}}))?;
        let (client, _) = start(fabric, &hosts[1], "client")?;
        wait_reaches(hosts[1].netns(), server[0], SOON)?;
        ensure!(
            !reaches(client.netns(), server[0])?,
            "a pod passes as its node"
        );
        ensure!(
            !reaches(hosts[2].netns(), server[0])?,
            "a host passes that is no node"
        );

        let except = [format!("{}/32", hosts[1].address())];
        admit(
            &hosts,
            &json!({"ipBlock": {"cidr": "0.0.0.0/0", "except": except}}),
        )?;
        wait_reaches(client.netns(), server[0], SOON)?;
        ensure!(
            !reaches(hosts[1].netns(), server[0])?,
            "a node evades its exception"
        );
        Ok(())
    })
}
