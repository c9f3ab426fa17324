//! Makes the changes of a story, with the commands that an operator types.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::machines::Machines;
use super::model::{Instance, Model};
use super::story::{Change, Story};
use super::traffic::{BEACON_PORT, Station, Watch};
use super::underlay::{Underlay, rp_filter};
use super::world::{Client, Entrance, Host, MACHINE_PORT, Service, VIP, VISITOR, Version, World};
use crate::{Fabric, deadline, host};

/// How long a host is left without its router, while the traffic goes on.
const OUTAGE: Duration = Duration::from_millis(1500);
const SOON: Duration = Duration::from_secs(20);

const FENCE: &str = r#"{apiVersion: policy.networking.k8s.io/v1alpha2, kind: ClusterNetworkPolicy,
  metadata: {name: fence}, spec: {tier: Admin, priority: 1, subject: {namespaces: {}},
  egress: [{action: Deny, to: [{networks: [192.168.1.0/24, "2001:db8:a::/64"]}]}]}}"#;

/// The real network of a story.
#[derive(Debug)]
pub(super) struct Operator {
    /// The clients, the hosts and the containers that run, by name.
    pub(super) stations: BTreeMap<String, Station>,
    pub(super) machines: Machines,
    _underlay: Underlay,
    world: World,
    watch: Arc<Watch>,
    baseline: Option<PathBuf>,
    /// The containers that could not start while their rules were rejected.
    refused: Vec<Instance>,
}

impl Operator {
    pub(super) fn start(
        fabric: &Fabric,
        story: &Story,
        baseline: Option<&Path>,
        watch: &Arc<Watch>,
    ) -> Result<Self> {
        let underlay = Underlay::build(fabric, &story.world)?;
        let machines = Machines::start(fabric, story, baseline.unwrap_or(&host::binary()?))?;
        let mut stations = BTreeMap::new();
        for (client, machine) in &underlay.clients {
            let mut station = Station::new(machine.netns());
            station.serve(client.name(), MACHINE_PORT, watch)?;
            stations.insert(client.name().to_owned(), station);
        }
        for host in Host::ALL {
            let station = Station::new(machines.get(host).host().netns());
            stations.insert(host.name().to_owned(), station);
        }
        Ok(Self {
            stations,
            machines,
            _underlay: underlay,
            world: story.world.clone(),
            watch: Arc::clone(watch),
            baseline: baseline.map(Path::to_owned),
            refused: Vec::new(),
        })
    }

    /// Makes the change that leads from one model to the other.
    pub(super) fn make(&mut self, change: &Change, before: &Model, after: &Model) -> Result<()> {
        for gone in &before.containers {
            if !after.containers.contains(gone) {
                self.remove(gone)?;
            }
        }
        let run = |host, line: &str| self.machines.run(host, line).map(drop);
        match *change {
            Change::Deploy(..) | Change::RunOneOff(_) => {
                let new = after.containers.last().context("no container")?;
                let is_confined = after.egress.contains_key(&new.service);
                match self.create(new) {
                    Err(_) if after.is_rejecting && is_confined => self.refused.push(new.clone()),
                    result => result?,
                }
                Ok(())
            }
            Change::Publish(service, entrance) => self.publish(service, entrance, true),
            Change::Unpublish(service, entrance) => self.publish(service, entrance, false),
            Change::Egress(service, exit) => self.set_egress(service, exit),
            Change::Ban(Some(client)) => ["default", "edge"]
                .into_iter()
                .try_for_each(|namespace| self.apply(&self.ban(namespace, client).to_string())),
            Change::Ban(None) => self.machines.order("weft policy remove ban edge/ban"),
            Change::Fence(true) => self.apply(FENCE),
            Change::Fence(false) => self.machines.order("weft policy remove fence"),
            Change::CreateNetwork(host, number) => {
                run(host, &format!("docker network create net{number}"))
            }
            Change::RemoveNetwork(host, number) => {
                run(host, &format!("docker network rm net{number}"))
            }
            Change::Announce(host, ref subnets) => self.announce(host, subnets),
            Change::Reboot(host) => self.reboot(host, after),
            Change::Rename(host) => {
                self.machines.stop(host, "TERM")?;
                run(host, "hostname mail$RANDOM.example.org; weft init")
            }
            Change::Stop(host) => {
                self.machines.stop(host, "TERM")?;
                self.resume(host, after)
            }
            Change::Kill(host) => {
                self.machines.stop(host, "KILL")?;
                self.resume(host, after)
            }
            Change::Flush(host) => self.machines.flush(host),
            Change::StopAndFlush(host) => {
                self.machines.stop(host, "TERM")?;
                self.machines.flush(host)?;
                self.resume(host, after)
            }
            Change::Reject(host) => run(host, "touch /run/rejected"),
            Change::Accept(host) => self.accept(host),
            Change::TwinJoins => self.machines.join(Host::Twin, &host::binary()?),
            Change::TwinLeaves => {
                run(Host::Twin, "weft uninstall --yes")?;
                self.machines.change_target(Host::Twin, "forget")
            }
            Change::TwinTakesOver => {
                let old = self.machines.get(Host::Vps1).host().peer_name()?;
                self.machines
                    .order(&format!("weft peer remove --force {old}"))?;
                self.machines.change_target(Host::Vps1, "forget")
            }
            Change::Upgrade(host) => self.install(host, &host::binary()?),
            Change::RollBack(host) => {
                // The changelog asks for this, because the baseline confines no default route.
                let is_attached =
                    |other: &Instance| other.host == host && other.service.project().is_none();
                if after.containers.iter().any(is_attached) {
                    run(host, "weft expose")?;
                }
                self.install(host, self.baseline.as_ref().context("no baseline")?)
            }
        }
    }

