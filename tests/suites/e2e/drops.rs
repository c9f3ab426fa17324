//! What Weft drops appears with its reason and container in the status, the events, the metrics and
//! the problems.

use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::Value;
use weft_tests::counters::Counters;
use weft_tests::host::{attach_each, mesh, settle};
use weft_tests::policies::file::{WEB, apply};
use weft_tests::problems::{self, Code, wait_problem};
use weft_tests::traffic::wait_reaches;
use weft_tests::{Container, Host, deadline, frames, kernel, scenario};

use crate::inspection::{prints, start};

const SOON: Duration = Duration::from_secs(10);

fn send(from: &Container, to: &str, count: usize) -> Result<()> {
    let socket = from
        .netns()
        .run(|| Ok(UdpSocket::bind((from.address(), 0))?))?;
    let to: SocketAddr = to.parse()?;
    socket.set_broadcast(true)?;
    (0..count).try_for_each(|_| Ok(socket.send_to(b"x", to).map(drop)?))
}

/// Returns how many frames of a container the status lists for a reason.
fn listed(host: &Host, container: &Container, reason: &str) -> Result<u64> {
    let status: Value = serde_json::from_str(&host.expect(&["status", "-o", "json"])?)?;
    let all = status["container_drops"].as_array().into_iter().flatten();
    let is_its = |one: &&Value| one["container"].as_str() == container.netns().path().to_str();
    Ok(all
        .filter(is_its)
        .filter(|one| one["reason"] == reason)
        .filter_map(|one| one["frames"].as_u64())
        .sum())
}

#[test]
fn each_limit_and_rule_names_its_container_and_the_setting_that_lifts_it() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(1)?;
        mesh(
            &mut hosts,
            &[
                "--multicast-limit=5",
                "--broadcast-limit=5",
                "--dns-limit=1",
            ],
        )?;
        let (host, mut culprit, mut other) = (
            &hosts[0],
            fabric.container("culprit")?,
            fabric.container("other")?,
        );
        let gateway = weft_tests::host::first_address(&host.expect(&["expose"])?)?;
        host.attach(&mut culprit)?;
        host.attach(&mut other)?;
        let events = start(fabric, host, &["events"])?;
        prints(&events, &["is attached with"])?;
        let cases = [
            (
                "239.1.1.1:9".to_owned(),
                "multicast-limit",
                "--multicast-limit",
            ),
            (
                "255.255.255.255:9".to_owned(),
                "broadcast-limit",
                "--broadcast-limit",
            ),
            (
                format!("{}:9", weft_api::DNS_ADDRESS),
                "dns-limit",
                "--dns-limit",
            ),
            (
                format!("{}:68", other.address()),
                "rogue-dhcp",
                "--no-spoof-check",
            ),
            (format!("{gateway}:6783"), "mesh-port", "--vxlan-port"),
        ];
        for (to, reason, _) in &cases {
            deadline::until_true(reason, SOON, || {
                send(&culprit, to, 500)?;
                Ok(listed(host, &culprit, reason)? > 0)
            })?;
            ensure!(listed(host, &other, reason)? == 0, "{reason}");
        }
        wait_problem(host, Code::LimitExceeded)?;
        wait_problem(host, Code::FramesForbidden)?;
        let problems = problems::in_status(host)?;
        let status = host.expect(&["status"])?;
        let (metrics, name) = (
            Counters::of(host)?,
            culprit.netns().path().display().to_string(),
        );
        for (_, reason, setting) in cases {
            let lifts =
                |one: &problems::Problem| one.subject == name && one.remedy.text.contains(setting);
            ensure!(problems.iter().any(lifts), "{problems:#?}");
            ensure!(status.contains(&format!("{name}: {reason}")), "{status}");
            let series = format!(
                "weft_container_dropped_frames_total{{container=\"{name}\",reason=\"{reason}\""
            );
            ensure!(metrics.sum(&series) > 0.0, "{series}");
        }
        prints(&events, &["multicast-limit", &format!("frames of {name}")])?;

        host.expect(&["detach", culprit.netns().name()])?;
        host.attach(&mut culprit)?;
        ensure!(
            listed(host, &culprit, "multicast-limit")? == 0,
            "a new container inherits no drops"
        );
        Ok(())
    })
}

