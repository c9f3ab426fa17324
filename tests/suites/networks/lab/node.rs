//! One real host, with its router and its container runtimes.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::json;
use weft_api::{Client, Code, Request, Response, Status};
use weft_tests::cni::{self, Attachment, Conflist};
use weft_tests::docker::IMAGE;
use weft_tests::{Docker, Fabric, Founding, Host, Netns, deadline};

use super::manifest::{qualified, word};
use super::ruleset::Ruleset;
use super::underlay::{self, Underlay, subnet};
use crate::flows::{PORTS, host_port};
use crate::network::Network;
use crate::scenario::{
    self, Block, Container, Datapath, Lan, Namespace, Runtime, Service, Version,
};

pub(super) const LIMIT: Duration = Duration::from_secs(20);
/// Keeps polling from starving the routers.
const PAUSE: Duration = Duration::from_millis(200);

/// A new disk has neither Weft nor the settings of a router. Returns the commands that `add` or
/// `delete` the rules which keep such a host from forwarding until it has joined.
pub(super) fn no_forwarding(verb: &str) -> String {
    format!("for ip in -4 -6; do ip $ip rule {verb} priority 32000 not iif lo blackhole; done")
}

pub(crate) struct Node<'a> {
    fabric: &'a Fabric,
    spec: scenario::Host,
    docker: Option<Docker>,
    pub(crate) host: Host,
    pub(crate) ruleset: Ruleset,
}

impl<'a> Node<'a> {
    /// Powers a host on. It has the disk of an earlier host with its number.
    pub(super) fn boot(
        underlay: Underlay<'a>,
        spec: scenario::Host,
        network: &Network,
    ) -> Result<Self> {
        let fabric = underlay.fabric;
        let mut host = fabric.host_on(&format!("host{}", spec.id), &[])?;
        let ruleset = Ruleset::of(&mut host, network.settings.salt.is_multiple_of(2))?;
        let mut node = Self {
            fabric,
            spec,
            docker: None,
            host,
            ruleset,
        };
        // This stands for the kernel's 60 seconds, which no test could wait for.
        node.shell("sysctl -w net.netfilter.nf_conntrack_tcp_timeout_close_wait=1")?;
        // This is what weft-guard.service does, before the network is up.
        let arguments = node.arguments(network).join(" ");
        let state = node.host.state_dir();
        node.weft(&format!(
            "launch --guard --state-dir {} {arguments}",
            state.display()
        ))?;
        if !state.exists() {
            node.shell(&no_forwarding("add"))?;
        }

        underlay.plug_in(spec, node.host.netns())?;
        if spec.docker {
            node.docker
                .insert(Docker::start(fabric, &node.host)?)
                .wait()?;
        }
        Ok(node)
    }

    /// Starts the router, and returns once it answers. A new host without a token founds the
    /// cluster.
    pub(super) fn launch(&mut self, network: &Network, token: Option<&str>) -> Result<()> {
        let arguments = self.arguments(network);
        let arguments = Vec::from_iter(arguments.iter().map(String::as_str));
        match token {
            Some(token) => self.host.join_with(token, &arguments)?,
            None if network.settings.secret && !self.host.is_set_up() => {
                self.host.init(&arguments)?
            }
            None => self.host.launch(&arguments)?,
        }
        self.host.wait_answers()
    }

    fn arguments(&self, network: &Network) -> Vec<String> {
        let settings = network.settings;
        let subnets = |lan| {
            let all = settings
                .versions()
                .iter()
                .map(|version| subnet(Block::Lan(lan), *version).to_string());
            Vec::from_iter(all).join(",")
        };
        let is_gateway = |host: scenario::Host| {
            settings.secret && network.next_hop(Lan::Front(host.site)) == Some(host)
        };
        let front = Lan::Front(self.spec.site);
        let mut arguments = vec![format!("--site={}", word(self.spec.site))];
        arguments.extend(Founding::OneHost.flag().filter(|_| !settings.secret));
        if is_gateway(self.spec) {
            arguments.push("--gateway".to_owned());
        }
        if settings.ipv6 {
            arguments.push(format!(
                "--ipv6-prefix={}",
                subnet(Block::Overlay, Version::V6)
            ));
        }
        if settings.secret && network.trusts(front) {
            arguments.push(format!("--trusted-subnets={}", subnets(front)));
        }
        if settings.datapath == Datapath::Native {
            arguments.push(format!("--native-routing=eth{}", underlay::number(front)));
        }
        if let Some(announcement) = network.announcement(self.spec.id) {
            arguments.push(format!(
                "--routed-subnets={}",
                subnets(network.lan_of(announcement))
            ));
            arguments
                .extend((!announcement.masquerade).then(|| "--no-route-masquerade".to_owned()));
        }
        for &peer in network.hosts.iter().filter(|peer| **peer != self.spec) {
            let address = underlay::address(Lan::Front(peer.site), peer.id, Version::V4);
            if peer.site == self.spec.site {
                arguments.push(address.to_string());
            } else if is_gateway(self.spec) && is_gateway(peer) {
                arguments.push(format!("quic://{address}"));
            }
        }
        arguments
    }