    fn install(&self, host: Host, weft: &Path) -> Result<()> {
        let weft = weft.display();
        let line = format!("{weft} init; cmp {weft} /proc/$(cat /var/lib/weft/lock)/exe");
        self.machines.run(host, &line).map(drop)
    }

    /// Starts a stopped router after a while. One whose rules are rejected need not become ready.
    fn resume(&self, host: Host, model: &Model) -> Result<()> {
        deadline::pause(OUTAGE);
        let line = if model.is_rejecting {
            "setsid weft launch </dev/null &>>/var/log/weft.log &"
        } else {
            "weft init"
        };
        self.machines.run(host, line)?;
        self.machines.get(host).host().wait_answers()
    }

    fn accept(&mut self, host: Host) -> Result<()> {
        // A static binary, as that of a release, preloads no library.
        let is_static = self
            .machines
            .run(host, "ldd $(command -v weft) | grep libc")
            .is_err();
        let rejections = self
            .machines
            .run(host, "cat /run/rejected; rm /run/rejected")?;
        ensure!(
            is_static || !rejections.is_empty(),
            "the kernel has rejected nothing, so this step proves nothing"
        );
        for container in std::mem::take(&mut self.refused) {
            deadline::until("the container starts", SOON, || {
                self.remove(&container)?;
                self.create(&container).map(Some)
            })?;
        }
        Ok(())
    }

    fn reboot(&mut self, host: Host, model: &Model) -> Result<()> {
        let local = || model.containers.iter().filter(|other| other.host == host);
        for container in local() {
            self.stations.remove(&container.name);
            let path = format!("/run/netns/{}", container.name);
            let line = format!("[ -L {path} ] || umount {path}; rm {path}");
            self.machines.run(host, &line)?;
        }
        self.machines.shut_down(host)?;
        self.machines.power_on(host)?;
        deadline::pause(OUTAGE);
        self.machines.start_services(host)?;
        for container in local() {
            match container.service.project() {
                Some(_) => self.enter(container)?,
                None => self.create(container)?,
            }
        }
        Ok(())
    }

    fn announce(&self, host: Host, subnets: &[String]) -> Result<()> {
        let line = format!("weft init --routed-subnets {}", subnets.join(","));
        self.machines.run(host, &line)?;
        for subnet in subnets.iter().filter(|_| host != Host::Office1) {
            self.machines
                .order(&format!("weft route {subnet} {}", host.name()))?;
        }
        Ok(())
    }

    /// Returns the words for an entrance in commands: a nickname, or a VIP of each IP version.
    fn words_for(&self, entrance: Entrance) -> Vec<String> {
        let vip = |version: &Version| VIP.get(*version).to_string();
        match entrance {
            Entrance::Vps1 => vec![Host::Vps1.name().to_owned()],
            Entrance::Vps2 => vec![Host::Vps2.name().to_owned()],
            Entrance::Office1 => vec![Host::Office1.name().to_owned()],
            Entrance::Vip => self.world.versions().iter().map(vip).collect(),
        }
    }

    fn publish(&self, service: Service, entrance: Entrance, is_open: bool) -> Result<()> {
        let (name, port) = (full_name(service), service.port());
        let (tcp, udp) = (service.public_tcp_port(), service.public_udp_port());
        for mut at in self.words_for(entrance) {
            if at.contains(':') {
                at = format!("[{at}]");
            }
            let range = format!("{}-{}/udp", udp - 3, udp + 2);
            for (public, first) in [(tcp.to_string(), port), (range, port - 3)] {
                self.machines.order(&if is_open {
                    format!("weft publish '{at}:{public}' {name}:{first}")
                } else {
                    format!("weft publish --remove '{at}:{public}'")
                })?;
            }
        }
        Ok(())
    }

