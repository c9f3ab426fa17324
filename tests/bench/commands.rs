//! Times commands and plugin calls on a host with 500 containers, against one with 50. The cost of
//! a change should not depend on what else runs on the host.

use std::time::Duration;

use anyhow::Result;
use serde_json::json;
use weft_tests::cni::{Attachment, Conflist, Runtime, network, runtime};
use weft_tests::host::{mesh, wait_all_on};
use weft_tests::process::cpu_time_of_commands;
use weft_tests::{Container, Host, deadline, sys};

use crate::clock::{heading, row};
use crate::samples::Pairs;
use crate::stage::Stage;

const CONTAINERS: [usize; 2] = [500, 50];
/// The containers belong to this many applications, each with a name and a policy.
const APPLICATIONS: usize = 20;
/// A sample repeats a quick command this often, because the kernel counts CPU time in steps of
/// 10 ms.
const REPEATS: usize = 25;
/// The router has finished once it has used no CPU time for this long.
const QUIET: Duration = Duration::from_millis(150);
const TIMEOUT: Duration = Duration::from_secs(120);
const VIP: &str = "10.99.0.250:80";
const SUBNET: &str = "192.168.12.0/24";

/// What a row does. The rows of a list run in order, on the same host.
enum Step {
    /// A call for each of the `REPEATS` spare containers.
    Each(fn(&Node, &Container) -> Result<()>),
    /// A call for the pod that is added first and deleted last.
    First(fn(&Node, &Container) -> Result<()>),
    /// One command that changes every container.
    Once(&'static [&'static str]),
}

/// The rows that can be repeated.
const STEPS: [(&str, Step); 14] = [
    ("attach", Step::Each(|node, spare| node.attach(spare, 0))),
    (
        "detach",
        Step::Each(|node, spare| node.weft(&["detach", spare.netns().name()])),
    ),
    // The first pod also exposes the host, so it is timed separately.
    ("the first CNI ADD", Step::First(Node::add)),
    ("CNI ADD", Step::Each(Node::add)),
    (
        "CNI CHECK",
        Step::Each(|node, spare| Ok(node.runtime.check(&node.list, &pod(spare))?)),
    ),
    ("CNI DEL", Step::Each(Node::del)),
    ("the last CNI DEL", Step::First(Node::del)),
    (
        "ipam allocate",
        Step::Each(|node, spare| node.weft(&["ipam", "allocate", "--id", spare.name()])),
    ),
    (
        "ipam release",
        Step::Each(|node, spare| node.weft(&["ipam", "release", "--id", spare.name()])),
    ),
    (
        "status",
        Step::Each(|node, _| node.host().status().map(drop)),
    ),
    (
        "policy show",
        Step::Each(|node, _| node.weft(&["policy", "show"])),
    ),
    (
        "peer list",
        Step::Each(|node, _| node.weft(&["peer", "list"])),
    ),
    ("expose", Step::Once(&["expose"])),
    ("hide", Step::Once(&["hide"])),
];

/// Each of these lists needs new hosts, whose containers have no default route yet.
const FIRST_STEPS: [[(&str, Step); 2]; 2] = [
    [
        ("the first VIP", Step::Once(&["publish", VIP, "a1:80"])),
        ("its removal", Step::Once(&["publish", "--remove", VIP])),
    ],
    [
        (
            "the first routed subnet",
            Step::Once(&["route", SUBNET, "host2"]),
        ),
        (
            "its withdrawal",
            Step::Once(&["route", "--remove", SUBNET, "host2"]),
        ),
    ],
];

pub(crate) fn compare(rounds: usize) -> Result<()> {
    sys::raise_descriptor_limit();
    let mut rows = measure(&STEPS, rounds)?;
    for steps in &FIRST_STEPS {
        rows.extend(measure(steps, 1)?);
    }
    let titles = ["ms", "ms of the router's CPU", "ms of CPU in all"];
    for (figure, title) in titles.into_iter().enumerate() {
        heading(&format!("Commands, {title}"));
        for (name, figures) in &rows {
            let [many, few] = CONTAINERS;
            row(
                &format!("{name}, {many}"),
                &few.to_string(),
                &figures[figure],
            );
        }
    }
    Ok(())
}

/// Runs the steps on new hosts. Returns the figures of [`Node::sample`] with the name of each.
fn measure<'a>(steps: &[(&'a str, Step)], rounds: usize) -> Result<Vec<(&'a str, [Pairs; 3])>> {
    let nodes = [Node::new(CONTAINERS[0])?, Node::new(CONTAINERS[1])?];
    let mut rows = Vec::from_iter(steps.iter().map(|(name, _)| (*name, Default::default())));
    for _ in 0..rounds {
        for ((_, step), (_, figures)) in steps.iter().zip(&mut rows) {
            Pairs::take_each(figures, |side| nodes[side].sample(step))?;
        }
    }
    // A router that stalls loses its peer.
    for node in &nodes {
        wait_all_on(&node.stage.hosts, "sleeve")?;
    }
    Ok(rows)
}

