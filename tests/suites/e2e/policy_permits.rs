//! A router enforces the last policies that it had. What it knows nothing about, it leaves closed
//! and reports.

use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::json;
use weft_api::{Client, ContainerLabels, DockerAttach, Namespace, Request, Response};
use weft_tests::counters::Counters;
use weft_tests::policies::file::{WEB, apply, two_hosts};
use weft_tests::problems::{Code, wait_problem};
use weft_tests::traffic::{reaches, wait_reaches};
use weft_tests::{Container, Fabric, Host, deadline, scenario};

use super::policy_gaps::{JAIL, hears, shell, udp};
use super::policy_limits::launch;

const LIMIT: Duration = Duration::from_secs(30);
const PERMITS: &str = "permit/";

/// Drops a host's gossip sessions, and leaves VXLAN working.
pub(super) const CUT: &str = "nft 'add table inet cut
    add chain inet cut in { type filter hook input priority 0; }
    add rule inet cut in tcp dport 6783 drop
    add rule inet cut in tcp sport 6783 drop'";
pub(super) const HEAL: &str = "nft delete table inet cut";

/// Attaches a container without a name, as Docker does.
fn start_in_docker(fabric: &Fabric, host: &Host, id: &str) -> Result<Container> {
    let mut container = fabric.container(id)?;
    let namespace = Namespace::open(container.netns().name())?;
    let request = Request::DockerAttach(DockerAttach::new(id, id));
    let answer = Client::new(host.socket()).call_with(&request, &namespace.into_descriptors()?)?;
    let Response::Addresses(addresses) = answer else {
        anyhow::bail!("{answer:?}")
    };
    container.set_address(weft_tests::host::first_address(&addresses[0])?);
    Ok(container)
}

fn send_name(host: &Host, id: &str, name: &str) -> Result<()> {
    let request = Request::SetNames {
        id: id.to_owned(),
        names: vec![name.to_owned()],
        labels: ContainerLabels::new(),
        image_labels: [].into(),
    };
    Ok(Client::new(host.socket()).call(&request).map(drop)?)
}

fn wait_closed(host: &Host, count: usize) -> Result<()> {
    let has_count = |status: &serde_json::Value| {
        status["policies"]["closed"]
            .as_array()
            .is_some_and(|closed| closed.len() == count)
    };
    host.wait_status(&format!("{count} containers are closed"), LIMIT, has_count)
        .map(drop)
}

pub(super) fn lose_state(host: &mut Host) -> Result<()> {
    host.kill()?;
    for file in std::fs::read_dir(host.state_dir())? {
        let path = file?.path();
        if path.is_file() && !path.ends_with("identity") {
            std::fs::remove_file(path)?;
        }
    }
    Ok(())
}

#[test]
fn a_container_is_closed_until_it_has_its_names_and_loses_no_packet() -> Result<()> {
    scenario(|fabric| {
        let mut host = fabric.host("host1")?;
        let [_web, _front, other] = launch(fabric, &mut host)?;
        let early = start_in_docker(fabric, &host, "early")?;
        wait_reaches(early.netns(), other.address(), LIMIT)?;
        ensure!(
            !host.netns().filters()?.contains(PERMITS),
            "a cluster that never had a policy has no permits"
        );
        host.expect(&["detach", "--id", "early", early.netns().name()])?;

        apply(fabric, &host, JAIL)?;
        let server = udp(&other, 9000)?;
        for (name, arrives) in [("web", false), ("free", true)] {
            let id = format!("docker-{name}");
            let container = start_in_docker(fabric, &host, &id)?;
            // The container asks only once, so the datagram arrives only if the router answers that
            // request.
            container
                .netns()
                .ip("ntable change name arp_cache dev eth0 retrans 600000")?;
            udp(&container, 0)?.send_to(b"first", (other.address(), 9000))?;
            wait_closed(&host, 1)?;
            // The datagram must also survive the second gratuitous ARP of the attachment.
            deadline::pause(Duration::from_millis(1500));
            ensure!(!hears(&server));
            send_name(&host, &id, name)?;
            if arrives {
                deadline::until_true("the first datagram arrives", LIMIT, || Ok(hears(&server)))?;
            } else {
                let is_denied = || Ok(Counters::of(&host)?.dropped("policy-isolated") > 0.0);
                deadline::until_true("its policy denies the first datagram", LIMIT, is_denied)?;
                ensure!(!hears(&server));
            }
        }
        let is_counted = || Ok(Counters::of(&host)?.dropped("policy-pending") > 0.0);
        deadline::until_true("the frames of closed ports are counted", LIMIT, is_counted).map(drop)
    })
}

#[test]
fn containers_whose_names_no_peer_has_stay_closed_until_they_are_attached_again() -> Result<()> {
    scenario(|fabric| {
        let (mut hosts, [mut web, _front, other]) = two_hosts(fabric)?;
        let peer = hosts[1].address().to_string();
        apply(fabric, &hosts[1], WEB)?;
        lose_state(&mut hosts[0])?;
        hosts[1].wait_reaches(&[], LIMIT)?;
        hosts[1].expect(&["peer", "remove", "--force", "host1"])?;
        hosts[0].launch(&[&peer])?;
        wait_problem(&hosts[0], Code::ContainerClosed)?;
        ensure!(hosts[0].weft(&["doctor"])?.code == 1);
        ensure!(!reaches(other.netns(), web.address())? && !reaches(web.netns(), other.address())?);

        hosts[0].wait_ready()?;
        hosts[0].attach_with(&mut web, &["--name", "web"])?;
        wait_reaches(web.netns(), other.address(), LIMIT)?;
        ensure!(!reaches(other.netns(), web.address())?);
        Ok(())
    })
}

