//! Every option in the tables of `docs/docker.md`, on two hosts.
//!
//! ```text
//!   host1: server, and the Compose service `api`
//!   host2: client, odd, and one container on each other network
//! ```

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use anyhow::{Context as _, Result, ensure};
use weft_tests::host::mesh;
use weft_tests::problems::{self, Code, follow_remedy, wait_problem};
use weft_tests::{Docker, Host, deadline, scenario};

use super::SERVICES;

const GUIDE: &str = include_str!("../../../../docs/docker.md");

/// What every script can use.
const PRELUDE: &str = r#"exec 2>&1
create() { docker network create -d weft --ipam-driver weft "$@"; }
start() {
  docker run -d --stop-timeout 0 "$@" box:1 \
    sh -c 'hostname > /tmp/index.html; exec httpd -f -h /tmp'
}
inside() { name=$1; shift; docker exec "$name" busybox timeout 5 busybox "$@"; }
page() { inside "$1" wget -q -O - "http://$2"; }
local_page() { busybox timeout 5 busybox wget -Y off -q -O - "http://$1"; }
up() { echo "{version: '2.4', $1}" | docker-compose --project-name shop --file - up --detach; }
"#;

/// The scripts that start the containers of each host.
const SETUP: [&str; 2] = [
    r#"start --name server --network weft --network-alias www.example \
         --hostname front --domainname lab.example --ip 10.32.0.7 -p 8080:80
       up "services: {api: {image: 'box:1',
             command: [sh, -c, 'hostname > /tmp/index.html; exec httpd -f -h /tmp'],
             container_name: first.api, hostname: back, dns: 169.254.32.53, ports: ['8081:80'],
             stop_grace_period: 0s,
             mac_address: '02:00:00:00:00:08',
             networks: {net: {aliases: [api.example], ipv4_address: 10.32.0.8, priority: 5}}}},
           networks: {net: {external: true, name: weft}}""#,
    "create --subnet 10.32.5.0/24 --attachable --scope local --label owner=ops part
     docker network create --config-only --ipam-driver weft --subnet 10.32.0.0/12 \
       --ip-range 10.32.6.0/24 template
     docker network create -d weft --config-from template ranged
     create --internal inner
     start --name client --network weft --dns 169.254.32.53 --dns-search example \
       --dns-option attempts:3 \
       --add-host printer:192.0.2.9 --sysctl net.ipv4.ip_default_ttl=33 \
       --expose 80 -P -p 127.0.0.1:53:53/udp
     start --name left-out --label com.docker.compose.project=shop --dns 169.254.32.53
     start --name in-part --network part
     start --name in-range --network ranged
     start --name odd --network name=inner,driver-opt=speed=9 --link server:sql \
       --link-local-ip 169.254.7.7 \
       --dns 192.0.2.9 --dns 169.254.32.53 -p 8082:80
     docker network connect inner in-part",
];

/// The options that work or draw a warning: the row, a script for host2, and what it prints sooner
/// or later.
const ACCEPTED: &[(&str, &str, &str)] = &[
    ("--driver", "page client server", "front"),
    ("--subnet", "inside in-part ip address", "inet 10.32.5."),
    ("--ip-range", "inside in-range ip address", "inet 10.32.6."),
    ("--config-from", "page in-range 10.32.0.7", "front"),
    (
        "--internal",
        "page odd in-part && ! inside odd ip route | grep default && echo closed",
        "closed",
    ),
    (
        "--attachable",
        "docker network inspect -f '{{.Attachable}}' part",
        "true",
    ),
    (
        "--label",
        "docker network ls --filter label=owner=ops",
        "part",
    ),
    (
        "--scope",
        "docker network inspect -f '{{.Scope}}' part",
        "local",
    ),
    ("--network", "page client api", "back"),
    (
        "--network",
        "problems",
        "--network bridge of left-out does not work",
    ),
    (
        "--network container:",
        "docker run --rm --network container:client box:1 wget -q -O - server",
        "front",
    ),
    ("--name", "page client first.api", "back"),
    ("--network-alias", "page client www.example", "front"),
    ("--network-alias", "page client api.example", "back"),
    (
        "--hostname",
        "page client front && page client back",
        "front\nback",
    ),
    ("--domainname", "page client front.lab.example", "front"),
    (
        "--ip",
        "page client 10.32.0.7 && page client 10.32.0.8",
        "front\nback",
    ),
    (
        "--mac-address",
        "page client 10.32.0.8 && inside client ip neigh",
        "02:00:00:00:00:08",
    ),
    (
        "--publish",
        "local_page $HOST1:8080 && local_page $HOST1:8081",
        "front\nback",
    ),
    ("--publish", "problems", "--publish of odd does not work"),
    (
        "--publish-all",
        "local_page 127.0.0.1:$(docker port client 80 | sed 's/.*://;q') && echo open",
        "open",
    ),
    ("--dns", "page odd in-part && echo resolved", "resolved"),
    ("--dns-search", "page client www", "front"),
    (
        "--dns-option",
        "inside client cat /etc/resolv.conf",
        "attempts:3",
    ),
    (
        "--add-host",
        "inside client cat /etc/hosts",
        "192.0.2.9\tprinter",
    ),
    (
        "--sysctl",
        "inside client cat /proc/sys/net/ipv4/ip_default_ttl",
        "33",
    ),
    ("--link", "problems", "--network-alias sql"),
    (
        "--link-local-ip",
        "problems",
        "--link-local-ip 169.254.7.7 of odd",
    ),
    ("driver-opt", "problems", "driver-opt speed of odd"),
];

