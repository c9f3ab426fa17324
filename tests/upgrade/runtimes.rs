//! The containers of Docker and Podman, through an upgrade and a rollback.
//!
//! Each host has a container on `front`, on `back` and on the shared network `weft`. The baseline
//! lets all of them talk. This build keeps the first two networks private, on its own hosts.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use weft_tests::docker::InstalledDocker;
use weft_tests::{Machine, deadline, scenario};

use crate::SOON;
use crate::builds::{Build, Builds};
use crate::stored::{install, persist, shell};

const SHARED: &str = "weft";
const NETWORKS: [&str; 3] = ["front", "back", SHARED];
/// As the baseline's guide has it.
const RUN: &str = "docker run --dns 169.254.32.53";
const PING: &str = "ping -c 1 -W 1";

struct Service {
    host: usize,
    network: &'static str,
    name: String,
    address: String,
}

impl Service {
    fn start(machines: &[Machine], host: usize, network: &'static str) -> Result<Self> {
        let name = format!("{network}{host}");
        let address = machines[host].shell(&format!(
            "{RUN} --detach --name {name} --network {network} busybox /pause >/dev/null &&
            docker inspect --format '{{{{.NetworkSettings.Networks.{network}.IPAddress}}}}' {name}"
        ))?;
        Ok(Self {
            host,
            network,
            name,
            address: address.trim().to_owned(),
        })
    }

    fn is_private(&self, is_upgraded: [bool; 2]) -> bool {
        is_upgraded[self.host] && self.network != SHARED
    }
}

/// Checks who reaches whom: within a network by name, and otherwise by address.
fn check_reach(machines: &[Machine], services: &[Service], is_upgraded: [bool; 2]) -> Result<()> {
    for from in services {
        let mut expected = BTreeSet::new();
        let mut pings = Vec::new();
        for to in services {
            let Service { name, address, .. } = to;
            let is_member = from.network == to.network;
            if is_member || !(from.is_private(is_upgraded) || to.is_private(is_upgraded)) {
                expected.insert(name.as_str());
            }
            let target = if is_member { name } else { address };
            pings.push(format!("{PING} {target} >/dev/null && echo {name} &"));
        }
        let line = format!("docker exec {} sh -c '{} wait'", from.name, pings.join(" "));
        deadline::until(&format!("{} reaches {expected:?}", from.name), SOON, || {
            let answered = machines[from.host].shell(&line)?;
            let reached: BTreeSet<&str> = answered.lines().collect();
            ensure!(reached == expected, "it reaches {reached:?}");
            Ok(Some(()))
        })?;
    }
    Ok(())
}

/// An upgraded host names the one that leaves its private networks open, and nothing else is wrong.
fn check_problems(machines: &[Machine], is_upgraded: [bool; 2]) -> Result<()> {
    for (host, other) in [(0, 1), (1, 0)] {
        let is_ahead = is_upgraded[host] && !is_upgraded[other];
        let expected = vec!["network-unenforced"; if is_ahead { 2 } else { 0 }];
        let name = machines[other].host().name();
        deadline::until(&format!("the problems are {expected:?}"), SOON, || {
            let status = machines[host].host().status()?;
            let problems = status["problems"].as_array().context("no problems")?;
            let codes = Vec::from_iter(problems.iter().map(|problem| &problem["code"]));
            let mut remedies = problems.iter().map(|problem| problem["remedy"].to_string());
            ensure!(
                json!(codes) == json!(expected) && remedies.all(|remedy| remedy.contains(name)),
                "{problems:#?}"
            );
            Ok(Some(()))
        })?;
    }
    Ok(())
}

/// Starts a container that reaches `back` on both hosts, and removes it.
fn visit(machine: &Machine) -> Result<()> {
    let pings = format!("until {PING} back0 && {PING} back1; do sleep 1; done");
    let line = format!("{RUN} --rm --network back busybox sh -c '{pings}'");
    machine.shell(&line).map(drop)
}

