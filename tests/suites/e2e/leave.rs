//! Cleanup after a peer leaves, is removed or disables fastpath: no kernel state remains, and no
//! router waits for it.
//!
//! ```text
//!   c1 ── host1 ─────── host2 ── c2      fastpath
//! ```

use std::time::Duration;

use anyhow::{Result, ensure};
use weft_tests::host::{DATAPATH_LIMIT, mesh, peer, wait_all_on};
use weft_tests::traffic::wait_reaches;
use weft_tests::{Container, Fabric, Host, deadline, kernel, scenario};

/// How long dials may fail without being reported: longer than the first three backoff intervals.
const WATCHED: Duration = Duration::from_secs(8);

/// Two hosts on fastpath with a container each.
fn pair(fabric: &Fabric) -> Result<(Vec<Host>, Container, Container)> {
    let mut hosts = fabric.hosts(2)?;
    mesh(&mut hosts, &[])?;
    let (mut c1, mut c2) = (fabric.container("c1")?, fabric.container("c2")?);
    hosts[0].attach(&mut c1)?;
    hosts[1].attach(&mut c2)?;
    wait_all_on(&hosts, "fastpath")?;
    wait_reaches(c1.netns(), c2.address(), Duration::from_secs(5))?;
    ensure!(
        rules_name_peers(&hosts[0])?,
        "the filter names no peer: what follows would prove nothing"
    );
    Ok((hosts, c1, c2))
}

/// Waits until a host has no FDB entry for another host, and its filter accepts nothing from that
/// host.
fn nothing_left_of(gone: &Host, host: &Host) -> Result<()> {
    let address = gone.address().to_string();
    let names = |text: &str| {
        text.split(|c: char| !c.is_ascii_digit() && c != '.')
            .any(|word| word == address)
    };
    let nothing = || {
        let rules = kernel::nft(host.netns(), "list table inet weft_latch-weft\n")?;
        Ok(!names(&rules)
            && !kernel::forwarding(host.netns())?
                .iter()
                .any(|entry| names(entry)))
    };
    deadline::until_true(
        "the kernel forgets the peer",
        Duration::from_secs(5),
        nothing,
    )
    .map(drop)
}

fn rules_name_peers(host: &Host) -> Result<bool> {
    Ok(kernel::nft(
        host.netns(),
        "list set inet weft_latch-weft boundary/sources4\n",
    )?
    .contains("10.99."))
}

#[test]
fn a_router_that_comes_back_without_fastpath_leaves_both_on_sleeve_and_nothing_in_the_kernels()
-> Result<()> {
    scenario(|fabric| {
        let (mut hosts, c1, c2) = pair(fabric)?;
        hosts[1].terminate()?;
        let peer = hosts[0].address().to_string();
        hosts[1].launch(&["--no-fastpath", &peer])?;
        hosts[1].wait_ready()?;
        hosts[0].wait_reason(&hosts[1], "sleeve", "--no-fastpath", DATAPATH_LIMIT)?;
        hosts[1].wait_reason(&hosts[0], "sleeve", "--no-fastpath", DATAPATH_LIMIT)?;
        wait_reaches(c1.netns(), c2.address(), Duration::from_secs(2))?;
        wait_reaches(c2.netns(), c1.address(), Duration::from_secs(2))?;
        nothing_left_of(&hosts[1], &hosts[0])?;
        let links = kernel::links(hosts[1].netns())?;
        ensure!(
            !links.contains_key("weft-vx"),
            "the unused device still exists: {links:?}"
        );
        Ok(())
    })
}

#[test]
fn nothing_is_left_in_the_kernel_of_a_peer_that_was_removed() -> Result<()> {
    scenario(|fabric| {
        let (mut hosts, ..) = pair(fabric)?;
        hosts[1].kill()?;
        hosts[0].wait_reaches(&[], Duration::from_secs(5))?;
        ensure!(
            rules_name_peers(&hosts[0])?,
            "the kernel forgot a peer that may come back"
        );
        hosts[0].expect(&["peer", "remove", "--force", "host2"])?;
        nothing_left_of(&hosts[1], &hosts[0])
    })
}

#[test]
fn nothing_is_left_in_the_kernel_of_a_peer_that_left() -> Result<()> {
    scenario(|fabric| {
        let (hosts, ..) = pair(fabric)?;
        hosts[1].expect(&["reset", "--yes"])?;
        nothing_left_of(&hosts[1], &hosts[0])
    })
}

#[test]
fn the_address_of_a_peer_that_left_is_no_problem_and_leads_to_its_successor() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(3)?;
        // Each is a target of both others.
        mesh(&mut hosts, &[])?;
        hosts[2].expect(&["reset", "--yes"])?;
        ensure!(
            hosts[2].process()?.wait(Duration::from_secs(10))? == 0,
            "the router must end with 0"
        );
        let has_left = |status: &serde_json::Value| peer(status, "host3").is_none();
        hosts[0].wait_status("host3 has left", Duration::from_secs(10), has_left)?;
        hosts[0].terminate()?;
        let [second, third] = [1, 2].map(|at| hosts[at].address().to_string());
        hosts[0].launch(&[&second, &third])?;
        hosts[0].wait_reaches(&["host2"], Duration::from_secs(30))?;
        deadline::pause(WATCHED);
        for host in &hosts[..2] {
            let status = host.status()?;
            ensure!(
                peer(&status, "host3").is_none(),
                "{} still knows host3: {status:#}",
                host.name()
            );
            let left = hosts[2].address().to_string();
            ensure!(
                !status["connections"].to_string().contains(&left),
                "{:#}",
                status["connections"]
            );
        }
        // The successor dials nobody, and only the restarted router can find it.
        hosts[1].kill()?;
        hosts[2].launch(&[])?;
        hosts[2]
            .wait_reaches(&["host1"], Duration::from_secs(90))
            .map(drop)
    })
}

#[test]
fn a_host_whose_reset_fails_keeps_the_addresses_of_its_containers() -> Result<()> {
    scenario(|fabric| {
        let (mut hosts, c1, _) = pair(fabric)?;
        // It still counts as reachable, but would not pass on a tombstone.
        hosts[1].freeze()?;
        let reset = hosts[0].weft(&["reset", "--yes"])?;
        ensure!(
            reset.code == 4 && reset.stderr.contains("no peer answers"),
            "{reset:?}"
        );
        hosts[1].thaw()?;
        hosts[0].wait_reaches(&["host2"], Duration::from_secs(20))?;
        let claim = hosts[1].weft(&[
            "ipam",
            "claim",
            "--id",
            "thief",
            &format!("{}/12", c1.address()),
        ])?;
        ensure!(
            claim.code == 1 && claim.stderr.contains("in use"),
            "{claim:?}"
        );
        hosts[0].allocated("one-more")?;
        hosts[0].expect(&["reset", "--yes"]).map(drop)
    })
}
