//! Pods with an IPv4 and an IPv6 address.
//!
//! ```text
//!   pod ── bridge "weft" ── host1 fd99::1 ── underlay ── fd99::9, which has no route to pods
//! ```

use std::net::{IpAddr, Ipv6Addr};
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use serde_json::Value;
use weft_tests::cni::{Attachment, Runtime, addresses, conforms, network, runtime};
use weft_tests::problems::{Code, follow_remedy};
use weft_tests::traffic::{reaches, wait_reaches};
use weft_tests::{Fabric, Host, scenario};

const ALL: [&str; 7] = [
    "0.1.0", "0.2.0", "0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0",
];
const SOON: Duration = Duration::from_secs(10);

fn serving(fabric: &Fabric) -> Result<(Host, Runtime)> {
    let mut host = fabric.host("host1")?;
    host.launch(&[
        "--ipv6-prefix",
        "fd00:32::/96",
        "--routed-subnets",
        "fd99::9/128",
    ])?;
    host.wait_ready()?;
    let runtime = runtime(fabric, &host)?;
    Ok((host, runtime))
}

/// The IPv6 address in a result, which must follow from the IPv4 address in it.
fn six(result: &Value) -> Result<Ipv6Addr> {
    let given = addresses(result)?;
    let [(IpAddr::V4(four), 12), (IpAddr::V6(six), 108)] = given[..] else {
        bail!("{given:?}")
    };
    ensure!(
        six.to_bits() == (0xfd00_0032 << 96) + u128::from(four.to_bits()),
        "{four} and {six}"
    );
    Ok(six)
}

#[test]
fn a_result_has_an_address_a_gateway_and_a_default_route_of_each_family_in_every_version()
-> Result<()> {
    scenario(|fabric| {
        let (host, runtime) = serving(fabric)?;
        for version in ALL {
            let container = fabric.container("c1")?;
            let (list, attachment) = (
                network(&host, version)?,
                Attachment::new("c1", container.netns()),
            );
            let result = runtime.add(&list, &attachment)?.result;
            conforms(version, &result)?;
            let address = six(&result)?;
            let found = container.netns().ip("-6 -o addr show dev eth0")?;
            ensure!(
                found.contains(&format!("{address}/108")),
                "{version}: {found}"
            );
            let (ip, routes) = match result.get("ip6") {
                Some(old) => (old, &old["routes"]),
                None => (&result["ips"][1], &result["routes"]),
            };
            let gateway = ip["gateway"].as_str().unwrap_or_default();
            let default = serde_json::json!({"dst": "::/0", "gw": gateway});
            ensure!(
                routes.as_array().is_some_and(|all| all.contains(&default)),
                "{version}: {result}"
            );
            let found = container.netns().ip("-6 route show default")?;
            ensure!(
                found.contains(&format!("via {gateway} ")),
                "{version}: {found}"
            );
            if version >= "0.4.0" {
                runtime.check(&list, &attachment)?;
                container.netns().ip("-6 route del default")?;
                ensure!(
                    runtime.check(&list, &attachment).is_err(),
                    "{version}: the route is gone"
                );
                container
                    .netns()
                    .ip(&format!("addr del {address}/108 dev eth0"))?;
                ensure!(
                    runtime.check(&list, &attachment).is_err(),
                    "{version}: the address is gone"
                );
            }
            runtime.del(&list, &attachment)?;
        }
        Ok(())
    })
}

#[test]
fn a_pod_reaches_external_hosts_masqueraded_once_its_host_forwards() -> Result<()> {
    scenario(|fabric| {
        let (host, runtime) = serving(fabric)?;
        let outside = fabric.host("outside")?;
        let world: Ipv6Addr = "fd99::8".parse()?;
        host.netns().ip("addr add fd99::1/64 dev eth0 nodad")?;
        outside.netns().ip("addr add fd99::8/64 dev eth0 nodad")?;
        let container = fabric.container("c1")?;
        let added = runtime.add(
            &network(&host, "1.0.0")?,
            &Attachment::new("c1", container.netns()),
        )?;
        let pod = six(&added.result)?;
        wait_reaches(host.netns(), pod, SOON)?;

        ensure!(
            !reaches(container.netns(), world)?,
            "the host was made a router"
        );
        follow_remedy(&host, Code::Sysctl)?;
        wait_reaches(container.netns(), world, SOON)?;

        // A host in a routed subnet reaches the pod, even if the pod's host must first resolve it
        // by NDP.
        outside.netns().ip("addr add fd99::9/64 dev eth0 nodad")?;
        outside
            .netns()
            .ip("route add fd00:32::/96 via fd99::1 src fd99::9")?;
        host.netns().flush_neighbours()?;
        wait_reaches(outside.netns(), pod, SOON)?;

        // Docker configures the host like this.
        let mut iptables = Command::new("ip6tables");
        host.netns()
            .execute(iptables.args(["-P", "FORWARD", "DROP"]), "", SOON)?
            .success("ip6tables")?;
        wait_reaches(container.netns(), world, SOON)?;
        wait_reaches(outside.netns(), pod, SOON)?;
        outside
            .netns()
            .ip("route replace fd00:32::/96 via fd99::1 src fd99::8")?;
        ensure!(
            !reaches(outside.netns(), pod)?,
            "any client reaches a pod through a chain that drops"
        );
        Ok(())
    })
}