/// The options that are refused: the row, a script for host2, and part of its error.
const REFUSED: &[(&str, &str, &str)] = &[
    (
        "--ipam-driver",
        "docker network create -d weft other",
        "add --ipam-driver weft",
    ),
    (
        "--subnet",
        "create --subnet 172.20.0.0/24 other",
        "use --subnet 10.32.0.0/13",
    ),
    (
        "--subnet",
        "create --subnet 10.32.8.0/24 --subnet 10.32.9.0/24 other",
        "remove the second --subnet",
    ),
    (
        "--gateway",
        "create --subnet 10.32.8.0/24 --gateway 10.32.8.1 other",
        "remove --gateway",
    ),
    (
        "--aux-address",
        "create --subnet 10.32.8.0/24 --aux-address a=10.32.8.9 other",
        "remove --aux-address",
    ),
    ("--ipv6", "create --ipv6 other", "remove --ipv6"),
    (
        "--opt",
        "create --opt com.docker.network.driver.mtu=1200 other",
        "remove --opt",
    ),
    (
        "--ipam-opt",
        "create --ipam-opt a=b other",
        "remove --ipam-opt",
    ),
    ("--scope", "create --scope swarm other", "swarm"),
    ("--ingress", "create --ingress other", "ngress network"),
    ("--ip", "start --network weft --ip 10.32.0.7", "10.32.0.7"),
    (
        "--publish",
        "start --network weft -p 53:53/udp",
        "publish port 53 on one address",
    ),
    ("--ip6", "start --network weft --ip6 fd00::7", "subnet"),
    (
        "--opt",
        r#"up "services: {a: {image: 'box:1', command: sh}},
               networks: {default: {driver: weft, ipam: {driver: weft}, driver_opts: {a: b}}}""#,
        "driver_opts",
    ),
];

/// Gives a host a `docker` and a `docker-compose` that use its own daemon, and `problems`, which
/// prints its status.
pub(super) fn install_commands(host: &Host, docker: &Docker) -> Result<()> {
    let directory = host.socket().with_file_name("bin");
    fs::create_dir_all(&directory)?;
    let engine = format!("PATH=${{PATH#*:}} DOCKER_HOST={}", docker.url());
    let weft = weft_tests::host::binary()?;
    for (name, line) in [
        ("docker", format!("{engine} docker")),
        ("docker-compose", format!("{engine} docker-compose")),
        (
            "problems",
            format!(
                "'{}' --socket '{}' status -o json",
                weft.display(),
                host.socket().display()
            ),
        ),
    ] {
        fs::write(directory.join(name), format!("#!/bin/sh\n{line} \"$@\"\n"))?;
        fs::set_permissions(directory.join(name), fs::Permissions::from_mode(0o755))?;
    }
    Ok(())
}

/// Runs a script that must succeed, and returns its output and its errors.
fn shell(host: &Host, script: &str) -> Result<String> {
    problems::run(
        host,
        &[
            "sh".to_owned(),
            "-c".to_owned(),
            format!("{PRELUDE}{script}"),
        ],
    )
}

#[test]
fn every_row_of_the_guide_is_tested() -> Result<()> {
    let (_, section) = GUIDE
        .split_once("### Options")
        .context("the guide has no such section")?;
    let rows = section.lines().take_while(|line| !line.starts_with('#'));
    let rows: BTreeSet<&str> = rows
        .filter_map(|line| line.strip_prefix("| `")?.split(" | ").next())
        .flat_map(|options| options.split('`').step_by(2))
        .filter(|option| !option.is_empty())
        .collect();
    let tested: BTreeSet<&str> = ACCEPTED
        .iter()
        .chain(REFUSED)
        .map(|(row, ..)| *row)
        .collect();
    ensure!(
        rows == tested,
        "only in one: {:?}",
        Vec::from_iter(rows.symmetric_difference(&tested))
    );
    Ok(())
}

#[test]
fn every_option_works_or_says_what_to_change() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        let dockers = hosts
            .iter()
            .map(|host| Docker::start(fabric, host))
            .collect::<Result<Vec<_>>>()?;
        mesh(&mut hosts, &[])?;
        for ((host, docker), setup) in hosts.iter().zip(&dockers).zip(SETUP) {
            docker.wait()?;
            install_commands(host, docker)?;
            follow_remedy(host, Code::DockerNetworkMissing)?;
            shell(host, &format!("set -e\n{setup}"))?;
        }
        wait_problem(&hosts[1], Code::DockerOptionIgnored)?;
        let host1 = hosts[0].address();
        for (row, script, expected) in ACCEPTED {
            let run = || shell(&hosts[1], &format!("HOST1={host1}\n{script}\ntrue"));
            deadline::until_true(row, SERVICES, || Ok(run()?.contains(expected)))
                .with_context(|| format!("`{script}` prints {:?}", run()))?;
        }
        for (row, script, expected) in REFUSED {
            let printed = shell(&hosts[1], &format!("! {script}")).context(*row)?;
            ensure!(printed.contains(expected), "{row}: {printed}");
        }
        let warning = problems::find(&hosts[0], Code::DockerOptionIgnored)?;
        ensure!(
            warning.is_none(),
            "an option that works is reported: {warning:?}"
        );
        Ok(())
    })
}
