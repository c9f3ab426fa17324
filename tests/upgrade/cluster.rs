//! Three hosts in two sites, with their containers, a policy and a VIP.

use std::net::Ipv4Addr;
use std::path::Path;

use anyhow::{Result, ensure};
use weft_tests::traffic::{ECHO_PORT, Echo, wait_reaches};
use weft_tests::{Container, Fabric, Founding, Host, Wan, host};

use crate::SOON;
use crate::builds::{Builds, is_same_file};

/// The indices of the hosts.
pub(crate) const EAST1: usize = 0;
pub(crate) const EAST2: usize = 1;
pub(crate) const WEST1: usize = 2;

/// A free address in the LAN of east.
pub(crate) const VIP: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 50);
/// The VIP forwards this port to every `web` too, besides that of the echo server.
pub(crate) const LASTING_PORT: u16 = 7008;
const EAST_LAN: &str = "10.99.0.0/24";

/// Only clients and `outside` may reach `web`.
const POLICY: &str = "apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: web}
spec:
  podSelector: {matchLabels: {app: web}}
  ingress:
    - from: [{podSelector: {matchLabels: {app: client}}}, {ipBlock: {cidr: 10.99.0.4/32}}]
";

/// What belongs to one host.
pub(crate) struct Member {
    pub(crate) builds: Builds,
    pub(crate) web: Container,
    pub(crate) client: Container,
    pub(crate) stranger: Container,
    _echo: Echo,
}

pub(crate) struct Cluster<'a> {
    pub(crate) fabric: &'a Fabric,
    pub(crate) hosts: Vec<Host>,
    /// One for each host, at the same index.
    pub(crate) members: Vec<Member>,
    /// A machine without Weft in the LAN of east.
    pub(crate) outside: Host,
    /// Its neighbour, which the policy does not admit.
    pub(crate) banned: Host,
    pub(crate) datapath_in_east: &'static str,
    /// The arguments of each host's router.
    arguments: [Vec<String>; 3],
    _wan: Wan,
}

impl<'a> Cluster<'a> {
    /// Sets everything up with the running one of `builds`.
    pub(crate) fn start(
        fabric: &'a Fabric,
        builds: Builds,
        founding: Founding,
        datapath_in_east: &'static str,
    ) -> Result<Self> {
        let mut hosts = vec![
            fabric.host_on("east1", &[0])?,
            fabric.host_on("east2", &[0])?,
            fabric.host_on("west1", &[1])?,
        ];
        let outside = fabric.host_on("outside", &[0])?;
        let banned = fabric.host_on("banned", &[0])?;
        let wan = Wan::new(fabric, &hosts)?;
        let arguments = arguments(&hosts, founding, datapath_in_east);
        for (host, arguments) in hosts.iter_mut().zip(&arguments) {
            host.set_secret("a secret for both builds");
            launch(host, &builds.running.weft, arguments)?;
        }
        founding.found_on(&hosts[EAST1])?;
        host::settle(&mut hosts)?;
        let members = hosts
            .iter()
            .map(|host| Member::attach(fabric, host, &builds))
            .collect::<Result<_>>()?;
        let cluster = Self {
            fabric,
            hosts,
            members,
            outside,
            banned,
            datapath_in_east,
            arguments,
            _wan: wan,
        };
        cluster.configure()?;
        Ok(cluster)
    }

    fn configure(&self) -> Result<()> {
        // A host's first pod would do this, and add the tables for NAT in the middle of the test.
        for host in &self.hosts {
            host.expect(&["expose"])?;
        }
        // Only the policy keeps the strangers out.
        for (from, to) in self.pairs() {
            wait_reaches(from.stranger.netns(), to.web.address(), SOON)?;
        }
        for (host, to) in self.hosts_and_remote_members() {
            wait_reaches(host.netns(), to.web.address(), SOON)?;
        }
        self.apply(WEST1, &self.members[WEST1].builds.running.weft, POLICY)?;
        for port in [ECHO_PORT, LASTING_PORT] {
            self.hosts[EAST2].expect(&[
                "publish",
                &format!("{VIP}:{port}"),
                &format!("web:{port}"),
            ])?;
        }
        Ok(())
    }

