//! `weft-kube launch` in the pods of a rollout. The test plays the kubelet and the container
//! `kube`.
//!
//! ```text
//!   host1: a router ── encrypted ── host2: an old pod and a new pod,
//!                                          which share the socket and the state
//! ```

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use weft_api::{Client, Request, Response};
use weft_policy::Policies;
use weft_tests::deadline::until_true;
use weft_tests::host::{attach_each, binary, mesh};
use weft_tests::policies::kube;
use weft_tests::process::Process;
use weft_tests::timing::Mode;
use weft_tests::traffic::{Pinger, wait_reaches};
use weft_tests::{Container, Fabric, Host, scenario};

const LIMIT: Duration = Duration::from_secs(30);

struct Pod {
    directory: PathBuf,
    process: Process,
}

fn weft_kube() -> Result<Command> {
    Ok(Command::new(binary()?.with_file_name("weft-kube")))
}

impl Pod {
    /// Returns `ready`, or what the failed probe has printed.
    fn probe(&self) -> Result<String> {
        let output = weft_kube()?
            .arg("ready")
            .env("WEFT_POD_DIR", &self.directory)
            .output()?;
        Ok(if output.status.success() {
            "ready".to_owned()
        } else {
            String::from_utf8(output.stderr)?
        })
    }

    fn wait_probe(&self, start: &str) -> Result<()> {
        let says = || {
            weft_tests::deadline::pause(Duration::from_millis(200));
            let answer = self.probe()?;
            ensure!(answer.starts_with(start), answer);
            Ok(true)
        };
        until_true(&format!("the probe says {start:?}"), LIMIT, says).map(drop)
    }

    fn router(&self) -> Result<Pid> {
        let pid = self.process.pid();
        Ok(Pid::from_raw(
            fs::read_to_string(format!("/proc/{pid}/task/{pid}/children"))?
                .trim()
                .parse()?,
        ))
    }

    fn has_file(&self, name: &str) -> bool {
        self.directory.join(name).exists()
    }
}

struct Cluster {
    hosts: Vec<Host>,
    containers: Vec<Container>,
}

impl Cluster {
    /// Both routers run without a supervisor.
    fn new(fabric: &Fabric) -> Result<Self> {
        let mut hosts = fabric.hosts(2)?;
        hosts
            .iter_mut()
            .for_each(|host| host.set_secret("handover"));
        mesh(&mut hosts, &[])?;
        let cluster = Self {
            containers: attach_each(fabric, &hosts)?,
            hosts,
        };
        cluster.call(&kube::replace(Policies::default()))?;
        fs::write(
            cluster.path("weft.toml"),
            format!("peers = [\"{}\"]\n", cluster.hosts[0].address()),
        )?;
        cluster.wait_traffic()?;
        Ok(cluster)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.hosts[1].socket().with_file_name(name)
    }

    fn call(&self, request: &Request) -> Result<Response> {
        Ok(Client::new(self.hosts[1].socket()).call(request)?)
    }

    fn start(&self, name: &str, settings: &[(&str, &str)]) -> Result<Pod> {
        let host = &self.hosts[1];
        let directory = self.path(name);
        fs::create_dir(&directory)?;
        fs::write(directory.join("synced"), "")?;
        let mut command = weft_kube()?;
        command
            .arg("--state-dir")
            .arg(self.path(""))
            .arg("launch")
            .env("WEFT_POD_DIR", &directory);
        command
            .env("WEFT_SOCKET", host.socket())
            .env("WEFT_STATE_DIR", host.state_dir());
        command
            .env("WEFT_NICKNAME", host.name())
            .env("WEFT_SECRET", host.secret())
            .envs(settings.iter().copied());
        let process = Process::start(host.netns(), command, &self.path(&format!("../{name}.log")))?;
        Ok(Pod { directory, process })
    }

    /// Replaces the router of host2 by the first pod of a node.
    fn first_pod(&mut self) -> Result<Pod> {
        self.hosts[1].terminate()?;
        let pod = self.start("old", &[])?;
        pod.wait_probe("ready")?;
        self.wait_traffic()?;
        Ok(pod)
    }

    fn wait_traffic(&self) -> Result<()> {
        wait_reaches(
            self.containers[0].netns(),
            self.containers[1].address(),
            LIMIT,
        )
        .map(drop)
    }

