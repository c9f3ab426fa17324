//! What Docker's containers observe, through an upgrade and a rollback: what each name leads to,
//! who reaches whom, and which address a server sees.
//!
//! The baseline is the oracle. Any difference from it fails the test.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weft_tests::docker::InstalledDocker;
use weft_tests::{Machine, deadline, scenario};

use crate::builds::Builds;
use crate::stored::{install, shell};

const SETTLED: Duration = Duration::from_secs(90);

/// The host, the name and the networks of each container. `weft` is the shared network, and `local`
/// one of Docker's bridge driver.
const CONTAINERS: [(usize, &str, &[&str]); 9] = [
    (0, "proxy", &["front"]),
    (0, "app", &["front", "back"]),
    (0, "cache", &["back"]),
    (0, "mixed", &["back", "local"]),
    (0, "tool", &["weft"]),
    (1, "web", &["front"]),
    (1, "db", &["back"]),
    (1, "cache", &["back"]),
    (1, "admin", &["weft"]),
];
/// What containers look up besides each other's names. `host1` is exposed.
const OTHER_NAMES: [&str; 4] = [
    "host1",
    "host1.weft.internal",
    "db.weft.internal",
    "nothing",
];

/// Answers each request with its client's address.
const SERVER: &str = r##"mkdir -p /www/cgi-bin
printf "#!/bin/sh\necho; echo \$REMOTE_ADDR" >/www/cgi-bin/source; chmod +x /www/cgi-bin/source
exec httpd -f -p 0.0.0.0:80 -h /www"##;

/// As `ufw allow 6783; ufw enable` leaves a host.
const DROP_INPUT: &str = "set -e; iptables -A INPUT -i lo -j ACCEPT
iptables -A INPUT -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT
iptables -A INPUT -p icmp -j ACCEPT
for protocol in tcp udp; do iptables -A INPUT -p $protocol --dport 6783 -j ACCEPT; done
iptables -P INPUT DROP";

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Question {
    /// The addresses of this name.
    Name(String),
    /// The client's address, as the server at this address sees it.
    Source(String),
}

/// The answers by client and question; empty if there was none.
type Observations = BTreeMap<(&'static str, usize, Question), String>;

/// Starts the containers, and returns all their addresses on Weft.
fn start_containers(machines: &[Machine]) -> Result<Vec<String>> {
    for machine in machines {
        machine.shell(
            "set -e; docker network create local
            for name in front back; do docker network create -d weft --ipam-driver weft $name; done",
        )?;
    }
    let mut addresses = Vec::new();
    for (host, name, networks) in CONTAINERS {
        let machine = &machines[host];
        let first = networks[0];
        machine.shell(&format!(
            "docker run --detach --name {name} --network {first} busybox sh -c '{SERVER}'"
        ))?;
        for network in &networks[1..] {
            machine.shell(&format!("docker network connect {network} {name}"))?;
        }
        for network in networks.iter().filter(|network| **network != "local") {
            let field = format!(".NetworkSettings.Networks.{network}.IPAddress");
            let address = machine.shell(&format!("docker inspect -f '{{{{{field}}}}}' {name}"))?;
            addresses.push(address.trim().to_owned());
        }
    }
    Ok(addresses)
}

/// Has every container ask every question.
fn observe(machines: &[Machine], questions: &[Question]) -> Result<Observations> {
    let mut script = String::new();
    for (number, question) in questions.iter().enumerate() {
        let command = match question {
            Question::Name(name) => {
                format!("nslookup -type=a {name} | grep -A1 ^Name | grep ^Address | cut -c10-")
            }
            Question::Source(server) => format!("wget -qO- http://{server}/cgi-bin/source"),
        };
        script += &format!("(echo {number} $(timeout 3 {command} | sort -u)) 2>/dev/null &\n");
    }

    let mut observations = Observations::new();
    for (host, name, _) in CONTAINERS {
        let answers = machines[host].shell(&format!("docker exec {name} sh -c '{script} wait'"))?;
        for line in answers.lines() {
            let (number, answer) = line.split_once(' ').unwrap_or((line, ""));
            let question = questions[number.parse::<usize>()?].clone();
            observations.insert((name, host, question), answer.to_owned());
        }
    }
    ensure!(observations.len() == CONTAINERS.len() * questions.len());
    Ok(observations)
}

/// Returns what containers observe once that no longer changes.
fn settle(machines: &[Machine], questions: &[Question]) -> Result<Observations> {
    let mut last = observe(machines, questions)?;
    deadline::until("the answers have settled", SETTLED, || {
        let before = std::mem::replace(&mut last, observe(machines, questions)?);
        Ok((before == last).then_some(before))
    })?;
    Ok(last)
}

fn compare(baseline: &Observations, now: &Observations) -> Result<()> {
    let pairs = baseline.iter().zip(now.values());
    let differences = Vec::from_iter(pairs.filter(|((_, before), now)| before != now));
    ensure!(differences.is_empty(), "before and now: {differences:#?}");
    Ok(())
}

/// Starts a container that reaches a server of the other host by its name, and removes it.
fn visit(machine: &Machine) -> Result<()> {
    let pings = "until ping -c 1 -W 1 db && ping -c 1 -W 1 app; do sleep 1; done";
    let line = format!("docker run --rm --network back busybox sh -c '{pings}'");
    machine.shell(&line).map(drop)
}

fn upgrade_and_roll_back(drops_input: bool) -> Result<()> {
    scenario(|fabric| {
        let Builds {
            running: old,
            other: new,
        } = &Builds::find(fabric)?;
        // Declared first, so that the machines end before their cgroups are removed.
        let mut dockers = Vec::new();
        let machines = Machine::several(fabric, 2)?;
        let set_up = [
            "$weft init && weft expose",
            "ssh host1 weft token | $weft join -",
        ];
        for (machine, line) in machines.iter().zip(set_up) {
            dockers.push(InstalledDocker::start(fabric, machine)?);
            shell(machine, &old.weft, line)?;
            if drops_input {
                machine.shell(DROP_INPUT)?;
            }
        }
        let servers = start_containers(&machines)?;
        let names = CONTAINERS
            .iter()
            .map(|(_, name, _)| *name)
            .chain(OTHER_NAMES);
        let names = names.map(|name| Question::Name(name.to_owned()));
        let mut questions = Vec::from_iter(names.chain(servers.into_iter().map(Question::Source)));
        questions.sort();
        questions.dedup();

        let baseline = settle(&machines, &questions)?;
        let count = |is_name: bool| {
            let answered = baseline.iter().filter(|(_, answer)| !answer.is_empty());
            answered
                .filter(|(key, _)| matches!(key.2, Question::Name(_)) == is_name)
                .count()
        };
        ensure!(count(false) > 30 && count(true) > 30, "{baseline:#?}");

        for (host, build) in [(0, new), (1, new), (0, old), (1, old)] {
            install(&machines, &[host], build)?;
            deadline::until("containers observe what they did", SETTLED, || {
                compare(&baseline, &observe(&machines, &questions)?).map(Some)
            })
            .with_context(|| format!("after host {host} has changed to {}", build.name))?;
            machines[host].shell("weft status --wait")?;
            visit(&machines[host]).context(build.name)?;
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

#[test]
fn dockers_containers_observe_the_same_through_an_upgrade_and_a_rollback() -> Result<()> {
    upgrade_and_roll_back(false)
}

#[test]
fn they_observe_the_same_behind_an_input_chain_that_drops() -> Result<()> {
    upgrade_and_roll_back(true)
}
