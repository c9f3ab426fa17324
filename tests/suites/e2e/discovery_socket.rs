//! The discovery socket, with the real Traefik and Prometheus of `examples/discovery`.

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::io::{BufRead as _, Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weft_tests::discovery::{OPT_IN, get, listed, wait_listed};
use weft_tests::docker::IMAGE;
use weft_tests::{Docker, Fabric, Host, Netns, command, deadline, ensure_in_time, host, scenario};

const SOON: Duration = Duration::from_secs(60);
const HEALTHY: [&str; 2] = ["host1 Up (healthy)", "host2 Up (healthy)"];

fn example() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/discovery")
}

fn words(docker: &Docker, line: &str) -> Result<String> {
    docker.expect(&Vec::from_iter(line.split_whitespace()))
}

fn netns_of(docker: &Docker, name: &str) -> Result<Netns> {
    let pid = words(docker, &format!("inspect -f {{{{.State.Pid}}}} {name}"))?;
    Netns::of_process("docker", pid.parse()?)
}

/// Returns the body of a successful response from a port of this network namespace.
fn fetch(netns: &Netns, port: u16, path: &str) -> Result<String> {
    netns.run(|| {
        let mut stream = TcpStream::connect(("127.0.0.1", port))?;
        stream.set_read_timeout(Some(Duration::from_secs(20)))?;
        write!(stream, "GET {path} HTTP/1.0\r\nHost: shop.example\r\n\r\n")?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        let (head, body) = response.split_once("\r\n\r\n").context("no response")?;
        ensure!(head.contains(" 200 OK"), "{response}");
        Ok(body.trim().to_owned())
    })
}

/// Starts `edge.yaml` with this machine's programs in place of the images' own.
fn start_edge(fabric: &Fabric, host: &Host, docker: &Docker) -> Result<()> {
    let run = fabric
        .home()
        .join(format!("{}-docker/run/weft", host.name()));
    symlink(host.socket().with_file_name(""), run)?;
    let service = |program: &str, entrypoint: &str| -> Result<Value> {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let mut paths = std::env::split_paths(&path).map(|directory| directory.join(program));
        let found = paths.find(|path| path.exists());
        let found = found.with_context(|| format!("no {program}: run `make test-all`"))?;
        let libraries = ["/lib", "/lib64"].into_iter();
        let libraries = libraries.filter(|path| Path::new(path).exists());
        let mut volumes = Vec::from_iter(libraries.map(|path| format!("{path}:{path}:ro")));
        volumes.push(format!("{}:/bin/{program}:ro", found.display()));
        Ok(
            json!({"image": IMAGE, "volumes": volumes, "entrypoint": entrypoint,
            "tmpfs": "/data:mode=777", "user": "65534", "stop_signal": "SIGKILL"}),
        )
    };
    let traefik = "traefik --global.checknewversion=false";
    let prometheus =
        "prometheus --config.file=/etc/prometheus/prometheus.yml --storage.tsdb.path=/data";
    let services = json!({"services": {
        "traefik": service("traefik", traefik)?,
        "prometheus": service("prometheus", prometheus)?,
    }});
    let file = fabric.home().join("programs.json");
    fs::write(&file, services.to_string())?;
    let up = format!("-p edge -f edge.yaml -f {} up -d", file.display());
    docker.compose_in(&example(), &up).map(drop)
}

/// Docker's client must get the same from the socket as from the Docker of the containers' host.
fn compare_filters(host: &Host, docker: &Docker) -> Result<()> {
    let run = format!(
        "run -d --stop-signal KILL --network proxy {}",
        OPT_IN.join(" ")
    );
    let plain = format!("{run} --name plain --label tier=a,b --expose 53/udp {IMAGE} sleep 999");
    let id = words(docker, &plain)?;
    words(docker, "pause plain")?;
    wait_listed(host, &["host1 Up (Paused)", HEALTHY[0], HEALTHY[1]])?;

    let socket = weft_api::discovery_socket(&host.socket());
    let ask = |url: &str, line: &str| -> Result<_> {
        let mut client = Command::new("docker");
        client.args(["--host", url]).args(line.split_whitespace());
        let outcome = command::run(&mut client, "", SOON)?;
        Ok((outcome.code == 0, outcome.stdout))
    };
    let both = |on_docker: &str, on_socket: &str| -> Result<()> {
        let expected = ask(&docker.url(), on_docker)?;
        let seen = ask(&format!("unix://{}", socket.display()), on_socket)?;
        ensure!(seen == expected, "{on_socket}: {seen:?}, not {expected:?}");
        Ok(())
    };
    for filters in [
        "label=tier",
        "label=tier=a",
        "label=tier -f label=traefik.enable",
        "name=^/?pl -f name=none",
        "name=web",
        "status=paused",
        "status=asleep",
        "health=healthy",
        "expose=8000",
        "expose=50-60/udp",
        "expose=53",
        "network=proxy",
        "network=prox",
        "before=plain",
        "colour=red",
        &format!("id={}", &id[..8]),
    ] {
        let ps =
            format!("ps --no-trunc --format {{{{.ID}}}}{{{{.Names}}}}{{{{.Ports}}}} -f {filters}");
        both(
            &format!("{ps} -f label=weft.internal/discover"),
            &format!("{ps} -f label=weft.internal/host=host1"),
        )?;
    }
    let inspect = "container inspect plain -f {{.Id}}{{.Name}}{{.State.Status}}\
                   {{.Config.Labels.tier}}{{.NetworkSettings.Networks.proxy.IPAddress}}";
    both(inspect, inspect)?;
    words(docker, "rm -f plain").map(drop)
}

