//! Docker's containers on two hosts: one network, names, restarts, and nothing left at the end.

mod comparison;
mod names;
mod networks;
mod options;
mod restarts;

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weft_tests::docker::IMAGE;
use weft_tests::host::leases;
use weft_tests::host::mesh;
use weft_tests::problems::{Code, wait_ended, wait_problem};
use weft_tests::{Docker, Host, Netns, command, deadline, scenario};

const SOON: Duration = Duration::from_secs(15);
/// On a busy machine, Docker takes long to start containers.
const SERVICES: Duration = Duration::from_secs(60);

/// The setup commands that a user runs on every host.
const CREATE: [&str; 7] = [
    "network",
    "create",
    "-d",
    "weft",
    "--ipam-driver",
    "weft",
    "mynet",
];

/// Runs a command of Docker's client whose arguments have no spaces.
fn words(docker: &Docker, line: &str) -> Result<String> {
    if !line.contains("--mac-address") {
        return docker.expect(&Vec::from_iter(line.split_whitespace()));
    }
    // A newer client cannot pass that option to Docker 20.10, so prefer the distribution's.
    let mut client = Command::new("docker");
    client.env("PATH", format!("/usr/bin:{}", std::env::var("PATH")?));
    client
        .args(["--host", &docker.url()])
        .args(line.split_whitespace());
    command::run(&mut client, "", SERVICES)?.success(line)
}

/// Returns the network namespace and the address of a running container.
fn enter(docker: &Docker, name: &str) -> Result<(Netns, Ipv4Addr)> {
    let format = "{{.State.Pid}} {{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
    let printed = docker.expect(&["inspect", "-f", format, name])?;
    let (pid, address) = printed
        .split_once(' ')
        .context("the container has no address")?;
    Ok((Netns::of_process("docker", pid.parse()?)?, address.parse()?))
}

/// Waits until a container gets an answer to its ping.
fn wait_pings(docker: &Docker, from: &str, to: &str) -> Result<()> {
    let pinged = || {
        Ok(docker
            .docker(&["exec", from, "/bin/ping", "-c", "1", "-W", "1", to])?
            .code
            == 0)
    };
    deadline::until_true(&format!("{from} reaches {to}"), SOON, pinged).map(drop)
}

#[test]
fn the_services_of_the_compose_example_reach_each_other_from_two_hosts() -> Result<()> {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/docker/compose.yaml");
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        let dockers = hosts
            .iter()
            .map(|host| Docker::start(fabric, host))
            .collect::<Result<Vec<_>>>()?;
        mesh(&mut hosts, &[])?;
        for (docker, service) in dockers.iter().zip(["web", "visitor"]) {
            docker.wait()?;
            docker.expect(&["tag", IMAGE, "busybox"])?;
            docker.compose(&file, &["up", "--detach", service])?;
        }
        dockers[0].compose(&file, &["restart", "--timeout", "0", "web"])?;
        let said = || dockers[1].compose(&file, &["logs", "visitor"]);
        let greeted = || Ok(said()?.contains("hello from"));
        let read = deadline::until_true(
            "the visitor reads the page of the other host",
            SERVICES,
            greeted,
        );
        read.with_context(|| said().unwrap_or_default())?;
        // Even the first DNS query of a container is resolved within its Compose project.
        let finds = |project: &str, name: &str| -> Result<bool> {
            let label = format!("com.docker.compose.project={project}");
            let run = [
                "run",
                "--rm",
                "--label",
                &label,
                "--network",
                "shop_default",
            ];
            let ping = [IMAGE, "/bin/ping", "-c", "1", name];
            Ok(dockers[1].docker(&[&run[..], &ping].concat())?.code == 0)
        };
        ensure!(
            finds("shop", "web.weft.internal.")?,
            "its own project does not find web"
        );
        ensure!(
            finds("blog", "web.weft.internal.")?,
            "another project on its network does not find web"
        );
        ensure!(
            finds("blog", "web.shop")?,
            "another project does not find web.shop"
        );
        labels_decide_who_reads_the_page(
            &hosts[0],
            &dockers[1],
            &file.with_file_name("policy.yaml"),
        )?;
        dockers
            .iter()
            .try_for_each(|docker| docker.compose(&file, &["down"]).map(drop))
    })
}