/// A host with containers and policies, and its peer.
struct Node {
    runtime: Runtime,
    list: Conflist,
    first: Container,
    spares: Vec<Container>,
    stage: Stage,
}

impl Node {
    fn new(containers: usize) -> Result<Self> {
        let mut stage = Stage::new()?;
        for host in &mut stage.hosts {
            host.set_secret(crate::system::SECRET);
        }
        stage.hosts[1].set_environment("WEFT_ROUTED_SUBNETS", SUBNET);
        mesh(&mut stage.hosts, &[])?;
        let create = |number: usize| stage.fabric.container(&format!("p{number}"));
        let mut spares = (0..REPEATS + containers)
            .map(create)
            .collect::<Result<Vec<_>>>()?;
        stage.containers = spares.split_off(REPEATS);
        let node = Self {
            runtime: runtime(&stage.fabric, &stage.hosts[0])?,
            list: network(&stage.hosts[0], "1.0.0")?,
            first: stage.fabric.container("first")?,
            spares,
            stage,
        };
        // host2 is an admin, so its subnet is routed already. Start without it.
        node.weft(&["route", "--remove", SUBNET, "host2"])?;
        for (number, container) in node.stage.containers.iter().enumerate() {
            node.attach(container, number % APPLICATIONS)?;
        }
        node.apply_policies()?;
        Ok(node)
    }

    fn host(&self) -> &Host {
        &self.stage.hosts[0]
    }

    fn weft(&self, arguments: &[&str]) -> Result<()> {
        self.host().expect(arguments).map(drop)
    }

    fn attach(&self, container: &Container, application: usize) -> Result<()> {
        let name = format!("a{application}");
        let label = format!("app={name}");
        let netns = container.netns().name();
        self.weft(&["attach", "--name", &name, "--label", &label, netns])
    }

    fn add(&self, container: &Container) -> Result<()> {
        Ok(self.runtime.add(&self.list, &pod(container)).map(drop)?)
    }

    fn del(&self, container: &Container) -> Result<()> {
        Ok(self.runtime.del(&self.list, &pod(container)).map(drop)?)
    }

    /// Lets the containers of each application admit only each other.
    fn apply_policies(&self) -> Result<()> {
        let policy = |application: usize| {
            let selector = json!({"matchLabels": {"app": format!("a{application}")}});
            let policy = json!({
                "apiVersion": "networking.k8s.io/v1",
                "kind": "NetworkPolicy",
                "metadata": {"name": format!("a{application}")},
                "spec": {"podSelector": selector, "ingress": [{"from": [{"podSelector": selector}]}]},
            });
            policy.to_string()
        };
        let policies: Vec<String> = (0..APPLICATIONS).map(policy).collect();
        let file = self.stage.fabric.home().join("policies.yaml");
        std::fs::write(&file, policies.join("\n---\n"))?;
        self.weft(&["policy", "apply", &file.display().to_string()])
    }

    /// Returns how long one call takes, the router's CPU time for it with all that follows, and
    /// that time plus the command's own, in ms.
    fn sample(&self, step: &Step) -> Result<[f64; 3]> {
        let before = self.cpu_time_when_quiet()?;
        let commands_before = cpu_time_of_commands()?;
        let began = deadline::now();
        let calls = match step {
            Step::Each(call) => {
                self.spares.iter().try_for_each(|spare| call(self, spare))?;
                REPEATS
            }
            Step::First(call) => {
                call(self, &self.first)?;
                1
            }
            Step::Once(arguments) => {
                self.weft(arguments)?;
                1
            }
        };
        let took = began.elapsed();
        let used = self.cpu_time_when_quiet()?.saturating_sub(before);
        let in_all = used + cpu_time_of_commands()?.saturating_sub(commands_before);
        Ok([took, used, in_all].map(|time| time.as_secs_f64() * 1e3 / calls as f64))
    }

    fn cpu_time_when_quiet(&self) -> Result<Duration> {
        let router = self.host().running()?;
        let (used, _) = deadline::until("the router rests", TIMEOUT, || {
            let before = router.cpu_time()?;
            deadline::pause(QUIET);
            Ok((router.cpu_time()? == before).then_some(before))
        })?;
        Ok(used)
    }
}

fn pod(container: &Container) -> Attachment {
    Attachment::new(container.name(), container.netns())
}
