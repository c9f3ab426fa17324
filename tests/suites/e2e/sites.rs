//! Two data centres in one network: the west is behind NAT, and gateways relay the traffic between
//! the sites.
//!
//! ```text
//!   c1 c2 c3                       c4 c5 c6
//!   east1 east2 east3 ── NAT ── west1 west2 west3       the first two of each are gateways
//! ```

mod bad_links;
mod chaos;
mod cuts;
mod distant;
mod groups;
mod joining;
mod nat;
mod nearest;
mod slow_links;

use std::net::Ipv4Addr;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weft_tests::host::{attach_each, connection, peer, relays, settle};
use weft_tests::problems::{Code, in_status, wait_problem};
use weft_tests::sniff::Sniffer;
use weft_tests::traffic::{
    Echo, Flow, TcpFlow, pattern, tcp_round_trip, udp_round_trip, wait_reaches,
};
use weft_tests::wan::{Sites, Wan, two_sites};
use weft_tests::{Container, Fabric, Host, deadline, ensure_in_time, kernel, scenario};

const SECRET: &str = "a secret of some length";
const SECOND: Duration = Duration::from_secs(1);
const OPEN_PORT: u16 = 6783;

fn sites(hosts: usize) -> Sites<'static> {
    Sites {
        hosts,
        gateways: 2,
        udp: &[OPEN_PORT],
        distance: Duration::ZERO,
    }
}

fn soon(from: &Container, to: &Container) -> Result<()> {
    wait_reaches(from.netns(), to.address(), 10 * SECOND).map(drop)
}

/// Makes sites with these names and numbers of hosts, in which only one port is open. Nothing is
/// launched yet.
fn build(fabric: &Fabric, sites: &[(&str, usize)]) -> Result<(Vec<Host>, Wan)> {
    let mut hosts = Vec::new();
    for (segment, (site, count)) in (0..).zip(sites) {
        for number in 1..=*count {
            hosts.push(fabric.host_on(&format!("{site}{number}"), &[segment])?);
        }
    }
    hosts.iter_mut().for_each(|host| host.set_secret(SECRET));
    let wan = Wan::new(fabric, &hosts)?;
    wan.allow_only(&[OPEN_PORT])?;
    Ok((hosts, wan))
}

/// The addresses at which other sites dial these gateways.
fn targets(wan: &Wan, gateways: &[Host]) -> Vec<String> {
    gateways
        .iter()
        .map(|gateway| format!("quic://{}:{OPEN_PORT}", wan.public_address(gateway)))
        .collect()
}

/// Launches the hosts of one site. The first ones are gateways, and dial the `far` targets.
fn launch(hosts: &mut [Host], gateways: usize, far: &[String]) -> Result<()> {
    let (first, site) = (
        hosts[0].address().to_string(),
        hosts[0].name().replace('1', ""),
    );
    for (place, host) in hosts.iter_mut().enumerate() {
        let mut words = vec!["--site", &site, &first];
        if place < gateways {
            words.push("--gateway");
            words.extend(far.iter().map(String::as_str));
        }
        host.launch(&words)?;
    }
    Ok(())
}

/// Waits until the problems of a host, each with its advice, are as `wanted`.
fn wait_problems(host: &Host, wanted: impl Fn(&[String]) -> bool) -> Result<()> {
    let holds = |status: &serde_json::Value| {
        let problems = status["problems"].as_array().into_iter().flatten();
        wanted(
            &problems
                .map(|line| format!("{} {}", line["message"], line["remedy"]))
                .collect::<Vec<_>>(),
        )
    };
    host.wait_status("it says what is true", 60 * SECOND, holds)
        .map(drop)
}

/// The duration of a test that `make e2e-internet` runs for much longer.
fn duration(usually: u64, in_full: u64) -> Duration {
    Duration::from_secs(if std::env::var_os("WEFT_IN_FULL").is_some() {
        in_full
    } else {
        usually
    })
}

/// Traffic fails over from a killed gateway within two seconds.
fn killed_gateway(fabric: &Fabric) -> Result<()> {
    let (mut hosts, _wan) = two_sites(fabric, sites(3))?;
    let containers = attach_each(fabric, &hosts)?;
    let (from, to) = (&containers[2], &containers[5]);
    soon(from, to)?;
    let _echo = Echo::start(to.netns())?;
    let flow = Flow::start(from.netns(), to.address(), Duration::from_millis(10))?;
    let stream = TcpFlow::start(from, to, Duration::from_millis(10))?;
    deadline::pause(SECOND);
    let used = relays(&hosts[2], &hosts[5])?;
    let gateway = hosts
        .iter()
        .position(|host| Some(host.name()) == used.first().map(String::as_str));
    hosts[gateway.with_context(|| format!("no gateway in {used:?}"))?].kill()?;
    deadline::pause(5 * SECOND);
    let (report, carried) = (flow.finish()?, stream.finish()?);
    ensure!(report.arrives_at_the_end(), "it was never answered again");
    ensure_in_time!(
        report.longest_silence() < 2 * SECOND,
        "silent for {:?}",
        report.longest_silence()
    );
    ensure!(carried.bytes > 0, "the stream broke");
    ensure!(
        relays(&hosts[2], &hosts[5])?.first() != used.first(),
        "still through {used:?}"
    );
    Ok(())
}