#[test]
fn dockers_networks_become_private_host_by_host_and_keep_their_members() -> Result<()> {
    scenario(|fabric| {
        let Builds {
            running: old,
            other: new,
        } = &Builds::find(fabric)?;
        // Declared first, so that the machines end before their cgroups are removed.
        let mut dockers = Vec::new();
        let machines = Machine::several(fabric, 2)?;
        let mut services = Vec::new();
        let set_up = ["$weft init", "ssh host1 weft token | $weft join -"];
        for (host, machine) in machines.iter().enumerate() {
            dockers.push(InstalledDocker::start(fabric, machine)?);
            shell(machine, &old.weft, set_up[host])?;
            for network in NETWORKS {
                if network != SHARED {
                    let create = "docker network create -d weft --ipam-driver weft";
                    machine.shell(&format!("{create} {network}"))?;
                }
                services.push(Service::start(&machines, host, network)?);
            }
        }

        let mut is_upgraded = [false; 2];
        check_reach(&machines, &services, is_upgraded)?;
        for host in [0, 1, 0, 1] {
            is_upgraded[host] ^= true;
            install(
                &machines,
                &[host],
                if is_upgraded[host] { new } else { old },
            )
            .and_then(|()| check_problems(&machines, is_upgraded))
            .and_then(|()| check_reach(&machines, &services, is_upgraded))
            .and_then(|()| visit(&machines[host]))
            .with_context(|| format!("upgraded: {is_upgraded:?}"))?;
        }

        // An upgrade restarts the router before the plugin, and a container may start in between.
        install(&machines, &[0], new)?;
        machines[0].shell(&format!(
            "pid=$(ss -xlp src /run/docker/plugins/weft.sock | grep -oP 'pid=\\K\\d+')
            kill $pid; tail --pid=$pid -f /dev/null
            {}/weft-docker &>>/var/log/weft-docker.log &",
            old.plugins.display()
        ))?;
        visit(&machines[0]).context("with the baseline's plugin on this build's router")
    })
}

/// Returns the command with which netavark has a build's plugin set a container up or tear it down.
fn netavark(build: &Build, verb: &str, name: &str) -> String {
    let input = json!({
        "container_id": name,
        "container_name": name,
        "network": {"name": "pods", "driver": "weft", "dns_enabled": true},
        "network_options": {"interface_name": "eth0"},
    });
    let plugin = build.plugins.join("weft-net");
    let (plugin, socket) = (plugin.display(), weft_api::DEFAULT_SOCKET);
    format!("echo '{input}' | {plugin} netavark {socket} {verb} /run/netns/{name}")
}

#[test]
fn podmans_plugin_of_either_build_works_with_the_router_of_the_other() -> Result<()> {
    scenario(|fabric| {
        let mut builds = Builds::find(fabric)?;
        let machines = Machine::several(fabric, 1)?;
        let machine = &machines[0];
        install(&machines, &[0], &builds.running)?;
        machine.shell("ip netns add user; weft attach user")?;
        for name in ["first", "second"] {
            let ping = format!("ip netns exec user {PING} {name}");
            machine.shell(&format!("ip netns add {name}"))?;
            machine.shell(&netavark(&builds.other, "setup", name))?;
            persist(machine, &builds.running.weft, &ping)?;

            builds.switch();
            install(&machines, &[0], &builds.running)?;
            persist(machine, &builds.running.weft, &ping)?;
            machine.shell(&netavark(&builds.other, "teardown", name))?;
            let left = machine.shell("weft status attachments")?;
            ensure!(!left.contains(name), "{left}");
        }
        Ok(())
    })
}

#[test]
fn weft_attach_of_either_build_sets_up_names_with_the_router_of_the_other() -> Result<()> {
    scenario(|fabric| {
        let mut builds = Builds::find(fabric)?;
        let machines = Machine::several(fabric, 1)?;
        for name in ["first", "second"] {
            install(&machines, &[0], &builds.running)?;
            let attach = format!("ip netns add {name}; $weft attach {name}");
            shell(&machines[0], &builds.other.weft, &attach)?;
            let ping = format!("ip netns exec {name} {PING} {name}");
            persist(&machines[0], &builds.running.weft, &ping).context(builds.other.name)?;
            builds.switch();
        }
        Ok(())
    })
}

/// Under a policy, a container of Docker stays closed until its plugin has named it.
#[test]
fn a_pod_on_a_cni_network_called_docker_is_not_taken_for_one_of_dockers() -> Result<()> {
    scenario(|fabric| {
        let builds = Builds::find(fabric)?;
        let machines = Machine::several(fabric, 1)?;
        let weft = &builds.running.weft;
        let network = json!({"cniVersion": "1.0.0", "name": "docker", "type": "weft-net"});
        for line in [
            "$weft init",
            "echo \"$policy\" | weft policy apply -",
            "ip netns add user; ip netns add pod; weft attach user --address 10.32.0.5",
            &format!(
                "echo '{network}' | CNI_COMMAND=ADD CNI_CONTAINERID=pod CNI_IFNAME=eth0 \
                 CNI_NETNS=/run/netns/pod CNI_PATH=/opt/cni/bin weft-net"
            ),
        ] {
            shell(&machines[0], weft, line)?;
        }
        for build in [&builds.running, &builds.other] {
            install(&machines, &[0], build)?;
            let ping = format!("weft status --wait && ip netns exec pod {PING} 10.32.0.5");
            persist(&machines[0], weft, &ping).context(build.name)?;
        }
        Ok(())
    })
}
