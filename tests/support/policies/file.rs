//! A policy file as a user writes it, and the containers that it names.

use anyhow::Result;

use crate::{Container, Fabric, Host, host};

/// Only `front` may reach `web`, at port 80.
pub const WEB: &str = "apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: web}
spec:
  podSelector: {matchLabels: {name: web}}
  ingress:
    - from: [{podSelector: {matchLabels: {name: front}}}]
      ports: [{port: 80}]
";

/// Makes `policies` the only ones of their namespaces. An empty text removes all policies.
///
/// # Errors
/// When `weft policy apply` fails.
pub fn apply(fabric: &Fabric, host: &Host, policies: &str) -> Result<String> {
    if policies.is_empty() {
        return host.expect(&["policy", "remove", "--all"]);
    }
    let file = fabric.home().join(format!("{}.yaml", host.name()));
    std::fs::write(&file, policies)?;
    host.expect(&["policy", "apply", "--prune", &file.display().to_string()])
}

/// Two hosts: `web` on one, `front` and `other` on the other.
///
/// # Errors
/// When the mesh does not form, or a container cannot be attached.
pub fn two_hosts(fabric: &Fabric) -> Result<(Vec<Host>, [Container; 3])> {
    let mut hosts = fabric.hosts(2)?;
    host::mesh(&mut hosts, &[])?;
    let attached = |(at, name): (usize, &str)| -> Result<Container> {
        let mut container = fabric.container(name)?;
        hosts[at].attach_with(&mut container, &["--name", name])?;
        Ok(container)
    };
    let containers = [
        attached((0, "web"))?,
        attached((1, "front"))?,
        attached((1, "other"))?,
    ];
    Ok((hosts, containers))
}