    /// Does what an administrator does once on a new host.
    pub(super) fn set_up(&mut self) -> Result<()> {
        self.host.wait_ready()?;
        if self.spec.exposed {
            self.weft("expose")?;
        }
        if self.spec.docker {
            let range = subnet(Block::Overlay, Version::V4);
            self.docker(&format!(
                "network create -d weft --ipam-driver weft --subnet {range} net"
            ))?;
        }
        Ok(())
    }

    pub(super) fn attach(&self, container: Container) -> Result<Netns> {
        let Service(name, namespace) = container.service;
        if container.runtime == Runtime::Docker {
            return self.run_in_docker(container);
        }
        let netns = Netns::create("container")?;
        if container.runtime == Runtime::Cni {
            cni::runtime(self.fabric, &self.host)?
                .add(&self.conflist()?, &attachment(container, &netns))?;
        } else if namespace == Namespace::Default {
            self.weft(&format!("attach --name {} {}", word(name), netns.name()))?;
        } else {
            self.weft(&format!(
                "attach --name {} --namespace {} {}",
                word(name),
                word(namespace),
                netns.name()
            ))?;
        }
        Ok(netns)
    }

    pub(super) fn detach(&self, container: Container, netns: &Netns) -> Result<()> {
        match container.runtime {
            Runtime::Attach => self.weft(&format!("detach {}", netns.name())).map(drop),
            Runtime::Docker => self
                .docker(&format!("rm --force {}", docker_name(container)))
                .map(drop),
            Runtime::Cni => {
                cni::runtime(self.fabric, &self.host)?
                    .del(&self.conflist()?, &attachment(container, netns))?;
                Ok(())
            }
        }
    }

    fn conflist(&self) -> Result<Conflist> {
        cni::network_with(
            &self.host,
            "1.0.0",
            json!({"capabilities": {"portMappings": true}}),
        )
    }

    fn run_in_docker(&self, container: Container) -> Result<Netns> {
        let Service(service, project) = container.service;
        let name = docker_name(container);
        let mut options =
            format!("--name {name} --network net --dns 169.254.32.53 --stop-timeout 0");
        if project != Namespace::Default {
            options += &format!(" --network-alias {}", word(service));
            for (key, value) in [
                ("project", word(project)),
                ("service", word(service)),
                ("config-hash", name.clone()),
            ] {
                options += &format!(" --label com.docker.compose.{key}={value}");
            }
        }
        if container.published {
            options += &format!(
                " -p {0}:{1} -p {0}:{1}/udp",
                host_port(container.id),
                PORTS[0]
            );
        }
        self.docker(&format!("run --detach {options} {IMAGE} /bin/sleep 3600"))?;
        Netns::of_process(
            "container",
            self.docker(&format!("inspect -f {{{{.State.Pid}}}} {name}"))?
                .parse()?,
        )
    }

    fn docker(&self, words: &str) -> Result<String> {
        self.docker
            .as_ref()
            .context("no Docker")?
            .expect(&Vec::from_iter(words.split_whitespace()))
    }

    pub(super) fn weft(&self, words: &str) -> Result<String> {
        self.host.expect(&Vec::from_iter(words.split_whitespace()))
    }

    pub(crate) fn shell(&self, line: &str) -> Result<()> {
        self.host
            .netns()
            .execute(Command::new("sh").args(["-ec", line]), "", LIMIT)?
            .success(line)
            .map(drop)
    }

