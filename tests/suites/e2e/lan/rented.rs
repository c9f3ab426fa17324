//! A host that stands in for a VIP: `weft publish HOST:PORT` and `weft egress NAME HOST`.
//!
//! ```text
//!   segment 0 ──┬────────┬─────────┬──      the mesh
//!              vps    office1   office2
//!   segment 1 ──┴─ internet ─┴─────┴──      segment 2, the office's LAN
//! ```
//!
//! `internet` is the default gateway of all, so a container that leaves the wrong way is seen.
//! The generated test of the edge is `suites/edge`.

mod binding;
mod guide;

use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, UdpSocket};

use anyhow::{Result, ensure};
use weft_tests::policies::file::apply;
use weft_tests::problems::{Code, wait_ended, wait_problem};
use weft_tests::{Container, Fabric, Host, deadline, host, kernel, scenario};

use super::visits::{Greeter, Greeting, PORT, ask, visit, wait_greeting};
use super::{SOON, WITH_IPV6};

/// The addresses of the server, of a visitor, and of a machine in the office's LAN.
const PUBLIC: [&str; 2] = ["203.0.113.10", "2001:db8:1::10"];
const VISITOR: [&str; 2] = ["203.0.113.1", "2001:db8:1::1"];
const NAS: [&str; 2] = ["10.99.2.254", "2001:db8:2::fe"];
/// Admits all but the visitor.
const DENY: &str = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: web},
  spec: {podSelector: {}, ingress: [{from: [{ipBlock: {cidr: 10.0.0.0/8}},
    {ipBlock: {cidr: 'fd00::/8'}}]}]}}";
/// A port in the middle of the published range.
const UDP_PORT: u16 = 5003;

struct Company {
    hosts: Vec<Host>,
    internet: Host,
    _greeters: [Greeter; 2],
}

impl Company {
    fn new(fabric: &Fabric, secret: Option<&str>) -> Result<Self> {
        let mut hosts = vec![
            fabric.host_on("vps", &[0, 1])?,
            fabric.host_on("office1", &[0, 2])?,
            fabric.host_on("office2", &[0, 2])?,
        ];
        let internet = fabric.host_on("internet", &[1, 2])?;
        let add = |host: &Host, [four, six]: [&str; 2], nic: &str| {
            host.netns().ip(&format!("addr add {four}/24 dev {nic}"))?;
            let words = format!("addr add {six}/64 dev {nic} nodad");
            host.netns().ip(&words).map(drop)
        };
        add(&internet, VISITOR, "eth1")?;
        add(&internet, NAS, "eth2")?;
        let forwarding = "sysctl -w net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1";
        crate::policy_gaps::shell(&internet, forwarding)?;
        hosts[0].netns().ip("-4 addr flush dev eth1")?;
        add(&hosts[0], PUBLIC, "eth1")?;
        for (at, host) in hosts.iter_mut().enumerate() {
            if at > 0 {
                let [_, six] = own_addresses(at);
                let words = format!("addr add {six}/64 dev eth2 nodad");
                host.netns().ip(&words)?;
            }
            for gateway in if at == 0 { VISITOR } else { NAS } {
                host.netns()
                    .ip(&format!("route add default via {gateway}"))?;
            }
            let forwarding = "/proc/sys/net/ipv6/conf/all/forwarding";
            host.netns().run(|| Ok(std::fs::write(forwarding, "1")?))?;
            if let Some(secret) = secret {
                host.set_secret(secret);
            }
        }
        host::mesh(&mut hosts, &WITH_IPV6)?;
        for office in &hosts[1..] {
            office.expect(&["expose"])?;
        }
        let _greeters = [
            Greeter::start(internet.netns(), "internet")?,
            Greeter::start(hosts[0].netns(), "sshd")?,
        ];
        Ok(Self {
            hosts,
            internet,
            _greeters,
        })
    }

    /// Starts the container `web` on a host.
    fn start_web(&self, fabric: &Fabric, at: usize, name: &str) -> Result<(Container, Greeter)> {
        let mut container = fabric.container(name)?;
        let greeter = Greeter::start(container.netns(), name)?;
        self.hosts[at].attach_with(&mut container, &["--name", "web"])?;
        Ok((container, greeter))
    }

    fn weft(&self, line: &str) -> Result<String> {
        self.hosts[1].expect(&Vec::from_iter(line.split(' ')))
    }
}

/// Returns the addresses from which a host reaches the internet.
fn own_addresses(at: usize) -> [String; 2] {
    if at == 0 {
        PUBLIC.map(str::to_owned)
    } else {
        [format!("10.99.2.{}", at + 1), format!("2001:db8:2::{at}")]
    }
}

fn socket(address: &str, port: u16) -> Result<SocketAddr> {
    Ok(SocketAddr::new(address.parse()?, port))
}

