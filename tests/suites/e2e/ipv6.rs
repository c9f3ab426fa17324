//! Containers and hosts with IPv6 addresses, and hosts that have nothing else.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weft_tests::host::{attach_each, connection, mesh, settle, wait_all_on};
use weft_tests::problems::{Code, in_status, wait_problem};
use weft_tests::traffic::{Echo, pattern, ping, reaches, tcp_round_trip, wait_reaches};
use weft_tests::wan::Wan;
use weft_tests::{Container, Fabric, Host, Netns, deadline, scenario};

const SOON: Duration = Duration::from_secs(10);
const PREFIX: &str = "fd00:32::/96";

/// The IPv6 address that belongs to an IPv4 address.
fn six(address: Ipv4Addr) -> Ipv6Addr {
    Ipv6Addr::from_bits((0xfd00_0032 << 96) + u128::from(address.to_bits()))
}

/// Whether a full-size packet passes without fragmentation.
fn passes_whole(from: &Netns, to: Ipv6Addr, mtu: usize) -> Result<bool> {
    const HEADERS: usize = 40 + 8;
    let mut ping = Command::new("ping");
    ping.args([
        "-n",
        "-q",
        "-M",
        "do",
        "-W",
        "1",
        "-c",
        "1",
        "-s",
        &(mtu - HEADERS).to_string(),
    ]);
    let outcome = from.execute(ping.arg(to.to_string()), "", SOON)?;
    Ok(outcome.stdout.contains(" 1 received"))
}

/// Checks small, full-size and fragmented packets and a TCP stream over IPv6.
fn check_traffic(from: &Container, to: &Container, mtu: usize) -> Result<()> {
    let address = six(to.address());
    wait_reaches(from.netns(), address, SOON)?;
    deadline::until_true("a full packet passes", SOON, || {
        passes_whole(from.netns(), address, mtu)
    })?;
    let split = ping(from.netns(), address, 2, 10_000)?;
    ensure!(split.received == 2, "10,000 bytes: {split:?}");
    let _echo = Echo::start_at(to.netns(), address)?;
    let sent = pattern(2_000_000);
    ensure!(
        tcp_round_trip(from.netns(), address, &sent)? == sent,
        "TCP garbled"
    );
    Ok(())
}

#[test]
fn containers_and_hosts_have_both_addresses_on_fastpath() -> Result<()> {
    both_addresses(&[], "fastpath")
}

#[test]
fn containers_and_hosts_have_both_addresses_on_sleeve() -> Result<()> {
    both_addresses(&["--no-fastpath"], "sleeve")
}

fn both_addresses(arguments: &[&str], datapath: &str) -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        mesh(
            &mut hosts,
            &[&["--ipv6-prefix", PREFIX], arguments].concat(),
        )?;
        wait_all_on(&hosts, datapath)?;
        let containers = attach_each(fabric, &hosts)?;
        for (host, container) in hosts.iter().zip(&containers) {
            let address = container.address();
            let both = [format!("{address}/12"), format!("{}/108", six(address))];
            let printed = host.expect(&["attach", container.netns().name()])?;
            ensure!(printed.lines().eq(&both), "{printed}");
            ensure!(host.status()?["attachments"][0]["addresses"] == serde_json::json!(both));
            let found = container
                .netns()
                .ip("-6 -o addr show dev eth0 scope global")?;
            ensure!(
                found.contains(&both[1]) && !found.contains("tentative"),
                "not usable at once: {found}"
            );
        }
        check_traffic(&containers[0], &containers[1], 1450)?;
        check_traffic(&containers[1], &containers[0], 1450)?;

        let host = hosts[0].netns();
        let printed = hosts[0].expect(&["expose"])?;
        let address = six(weft_tests::host::first_address(&printed)?);
        ensure!(
            printed.lines().nth(1) == Some(format!("{address}/108").as_str()),
            "{printed}"
        );
        for container in &containers {
            wait_reaches(host, six(container.address()), SOON)?;
            wait_reaches(container.netns(), address, SOON)?;
        }
        hosts[0].expect(&["hide"])?;
        ensure!(
            !reaches(containers[0].netns(), address)?,
            "a hidden host answers"
        );
        Ok(())
    })
}

#[test]
fn containers_of_two_sites_reach_each_other_over_ipv6() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = [
            fabric.host_on("east1", &[0])?,
            fabric.host_on("west1", &[1])?,
        ];
        let _wan = Wan::new(fabric, &hosts)?;
        let east = format!("quic://{}", hosts[0].address());
        for (host, words) in hosts
            .iter_mut()
            .zip([&["--site", "east"][..], &["--site", "west", east.as_str()]])
        {
            host.set_secret("between the sites");
            host.set_environment("WEFT_IPV6_PREFIX", PREFIX);
            host.launch(&[words, &["--gateway"]].concat())?;
        }
        settle(&mut hosts)?;
        let containers = attach_each(fabric, &hosts)?;
        check_traffic(&containers[1], &containers[0], 1450)
    })
}