    fn with_pause_of<T>(&self, limit: Duration, change: impl FnOnce() -> Result<T>) -> Result<T> {
        let pinger = Pinger::start(
            self.containers[0].netns(),
            self.containers[1].address(),
            Duration::from_millis(10),
        )?;
        let result = change()?;
        self.wait_traffic()?;
        let pause = pinger.finish()?.longest_gap();
        Mode::current().check(
            pause <= limit,
            &format!("a pause of {pause:.2?}, and at most {limit:?}"),
        )?;
        Ok(result)
    }
}

/// A container's processes end with its first one.
impl Drop for Pod {
    fn drop(&mut self) {
        let router = self.router();
        self.process.kill();
        if let Ok(router) = router {
            let _ = kill(router, Signal::SIGKILL);
        }
    }
}

#[test]
fn a_new_pod_takes_over_and_the_end_of_the_old_one_changes_nothing() -> Result<()> {
    scenario(|fabric| {
        let mut cluster = Cluster::new(fabric)?;
        let mut old = cluster.first_pod()?;
        cluster.with_pause_of(Duration::from_millis(500), || {
            let new = cluster.start("new", &[])?;
            new.wait_probe("the router has taken over")?;
            ensure!(
                old.probe()? == "ready" && !old.has_file("weft.sock") && !new.has_file("serving")
            );
            let router = new.router()?;
            new.wait_probe("ready")?;
            old.process.signal(Signal::SIGTERM)?;
            ensure!(old.process.wait(LIMIT)? == 0);
            until_true("the plugin is due", LIMIT, || Ok(new.has_file("serving")))?;
            ensure!(new.router()? == router && new.has_file("weft.sock"));
            Ok(new)
        })?;
        Ok(())
    })
}

#[test]
fn a_pod_that_cannot_take_over_leaves_the_node_to_the_old_one() -> Result<()> {
    scenario(|fabric| {
        let mut cluster = Cluster::new(fabric)?;
        let old = cluster.first_pod()?;
        let router = old.router()?;
        ensure!(
            cluster
                .start("invalid", &[("WEFT_MTU", "large")])?
                .process
                .wait(LIMIT)?
                == 1
        );
        ensure!(old.router()? == router);

        cluster.with_pause_of(Duration::from_secs(1), || {
            let deaf = cluster.start("deaf", &[("WEFT_LISTEN", "192.0.2.99")])?;
            deaf.wait_probe("this pod has given the node back: the router cannot listen")
        })?;

        fabric.block_udp(&[7000])?;
        let blocked = cluster.start("blocked", &[("WEFT_PORT", "7000")])?;
        blocked.wait_probe("the router reaches no peer")?;
        ensure!(old.probe()? == "ready");
        fs::write(cluster.path("weft.toml"), "site = \"elsewhere\"\n")?;
        blocked.wait_probe("this pod has given the node back")?;
        cluster.wait_traffic()?;
        ensure!(old.has_file("weft.sock") && !blocked.has_file("weft.sock"));

        drop(old);
        until_true("the last pod runs a router", LIMIT, || {
            Ok(blocked.has_file("weft.sock"))
        })
        .map(drop)
    })
}

#[test]
fn a_pod_takes_over_from_a_router_without_a_supervisor_and_from_a_deleted_pod() -> Result<()> {
    scenario(|fabric| {
        let cluster = Cluster::new(fabric)?;
        cluster.with_pause_of(Duration::from_millis(500), || {
            let mut old = cluster.start("old", &[])?;
            old.wait_probe("the router has taken over")?;
            old.process.signal(Signal::SIGTERM)?;
            weft_tests::deadline::throughout("it waits", Duration::from_secs(2), || {
                Ok(old.has_file("weft.sock"))
            })?;
            let new = cluster.start("new", &[])?;
            ensure!(old.process.wait(LIMIT)? == 0);
            Ok(new)
        })?;
        Ok(())
    })
}

#[test]
fn a_killed_router_is_back_at_once_and_its_crashes_are_counted() -> Result<()> {
    scenario(|fabric| {
        let mut cluster = Cluster::new(fabric)?;
        let pod = cluster.first_pod()?;
        for crash in 1..=5 {
            cluster.with_pause_of(Duration::from_secs(1), || {
                kill(pod.router()?, Signal::SIGKILL)?;
                pod.wait_probe(&format!(
                    "the router has ended (signal: 9 (SIGKILL)), which is crash {crash}"
                ))?;
                pod.wait_probe("ready")
            })?;
        }
        let Response::Metrics(metrics) = cluster.call(&Request::Metrics)? else {
            anyhow::bail!("no metrics")
        };
        ensure!(
            metrics
                .counters
                .iter()
                .any(|counter| counter.name == "router_crashes" && counter.value == 5)
        );
        Ok(())
    })
}