    fn set_egress(&self, service: Service, new: Option<Entrance>) -> Result<()> {
        let name = full_name(service);
        for exit in new.into_iter().flat_map(|exit| self.words_for(exit)) {
            self.machines.order(&format!("weft egress {name} {exit}"))?;
        }
        if new.is_none() {
            self.machines
                .order(&format!("weft egress --remove {name}"))?;
        }
        Ok(())
    }

    fn apply(&self, policy: &str) -> Result<()> {
        self.machines
            .order(&format!("echo '{policy}' | weft policy apply -"))
    }

    /// Returns a policy that admits the other clients, and no address of the overlay.
    fn ban(&self, namespace: &str, banned: Client) -> Value {
        let mut blocks = Vec::new();
        for client in Client::ALL.into_iter().filter(|client| *client != banned) {
            let own = self.world.client(client);
            let cidrs = [
                format!("{}/32", own.0),
                format!("{}/32", own.public().0),
                format!("{}/128", own.1),
            ];
            blocks.extend(cidrs.map(|cidr| json!({"ipBlock": {"cidr": cidr}})));
        }
        json!({
            "apiVersion": "networking.k8s.io/v1",
            "kind": "NetworkPolicy",
            "metadata": {"name": "ban", "namespace": namespace},
            "spec": {"podSelector": {}, "ingress": [{"from": blocks}]},
        })
    }

    fn create(&mut self, container: &Instance) -> Result<()> {
        let Instance { name, host, .. } = container;
        let service = container.service.name();
        let Some(project) = container.service.project() else {
            let settings = rp_filter(&self.world, &format!("ip netns exec {name}"));
            let expose = if self.world.exposes {
                "weft expose"
            } else {
                ""
            };
            let script = format!("ip netns add {name}; {settings}; {expose}");
            self.machines.run(*host, &script)?;
            self.start_traffic(container)?;
            let attach = format!("weft attach {name} --name {service}");
            return self.machines.run(*host, &attach).map(drop);
        };
        let file = self.compose_file(container);
        let verb = if container.is_one_off { "run" } else { "up" };
        let script = format!(
            "echo '{file}' >{name}.yaml
            docker-compose --file {name}.yaml --project-name {project} {verb} --detach {service}"
        );
        self.machines.run(*host, &script)?;
        self.enter(container)
    }

    /// Returns a project whose container sends its first beacon at once, and then only sleeps.
    fn compose_file(&self, container: &Instance) -> Value {
        let name = &container.name;
        let visitor = VISITOR.0;
        let command = format!("nslookup -type=a {name} {visitor}:{BEACON_PORT} & exec sleep 86400");
        let mut networks = json!({"default": {"driver": "weft", "ipam": {"driver": "weft"}}});
        let mut joined = vec!["default"];
        if self.world.has_bridge_network && container.service == Service::Mail {
            networks["local"] = json!({});
            joined.push("local");
        }
        json!({
            "services": {container.service.name(): {
                "image": "busybox",
                "command": ["sh", "-c", command],
                "labels": {"instance": name},
                "networks": joined,
                "restart": "always",
                "stop_signal": "SIGKILL",
                "sysctls": {
                    "net.ipv4.conf.all.rp_filter": self.world.rp_filter,
                    "net.ipv4.conf.default.rp_filter": self.world.rp_filter,
                },
            }},
            "networks": networks,
        })
    }

    /// Starts the traffic of a Docker container, once that runs.
    fn enter(&mut self, container: &Instance) -> Result<()> {
        let name = &container.name;
        let script = format!(
            "id=$(docker ps --quiet --filter label=instance={name})
            key=$(docker inspect --format '{{{{.NetworkSettings.SandboxKey}}}}' $id)
            ln -s ../docker/netns/${{key##*/}} /run/netns/{name}"
        );
        deadline::until(&format!("{name} runs"), SOON, || {
            self.machines.run(container.host, &script).map(Some)
        })?;
        self.start_traffic(container)
    }

    fn start_traffic(&mut self, container: &Instance) -> Result<()> {
        let name = &container.name;
        let mut station = Station::new(&self.machines.get(container.host).netns(name)?);
        station.serve(name, container.service.port(), &self.watch)?;
        let versions = self.world.versions();
        station.send_beacons(name, versions, !container.is_one_off, &self.watch)?;
        self.stations.insert(name.clone(), station);
        Ok(())
    }

    fn remove(&mut self, container: &Instance) -> Result<()> {
        let name = &container.name;
        self.stations.remove(name);
        let script = match container.service.project() {
            Some(_) => format!(
                "docker ps --all --quiet --filter label=instance={name} | xargs -r docker rm --force
                rm -f /run/netns/{name}"
            ),
            None => format!("weft detach {name}; ip netns del {name}"),
        };
        self.machines.run(container.host, &script).map(drop)
    }
}

/// Returns the name by which commands select a service.
fn full_name(service: Service) -> String {
    match service.project() {
        Some(project) => format!("{}.{project}", service.name()),
        None => service.name().to_owned(),
    }
}
