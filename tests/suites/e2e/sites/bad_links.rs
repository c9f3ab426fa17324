//! Links with high latency or loss: frames take the best link, and Weft adds no loss of its own.

use weft_tests::counters::Counters;
use weft_tests::traffic::Stream;
use weft_tests::wan::{Edge, Impairment, Scope};

use super::*;

const MILLISECOND: Duration = Duration::from_millis(1);

/// Sends a thousand datagrams a second between containers behind two gateways, over a 250 ms link
/// with this impairment.
fn loses_only_what_the_link_loses(trouble: Impairment) -> Result<()> {
    scenario(|fabric| {
        let (hosts, wan) = two_sites(
            fabric,
            Sites {
                gateways: 1,
                distance: 125 * MILLISECOND,
                ..sites(2)
            },
        )?;
        let containers = attach_each(fabric, &hosts)?;
        soon(&containers[1], &containers[3])?;
        wan.disturb(Scope::Site(1), trouble);
        let stream = Stream::start(&containers[1], &containers[3], MILLISECOND)?;
        deadline::pause(4 * SECOND);
        let trail = stream.finish()?;
        let lost_per_mille = u32::try_from(trail.lost() * 1000 / trail.sent())?;
        ensure!(
            lost_per_mille <= trouble.lost_per_mille + 30,
            "{lost_per_mille} of 1,000 are lost"
        );
        ensure!(trail.doubled() == 0, "{} came twice", trail.doubled());
        Ok(())
    })
}

#[test]
fn a_very_long_link_that_loses_three_per_cent_loses_no_more() -> Result<()> {
    loses_only_what_the_link_loses(Impairment::losing(30))
}

#[test]
fn a_link_that_reorders_packets_loses_none() -> Result<()> {
    loses_only_what_the_link_loses(Impairment {
        jitter: 40 * MILLISECOND,
        ..Impairment::default()
    })
}

/// The east has two gateways and a third host; the west has an office's single gateway, and a
/// second host.
fn data_centre_and_office(fabric: &Fabric) -> Result<(Vec<Host>, Vec<Container>, Wan)> {
    let (mut hosts, wan) = build(fabric, &[("east", 3), ("west", 2)])?;
    wan.set_distance(10 * MILLISECOND, 0);
    let east = targets(&wan, &hosts[..2]);
    launch(&mut hosts[..3], 2, &[])?;
    launch(&mut hosts[3..], 1, &east)?;
    settle(&mut hosts)?;
    let containers = attach_each(fabric, &hosts)?;
    soon(&containers[2], &containers[4])?;
    Ok((hosts, containers, wan))
}

/// Impairs the active gateway's link. All routers must avoid it within `limit`, and report it.
fn is_avoided(place: fn(Ipv4Addr) -> Scope, trouble: Impairment, limit: Duration) -> Result<()> {
    scenario(|fabric| {
        let (hosts, containers, wan) = data_centre_and_office(fabric)?;
        let _stream = Stream::start(&containers[2], &containers[4], 20 * MILLISECOND)?;
        let is_first = relays(&hosts[2], &hosts[4])?.contains(&"east1".to_owned());
        let (bad, good) = if is_first {
            (&hosts[0], &hosts[1])
        } else {
            (&hosts[1], &hosts[0])
        };
        wan.disturb(place(bad.address()), trouble);
        let pairs = [
            (&hosts[2], &hosts[4]),
            (&hosts[4], &hosts[2]),
            (bad, &hosts[3]),
            (&hosts[4], bad),
        ];
        deadline::until_true("all frames take the good link", limit, || {
            for (from, to) in pairs {
                let path = relays(from, to)?;
                ensure!(
                    path.iter().any(|relay| relay == good.name()),
                    "{} → {}: {path:?}",
                    from.name(),
                    to.name()
                );
            }
            Ok(true)
        })?;
        for host in [bad, &hosts[2], &hosts[4]] {
            let is_it = |one: &weft_api::Problem| {
                one.code == Code::LinkDegraded && one.subject.contains(bad.name())
            };
            let holds = || Ok(matches!(&in_status(host)?[..], [one] if is_it(one)));
            deadline::until_true("only the link is reported", 60 * SECOND, holds)?;
        }
        ensure!(
            Counters::of(bad)?.sum(r#"weft_bad_link{site="west",to="west1"}"#) > 0.0,
            "no alert would name it"
        );
        soon(&containers[2], &containers[4])
    })
}

#[test]
fn a_gateway_that_loses_fifteen_per_cent_is_avoided_within_ten_seconds() -> Result<()> {
    is_avoided(Scope::Uplink, Impairment::losing(150), 10 * SECOND)
}

#[test]
fn a_gateway_that_loses_only_what_comes_in_is_avoided() -> Result<()> {
    is_avoided(Scope::Towards, Impairment::losing(150), 30 * SECOND)
}

#[test]
fn a_gateway_that_has_become_slow_is_avoided() -> Result<()> {
    is_avoided(
        Scope::Uplink,
        Impairment {
            delay: 100 * MILLISECOND,
            ..Impairment::default()
        },
        45 * SECOND,
    )
}

#[test]
fn frames_go_through_a_third_site_while_the_only_link_between_two_is_lossy() -> Result<()> {
    scenario(|fabric| {
        let (mut hosts, wan) = build(fabric, &[("east", 1), ("west", 1), ("north", 1)])?;
        wan.set_edge(1, Edge::OneToOne)?;
        let all = targets(&wan, &hosts);
        for site in 0..3 {
            launch(&mut hosts[site..=site], 1, &all[..site])?;
        }
        settle(&mut hosts)?;
        let containers = attach_each(fabric, &hosts)?;
        let _stream = Stream::start(&containers[0], &containers[1], 20 * MILLISECOND)?;
        wan.disturb(Scope::Between(0, 1), Impairment::losing(150));
        let problem = wait_problem(&hosts[0], Code::LinkDegraded)?;
        ensure!(problem.subject == "east1, west1", "{problem:?}");
        deadline::until_true("the detour is taken", 20 * SECOND, || {
            Ok(relays(&hosts[0], &hosts[1])? == ["north1"])
        })?;
        soon(&containers[0], &containers[1])?;
        wan.repair();
        deadline::until_true("the link is used again", 90 * SECOND, || {
            Ok(relays(&hosts[0], &hosts[1])?.is_empty())
        })?;
        soon(&containers[0], &containers[1])
    })
}

#[test]
fn lasting_loss_of_two_per_cent_on_both_gateways_changes_a_path_at_most_once() -> Result<()> {
    scenario(|fabric| {
        let (hosts, containers, wan) = data_centre_and_office(fabric)?;
        let _echo = Echo::start(containers[4].netns())?;
        let _flow = Flow::start(
            containers[2].netns(),
            containers[4].address(),
            20 * MILLISECOND,
        )?;
        deadline::pause(4 * SECOND); // The path that answered first need not be the preferred one.
        wan.disturb(Scope::Site(0), Impairment::losing(20));
        let mut taken = Vec::new();
        let end = deadline::now() + duration(6, 300);
        while deadline::now() < end {
            taken.push(relays(&hosts[2], &hosts[4])?);
            deadline::pause(200 * MILLISECOND);
        }
        taken.dedup();
        ensure!(taken.len() <= 2, "{taken:?}");
        Ok(())
    })
}