#[test]
fn a_container_that_was_there_before_gets_its_ipv6_address_when_it_is_attached_again() -> Result<()>
{
    scenario(|fabric| {
        let mut hosts = fabric.hosts(1)?;
        mesh(&mut hosts, &[])?;
        let mut containers = [fabric.container("c1")?, fabric.container("c2")?];
        // Some runtimes make containers without IPv6.
        let switch = "/proc/sys/net/ipv6/conf/default/disable_ipv6";
        containers[0]
            .netns()
            .run(|| Ok(std::fs::write(switch, "1")?))?;
        for container in &mut containers {
            hosts[0].attach(container)?;
        }
        hosts[0].terminate()?;
        hosts[0].launch(&["--ipv6-prefix", PREFIX])?;
        hosts[0].wait_ready()?;
        for container in &mut containers {
            hosts[0].attach(container)?;
        }
        wait_reaches(containers[0].netns(), six(containers[1].address()), SOON).map(drop)
    })
}

#[test]
fn hosts_with_different_prefixes_say_so_and_ipv4_works_all_the_same() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(3)?;
        let first = hosts[0].address().to_string();
        hosts[0].launch(&["--ipv6-prefix", PREFIX])?;
        hosts[1].launch(&["--ipv6-prefix", "fd00:64::/96", &first])?;
        hosts[2].launch(&[&first])?;
        settle(&mut hosts)?;
        let containers = attach_each(fabric, &hosts)?;
        wait_reaches(containers[0].netns(), containers[1].address(), SOON)?;
        let [other, none] = [&containers[1], &containers[2]].map(Container::address);
        let theirs = six(other).to_string().replace("fd00:32:", "fd00:64:");
        let warned = [
            format!("host2: the IPv6 address of {other} is {theirs} there"),
            format!(
                "host3: the IPv6 address of {none} is none there, but {} here",
                six(none)
            ),
        ];
        wait_problem(&hosts[0], Code::SettingMismatch)?;
        let are_both_named = || {
            let problems = in_status(&hosts[0])?;
            Ok(warned.iter().all(|text| {
                problems
                    .iter()
                    .any(|problem| problem.message.starts_with(text))
            }))
        };
        deadline::until_true("both addresses are named", SOON, are_both_named).map(drop)
    })
}

#[test]
fn a_prefix_that_is_in_use_or_does_not_fit_is_refused() -> Result<()> {
    scenario(|fabric| {
        let host = fabric.host("host1")?;
        host.netns().ip("addr add fd00:32::1/64 dev eth0 nodad")?;
        let refused = host.launch_refused(&["--ipv6-prefix", PREFIX])?;
        ensure!(
            refused.code == 2 && refused.stderr.contains("overlaps the host's route"),
            "{refused:?}"
        );
        let refused = host.launch_refused(&["--ipv6-prefix", "fd00:64::/96", "--mtu", "1200"])?;
        ensure!(
            refused.code == 2 && refused.stderr.contains("MTU of 1280"),
            "{refused:?}"
        );
        Ok(())
    })
}

/// Forms a mesh of IPv6-only hosts, and gives each a container.
fn only_ipv6(hosts: &mut [Host], fabric: &Fabric, words: &[&[&str]]) -> Result<Vec<Container>> {
    for (number, host) in (1..).zip(&*hosts) {
        host.netns().ip("addr flush dev eth0")?;
        host.netns()
            .ip(&format!("addr add fd99::{number}/64 dev eth0 nodad"))?;
    }
    for (host, words) in hosts.iter_mut().zip(words) {
        host.launch(words)?;
    }
    settle(hosts)?;
    let containers = attach_each(fabric, hosts)?;
    wait_reaches(containers[0].netns(), containers[1].address(), SOON)?;
    Ok(containers)
}

#[test]
fn hosts_without_ipv4_use_fastpath_and_sleeve_with_room_for_the_larger_headers() -> Result<()> {
    for (secret, datapath) in [
        (None, "fastpath"),
        (Some("a secret of this test"), "sleeve"),
    ] {
        scenario(|fabric| {
            let mut hosts = fabric.hosts(2)?;
            hosts.iter_mut().for_each(|host| {
                secret
                    .into_iter()
                    .for_each(|secret| host.set_secret(secret))
            });
            let prefix = ["--ipv6-prefix", PREFIX];
            let words = [
                [&prefix[..], &["[fd99::2]"]].concat(),
                [&prefix[..], &["[fd99::1]:6783"]].concat(),
            ];
            let containers = only_ipv6(&mut hosts, fabric, &[&words[0], &words[1]])?;
            wait_all_on(&hosts, datapath)?;
            check_traffic(&containers[0], &containers[1], 1430)?;
            let found = containers[0].netns().ip("link show dev eth0")?;
            ensure!(found.contains("mtu 1430"), "{found}");
            let checks = hosts[0].weft(&["doctor"])?;
            ensure!(checks.code == 0, "{}", checks.stdout);
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn gateways_without_ipv4_join_their_sites() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        hosts
            .iter_mut()
            .for_each(|host| host.set_secret("between the sites"));
        let east: &[&str] = &["--site", "east", "--gateway"];
        let west: &[&str] = &["--site", "west", "--gateway", "quic://[fd99::1]"];
        let containers = only_ipv6(&mut hosts, fabric, &[east, west])?;
        let status = hosts[1].status()?;
        let session = connection(&status, "host1").context("no session")?;
        ensure!(
            session["transport"] == "quic" && session["datapath"] == "sleeve",
            "{session:#}"
        );
        wait_reaches(containers[0].netns(), containers[1].address(), SOON).map(drop)
    })
}
