//! `docs/rented-server.md` and the README's quick start, typed as they are written.
//!
//! ```text
//!   vps, vps2, laptop ── 1:1 NAT ── internet ── NAT ── office1
//! ```

use std::net::Ipv4Addr;

use anyhow::{Result, ensure};
use weft_tests::docker::InstalledDocker;
use weft_tests::wan::{Edge, Wan};
use weft_tests::{Fabric, Machine, Netns, deadline, scenario};

use crate::guide::copy_archive;
use crate::guide::page::{self, shell};
use crate::lan::SOON;
use crate::lan::visits::{Greeter, Greeting, PORT, ask, visit, wait_greeting};

const GUIDE: &str = "docs/rented-server.md";
/// The laptop's address in the guide.
const SHOWN_VISITOR: &str = "198.51.100.7";
/// `proxy` logs its clients. The test puts further servers into the network namespace of each.
const COMPOSE_FILE: &str = "services:
  proxy:
    image: busybox
    command: sh -c 'mkdir -p /www; echo hello > /www/index.html; exec busybox httpd -fvv -h /www'
    stop_signal: SIGKILL
  smtp: &service {image: busybox, command: sleep 1000, stop_signal: SIGKILL}
  game: *service
networks:
  default: {driver: weft, ipam: {driver: weft}}";
/// Lets nothing reach the containers called `smtp`.
const ISOLATE_SMTP: &str = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy,
  metadata: {name: smtp, namespace: edge}, spec: {podSelector: {matchLabels: {name: smtp}}}}";

struct Internet {
    /// `vps`, `office1`, `laptop` and `vps2`.
    machines: Vec<Machine>,
    /// The public addresses of the two servers.
    public: [Ipv4Addr; 2],
    /// The laptop's public address. An egress does not apply to private ones.
    visitor: Ipv4Addr,
    _outside: Greeter,
    _wan: Wan,
}

impl Internet {
    fn new(fabric: &Fabric) -> Result<Self> {
        let hosts = [
            fabric.host_on("vps", &[0])?,
            fabric.host_on("office1", &[1])?,
            fabric.host_on("laptop", &[2])?,
            fabric.host_on("vps2", &[3])?,
        ];
        let wan = Wan::new(fabric, &hosts)?;
        let edges = [Edge::OneToOne, Edge::Nat, Edge::OneToOne, Edge::OneToOne];
        for (site, edge) in (0..).zip(edges) {
            wan.set_edge(site, edge)?;
        }
        let public = [0, 3].map(|at| wan.public_address(&hosts[at]));
        let visitor = wan.public_address(&hosts[2]);
        let outside = Greeter::start(hosts[2].netns(), "outside")?;
        let mut machines = Vec::new();
        for host in hosts {
            let machine = Machine::start(fabric, host)?;
            for (address, name) in public.iter().zip(["vps", "vps2"]) {
                machine.shell(&format!("echo {address} {name}.example.org >> /etc/hosts"))?;
            }
            machines.push(machine);
        }
        Ok(Self {
            machines,
            public,
            visitor,
            _outside: outside,
            _wan: wan,
        })
    }

    fn office(&self) -> &Machine {
        &self.machines[1]
    }

    fn laptop(&self) -> (&Netns, Ipv4Addr) {
        (self.machines[2].host().netns(), self.visitor)
    }

    /// Types a section of a page, with a placeholder replaced.
    fn follow(&self, page: &str, heading: &str, [shown, real]: [&str; 2]) -> Result<()> {
        for mut step in page::section(page, heading)? {
            step.command = step.command.replace(shown, real);
            step.follow(&self.machines)?;
        }
        Ok(())
    }

    /// Waits until `service` answers the laptop at a port of a server, and sees its address.
    fn wait_served(&self, service: &str, server: usize, port: u16) -> Result<()> {
        let (laptop, address) = self.laptop();
        let expected = Greeting {
            server: service.to_owned(),
            client: address.into(),
        };
        let to = (self.public[server], port);
        deadline::until_true(&format!("{service} sees its visitor"), SOON, || {
            let said = if service == "game" {
                ask(laptop, 0, to)?
            } else {
                visit(laptop, to)?
            };
            Ok(said.is_ok_and(|said| said == expected))
        })
        .map(drop)
    }

    fn wait_leaves_by(&self, container: &Netns, server: usize) -> Result<()> {
        let is_server = |said: &Greeting| said.client == self.public[server];
        wait_greeting(container, (self.laptop().1, PORT), is_server).map(drop)
    }

    fn check_server_has_no_secret(&self) -> Result<()> {
        let secret = self.office().shell("cat /etc/weft/secret")?;
        let vps = &self.machines[0];
        ensure!(!vps.shell("cat /etc/weft/*")?.contains(secret.trim()));
        let refused = vps.run("weft publish vps:26 smtp.edge:25", "")?;
        ensure!(refused.stderr.contains("not an admin"), "{refused:?}");
        Ok(())
    }
}

