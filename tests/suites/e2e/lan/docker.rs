//! The lines of the README on three hosts with Docker: one command each, then a Compose project
//! behind a VIP with a policy.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use weft_tests::docker::InstalledDocker;
use weft_tests::{Machine, deadline, scenario};

use super::SOON;
use super::visits::{Greeter, PORT};
use crate::guide::copy_archive;
use crate::guide::page::{self, shell};

const COMPOSE_FILE: &str = include_str!("../../../../examples/docker/compose.yaml");

#[test]
fn the_compose_project_of_the_readme_is_behind_one_vip_and_has_egress() -> Result<()> {
    let quick_start = page::section("README.md", "### Linux hosts")?;
    let mut steps = page::section("README.md", "### Compose")?;
    steps.extend(page::section(
        "docs/virtual-ips.md",
        "## Example: a Compose service behind a VIP",
    )?);
    scenario(|fabric| {
        // Declared first, so that the machines end before their cgroups are removed.
        let mut dockers = Vec::new();
        let hosts = Machine::several(fabric, 3)?;
        let laptop = Machine::numbered(fabric, fabric.host("laptop")?, 100)?;
        shell(&laptop, "echo max-time = 2 > .curlrc")?;
        for host in &hosts {
            dockers.push(InstalledDocker::start(fabric, host)?);
            copy_archive(host, "weft weft-docker")?;
            host.run("cat > /root/compose.yaml", COMPOSE_FILE)?
                .success("copying compose.yaml")?;
        }
        shell(
            &hosts[0],
            "docker network create -o com.docker.network.bridge.name=docker_gwbridge \
             docker_gwbridge",
        )?;
        for step in &quick_start {
            step.follow(&hosts)?;
        }
        shell(&hosts[2], "ssh host1 weft token | weft-*/weft join -")?;
        for step in &steps {
            let is_outside = step.host.as_deref() == Some("laptop");
            step.follow(if is_outside {
                std::slice::from_ref(&laptop)
            } else {
                &hosts
            })?;
        }
        let mut pages = BTreeSet::new();
        deadline::until_true("all three containers answer", 3 * SOON, || {
            pages.insert(shell(&laptop, "curl --fail 192.0.2.50")?);
            Ok(pages.len() == 3)
        })?;

        // A client from another network is denied, whichever backend it is forwarded to.
        shell(&laptop, "ip addr add 198.51.100.7/32 dev eth0")?;
        for host in &hosts {
            shell(host, "ip route add default via 192.0.2.100")?;
        }
        let fetch_from_afar =
            || laptop.run("curl --interface 198.51.100.7 --max-time 1 192.0.2.50", "");
        deadline::until_true("the client is named", 3 * SOON, || {
            fetch_from_afar()?;
            let drops = shell(&hosts[2], "weft policy drops")?;
            Ok(drops
                .lines()
                .any(|line| line.contains("198.51.100.7") && line.contains("web.shop")))
        })?;
        for _ in 0..3 {
            let fetched = fetch_from_afar()?;
            ensure!(
                fetched.code != 0,
                "the far client has read {}",
                fetched.stdout
            );
        }

        let _greeter = Greeter::start(laptop.host().netns(), "outside")?;
        shell(&hosts[0], "weft egress web.shop 192.0.2.51")?;
        for host in &hosts {
            let call = format!("docker exec shop_web_1 nc -w 1 192.0.2.100 {PORT}");
            let appears = || Ok(host.run(&call, "")?.stdout == "outside 192.0.2.51");
            deadline::until_true("the container appears as the address", 3 * SOON, appears)?;
        }

        // The network of `weft join` works, and `weft uninstall` removes it although a container
        // uses it.
        shell(
            &hosts[2],
            "docker run --detach --network weft busybox sleep 1000",
        )?;
        shell(&hosts[2], "weft uninstall --yes")?;
        let left = shell(
            &hosts[2],
            "docker network ls; ip link; ls /run/docker/plugins /usr/local/bin",
        )?;
        ensure!(
            !left.contains("weft") && !left.contains("docker_gwbridge"),
            "{left}"
        );

        // The gateway bridge stays where something else uses it, and where it is older than Weft.
        shell(
            &hosts[1],
            "docker run --detach --network docker_gwbridge busybox sleep 1000",
        )?;
        for host in &hosts[..2] {
            shell(
                host,
                "weft uninstall --force && ip link show docker_gwbridge",
            )?;
        }
        Ok(())
    })
}