/// Applies the example's policy on the host of `web`, and runs clients with different labels on the
/// other host.
fn labels_decide_who_reads_the_page(host: &Host, docker: &Docker, policy: &Path) -> Result<()> {
    let reads = |client: &str| -> Result<bool> {
        let fetch = "busybox timeout 3 wget -q -O - http://web.shop.weft.internal.";
        Ok(docker
            .docker(&["exec", client, "/bin/sh", "-c", fetch])?
            .stdout
            .contains("hello from"))
    };
    let start = |name: &str, project: &str, service: &str| -> Result<()> {
        let project = format!("--label=com.docker.compose.project={project}");
        let service = format!("--label=com.docker.compose.service={service}");
        let run = [
            "run",
            "-d",
            "--name",
            name,
            "--network",
            "shop_default",
            "--dns",
            "169.254.32.53",
        ];
        let unselectable = [
            "--label=routes[0]=a",
            "--label=about=Any text, of any length.",
        ];
        docker.expect(
            &[
                &run[..],
                &unselectable,
                &[&project, &service, IMAGE, "/bin/sleep", "1000"],
            ]
            .concat(),
        )?;
        let is_known = || {
            Ok(host
                .expect(&["status", "names", "-o", "json"])?
                .contains(&format!("\"{name}.")))
        };
        deadline::until_true(&format!("the host of web knows {name}"), SERVICES, is_known).map(drop)
    };
    start("stranger", "shop", "cron")?;
    start("namesake", "blog", "visitor")?;
    start("replica", "shop", "visitor")?;
    let said = host.expect(&["policy", "apply", &policy.display().to_string()])?;
    ensure!(
        !said.contains("shop/web:"),
        "a selector or the named port matches nothing: {said}"
    );
    deadline::until_true("the replica reads the page", SERVICES, || reads("replica"))?;
    ensure!(
        !reads("stranger")?,
        "another service of the project reads the page"
    );
    ensure!(
        !reads("namesake")?,
        "the visitor of another project reads the page"
    );
    docker
        .expect(&["rm", "-f", "stranger", "namesake", "replica"])
        .map(drop)
}

#[test]
fn containers_of_two_dockers_share_a_network_and_find_each_other_by_name() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        let mut dockers = hosts
            .iter()
            .map(|host| Docker::start(fabric, host))
            .collect::<Result<Vec<_>>>()?;
        mesh(&mut hosts, &[])?;
        for docker in &dockers {
            docker.wait()?;
            docker.expect(&CREATE)?;
        }
        let run = |docker: &Docker, name: &str, words: &[&str]| -> Result<String> {
            let common = [
                "run",
                "-d",
                "--name",
                name,
                "--network",
                "mynet",
                "--dns",
                "169.254.32.53",
            ];
            let search = ["--dns-search", "weft.internal"];
            docker
                .expect(&[&common[..], &search, words, &[IMAGE, "/bin/sleep", "1000"]].concat())?;
            let format = "{{.NetworkSettings.Networks.mynet.IPAddress}}";
            docker.expect(&["inspect", "-f", format, name])
        };
        let web = run(&dockers[0], "shop-web-1", &["--network-alias", "web"])?;
        let visitor = run(&dockers[1], "visitor", &[])?;
        ensure!(web != visitor, "both have {web}");
        wait_pings(&dockers[1], "visitor", &web)?;
        wait_pings(&dockers[1], "visitor", "web")?;
        wait_pings(&dockers[0], "shop-web-1", "visitor")?;

        run(&dockers[0], "brief", &[])?;
        let has_brief = |host: &Host| Ok(host.expect(&["status", "names"])?.contains("\n  brief "));
        deadline::until_true("the other host knows the container", SERVICES, || {
            has_brief(&hosts[1])
        })?;
        dockers[0].kill_plugin();
        wait_problem(&hosts[0], Code::DockerPluginDown)?;
        dockers[0].restart_plugin()?;
        wait_ended(&hosts[0], Code::DockerPluginDown)?;
        hosts[0].kill()?;
        dockers[0].expect(&["rm", "-f", "brief"])?; // The plugin cannot detach it now.
        let peer = hosts[1].address().to_string();
        hosts[0].launch(&[&peer])?;
        hosts[0].wait_ready()?;
        let is_gone = || {
            Ok(!hosts[0]
                .expect(&["status", "attachments"])?
                .contains("brief"))
        };
        deadline::until_true("the stale attachment is removed", SERVICES / 2, is_gone)?;
        wait_pings(&dockers[1], "visitor", "web")?;

        for (docker, name) in dockers.iter().zip(["shop-web-1", "visitor"]) {
            docker.expect(&["rm", "-f", name])?;
            docker.expect(&["network", "rm", "mynet"])?;
        }
        for host in &hosts {
            let status = host.status()?;
            let used = leases(&status).context("no figure")?;
            ensure!(
                used == 0 && status["attachments"] == serde_json::json!([]),
                "left over: {status:#}"
            );
            let links = host.netns().ip("-o link")?;
            ensure!(
                !links.contains(" wd") && !links.contains(" wv"),
                "left over: {links}"
            );
        }
        Ok(())
    })
}