/// Returns the network namespace of the one container that `filter` selects.
fn namespace_of(machine: &Machine, name: &str, filter: &str) -> Result<Netns> {
    let script = format!(
        "set -e; mkdir -p /run/netns; touch /run/netns/{name}
         key=$(docker inspect -f '{{{{.NetworkSettings.SandboxKey}}}}' $(docker ps -qf {filter}))
         mount --bind $key /run/netns/{name}"
    );
    shell(machine, &script)?;
    machine.netns(name)
}

#[test]
fn the_quick_start_leaves_the_secret_in_the_office() -> Result<()> {
    scenario(|fabric| {
        let internet = Internet::new(fabric)?;
        for machine in &internet.machines[..2] {
            copy_archive(machine, "weft")?;
            shell(machine, "tar -xzf weft-*.tar.gz")?;
        }
        let office = internet.office();
        office.shell("ip netns add smtp")?;
        let smtp = office.netns("smtp")?;
        let _server = Greeter::start_on(&smtp, "smtp", 25)?;
        for step in page::section("README.md", "### A rented server")? {
            // This stands in for the reader's Compose project.
            if step.command.starts_with("weft publish") {
                office.shell("weft expose; weft attach --namespace edge smtp")?;
            }
            step.follow(&internet.machines)?;
        }
        internet.wait_served("smtp", 0, 25)?;
        internet.wait_leaves_by(&smtp, 0)?;
        internet.check_server_has_no_secret()?;

        // The office has no --nickname, and keeps the one that it was set up with.
        office.shell("hostname mail.example.org; weft init --log debug")?;
        ensure!(office.shell("weft status")?.starts_with("office1 "));
        internet.wait_served("smtp", 0, 25)
    })
}

#[test]
fn the_guide_publishes_checks_bans_and_replaces_the_server() -> Result<()> {
    scenario(|fabric| {
        let internet = Internet::new(fabric)?;
        for machine in &internet.machines {
            machine.shell("cp weft weft-docker /usr/local/bin")?;
        }
        let office = internet.office();
        let _docker = InstalledDocker::start(fabric, office)?;
        office
            .run("cat > /root/compose.yaml", COMPOSE_FILE)?
            .success("copying compose.yaml")?;
        let (laptop, visitor) = internet.laptop();
        let visitor = visitor.to_string();
        let follow = |heading| internet.follow(GUIDE, heading, [SHOWN_VISITOR, &visitor]);
        follow("## Connect the two")?;
        follow("## Publish ports")?;
        follow("## Leave through the server")?;
        follow("## Check the result")?;
        ensure!(shell(office, "docker compose -p edge logs proxy")?.contains(&visitor));
        internet.check_server_has_no_secret()?;

        let mut containers = Vec::new();
        for (service, port) in [("smtp", 25), ("proxy", 443), ("game", 27_017)] {
            let label = format!("label=com.docker.compose.service={service}");
            let inside = namespace_of(office, service, &label)?;
            let server = Greeter::start_on(&inside, service, port)?;
            internet.wait_served(service, 0, port)?;
            containers.push((inside, server));
        }
        let smtp = &containers[0].0;
        internet.wait_leaves_by(smtp, 0)?;
        check_one_off(&internet, &containers[1].0)?;

        follow("## Ban a visitor")?;
        ensure!(visit(laptop, (internet.public[0], 25))?.is_err());
        ensure!(ask(laptop, 0, (internet.public[0], 27_017))?.is_err());
        let vps = &internet.machines[0];
        vps.shell(&format!(
            "nft delete element inet bans v4 '{{ {visitor} }}'"
        ))?;
        internet.wait_served("smtp", 0, 25)?;

        let status: weft_api::Status = serde_json::from_str(&vps.shell("weft status -o json")?)?;
        internet.follow(
            GUIDE,
            "## Replace the server",
            ["OLD-ID", &status.peer.name],
        )?;
        internet.wait_served("smtp", 1, 25)?;
        internet.wait_leaves_by(smtp, 1)
    })
}

/// Checks that the egress and the policies of `smtp` hold for a one-off container of it, which
/// still gets none of its visitors.
fn check_one_off(internet: &Internet, proxy: &Netns) -> Result<()> {
    let office = internet.office();
    shell(
        office,
        "docker compose -p edge run --detach --name job smtp",
    )?;
    let job = namespace_of(office, "job", "name=job")?;
    let _server = Greeter::start_on(&job, "job", 25)?;
    internet.wait_leaves_by(&job, 0)?;
    for _ in 0..4 {
        let said = visit(internet.laptop().0, (internet.public[0], 25))?;
        ensure!(!said.is_ok_and(|said| said.server == "job"));
    }

    let template = "{{.NetworkSettings.Networks.edge_default.IPAddress}}";
    let address = shell(office, &format!("docker inspect -f '{template}' job"))?;
    let address: Ipv4Addr = address.trim().parse()?;
    wait_greeting(proxy, (address, 25), |said| said.server == "job")?;
    office
        .run("weft policy apply -", ISOLATE_SMTP)?
        .success("isolating smtp")?;
    ensure!(visit(proxy, (address, 25))?.is_err());
    shell(office, "weft policy remove --all; docker rm --force job")?;
    internet.wait_served("smtp", 0, 25)
}