#[test]
fn a_cut_off_router_is_named_and_enforces_its_saved_policies_on_new_containers_too() -> Result<()> {
    scenario(|fabric| {
        let (mut hosts, [web, front, other]) = two_hosts(fabric)?;
        let peer = hosts[0].address().to_string();
        let is_in_force = || Ok(apply(fabric, &hosts[0], JAIL)? == "1 policy unchanged\n");
        deadline::until_true("both hosts enforce the first policy", LIMIT, is_in_force)?;
        hosts[1].terminate()?;
        shell(&hosts[1], CUT)?;
        let stricter = JAIL.replace("{matchLabels: {name: web}}", "{matchLabels: {name: other}}");
        let said = apply(fabric, &hosts[0], &stricter)?;
        ensure!(said.contains("not in force on host2"), "{said}");
        let tested = hosts[0]
            .weft(&["policy", "test", "web", "other", "80"])?
            .stdout;
        ensure!(
            tested.starts_with("unknown: ") && tested.contains("host2"),
            "{tested}"
        );
        ensure!(hosts[0].status()?["policies"]["lagging"] == json!(["host2"]));

        hosts[1].launch(&[&peer])?;
        hosts[1].wait_ready()?;
        let mut new = fabric.container("new")?;
        hosts[1].attach_with(&mut new, &["--name", "new"])?;
        let mut jailed = fabric.container("jailed")?;
        hosts[1].attach_with(&mut jailed, &["--name", "web"])?;
        for _ in 0..2 {
            wait_reaches(front.netns(), new.address(), LIMIT)?;
            wait_reaches(front.netns(), other.address(), LIMIT)?;
            ensure!(!reaches(front.netns(), jailed.address())?);
            wait_closed(&hosts[1], 0)?;
            wait_problem(&hosts[1], Code::PoliciesStale)?;
            hosts[1].kill()?;
            hosts[1].launch(&[&peer])?;
        }

        shell(&hosts[1], HEAL)?;
        hosts[1].wait_ready()?;
        hosts[0].peer_add(&hosts[1])?;
        hosts[0].wait_status("no host lags", LIMIT, |status| {
            status["policies"]["lagging"] == json!([])
        })?;
        wait_reaches(web.netns(), new.address(), LIMIT)?;
        ensure!(!reaches(web.netns(), other.address())?);
        Ok(())
    })
}

#[test]
fn a_new_host_attaches_no_container_until_a_peer_has_answered() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        let peer = hosts[1].address().to_string();
        hosts[0].launch(&["--range", "none", &peer])?;
        hosts[0].wait_answers()?;
        let mut containers = [fabric.container("one")?, fabric.container("two")?];
        let netns = containers[0].netns().name();
        let refused = hosts[0].weft(&[
            "attach",
            "--timeout",
            "3s",
            "--address",
            "10.32.0.1/24",
            netns,
        ])?;
        ensure!(
            refused.code == 4 && refused.stderr.contains("no peer has sent"),
            "{refused:?}"
        );
        wait_problem(&hosts[0], Code::PoliciesUnknown)?;

        let first = hosts[0].address().to_string();
        hosts[1].launch(&["--range", "none", &first])?;
        for (container, address) in containers.iter_mut().zip(["10.32.0.1/24", "10.32.0.2/24"]) {
            hosts[0].attach_with(container, &["--address", address, "--timeout", "30s"])?;
        }
        ensure!(!hosts[0].netns().filters()?.contains(PERMITS));
        wait_reaches(containers[0].netns(), containers[1].address(), LIMIT).map(drop)
    })
}

#[test]
fn policies_that_every_host_has_lost_keep_the_containers_closed_until_they_are_applied_again()
-> Result<()> {
    scenario(|fabric| {
        let mut host = fabric.host("host1")?;
        let [mut web, _front, mut other] = launch(fabric, &mut host)?;
        apply(fabric, &host, WEB)?;
        lose_state(&mut host)?;
        host.launch(&[])?;
        host.wait_answers()?;
        host.expect(&["found", "--force"])?;
        wait_closed(&host, 3)?;
        let refused = host.weft(&[
            "attach",
            "--timeout",
            "1s",
            "--name",
            "web",
            web.netns().name(),
        ])?;
        ensure!(
            refused.code == 4 && refused.stderr.contains("weft policy apply"),
            "{refused:?}"
        );
        ensure!(host.status()?["ready"] == false && host.weft(&["policy", "export"])?.code == 1);

        apply(fabric, &host, WEB)?;
        host.attach_with(&mut web, &["--name", "web"])?;
        host.attach_with(&mut other, &["--name", "other"])?;
        wait_reaches(web.netns(), other.address(), LIMIT)?;
        ensure!(!reaches(other.netns(), web.address())?);
        Ok(())
    })
}
