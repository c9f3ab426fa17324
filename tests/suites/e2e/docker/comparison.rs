//! `weft status` and `weft doctor` say where Docker and the router differ, and their remedies end
//! that.

use anyhow::{Context as _, Result, ensure};
use weft_tests::docker::IMAGE;
use weft_tests::host::mesh;
use weft_tests::problems::{Code, Problem, find, follow_remedy, wait_ended, wait_problem};
use weft_tests::{Docker, deadline, scenario};

use super::options::install_commands;
use super::{CREATE, SERVICES, words};

const RUN: &str = "run -d --stop-timeout 0 --dns 169.254.32.53";

/// Types the Docker command that a remedy names.
fn type_remedy(docker: &Docker, problem: &Problem) -> Result<()> {
    let command = problem
        .remedy
        .text
        .split('`')
        .rev()
        .find_map(|part| part.strip_prefix("docker "));
    words(docker, command.context("the remedy names no command")?).map(drop)
}

#[test]
fn a_prune_a_reset_and_a_new_range_are_reported_until_their_remedy_is_followed() -> Result<()> {
    scenario(|fabric| {
        let mut host = fabric.host("host1")?;
        let docker = &Docker::start(fabric, &host)?;
        host.launch(&[])?;
        host.found()?;
        docker.wait()?;
        install_commands(&host, docker)?;
        docker.expect(&CREATE)?;
        words(docker, "network create -d weft --ipam-driver weft spare")?;
        for (name, network) in [("web", "mynet"), ("job", "spare")] {
            words(
                docker,
                &format!("{RUN} --name {name} --network {network} {IMAGE} /bin/sleep 1000"),
            )?;
        }
        let is_known = || Ok(host.expect(&["status", "names"])?.contains("job"));
        deadline::until_true("the router knows the containers", SERVICES, is_known)?;
        words(docker, "stop job")?;
        words(docker, "network prune --force")?;
        ensure!(follow_remedy(&host, Code::DockerNetworkMissing)?.subject == "spare");

        words(docker, "network disconnect mynet web")?;
        type_remedy(docker, &wait_problem(&host, Code::DockerContainerDetached)?)?;
        wait_ended(&host, Code::DockerContainerDetached)?;

        host.expect(&["reset", "--yes"])?;
        host.process()?.wait(SERVICES)?;
        host.launch(&[])?;
        host.found()?;
        type_remedy(docker, &wait_problem(&host, Code::DockerContainerDetached)?)?;
        wait_ended(&host, Code::DockerContainerDetached)?;

        words(docker, "rm --force web job")?;
        host.terminate()?;
        host.launch(&["--range", "10.200.0.0/16", "--former-range", "10.32.0.0/12"])?;
        for network in ["mynet", "spare"] {
            let is_next =
                || {
                    Ok(find(&host, Code::DockerNetworkStale)?
                        .is_some_and(|one| one.subject == network))
                };
            deadline::until_true(network, SERVICES, is_next)?;
            type_remedy(docker, &wait_problem(&host, Code::DockerNetworkStale)?)?;
        }
        wait_ended(&host, Code::DockerNetworkStale)
    })
}

#[test]
fn the_doctor_names_a_missed_port_but_no_replica() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        let dockers = hosts
            .iter()
            .map(|host| Docker::start(fabric, host))
            .collect::<Result<Vec<_>>>()?;
        mesh(&mut hosts, &[])?;
        let serve = |docker: &Docker, options: &str, address: &str| {
            let run = format!("{RUN} --network mynet {options} {IMAGE} /bin/sh -c");
            let server = format!("exec busybox httpd -f -p {address}:3000");
            docker.expect(&[&Vec::from_iter(run.split_whitespace())[..], &[&server]].concat())
        };
        for docker in &dockers {
            docker.wait()?;
            docker.expect(&CREATE)?;
            let replica = "--network-alias replica -p 8001:3000";
            serve(docker, replica, "0.0.0.0")?;
        }
        serve(&dockers[0], "--name next -p 8002:3000", "127.0.0.1")?;
        let is_next =
            || {
                Ok(find(&hosts[0], Code::PublishedPortMissed)?
                    .is_some_and(|one| one.subject == "next"))
            };
        deadline::until_true("the doctor names the container", SERVICES, is_next)?;
        ensure!(
            wait_problem(&hosts[0], Code::PublishedPortMissed)?
                .message
                .contains("3000/tcp")
        );
        let warnings = weft_tests::problems::in_doctor(&hosts[1])?;
        ensure!(
            warnings
                .iter()
                .all(|one| one.code != Code::PublishedPortMissed && one.subject != "replica")
        );
        Ok(())
    })
}