#[test]
fn a_rolling_update_behind_traefik_and_restarts_of_the_routers_fail_no_request() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        let dockers = hosts.iter().map(|host| Docker::start(fabric, host));
        let dockers = dockers.collect::<Result<Vec<_>>>()?;
        // As under systemd, so that a user of a container can connect.
        let runtime_directory = hosts[0].socket().with_file_name("");
        fs::set_permissions(runtime_directory, Permissions::from_mode(0o700))?;
        host::mesh(&mut hosts, &[])?;
        for docker in &dockers {
            docker.wait()?;
            docker.expect(&["tag", IMAGE, "busybox"])?;
            words(docker, "network create -d weft --ipam-driver weft proxy")?;
            docker.compose_in(&example(), "-p shop -f shop.yaml up -d")?;
        }
        start_edge(fabric, &hosts[0], &dockers[0])?;
        wait_listed(&hosts[0], &HEALTHY)?;

        let traefik = netns_of(&dockers[0], "edge_traefik_1")?;
        let replica = |docker| words(docker, "inspect -f {{.Config.Hostname}} shop_web_1");
        let wait_balanced = || {
            let replicas = dockers
                .iter()
                .map(replica)
                .collect::<Result<BTreeSet<_>>>()?;
            deadline::until_true("Traefik uses both replicas", SOON, || {
                let pages = (0..6).map(|_| fetch(&traefik, 80, "/"));
                Ok(pages.collect::<Result<BTreeSet<_>>>()? == replicas)
            })
        };
        wait_balanced()?;
        compare_filters(&hosts[0], &dockers[0])?;
        let prometheus = netns_of(&dockers[0], "edge_prometheus_1")?;
        deadline::until_true("Prometheus has a target on each host", SOON, || {
            let targets = fetch(&prometheus, 9090, "/api/v1/targets")?;
            Ok(targets.contains(r#""host":"host1""#) && targets.contains(r#""host":"host2""#))
        })?;

        let is_over = AtomicBool::new(false);
        let results = Mutex::new(Vec::new());
        let mut roll = || -> Result<()> {
            for (at, docker) in dockers.iter().enumerate() {
                // Traefik must follow the update by the socket of the restarted router.
                hosts[at].terminate()?;
                let target = hosts[1 - at].address().to_string();
                hosts[at].launch(&[&target])?;
                hosts[at].wait_ready()?;
                wait_listed(&hosts[0], &HEALTHY)?;
                docker.compose_in(&example(), "-p shop -f shop.yaml up -d --force-recreate")?;
                deadline::until_true("the new replica is healthy", SOON, || {
                    let health = "inspect -f {{.State.Health.Status}} shop_web_1";
                    Ok(words(docker, health)? == "healthy")
                })?;
                let time = wait_listed(&hosts[0], &HEALTHY)?;
                ensure_in_time!(
                    time <= Duration::from_secs(1),
                    "it was listed after {time:?}"
                );
                wait_balanced()?;
            }
            Ok(())
        };
        std::thread::scope(|threads| {
            threads.spawn(|| {
                while !is_over.load(Ordering::Relaxed) {
                    let result = fetch(&traefik, 80, "/");
                    results.lock().expect("no holder panics").push(result);
                    deadline::pause(Duration::from_millis(20));
                }
            });
            let rolled = roll();
            is_over.store(true, Ordering::Relaxed);
            rolled
        })?;
        let pages = results.into_inner()?.into_iter();
        let pages = pages.collect::<Result<BTreeSet<_>>>();
        // The requests may end before one of them has reached the last replica.
        ensure!(pages.context("a request has failed")?.len() >= 3);
        Ok(())
    })
}

#[test]
fn a_container_stays_listed_through_restarts_and_leaves_with_its_host() -> Result<()> {
    const BOTH: [&str; 2] = ["host1 Up", "host2 Up"];
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        // With encryption, a restart interrupts the datapath. With a policy, ports need permits.
        let secret = hosts[0].expect(&["secret", "generate"])?;
        hosts
            .iter_mut()
            .for_each(|host| host.set_secret(secret.trim()));
        host::mesh(&mut hosts, &[])?;
        let mut containers = Vec::new();
        for (at, flags) in [(0, &OPT_IN[..]), (1, &OPT_IN[..]), (1, &[][..])] {
            let mut container = fabric.container(&format!("c{}", containers.len()))?;
            hosts[at].attach_with(&mut container, flags)?;
            containers.push(container);
        }
        let policy = example().join("../docker/policy.yaml");
        hosts[0].expect(&["policy", "apply", &policy.to_string_lossy()])?;
        wait_listed(&hosts[0], &BOTH)?;

        let mut events = get(&hosts[0], "/events")?;
        for crashes in [false, true] {
            if crashes {
                hosts[1].kill()?;
            } else {
                hosts[1].terminate()?;
            }
            let target = hosts[0].address().to_string();
            hosts[1].launch(&[&target])?;
            let answers = || listed(&hosts[1]).map(Some);
            let (first, _) = deadline::until("the socket lists again", SOON, answers)?;
            ensure!(first == BOTH, "the first list after a restart is {first:?}");
        }

        let silenced_at = weft_router::io::clock::unix_time().as_nanos();
        fabric.silence(&hosts[1])?;
        wait_listed(&hosts[0], &BOTH[..1])?;
        let mut line = String::new();
        events.read_line(&mut line)?;
        let event: Value = serde_json::from_str(&line)?;
        let is_later = event["timeNano"].as_u64().map(u128::from) > Some(silenced_at);
        ensure!(event["Action"] == "die", "a restart caused {line}");
        ensure_in_time!(
            is_later,
            "a restart outlasted the time for which a host stays listed"
        );
        fabric.heal()?;
        wait_listed(&hosts[0], &BOTH).map(drop)
    })
}
