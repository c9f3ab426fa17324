//! ARP suppression: the local bridge answers ARP requests for known addresses, so they do not leave
//! the host.
//!
//! ```text
//!   10 containers ── weft ─┬─ weft-vx ──┐
//!                   host1  └─ weft-sl   ├── host2, host3: the same       captured at the tunnel
//!                                                                        ports
//! ```

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Result, ensure};
use weft_tests::host::{first_address, mesh, wait_all_on};
use weft_tests::sniff::Sniffer;
use weft_tests::traffic::{unanswered_addresses, wait_reaches};
use weft_tests::{Container, deadline, scenario};

const EACH: usize = 10;

/// Pings between all pairs of thirty containers on three hosts, while capturing ARP requests.
fn requests_stay_local(arguments: &[&str], datapath: &str) -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(3)?;
        mesh(&mut hosts, arguments)?;
        wait_all_on(&hosts, datapath)?;
        let mut containers: Vec<Container> = Vec::new();
        for host in &hosts {
            for _ in 0..EACH {
                let mut container = fabric.container(&format!("c{}", containers.len()))?;
                host.attach(&mut container)?;
                containers.push(container);
            }
        }
        // Once all hosts know the last container, they also know the earlier ones.
        if let [first, .., last] = &containers[..] {
            wait_reaches(first.netns(), last.address(), Duration::from_secs(5))?;
        }
        deadline::pause(Duration::from_millis(500));

        let ports = hosts
            .iter()
            .flat_map(|host| ["weft-vx", "weft-sl"].map(|port| (host, port)));
        let ports = ports.filter(|(_, port)| datapath == "fastpath" || *port != "weft-vx");
        let sniffers = ports
            .map(|(host, port)| Sniffer::start_at(host.netns(), port))
            .collect::<Result<Vec<_>>>()?;
        let addresses: Vec<Ipv4Addr> = containers.iter().map(Container::address).collect();
        let silent = std::thread::scope(|scope| {
            let ask = |from: &'_ Container| {
                unanswered_addresses(from.netns(), &addresses, Duration::from_secs(10))
            };
            let asking: Vec<_> = containers
                .iter()
                .map(|from| scope.spawn(move || ask(from)))
                .collect();
            let answers = asking
                .into_iter()
                .map(|one| one.join().unwrap_or_else(|e| std::panic::resume_unwind(e)));
            answers.collect::<Result<Vec<_>>>()
        })?;
        ensure!(
            silent.iter().all(|silent| silent.is_empty()),
            "some containers cannot reach each other: {silent:?}"
        );

        let (mut frames, mut left) = (0, BTreeMap::new());
        for sniffer in sniffers {
            let seen = sniffer.finish()?;
            frames += seen.frames;
            left.extend(
                seen.asked
                    .into_iter()
                    .filter(|(address, _)| addresses.contains(address)),
            );
        }
        // Every ping between two hosts leaves one of them and enters the other.
        ensure!(
            frames > (2 * EACH * EACH * 3) as u64,
            "the sniffers saw almost nothing: {frames} frames"
        );
        ensure!(left.is_empty(), "requests that left a host: {left:?}");
        Ok(())
    })
}

#[test]
fn no_arp_request_for_a_known_address_leaves_a_host_by_fastpath() -> Result<()> {
    requests_stay_local(&[], "fastpath")
}

#[test]
fn no_arp_request_for_a_known_address_leaves_a_host_by_sleeve() -> Result<()> {
    requests_stay_local(&["--no-fastpath"], "sleeve")
}

#[test]
fn traffic_between_a_host_and_its_container_takes_no_room_in_the_neighbour_table() -> Result<()> {
    const SOON: Duration = Duration::from_secs(20);
    scenario(|fabric| {
        let (mut host, mut web) = (fabric.host("host1")?, fabric.container("web")?);
        let flags = ["--ipv6-prefix", "fd00:32::/96"];
        host.launch(&flags)?;
        host.wait_ready()?;
        let gateway = first_address(&host.expect(&["expose"])?)?;
        host.attach(&mut web)?;
        let netns = host.netns().clone();
        let permanent = || {
            anyhow::Ok(
                netns
                    .ip("neigh show dev weft nud permanent")?
                    .lines()
                    .count(),
            )
        };
        ensure!(permanent()? == 2, "one entry for each IP version");
        deadline::until_true(
            "the container resolves its gateway in an exempt entry",
            SOON,
            || {
                wait_reaches(&netns, web.address(), SOON)?;
                let entry = web.netns().ip(&format!("neigh show {gateway}"))?;
                Ok(entry.contains("lladdr") && entry.contains("extern_learn"))
            },
        )?;
        netns.ip("-6 neigh flush dev weft nud permanent")?;
        deadline::until_true("the entry is restored", SOON, || Ok(permanent()? == 2))?;

        host.kill()?;
        host.launch(&flags)?;
        host.wait_ready()?;
        host.expect(&["detach", web.netns().name()])?;
        host.attach_with(&mut web, &["--no-spoof-check"])?;
        web.netns().ip("link set eth0 address 02:00:00:00:00:07")?;
        wait_reaches(&netns, web.address(), SOON)?;
        ensure!(
            permanent()? == 0,
            "the entries have outlived the first attachment"
        );
        Ok(())
    })
}