    /// Calls the API as `weft` does. A check has hundreds of questions, which is too many for a
    /// process each.
    pub(crate) fn call(&self, request: &Request) -> Result<Response> {
        Ok(Client::new(self.host.socket())
            .within(LIMIT)
            .call(request)?)
    }

    /// Waits until the router has heard of everything in the network, and uses the intended
    /// datapath.
    pub(super) fn wait_informed(&self, network: &Network) -> Result<()> {
        deadline::until_true(
            &format!("{} is up to date", self.host.name()),
            LIMIT,
            || {
                let Response::Status(status) = self.call(&Request::Status)? else {
                    bail!("not a status")
                };
                self.compare(&status, network)
                    .inspect_err(|_| deadline::pause(PAUSE))?;
                self.repair_default_routes(&status).map(|()| true)
            },
        )
        .map(drop)
    }

    /// Follows the remedy for each namespace that is older than the first subnet route.
    fn repair_default_routes(&self, status: &Status) -> Result<()> {
        let problems = status
            .problems
            .iter()
            .filter(|problem| problem.code == Code::RouteUnreachable);
        let mut commands = problems.flat_map(|problem| &problem.remedy.commands);
        commands.try_for_each(|command| self.weft(&command.argv[1..].join(" ")).map(drop))
    }

    fn compare(&self, status: &Status, network: &Network) -> Result<()> {
        let Status {
            peers,
            policies,
            published,
            egress,
            routes,
            ..
        } = status;
        let reachable = || peers.iter().filter(|peer| peer.reachable);
        ensure!(reachable().count() + 1 == network.hosts.len(), "{peers:?}");
        for peer in reachable().filter(|peer| peer.site == status.peer.site) {
            ensure!(
                peer.datapath.map(word) == Some(word(network.settings.datapath)),
                "{peer:?}"
            );
        }
        ensure!(
            policies.lagging.is_empty() && policies.closed.is_empty(),
            "{policies:?}"
        );
        ensure!(published.len() == 2 * network.vips.len(), "{published:?}");
        ensure!(egress.len() == network.egress.len(), "{egress:?}");
        for announcement in &network.announcements {
            for version in network.settings.versions() {
                let subnet = subnet(Block::Lan(network.lan_of(*announcement)), *version);
                ensure!(
                    routes.iter().any(|route| route.subnet == subnet),
                    "{routes:?}"
                );
            }
        }
        ensure!(
            status
                .problems
                .iter()
                .all(|problem| problem.code != Code::RouteRefused),
            "{:?}",
            status.problems
        );
        ensure!(
            !status.peer.bridge_addresses.is_empty(),
            "no bridge address"
        );
        Ok(())
    }

    /// Waits until the kernel has what the router wants.
    pub(super) fn wait_reconciled(&self) -> Result<()> {
        deadline::until_true("the plan is empty", LIMIT, || {
            deadline::pause(PAUSE);
            let plan = self.weft("doctor --plan")?;
            ensure!(plan.contains("nothing"), "{plan}");
            Ok(true)
        })
        .map(drop)
    }

    /// Waits until no pod is so new that the guide exempts it from the promises about a flush.
    pub(super) fn wait_for_new_pods(&self) -> Result<()> {
        let script = "has() { tc filter show dev $1 egress pref 7 | grep -q bpf; }
            has weft-sl || exit 0
            for port in $(ip -o link show master weft | grep -o 'wv[0-9a-z]*'); do has $port; done";
        deadline::until("all ports have their tc filters", LIMIT, || {
            deadline::pause(PAUSE);
            self.shell(script).map(Some)
        })
        .map(drop)
    }
}

fn docker_name(container: Container) -> String {
    qualified(container.service).replace('.', "-")
}

fn attachment(container: Container, netns: &Netns) -> Attachment {
    let mapping = |protocol| {
        json!({
            "hostPort": host_port(container.id),
            "containerPort": PORTS[0],
            "protocol": protocol,
        })
    };
    let mappings = if container.published {
        json!(["tcp", "udp"].map(mapping))
    } else {
        json!([])
    };
    let attachment = Attachment::new(&format!("c{}", container.id), netns);
    attachment
        .arg("K8S_POD_NAME", &word(container.service.0))
        .capability("portMappings", mappings)
}