#[test]
fn a_full_set_of_counters_lets_no_frame_through() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(1)?;
        kernel::pretend_old_kernel(&mut hosts[0])?;
        mesh(&mut hosts, &[])?;
        let (host, culprit) = (&hosts[0], attach_each(fabric, &hosts)?.remove(0));
        let elements: Vec<String> = (0..1024)
            .map(|mark| format!("x . {mark} timeout 1h"))
            .collect();
        kernel::nft(
            host.netns(),
            &format!(
                "add element bridge weft_latch-weft ports/dropped-ports {{ {} }}\n",
                elements.join(",")
            ),
        )?;
        let forged = frames::frame(frames::BROADCAST, [2, 0x99, 0, 0, 0, 1], b"forged");
        frames::send_frame(culprit.netns(), "eth0", &forged)?;
        host.wait_status("the drop is counted", SOON, |status| {
            status["drops"]["spoofed-mac"] == 1
        })?;
        ensure!(
            listed(host, &culprit, "spoofed-mac")? == 0,
            "the set is not full"
        );
        ensure!(
            !kernel::forwarding(host.netns())?
                .concat()
                .contains("02:99:00:00:00:01"),
            "the bridge saw it"
        );
        Ok(())
    })
}

#[test]
fn the_limit_between_sites_names_its_container_and_its_setting() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        hosts
            .iter_mut()
            .for_each(|host| host.set_secret("a secret of some length"));
        let east = format!("quic://{}", hosts[0].address());
        hosts[0].launch(&["--site=east", "--gateway", "--uplink-rate=100kbit"])?;
        hosts[1].launch(&["--site=west", "--gateway", &east])?;
        settle(&mut hosts)?;
        let containers = attach_each(fabric, &hosts)?;
        wait_reaches(containers[0].netns(), containers[1].address(), SOON)?;
        deadline::until_true("it is counted", SOON, || {
            send(
                &containers[0],
                &format!("{}:9", containers[1].address()),
                2000,
            )?;
            Ok(listed(&hosts[0], &containers[0], "site-limit")? > 0)
        })?;
        let problem = wait_problem(&hosts[0], Code::LimitExceeded)?;
        ensure!(problem.remedy.text.contains("--uplink-rate"), "{problem:?}");
        Ok(())
    })
}

#[test]
fn what_a_policy_drops_is_only_in_the_metrics() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(1)?;
        hosts[0].set_secret("a secret of some length");
        mesh(&mut hosts, &[])?;
        let host = &hosts[0];
        apply(fabric, host, WEB)?;
        let mut web = fabric.container("web")?;
        let mut other = fabric.container("other")?;
        host.attach_with(&mut web, &["--name", "web"])?;
        host.attach_with(&mut other, &["--name", "other"])?;
        for (to, reason) in [
            (format!("{}:9", web.address()), "policy-isolated"),
            ("255.255.255.255:9".to_owned(), "policy-broadcast"),
        ] {
            deadline::until_true(reason, SOON, || {
                send(&other, &to, 1)?;
                Ok(Counters::of(host)?.dropped(reason) > 0.0)
            })?;
        }
        let status = host.status()?;
        for key in ["problems", "container_drops"] {
            ensure!(status[key] == serde_json::json!([]), "{status:#}");
        }
        ensure!(status["drops"] == serde_json::json!({}), "{status:#}");
        let problems = problems::in_doctor(host)?;
        ensure!(
            problems
                .iter()
                .all(|problem| problem.code != Code::FramesForbidden),
            "{problems:#?}"
        );
        Ok(())
    })
}
