//! Anti-spoofing applies to manually attached containers as it does to pods, unless
//! `--no-spoof-check` is given.

use std::io::Write as _;
use std::net::SocketAddrV4;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use weft_tests::frames::{self, BROADCAST};
use weft_tests::host::{attach_each, mesh, wait_all_on};
use weft_tests::kernel::port_drops;
use weft_tests::process::Process;
use weft_tests::traffic::wait_reaches;
use weft_tests::{Container, Host, deadline, scenario};

const SECOND: Duration = Duration::from_secs(1);

/// Broadcasts datagrams with a spoofed MAC address, and with a spoofed IP address.
fn lie(from: &Container, about: &Container) -> Result<()> {
    let (own, other) = (
        frames::mac_of(from.netns(), "eth0")?,
        frames::mac_of(about.netns(), "eth0")?,
    );
    let to = SocketAddrV4::new(std::net::Ipv4Addr::BROADCAST, 9);
    for (mac, address) in [(other, from.address()), (own, about.address())] {
        let frame = frames::datagram(
            BROADCAST,
            mac,
            SocketAddrV4::new(address, 9),
            to,
            b"it is not me",
        );
        frames::send_frame(from.netns(), "eth0", &frame)?;
    }
    Ok(())
}

/// How many frames anti-spoofing has dropped.
fn caught(host: &Host) -> Result<u64> {
    let drops = port_drops(host.netns())?;
    Ok(["spoofed-mac", "spoofed-ipv4"]
        .iter()
        .filter_map(|why| drops.get(*why))
        .sum())
}

#[test]
fn a_manually_attached_container_cannot_spoof_unless_allowed_to() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        mesh(&mut hosts, &[])?;
        let containers = attach_each(fabric, &hosts)?;
        wait_all_on(&hosts, "fastpath")?;
        wait_reaches(containers[0].netns(), containers[1].address(), 5 * SECOND)?;
        lie(&containers[0], &containers[1])?;
        deadline::until_true("both lies are caught", 2 * SECOND, || {
            Ok(caught(&hosts[0])? == 2)
        })?;

        // Reattached with `--no-spoof-check`, it can spoof, even after a router restart.
        let netns = containers[0].netns().name();
        hosts[0].expect(&["attach", "--no-spoof-check", netns])?;
        hosts[0].terminate()?;
        let other = hosts[1].address().to_string();
        hosts[0].launch(&[&other])?;
        hosts[0].wait_ready()?;
        deadline::pause(SECOND);
        lie(&containers[0], &containers[1])?;
        deadline::pause(SECOND / 2);
        ensure!(caught(&hosts[0])? == 2, "anti-spoofing is still on");
        // Reattach it with the spoof check.
        hosts[0].expect(&["attach", netns])?;
        lie(&containers[0], &containers[1])?;
        deadline::until_true("anti-spoofing is on again", 2 * SECOND, || {
            Ok(caught(&hosts[0])? == 4)
        })
        .map(drop)
    })
}

#[test]
fn a_container_whose_spoof_check_fails_to_install_is_not_attached() -> Result<()> {
    scenario(|fabric| {
        let mut host = fabric.host("host1")?;
        // Another process owns the anti-spoofing table for as long as it runs.
        let (words, log) = (fabric.home().join("words"), fabric.home().join("nft.log"));
        ensure!(Command::new("mkfifo").arg(&words).status()?.success());
        let mut nft = Command::new("sh");
        nft.args(["-c", "exec nft -i <\"$0\""]).arg(&words);
        let owner = Process::start(host.netns(), nft, &log)?;
        let mut input = std::fs::OpenOptions::new().write(true).open(&words)?;
        writeln!(input, "add table bridge weft_latch-weft {{ flags owner; }}")?;
        deadline::until_true("the table is there", 5 * SECOND, || {
            Ok(port_drops(host.netns()).is_ok())
        })?;

        host.launch(&[])?;
        host.wait_ready()?;
        let mut container = fabric.container("c1")?;
        let refused = host.weft(&["attach", container.netns().name()])?;
        ensure!(
            refused.code == 1 && refused.stderr.contains("limited to its own addresses"),
            "{refused:?}"
        );
        ensure!(
            host.status()?["attachments"]
                .as_array()
                .is_some_and(Vec::is_empty)
        );
        ensure!(
            container.netns().ip("-o link")?.lines().count() == 1,
            "it got an interface all the same"
        );

        drop((input, owner));
        host.attach(&mut container).map(drop)
    })
}

#[test]
fn a_router_that_has_lost_its_state_restores_the_spoof_checks_of_its_containers() -> Result<()> {
    scenario(|fabric| {
        let mut host = fabric.host("host1")?;
        host.launch(&[])?;
        host.wait_ready()?;
        let (mut checked, mut free) = (fabric.container("checked")?, fabric.container("free")?);
        // For both, the last attachment counts.
        host.attach_with(&mut checked, &["--no-spoof-check"])?;
        host.attach(&mut checked)?;
        host.attach(&mut free)?;
        host.attach_with(&mut free, &["--no-spoof-check"])?;
        host.kill()?;
        std::fs::remove_dir_all(host.state_dir())?;
        weft_tests::kernel::nft(host.netns(), "flush ruleset\n")?;
        host.launch(&[])?;
        host.found()?;
        deadline::until_true("anti-spoofing is on again", 15 * SECOND, || {
            lie(&checked, &free)?;
            Ok(caught(&host)? > 0)
        })?;
        wait_reaches(free.netns(), checked.address(), 15 * SECOND)?;
        let before = caught(&host)?;
        lie(&free, &checked)?;
        deadline::throughout("the other has no anti-spoofing", SECOND / 2, || {
            Ok(caught(&host)? == before)
        })
    })
}
