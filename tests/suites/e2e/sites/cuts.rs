//! The problems that routers report while a link is cut, and afterwards.

use weft_tests::counters::Counters;
use weft_tests::wan::{Impairment, Scope};

use super::*;

/// Waits until a host's only problem has this code, is about this site, and has no command.
fn wait_only(host: &Host, code: Code, site: &str) -> Result<()> {
    let is_it = |one: &weft_api::Problem| {
        one.code == code && one.subject == site && one.remedy.commands.is_empty()
    };
    let holds = || {
        let mut problems = in_status(host)?;
        // Members also warn that their admin is beyond the cut.
        problems.retain(|problem| problem.code != Code::NoAdmin);
        Ok(matches!(&problems[..], [one] if is_it(one)))
    };
    deadline::until_true(&format!("only {code}"), 60 * SECOND, holds).map(drop)
}

#[test]
fn a_spoke_that_is_cut_off_is_one_problem_everywhere_and_leaves_no_trace() -> Result<()> {
    scenario(|fabric| {
        let (mut hosts, wan) = build(fabric, &[("hub", 1), ("west", 2), ("north", 2)])?;
        let hub = targets(&wan, &hosts[..1]);
        launch(&mut hosts[..1], 1, &[])?;
        launch(&mut hosts[1..3], 1, &hub)?;
        launch(&mut hosts[3..], 1, &hub)?;
        settle(&mut hosts)?;
        wan.disturb(Scope::Site(2), Impairment::cut());
        for host in &hosts[..3] {
            wait_only(host, Code::SiteUnreachable, "north")?;
        }
        wait_problem(&hosts[0], Code::SiteUnreachable)?;
        ensure!(
            Counters::of(&hosts[0])?.sum("weft_site_reachable") == 1.0,
            "no alert would name it"
        );
        let refused = hosts[2].weft(&["peer", "remove", "north2"])?;
        ensure!(
            refused
                .stderr
                .contains("the whole site north is unreachable"),
            "{refused:?}"
        );
        wan.repair();
        for host in &hosts {
            wait_problems(host, <[String]>::is_empty)?;
        }
        let is_clean = |status: &serde_json::Value| {
            peer(status, "north1").is_some_and(|peer| peer["loss"] == 0.0)
        };
        hosts[0]
            .wait_status("no loss is shown", 5 * SECOND, is_clean)
            .map(drop)
    })
}

#[test]
fn a_link_that_is_cut_in_one_direction_is_one_problem_also_after_a_restart_of_its_gateway()
-> Result<()> {
    scenario(|fabric| {
        let (mut hosts, wan) = two_sites(
            fabric,
            Sites {
                gateways: 1,
                ..sites(2)
            },
        )?;
        let _containers = attach_each(fabric, &hosts)?;
        wan.disturb(Scope::Towards(hosts[0].address()), Impairment::cut());
        hosts[2].terminate()?;
        hosts[2].launch(&["--site", "west", "--gateway"])?;
        for (host, site) in hosts.iter().zip(["west", "west", "east", "east"]) {
            wait_only(host, Code::SiteUnreachable, site)?;
        }
        Ok(())
    })
}

#[test]
fn a_killed_gateway_resets_its_old_connection_whichever_side_has_dialled() -> Result<()> {
    scenario(|fabric| {
        let (mut hosts, wan) = build(fabric, &[("east", 1), ("west", 1)])?;
        let far = [Vec::new(), targets(&wan, &hosts[..1])];
        // A spare port would not survive the restart, so nothing would answer there.
        kernel::drop_arriving(hosts[1].netns(), "udp sport 6783 udp dport != 6783")?;
        (0..2).try_for_each(|site| launch(&mut hosts[site..=site], 1, &far[site]))?;
        settle(&mut hosts)?;
        let containers = attach_each(fabric, &hosts)?;
        for (killed, other) in [(0, 1), (1, 0)] {
            // On a busy machine, a restart can take so long that the peer has timed out before.
            deadline::until_true("the peer gets a stateless reset", 60 * SECOND, || {
                wait_reaches(containers[0].netns(), containers[1].address(), 30 * SECOND)?;
                hosts[killed].kill()?;
                launch(&mut hosts[killed..=killed], 1, &far[killed])?;
                settle(&mut hosts)?;
                Ok(hosts[other].log()?.contains("reset by peer"))
            })?;
        }
        soon(&containers[0], &containers[1])
    })
}

#[test]
fn a_path_that_is_too_small_for_quic_is_named_in_either_direction() -> Result<()> {
    scenario(|fabric| {
        let (mut hosts, wan) = build(fabric, &[("east", 1), ("west", 1)])?;
        let east = targets(&wan, &hosts[..1]);
        hosts[1].netns().ip("link set eth1 mtu 1200")?;
        launch(&mut hosts[..1], 1, &[])?;
        launch(&mut hosts[1..], 1, &east)?;
        wait_problem(&hosts[1], Code::PathTooSmall)?;
        hosts[1].netns().ip("link set eth1 mtu 1500")?;
        settle(&mut hosts)?;
        let _containers = attach_each(fabric, &hosts)?;

        // Now the site is known, and only the return path is too small.
        kernel::drop_arriving(hosts[1].netns(), "meta length > 1100")?;
        hosts[0].terminate()?;
        launch(&mut hosts[..1], 1, &[])?;
        wait_only(&hosts[1], Code::PathTooSmall, "east")
    })
}