#[test]
fn the_public_address_of_a_site_changes_and_no_stream_breaks() -> Result<()> {
    scenario(|fabric| {
        let (hosts, wan) = two_sites(fabric, sites(2))?;
        let containers = attach_each(fabric, &hosts)?;
        let (from, to) = (&containers[1], &containers[3]);
        soon(from, to)?;
        let stream = TcpFlow::start(from, to, Duration::from_millis(10))?;
        deadline::pause(SECOND);
        let moved = deadline::now();
        wan.move_public_address(1)?;
        wan.restart_nat(1)?;
        deadline::pause(8 * SECOND);
        let end = deadline::now();
        let carried = stream.finish()?;
        let gap = carried.longest_gap(moved, end);
        ensure_in_time!(gap < 5 * SECOND, "nothing arrived for {gap:?}");
        Ok(())
    })
}

/// Joins two gateways, of which the second dials `target`, and waits until their containers talk.
fn join_at(fabric: &Fabric, hosts: &mut [Host; 2], target: &str) -> Result<()> {
    hosts.iter_mut().for_each(|host| host.set_secret(SECRET));
    hosts[0].launch(&["--site", "east", "--gateway"])?;
    hosts[1].launch(&["--site", "west", "--gateway", target])?;
    settle(hosts)?;
    let containers = attach_each(fabric, hosts)?;
    soon(&containers[0], &containers[1])
}

#[test]
fn frames_follow_quic_through_a_forwarded_port() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = [
            fabric.host_on("east1", &[0])?,
            fabric.host_on("west1", &[1])?,
        ];
        let wan = Wan::new(fabric, &hosts)?;
        wan.allow_only(&[4433])?;
        let forwarded = "table ip forwarded { chain prerouting {
            type nat hook prerouting priority -100; udp dport 4433 redirect to 6783; }; }\n";
        kernel::nft(hosts[0].netns(), forwarded)?;
        let target = format!("quic://{}:4433", hosts[0].address());
        join_at(fabric, &mut hosts, &target)
    })
}

#[test]
fn a_gateway_that_is_dialled_at_its_second_address_sends_frames_from_there() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = [
            fabric.host_on("east1", &[0])?,
            fabric.host_on("west1", &[1])?,
        ];
        let wan = Wan::new(fabric, &hosts)?;
        wan.allow_only(&[OPEN_PORT])?;
        hosts[0].netns().ip("addr add 10.99.0.200/32 dev lo")?;
        join_at(fabric, &mut hosts, "quic://10.99.0.200")
    })
}

#[test]
fn a_path_with_a_small_mtu_between_the_sites_carries_large_packets() -> Result<()> {
    scenario(|fabric| {
        let (hosts, wan) = two_sites(fabric, sites(2))?;
        let containers = attach_each(fabric, &hosts)?;
        let (from, to) = (&containers[1], &containers[3]);
        soon(from, to)?;
        wan.set_mtu(1280)?;
        let _echo = Echo::start(to.netns())?;
        let sent = pattern(2_000_000);
        ensure!(
            tcp_round_trip(from.netns(), to.address(), &sent)? == sent,
            "TCP garbled"
        );
        // One process for each request: after the last of several, `ping` would wait only 200 ms
        // for the reply.
        let is_answered = || {
            let mut ping = Command::new("ping");
            ping.args("-n -q -M do -W 1 -c 1 -s 1422".split(' '))
                .arg(to.address().to_string());
            anyhow::Ok(from.netns().execute(&mut ping, "", 15 * SECOND)?.code == 0)
        };
        // A path that has just shrunk is noticed within three seconds.
        deadline::until_true("a full packet passes", 4 * SECOND, is_answered)?;
        deadline::until_true("full packets keep passing", 4 * SECOND, || {
            deadline::throughout("a full packet passes", 2 * SECOND, is_answered).map(|()| true)
        })?;
        Ok(())
    })
}

#[test]
fn two_sites_that_were_set_up_apart_stay_apart_and_the_error_says_what_to_do() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = [
            fabric.host_on("east1", &[0])?,
            fabric.host_on("west1", &[1])?,
        ];
        let _wan = Wan::new(fabric, &hosts)?;
        for (host, site) in hosts.iter_mut().zip(["east", "west"]) {
            host.set_secret(SECRET);
            host.launch(&["--site", site, "--gateway"])?;
            host.wait_ready()?;
        }
        let containers = attach_each(fabric, &hosts)?;
        ensure!(
            containers[0].address() == containers[1].address(),
            "the sites do not collide: this tests nothing"
        );
        hosts[1].peer_add_refused(&format!("quic://{}", hosts[0].address()), "weft reset")?;
        for host in &hosts {
            let status = host.wait_status("a split", Duration::from_secs(10), |status| {
                status["ipam"]["state"] == "split"
            })?;
            ensure!(status["peers"] == serde_json::json!([]), "{status:#}");
        }
        Ok(())
    })
}

#[test]
fn traffic_fails_over_from_a_killed_gateway_within_two_seconds_and_no_stream_breaks() -> Result<()>
{
    scenario(killed_gateway)
}