/// Waits until the server forwards its ports to `web`, which is on office2, and is its egress.
fn wait_forwarding(company: &Company, web: &Container) -> Result<()> {
    let visitor = company.internet.netns();
    for version in 0..2 {
        let real: IpAddr = VISITOR[version].parse()?;
        let is_right = |said: &Greeting| said.server == "web" && said.client == real;
        wait_greeting(visitor, socket(PUBLIC[version], 443)?, is_right)?;
        // This client keeps its port, and so its conntrack entries.
        let udp = socket(PUBLIC[version], UDP_PORT)?;
        deadline::until_true(&format!("UDP to {udp}"), SOON, || {
            Ok(ask(visitor, 40_000, udp)?.is_ok_and(|said| is_right(&said)))
        })?;
        let sshd = socket(PUBLIC[version], PORT)?;
        wait_greeting(visitor, sshd, |said| said.server == "sshd")?;

        for (to, source) in [(VISITOR, own_addresses(0)), (NAS, own_addresses(2))] {
            wait_greeting(web.netns(), socket(to[version], PORT)?, |said| {
                said.client.to_string() == source[version]
            })?;
        }
    }
    Ok(())
}

#[test]
fn nothing_leaves_while_the_server_is_dead_and_its_successor_takes_over() -> Result<()> {
    scenario(|fabric| {
        let mut company = Company::new(fabric, None)?;
        let (web, _greeter) = company.start_web(fabric, 2, "web")?;
        company.weft(&format!("publish {}:443 web:8443", PUBLIC[0]))?;
        company.weft("publish vps:5000-5005/udp web:8440-8445")?;
        company.weft("egress web vps")?;
        wait_forwarding(&company, &web)?;
        // The provider would answer at this private address, and the office reaches it.
        company
            .internet
            .netns()
            .ip("addr add 10.98.0.1/32 dev lo")?;
        ensure!(visit(web.netns(), socket("10.98.0.1", PORT)?)?.is_err());
        let test = format!("policy test {} {} 443", VISITOR[0], PUBLIC[0]);
        apply(fabric, &company.hosts[1], DENY)?;
        deadline::until_true("the test follows the port", SOON, || {
            let verdict = company.hosts[1].weft(&Vec::from_iter(test.split(' ')))?;
            Ok(verdict.stdout.contains("denied by web"))
        })?;
        apply(fabric, &company.hosts[1], "")?;

        let server = &mut company.hosts[0];
        let old = server.peer_name()?;
        server.kill()?;
        server.expect(&["reset", "--force", "--state-dir", &path(server)])?;
        let outside = socket(VISITOR[0], PORT)?;
        ensure!(visit(web.netns(), outside)?.is_err());
        wait_problem(&company.hosts[1], Code::VipWithoutOwner)?;
        ensure!(visit(web.netns(), outside)?.is_err());

        let office = company.hosts[1].address().to_string();
        company.hosts[0].launch(&[WITH_IPV6[0], WITH_IPV6[1], &office])?;
        company.weft(&format!("peer remove --force {old}"))?;
        wait_ended(&company.hosts[1], Code::VipWithoutOwner)?;
        wait_forwarding(&company, &web)
    })
}

fn path(host: &Host) -> String {
    host.state_dir().display().to_string()
}

#[test]
fn ports_that_cannot_be_published_are_refused_and_change_nothing() -> Result<()> {
    scenario(|fabric| {
        let company = Company::new(fabric, None)?;
        let (web, _greeter) = company.start_web(fabric, 2, "web")?;
        let _sockets = company.hosts[0].netns().run(|| {
            let own = TcpListener::bind((Ipv4Addr::LOCALHOST, 25))?;
            Ok((own, UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 123))?))
        })?;
        company.weft("publish vps:20-30 web:8443")?;
        company.weft("publish 10.99.2.50:8440-8445 web:8440")?;
        company.weft("egress web vps")?;
        let before = company.weft("entries")?;
        for (line, code, reason) in [
            ("publish nobody:80 web:80", 1, "no host is called nobody"),
            ("egress web nobody", 1, "no host is called nobody"),
            ("egress --remove web office1", 1, "leaves through vps"),
            ("publish 10.99.0.1:5432 web:80", 1, "may also open"),
            ("publish vps:8443 web:80", 1, "a program uses port 8443"),
            (
                "publish vps:99-200/udp web:80",
                1,
                "a program uses port 123",
            ),
            ("publish vps:6783 web:80", 1, "Weft itself uses port 6783"),
            ("publish vps:6784/udp web:80", 1, "Weft itself"),
            ("publish vps:30-40 web:80", 1, "overlaps vps:20-30"),
            ("publish 10.99.2.50:8443 web:80", 1, "overlaps"),
            ("publish vps:80-90 web:65530", 1, "passes 65535"),
            ("publish vps:80-90 web:80-89", 2, "differ in length"),
        ] {
            let refused = company.hosts[1].weft(&Vec::from_iter(line.split(' ')))?;
            ensure!(
                refused.code == code && refused.stderr.contains(reason),
                "{line}: {refused:?}"
            );
        }
        ensure!(company.weft("entries")? == before);

        let is_web = |said: &Greeting| said.server == "web";
        let visitor = company.internet.netns();
        wait_greeting(visitor, socket("10.99.2.50", PORT)?, is_web)?;
        for from in [visitor, company.hosts[0].netns()] {
            wait_greeting(from, socket(PUBLIC[0], 20)?, is_web)?;
        }
        let server = company.hosts[0].netns();
        server.run(|| Ok(std::net::TcpStream::connect((Ipv4Addr::LOCALHOST, 25))?))?;
        let by_server = |said: &Greeting| said.client.to_string() == PUBLIC[0];
        wait_greeting(web.netns(), socket(VISITOR[0], PORT)?, by_server)?;
        let mut hosts = company.hosts.iter();
        hosts.try_for_each(|host| kernel::check_saved_ruleset(host.netns()))
    })
}
