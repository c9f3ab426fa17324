//! What worked on a host before Weft still works, and what was closed is still closed, unless a
//! command has named the change. There is no model: the oracle is the same host without Weft.

mod equipment;
mod lab;
mod probes;
mod routes;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ipnet::{IpNet, Ipv4Net};
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use rayon::iter::{IntoParallelIterator as _, ParallelIterator as _};
use weft_tests::host::first_address;
use weft_tests::problems::{Code, find};
use weft_tests::traffic::{ECHO_PORT, Echo};
use weft_tests::{Machine, deadline, scenario, seeds};

use crate::offloads::is_supported;
use equipment::{START_VPN, STOP_VPN};
use lab::{Covering, Draw, FORWARDED_PORT, GUEST, HOST, Lab, NEIGHBOUR, VAULT};
use probes::Probes;

const LIMIT: Duration = Duration::from_secs(40);
const CONFIG: &str = "/etc/weft/weft.toml";
const VIP: &str = "10.99.0.50";
const POLICY: &str =
    "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: web},
  spec: {podSelector: {matchLabels: {name: web}}, policyTypes: [Egress]}}";

#[test]
fn a_host_works_as_it_did_before_weft() -> Result<()> {
    weft_tests::sys::raise_descriptor_limit();
    let fails = |seed: &u64| {
        let outcome = run(*seed);
        match &outcome {
            Ok(()) => println!("seed {seed} passes"),
            Err(error) => println!("seed {seed} fails: {error:#}"),
        }
        outcome.is_err()
    };
    let failed: Vec<u64> = seeds(4..7).into_par_iter().filter(fails).collect();
    ensure!(failed.is_empty(), "the seeds {failed:?} fail");
    Ok(())
}

fn run(seed: u64) -> Result<()> {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut draw = Draw::new(seed, &mut rng);
    let mut steps = vec![Step::Route, Step::Vip, Step::Egress, Step::Policy];
    steps.shuffle(&mut rng);
    steps.insert(rng.random_range(2..=4), Step::Reboot);
    for step in [Step::ForeignRoutes, Step::CoveringRoute, Step::Widen] {
        steps.insert(rng.random_range(0..=steps.len()), step);
    }
    // No other error may be present while a second table's routes are judged.
    let first_error = steps.iter().position(|step| *step == Step::ForeignRoutes);
    let at = rng.random_range(0..=first_error.unwrap_or_default());
    steps.insert(at, Step::SecondTable(rng.random()));
    // The rules of a restarted VPN would take the packets of a VRF, also without Weft.
    if draw.equipment.has_vpn && !draw.equipment.has_vrf {
        let route = steps.iter().position(|step| *step == Step::Route);
        let at = rng.random_range(route.unwrap_or_default()..steps.len());
        steps.insert(at + 1, Step::RestartVpn);
    }
    steps.insert(0, Step::Install);
    steps.push(Step::Uninstall);

    scenario(|fabric| {
        let scratch = fabric.container("scratch")?;
        draw.equipment.has_vrf &= is_supported(scratch.netns().ip("link add type vrf table 1"))?;
        println!("seed {seed} has {:?}", draw.equipment);
        let lab = Lab::new(fabric, draw)?;
        let mut trial = Trial {
            probes: Probes::record(&lab)?,
            lab,
            web: None,
            claimed: Vec::new(),
            covering: draw.early_route.into_iter().collect(),
        };
        let mut faults = Vec::new();
        for step in &steps {
            let taken = trial.take(*step).and_then(|()| trial.check_routes(*step));
            let mut found = trial.probes.differences(&trial.lab)?;
            found.extend(trial.lab.broken_sessions());
            found.extend(taken.as_ref().err().map(|error| format!("{error:#}")));
            faults.extend(found.iter().map(|fault| format!("{step:?}: {fault}")));
            if taken.is_err() {
                break;
            }
        }
        ensure!(faults.is_empty(), "{draw:?}\n{}", faults.join("\n"));
        Ok(())
    })
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Install,
    Route,
    Vip,
    Egress,
    Policy,
    ForeignRoutes,
    CoveringRoute,
    /// With the seed of its routes.
    SecondTable(u64),
    Widen,
    RestartVpn,
    Reboot,
    Uninstall,
}

