//! The reconciler restores kernel state that other software deletes or changes, with only a brief
//! outage for containers.
//!
//! ```text
//!   c1, d1 ── host1 ─────── host2 ── c2      fastpath; all the damage is done on host1
//! ```

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weft_tests::host::{mesh, wait_all_on};
use weft_tests::kernel::{self, Kernel};
use weft_tests::traffic::{ping, wait_reaches};
use weft_tests::{Netns, deadline, scenario};

/// The time limit for restoring a change that netlink notifies.
const REPAIRED: Duration = Duration::from_secs(2);
/// The extra time until FDB entries point to the VXLAN device again. Sleeve carries the frames
/// meanwhile, and after the second failure within a minute, failback waits for two seconds of
/// answered probes.
const RETURN: Duration = Duration::from_secs(4);
/// The interval of the router's full resync.
const RESYNC: Duration = Duration::from_secs(30);
/// Whether the bridge accepts router advertisements. Changing this setting causes no netlink
/// notification.
const SILENT: &str = "/proc/sys/net/ipv6/conf/weft/accept_ra";

/// All kernel state that the router manages on a host: bridge ports and their flags, its link
/// group, the host's address on the bridge, FDB entries and the filter.
fn kernel_snapshot(host: &Netns) -> Result<String> {
    let run = |program: &str, words: &[&str]| -> Result<String> {
        host.execute(
            Command::new(program).args(words),
            "",
            Duration::from_secs(10),
        )?
        .success(program)
    };
    let mut ports: Vec<String> = run("bridge", &["-d", "-o", "link", "show"])?
        .lines()
        // The ifindex changes when a device is recreated, and a veth also shows that of its peer.
        .filter_map(|line| {
            line.split_once(": ")
                .map(|(_, rest)| rest.replace("@if", "@ "))
        })
        .collect();
    ports.sort();
    let groups = host.ip("-o link show group 0x77656674")?;
    let mut grouped: Vec<&str> = groups
        .lines()
        .filter_map(|line| line.split([':', '@']).nth(1))
        .collect();
    grouped.sort_unstable();
    let shown = host.ip("-4 -o addr show dev weft")?;
    let addresses: Vec<&str> = shown
        .lines()
        .filter_map(|line| line.split_whitespace().nth(3))
        .collect();
    let settings = host.run(|| Ok(std::fs::read_to_string(SILENT)?))?;
    let written: Vec<String> = Kernel::look(host)?.written.into_iter().collect();
    let ruleset = host.filters()?;
    let mut tables = ruleset.split("\n}\n");
    let table = tables
        .find(|table| table.starts_with("table inet weft_latch-weft {"))
        .context("the filter is missing")?;
    let table: Vec<&str> = table
        .lines()
        .map(|line| line.split("counter").next().unwrap_or_default())
        .collect();
    // The kernel lists chains in the order of their creation, which has no effect.
    let mut chains: Vec<&[&str]> = table.split(|line| line.is_empty()).collect();
    chains.sort_unstable();
    Ok([
        ports.join("\n"),
        grouped.join("\n"),
        addresses.join("\n"),
        settings,
        written.join("\n"),
        chains.concat().join("\n"),
    ]
    .join("\n\n"))
}

/// Waits until the kernel state is as it was before.
fn all_as_before(host: &Netns, before: &str, limit: Duration) -> Result<()> {
    let mut last = String::new();
    let same = || {
        last = kernel_snapshot(host)?;
        Ok(last == before)
    };
    let repaired = deadline::until_true("all is as before", limit, same);
    repaired
        .map(drop)
        .with_context(|| format!("it is\n{last}\n\nand was\n{before}"))
}

