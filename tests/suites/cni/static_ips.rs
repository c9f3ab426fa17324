//! A pod with a static IP fails over from a dead host. The test sends what `weft-kube` would.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Result, ensure};
use weft_api::{Client, FixedAddress, PodAddresses, Request};
use weft_tests::cni::{Attachment, addresses, network, runtime};
use weft_tests::deadline::until_true;
use weft_tests::{Container, Fabric, Host, host, scenario};

/// Starts the pod `shop/db` with one call of ADD, and returns its address.
fn start(fabric: &Fabric, host: &Host, pod: &Container, strict: bool) -> Result<IpAddr> {
    let name = "shop/db".to_owned();
    Client::new(host.socket()).call(&Request::SetPodAddresses(PodAddresses {
        fixed: [(name.clone(), FixedAddress { name, strict })].into(),
        ..PodAddresses::default()
    }))?;
    let attachment = Attachment::new(host.name(), pod.netns())
        .arg("K8S_POD_NAMESPACE", "shop")
        .arg("K8S_POD_NAME", "db");
    let added = runtime(fabric, host)?.add(&network(host, "1.0.0")?, &attachment)?;
    Ok(addresses(&added.result)?[0].0)
}

#[test]
fn only_a_pod_that_insists_waits_for_the_address_of_a_dead_host() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        host::mesh(&mut hosts, &[])?;
        let _others = host::attach_each(fabric, &hosts)?;
        let (old, new) = (fabric.container("old")?, fabric.container("new")?);
        let address = start(fabric, &hosts[1], &old, false)?;
        let limit = Duration::from_secs(30);
        until_true("the reservation is known", limit, || {
            Ok(hosts[0].status()?["ipam"]["reserved"] == 1)
        })?;
        hosts[1].kill()?;

        ensure!(start(fabric, &hosts[0], &new, true).is_err());
        ensure!(start(fabric, &hosts[0], &new, false)? != address);
        Ok(())
    })
}