struct Trial<'a> {
    lab: Lab<'a>,
    probes: Probes,
    /// The address and the server of the host's container.
    web: Option<(Ipv4Addr, Echo)>,
    /// The addresses of a container that the neighbour has claimed by a route.
    claimed: Vec<IpAddr>,
    covering: Vec<Covering>,
}

impl Trial<'_> {
    fn take(&mut self, step: Step) -> Result<()> {
        let Lab { host, peer, .. } = &self.lab;
        match step {
            Step::Install => {
                self.install()?;
                self.attach()?;
                let Lab {
                    host, peer, draw, ..
                } = &self.lab;
                draw.equipment.check_mtu(host, peer, !draw.has_two_sites)?;
            }
            Step::Route => self.route()?,
            Step::Vip => {
                add_vip(peer, &format!("./weft publish {VIP}:443 web:{ECHO_PORT}"))?;
                self.probes
                    .expect_tcp("neighbour", (VIP.parse()?, 443), true);
                self.probes
                    .expect("neighbour", (VIP.parse()?, ECHO_PORT), false);
            }
            Step::Egress => {
                add_vip(peer, "./weft egress user 10.99.0.51 && ./weft attach user")?;
                self.probes
                    .expect_tcp("user", (NEIGHBOUR[0].parse()?, ECHO_PORT), true);
            }
            Step::Policy => {
                host.run("./weft policy apply -", POLICY)?
                    .success("weft policy apply")?;
            }
            Step::ForeignRoutes => self.add_foreign_routes()?,
            Step::CoveringRoute => {
                let route = self.lab.draw.late_route;
                self.covering.push(route);
                self.lab.add_lasting(route.commands(self.range()?))?;
            }
            Step::SecondTable(seed) => routes::try_second_table(self, seed)?,
            Step::Widen => self.widen()?,
            Step::RestartVpn => {
                host.shell(&format!("set -e; {STOP_VPN}; {START_VPN}"))?;
            }
            Step::Reboot => {
                let (web, _) = self.web.as_ref().context("no container")?;
                self.lab
                    .reboot(&format!("./weft init && ./weft attach web --address {web}"))?;
            }
            Step::Uninstall => {
                host.shell("./weft uninstall --yes")?;
                self.probes.expect_as_before();
            }
        }
        Ok(())
    }

    /// The host reaches its container, and only the routes that cost traffic are errors.
    fn check_routes(&self, step: Step) -> Result<()> {
        if step == Step::Uninstall {
            return Ok(());
        }
        let (web, _) = self.web.as_ref().context("no container")?;
        let host = &self.lab.host;
        deadline::until("the routes lead to the bridge", LIMIT, || {
            host.shell(&format!(
                "ping -c 1 -W 1 {web} && ping -c 1 -W 1 fd00:77::{web}"
            ))?;
            let problems = routes::problems(host)?;
            let errors = problems.iter().filter(|one| one.is_error());
            let mut lost = 0;
            for address in &self.claimed {
                let ping = host.run(&format!("ping -c 1 -W 0.3 {address}"), "")?;
                lost += usize::from(ping.code != 0);
                let route = IpNet::from(*address).to_string();
                let is_named = problems.iter().any(|one| one.subject == route);
                ensure!(is_named, "nothing names {route}: {problems:#?}");
            }
            ensure!(errors.count() == lost, "{lost} are lost: {problems:#?}");
            // Only the rule that precedes a VPN's can beat such a route.
            ensure!(lost == self.claimed.len() || self.lab.draw.equipment.has_vpn);
            let covering = [self.range()?.to_string(), "10.0.0.0/8".to_owned()];
            let warns = problems.iter().any(|one| covering.contains(&one.subject));
            ensure!(!warns, "{problems:#?}");
            Ok(Some(()))
        })
        .map(drop)
    }

    /// Sets both hosts up, and takes the way on that each refusal names.
    fn install(&self) -> Result<()> {
        let draw = self.lab.draw;
        let mut founding = "--ipv6-prefix fd00:77::/96".to_owned();
        let mut flags = draw.site_flags("here");
        let mut has_overlap = draw.uses_range();
        let mut takes_port_53 = draw.dns_server == "0.0.0.0";
        let mut needs_force = draw.early_route.is_some();
        loop {
            let Lab { host, peer, .. } = &self.lab;
            let command = if draw.joins {
                peer.lose_disk()?;
                draw.equipment.connect(host, peer)?;
                peer.shell(&format!(
                    "./weft init {founding} {}",
                    draw.site_flags("there")
                ))?;
                join_command(peer, &flags)
            } else {
                format!("./weft init {founding} {flags}")
            };
            let before = self.lab.snapshot()?;
            let outcome = host.run(&command, "")?;
            if outcome.code == 0 {
                break;
            }
            let refusal = outcome.stderr;
            ensure!(
                self.lab.snapshot()? == before,
                "the host has changed: {refusal}"
            );
            if takes_port_53 && refusal.contains("--no-dns") {
                takes_port_53 = false;
                flags.push_str(" --no-dns");
                continue;
            }
            if needs_force && !has_overlap && refusal.contains("--force") {
                needs_force = false;
                flags.push_str(" --force");
                continue;
            }
            ensure!(has_overlap && refusal.contains("10.40.0."), "{refusal}");
            has_overlap = false;
            let range = if draw.joins || draw.early_route.is_some() {
                draw.fixed_range().to_string()
            } else {
                free_range(&refusal)?.to_owned()
            };
            founding = format!("{founding} --range {range}");
        }
        ensure!(!needs_force, "the covering route was overruled unasked");
        if !draw.joins {
            self.lab
                .peer
                .shell(&join_command(&self.lab.host, &draw.site_flags("there")))?;
        }
        Ok(())
    }

    /// Attaches `web` to the host, and `user` and `intruder` to its peer. The intruder sends all
    /// packets to the host, and must reach only `web`.
    fn attach(&mut self) -> Result<()> {
        let Lab {
            host, peer, draw, ..
        } = &self.lab;
        let printed = host.shell("./weft attach web")?;
        let web = first_address(&printed)?;
        self.web = Some((web, Echo::start_at(&host.netns("web")?, web)?));
        peer.shell("./weft attach user && ./weft attach intruder --no-default-route")?;

        let (bridge, _) = deadline::until("the bridge has an address", LIMIT, || {
            let listed = host.shell("ip -4 -brief address show weft")?;
            let mut all = listed
                .split(' ')
                .filter_map(|word| word.parse::<Ipv4Net>().ok());
            Ok(all.find(|net| net.contains(&web)))
        })?;
        let mac = host.shell(draw.intruders_next_hop)?;
        let intruder = peer.netns("intruder")?;
        intruder.ip(&format!(
            "neighbour add fe80::9 dev eth0 lladdr {}",
            mac.trim()
        ))?;
        for version in ["-4", "-6"] {
            intruder.ip(&format!(
                "{version} route add default via inet6 fe80::9 dev eth0"
            ))?;
        }

        let mut closed: Vec<IpAddr> = vec![
            bridge.addr().into(),
            bridge.broadcast().into(),
            format!("fd00:77::{}", bridge.addr()).parse()?,
            Ipv4Addr::BROADCAST.into(),
            Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1).into(),
        ];
        for address in HOST.iter().chain(&NEIGHBOUR).chain(&GUEST) {
            closed.push(address.parse()?);
        }
        for address in closed {
            self.probes.expect_closed("intruder", address);
        }
        self.probes
            .expect_tcp("peer", (bridge.addr().into(), FORWARDED_PORT), false);
        for client in ["intruder", "guest", "neighbour"] {
            self.probes
                .expect_tcp(client, (web.into(), ECHO_PORT), client == "intruder");
        }
        Ok(())
    }

    fn range(&self) -> Result<Ipv4Net> {
        let range = self.lab.host.host().status()?["ipam"]["range"].take();
        Ok(range.as_str().context("no range")?.parse()?)
    }

    /// The operator routes an unused address of the range to the neighbour, which then also claims
    /// the addresses of a container. That container has no server.
    fn add_foreign_routes(&mut self) -> Result<()> {
        let [first, second, ..] = self.range()?.network().octets();
        let unused = IpAddr::from([first, second, 77, 5]);
        self.lab.route_to_neighbour(unused, "static")?;
        self.probes.expect("host", (unused, ECHO_PORT), true);
        self.probes
            .expect("guest", (unused, ECHO_PORT), self.lab.draw.forwards);

        let db = first_address(&self.lab.peer.shell("ip netns add db && ./weft attach db")?)?;
        for (address, protocol) in [
            (db.into(), "dhcp"),
            (format!("fd00:77::{db}").parse()?, "ra"),
        ] {
            self.lab.route_to_neighbour(address, protocol)?;
            self.claimed.push(address);
            for client in ["host", "guest"] {
                self.probes.expect(client, (address, ECHO_PORT), false);
            }
        }
        Ok(())
    }

    /// Doubles the range. That must be refused if the host needs an added address, or if a
    /// route would no longer cover the range, and only then.
    fn widen(&self) -> Result<()> {
        let Lab {
            host, peer, draw, ..
        } = &self.lab;
        let range = self.range()?;
        let wider = range.supernet().context("no wider range")?;
        let with_flag = format!("./weft init --range {wider}");
        let command = if draw.edits_config {
            format!("sed -i -e '1i range = \"{wider}\"' -e /^range/d {CONFIG}; ./weft init")
        } else {
            with_flag.clone()
        };
        let is_added = |text: &&str| text.parse().is_ok_and(|one: Ipv4Addr| wider.contains(&one));
        let is_needed = [draw.operator, draw.resolver, HOST[0]].iter().any(is_added)
            || self.covering.iter().any(|route| route.is_equal);

        host.shell(&format!("cp {CONFIG} /run/config"))?;
        let outcome = host.run(&command, "")?;
        let is_refused = outcome.code != 0;
        ensure!(
            is_refused == (is_needed || !self.covering.is_empty()),
            "{outcome:?}"
        );
        if is_needed {
            ensure!(self.range()? == range, "the range has changed: {outcome:?}");
            return host.shell(&format!("cp /run/config {CONFIG}")).map(drop);
        }
        if is_refused {
            host.shell(&format!("{command} --force"))?;
        }
        peer.shell(&with_flag).map(drop)
    }

    fn route(&mut self) -> Result<()> {
        let Lab {
            host, peer, draw, ..
        } = &self.lab;
        let mut subnets = "10.99.1.0/24,fd99:1::/64,10.77.0.0/24,fd77::/64".to_owned();
        if draw.has_two_sites {
            // This covers the host's bridge for guests, and must not open it.
            subnets.push_str(",172.16.0.0/12");
        }
        peer.shell(&format!("./weft init --routed-subnets {subnets}"))?;
        for address in VAULT {
            let vault = (address.parse()?, ECHO_PORT);
            self.probes.expect("host", vault, true);
            self.probes.expect("guest", vault, draw.forwards);
        }
        if draw.forwards {
            let neighbour = self.lab.client("neighbour")?;
            deadline::until_true("the neighbour's loss is reported", LIMIT, || {
                neighbour
                    .run(|| Ok(UdpSocket::bind("0.0.0.0:0")?.send_to(b"?", (VAULT[0], 9))?))?;
                let status = host.shell("./weft status -o json")?;
                Ok(status.contains(&format!("to {} were dropped", VAULT[0])))
            })?;
        }
        if draw.has_static_routes && draw.has_two_sites {
            deadline::until("the overlap is reported", LIMIT, || {
                find(host.host(), Code::RouteOverlap)
            })?;
        }
        Ok(())
    }
}

/// Repeats a command that is refused until a host on the VIP's LAN has answered.
fn add_vip(admin: &Machine, line: &str) -> Result<()> {
    deadline::until(line, LIMIT, || admin.shell(line).map(Some)).map(drop)
}

fn join_command(admin: &Machine, flags: &str) -> String {
    let admin = admin.host().name();
    format!("ssh {admin} weft token --admin | ./weft join - {flags}")
}

/// Returns the range that a refusal suggests.
fn free_range(refusal: &str) -> Result<&str> {
    let found = regex::Regex::new(r"--range\s+([\d.]+/\d+)")?.captures(refusal);
    let range = found.and_then(|found| found.get(1));
    Ok(range
        .with_context(|| format!("no free range: {refusal}"))?
        .as_str())
}