/// Does damage in the first host and watches everything come back.
fn repaired(damage: impl Fn(&Netns) -> Result<()>) -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        kernel::pretend_old_kernel(&mut hosts[0])?;
        mesh(&mut hosts, &[])?;
        let mut containers = Vec::new();
        for (host, name) in [(&hosts[0], "c1"), (&hosts[0], "d1"), (&hosts[1], "c2")] {
            let mut container = fabric.container(name)?;
            host.attach(&mut container)?;
            containers.push(container);
        }
        let [c1, d1, c2] = &containers[..] else {
            anyhow::bail!("three containers")
        };
        wait_all_on(&hosts, "fastpath")?;
        let pairs = [(c1, c2), (c1, d1), (c2, d1)];
        for (from, to) in pairs {
            wait_reaches(from.netns(), to.address(), Duration::from_secs(5))?;
        }
        kernel::wait_for_fdb(hosts[0].netns(), c2)?;
        hosts[0].expect(&["expose"])?;
        let before = kernel_snapshot(hosts[0].netns())?;
        let addresses = |of: &[weft_tests::Container]| {
            of.iter()
                .map(weft_tests::Container::addresses_in_kernel)
                .collect::<Result<Vec<_>>>()
        };
        let had = addresses(&containers)?;

        // First with the router frozen, to prove that the damage has an effect, and then with the
        // router running.
        for frozen in [true, false] {
            if frozen {
                hosts[0].freeze()?;
                damage(hosts[0].netns())?;
                let damaged = kernel_snapshot(hosts[0].netns()).ok();
                hosts[0].thaw()?;
                ensure!(
                    damaged.is_none_or(|now| now != before),
                    "no damage was done: this test proves nothing"
                );
            } else {
                damage(hosts[0].netns())?;
            }
            all_as_before(hosts[0].netns(), &before, REPAIRED + RETURN)?;
            for (from, to) in pairs {
                wait_reaches(from.netns(), to.address(), REPAIRED)?;
                let pings = ping(from.netns(), to.address(), 3, 56)?;
                ensure!(
                    pings.received == 3,
                    "repaired, but {} → {}: {pings:?}",
                    from.name(),
                    to.name()
                );
            }
            ensure!(
                addresses(&containers)? == had,
                "a container lost its address"
            );
            wait_all_on(&hosts, "fastpath")?;
            all_as_before(hosts[0].netns(), &before, REPAIRED + RETURN)?;
        }
        Ok(())
    })
}

#[test]
fn a_deleted_vxlan_device_comes_back() -> Result<()> {
    repaired(|host| host.ip("link del dev weft-vx").map(drop))
}

#[test]
fn the_isolation_of_the_tunnel_ports_comes_back() -> Result<()> {
    repaired(|host| {
        kernel::bridge(host, "link set dev weft-vx isolated off")?;
        kernel::bridge(host, "link set dev weft-sl isolated off")
    })
}

#[test]
fn links_taken_from_their_group_are_put_back() -> Result<()> {
    repaired(|host| {
        host.ip("link set dev weft group default")?;
        host.ip("link set dev weft-io group 7").map(drop)
    })
}

#[test]
fn the_deleted_filter_comes_back() -> Result<()> {
    repaired(|host| kernel::nft(host, "delete table inet weft_latch-weft\n").map(drop))
}

#[test]
fn an_emptied_filter_is_filled_again() -> Result<()> {
    repaired(|host| kernel::nft(host, "flush table inet weft_latch-weft\n").map(drop))
}

#[test]
fn the_deleted_bridge_comes_back_with_all_its_ports() -> Result<()> {
    repaired(|host| host.ip("link del dev weft").map(drop))
}

#[test]
fn a_tunnel_that_was_taken_down_and_out_of_the_bridge_comes_back() -> Result<()> {
    repaired(|host| host.ip("link set dev weft-vx nomaster down").map(drop))
}

#[test]
fn a_change_without_a_notification_is_undone_by_the_next_resync() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(1)?;
        mesh(&mut hosts, &[])?;
        let host = hosts[0].netns();
        // The notifications of the router's own start would repair it, too.
        deadline::pause(2 * REPAIRED);
        host.run(|| Ok(std::fs::write(SILENT, "1")?))?;
        let is_off = || host.run(|| Ok(std::fs::read_to_string(SILENT)?.trim() == "0"));
        deadline::until_true("the setting is back", RESYNC + REPAIRED, is_off).map(drop)
    })
}

#[test]
fn deleted_fdb_entries_come_back() -> Result<()> {
    repaired(|host| {
        let entries = kernel::forwarding(host)?;
        let of_a_probe =
            |entry: &&String| entry.starts_with("06:77:") && entry.contains("dst 10.99.0.2");
        let probe = entries
            .iter()
            .find(of_a_probe)
            .and_then(|entry| entry.split(' ').next());
        let probe = probe.context("no entry for probes")?;
        kernel::bridge(
            host,
            &format!("fdb replace {probe} dev weft-vx master dynamic"),
        )?;
        let of_a_container =
            |entry: &&String| entry.starts_with("0a:58:") && entry.contains("dst 10.99.0.2");
        let entry = entries
            .iter()
            .find(of_a_container)
            .context("no entry of a container")?;
        let mac = entry.split(' ').next().unwrap_or_default();
        for gone in [mac, "00:00:00:00:00:00"] {
            kernel::bridge(
                host,
                &format!("fdb del {gone} dev weft-vx dst 10.99.0.2 self"),
            )?;
        }
        Ok(())
    })
}