/// Waits until a name has exactly these addresses for a container.
fn wait_resolves(docker: &Docker, client: &str, name: &str, expected: &[&str]) -> Result<()> {
    let resolves = || {
        let said = docker
            .docker(&["exec", client, "/bin/nslookup", "-type=a", name])?
            .stdout;
        let found: BTreeSet<&str> = said
            .split_whitespace()
            .filter(|word| word.starts_with("10."))
            .collect();
        Ok(found == expected.iter().copied().collect())
    };
    deadline::until_true(&format!("{name} is {expected:?}"), SERVICES, resolves).map(drop)
}

#[test]
fn other_hosts_resolve_what_docker_does_and_follow_its_health_checks() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        let mut dockers = hosts
            .iter()
            .map(|host| Docker::start(fabric, host))
            .collect::<Result<Vec<_>>>()?;
        mesh(&mut hosts, &[])?;
        for docker in &dockers {
            docker.wait()?;
            docker.expect(&[&CREATE[..], &["--subnet", "10.32.0.0/12"]].concat())?;
        }
        let run = |docker: &Docker, name: &str, options: &str| -> Result<String> {
            let common = format!(
                "run -d --name {name} --network mynet --dns 169.254.32.53 --stop-timeout 0"
            );
            let words = format!("{common} {options} {IMAGE} /bin/sleep 1000");
            docker.expect(&Vec::from_iter(words.split_whitespace()))?;
            docker.expect(&[
                "inspect",
                "-f",
                "{{.NetworkSettings.Networks.mynet.IPAddress}}",
                name,
            ])
        };
        let replica = "--network-alias web --label com.docker.compose.project=shop";
        let check = "--health-cmd cat</tmp/up --health-interval 1s --health-retries 1";
        let first = run(
            &dockers[0],
            "Peer_0.Example.com",
            &format!("{replica} {check} --hostname node1 --ip 10.32.0.2"),
        )?;
        run(&dockers[1], "client", "")?;
        for name in [
            "peer_0.example.com",
            "node1",
            "web",
            "web.mynet",
            "web.shop",
        ] {
            wait_resolves(&dockers[1], "client", name, &[&first])?;
        }
        let reverse = dockers[1].expect(&["exec", "client", "/bin/nslookup", &first])?;
        ensure!(reverse.contains("node1.shop.weft.internal"), "{reverse}");

        let second = run(
            &dockers[0],
            "second",
            &format!("{replica} --network-alias *.example --ip 10.32.7.7"),
        )?;
        ensure!(
            wait_problem(&hosts[0], Code::NameUnusable)?
                .message
                .contains("*.example")
        );
        ensure!(
            wait_problem(&hosts[0], Code::StaticAddressUnprotected)?
                .message
                .contains("10.32.7.7")
        );
        wait_resolves(&dockers[1], "client", "web", &[&second])?;
        wait_resolves(&dockers[1], "client", "node1", &[&first])?;
        dockers[0].expect(&[
            "exec",
            "Peer_0.Example.com",
            "/bin/sh",
            "-c",
            "echo > /tmp/up",
        ])?;
        dockers[0].expect(&["kill", "--signal", "HUP", "second"])?;
        wait_resolves(&dockers[1], "client", "web", &[&first, &second])?;
        dockers[0].expect(&["pause", "second"])?;
        wait_resolves(&dockers[1], "client", "web", &[&first])?;
        dockers[0].expect(&["unpause", "second"])?;
        wait_resolves(&dockers[1], "client", "web", &[&first, &second])?;

        // As the first process of its container, `sleep` ignores the signal.
        dockers[0].expect(&["kill", "--signal", "TERM", "second"])?;
        wait_resolves(&dockers[1], "client", "web", &[&first])?;
        dockers[0].restart_plugin()?;
        dockers[0].expect(&["rename", "second", "renamed.example"])?;
        wait_resolves(&dockers[1], "client", "renamed.example", &[&second])?;
        wait_resolves(&dockers[1], "client", "web", &[&first])
    })
}
