//! A large policy set. Only two of its containers really exist.

use std::net::{IpAddr, Ipv4Addr};

use anyhow::{Context, Result};
use serde_json::json;
use weft_policy::{Kind, Object, Objects, Pod, labels};
use weft_tests::policies::Kube;

use crate::stage::Stage;

/// The number of containers that each policy selects and allows to reach each other.
const EACH: usize = 5;

/// The first address of the fictitious containers, far from those that the routers allocate first.
const FAR: Ipv4Addr = Ipv4Addr::new(10, 47, 0, 0);

/// Installs `count` policies on both routers. The first allows the stage's containers to reach each
/// other.
pub(crate) fn enforce(stage: &Stage, count: usize) -> Result<()> {
    let namespace = |at: usize| format!("n{at}");
    let pod = |at: usize| {
        let address = match stage.containers.get(at) {
            Some(container) => container.address(),
            None => Ipv4Addr::from_bits(FAR.to_bits() + u32::try_from(at).unwrap_or_default()),
        };
        let addresses = [IpAddr::V4(address)].into();
        Pod {
            namespace: namespace(at / EACH),
            name: format!("p{at}"),
            addresses,
            ..Pod::default()
        }
    };
    let policy = |at: usize| {
        let same = json!([{"podSelector": {}}]);
        let spec =
            json!({"podSelector": {}, "ingress": [{"from": same}], "egress": [{"to": same}]});
        Object {
            kind: Kind::NetworkPolicy,
            namespace: namespace(at),
            name: "among-us".to_owned(),
            spec,
        }
    };
    let objects = Objects {
        pods: (0..count * EACH).map(pod).collect(),
        namespaces: (0..count)
            .map(|at| (namespace(at), labels([("name", namespace(at))])))
            .collect(),
        policies: (0..count).map(policy).collect(),
        ..Objects::default()
    };
    for host in &stage.hosts {
        Kube::default()
            .send(host, &objects)
            .with_context(|| format!("policies on {}", host.name()))?;
    }
    Ok(())
}