    /// Stops the routers of these hosts, and then starts the other build on each.
    pub(crate) fn switch(&mut self, indices: &[usize]) -> Result<()> {
        for &index in indices {
            let code = self.hosts[index].terminate()?;
            ensure!(
                code == 0,
                "the router of {} exited with {code}",
                self.hosts[index].name()
            );
        }
        for &index in indices {
            let builds = &mut self.members[index].builds;
            builds.switch();
            launch(
                &mut self.hosts[index],
                &builds.running.weft,
                &self.arguments[index],
            )?;
        }
        host::settle(&mut self.hosts)?;
        for (host, member) in self.hosts.iter().zip(&self.members) {
            let process = format!("/proc/{}/exe", host.running()?.pid());
            let build = &member.builds.running;
            ensure!(
                is_same_file(process.as_ref(), &build.weft)?,
                "{} does not run {}",
                host.name(),
                build.name
            );
        }
        Ok(())
    }

    /// Applies a policy through a host, with the client `weft`.
    pub(crate) fn apply(&self, index: usize, weft: &Path, policy: &str) -> Result<()> {
        let file = self.fabric.home().join("policy.yaml");
        std::fs::write(&file, policy)?;
        self.hosts[index]
            .weft_from(weft, &["policy", "apply", &file.to_string_lossy()])?
            .success("policy apply")?;
        Ok(())
    }

    /// Every ordered pair of members, including each with itself.
    pub(crate) fn pairs(&self) -> impl Iterator<Item = (&Member, &Member)> {
        self.members
            .iter()
            .flat_map(|from| self.members.iter().map(move |to| (from, to)))
    }

    /// Every host with each member of another host. A host always reaches its own containers.
    pub(crate) fn hosts_and_remote_members(&self) -> impl Iterator<Item = (&Host, &Member)> {
        self.hosts.iter().enumerate().flat_map(|(own, host)| {
            let others = self.members.iter().enumerate();
            others.filter_map(move |(index, member)| (index != own).then_some((host, member)))
        })
    }

    /// Says which build each host runs.
    pub(crate) fn describe(&self) -> String {
        let each = self.hosts.iter().zip(&self.members);
        let each =
            each.map(|(host, member)| format!("{} on {}", member.builds.running.name, host.name()));
        each.collect::<Vec<_>>().join(", ")
    }
}

impl Member {
    /// Attaches the three containers. Each has the DNS names `APP` and `APP-HOST`, and the label
    /// `app=APP`.
    fn attach(fabric: &Fabric, host: &Host, builds: &Builds) -> Result<Self> {
        let attach = |app: &str| {
            let name = format!("{app}-{}", host.name());
            let mut container = fabric.container(&name)?;
            host.attach_with(
                &mut container,
                &[
                    "--name",
                    app,
                    "--name",
                    &name,
                    "--label",
                    &format!("app={app}"),
                ],
            )?;
            anyhow::Ok(container)
        };
        let web = attach("web")?;
        let echo = Echo::start(web.netns())?;
        Ok(Self {
            builds: builds.clone(),
            web,
            client: attach("client")?,
            stranger: attach("stranger")?,
            _echo: echo,
        })
    }
}

fn arguments(hosts: &[Host], founding: Founding, datapath_in_east: &str) -> [Vec<String>; 3] {
    let east1 = hosts[EAST1].address();
    let east2 = hosts[EAST2].address();
    let trust = if datapath_in_east == "fastpath" {
        format!("--trusted-subnets {EAST_LAN}")
    } else {
        String::new()
    };
    let lines = [
        format!("--site east --gateway {east2} {trust}"),
        format!("--site east {east1} {trust}"),
        format!("--site west --gateway quic://{east1}"),
    ];
    lines.map(|line| {
        line.split_whitespace()
            .map(str::to_owned)
            .chain(founding.flag())
            .collect()
    })
}

fn launch(host: &mut Host, weft: &Path, arguments: &[String]) -> Result<()> {
    host.set_binary(weft);
    host.launch(&arguments.iter().map(String::as_str).collect::<Vec<_>>())
}
